//! The metadata of a client's request, encoded without a list of its checksums or a copy of its grant.

use super::{BlockCrc, Grant, META_BYTES, REPLICA_BYTES, encode_grant};
use crate::{LeaseId, Sequence};
use base::{Buf, BufMut};

/// The fields of a [`super::DataMeta`], other than its checksums.
#[derive(Clone, Copy)]
pub struct RequestMeta<'a> {
    pub lease: LeaseId,
    pub sequence: Sequence,
    pub committed: Sequence,
    pub grant: Option<&'a Grant>,
}

impl RequestMeta<'_> {
    #[inline(always)]
    pub fn encode(self, crcs: impl ExactSizeIterator<Item = BlockCrc>) -> Buf {
        let grant_len = self.grant.map_or(0, |grant| 8 + REPLICA_BYTES * grant.replicas.len());
        let mut out = BufMut::metadata(META_BYTES + grant_len + 4 * crcs.len());
        let (fixed, rest) = out.split_at_mut(META_BYTES);
        fixed[0..8].copy_from_slice(&self.lease.0.to_le_bytes());
        fixed[8..16].copy_from_slice(&self.sequence.0.to_le_bytes());
        fixed[16..24].copy_from_slice(&self.committed.0.to_le_bytes());
        fixed[24..28].copy_from_slice(&(crcs.len() as u32).to_le_bytes());
        fixed[28..32].copy_from_slice(&(grant_len as u32).to_le_bytes());
        let (replicas, words) = rest.split_at_mut(grant_len);
        if let Some(grant) = self.grant {
            encode_grant(grant, replicas);
        }
        for (word, crc) in words.as_chunks_mut().0.iter_mut().zip(crcs) {
            *word = crc.0.to_le_bytes();
        }
        out.freeze()
    }
}
