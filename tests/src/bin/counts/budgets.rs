//! What one request may cost. Budgets only fall: lower one when a change has made room, and never raise one.

use crate::Subject::{self, Daemon, Servers};
use crate::callgrind::Counts;
use wire::Work::{self, Read, Write};

/// For x86-64 with AVX2. Those of the servers are for all three together.
pub const BUDGETS: [(Subject, Work, Counts); 4] = [
    (Daemon, Write, Counts { instructions: 5_200, misses: 8 }),
    (Daemon, Read, Counts { instructions: 5_750, misses: 8 }),
    (Servers, Write, Counts { instructions: 41_000, misses: 370 }),
    (Servers, Read, Counts { instructions: 6_500, misses: 12 }),
];

/// The instructions of a write to a coded chunk, in percent of those of the same write to a replicated one.
pub const CODED_WRITE_PERCENT: u64 = 120;
