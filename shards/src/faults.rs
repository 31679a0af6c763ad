//! Fatal signals in a process that serves many peers: a fault in a peer's memory is survived ([`MemoryGuard`]), and a
//! crash leaves a record of what its thread was working for ([`working_for`]).

use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError};
use std::time::SystemTime;

/// Watches the mappings of one peer ([`crate::shared_memory::Mapping::guarded`]). If the peer has truncated a file, or
/// its file system has no page left, the access trips the guard and goes on in private zeroed memory.
///
/// So an access has reached the peer only if [`MemoryGuard::is_tripped`] is false *after* it.
pub struct MemoryGuard {
    is_tripped: AtomicBool,
    tripped: EventFd,
}

impl MemoryGuard {
    pub fn new() -> io::Result<Arc<MemoryGuard>> {
        let tripped = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Arc::new(MemoryGuard { is_tripped: AtomicBool::new(false), tripped }))
    }

    #[inline(always)]
    pub fn is_tripped(&self) -> bool {
        // Another thread may replace a mapping, so earlier reads of it must not move behind the load.
        fence(Ordering::Acquire);
        self.is_tripped.load(Ordering::Relaxed)
    }

    /// Tells all users of the peer's memory to stop.
    pub fn trip(&self) {
        self.is_tripped.store(true, Ordering::SeqCst);
        let _ = self.tripped.write(1); // This fails only if the counter is full, and so readable.
    }
}

/// Readable once the guard has tripped.
impl AsFd for MemoryGuard {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tripped.as_fd()
    }
}

struct GuardedRange {
    bytes: usize,
    page_bytes: usize,
    guard: Arc<MemoryGuard>,
}

thread_local! {
    static HOLDS_RANGES: Cell<bool> = const { Cell::new(false) };
    static SUBJECT: Cell<u64> = const { Cell::new(0) };
}

/// The ranges are sorted by address. The signal handler may wait for their lock, unless its own thread holds that.
fn with_ranges<T>(act: impl FnOnce(&mut BTreeMap<usize, GuardedRange>) -> T) -> T {
    static RANGES: Mutex<BTreeMap<usize, GuardedRange>> = Mutex::new(BTreeMap::new());
    HOLDS_RANGES.set(true);
    let result = act(&mut RANGES.lock().unwrap_or_else(PoisonError::into_inner));
    HOLDS_RANGES.set(false);
    result
}

/// A mapping's entry among the guarded ranges. It must be dropped before the memory is unmapped.
pub(crate) struct Registration(usize);

impl Registration {
    pub fn new(address: usize, bytes: usize, page_bytes: usize, guard: Arc<MemoryGuard>) -> Registration {
        static HANDLER: Once = Once::new();
        HANDLER.call_once(|| set_handler(Signal::SIGBUS, SigHandler::SigAction(on_signal)));
        with_ranges(|ranges| ranges.insert(address, GuardedRange { bytes, page_bytes, guard }));
        Registration(address)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        with_ranges(|ranges| ranges.remove(&self.0));
    }
}

/// Returns whether the access to `address` can be repeated.
fn replace_guarded_range(address: usize) -> bool {
    let replace = |start: usize, bytes: usize| {
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the range lies in a registered `Mapping`, whose users expect its bytes to change at any moment.
        unsafe { libc::mmap(start as *mut c_void, bytes, access, flags, -1, 0) != libc::MAP_FAILED }
    };
    with_ranges(|ranges| {
        let below = ranges.range(..=address).next_back();
        below.filter(|(start, range)| address - **start < range.bytes).is_some_and(|(start, range)| {
            range.guard.trip();
            // A host that does not overcommit may refuse a range as large as a guest.
            replace(*start, range.bytes)
                || replace(address - (address - start) % range.page_bytes, range.page_bytes)
        })
    })
}

/// Restores the thread's previous subject when it is dropped.
#[must_use]
pub struct WorkingFor(u64);

/// Attributes a crash of this thread to `subject`, such as the number of a file. 0 stands for none.
#[inline(always)]
pub fn working_for(subject: u64) -> WorkingFor {
    WorkingFor(SUBJECT.replace(subject))
}

impl Drop for WorkingFor {
    #[inline(always)]
    fn drop(&mut self) {
        SUBJECT.set(self.0);
    }
}

/// A record in the file of [`record_crashes`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Crash {
    pub subject: u64,
    pub unix_s: u64,
}

impl Crash {
    pub const BYTES: usize = 16;

    pub fn to_bytes(self) -> [u8; Crash::BYTES] {
        (u128::from(self.subject) | u128::from(self.unix_s) << 64).to_le_bytes()
    }

    pub fn from_bytes(bytes: [u8; Crash::BYTES]) -> Crash {
        let bits = u128::from_le_bytes(bytes);
        Crash { subject: bits as u64, unix_s: (bits >> 64) as u64 }
    }
}

static CRASHES: OnceLock<File> = OnceLock::new();

/// From now on, a thread with a subject appends a [`Crash`] to `file` if it aborts or faults.
pub fn record_crashes(file: File) {
    assert!(CRASHES.set(file).is_ok(), "a process has one file of crashes");
    for signal in [Signal::SIGABRT, Signal::SIGBUS, Signal::SIGFPE, Signal::SIGILL, Signal::SIGSEGV] {
        set_handler(signal, SigHandler::SigAction(on_signal));
    }
}

fn set_handler(signal: Signal, handler: SigHandler) {
    // Only a stack overflow needs the alternate stack, which is small.
    let flags = if signal == Signal::SIGSEGV { SaFlags::SA_ONSTACK } else { SaFlags::empty() };
    // SAFETY: `on_signal` allocates nothing, and takes no lock that its thread may hold.
    unsafe { sigaction(signal, &SigAction::new(handler, flags, SigSet::empty())) }.expect("it can be caught");
}

extern "C" fn on_signal(number: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    static IS_RECORDED: AtomicBool = AtomicBool::new(false);
    // SAFETY: the kernel passes a valid structure. A positive code means a fault, which has an address.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    if number == libc::SIGBUS && !HOLDS_RANGES.get() && address.is_some_and(replace_guarded_range) {
        return;
    }
    // Two queues of one disk may hit the same defect at once, which is one crash.
    if let Some(mut file) = CRASHES.get().filter(|_| SUBJECT.get() != 0)
        && !IS_RECORDED.swap(true, Ordering::SeqCst)
    {
        let unix_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let _ = file.write(&Crash { subject: SUBJECT.get(), unix_s }.to_bytes()); // Nobody is left to tell.
    }
    if let Ok(signal) = Signal::try_from(number) {
        set_handler(signal, SigHandler::SigDfl);
        let _ = raise(signal); // It ends the process when this handler returns.
    }
}
