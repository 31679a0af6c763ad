//! The device's side of a split virtqueue (virtio 1.2, section 2.7): descriptor table, available ring and used ring.

use crate::error::Error;
use crate::memory::{Area, DirtyLog, GuestMemory, Segment};
use client::owner::{Generation, ResumeToken};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

pub const DESCRIPTOR_BYTES: usize = 16;
pub const F_NEXT: u16 = 1;
pub const F_WRITE: u16 = 2;
pub const F_INDIRECT: u16 = 4;

/// Both rings begin with flags and an index, and end with the other side's event index.
pub const FLAGS: usize = 0;
pub const INDEX: usize = 2;
pub const ENTRIES: usize = 4;
pub const AVAILABLE_ENTRY_BYTES: usize = 2;
pub const USED_ENTRY_BYTES: usize = 8;
/// In the flags of either ring: its writer wants no notifications.
const F_QUIET: u16 = 1;

/// The fourth byte of an entry of the used ring that holds a [`ResumeToken`]. No head is that large. The other seven bytes
/// have the generation, or all ones.
const TOKEN_MARK: u8 = 0xc5;
const TOKEN_FENCED: u64 = (1 << 56) - 1;

/// The processor has only so many loads in flight.
const MAX_PREFETCHED: usize = 32;
/// The longest chain. It bounds the work for a chain that is a loop.
const MAX_CHAIN: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Descriptor {
    pub address: u64,
    pub len: u32,
    pub flags: u16,
    pub next: u16,
}

impl Descriptor {
    fn from_bits(bits: u128) -> Descriptor {
        Descriptor {
            address: bits as u64,
            len: (bits >> 64) as u32,
            flags: (bits >> 96) as u16,
            next: (bits >> 112) as u16,
        }
    }

    pub fn to_bytes(self) -> [u8; DESCRIPTOR_BYTES] {
        let high = u64::from(self.len) | u64::from(self.flags) << 32 | u64::from(self.next) << 48;
        (u128::from(self.address) | u128::from(high) << 64).to_le_bytes()
    }
}

/// The buffers of one request. Reused, so that it allocates only while it grows.
#[derive(Default)]
pub struct Chain {
    pub readable: Vec<Segment>,
    pub writable: Vec<Segment>,
    pub readable_bytes: u64,
    pub writable_bytes: u64,
}

impl Chain {
    /// Removes the last writable byte, and returns its address.
    #[inline]
    pub fn take_last_byte(&mut self) -> Option<u64> {
        let last = self.writable.last_mut()?;
        last.len -= 1;
        self.writable_bytes -= 1;
        let address = last.address.checked_add(last.len.into());
        if last.len == 0 {
            self.writable.pop();
        }
        address
    }

    /// Appends the buffers of a table, from `index` on. Returns the descriptor of an indirect table in which they go on.
    /// A wrong buffer only sets `flaw`, so that the status byte is still found.
    #[inline(always)]
    fn follow(
        &mut self,
        memory: &GuestMemory,
        mut index: usize,
        table_len: usize,
        descriptor_at: impl Fn(usize) -> Option<Descriptor>,
        steps_left: &mut usize,
        flaw: &mut Option<&'static str>,
    ) -> Result<Option<Descriptor>, &'static str> {
        loop {
            *steps_left = steps_left.checked_sub(1).ok_or("a chain is a loop, or too long")?;
            if index >= table_len {
                return Err("a descriptor is outside its table");
            }
            let descriptor = descriptor_at(index).ok_or("an indirect table is outside the guest's memory")?;
            let Descriptor { address, len, flags, next } = descriptor;
            if flags & F_INDIRECT != 0 {
                return Ok(Some(descriptor));
            }
            let segment = Segment { address, len };
            let is_writable = flags & F_WRITE != 0;
            if !memory.contains(segment) {
                note(flaw, "a buffer is outside the guest's memory");
            } else if !is_writable && !self.writable.is_empty() {
                note(flaw, "a readable buffer follows a writable one");
            }
            if len > 0 && is_writable {
                self.writable.push(segment);
                self.writable_bytes += u64::from(len);
            } else if len > 0 {
                self.readable.push(segment);
                self.readable_bytes += u64::from(len);
            }
            if flags & F_NEXT == 0 {
                return Ok(None);
            }
            index = usize::from(next);
        }
    }
}

#[cold]
#[inline(never)]
fn note(flaw: &mut Option<&'static str>, why: &'static str) {
    *flaw = Some(why);
}

/// Where the frontend has put a queue, in its own address space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Addresses {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
    /// The guest address under which writes to the used ring are logged, if they are.
    pub log: Option<u64>,
}

/// Whether an index that went from `old` to `new` has passed `event`.
pub fn has_passed(event: u16, old: u16, new: u16) -> bool {
    new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old)
}

pub struct Virtqueue {
    size: u16,
    descriptors: Area,
    available: Area,
    used: Area,
    has_event_index: bool,
    log: Option<(Arc<DirtyLog>, u64)>,
    /// The next entry to take from the available ring.
    pub next_available: u16,
    /// The next entry to fill in the used ring, and the index that the guest has been shown.
    next_used: u16,
    published: u16,
}

