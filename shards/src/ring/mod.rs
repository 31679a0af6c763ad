//! The production driver for [`base::node`]: one io_uring loop per thread, each running one node.
//!
//! An iteration of the loop: fire due timers, hand the pending events to the node, put the resulting operations into the
//! submission queue, enter the kernel (submit all, wait for a completion or the next timer), and turn completions into
//! events. So one system call serves many requests. If there are many disk operations, some are submitted earlier. If many
//! reads have completed, some wait for the next iteration (docs/decisions/002-when-the-ring-submits.md).
//!
//! Invariants:
//! - memory that the kernel may touch (buffers, iovecs, addresses) is owned by the operation's entry in
//!   `Operations` or `DiskOps` until its last completion arrives; nothing else frees or moves it;
//! - a connection's descriptor is closed only when no receive or send is in flight on it;
//! - `Closed` is delivered exactly once per connection, after its last frame.

mod conn_table;
mod disk;
mod files;
mod guest;
mod huge_pages;
mod iterations;
mod local;
mod locks;
mod mailbox;
mod net;
mod netlink;
mod queues;
mod read_batches;
mod receive;
mod scheduling;
mod send;
mod tcp_peer;
mod traffic;
mod world;
mod zero_copy;

pub use guest::{Guest, Tenant};
pub use host::replace::{replace_file, replace_secret};
pub use mailbox::{Mailbox, Pulse};
use mailbox::{Post, Shared};
pub use net::set_low_water;
use queues::Queues;
use read_batches::ReadBatches;
pub use tcp_peer::SocketOwner;
pub use traffic::report_traffic;
use world::{World, monotonic_ns};

use base::arena::Arena;
use base::node::{Event, Framing, Io, Node, Timestamp};
use base::{use_arena, use_arena_for_blocks};
use io_uring::IoUring;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A loop's arena for single blocks is so many times as large as its registered one. Only what is used takes memory.
const BLOCK_ARENA_FACTOR: usize = 16;

/// How to run a node.
#[derive(Clone, Debug)]
pub struct RingConfig {
    /// For logs and the thread's name.
    pub name: String,
    /// Directory of the node; its relative paths start here.
    pub dir: PathBuf,
    /// Gets body lengths from frame headers ([`crate::Framing`]).
    pub framing: Framing,
    /// Size of the registered memory for disk transfers, in bytes; 0: none.
    pub arena_bytes: usize,
    /// Events are short and not timed individually, so the node's clock may stand still while it handles one, or
    /// several frames and disk completions that had all arrived when the clock was read.
    pub short_events: bool,
}

impl RingConfig {
    pub fn new(name: impl Into<String>, dir: impl Into<PathBuf>, framing: Framing) -> Self {
        RingConfig { name: name.into(), dir: dir.into(), framing, arena_bytes: 0, short_events: false }
    }
}

/// Why a loop could not start, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(
        "the kernel refuses io_uring ({source}); kernel {kernel}. pstorage needs Linux 6.1 or newer, \
         'sysctl kernel.io_uring_disabled=0', and in a container a seccomp profile that allows io_uring"
    )]
    Refused { kernel: String, source: io::Error },
    #[error("io_uring: {0}")]
    Ring(#[from] io::Error),
    /// The node stopped itself with this reason.
    #[error("{0}")]
    Node(String),
    #[error("the thread of {0} panicked; see its log")]
    Panicked(String),
}

/// A running shard.
pub struct RunningShard<M> {
    name: String,
    mailbox: Mailbox<M>,
    thread: JoinHandle<Result<(), RunError>>,
}

impl<M: Send + 'static> RunningShard<M> {
    pub fn mailbox(&self) -> Mailbox<M> {
        self.mailbox.clone()
    }

    /// Asks the node to end ([`Event::Shutdown`]).
    pub fn shutdown(&self) {
        self.mailbox.shutdown();
    }

    pub fn pulse(&self) -> Pulse {
        self.mailbox.pulse()
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub fn join(self) -> Result<(), RunError> {
        self.thread.join().unwrap_or(Err(RunError::Panicked(self.name)))
    }
}

/// Whether the environment turns a feature off with `NAME=off`.
fn is_off(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| value == "off")
}

/// Starts a thread whose loop runs the node that `make` returns. `make` is called on that thread.
pub fn spawn<N, F>(config: RingConfig, make: F) -> io::Result<RunningShard<N::Message>>
where
    N: Node,
    F: FnOnce() -> N + Send + 'static,
{
    spawn_with_clock(monotonic_ns(), config, make)
}

