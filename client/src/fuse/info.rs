//! `.pstorage.info/` in the root of a mount: files with statistics of this mount. They exist only here, are not listed
//! in the root (so that copying tools skip them), and show the state at the moment they are opened.

use super::convert::Attr;
use super::device::{Lifetime, Reply};
use super::directory::Listing;
use super::kernel::FopenFlags;
use crate::call::{CacheState, PendingRequest, Stats};
use crate::takeover_log::{Kind, TakeoverLog};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fmt::Write;
use std::sync::{Arc, Mutex};
use wire::ROOT;

pub const NAME: &str = ".pstorage.info";
/// Above all inode numbers of files.
const DIRECTORY: u64 = 1 << 63;
const FILES: [(u64, &str); 4] =
    [(DIRECTORY | 1, "read_cache"), (DIRECTORY | 2, "statistics"), (PID, "pid"), (REQUESTS, "requests")];
/// The number of the serving process.
const PID: u64 = DIRECTORY | 3;
/// The requests that have not ended.
pub const REQUESTS: u64 = DIRECTORY | 4;

pub fn is_info(inode: u64) -> bool {
    inode >= DIRECTORY
}

#[derive(Clone)]
pub struct Info {
    cache_path: Option<String>,
    takeover_log: Option<Arc<TakeoverLog>>,
    /// Texts of open files, by handle.
    open: Arc<Mutex<(u64, HashMap<u64, String>)>>,
}

impl Info {
    pub fn new(cache_path: Option<String>, takeover_log: Option<Arc<TakeoverLog>>) -> Info {
        let (mut last, mut open) = (0, HashMap::new());
        for text in takeover_log.iter().flat_map(|takeover_log| takeover_log.records(Kind::InfoText)) {
            last = text.key.max(last);
            open.insert(text.key, String::from_utf8_lossy(text.bytes_after(0)).into_owned());
        }
        Info { cache_path, takeover_log, open: Arc::new(Mutex::new((last, open))) }
    }

    pub fn has(&self, inode: u64) -> bool {
        is_info(inode)
    }

    pub fn lookup(&self, parent: u64, name: &OsStr) -> Option<Attr> {
        if parent == ROOT.0 {
            return (name == NAME).then(|| self.attr(DIRECTORY));
        }
        if name == "." {
            let exists = parent == DIRECTORY || FILES.iter().any(|(file, _)| *file == parent);
            return exists.then(|| self.attr(parent));
        }
        let of_file = |&(inode, file): &(u64, &str)| (name == file).then(|| self.attr(inode));
        FILES.iter().filter(|_| parent == DIRECTORY).find_map(of_file)
    }

    /// Sizes are 0, as in /proc: the contents are made when a file is opened.
    pub fn attr(&self, inode: u64) -> Attr {
        let is_file = FILES.iter().any(|(file, _)| *file == inode);
        let (mode, links) = if is_file { (libc::S_IFREG | 0o444, 1) } else { (libc::S_IFDIR | 0o555, 2) };
        Attr { inode, mode, links, block_bytes: 4096, ..Attr::default() }
    }

    pub fn open(&self, reply: Reply, stats: &Stats) {
        let text = match reply.head().node {
            PID => format!("{}\n", std::process::id()),
            inode if inode == FILES[0].0 => self.read_cache(stats),
            _ => statistics(stats),
        };
        self.open_with(reply, text);
    }

    pub fn open_requests(&self, reply: Reply, requests: &[PendingRequest]) {
        let mut text = format!("{:>9}  {:<16}  {:>10}  WAITS FOR\n", "AGE (s)", "REQUEST", "INODE");
        for PendingRequest { kind, file, age, waits_for } in requests {
            let file = file.map_or("-".into(), |file| file.0.to_string());
            let _ = writeln!(text, "{:>9.3}  {kind:<16}  {file:>10}  {waits_for}", age.as_secs_f64());
        }
        self.open_with(reply, text);
    }

    fn open_with(&self, reply: Reply, text: String) {
        let mut open = self.open.lock().expect("no panic under this lock");
        open.0 += 1;
        let handle = open.0;
        self.takeover_log
            .iter()
            .for_each(|takeover_log| takeover_log.put(Kind::InfoText, handle, &[], text.as_bytes()));
        open.1.insert(handle, text);
        reply.opened(handle, FopenFlags::FOPEN_DIRECT_IO);
    }

    pub fn read(&self, handle: u64, offset: u64, size: u32, reply: Reply) {
        let open = self.open.lock().expect("no panic under this lock");
        let text = open.1.get(&handle).map_or(&[][..], |t| t.as_bytes());
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
        reply.data(&text[from..text.len().min(from.saturating_add(size as usize))]);
    }

    pub fn release(&self, handle: u64) {
        self.open.lock().expect("no panic under this lock").1.remove(&handle);
        self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::InfoText, handle));
    }

    pub fn list(&self, offset: u64, mut listing: Listing) {
        let dots = [(DIRECTORY, "."), (ROOT.0, "..")];
        for (next, (inode, name)) in (1..).zip(dots.into_iter().chain(FILES)).skip(offset as usize) {
            if !listing.add_as(next, name, &self.attr(inode), Lifetime::FULL) {
                break;
            }
        }
        listing.end();
    }

    fn read_cache(&self, stats: &Stats) -> String {
        let Some(c) = &stats.cache else {
            return "state: none\nhint: mount with -C FILE -R SIZE_MB\n".into();
        };
        let state = match c.state {
            CacheState::Starting => "starting",
            CacheState::Active => "active",
            CacheState::Ending => "ending",
            CacheState::Off => "off (the log of the mount says why)",
        };
        let path = self.cache_path.as_deref().unwrap_or_default();
        let mut out = format!("path: {path}\nstate: {state}\nchecksum: crc32\n");
        let n = &c.counts;
        let asked = n.hits + n.misses;
        let percent = if asked == 0 { 0.0 } else { n.hits as f64 / asked as f64 * 100.0 };
        let _ = writeln!(out, "hit_percent: {percent:.1}");
        lines(
            &mut out,
            &[
                ("file_bytes", c.file_bytes),
                ("block_bytes", c.block_bytes),
                ("blocks", c.blocks),
                ("used_blocks", c.used_blocks),
                ("hits", n.hits),
                ("misses", n.misses),
                ("hit_bytes", n.hit_bytes),
                ("admitted", n.admitted),
                ("evicted", n.evicted),
                ("invalidated", n.invalidated),
                ("checksum_errors", n.checksum_errors),
                ("io_errors", c.io_errors),
            ],
        );
        out
    }
}

fn statistics(s: &Stats) -> String {
    let mut out = String::new();
    lines(
        &mut out,
        &[
            ("reads", s.reads),
            ("writes", s.writes),
            ("read_bytes", s.read_bytes),
            ("write_bytes", s.write_bytes),
            ("fsyncs", s.fsyncs),
            ("edge_reads", s.edge_reads),
            ("longest_us", s.longest_us),
            ("retries", s.retries),
            ("refreshes", s.refreshes),
            ("checksum_errors", s.checksum_errors),
            ("cs_connects", s.connects),
            ("mds_requests", s.mds_requests),
            ("mds_connects", s.mds_connects),
        ],
    );
    out
}

fn lines(out: &mut String, figures: &[(&str, u64)]) {
    for (name, value) in figures {
        let _ = writeln!(out, "{name}: {value}");
    }
}
