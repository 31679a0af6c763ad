//! The record of a chunk, packed into 32 bytes for up to three replicas.

use rkyv::{Archive, Deserialize, Serialize};
use wire::data::MAX_REPLICAS;
use wire::{CsId, Epoch, FileId, Role};

const FEW: usize = 3;
const CS_BITS: u32 = 30;
/// Counts as stale.
const UNCONFIRMED: u32 = 3;
/// All ids of chunk servers are below this.
pub(in crate::state) const MOST_CS: u32 = 1 << CS_BITS;
const _: () = assert!(size_of::<ChunkRecord>() == 32);

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct ChunkRecord {
    pub file: FileId,
    pub index: u32,
    pub epoch: Epoch,
    pub replicas: Replicas,
}

/// Replicas of a chunk: in-sync ones first, then learners, then stale ones. Packed: the role in the upper two bits, the
/// CS in the others. After a recovery, the role [`UNCONFIRMED`] is that of a replica that was in sync in the copy.
#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) enum Replicas {
    Few { count: u8, packed: [u32; FEW] },
    Many { count: u8, packed: Box<[u32; MAX_REPLICAS]> },
}

impl Replicas {
    pub fn new(replicas: &[(CsId, Role)]) -> Replicas {
        let packed = replicas.iter().map(|(cs, role)| {
            assert!(cs.0 < MOST_CS, "CS#{cs} has too large a number");
            (*role as u32) << CS_BITS | cs.0
        });
        let count = replicas.len() as u8;
        if replicas.len() > FEW {
            assert!(replicas.len() <= MAX_REPLICAS, "{count} replicas");
            let mut many = Box::new([0; MAX_REPLICAS]);
            many.iter_mut().zip(packed).for_each(|(to, from)| *to = from);
            return Replicas::Many { count, packed: many };
        }
        let mut few = [0; FEW];
        few.iter_mut().zip(packed).for_each(|(to, from)| *to = from);
        Replicas::Few { count, packed: few }
    }

    pub fn in_sync(servers: &[CsId]) -> Replicas {
        Replicas::new(&servers.iter().map(|cs| (*cs, Role::InSync)).collect::<Vec<_>>())
    }

    pub fn iter(&self) -> impl Iterator<Item = (CsId, Role)> + '_ {
        self.unpack(Role::Stale)
    }

    /// The replicas of a waiting chunk, with the roles that they had in the copy.
    pub fn as_copied(&self) -> impl Iterator<Item = (CsId, Role)> + '_ {
        self.unpack(Role::InSync)
    }

    fn unpack(&self, unconfirmed: Role) -> impl Iterator<Item = (CsId, Role)> + '_ {
        let (packed, count) = match self {
            Replicas::Few { count, packed } => (&packed[..], *count),
            Replicas::Many { count, packed } => (&packed[..], *count),
        };
        packed.iter().take(usize::from(count)).map(move |one| {
            let role = match one >> CS_BITS {
                0 => Role::InSync,
                1 => Role::Learner,
                UNCONFIRMED => unconfirmed,
                _ => Role::Stale,
            };
            (CsId(one & (MOST_CS - 1)), role)
        })
    }

    /// The same replicas, of which none is known to be in sync any more.
    pub fn unconfirmed(&self) -> Replicas {
        let mut replicas = self.clone();
        let packed = match &mut replicas {
            Replicas::Few { count, packed } => packed.iter_mut().take(usize::from(*count)),
            Replicas::Many { count, packed } => packed.iter_mut().take(usize::from(*count)),
        };
        packed.filter(|one| **one >> CS_BITS == 0).for_each(|one| *one |= UNCONFIRMED << CS_BITS);
        replicas
    }

    /// Whether none is in sync, which is so only after a recovery.
    pub fn is_waiting(&self) -> bool {
        self.iter().next().is_none_or(|(_, role)| role != Role::InSync)
    }
}