#[inline(always)]
fn indirect_descriptor(memory: &GuestMemory, table: u64, index: usize) -> Option<Descriptor> {
    memory.read_u128(table.checked_add((index * DESCRIPTOR_BYTES) as u64)?).map(Descriptor::from_bits)
}

impl Virtqueue {
    pub fn new(
        memory: &GuestMemory,
        size: u16,
        addresses: Addresses,
        next_available: u16,
        has_event_index: bool,
        log: Option<Arc<DirtyLog>>,
    ) -> Result<Virtqueue, Error> {
        if !size.is_power_of_two() {
            return Err(Error::QueueSize(size.into()));
        }
        let area = |name, address, len, alignment| {
            let found = memory.area(address, len, alignment);
            found.ok_or(Error::MisplacedArea(name))
        };
        let ring_bytes =
            |entry_bytes| ENTRIES + entry_bytes * usize::from(size) + 2 * usize::from(has_event_index);
        let mut queue = Virtqueue {
            size,
            descriptors: area("table", addresses.descriptors, DESCRIPTOR_BYTES * usize::from(size), 1)?,
            available: area("available ring", addresses.available, ring_bytes(AVAILABLE_ENTRY_BYTES), 2)?,
            used: area("used ring", addresses.used, ring_bytes(USED_ENTRY_BYTES), 2)?,
            has_event_index,
            log: log.zip(addresses.log),
            next_available,
            next_used: 0,
            published: 0,
        };
        queue.published = load(&queue.used, INDEX);
        queue.next_used = queue.published;
        // A killed server may have written to the ring without logging it.
        queue.log_used(0, ring_bytes(USED_ENTRY_BYTES));
        Ok(queue)
    }

    pub fn size(&self) -> u16 {
        self.size
    }

    pub fn published(&self) -> u16 {
        self.published
    }

    fn slot(&self, index: u16) -> usize {
        usize::from(index & (self.size - 1))
    }

    /// How many requests wait. `None`: the guest claims more than the ring holds.
    pub fn pending(&self) -> Option<u16> {
        Some(load(&self.available, INDEX).wrapping_sub(self.next_available))
            .filter(|count| *count <= self.size)
    }

    /// Takes the head of one of the [`Self::pending`] requests. It may be any number.
    pub fn pop(&mut self) -> u16 {
        let head = self.pending_head(0);
        self.next_available = self.next_available.wrapping_add(1);
        head
    }

    #[inline]
    fn pending_head(&self, nth: u16) -> u16 {
        let slot = self.slot(self.next_available.wrapping_add(nth));
        load(&self.available, ENTRIES + AVAILABLE_ENTRY_BYTES * slot)
    }

    #[inline]
    fn descriptor(&self, index: usize) -> Descriptor {
        let mut bytes = [0; DESCRIPTOR_BYTES];
        self.descriptors.mapping.read(self.descriptors.offset + index * DESCRIPTOR_BYTES, &mut bytes);
        Descriptor::from_bits(u128::from_le_bytes(bytes))
    }

    /// Starts to load the indirect table and the header of the next `count` requests. They are in the cache of the
    /// guest's core, and [`Self::walk`] would wait for one after the other.
    pub fn prefetch(&self, memory: &GuestMemory, count: u16) {
        let mut tables = [None; MAX_PREFETCHED];
        let tables = &mut tables[..MAX_PREFETCHED.min(count.into())];
        for (nth, table) in tables.iter_mut().enumerate() {
            let first = self.descriptor(self.slot(self.pending_head(nth as u16)));
            memory.prefetch(first.address);
            *table = (first.flags & F_INDIRECT != 0).then_some(first.address);
        }
        for table in tables.iter().flatten() {
            if let Some(header) = indirect_descriptor(memory, *table, 0) {
                memory.prefetch(header.address);
            }
        }
    }

