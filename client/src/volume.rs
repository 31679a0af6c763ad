//! A file as a block device: the one type under vhost-user-blk, NBD and iSCSI.
//!
//! Requests go through a [`crate::Queue`] on a lane's thread, or through the control node from any other thread. The
//! methods that return a [`Result`] wait for the client, except [`Volume::handle`]: a lane must not call them.

use crate::call::{Call, Done, Handle, HandoverCall, OpenFile, WriteHow, Yields};
use crate::cluster::{Cluster, File};
use crate::data::request::{BEYOND_END, Op, ToControl};
use crate::data::{Budget, LaneCall, Outcome, Request};
use crate::error::{ClientError, Result, reply_to};
use crate::owner::{Acquisition, Action, Generation, OwnerClaim, Verdict, as_read};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};
use wire::mds_api::{LeaseMode, MdsReply, OwnerAction, Ownership};
use wire::{FileId, Status};

/// Cheap to clone. Dropping the last clone releases the lease without waiting.
#[derive(Clone)]
pub struct Volume {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: Cluster,
    file: FileId,
    is_read_only: bool,
    size: AtomicU64,
    budget: Budget,
    /// [`Handle::losses`] of `open`, for lanes, which take no lock; or [`RELEASED`].
    losses: AtomicU64,
    /// Holds the lease.
    open: Mutex<Option<File>>,
    /// The MDS may have reserved the file for this client, or recorded it as a standby.
    is_reserved: AtomicBool,
    /// Holds the lease of the process before this one, until the guest is back.
    inherited: Mutex<Option<File>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if *self.is_reserved.get_mut() {
            let request = OwnerAction::Withdraw.request(self.file);
            self.cluster.submit(Call::Mds { request, done: Box::new(drop) });
        }
    }
}

const RELEASED: u64 = u64::MAX;
const NOT_HELD: ClientError = ClientError::Closed("the volume's lease is released");

impl Volume {
    /// Opens a file with its lease: one writer or many readers.
    pub fn open(cluster: &Cluster, path: &str, read_only: bool) -> Result<Volume> {
        let volume = Volume::standby(cluster, path, read_only)?;
        volume.acquire()?;
        Ok(volume)
    }

    /// Creates a thin volume of `size` bytes. A file that exists keeps its size, unless it is empty: a creation may have
    /// been interrupted.
    pub fn create(cluster: &Cluster, path: &str, size: u64) -> Result<Volume> {
        let file = cluster.create(path, 0o600, false)?;
        let volume = Volume::released(cluster, file.handle().file, false, 0);
        volume.hold(&mut volume.open_file(), file)?;
        if volume.size() == 0 {
            volume.resize(size)?;
        }
        Ok(volume)
    }

    /// Opens a file without its lease, as the target of a live migration does. Requests fail until [`Volume::acquire`].
    pub fn standby(cluster: &Cluster, path: &str, read_only: bool) -> Result<Volume> {
        let attr = cluster.regular_file(path)?;
        Ok(Volume::released(cluster, attr.file, read_only, attr.size_bytes))
    }

    /// The same for a file that may have been renamed. Its size is 0 until [`Volume::refresh_size`], or a lease.
    pub fn standby_by_id(cluster: &Cluster, file: FileId, read_only: bool) -> Volume {
        Volume::released(cluster, file, read_only, 0)
    }

    /// Keeps other hosts away with a predecessor's lease ([`crate::adoption`]), until [`Volume::own`] has a verdict.
    pub fn inherit(&self, file: File) {
        assert_eq!(file.handle().file, self.inner.file, "the lease is that of another file");
        *self.inherited() = Some(file);
    }

    /// Continues with the predecessor's open file, as an owner or as a standby. False if there is none, or it was lost.
    pub(crate) fn resume_inherited(&self) -> bool {
        let mut open = self.open_file();
        let file = self.inherited().take().filter(|file| file.mode() == LeaseMode::Write);
        let is_resumed =
            file.is_some_and(|file| self.hold(&mut open, file).is_ok()) && self.is_owner().is_ok();
        if !is_resumed {
            let _ = self.close_file(&mut open); // Nothing was written.
        }
        is_resumed
    }

    pub fn is_inherited(&self) -> bool {
        self.inherited().is_some()
    }

    /// Releases an inherited lease without waiting.
    pub fn disinherit(&self) {
        *self.inherited() = None;
    }

