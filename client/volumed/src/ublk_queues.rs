//! The queues of a ublk device on their lanes, and the commands that wait for them.
//!
//! The kernel starts a device only after it has read the partition table, and stops it only when no request is left. No
//! signal ends these waits. A process that exited during one would stay in state D for good, and keep its other devices
//! from being recovered. The same holds for the waits that a signal does end, because a command that begins during the exit
//! can miss that signal.
//!
//! Invariant: the process exits by itself only after [`prepare_exit`], which fails the requests of such a device.

use client::data::{BudgetShare, DRAIN_TIMEOUT};
use client::{ClientError, FrontEnd, Request, Volume};
use nix::libc::{EIO, EOPNOTSUPP};
use shards::{BLOCK_BYTES, BufMut};
use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, RwLock};
use std::time::Duration;
use ublk::{Device, Operation};

static IS_EXITING: AtomicBool = AtomicBool::new(false);
/// Shared by the threads that start, recover or stop a device.
static COMMANDS: RwLock<()> = RwLock::new(());
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// From now on, a device that starts or stops does not wait for the cluster.
pub(super) fn interrupt_commands() {
    IS_EXITING.store(true, SeqCst);
}

/// Returns when no device starts or stops, and none will.
pub(super) fn prepare_exit() {
    interrupt_commands();
    std::mem::forget(COMMANDS.write());
}

fn check_running() -> io::Result<()> {
    if IS_EXITING.load(SeqCst) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
}

/// Waits for a read of the first block, so that an outage is spent here, where even SIGKILL does no harm.
pub(super) fn await_first_block(volume: &Volume) -> io::Result<()> {
    let (reading, read) = channel::<()>();
    volume.submit(Request::Read { offset: 0, len: BLOCK_BYTES }, Box::new(move |_| drop(reading)));
    while read.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Timeout) {
        check_running()?;
    }
    Ok(())
}

/// What the queues of one device know of its commands.
#[derive(Default)]
pub(super) struct Commands {
    is_starting: AtomicBool,
    is_stopping: AtomicBool,
}

impl Commands {
    pub fn start(&self, device: &Device) -> Result<(), ublk::Error> {
        let _in_kernel = COMMANDS.read();
        check_running()?;
        self.is_starting.store(true, SeqCst);
        device.start()?;
        self.is_starting.store(false, SeqCst);
        // The scan may have missed partitions, so the next process must add the device anew.
        check_running().or_else(|why| self.stop_device(device).and(Err(why.into())))
    }

    pub fn end_recovery(&self, device: &Device) -> Result<(), ublk::Error> {
        let _in_kernel = COMMANDS.read();
        device.end_recovery()
    }

    /// The kernel deletes a device only when its queues are dropped, so they are awaited here, where an exit does no harm.
    pub fn remove(&self, device: &Device, queues_ended: &Receiver<()>) -> Result<(), ublk::Error> {
        // A stop does not end a queue that its lane has yet to begin.
        loop {
            self.stop(device)?;
            if queues_ended.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Disconnected) {
                return device.delete();
            }
        }
    }

    fn stop(&self, device: &Device) -> Result<(), ublk::Error> {
        let _in_kernel = COMMANDS.read();
        self.stop_device(device)
    }

    fn stop_device(&self, device: &Device) -> Result<(), ublk::Error> {
        self.is_stopping.store(true, SeqCst);
        device.stop()
    }

    fn are_interrupted(&self) -> bool {
        IS_EXITING.load(SeqCst) && (self.is_starting.load(SeqCst) || self.is_stopping.load(SeqCst))
    }
}

/// One queue of the device, on a lane.
pub(super) struct Worker {
    queue: ublk::Queue,
    volume: Volume,
    commands: Arc<Commands>,
    budget: BudgetShare,
    /// Requests that wait for the disk's budget.
    backlog: VecDeque<ublk::Request>,
    /// By tag: the payload bytes of each request that the lane has.
    submitted: Vec<Option<usize>>,
    /// All requests fail. That never ends, since a late completion could be taken for that of a newer request.
    is_interrupted: bool,
    _running: Sender<()>,
}

