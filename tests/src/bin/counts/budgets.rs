//! What one request may cost. Budgets only fall: lower one when a change has made room, and never raise one.

use crate::Subject::{self, Daemon, Servers};
use crate::callgrind::Counts;
use wire::Work::{self, Read, Write};

/// For x86-64 with AVX2. Those of the servers are for all three together.
pub const BUDGETS: [(Subject, Work, Counts); 4] = [
    (Daemon, Write, Counts { instructions: 5_600, misses: 20 }),
    (Daemon, Read, Counts { instructions: 6_000, misses: 20 }),
    (Servers, Write, Counts { instructions: 110_000, misses: 750 }),
    (Servers, Read, Counts { instructions: 15_000, misses: 30 }),
];
