//! The health of a cluster: conditions with stable codes, each with its severity, cause and remedy.
//!
//! [`judge`] is the only place that decides what is healthy. The master calls it for `stat`, `health`, the event log and
//! the metrics. It is a pure function of what `stat` shows and of
//! the [`Facts`] beyond that.
//!
//! [`overview`] adds the hosts, and one statement for all conditions that follow from servers that are down.
//!
//! A condition is a fault that exists now. A mere risk, such as a cluster with one metadata server, is left to `doctor`.
//! The exceptions are a lack of room for a rebuild, which comes about while nobody changes anything, and a layout that does not
//! give the protection that the attributes ask for.

mod cause;
mod code;
mod facts;
mod headroom;
mod hosts;
mod journal;
mod master_paths;
mod network;
mod outage;
mod policy;
mod quorum;
mod rules;
mod sites;

pub use cause::Cause;
pub use code::Code;
pub use facts::{Backup, Circumstance, ClockOwner, Facts, Placed, TroubledGuest, TroubledGuests};
pub use headroom::{Loss, MAX_REPLICA_BYTES, Room, WriteReserve, worst_loss};
pub use journal::Journal;
pub use network::{BadLink, LinkFault, PacketLoss};
pub use outage::overview;
pub use policy::{FOR_MORE_PLACES, domain_sizes, why_no_auto, why_no_parity_tier, why_uncodable, why_unmet};
pub use rules::{MAX_NAMED, access_denied, judge, without_master};
pub use sites::{SiteFacts, TwoSites};

/// A row of the properties that `get-attr` does not show. `set-attr` leaves it where it has lowered the replicas or their
/// minimum to one without being able to ask. The value describes that change.
pub const UNCONFIRMED_REPLICAS: &str = "unconfirmed-replicas";