/// Like [`spawn`], for a node that has the clock of `other`: the two can compare their timestamps.
pub fn spawn_beside<M, N, F>(
    other: &Mailbox<M>,
    config: RingConfig,
    make: F,
) -> io::Result<RunningShard<N::Message>>
where
    N: Node,
    F: FnOnce() -> N + Send + 'static,
{
    spawn_with_clock(other.started_ns(), config, make)
}

fn spawn_with_clock<N, F>(
    started_ns: u64,
    config: RingConfig,
    make: F,
) -> io::Result<RunningShard<N::Message>>
where
    N: Node,
    F: FnOnce() -> N + Send + 'static,
{
    host::machine::allow_open_files();
    static PANICS_ARE_LOGGED: Once = Once::new();
    PANICS_ARE_LOGGED.call_once(|| {
        let others = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tracing::error!(%panic, "panicked");
            others(panic);
        }));
    });
    let shared = Arc::new(Shared::new(started_ns)?);
    let mailbox = Mailbox::new(shared.clone());
    let name = config.name.clone();
    let thread = std::thread::Builder::new()
        .name(name.chars().take(15).collect())
        .spawn(move || run(config, make(), shared))?;
    Ok(RunningShard { name, mailbox, thread })
}

/// A loop that ends waits so long for the kernel to cancel its operations.
const CANCEL_WITHIN: Duration = Duration::from_millis(100);

fn run<N: Node>(config: RingConfig, node: N, shared: Arc<Shared<N::Message>>) -> Result<(), RunError> {
    let mut ring = build_ring().map_err(explain_no_ring)?;
    // If this fails, nothing can be registered, and operations use file descriptors.
    if let Err(error) = ring.submitter().register_files_sparse(files::MOST_REGISTERED) {
        tracing::debug!(%error, "files_not_registered");
    }
    let arena = register_arena(&ring, config.arena_bytes);
    use_arena(arena.clone());
    use_arena_for_blocks(huge_pages::arena(config.arena_bytes * BLOCK_ARENA_FACTOR).map(Arc::new));
    let waker = shared.clone();
    let mut world =
        World::new(&config, Box::new(move |op, result| waker.posts.post(Post::Blob { op, result })));
    world.arena = arena;
    world.started_ns = shared.started_ns;
    let (guests, spare_posts) = (Vec::new(), VecDeque::new());
    let (ring, resting) = (Queues::of(&mut ring), guest::Resting::default());
    let iterations = iterations::Iterations::new(&config.name);
    Loop { iterations, config, ring, node, world, guests, resting, shared, ended_at: None, spare_posts }.run()
}

/// Registers memory with the ring. If the kernel refuses, it pins the pages of every single transfer.
fn register_arena(ring: &IoUring, bytes: usize) -> Option<Arc<Arena>> {
    let arena = Arc::new(huge_pages::arena(bytes)?);
    let memory = libc::iovec { iov_base: arena.memory().cast(), iov_len: arena.memory().len() };
    // SAFETY: the kernel pins the pages itself, so freeing the memory is harmless even before the ring has ended.
    match unsafe { ring.submitter().register_buffers(&[memory]) } {
        Ok(()) => Some(arena),
        Err(error) => {
            tracing::warn!(
                %error,
                "buffers_not_registered: disk transfers need more CPU; 'ulimit -l unlimited' (systemd: \
                 LimitMEMLOCK=infinity) avoids that"
            );
            None
        }
    }
}

/// Sets up a ring as a node would, and runs one operation on it.
pub fn try_ring() -> Result<(), RunError> {
    let mut ring = build_ring().map_err(explain_no_ring)?;
    // SAFETY: a Nop refers to no memory.
    unsafe { ring.submission().push(&io_uring::opcode::Nop::new().build()) }.expect("a new ring has space");
    ring.submit_and_wait(1).map(drop).map_err(explain_no_ring)
}

fn explain_no_ring(source: io::Error) -> RunError {
    match source.raw_os_error() {
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES | libc::EINVAL) => {
            RunError::Refused { kernel: host::machine::kernel_version(), source }
        }
        _ => RunError::Ring(source),
    }
}

fn build_ring() -> io::Result<IoUring> {
    IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .setup_cqsize(COMPLETIONS)
        .build(ENTRIES)
}

struct Loop<'ring, N: Node> {
    config: RingConfig,
    ring: Queues<'ring>,
    node: N,
    world: World,
    guests: Vec<Box<dyn Tenant>>,
    resting: guest::Resting,
    shared: Arc<Shared<N::Message>>,
    iterations: iterations::Iterations,
    ended_at: Option<Instant>,
    /// Empty; reused to avoid allocations.
    spare_posts: VecDeque<Post<N::Message>>,
}

