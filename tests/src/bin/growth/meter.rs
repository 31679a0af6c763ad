//! Counts the instructions of chosen events of a node, in a process that runs under callgrind.
//!
//! Callgrind collects only within [`counted_event`], and writes a profile whenever [`dump_profile`] returns. The process reads
//! that profile itself.

use crate::verdict::Cost;
use pstorage_tests::valgrind;
use shards::{Event, Io, Node};
use std::cell::RefCell;
use std::fs::{self, File};
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use wire::Frame;

/// The number of the requests that stand-ins send by the clock, and of those with which a row looks whether it is done.
pub const UNCOUNTED: u64 = 0;

/// Which events count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Events {
    /// All of the master but its ticks, whose steady cost would hide that of a request.
    Requests,
    Ticks,
    RequestsAndTicks,
    OfClient,
}

pub fn options(dir: &Path) -> Vec<String> {
    let fixed =
        "-q --tool=callgrind --instr-atstart=no --toggle-collect=*counted_event* --dump-after=*dump_profile*";
    let out = format!("--callgrind-out-file={}/callgrind.%p", dir.display());
    fixed.split(' ').map(String::from).chain([out, vgdb_prefix(dir)]).collect()
}

fn vgdb_prefix(dir: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", dir.display())
}

#[inline(never)]
fn counted_event(handle: &mut dyn FnMut()) {
    handle();
    black_box(()); // No tail call, which would end the count.
}

#[inline(never)]
fn dump_profile() {
    black_box("a body that the linker merges with no other");
}

#[derive(Default)]
struct State {
    dir: PathBuf,
    dumps: u64,
    counted: Option<Events>,
    dumps_each_event: bool,
    cost: Cost,
    /// That of the largest dump.
    profile: Option<PathBuf>,
}

impl State {
    fn dump(&mut self) {
        dump_profile();
        self.dumps += 1;
        let path = self.dir.join(format!("callgrind.{}.{}", std::process::id(), self.dumps));
        let count = total_of(&path).unwrap_or_else(|| panic!("{} has no total", path.display()));
        self.cost.total += count;
        let is_largest = count >= self.cost.largest;
        self.cost.largest = self.cost.largest.max(count);
        if let Some(smaller) = if is_largest { self.profile.replace(path) } else { Some(path) } {
            fs::remove_file(smaller).expect("a profile can be removed");
        }
    }
}

/// Reads only the last line, because this code is slow under callgrind too.
fn total_of(profile: &Path) -> Option<u64> {
    let file = File::open(profile).ok()?;
    let mut tail = [0; 32];
    let offset = file.metadata().ok()?.len().checked_sub(tail.len() as u64)?;
    file.read_exact_at(&mut tail, offset).ok()?;
    String::from_utf8_lossy(&tail).rsplit_once("totals:")?.1.trim().parse().ok()
}

#[derive(Clone, Default)]
pub struct Meter(Rc<RefCell<State>>);

impl Meter {
    /// Until this call, the process runs uncounted and much faster. `dir` is that of [`options`].
    pub fn instrument(&self, dir: &Path) {
        self.0.borrow_mut().dir = dir.into();
        let mut vgdb = Command::new(valgrind::install().expect("it runs this process").join("vgdb"));
        vgdb.args([vgdb_prefix(dir), format!("--pid={}", std::process::id())]);
        vgdb.args(["--max-invoke-ms=0", "instrumentation", "on"]).stderr(Stdio::null());
        let mut vgdb = vgdb.spawn().expect("valgrind has vgdb");
        // Valgrind takes a command only while the program computes.
        while vgdb.try_wait().expect("it is a child").is_none() {}
        assert!(vgdb.wait().is_ok_and(|status| status.success()), "vgdb has failed");
    }

    pub fn start(&self, events: Events, dumps_each_event: bool) {
        let mut state = self.0.borrow_mut();
        state.counted = Some(events);
        state.dumps_each_event = dumps_each_event;
    }

    /// Returns the cost since the start, and a profile: of all events, or of the largest if each was dumped.
    pub fn stop(&self) -> (Cost, PathBuf) {
        let mut state = self.0.borrow_mut();
        state.counted = None;
        state.dump();
        (std::mem::take(&mut state.cost), state.profile.take().expect("there was a dump"))
    }
}

pub struct Metered<N> {
    /// It can outlive its world.
    pub node: Rc<RefCell<N>>,
    meter: Meter,
    is_client: bool,
}

impl<N: Node> Metered<N> {
    pub fn new(node: N, meter: &Meter, is_client: bool) -> Metered<N> {
        Metered { node: Rc::new(RefCell::new(node)), meter: meter.clone(), is_client }
    }

    fn counts(&self, event: &Event<N::Message>) -> bool {
        let Some(events) = self.meter.0.borrow().counted else { return false };
        match event {
            _ if self.is_client || events == Events::OfClient => self.is_client && events == Events::OfClient,
            Event::Timer { .. } => events != Events::Requests,
            _ if events == Events::Ticks => false,
            Event::Frame { frame, .. } => {
                Frame::decode(frame.clone()).is_ok_and(|frame| frame.head.request != UNCOUNTED)
            }
            _ => true,
        }
    }
}

impl<N: Node> Node for Metered<N> {
    type Message = N::Message;

    fn handle(&mut self, event: Event<N::Message>, io: &mut dyn Io) {
        if !self.counts(&event) {
            return self.node.borrow_mut().handle(event, io);
        }
        let mut event = Some(event);
        counted_event(&mut || self.node.borrow_mut().handle(event.take().expect("it is called once"), io));
        let mut state = self.meter.0.borrow_mut();
        if state.dumps_each_event {
            state.dump();
        }
    }
}
