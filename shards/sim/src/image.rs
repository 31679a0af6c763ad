//! The bytes of a virtual file, sparse, in 4 KiB pages. A page is a view of the buffer it was written from, so that
//! writing, keeping two states of a file and copying a disk only copy references. The view goes on to the end of that
//! buffer, so that a read of what one buffer has written needs no copy either. A page that was written with a buffer of
//! zeros, as all of a new journal is, is an empty view: it takes space on the disk, but no memory.

use super::pages::Pages;
use base::{Buf, BufMut, is_zero};

pub(super) const PAGE_BYTES: u64 = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    pages: Pages<Buf>,
    pub len: u64,
}

/// Splits `offset..offset + len` by page: (page, first byte in the page, bytes, position in the range).
fn pieces(offset: u64, len: u64) -> impl Iterator<Item = (u64, usize, usize, usize)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at == len {
            return None;
        }
        let (page, inside) = ((offset + at) / PAGE_BYTES, (offset + at) % PAGE_BYTES);
        let count = (PAGE_BYTES - inside).min(len - at);
        let piece = (page, inside as usize, count as usize, at as usize);
        at += count;
        Some(piece)
    })
}

/// The pages a range touches.
pub(super) fn pages_of(offset: u64, len: u64) -> std::ops::Range<u64> {
    if len == 0 { 0..0 } else { offset / PAGE_BYTES..(offset + len - 1) / PAGE_BYTES + 1 }
}

/// The bytes of a page, unless it is known to hold zeros.
#[inline]
pub(super) fn contents(page: Option<&Buf>) -> Option<&[u8]> {
    page?.get(..PAGE_BYTES as usize)
}

impl Image {
    /// Fills `to`. Bytes that were never written, or are behind the end, read as zeros.
    pub fn read(&self, offset: u64, to: &mut [u8]) {
        for (page, inside, count, at) in pieces(offset, to.len() as u64) {
            match contents(self.pages.get(page)) {
                Some(bytes) => to[at..at + count].copy_from_slice(&bytes[inside..inside + count]),
                None => to[at..at + count].fill(0),
            }
        }
    }

    /// Like [`Image::read`], into an aligned buffer.
    pub fn buffer(&self, offset: u64, len: usize) -> Buf {
        self.view(offset, len).unwrap_or_else(|| {
            let mut bytes = BufMut::scratch(len);
            self.read(offset, &mut bytes);
            bytes.freeze()
        })
    }

    /// The range without a copy, if it still lies in the buffer that it was written from.
    fn view(&self, offset: u64, len: usize) -> Option<Buf> {
        let first = self.pages.get(offset / PAGE_BYTES)?;
        let is_in_first = |(page, _, _, at)| {
            contents(self.pages.get(page)).is_some_and(|bytes| bytes.as_ptr() == first[at..].as_ptr())
        };
        let fits = offset % PAGE_BYTES == 0 && first.len() >= len && first.is_aligned();
        (fits && pieces(offset, len as u64).all(is_in_first)).then(|| first.slice(0..len))
    }

    /// Writes a buffer; whole pages share its memory.
    pub fn write(&mut self, offset: u64, from: &Buf) {
        let end = offset + from.len() as u64;
        let whole_start = offset.next_multiple_of(PAGE_BYTES).min(end);
        let whole_end = (end - end % PAGE_BYTES).max(whole_start);
        let are_zeros = is_zero(from);
        self.pages.insert_all(whole_start / PAGE_BYTES..whole_end / PAGE_BYTES, |page| {
            let at = (page * PAGE_BYTES - offset) as usize;
            if are_zeros { Buf::empty() } else { from.slice(at..from.len()) }
        });
        for (start, end) in [(offset, whole_start), (whole_end, end)] {
            if start < end {
                let part = &from[(start - offset) as usize..(end - offset) as usize];
                let inside = (start % PAGE_BYTES) as usize;
                self.change_page(start / PAGE_BYTES, |bytes| {
                    bytes[inside..][..part.len()].copy_from_slice(part)
                });
            }
        }
        self.len = self.len.max(end);
    }

