//! The guest's memory as the frontend shares it, and the log of the pages that the server has changed.

use crate::error::Error;
use shards::shared_memory::Mapping;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The unit of the dirty log, whatever the page size of host or guest.
pub const LOG_PAGE_BYTES: u64 = 4096;

#[derive(Clone)]
pub struct Region {
    /// The guest's physical address, which descriptors use.
    pub guest_address: u64,
    /// The frontend's virtual address, which the addresses of rings use.
    pub user_address: u64,
    pub mapping: Arc<Mapping>,
}

/// A range of guest addresses, not yet checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    pub address: u64,
    pub len: u32,
}

/// A checked range within one mapping.
pub struct Area {
    pub mapping: Arc<Mapping>,
    pub offset: usize,
}

/// Regions in the order of their guest addresses. A running queue has its own copy, which never changes.
#[derive(Clone, Default)]
pub struct GuestMemory {
    regions: Vec<Region>,
    /// Most buffers lie here, and are found without a search.
    largest: Option<Arc<Mapping>>,
    largest_address: u64,
    largest_bytes: u64,
}

impl GuestMemory {
    pub fn region_count(&self) -> usize {
        self.regions.len()
    }

    pub fn add(&mut self, region: Region) -> Result<(), Error> {
        let start = region.guest_address;
        let end = start.checked_add(region.mapping.bytes() as u64);
        let at = self.regions.partition_point(|other| other.guest_address < start);
        let fits = |end| self.regions.get(at).is_none_or(|next| next.guest_address >= end);
        if !end.is_some_and(fits) || self.locate(start).is_some() {
            return Err(Error::OverlappingRegion(start));
        }
        self.regions.insert(at, region);
        self.find_largest();
        Ok(())
    }

    pub fn remove(&mut self, guest_address: u64) -> Result<(), Error> {
        let at = self.regions.iter().position(|region| region.guest_address == guest_address);
        self.regions.remove(at.ok_or(Error::NoRegion(guest_address))?);
        self.find_largest();
        Ok(())
    }

    fn find_largest(&mut self) {
        let largest = self.regions.iter().max_by_key(|region| region.mapping.bytes());
        self.largest = largest.map(|region| region.mapping.clone());
        self.largest_address = largest.map_or(0, |region| region.guest_address);
        self.largest_bytes = largest.map_or(0, |region| region.mapping.bytes() as u64);
    }

    /// Finds a ring by the frontend's address.
    pub fn area(&self, user_address: u64, len: usize, alignment: usize) -> Option<Area> {
        self.regions.iter().find_map(|Region { user_address: start, mapping, .. }| {
            let offset = usize::try_from(user_address.checked_sub(*start)?).ok()?;
            let fits = offset.checked_add(len)? <= mapping.bytes() && mapping.is_aligned(offset, alignment);
            fits.then(|| Area { mapping: mapping.clone(), offset })
        })
    }

    /// The mapping and the offset of a range that lies within the largest region.
    #[inline(always)]
    fn in_largest(&self, address: u64, len: usize) -> Option<(&Mapping, usize)> {
        let mapping = self.largest.as_deref()?;
        let offset = usize::try_from(address.wrapping_sub(self.largest_address)).ok()?;
        (offset <= mapping.bytes() && len <= mapping.bytes() - offset).then_some((mapping, offset))
    }

    #[inline]
    fn locate(&self, address: u64) -> Option<(&Mapping, usize)> {
        let at = self.regions.partition_point(|region| region.guest_address <= address).checked_sub(1)?;
        let region = &self.regions[at];
        let offset = address - region.guest_address;
        (offset < region.mapping.bytes() as u64).then_some((&region.mapping, offset as usize))
    }

    /// Visits each part of a range, which may span adjacent regions. `None` at the first byte that is not memory.
    #[cold]
    #[inline(never)]
    fn each_part(
        &self,
        address: u64,
        len: usize,
        mut visit: impl FnMut(&Mapping, usize, std::ops::Range<usize>),
    ) -> Option<()> {
        let mut done = 0;
        while done < len {
            let (mapping, offset) = self.locate(address.checked_add(done as u64)?)?;
            let count = (len - done).min(mapping.bytes() - offset);
            visit(mapping, offset, done..done + count);
            done += count;
        }
        Some(())
    }