    fn inherited(&self) -> MutexGuard<'_, Option<File>> {
        self.inner.inherited.lock().expect("no panic under this lock")
    }

    /// A new guest needs a new lease, or it would share its generation with the predecessor's guest.
    fn return_inherited(&self) -> Result<()> {
        let Some(file) = self.inherited().take().filter(|_| !self.inner.is_read_only) else { return Ok(()) };
        // The lease of an offered file does not linger. If these fail, it was lost already.
        let is_offered = self.inner.cluster.mds_message(OwnerAction::Offer.request(self.inner.file)).is_ok();
        let _ = file.close();
        if is_offered { self.ask(OwnerAction::Withdraw).map(drop) } else { Ok(()) }
    }

    /// Opens a file for writing although another host may be writing to it, as a mount with `-o handover` does. Reads need
    /// no lease. The first write takes it, once its holder allows that ([`Volume::allow_handover`], [`Volume::offer`]), and
    /// otherwise fails with `EBUSY` after the time of [`crate::ClientCore::with_open_wait`].
    pub fn open_for_handover(cluster: &Cluster, path: &str) -> Result<Volume> {
        let volume = Volume::standby(cluster, path, false)?;
        volume.stand_by().map(|()| volume)
    }

    /// Opens a released volume as [`Volume::open_for_handover`] does. [`Volume::release`] fails the writes that still wait.
    pub fn stand_by(&self) -> Result<()> {
        self.open_beside(|file, done| HandoverCall::Open { file, yields: Yields::Never, done })
    }

    /// The same for the announced target of a migration that began in this generation.
    pub(crate) fn stand_by_as_target(&self, since: Generation) -> Result<()> {
        self.open_beside(|file, done| HandoverCall::OpenAsTarget { file, since, done })
    }

    /// Has the metadata record a standby, without opening the file. True: an announced one can take the file now.
    pub(crate) fn register_standby(&self, since: Generation, is_announced: bool) -> Result<bool> {
        let registered = match is_announced {
            true => self
                .ask(OwnerAction::StandByAsTarget(since))
                .and_then(|_| self.ask(OwnerAction::Inherit(since))),
            false => self.ask(OwnerAction::StandBy(OwnerClaim::Successor(since))),
        };
        match registered {
            Err(why) if why.status().is_some() => Ok(false),
            registered => registered.map(|_| is_announced),
        }
    }

    fn open_beside(&self, call: impl FnOnce(FileId, Done<OpenFile>) -> HandoverCall) -> Result<()> {
        let Inner { cluster, file, is_read_only, .. } = &*self.inner;
        if *is_read_only {
            return Err(ClientError::refused(Status::ReadOnly, ""));
        }
        let mut open = self.open_file();
        self.return_inherited()?;
        let opened = cluster.call(|done| Call::Handover(call(*file, done)))?;
        self.hold(&mut open, File::opened(cluster, opened.handle, LeaseMode::Write))
    }

    /// Whether a volume that was opened for a handover has got the lease, in a generation that its writes keep.
    pub fn is_owner(&self) -> Result<bool> {
        let handle = self.handle()?;
        let ask = |done| Call::Handover(HandoverCall::IsOwned { file: handle.file, done });
        self.inner.cluster.call(|done| handle.asks(ask(done)))
    }

    /// Sets whether another host's first write may take the lease, once the writes here have ended. Allow it when the guest
    /// has stopped for a migration. If that fails, the next write here takes the lease back, unless the other host has
    /// written: then all requests fail.
    pub fn allow_handover(&self, is_allowed: bool) -> Result<()> {
        self.set_yields(if is_allowed { Yields::AtOnce } else { Yields::Never })
    }

    pub(crate) fn set_yields(&self, yields: Yields) -> Result<()> {
        let handle = self.handle()?;
        let set = |done| Call::Handover(HandoverCall::Set { file: handle.file, yields, done });
        self.inner.cluster.call(|done| handle.asks(set(done)))
    }

    /// Has the cluster protect the file as a volume, without waiting. The MDS refuses that if it does so already.
    pub(crate) fn declare(&self) {
        if !self.inner.is_read_only {
            let request = wire::ask::Request::into_message(wire::ask::declare_volume(self.inner.file));
            self.inner.cluster.submit(Call::Mds { request, done: Box::new(drop) });
        }
    }

    fn released(cluster: &Cluster, file: FileId, is_read_only: bool, size: u64) -> Volume {
        let (size, losses, open) = (AtomicU64::new(size), AtomicU64::new(RELEASED), Mutex::new(None));
        let (cluster, is_reserved, inherited) = (cluster.clone(), AtomicBool::new(false), Mutex::new(None));
        Volume {
            inner: Arc::new(Inner {
                cluster,
                file,
                is_read_only,
                size,
                budget: Budget::default(),
                losses,
                open,
                is_reserved,
                inherited,
            }),
        }
    }

    fn open_file(&self) -> MutexGuard<'_, Option<File>> {
        self.inner.open.lock().expect("no panic under this lock")
    }

    fn hold(&self, open: &mut Option<File>, file: File) -> Result<()> {
        self.inner.size.store(file.attr()?.size_bytes, SeqCst);
        self.inner.losses.store(file.handle().losses.into(), SeqCst);
        *open = Some(file);
        Ok(())
    }

    /// Takes the lease, also after it was lost, and learns the size. Waits for another holder as long as
    /// [`crate::ClientConfig::busy_wait`] says.
    pub fn acquire(&self) -> Result<()> {
        self.open_with_lease(&mut self.open_file())
    }

    fn open_with_lease(&self, open: &mut Option<File>) -> Result<()> {
        let mode = if self.inner.is_read_only { LeaseMode::Read } else { LeaseMode::Write };
        let file = self.inner.cluster.open_id(self.inner.file, mode)?;
        if self.inner.is_read_only {
            let handle = file.handle();
            let pin = |done| Call::Handover(HandoverCall::Pin { file: handle.file, done });
            self.inner.cluster.call(|done| handle.asks(pin(done)))?;
        }
        self.hold(open, file)
    }

    /// Takes the lease for a guest, unless somebody else has changed the disk since the generation of its `claim`. A guest
    /// that starts anew has no claim. Keep the generation where it outlasts this process, before the first request.
    pub fn own(&self, claim: Option<OwnerClaim>) -> Result<Verdict> {
        let mut open = self.open_file();
        if claim.is_none() {
            self.return_inherited()?;
        }
        let (mut acquisition, mut action) = Acquisition::begin(claim, self.inner.is_read_only);
        loop {
            action = match action {
                Action::Ask(request) => acquisition.answered(self.ask(request)),
                Action::Open => acquisition.opened(self.open_with_lease(&mut open)),
                Action::Close => {
                    let _ = self.close_file(&mut open); // Nothing was written.
                    acquisition.closed()
                }
                Action::Finish(verdict) => return verdict.inspect(|_| self.disinherit()),
            };
        }
    }

    /// The disk's generation now, which the target of a migration claims later ([`OwnerClaim::Successor`]). It needs no
    /// lease.
    pub fn generation(&self) -> Result<Generation> {
        let ownership = match self.inner.is_read_only {
            true => as_read(self.ownership(OwnerAction::Get)?),
            false => self.ownership(OwnerAction::Join)?,
        };
        Ok(ownership.current)
    }

    /// The generation of the lease's holder. It differs from the `known` one only after a recovery of the metadata.
    pub(crate) fn renew_generation(&self, known: Option<Generation>) -> Result<Generation> {
        if self.inner.is_read_only {
            return self.generation();
        }
        let mut ownership = self.ownership(OwnerAction::Get)?;
        if Some(ownership.current) != known {
            ownership = self.ownership(OwnerAction::Confirm { advance: false })?;
        }
        Ok(ownership.current)
    }

    /// For the holder of the lease: begins the next generation, which fences all who claim the present one.
    pub(crate) fn advance_generation(&self) -> Result<Generation> {
        Ok(self.ownership(OwnerAction::Confirm { advance: true })?.current)
    }

    /// Releases the lease, but keeps the disk for its guest: until [`Volume::release`] or the end of this client's session,
    /// only [`Volume::own`] with a claim gets it, here or on another host. After an error the lease is still held.
    pub fn offer(&self) -> Result<()> {
        let mut open = self.open_file();
        if self.inner.is_read_only {
            return Err(ClientError::refused(Status::ReadOnly, ""));
        }
        self.ownership(OwnerAction::Offer)?;
        if let Err(error) = self.close_file(&mut open) {
            tracing::warn!(file = %self.inner.file, %error, "close_failed");
        }
        Ok(())
    }

    fn ownership(&self, action: OwnerAction) -> Result<Ownership> {
        reply_to::<wire::ask::Owner>(self.ask(action))
    }

    /// Requests of the lease's holder fail if the lease was lost.
    fn ask(&self, action: OwnerAction) -> Result<MdsReply> {
        let (Inner { cluster, file, is_reserved, .. }, is_of_holder) =
            (&*self.inner, matches!(action, OwnerAction::Confirm { .. } | OwnerAction::Offer));
        let request = action.request(*file);
        let reply = match is_of_holder.then(|| self.handle()).transpose()? {
            Some(handle) => cluster.call(|done| handle.asks(Call::Mds { request, done })),
            None => cluster.mds_message(request),
        };
        // A request that was not refused may have been carried out.
        let is_refused = reply.as_ref().is_err_and(|why| why.status().is_some());
        match action {
            OwnerAction::Take(_)
            | OwnerAction::Offer
            | OwnerAction::StandBy(_)
            | OwnerAction::StandByAsTarget(_)
                if !is_refused =>
            {
                is_reserved.store(true, SeqCst)
            }
            OwnerAction::Confirm { .. } | OwnerAction::Withdraw if reply.is_ok() => {
                is_reserved.store(false, SeqCst)
            }
            _ => {}
        }
        reply
    }

    /// Waits for the writes in progress, and releases the lease unless the file is also open otherwise. It also ends an
    /// [offer](Volume::offer).
    pub fn release(&self) -> Result<()> {
        let mut open = self.open_file();
        let closed = self.close_file(&mut open);
        if self.inner.is_reserved.load(SeqCst) {
            self.ask(OwnerAction::Withdraw)?;
        }
        closed
    }

    fn close_file(&self, open: &mut Option<File>) -> Result<()> {
        self.inner.losses.store(RELEASED, SeqCst);
        open.take().map_or(Ok(()), File::close)
    }

    /// Like [`Volume::release`]; it affects all clones too.
    pub fn close(self) -> Result<()> {
        self.release()
    }

    /// Sets the size. Requests may be in progress.
    pub fn resize(&self, size: u64) -> Result<()> {
        let open = self.open_file();
        if self.inner.is_read_only {
            return Err(ClientError::refused(Status::ReadOnly, ""));
        }
        let file = open.as_ref().ok_or(NOT_HELD)?;
        // Before it shrinks: a later write beyond the new end would extend the file again.
        self.inner.size.fetch_min(size, SeqCst);
        let resized = file.truncate(size);
        let now = resized.clone().map(|()| size).or_else(|_| file.attr().map(|attr| attr.size_bytes))?;
        self.inner.size.store(now, SeqCst);
        resized
    }

    /// Learns the size, which others in this client can change, and other hosts while the lease is released.
    pub fn refresh_size(&self) -> Result<u64> {
        let _in_turn = self.open_file();
        let size = self.inner.cluster.attr(self.inner.file)?.size_bytes;
        self.inner.size.store(size, SeqCst);
        Ok(size)
    }

    /// Fails for a file that was removed and is not open here, also while the trash keeps it.
    pub fn check_named(&self) -> Result<()> {
        let is_open = self.is_inherited() || self.open_file().is_some();
        match is_open || self.inner.cluster.attr(self.inner.file)?.links > 0 {
            true => Ok(()),
            false => Err(ClientError::refused(Status::NotFound, "the volume was deleted")),
        }
    }

    /// In bytes, as last learned.
    pub fn size(&self) -> u64 {
        self.inner.size.load(SeqCst)
    }

    pub fn is_read_only(&self) -> bool {
        self.inner.is_read_only
    }

    /// Whether the lease was acquired and not released. A lease that was lost shows in the errors of requests.
    pub fn is_held(&self) -> bool {
        self.handle().is_ok()
    }

    pub fn file(&self) -> FileId {
        self.inner.file
    }

    /// What all queues and connections of the disk may have in flight together.
    pub fn budget(&self) -> &Budget {
        &self.inner.budget
    }

    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// For requests submitted with [`Cluster::submit`].
    pub fn handle(&self) -> Result<Handle> {
        let losses = u32::try_from(self.inner.losses.load(SeqCst)).map_err(|_| NOT_HELD)?;
        Ok(Handle { file: self.inner.file, losses })
    }

    /// Checks a request.
    #[inline(always)]
    pub(crate) fn op(&self, request: Request) -> Result<Op> {
        if self.inner.is_read_only && matches!(request, Request::Write { .. } | Request::Zero { .. }) {
            return Err(ClientError::refused(Status::ReadOnly, ""));
        }
        let handle = self.handle()?;
        request.bytes().filter(|bytes| bytes.end <= self.size()).ok_or(BEYOND_END)?;
        Ok(Op { handle, request, how: WriteHow::default(), is_device: true, keeps_chunks: false })
    }

    /// Begins a request from any thread. `done` runs on the control node's thread, or at once, and must not block.
    pub fn submit(&self, request: Request, done: Done<Outcome>) {
        match self.op(request) {
            Ok(op) => self.inner.cluster.submit(Call::Lane(LaneCall(ToControl::Perform { op, done }))),
            Err(why) => done(Err(why)),
        }
    }

    /// As [`Request::Zero`] by [`Volume::submit`], but the chunks stay, so no quota refuses a later write to them.
    pub fn submit_zeroes(&self, offset: u64, len: u64, done: Done<Outcome>) {
        match self.zeroes(offset, len) {
            Ok(op) => self.inner.cluster.submit(Call::Lane(LaneCall(ToControl::Perform { op, done }))),
            Err(why) => done(Err(why)),
        }
    }

    pub(crate) fn zeroes(&self, offset: u64, len: u64) -> Result<Op> {
        self.op(Request::Zero { offset, len }).map(|op| Op { keeps_chunks: true, ..op })
    }

    /// Submits a request and waits for its result.
    pub fn call(&self, request: Request) -> Result<Outcome> {
        let op = self.op(request)?;
        self.inner.cluster.call(|done| Call::Lane(LaneCall(ToControl::Perform { op, done })))
    }
}