    /// Copies the chain at `head`. After an error, `chain` has the buffers that were found until then.
    #[inline(always)]
    pub fn walk(&self, memory: &GuestMemory, head: u16, chain: &mut Chain) -> Result<(), &'static str> {
        chain.readable.clear();
        chain.writable.clear();
        chain.readable_bytes = 0;
        chain.writable_bytes = 0;
        let mut steps_left = MAX_CHAIN + 1;
        let mut flaw = None;
        let direct = |index| Some(self.descriptor(index));
        if let Some(table) =
            chain.follow(memory, head.into(), self.size.into(), direct, &mut steps_left, &mut flaw)?
        {
            let indirect = |index| indirect_descriptor(memory, table.address, index);
            let len = table.len as usize / DESCRIPTOR_BYTES;
            if table.flags & F_NEXT != 0
                || table.len as usize % DESCRIPTOR_BYTES != 0
                || chain.follow(memory, 0, len, indirect, &mut steps_left, &mut flaw)?.is_some()
            {
                return Err("an indirect descriptor is nested, chained or of a wrong length");
            }
        }
        flaw.map_or(Ok(()), Err)
    }

    /// Returns a chain to the guest, which sees it after [`Self::publish`].
    pub fn push(&mut self, head: u16, written_bytes: u32) {
        let offset = ENTRIES + USED_ENTRY_BYTES * self.slot(self.next_used);
        let entry = u64::from(head) | u64::from(written_bytes) << 32;
        self.used.mapping.write(self.used.offset + offset, &entry.to_le_bytes());
        self.log_used(offset, USED_ENTRY_BYTES);
        self.next_used = self.next_used.wrapping_add(1);
    }

    /// The head in an entry of the used ring.
    pub fn used_head(&self, index: u16) -> u16 {
        load(&self.used, ENTRIES + USED_ENTRY_BYTES * self.slot(index))
    }

    /// Where the entry of the used ring lies that is filled next.
    fn next_used_offset(&self) -> usize {
        ENTRIES + USED_ENTRY_BYTES * self.slot(self.published)
    }

    /// The resume token with which the queue has stopped, on whatever host.
    pub fn resume_token(&self) -> Option<ResumeToken> {
        let mut entry = [0; USED_ENTRY_BYTES];
        self.used.mapping.read(self.used.offset + self.next_used_offset(), &mut entry);
        let [a, b, c, TOKEN_MARK, d, e, f, g] = entry else { return None };
        Some(match u64::from_le_bytes([a, b, c, d, e, f, g, 0]) {
            TOKEN_FENCED => ResumeToken::Fenced,
            generation => ResumeToken::Of(Generation(generation)),
        })
    }

    /// Puts a resume token into the next entry of the used ring, or removes it. Nothing is written while the guest may
    /// still read that entry.
    pub fn set_resume_token(&self, token: Option<ResumeToken>) {
        let number = token.and_then(|token| match token {
            ResumeToken::Of(Generation(generation)) => {
                Some(generation).filter(|number| *number < TOKEN_FENCED)
            }
            ResumeToken::Fenced => Some(TOKEN_FENCED),
        });
        if self.resume_token().is_some() || number.is_some() && self.is_next_used_free() {
            let entry = number
                .map(u64::to_le_bytes)
                .map(|[a, b, c, d, e, f, g, _]| [a, b, c, TOKEN_MARK, d, e, f, g]);
            self.used.mapping.write(self.used.offset + self.next_used_offset(), &entry.unwrap_or_default());
            self.log_used(self.next_used_offset(), USED_ENTRY_BYTES);
        }
    }

    /// The guest has yet to read the next entry only if all of the ring's entries are unread. Then each descriptor is the
    /// head of one of them, and so has an indirect table.
    fn is_next_used_free(&self) -> bool {
        // Another index means that the guest has reused the ring's memory without a reset of the device.
        if self.published != self.next_available {
            return false;
        }
        let mut is_used = vec![false; self.size.into()];
        let mut is_own_descriptor = |head: u16| {
            is_used.get_mut(usize::from(head)).is_some_and(|is_used| !std::mem::replace(is_used, true))
                && self.descriptor(head.into()).flags & F_INDIRECT != 0
        };
        self.pending() != Some(0) || !(0..self.size).all(|index| is_own_descriptor(self.used_head(index)))
    }

    /// Shows the pushed chains to the guest. Returns whether it wants an interrupt for them.
    pub fn publish(&mut self) -> bool {
        let old = std::mem::replace(&mut self.published, self.next_used);
        self.store_used(INDEX, self.published);
        // The guest asks for an interrupt and then reads the index: one side must see the other's write.
        fence(Ordering::SeqCst);
        if self.has_event_index {
            let event = load(&self.available, ENTRIES + AVAILABLE_ENTRY_BYTES * usize::from(self.size));
            has_passed(event, old, self.published)
        } else {
            load(&self.available, FLAGS) & F_QUIET == 0
        }
    }

    /// Asks for a kick with the next request. Check [`Self::pending`] afterwards.
    #[inline]
    pub fn enable_kicks(&self) {
        if self.has_event_index {
            self.store_used(ENTRIES + USED_ENTRY_BYTES * usize::from(self.size), self.next_available);
        } else {
            self.store_used(FLAGS, 0);
        }
        fence(Ordering::SeqCst);
    }

    /// An event index needs no change: it causes one kick, and then lies behind.
    pub fn disable_kicks(&self) {
        if !self.has_event_index {
            self.store_used(FLAGS, F_QUIET);
        }
    }

    fn store_used(&self, offset: usize, value: u16) {
        self.used.mapping.u16(self.used.offset + offset).store(value.to_le(), Ordering::Release);
        self.log_used(offset, 2);
    }

    fn log_used(&self, offset: usize, len: usize) {
        if let Some((log, address)) = &self.log {
            log.mark(address.saturating_add(offset as u64), len);
        }
    }
}

#[inline]
fn load(ring: &Area, offset: usize) -> u16 {
    u16::from_le(ring.mapping.u16(ring.offset + offset).load(Ordering::Acquire))
}
