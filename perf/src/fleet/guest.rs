//! What one guest asks for, and when. It does no I/O, so the same guest runs on a mount and on vhost-user-blk.

use crate::measure::{Case, Figures, Operation, Pattern, Run};
use shards::{BLOCK_BYTES, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::extents::EXTENT_BYTES;

/// A guest that has fallen behind its rate makes up for at most this much.
const MAX_LAG: Duration = Duration::from_millis(100);
/// The enterprise workload of JEDEC's JESD219: the percent of requests that go to each range of percent of the disk.
const SKEW: [(u64, Range<u64>); 3] = [(50, 0..5), (30, 5..20), (20, 20..100)];
const KINDS: [(&str, Kind); 5] = [
    ("read", Kind::Read),
    ("write", Kind::Write),
    ("new", Kind::New),
    ("flush", Kind::Flush),
    ("discard", Kind::Discard),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Read,
    /// It overwrites data.
    Write,
    /// It writes into a hole.
    New,
    Flush,
    /// It frees the extent of the last write into a hole.
    Discard,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    Read { offset: u64, len: usize },
    Write { offset: u64, len: usize },
    Flush,
    Discard { offset: u64, len: u64 },
}

/// The weight of each of [`KINDS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mix([u32; KINDS.len()]);

impl Mix {
    /// Such as `read=70,write=30`. A name alone has the weight 1.
    pub fn parse(text: &str) -> Result<Mix, String> {
        let mut weights = [None; KINDS.len()];
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let known = KINDS.iter().position(|(known, _)| known.eq_ignore_ascii_case(name.trim()));
            let names = || KINDS.map(|(name, _)| name).join(", ");
            let at = known.ok_or_else(|| format!("'{name}' is none of {}", names()))?;
            let weight = weight.trim().trim_end_matches('%').parse::<u16>();
            let weight =
                weight.map_err(|_| format!("the weight in '{part}' is no whole number up to 65535"))?;
            if weights[at].replace(u32::from(weight)).is_some() {
                return Err(format!("'{name}' is there twice"));
            }
        }
        let mix = Mix(weights.map(Option::unwrap_or_default));
        if mix.total() == 0 { Err("all weights are 0".into()) } else { Ok(mix) }
    }

    fn total(&self) -> u32 {
        self.0.iter().sum()
    }

    fn kinds(&self) -> impl Iterator<Item = (&'static str, Kind, u32)> {
        KINDS.into_iter().zip(self.0).map(|((name, kind), weight)| (name, kind, weight)).filter(|of| of.2 > 0)
    }

    pub fn needs_holes(&self) -> bool {
        self.kinds().any(|(_, kind, _)| matches!(kind, Kind::New | Kind::Discard))
    }

    pub fn writes(&self) -> bool {
        self.kinds().any(|(_, kind, _)| matches!(kind, Kind::Write | Kind::New))
    }

    fn choose(&self, random: u64) -> Kind {
        let mut left = (random % u64::from(self.total())) as u32;
        let found =
            self.kinds().find(|(.., weight)| left.checked_sub(*weight).map(|rest| left = rest).is_none());
        found.expect("the number is below the sum").1
    }
}

impl std::fmt::Display for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let share = |(name, _, weight)| {
            format!("{:.0} % {name}", 100.0 * f64::from(weight) / f64::from(self.total()))
        };
        f.write_str(&self.kinds().map(share).collect::<Vec<_>>().join(", "))
    }
}

/// Where a disk has data: a piece at the beginning of each stride.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    pub pieces: u64,
    pub piece_bytes: u64,
    pub stride_bytes: u64,
    /// The strides that the pieces are spread over. A sample has more of them than pieces.
    strides: u64,
}

impl Layout {
    pub fn new(size_bytes: u64, data_bytes: u64, piece_bytes: u64) -> Result<Layout, String> {
        if !(piece_bytes..=size_bytes).contains(&data_bytes) {
            return Err("--data must lie between --piece and --size".into());
        }
        let pieces = data_bytes / piece_bytes;
        let stride = size_bytes / pieces;
        let unit = if stride >= piece_bytes.next_multiple_of(EXTENT_BYTES) {
            EXTENT_BYTES
        } else {
            BLOCK_BYTES as u64
        };
        Ok(Layout { pieces, piece_bytes, stride_bytes: stride / unit * unit, strides: pieces })
    }

    /// So much of the data, spread evenly over the disk. `None` if that is no piece, or more than there is.
    pub fn sample(&self, data_bytes: u64) -> Option<Layout> {
        let pieces = data_bytes / self.piece_bytes;
        (1..=self.pieces).contains(&pieces).then_some(Layout { pieces, ..*self })
    }

    fn offset(&self, piece: u64) -> u64 {
        (u128::from(piece) * u128::from(self.strides) / u128::from(self.pieces)) as u64 * self.stride_bytes
    }

    /// The extents of a stride that its piece does not touch.
    pub fn holes_in_stride(&self) -> u64 {
        (self.stride_bytes / EXTENT_BYTES).saturating_sub(self.piece_bytes.div_ceil(EXTENT_BYTES))
    }

