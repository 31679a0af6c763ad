//! Priorities for systemd's journal, which takes them from a prefix of each line (sd-daemon(3)).

use crate::log_thread::LogThread;
use crate::output::LogWriter;
use std::io::Write;
use std::sync::LazyLock;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Whether standard error is the journal. The variable alone may be inherited from a parent whose stream was.
pub(crate) fn is_stderr() -> bool {
    static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
        let stream =
            nix::sys::stat::fstat(std::io::stderr()).map(|is| format!("{}:{}", is.st_dev, is.st_ino));
        std::env::var("JOURNAL_STREAM").is_ok_and(|named| stream == Ok(named))
    });
    *IS_JOURNAL
}

/// What a line on standard error begins with: nothing, unless that is the journal.
pub fn prefix(level: Level) -> &'static str {
    match level {
        _ if !is_stderr() => "",
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

pub(crate) struct Journald(pub LogThread);

/// Gets one record in each write.
pub(crate) struct Record(Level, LogThread);

impl MakeWriter<'_> for Journald {
    type Writer = Record;

    fn make_writer(&self) -> Record {
        Record(Level::INFO, self.0.clone())
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Record {
        Record(*event.level(), self.0.clone())
    }
}

impl Write for Record {
    fn write(&mut self, record: &[u8]) -> std::io::Result<usize> {
        let line = [prefix(self.0).as_bytes(), record.trim_ascii_start()].concat();
        LogWriter(&mut self.1).write_all(&line).map(|()| record.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