    #[inline(always)]
    pub fn contains(&self, Segment { address, len }: Segment) -> bool {
        address.wrapping_sub(self.largest_address).saturating_add(len.into()) <= self.largest_bytes
            || self.each_part(address, len as usize, |_, _, _| {}).is_some()
    }

    #[inline(always)]
    pub fn prefetch(&self, address: u64) {
        if let Some((mapping, offset)) = self.in_largest(address, 0) {
            mapping.prefetch(offset);
        } else {
            self.each_part(address, 1, |mapping, offset, _| mapping.prefetch(offset));
        }
    }

    /// A descriptor or a header, as one number. It stays in registers.
    #[inline(always)]
    pub fn read_u128(&self, address: u64) -> Option<u128> {
        let Some((mapping, offset)) = self.in_largest(address, 16) else {
            let mut bytes = [0; 16];
            return self.read(address, &mut bytes).map(|()| u128::from_le_bytes(bytes));
        };
        let mut bytes = [0; 16];
        mapping.read(offset, &mut bytes);
        Some(u128::from_le_bytes(bytes))
    }

    #[must_use]
    #[inline(always)]
    pub fn read(&self, address: u64, into: &mut [u8]) -> Option<()> {
        if let Some((mapping, offset)) = self.in_largest(address, into.len()) {
            return Some(mapping.read(offset, into));
        }
        self.each_part(address, into.len(), |mapping, offset, part| mapping.read(offset, &mut into[part]))
    }

    #[must_use]
    #[inline(always)]
    pub fn write(&self, address: u64, from: &[u8]) -> Option<()> {
        if let Some((mapping, offset)) = self.in_largest(address, from.len()) {
            return Some(mapping.write(offset, from));
        }
        self.each_part(address, from.len(), |mapping, offset, part| mapping.write(offset, &from[part]))
    }
}

/// One bit for each page of the guest. During a live migration the frontend copies marked pages again.
pub struct DirtyLog(pub Mapping);

impl DirtyLog {
    /// Call this after the write: the frontend clears a bit before it copies the page.
    #[cold]
    pub fn mark(&self, address: u64, len: usize) {
        let pages = self.0.bytes() as u64 * 8;
        let end = address.saturating_add(len as u64).div_ceil(LOG_PAGE_BYTES).min(pages);
        for page in address / LOG_PAGE_BYTES..end {
            self.0.u8((page / 8) as usize).fetch_or(1 << (page % 8), Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::shared_memory::anonymous_file;

    fn region(guest_address: u64) -> Region {
        let mapping = Arc::new(Mapping::new(&anonymous_file("test", 4096).unwrap(), 0, 4096).unwrap());
        Region { guest_address, user_address: guest_address, mapping }
    }

    #[test]
    fn a_buffer_may_span_adjacent_regions_but_no_gap() {
        let mut memory = GuestMemory::default();
        [0x2000, 0x1000, 0x4000].into_iter().for_each(|at| memory.add(region(at)).unwrap());
        for taken in [0x1000, 0x2fff, 0x3001, u64::MAX - 9] {
            assert!(memory.add(region(taken)).is_err(), "{taken:#x}");
        }
        memory.write(0x1ffe, b"span").unwrap();
        let mut read = [0; 2];
        memory.read(0x2000, &mut read).unwrap();
        assert_eq!(&read, b"an");
        for (address, len) in [(0x2fff, 2), (0xfff, 2), (u64::MAX, 2), (0x1000, u32::MAX)] {
            assert!(!memory.contains(Segment { address, len }), "{address:#x}");
        }
        assert!(memory.area(0x1ff0, 16, 16).is_some());
        assert!(memory.area(0x1ff0, 17, 16).is_none() && memory.area(0x1001, 2, 2).is_none());
        memory.remove(0x2000).unwrap();
        assert!(memory.write(0x1ffe, b"span").is_none() && memory.remove(0x2000).is_err());
        memory.remove(0x4000).unwrap();
        assert!(memory.write(0x4000, b"gone").is_none() && memory.write(0x1000, b"left").is_some());
    }
}