/// Entries of the submission queue. It is written in a circle, so only a short one stays in the processor's cache. An
/// iteration with more operations submits several times.
const ENTRIES: u32 = 128;
const COMPLETIONS: u32 = 2048;
/// Longest sleep without a timer. Limits the damage of a lost wake-up, should one ever occur.
const IDLE_WAIT: Duration = Duration::from_secs(1);
/// How long a node that has ended waits for its last frames to be sent. A peer that does not read can't delay it
/// longer.
const LAST_WORDS: Duration = Duration::from_secs(2);
/// When this many disk operations are queued in the middle of an iteration, they are submitted. Otherwise an idle disk would
/// wait for the end of the iteration. Each submission costs a system call and a notification of the disk.
const MOST_GATHERED: usize = 8;
/// A pass ends after this many completed reads, or after one for every three pending events if that is more. The clients
/// then work on the first answers while the rest is verified. Otherwise client, shard and disk would take turns with the
/// whole queue.
const READS_PER_PASS: usize = 20;
/// Maximum number of passes over pending events in one iteration.
const MOST_PASSES: usize = 8;

impl<N: Node> Loop<'_, N> {
    fn run(mut self) -> Result<(), RunError> {
        self.world.watch_mailbox(self.shared.posts.as_fd().as_raw_fd());
        self.deliver(Event::Start);
        loop {
            let began = self.world.read_clock();
            let timers_ended = self.fire_timers(began);
            self.iterate();
            self.shared.turned(!self.world.listeners.is_empty());
            let ended = self.world.read_clock();
            crate::splice::end_iteration(ended);
            if let Some((cpu_ms, half)) = self.iterations.ended(began, timers_ended, ended) {
                let took_ms = ended.since(began).as_millis() as u64;
                let doing = self.node.doing_since(began).filter(|_| half == "messages").unwrap_or(half);
                tracing::warn!(node = %self.config.name, took_ms, cpu_ms, doing, "long_turn");
            }
            if self.world.stop.is_some() {
                let since = *self.ended_at.get_or_insert_with(Instant::now);
                if self.world.drained() || since.elapsed() > LAST_WORDS {
                    break;
                }
            }
            self.resting.collect(&mut self.guests, &mut self.node, ended);
            self.enter(ended)?;
            self.world.scheduling.yield_if_busy(ended);
            self.reap();
        }
        if self.world.disk_ops.is_empty() {
            self.world.files.unregister(&self.ring.submitter);
        }
        match self.world.stop.take() {
            Some(Err(reason)) => Err(RunError::Node(reason)),
            _ => Ok(()),
        }
    }

    /// A timer that becomes due during the iteration has to wait: frames come first, or a slow node would do nothing else.
    /// Returns when the last one has ended.
    fn fire_timers(&mut self, now: Timestamp) -> Timestamp {
        let mut ended = now;
        while let Some(id) = self.world.due_timer(now) {
            self.deliver(Event::Timer { id });
            ended = self.world.read_clock();
        }
        ended
    }

    /// Hands pending events to the node. Messages that arrive as a consequence (such as the next request of a
    /// program whose last one has completed) are handled in the same iteration, up to a limit.
    fn iterate(&mut self) {
        // What called guests send to the node is then handled in the first pass, and mostly needs no second one.
        if !self.world.calls.is_empty() {
            self.run_guests();
        }
        for _ in 0..MOST_PASSES {
            self.pass();
            if !self.guests.is_empty() {
                self.run_guests();
            }
            if self.shared.posts.is_empty() && !self.linger() {
                return;
            }
        }
    }

    /// Lets guests look for more work.
    fn linger(&mut self) -> bool {
        let is_idle =
            self.world.wants_send.is_empty() && self.world.gathered == 0 && !self.world.has_happenings();
        let has_work =
            self.guests.iter_mut().any(|guest| guest.linger(self.node.as_any(), &mut self.world, is_idle));
        if has_work {
            self.world.clock.set(None);
        }
        has_work
    }

    fn pass(&mut self) {
        if !self.shared.posts.is_empty() {
            self.take_posts();
        }
        self.world.limit_reads(READS_PER_PASS.max(self.world.happenings.len() / 3));
        // These events share a reading of the clock. It was taken after they had arrived, which is what leases need.
        while let Some(event) = self.world.next_event() {
            self.deliver(event);
        }
        self.world.clock.set(None);
    }

    #[inline(never)]
    fn take_posts(&mut self) {
        let mut posts = self.shared.posts.take(std::mem::take(&mut self.spare_posts));
        while let Some(post) = posts.pop_front() {
            match post {
                Post::Message(message) => self.deliver(Event::Message(message)),
                Post::Host(guest) => {
                    self.world.watch_guest(guest.descriptor(), guest.takes_turns());
                    self.guests.push(guest);
                }
                Post::Shutdown => self.deliver(Event::Shutdown),
                Post::Blob { op, result } => self.deliver(Event::Disk { op, result }),
            }
            self.world.clock.set(None);
        }
        self.spare_posts = posts;
    }

    fn run_guests(&mut self) {
        let (node, world) = (&mut self.node, &mut self.world);
        self.resting.wake(&world.calls, &mut self.guests);
        self.guests.retain_mut(|guest| {
            let fd = guest.descriptor();
            let is_called = world.calls.contains(&fd);
            let goes_on = guest.turn(node.as_any(), world, is_called);
            match (goes_on, is_called) {
                (true, true) => world.watch_guest(fd, guest.takes_turns()),
                (false, false) => world.unwatch_guest(fd),
                _ => {}
            }
            goes_on
        });
        world.calls.clear();
        world.clock.set(None);
    }

    #[inline(always)]
    fn deliver(&mut self, event: Event<N::Message>) {
        // A node that has stopped gets no more events.
        if self.world.stop.is_none() {
            self.node.handle(event, &mut self.world as &mut dyn Io);
            if self.world.gathered >= MOST_GATHERED && self.world.more_follows() {
                self.submit_early();
            }
        }
    }

    #[inline(never)]
    fn submit_early(&mut self) {
        self.world.gathered = 0;
        // SAFETY: as in `push`.
        unsafe { self.ring.push(&mut self.world.backlog) };
        let _ = self.ring.submitter.submit(); // If the ring has failed, `enter` reports it.
        self.world.clock.set(None);
    }

    /// Submits all queued operations and waits for a completion, unless there are events to handle already.
    fn enter(&mut self, now: Timestamp) -> Result<(), RunError> {
        self.world.files.register(&self.ring.submitter);
        self.world.look_after_connections();
        self.world.start_batch(ReadBatches::iteration_ends);
        let small_sends = self.world.start_sends();
        let sleeps = !self.world.has_happenings()
            && self.guests.iter().all(|guest| guest.sleep(self.node.as_any()))
            && self.shared.posts.sleep();
        let until = self.world.next_timer();
        let sleeps = sleeps && until.is_none_or(|at| at > now);
        if sleeps {
            let longest = now.after(IDLE_WAIT);
            self.world.wake_at(until.map_or(longest, |at| at.min(longest)));
        }
        let mut result = Ok(0);
        while result.is_ok() && !self.push() {
            result = self.ring.submitter.submit();
        }
        // A small send completes while it is submitted, and would end a wait for one completion. So wait for that many
        // more. If a send does not complete, because the peer does not read, other completions may have to wait for the
        // next one or the next alarm.
        let result = result.and_then(|_| match sleeps {
            true => self.ring.submitter.submit_and_wait(1 + small_sends),
            false => self.ring.submit(),
        });
        self.shared.posts.awake();
        self.guests.iter().for_each(|guest| guest.awake());
        match result {
            Ok(_) => Ok(()),
            Err(e) if matches!(e.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN)) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    /// Moves operations to the submission queue; false if it is full.
    fn push(&mut self) -> bool {
        self.world.gathered = 0;
        let World { early_sends, backlog, receives, .. } = &mut self.world;
        // SAFETY: everything that an entry points to is owned by its operation in the world, until the last completion
        // with its user data has been handled.
        unsafe { self.ring.push(early_sends) && self.ring.push(backlog) && self.ring.push(receives) }
    }

    fn reap(&mut self) {
        self.ring.reap(|done| self.world.complete(done.user_data(), done.result(), done.flags()));
        if self.world.start_batch(ReadBatches::check) {
            // The disk can work on these reads while the completions are handled.
            self.submit_early();
        }
    }
}

impl<N: Node> Drop for Loop<'_, N> {
    fn drop(&mut self) {
        // The kernel may still write to the buffers of operations in flight, and read those of zero-copy sends. So they
        // are deliberately leaked, unless they end when they are cancelled: a program may start many loops in its life.
        let _ = self.ring.submit();
        let _ = self
            .ring
            .submitter
            .register_sync_cancel(Some(CANCEL_WITHIN.into()), io_uring::types::CancelBuilder::any());
        let _ = self.ring.submitter.submit_and_wait(0);
        let operations = &mut self.world.operations;
        // The kernel has never seen these.
        self.world.receives.drain(..).for_each(|entry| drop(operations.take(entry.get_user_data())));
        self.ring.reap(|done| operations.end(done.user_data(), done.flags()));
        std::mem::take(operations).leak();
        if !self.world.disk_ops.is_empty() {
            std::mem::forget(std::mem::take(&mut self.world.disk_ops));
        }
        self.world.close_descriptors();
    }
}

#[cfg(test)]
mod tests;