impl Worker {
    /// `running` is dropped when the queue has ended.
    pub fn new(queue: ublk::Queue, volume: Volume, commands: Arc<Commands>, running: Sender<()>) -> Worker {
        Worker {
            budget: volume.budget().share(),
            backlog: VecDeque::new(),
            submitted: vec![None; queue.depth().into()],
            queue,
            volume,
            commands,
            is_interrupted: false,
            _running: running,
        }
    }

    fn begin(
        &mut self,
        lane: &mut client::Queue<'_>,
        ublk::Request { tag, operation, offset, len }: ublk::Request,
    ) {
        let request = match operation {
            Operation::Read => Request::Read { offset, len: len as usize },
            Operation::Write => {
                let mut data = BufMut::for_payload(len as usize);
                match self.queue.read_data(tag, &mut data) {
                    Ok(()) => Request::Write { offset, data: data.freeze() },
                    Err(_) => return self.queue.complete(tag, Err(EIO)),
                }
            }
            Operation::Zero => Request::Zero { offset, len },
            Operation::WriteZeroes => {
                self.budget.charge(0);
                self.submitted[usize::from(tag)] = Some(0);
                return lane.submit_zeroes(&self.volume, tag.into(), offset, len);
            }
            // Completed writes are durable.
            Operation::Flush => return self.queue.complete(tag, Ok(())),
            Operation::Other => return self.queue.complete(tag, Err(EOPNOTSUPP)),
        };
        let bytes = if operation == Operation::Zero { 0 } else { len as usize };
        self.budget.charge(bytes);
        self.submitted[usize::from(tag)] = Some(bytes);
        lane.submit(&self.volume, tag.into(), request);
    }

    fn complete(&mut self, tag: u16, result: client::Result<client::Outcome>) {
        let Some(bytes) = self.submitted[usize::from(tag)] else { return };
        let result = match result {
            Ok(client::Outcome::Data(data)) => self.queue.write_data(tag, &data).map_err(|_| EIO),
            Ok(_) => Ok(()),
            // The kernel repeats the request with the next process.
            Err(error) if error.is_interruption() && !self.commands.is_stopping.load(SeqCst) => return,
            Err(ClientError::Closed(_) | ClientError::Invalid(_)) => Err(EIO),
            Err(error) => Err(error.errno()),
        };
        self.submitted[usize::from(tag)] = None;
        self.budget.refund(bytes);
        self.queue.complete(tag, result);
    }

    fn fail_all(&mut self) {
        let submitted = (0..).zip(&mut self.submitted).filter_map(|(tag, bytes)| bytes.take().map(|_| tag));
        for tag in submitted.chain(self.backlog.drain(..).map(|request| request.tag)) {
            self.queue.complete(tag, Err(EIO));
        }
    }
}

impl FrontEnd for Worker {
    fn descriptor(&self) -> RawFd {
        self.queue.descriptor()
    }

    fn turn(&mut self, lane: &mut client::Queue<'_>, _: bool) -> bool {
        while let Some(client::Completion { tag, result }) = lane.brief_completion() {
            self.complete(tag as u16, result);
        }
        self.backlog.extend(std::iter::from_fn(|| self.queue.next_request()));
        self.is_interrupted |= self.commands.are_interrupted();
        if self.is_interrupted {
            self.fail_all();
        } else if self.commands.is_stopping.load(SeqCst) {
            lane.withdraw(DRAIN_TIMEOUT);
        }
        while self.budget.has_room()
            && let Some(request) = self.backlog.pop_front()
        {
            self.begin(lane, request);
        }
        self.queue.submit();
        !self.queue.has_ended()
    }

    fn sleep(&self) -> bool {
        !self.queue.has_unsubmitted()
    }

    fn is_idle(&self) -> bool {
        self.backlog.is_empty()
    }

    fn file(&self) -> Option<wire::FileId> {
        Some(self.volume.file())
    }
}