    /// What one replica of the data takes.
    pub fn stored_bytes(&self) -> u64 {
        self.pieces * self.piece_bytes.next_multiple_of(EXTENT_BYTES).min(self.stride_bytes)
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Writes each piece once.
    Fill { is_shuffled: bool },
    /// Lasts for `time`, and until it has written `min_written_bytes`.
    Mix { mix: Mix, block_bytes: usize, is_skewed: bool, time: Duration, min_written_bytes: u64 },
}

pub enum Next {
    Start(usize, Request),
    /// Its rate allows the next request only then.
    Until(Timestamp),
    /// Nothing, until a request completes.
    Wait,
}

pub struct Guest {
    layout: Layout,
    work: Work,
    rate: Option<u32>,
    /// The order of the pieces in a shuffled fill.
    order: Vec<u64>,
    written_bytes: u64,
    run: Run,
    free_slots: Vec<usize>,
    has_stopped: bool,
    started: u64,
    due: Timestamp,
    last_new: Option<u64>,
    random: u64,
}

impl Guest {
    pub fn new(layout: Layout, work: Work, depth: usize, rate: Option<u32>, now: Timestamp) -> Guest {
        let case = |block_bytes| Case {
            operation: Operation::Write,
            pattern: Pattern::Random,
            block_bytes,
            depth,
            flushed: false,
        };
        let run = match work {
            Work::Fill { .. } => Run::without_end(case(layout.piece_bytes as usize), now),
            Work::Mix { block_bytes, time, .. } => Run::new(case(block_bytes), now, time),
        };
        let (free_slots, random) = ((0..depth).collect(), u64::from_le_bytes(shards::host::random_bytes()));
        let mut guest = Guest {
            layout,
            work,
            rate,
            order: Vec::new(),
            written_bytes: 0,
            run,
            free_slots,
            has_stopped: false,
            started: 0,
            due: now,
            last_new: None,
            random,
        };
        if let Work::Fill { is_shuffled: true } = work {
            let mut order: Vec<u64> = (0..layout.pieces).collect();
            order.sort_by_cached_key(|_| guest.random());
            guest.order = order;
        }
        guest
    }

    fn random(&mut self) -> u64 {
        // A full-period generator; only its high bits are random enough.
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        self.random >> 20
    }

    pub fn next(&mut self, now: Timestamp) -> Next {
        let Some(&slot) = self.free_slots.last().filter(|_| !self.has_stopped) else { return Next::Wait };
        if now < self.due {
            return Next::Until(self.due);
        }
        let must_go_on = match self.work {
            Work::Fill { .. } => self.started < self.layout.pieces,
            Work::Mix { min_written_bytes, .. } => self.written_bytes < min_written_bytes,
        };
        if must_go_on {
            self.run.start_even_late(slot, now);
        } else if matches!(self.work, Work::Fill { .. }) || !self.run.start(slot, now) {
            self.has_stopped = true;
            return Next::Wait;
        }
        self.free_slots.pop();
        if let Some(rate) = self.rate {
            let earliest = Timestamp(now.0.saturating_sub(MAX_LAG.as_nanos() as u64));
            self.due = self.due.max(earliest).after(Duration::from_secs(1) / rate);
        }
        let request = match self.work {
            Work::Fill { is_shuffled } => {
                let piece = if is_shuffled { self.order[self.started as usize] } else { self.started };
                Request::Write { offset: self.layout.offset(piece), len: self.layout.piece_bytes as usize }
            }
            Work::Mix { mix, block_bytes, is_skewed, .. } => {
                let piece = if is_skewed { self.skewed_piece() } else { self.random() % self.layout.pieces };
                self.request(mix, piece, block_bytes)
            }
        };
        if let Request::Write { len, .. } = request {
            self.written_bytes += len as u64;
        }
        self.started += 1;
        Next::Start(slot, request)
    }

    fn skewed_piece(&mut self) -> u64 {
        let mut left = self.random() % 100;
        let found =
            SKEW.into_iter().find(|(share, _)| left.checked_sub(*share).map(|rest| left = rest).is_none());
        let (_, zone) = found.expect("the shares add up to 100");
        let pieces = self.layout.pieces;
        (zone.start * pieces + self.random() % ((zone.end - zone.start) * pieces)) / 100
    }

    fn request(&mut self, mix: Mix, piece: u64, len: usize) -> Request {
        let (layout, kind, within) = (self.layout, mix.choose(self.random()), self.random());
        let stride = layout.offset(piece);
        let data = stride + within % (layout.piece_bytes / len as u64) * len as u64;
        // Counted from the stride's end, so that a large write stays within it.
        let hole = || {
            let extents = (len as u64).div_ceil(EXTENT_BYTES);
            stride + layout.stride_bytes
                - (extents + within % (layout.holes_in_stride() + 1 - extents)) * EXTENT_BYTES
        };
        match kind {
            Kind::Read => Request::Read { offset: data, len },
            Kind::Write => Request::Write { offset: data, len },
            Kind::New => Request::Write { offset: *self.last_new.insert(hole()), len },
            Kind::Flush => Request::Flush,
            Kind::Discard => {
                Request::Discard { offset: self.last_new.take().unwrap_or_else(hole), len: EXTENT_BYTES }
            }
        }
    }

