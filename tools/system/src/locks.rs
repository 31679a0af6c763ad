//! The locks that processes hold on files.

use crate::error::{Result, at};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

const LOCKS: &str = "/proc/locks";
/// The size of each `read` in a pass through the list. The sizes differ so that the reads of the passes end at different locks.
const READ_BYTES: [usize; 4] = [4096, 3584, 3072, 2560];

/// The lines of /proc/locks, each of them several times.
///
/// Linux returns at most a page of the list at once, and continues at a position in it. If any lock is released between two
/// reads, the list shifts and a lock that is still held is left out. One pass would thus take a running server for a stopped one.
pub fn list() -> Result<String> {
    let path = Path::new(LOCKS);
    let mut list = String::new();
    for read_bytes in READ_BYTES {
        let file = File::open(path).map_err(at(path))?;
        for line in BufReader::with_capacity(read_bytes, file).lines() {
            list += &line.map_err(at(path))?;
            list.push('\n');
        }
    }
    Ok(list)
}
