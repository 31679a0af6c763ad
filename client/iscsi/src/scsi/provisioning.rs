//! Thin provisioning (SBC-3, 4.7): how much free space the cluster has, and the mark below which initiators are warned.

use super::{BlockSize, Sense};

/// Space is reported in pieces of this size (the threshold set of the standard).
const PIECE_BYTES: u64 = 1 << 20;
const PROVISIONING_LOG: u8 = 0x0c;

/// The space of the cluster, which all units share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Room {
    pub available_bytes: u64,
    pub used_bytes: u64,
    /// Initiators are warned when less than this is available; 0: never.
    pub mark_bytes: u64,
}

fn pieces(bytes: u64) -> [u8; 4] {
    u32::try_from(bytes / PIECE_BYTES).unwrap_or(u32::MAX).to_be_bytes()
}

/// The size of a piece in blocks, as a power of two.
pub(crate) fn threshold_exponent(block: BlockSize) -> u8 {
    (PIECE_BYTES / block.bytes_u64()).trailing_zeros() as u8
}

impl Room {
    pub(crate) fn is_low(&self) -> bool {
        self.available_bytes < self.mark_bytes
    }

    /// The answer to LOG SENSE: the list of pages, or the available and the used space.
    pub fn log(&self, page: u8, subpage: u8) -> Result<Vec<u8>, Sense> {
        let body = match (page, subpage) {
            (0, 0) => vec![0, PROVISIONING_LOG],
            (PROVISIONING_LOG, 0) => [(1, self.available_bytes), (2, self.used_bytes)]
                .iter()
                // 3: a binary list; 2: the space is not dedicated to one unit.
                .flat_map(|(code, bytes)| [&[0, *code, 3, 8], &pieces(*bytes)[..], &[2, 0, 0, 0]].concat())
                .collect(),
            _ => return Err(Sense::INVALID_FIELD),
        };
        Ok([&[page, 0], &(body.len() as u16).to_be_bytes()[..], &body].concat())
    }

    /// The mode page of thresholds without its header of four bytes: one soft threshold, which warns when the available
    /// space falls below it.
    pub(crate) fn thresholds(&self) -> Vec<u8> {
        let mut page = vec![0; 12];
        let enabled = if self.mark_bytes > 0 { 0x80 } else { 0 };
        page.extend([enabled | 0x01, 0x01, 0, 0]);
        page.extend(pieces(self.mark_bytes));
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_pages() {
        let room = Room { available_bytes: 5 << 20, used_bytes: 258 << 20, mark_bytes: 6 << 20 };
        assert!(room.is_low() && !Room::default().is_low());
        assert_eq!(room.log(0, 0).unwrap(), [0, 0, 0, 2, 0, 0x0c]);
        assert_eq!(
            room.log(0x0c, 0).unwrap(),
            [0x0c, 0, 0, 24, 0, 1, 3, 8, 0, 0, 0, 5, 2, 0, 0, 0, 0, 2, 3, 8, 0, 0, 1, 2, 2, 0, 0, 0]
        );
        assert!(room.log(0x0d, 0).is_err());
        assert_eq!(room.thresholds()[12..], [0x81, 1, 0, 0, 0, 0, 0, 6]);
        assert_eq!((threshold_exponent(BlockSize::B512), threshold_exponent(BlockSize::B4096)), (11, 8));
    }
}
