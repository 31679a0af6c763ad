//! Writes a program's log from a thread of its own, so that a hung disk or an unread pipe holds up no request.
//!
//! While the log keeps up, a caller waits for its record, so an exit or a kill loses none. Once a write is overdue, records
//! are only queued, until the log has caught up.

use nix::sys::signal::{SigSet, SigmaskHow};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

const OVERDUE_AFTER: Duration = Duration::from_millis(100);
/// Further records are dropped, and counted.
const MAX_QUEUED: usize = 4096;
const NOT_POISONED: &str = "nothing panics while it holds the log's queue";

#[derive(Default)]
struct Queue {
    records: VecDeque<Vec<u8>>,
    accepted: u64,
    written: u64,
    dropped: u64,
    is_overdue: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect(NOT_POISONED)
    }

    fn write_all_to(&self, mut log: impl Write) -> ! {
        let mut queue = self.lock();
        loop {
            let Some(record) = queue.records.pop_front() else {
                queue.is_overdue = false;
                queue = self.changed.wait(queue).expect(NOT_POISONED);
                continue;
            };
            let dropped = if queue.records.is_empty() { std::mem::take(&mut queue.dropped) } else { 0 };
            drop(queue);
            // An error of the log has nowhere to be reported.
            let _ = log.write_all(&record);
            if dropped > 0 {
                let _ = log.write_all(format!("log_records_dropped count={dropped}\n").as_bytes());
            }
            queue = self.lock();
            queue.written += 1;
            self.changed.notify_all();
        }
    }
}

/// Takes one record in each write.
#[derive(Clone)]
pub(crate) struct LogThread(Arc<Shared>);

impl LogThread {
    pub fn start(log: impl Write + Send + 'static) -> io::Result<LogThread> {
        let shared = Arc::new(Shared::default());
        let for_thread = shared.clone();
        // The thread inherits this mask. It must not take a signal that the program blocks later, to wait for it.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let started =
            std::thread::Builder::new().name("log".into()).spawn(move || for_thread.write_all_to(log));
        mask.thread_set_mask()?;
        started.map(|_| LogThread(shared))
    }
}

impl Write for LogThread {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let mut queue = self.0.lock();
        if queue.records.len() >= MAX_QUEUED {
            queue.dropped += 1;
            return Ok(record.len());
        }
        queue.records.push_back(record.into());
        queue.accepted += 1;
        let number = queue.accepted;
        self.0.changed.notify_all();
        let is_awaited = |queue: &mut Queue| queue.written < number && !queue.is_overdue;
        let (mut queue, wait) =
            self.0.changed.wait_timeout_while(queue, OVERDUE_AFTER, is_awaited).expect(NOT_POISONED);
        queue.is_overdue |= wait.timed_out();
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    #[test]
    fn a_log_that_nobody_reads_holds_up_nobody_and_counts_what_it_drops() {
        const RECORDS: usize = 3 * MAX_QUEUED;
        let (reader, writer) = io::pipe().unwrap();
        let mut log = LogThread::start(writer).unwrap();
        for number in 0..RECORDS {
            log.write_all(format!("{number:01000}\n").as_bytes()).unwrap();
        }
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let mut numbers: Vec<usize> = Vec::new();
        let dropped: usize = loop {
            let line = lines.next().unwrap();
            match line.strip_prefix("log_records_dropped count=") {
                Some(count) => break count.parse().unwrap(),
                None => numbers.push(line.parse().unwrap()),
            }
        };
        assert!(numbers.is_sorted() && numbers.len() >= MAX_QUEUED);
        assert_eq!(numbers.len() + dropped, RECORDS);
        log.write_all(b"again\n").unwrap();
        assert_eq!(lines.next().unwrap(), "again");
    }
}
