//! Erasure coding (docs/internals/erasure-coding.md).
//!
//! A coded chunk is an ordinary replicated chunk, the *overlay*, over a *base* that never changes. The base is stored as
//! fragments, which are chunks of their own with one replica each and the epoch [`Epoch::OF_FRAGMENTS`].
//!
//! | file | subject |
//! |---|---|
//! | `layout` | encodings, and the place of each block in the fragments |
//! | `packing`, `packer` | the place of each block in a compressed base, and how such a base is made |
//! | `choice` | all encodings, and the one that `encoding=auto` takes |
//! | `header` | the two blocks with which an overlay names its base |
//! | `messages` | what metadata servers, chunk servers and clients say about bases |
//! | `reports` | what administrators see of coded chunks |

mod choice;
mod header;
mod layout;
mod messages;
mod obstacle;
mod packer;
mod packing;
mod reports;

pub use header::*;
pub use layout::*;
pub use messages::*;
pub use obstacle::Obstacle;
pub use packer::Packer;
pub use packing::{Compression, GROUP_BLOCKS, Packing, Stored};
pub use reports::*;

use crate::Epoch;

impl Epoch {
    /// The epoch of every fragment. No replica set reaches it, so a fragment refuses all requests of replication.
    pub const OF_FRAGMENTS: Epoch = Epoch(u32::MAX);
    /// The epoch of a chunk jumps to this one before the chunk first gets a base.
    pub const FIRST_OF_OVERLAYS: Epoch = Epoch(1 << 31);

    /// Whether a hole in the chunk may stand for a block of a base. Only the chunk's header tells whether it does.
    #[inline]
    pub fn may_have_base(self) -> bool {
        (Epoch::FIRST_OF_OVERLAYS..Epoch::OF_FRAGMENTS).contains(&self)
    }
}