    pub fn complete(&mut self, slot: usize, now: Timestamp) {
        self.run.complete(slot, now);
        self.free_slots.push(slot);
    }

    pub fn is_idle(&self) -> bool {
        self.run.is_over()
    }

    pub fn is_done(&self) -> bool {
        self.has_stopped && self.is_idle()
    }

    /// The figures, and the number of all its requests, with those of the warm-up.
    pub fn result(&self) -> (Figures, u64) {
        (self.run.figures(), self.started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each request takes a millisecond.
    fn requests(layout: Layout, work: Work, rate: Option<u32>) -> (Vec<Request>, Figures) {
        let (mut now, mut all) = (Timestamp(0), Vec::new());
        let mut guest = Guest::new(layout, work, 1, rate, now);
        while !guest.is_done() {
            match guest.next(now) {
                Next::Start(slot, request) => {
                    all.push(request);
                    now = now.after(Duration::from_millis(1));
                    guest.complete(slot, now);
                }
                Next::Until(due) => now = due,
                Next::Wait => {}
            }
        }
        (all, guest.result().0)
    }

    #[test]
    fn a_mix_keeps_its_weights_its_rate_and_its_places() {
        let layout = Layout::new(100 << 30, 200 << 20, 4096).unwrap();
        assert_eq!(
            (layout.stride_bytes, layout.holes_in_stride(), layout.stored_bytes()),
            (2 << 20, 31, 3200 << 20)
        );
        let mix = Mix::parse("read=50, NEW=25%,discard=25").unwrap();
        let time = Duration::from_secs(20);
        let work = Work::Mix { mix, block_bytes: 4096, is_skewed: false, time, min_written_bytes: 0 };
        let (all, figures) = requests(layout, work, Some(500));
        assert!((figures.ops_per_s - 500.0).abs() < 1.0, "{figures:?}");
        let mut reads = 0;
        for request in &all {
            match *request {
                Request::Read { offset, .. } => {
                    reads += usize::from(offset % (2 << 20) == 0 && offset < 100 << 30)
                }
                Request::Write { offset, .. } | Request::Discard { offset, .. } => {
                    assert!(offset % (2 << 20) >= EXTENT_BYTES && offset < 100 << 30)
                }
                Request::Flush => panic!("it has no weight"),
            }
        }
        assert!((45..=55).contains(&(100 * reads / all.len())), "{reads} of {}", all.len());
    }

    #[test]
    fn a_fill_writes_each_piece_once_and_counts_them_all() {
        let (all, figures) =
            requests(Layout::new(1 << 20, 16 << 10, 4096).unwrap(), Work::Fill { is_shuffled: false }, None);
        assert_eq!(all, [0, 256, 512, 768].map(|kib| Request::Write { offset: kib << 10, len: 4096 }));
        assert_eq!((figures.ops, figures.ops_per_s), (4, 1000.0));
    }

    fn offsets(requests: &[Request]) -> Vec<u64> {
        let offset = |request: &Request| match *request {
            Request::Write { offset, .. } => offset,
            other => panic!("{other:?} is no write"),
        };
        requests.iter().map(offset).collect()
    }

    #[test]
    fn a_shuffled_quarter_of_the_data_has_eight_different_blocks_in_each_chunk() {
        let quarter = Layout::new(100 << 30, 200 << 20, 4096).unwrap().sample(50 << 20).unwrap();
        let mut all = offsets(&requests(quarter, Work::Fill { is_shuffled: true }, None).0);
        assert!(!all.is_sorted());
        all.sort();
        assert!(all.into_iter().eq((0..12_800).map(|nth| nth * (8 << 20))));
    }

    #[test]
    fn a_skewed_run_keeps_its_shares_and_lasts_until_it_has_written_enough() {
        let work = Work::Mix {
            mix: Mix::parse("write").unwrap(),
            block_bytes: 4096,
            is_skewed: true,
            time: Duration::from_secs(1),
            min_written_bytes: 50_000 * 4096,
        };
        let (all, figures) = requests(Layout::new(100 << 30, 3200 << 20, 64 << 10).unwrap(), work, None);
        assert_eq!(all.len(), 50_000);
        assert!((figures.ops_per_s - 1000.0).abs() < 1.0, "{figures:?}");
        let all = offsets(&all);
        assert!(all.iter().all(|offset| offset % (2 << 20) < 64 << 10));
        for (gib, percent) in [(0..5, 50), (5..20, 30), (20..100, 20)] {
            let count = all.iter().filter(|offset| gib.contains(&(*offset >> 30))).count();
            assert!(count.abs_diff(percent * 500) < 1000, "{count} in {gib:?}");
        }
    }

    #[test]
    fn a_wrong_mix_is_refused() {
        for text in ["", "reads=1", "read=-1", "read=0", "read,read", "read=1.5", "read=99999999999"] {
            assert!(Mix::parse(text).is_err(), "{text}");
        }
        assert_eq!(Mix::parse("write=3,read").unwrap().to_string(), "25 % read, 75 % write");
    }
}