    fn change_page(&mut self, page: u64, change: impl FnOnce(&mut [u8])) {
        let mut bytes = match contents(self.pages.get(page)) {
            Some(old) => BufMut::from_slice(old),
            None => BufMut::zeroed(PAGE_BYTES as usize),
        };
        change(&mut bytes);
        self.pages.insert(page, bytes.freeze());
    }

    /// Numbers of the pages with contents.
    pub fn pages(&self) -> impl Iterator<Item = u64> + '_ {
        self.pages.numbers_from(0)
    }

    /// The first page with contents from this one on.
    pub fn next_page(&self, from: u64) -> Option<u64> {
        self.pages.numbers_from(from).next()
    }

    /// A page as it is kept; see [`contents`].
    pub fn page(&self, page: u64) -> Option<Buf> {
        self.pages.get(page).cloned()
    }

    /// Replaces the contents of a page. The length does not change.
    pub fn set_page(&mut self, page: u64, bytes: Option<Buf>) {
        match bytes {
            Some(bytes) => self.pages.insert(page, bytes),
            None => self.pages.remove(page),
        }
    }

    /// Zeroes a range and frees whole pages in it. The length does not change.
    pub fn zero(&mut self, offset: u64, len: u64) {
        for (page, inside, count, _) in pieces(offset, len) {
            if count == PAGE_BYTES as usize {
                self.pages.remove(page);
            } else if self.pages.get(page).is_some() {
                self.change_page(page, |bytes| bytes[inside..inside + count].fill(0));
            }
        }
    }

    pub fn flip_bit(&mut self, offset: u64, bit: u8) {
        let inside = (offset % PAGE_BYTES) as usize;
        self.change_page(offset / PAGE_BYTES, |bytes| bytes[inside] ^= 1 << (bit % 8));
        self.len = self.len.max(offset + 1);
    }

    pub fn used_bytes(&self) -> u64 {
        self.pages.len() * PAGE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_zeros_take_space_and_can_be_changed() {
        let mut image = Image::default();
        image.write(0, &Buf::from_slice(&[7; 3 * 4096]));
        image.write(100, &BufMut::zeroed(4 * 4096).freeze());
        image.flip_bit(5000, 1);
        let (mut back, mut expected) = ([9; 5 * 4096], [0; 5 * 4096]);
        image.read(0, &mut back);
        expected[..100].fill(7);
        expected[5000] = 2;
        assert_eq!((back, image.used_bytes()), (expected, 5 * 4096));
    }

    #[test]
    fn a_read_shares_memory_only_while_no_page_of_it_has_changed() {
        let (mut image, written) = (Image::default(), Buf::from_slice(&[7; 4 * 4096]));
        image.write(4096, &written);
        assert_eq!(image.buffer(8192, 8192).as_ptr(), written[4096..].as_ptr());
        image.flip_bit(3 * 4096, 0);
        image.zero(4 * 4096, 4096);
        for (offset, len) in [(0, 8192), (4096, 8192), (4100, 10), (8192, 4097), (3 * 4096, 3 * 4096)] {
            let mut expected = vec![9; len];
            image.read(offset, &mut expected);
            let buffer = image.buffer(offset, len);
            assert!(buffer[..] == expected && buffer.is_aligned(), "{len} bytes at {offset}");
        }
    }

    #[test]
    fn sparse_reads_writes_and_holes() {
        let mut image = Image::default();
        image.write(4090, &Buf::from_slice(b"0123456789"));
        let mut back = [9; 20];
        image.read(4085, &mut back);
        assert_eq!(&back, b"\0\0\0\0\x000123456789\0\0\0\0\0");
        assert_eq!((image.len, image.used_bytes()), (4100, 8192));
        let before = image.clone();
        image.zero(0, 4096);
        assert_eq!(image.used_bytes(), 4096);
        image.flip_bit(4096, 0);
        let mut one = [0];
        image.read(4096, &mut one);
        assert_eq!(one[0], b'6' ^ 1);
        before.read(4096, &mut one);
        assert_eq!(one[0], b'6', "copies share pages only until written");
    }
}
