//! Event loops. Each worker thread has some connections: it reads what initiators send, hands requests to the cluster's
//! client, and sends the answers. Workers share only units and the list of sessions; they exchange messages.

use crate::gateway::{Arrival, Entrance, Gateway, Running};
use crate::peers;
use crate::unit::{Outcome, Unit};
use iscsi::connection::{WINDOW_BYTES, WINDOW_COMMANDS};
use iscsi::login::{self, Challenge, LoggedIn, Refusal, Wanted};
use iscsi::pdu::ManageResult;
use iscsi::scsi::sense::{Attention, Sense};
use iscsi::scsi::{self, Begun, Failure, Job, MAX_TRANSFER_BYTES, Medium, Reply, Status, Step, lun_number};
use iscsi::{Action, Connection, ConnectionError, Nexus, Outgoing, Reset, Task};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use shards::Buf;
use shards::numbers::ByNumber;
use shards::posts::Posts;
use shards::ring::Guest;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Small PDUs are read together; payload of at least this length is received into its final buffer.
const STAGE_BYTES: usize = 32 << 10;
/// How often a connection is read before others get their turn.
const READ_ROUNDS: usize = 16;
/// How often messages are taken before answers are sent.
const MAIL_ROUNDS: usize = 16;
/// The connections of a worker share this for the payload of commands, and as much for answers. While an initiator has
/// its part of answers to take, nothing is read from it. Each part has room for a command.
const WORKER_BYTES: usize = 1 << 30;
/// The part of initiators that have not logged in to a target, as anybody may be one.
const MAX_STRANGER_OUT_BYTES: usize = 64 << 10;
/// Most buffers in one write to a socket.
const MAX_SLICES: usize = 96;
/// Most connections of one worker.
const MAX_LINKS: usize = 1024;
/// How long a login may take, and a discovery session, for which nobody needs an account.
const LOGIN_TIME: Duration = Duration::from_secs(15);
/// An initiator that is silent for `PING_AFTER` is asked whether it is there, and counts as gone after `GONE_AFTER`.
const PING_AFTER: Duration = Duration::from_secs(10);
const GONE_AFTER: Duration = Duration::from_secs(30);
/// An initiator that does not confirm its session within this time has given it up.
const PROOF_TIME: Duration = Duration::from_secs(5);
/// A worker that did not run for this long hung: what initiators sent meanwhile is not read yet.
const STANDSTILL: Duration = Duration::from_secs(3);
/// Events taken from the kernel at once.
const MOST_EVENTS: usize = 64;
const TICK_MS: u16 = 1000;
/// Event number of the mailbox; all others are those of links and listeners.
const MAIL: u64 = 0;

pub enum Message {
    Listen(TcpListener, SocketAddr),
    Unlisten(SocketAddr),
    /// With its load token ([`Gateway::assign`]).
    Accept(Arrival, Arc<()>),
    Answer {
        link: u64,
        job: u64,
        outcome: Outcome,
    },
    /// A job that waited may go on.
    Go {
        link: u64,
        job: u64,
    },
    /// Ends a link. `then` is resumed when nothing of it runs any more.
    End {
        link: u64,
        then: Option<Place>,
    },
    /// An earlier session has ended.
    Resume {
        link: u64,
    },
    /// Another session resets a unit, or all, or clears its task set. `then` is told when no earlier command runs any more.
    Clear {
        link: u64,
        lun: Option<u16>,
        why: Attention,
        then: Place,
    },
    Cleared {
        link: u64,
        job: u64,
    },
    Quit,
}

/// How other threads reach a worker.
pub type Mailbox = Posts<Message>;

/// A command of a link, or the link itself.
#[derive(Clone)]
pub struct Place {
    pub mailbox: Arc<Mailbox>,
    pub link: u64,
    /// A key of [`Link::jobs`] or [`Link::resets`].
    pub job: u64,
}

impl Place {
    pub fn go(self) {
        self.mailbox.post(Message::Go { link: self.link, job: self.job });
    }

    pub fn end(self, then: Option<Place>) {
        self.mailbox.post(Message::End { link: self.link, then });
    }

    fn cleared(self) {
        self.mailbox.post(Message::Cleared { link: self.link, job: self.job });
    }

    fn resume(self) {
        self.mailbox.post(Message::Resume { link: self.link });
    }
}

/// A command that needs the medium.
struct Work {
    job: Job,
    unit: Arc<Unit>,
    /// The initiator's tag. `None`: the command was overdue and has its answer, and the medium still works on it.
    task: Option<u32>,
    since: Instant,
    /// How many conditions it still waits for: its turn, and a confirmation of its session.
    awaits: u8,
}

/// Questions to an initiator that ask it to confirm its session, one at a time ([`iscsi::scsi::order`]).
#[derive(Default)]
struct Proof {
    asked_at: Option<Instant>,
    /// Commands that wait for the answer, and those that came after the question and wait for the next one.
    waiting: Vec<u64>,
    next: Vec<u64>,
}

/// A reset that waits for the commands of all sessions.
struct Resetting {
    task: u32,
    what: Reset,
    sessions_left: usize,
}

/// A reset that waits for the jobs of this link up to `until`.
struct Clearing {
    lun: Option<u16>,
    until: u64,
    then: Place,
}

struct Session {
    running: Arc<Running>,
    nexus: Nexus,
}

/// A connection.
struct Link {
    stream: TcpStream,
    entrance: Entrance,
    peer: SocketAddr,
    /// Counted by [`Gateway::assign`].
    _load_token: Arc<()>,
    /// When it was accepted, when it last sent anything, and when its socket last took anything.
    since: Instant,
    heard: Instant,
    sent_at: Instant,
    connection: Connection,
    /// What was read of a connection that may have to be passed on to another gateway.
    opening: Option<Vec<u8>>,
    out: VecDeque<Outgoing>,
    out_bytes: usize,
    /// How much of the first of `out` is sent.
    written_bytes: usize,
    interest: EpollFlags,
    session: Option<Session>,
    /// To a target, not only for discovery.
    logged_in: bool,
    /// How many earlier sessions of the same initiator still have work under way. This one pauses until then.
    awaited: usize,
    /// By numbers that are never used again, unlike the initiator's tags.
    jobs: ByNumber<u64, Work>,
    last_job: u64,
    resets: ByNumber<u64, Resetting>,
    clearings: Vec<Clearing>,
    proof: Proof,
    /// Close it when everything is sent.
    ending: bool,
    /// The socket is no longer used. Requests under way still end.
    dead: bool,
    /// The socket was removed from epoll.
    buried: bool,
    /// Another thread has the socket now.
    left: bool,
    successors: Vec<Place>,
}

pub struct Worker {
    gateway: Arc<Gateway>,
    mailbox: Arc<Mailbox>,
    epoll: Epoll,
    links: ByNumber<u64, Box<Link>>,
    listeners: ByNumber<u64, (TcpListener, SocketAddr)>,
    stage: Vec<u8>,
    next_id: u64,
    checked_at: Instant,
    quits: bool,
    /// Always empty; kept to reuse its memory.
    spare_messages: VecDeque<Message>,
}

/// The first worker runs on the thread of the cluster's client.
impl Guest for Worker {
    fn descriptor(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }

    fn turn(&mut self, is_called: bool) -> bool {
        let mut events = [EpollEvent::empty(); MOST_EVENTS];
        let count = if is_called { self.wait(&mut events, EpollTimeout::ZERO) } else { 0 };
        self.work(&events[..count])
    }

    fn sleep(&self) -> bool {
        self.mailbox.sleep()
    }

    fn awake(&self) {
        self.mailbox.awake();
    }
}

impl Worker {
    pub fn new(gateway: Arc<Gateway>, mailbox: Arc<Mailbox>) -> io::Result<Worker> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(&*mailbox, EpollEvent::new(EpollFlags::EPOLLIN, MAIL))?;
        Ok(Worker {
            gateway,
            mailbox,
            epoll,
            links: ByNumber::default(),
            listeners: ByNumber::default(),
            stage: vec![0; STAGE_BYTES],
            next_id: MAIL,
            checked_at: Instant::now(),
            quits: false,
            spare_messages: VecDeque::new(),
        })
    }

    /// Runs on a thread of its own.
    pub fn run(mut self) {
        loop {
            let timeout = if self.sleep() { EpollTimeout::from(TICK_MS) } else { EpollTimeout::ZERO };
            let mut events = [EpollEvent::empty(); MOST_EVENTS];
            let count = self.wait(&mut events, timeout);
            self.awake();
            if !self.work(&events[..count]) {
                return;
            }
        }
    }

    fn wait(&self, events: &mut [EpollEvent], timeout: EpollTimeout) -> usize {
        match self.epoll.wait(events, timeout) {
            Ok(count) => count,
            Err(nix::errno::Errno::EINTR) => 0,
            Err(error) => panic!("epoll_wait, for a descriptor and a list of our own: {error}"),
        }
    }

    /// Handles events and messages. False: the worker has ended.
    fn work(&mut self, events: &[EpollEvent]) -> bool {
        for event in events {
            match event.data() {
                MAIL => self.mailbox.woke(),
                id if self.listeners.contains_key(&id) => self.accept(id),
                id => self.with_link(id, |worker, link| {
                    if event.events().contains(EpollFlags::EPOLLIN) {
                        worker.read(id, link);
                    } else if event.events().intersects(EpollFlags::EPOLLERR | EpollFlags::EPOLLHUP) {
                        link.dead = true;
                    }
                }),
            }
        }
        self.mail();
        let unseen = self.checked_at.elapsed();
        if unseen >= Duration::from_secs(1) {
            self.checked_at = Instant::now();
            self.look_after_links(unseen > STANDSTILL);
            self.listeners.keys().for_each(|id| self.hear(*id, EpollFlags::EPOLLIN));
        }
        !(self.quits && self.links.is_empty())
    }

    /// Pings silent initiators. Ends connections of those that are gone or don't log in, and of targets that another
    /// gateway may have. Silence does not count while this worker itself hung.
    fn look_after_links(&mut self, stood_still: bool) {
        self.gateway.ask_whether_connected();
        let all: Vec<u64> = self.links.keys().copied().collect();
        for id in all {
            self.with_link(id, |worker, link| {
                let session = link.session.as_ref();
                if session.is_some_and(|session| worker.gateway.is_cut_off(&session.running)) && !link.dead {
                    tracing::warn!(peer = %link.peer, "iscsi_session_given_up: the cluster does not answer");
                    link.dead = true;
                }
                worker.answer_overdue(link);
                if link.awaited > 0 {
                    // Nothing is read from it until earlier sessions have ended.
                    link.heard = Instant::now();
                }
                let silent = link.heard.elapsed();
                // The question may have waited behind much other data.
                let asked_at = link.proof.asked_at.map(|at| at.max(link.sent_at));
                let is_late = silent > GONE_AFTER
                    || asked_at.is_some_and(|at| at.elapsed() > PROOF_TIME)
                    || (!link.logged_in && link.since.elapsed() > LOGIN_TIME);
                if is_late && !stood_still {
                    link.dead = true;
                } else if silent > PING_AFTER && link.out.is_empty() && asked_at.is_none() {
                    link.connection.ping();
                }
            });
        }
    }

    fn mail(&mut self) {
        let mut touched = Vec::new();
        // Messages that come meanwhile are answered together with the others.
        for _ in 0..MAIL_ROUNDS {
            let mut messages = self.mailbox.take(std::mem::take(&mut self.spare_messages));
            let is_over = messages.is_empty();
            messages.drain(..).for_each(|message| self.take_message(message, &mut touched));
            self.spare_messages = messages;
            if is_over {
                break;
            }
        }
        touched.sort_unstable();
        touched.dedup();
        // One write per socket for all answers.
        touched.into_iter().for_each(|id| self.with_link(id, |_, _| {}));
    }

    /// Handles a message, and adds the links that have something to send or to do.
    fn take_message(&mut self, message: Message, touched: &mut Vec<u64>) {
        match message {
            Message::Listen(listener, portal) => self.listen(listener, portal),
            Message::Unlisten(portal) => self.listeners.retain(|_, (_, at)| *at != portal),
            Message::Accept(arrival, load_token) => self.welcome(arrival, load_token),
            Message::Answer { link: id, job, outcome } => {
                if let Some(mut link) = self.links.remove(&id) {
                    self.answered(id, &mut link, job, outcome);
                    self.links.insert(id, link);
                    touched.push(id);
                }
            }
            Message::Go { link: id, job } => {
                if let Some(mut link) = self.links.remove(&id) {
                    self.go(id, &mut link, job);
                    self.links.insert(id, link);
                    touched.push(id);
                }
            }
            Message::End { link: id, then } => match self.links.get_mut(&id) {
                Some(link) => {
                    link.dead = true;
                    link.successors.extend(then);
                    touched.push(id);
                }
                None => then.into_iter().for_each(Place::resume),
            },
            Message::Resume { link: id } => self.with_link(id, |_, link| {
                link.awaited -= 1;
                if link.awaited == 0 && !link.dead {
                    link.connect_units();
                }
            }),
            Message::Clear { link: id, then, .. } if !self.links.contains_key(&id) => then.cleared(),
            Message::Clear { link: id, lun, why, then } => self.with_link(id, |worker, link| {
                worker.clear(link, lun, why);
                link.clearings.push(Clearing { lun, until: link.last_job, then });
            }),
            Message::Cleared { link: id, job } => {
                self.with_link(id, |worker, link| worker.cleared(id, link, job))
            }
            Message::Quit => {
                self.quits = true;
                self.listeners.clear();
                touched.extend(self.links.keys().copied());
                self.links.values_mut().for_each(|link| link.dead = true);
            }
        }
    }

    // Connections come and go.

    fn listen(&mut self, listener: TcpListener, portal: SocketAddr) {
        self.next_id += 1;
        let event = EpollEvent::new(EpollFlags::EPOLLIN, self.next_id);
        match self.epoll.add(&listener, event) {
            Ok(()) => drop(self.listeners.insert(self.next_id, (listener, portal))),
            Err(error) => tracing::error!(%portal, %error, "iscsi_listen_failed"),
        }
    }

    fn accept(&mut self, id: u64) {
        let Some((listener, portal)) = self.listeners.get(&id) else { return };
        let portal = *portal;
        match listener.accept() {
            Ok((stream, peer)) => {
                let entrance = Entrance::Portal(portal);
                self.gateway.assign(Arrival { stream, entrance, peer, first: Vec::new() });
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionAborted) => {}
            Err(error) => {
                tracing::warn!(%portal, %error, "iscsi_accept_failed");
                // Perhaps too many open files. `work` tries again a second later.
                self.hear(id, EpollFlags::empty());
            }
        }
    }

    /// Sets whether new connections of a listener are reported.
    fn hear(&self, id: u64, interest: EpollFlags) {
        if let Some((listener, portal)) = self.listeners.get(&id)
            && let Err(error) = self.epoll.modify(listener, &mut EpollEvent::new(interest, id))
        {
            tracing::error!(%portal, %error, "iscsi_listen_failed");
        }
    }

    fn welcome(&mut self, arrival: Arrival, load_token: Arc<()>) {
        let Arrival { stream, entrance, peer, first } = arrival;
        if self.quits {
            return;
        }
        if self.links.len() >= MAX_LINKS {
            // Whoever only holds connections open must not keep others out.
            let strangers = self.links.iter().filter(|(_, link)| !link.logged_in);
            let Some(oldest) = strangers.map(|(id, _)| *id).min() else { return };
            self.with_link(oldest, |_, link| link.dead = true);
        }
        if stream.set_nonblocking(true).is_err() {
            return;
        }
        let _ = stream.set_nodelay(true); // The plain end of a tunnel has no such option.
        self.next_id += 1;
        let id = self.next_id;
        let [challenge_id, bytes @ ..] = shards::host::random_bytes::<17>();
        let connection = Connection::new(Challenge { id: challenge_id, bytes }, self.gateway.next_tsih());
        let interest = EpollFlags::EPOLLIN;
        if let Err(error) = self.epoll.add(&stream, EpollEvent::new(interest, id)) {
            return tracing::warn!(?entrance, %error, "iscsi_accept_failed");
        }
        // A connection that was to be passed on comes back if we have become the owner.
        let is_new = first.is_empty() && matches!(entrance, Entrance::Portal(_));
        let link = Box::new(Link {
            stream,
            entrance,
            peer,
            _load_token: load_token,
            since: Instant::now(),
            heard: Instant::now(),
            sent_at: Instant::now(),
            connection,
            opening: is_new.then(Vec::new),
            out: VecDeque::new(),
            out_bytes: 0,
            written_bytes: 0,
            interest,
            session: None,
            logged_in: false,
            awaited: 0,
            jobs: ByNumber::default(),
            last_job: 0,
            resets: ByNumber::default(),
            clearings: Vec::new(),
            proof: Proof::default(),
            ending: false,
            dead: false,
            buried: false,
            left: false,
            successors: Vec::new(),
        });
        self.links.insert(id, link);
        if !first.is_empty() {
            self.with_link(id, |worker, link| worker.feed_link(id, link, &first));
        }
    }

    /// Does something with a link, then everything that follows from it.
    fn with_link(&mut self, id: u64, work: impl FnOnce(&mut Worker, &mut Link)) {
        let Some(mut link) = self.links.remove(&id) else { return };
        let part_bytes = WORKER_BYTES / (self.links.len() + 1);
        link.connection.window_bytes = part_bytes.clamp(MAX_TRANSFER_BYTES, WINDOW_BYTES);
        work(self, &mut link);
        self.act_and_send(id, &mut link);
        link.end_clearings();
        if link.dead || (link.ending && link.out.is_empty()) {
            return self.bury(id, link);
        }
        self.watch(id, &mut link);
        self.links.insert(id, link);
    }

    /// Sets which events of the socket to wait for.
    fn watch(&mut self, id: u64, link: &mut Link) {
        let mut interest = EpollFlags::empty();
        interest.set(EpollFlags::EPOLLIN, !link.is_held() && !link.ending);
        interest.set(EpollFlags::EPOLLOUT, !link.out.is_empty() && link.awaited == 0);
        if interest != link.interest {
            link.interest = interest;
            let mut event = EpollEvent::new(interest, id);
            if self.epoll.modify(&link.stream, &mut event).is_err() {
                link.dead = true;
            }
        }
    }

    /// Closes the socket of a link. The link is removed when nothing of it runs any more.
    fn bury(&mut self, id: u64, mut link: Box<Link>) {
        link.dead = true;
        if !link.buried {
            link.buried = true;
            let _ = self.epoll.delete(&link.stream); // An error means that it was removed already.
            if !link.left {
                let _ = link.stream.shutdown(std::net::Shutdown::Both);
            }
            if link.session.is_some() {
                self.gateway.session_left(&self.place(id, 0));
            }
        }
        // The session can't be confirmed any more: drop the commands that wait for that.
        let unproven = std::mem::take(&mut link.proof);
        unproven.waiting.into_iter().chain(unproven.next).for_each(|job| self.finish(&mut link, job, None));
        link.end_clearings();
        // A link that waits for an earlier session must not end before it: a third session may wait for both.
        if !link.jobs.is_empty() || link.awaited > 0 {
            self.links.insert(id, link);
            return;
        }
        if let Some(session) = link.session.take() {
            let place = self.place(id, 0);
            self.gateway.session_ended(&session.running, &session.nexus, &place);
            tracing::info!(initiator = %session.nexus.initiator, peer = %link.peer, "iscsi_session_ended");
        }
        link.successors.into_iter().for_each(Place::resume);
    }

    fn place(&self, link: u64, job: u64) -> Place {
        Place { mailbox: self.mailbox.clone(), link, job }
    }

    // Reading.

    fn read(&mut self, id: u64, link: &mut Link) {
        for _ in 0..READ_ROUNDS {
            if link.dead || link.ending || link.is_held() {
                return;
            }
            if link.opening.is_some() {
                match self.open(id, link) {
                    true => continue,
                    false => return,
                }
            }
            let room = link.connection.room();
            let direct = room.len() >= STAGE_BYTES;
            let read = if direct { link.stream.read(room) } else { link.stream.read(&mut self.stage) };
            let (count, is_all) = match read {
                Ok(0) => {
                    link.dead = true;
                    return;
                }
                Ok(count) => (count, count < STAGE_BYTES),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => {
                    link.dead = true;
                    return;
                }
            };
            link.heard = Instant::now();
            let fed = {
                let catalog = self.gateway.catalog(&link.entrance, &link.stream);
                match direct {
                    true => link.connection.filled(count, &catalog),
                    false => feed(&mut link.connection, &self.stage[..count], &catalog),
                }
            };
            self.fed(id, link, fed);
            if is_all && !direct {
                return;
            }
        }
    }

    fn fed(&mut self, id: u64, link: &mut Link, fed: Result<(), ConnectionError>) {
        self.act(id, link);
        if let Err(error) = fed {
            tracing::warn!(peer = %link.peer, %error, "iscsi_connection_broken");
            link.dead = true;
        }
    }

    /// Reads the first request, and passes the connection on if another gateway has the target. True: it stays here.
    fn open(&mut self, id: u64, link: &mut Link) -> bool {
        let (Some(mut first), Entrance::Portal(portal)) = (link.opening.take(), link.entrance.clone()) else {
            return true;
        };
        match link.stream.read(&mut self.stage) {
            Ok(0) => link.dead = true,
            Ok(count) => first.extend_from_slice(&self.stage[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => link.dead = true,
        }
        let elsewhere = match login::wanted(&first) {
            Wanted::Unknown => {
                link.opening = Some(first);
                return false;
            }
            Wanted::Target(iqn) => self.gateway.elsewhere(&iqn, portal),
            Wanted::Nobody => None,
        };
        let Some((started, group)) = elsewhere else {
            self.feed_link(id, link, &first);
            return true;
        };
        if let Ok(stream) = link.stream.try_clone() {
            let (gateway, peer) = (self.gateway.clone(), link.peer);
            let arrival = Arrival { stream, entrance: Entrance::Portal(portal), peer, first };
            let pass_on = move || peers::pass_on(&gateway, &started, group, arrival);
            if let Err(error) = std::thread::Builder::new().spawn(pass_on) {
                tracing::warn!(peer = %link.peer, %error, "iscsi_connection_not_passed_on");
            }
        }
        (link.dead, link.left) = (true, true);
        false
    }

    fn feed_link(&mut self, id: u64, link: &mut Link, bytes: &[u8]) {
        let fed = {
            let catalog = self.gateway.catalog(&link.entrance, &link.stream);
            feed(&mut link.connection, bytes, &catalog)
        };
        self.fed(id, link, fed);
    }

    /// Carries out the actions of the connection and sends the results, as long as the initiator takes them.
    fn act_and_send(&mut self, id: u64, link: &mut Link) {
        loop {
            self.act(id, link);
            // A login is answered only after the earlier sessions have ended. Until then commands would get no answer,
            // and Linux would take the disk offline.
            if link.dead || link.awaited > 0 {
                return;
            }
            let was_held = link.is_held();
            link.flush();
            if !was_held || link.is_held() {
                return;
            }
        }
    }

    /// Carries out the actions of the connection, as long as not too much waits to be sent.
    fn act(&mut self, id: u64, link: &mut Link) {
        while !link.dead
            && !link.is_held()
            && let Some(action) = link.connection.next_action()
        {
            match action {
                Action::Send(outgoing) => {
                    link.out_bytes += outgoing.bytes();
                    link.out.push_back(outgoing);
                }
                Action::Refused(refusal) => {
                    tracing::warn!(peer = %link.peer, %refusal, "iscsi_login_refused");
                    // Close without an answer: initiators retry after a lost connection, but may give up after "not
                    // found".
                    link.dead |= refusal == Refusal::NotFound && self.gateway.is_changing();
                }
                Action::LoggedIn(done) => self.logged_in(id, link, done),
                Action::Execute(task) => self.execute(id, link, task),
                Action::Stands => self.stands(id, link),
                Action::Reset { task, what } => self.reset(id, link, task, what),
                Action::End => {
                    link.ending = true;
                    // The logout counts before its answer leaves, because the target may be stopped right after that.
                    // A refused login ends so too, but has no session.
                    if let Some(session) = &link.session {
                        self.gateway.session_left(&self.place(id, 0));
                        self.gateway.logged_out(&session.running, &session.nexus);
                    }
                }
            }
        }
    }

    fn logged_in(&mut self, id: u64, link: &mut Link, done: LoggedIn) {
        let (nexus, Some(target)) = (done.nexus.clone(), &done.target) else { return };
        link.logged_in = true;
        // If we hung, the initiator may have given this connection up. It must not end a newer session then.
        if matches!(link.stream.peek(&mut [0]), Ok(0)) {
            link.dead = true;
            return;
        }
        tracing::info!(initiator = %nexus.initiator, iqn = target.name, peer = %link.peer, "iscsi_session_began");
        let place = self.place(id, 0);
        match self.gateway.session_began(&target.name, &done, link.peer, &place) {
            // The target was stopped meanwhile, or we are cut off: the initiator tries again.
            None => link.dead = true,
            Some((running, earlier)) => {
                link.session = Some(Session { running, nexus });
                link.awaited = earlier.len();
                if earlier.is_empty() {
                    link.connect_units();
                }
                earlier.into_iter().for_each(|earlier| earlier.end(Some(place.clone())));
            }
        }
    }

    // Commands.

    fn execute(&mut self, id: u64, link: &mut Link, task: Task) {
        let Task { task, lun, cdb, data } = task;
        let Some(session) = &link.session else { return };
        let units = &session.running.units;
        if let Some(reply) = scsi::report_luns(&cdb, units.keys().copied()) {
            return link.connection.complete(task, reply);
        }
        let Some(unit) = lun_number(lun).and_then(|lun| units.get(&lun)) else {
            return link.connection.complete(task, scsi::no_unit(&cdb));
        };
        // Those that are overdue keep their data, and no window counts them.
        if link.jobs.len() >= link.connection.tasks() + WINDOW_COMMANDS as usize {
            return link.connection.complete(task, Reply::busy());
        }
        let unit = unit.clone();
        self.begin(id, link, (task, Instant::now()), unit, &cdb, data);
    }

    fn begin(
        &mut self,
        id: u64,
        link: &mut Link,
        (task, since): (u32, Instant),
        unit: Arc<Unit>,
        cdb: &[u8; 16],
        data: Buf,
    ) {
        let Some(session) = &link.session else { return };
        link.last_job += 1;
        let number = link.last_job;
        let (job, has_turn) = match unit.begin(&session.nexus, cdb, data, || self.place(id, number)) {
            Begun::Done(reply) => return link.connection.complete(task, reply),
            Begun::Wait(job) => (job, false),
            Begun::Run(job) => (job, true),
        };
        let needs_proof = job.proof.is_some();
        // One more, which the call of `go` below takes away.
        let awaits = 1 + u8::from(!has_turn) + u8::from(needs_proof);
        link.jobs.insert(number, Work { job, unit, task: Some(task), since, awaits });
        if needs_proof {
            link.proof.next.push(number);
            link.ask();
        }
        self.go(id, link, number);
    }

    /// One of the conditions that a command waits for is met.
    fn go(&mut self, id: u64, link: &mut Link, job: u64) {
        let Some(work) = link.jobs.get_mut(&job) else { return };
        work.awaits -= 1;
        if work.awaits == 0 {
            let step = work.job.start();
            self.step(id, link, job, step);
        }
    }

    /// The initiator has confirmed its session.
    fn stands(&mut self, id: u64, link: &mut Link) {
        link.proof.asked_at = None;
        for job in std::mem::take(&mut link.proof.waiting) {
            if let (Some(Work { job: Job { proof: Some(at), .. }, unit, .. }), Some(session)) =
                (link.jobs.get(&job), &link.session)
            {
                unit.stands(&session.nexus, *at);
            }
            self.go(id, link, job);
        }
        link.ask();
    }

    fn answered(&mut self, id: u64, link: &mut Link, job: u64, outcome: Outcome) {
        let Some(work) = link.jobs.get_mut(&job) else { return };
        if outcome == Err(Failure::Lost)
            && let Some(session) = &link.session
        {
            self.gateway.lost(&session.running);
            // Send no answer: the initiator logs in again, at the new owner, and repeats the command.
            link.dead = true;
            return self.finish(link, job, None);
        }
        let step = work.job.answered(outcome);
        self.step(id, link, job, step);
    }

    fn step(&mut self, id: u64, link: &mut Link, job: u64, step: Step) {
        let Some(Work { unit, task, since, job: running, .. }) = link.jobs.get(&job) else { return };
        match (step, task.filter(|_| !link.dead)) {
            // Nobody waits for it any more: only reservations, which are in effect already, are still stored.
            (Step::Do(medium), None) if !matches!(medium, Medium::Keep(_)) => self.finish(link, job, None),
            (Step::Do(medium), _) => {
                if let Some(session) = &link.session {
                    session.running.counts.count(&medium);
                }
                let place = self.place(id, job);
                unit.submit(medium, running.keeps_provision, move |outcome| {
                    let Place { mailbox, link, job } = place;
                    mailbox.post(Message::Answer { link, job, outcome });
                });
            }
            (Step::Done(reply), _) => self.finish(link, job, Some(reply)),
            (Step::Again { .. }, None) => self.finish(link, job, None),
            (Step::Again { cdb, data }, Some(task)) => {
                let (unit, since) = (unit.clone(), *since);
                self.finish(link, job, None);
                self.begin(id, link, (task, since), unit, &cdb, data);
            }
        }
    }

    fn finish(&mut self, link: &mut Link, job: u64, reply: Option<Reply>) {
        let Some(Work { job, unit, task, .. }) = link.jobs.remove(&job) else { return };
        if job.claims {
            unit.end(&job);
        }
        if let Some((task, reply)) = task.zip(reply) {
            link.answer(task, reply);
        }
    }

    /// Answers the commands that have waited for the timeout, whatever they wait for: an initiator that hears nothing for
    /// much longer drops its session. A request that the medium has keeps its claim, so nothing overtakes it.
    fn answer_overdue(&mut self, link: &mut Link) {
        let timeout = self.gateway.timeout;
        for job in link.jobs_where(|work| work.task.is_some() && work.since.elapsed() >= timeout) {
            let Some(work) = link.jobs.get_mut(&job) else { continue };
            let reply = work.job.overdue();
            if work.may_be_dropped() {
                self.finish(link, job, Some(reply));
            } else if let Some(task) = work.task.take() {
                link.answer(task, reply);
            }
        }
    }

    // Resets.

    fn reset(&mut self, id: u64, link: &mut Link, task: u32, what: Reset) {
        let Some(session) = &link.session else { return };
        let units = &session.running.units;
        let lun = match what {
            Reset::Lun(lun) | Reset::TaskSet(lun) => {
                match lun_number(lun).filter(|lun| units.contains_key(lun)) {
                    None => return link.connection.reset_done(task, ManageResult::NoSuchLun),
                    lun => lun,
                }
            }
            Reset::Target | Reset::TargetCold => None,
        };
        let why =
            if matches!(what, Reset::TaskSet(_)) { Attention::CommandsCleared } else { Attention::Reset };
        if why == Attention::Reset {
            units
                .values()
                .filter(|unit| lun.is_none_or(|lun| unit.lun() == lun))
                .for_each(|unit| unit.reset());
        }
        link.last_job += 1;
        let own = self.place(id, link.last_job);
        let others = self.gateway.other_sessions(&session.running, &own);
        link.resets.insert(own.job, Resetting { task, what, sessions_left: others.len() + 1 });
        for other in others {
            other.mailbox.post(Message::Clear { link: other.link, lun, why, then: own.clone() });
        }
        // The connection has waited for its own commands, but not for those that were overdue.
        link.clearings.push(Clearing { lun, until: own.job, then: own });
    }

    /// Ends the commands of a link that have not begun, because of another session's reset.
    fn clear(&mut self, link: &mut Link, lun: Option<u16>, why: Attention) {
        link.connection.clear(lun, why);
        for job in link.jobs_where(|work| work.is_for(lun) && work.may_be_dropped()) {
            self.finish(link, job, Some(Reply::check(Sense::attention(why), false)));
        }
    }

    /// One more session has no earlier command left.
    fn cleared(&mut self, id: u64, link: &mut Link, job: u64) {
        let Some(reset) = link.resets.get_mut(&job) else { return };
        reset.sessions_left -= 1;
        let Resetting { task, what, sessions_left: 0 } = *reset else { return };
        link.resets.remove(&job);
        link.connection.reset_done(task, ManageResult::Done);
        if let (Reset::TargetCold, Some(session)) = (what, &link.session) {
            self.gateway.end_sessions(&session.running, Some(&self.place(id, 0)));
            link.ending = true;
        }
    }
}

impl Work {
    fn is_for(&self, lun: Option<u16>) -> bool {
        lun.is_none_or(|lun| self.unit.lun() == lun)
    }

    /// Whether it has done nothing yet.
    fn may_be_dropped(&self) -> bool {
        self.awaits > 0 && !self.job.has_effect
    }
}

impl Link {
    /// In the order of their arrival.
    fn jobs_where(&self, holds: impl Fn(&Work) -> bool) -> Vec<u64> {
        let mut jobs: Vec<u64> =
            self.jobs.iter().filter(|(_, work)| holds(work)).map(|(job, _)| *job).collect();
        jobs.sort_unstable();
        jobs
    }

    fn answer(&mut self, task: u32, reply: Reply) {
        if reply.status == Status::Busy {
            self.connection.refuse_waiting();
        }
        self.connection.complete(task, reply);
    }

    /// Tells the resets for which nothing runs here any more.
    fn end_clearings(&mut self) {
        let jobs = &self.jobs;
        let is_over =
            |c: &mut Clearing| !jobs.iter().any(|(job, work)| *job <= c.until && work.is_for(c.lun));
        self.clearings.extract_if(.., is_over).for_each(|clearing| clearing.then.cleared());
    }

    /// Whether an earlier session must end, or the initiator must take answers, before we go on.
    fn is_held(&self) -> bool {
        let most_bytes = if self.logged_in { self.connection.window_bytes } else { MAX_STRANGER_OUT_BYTES };
        self.awaited > 0 || self.out_bytes >= most_bytes
    }

    fn connect_units(&mut self) {
        if let Some(session) = &self.session {
            session.running.units.values().for_each(|unit| {
                unit.disconnect(&session.nexus);
                unit.connect(&session.nexus);
            });
        }
    }

    /// Asks the initiator to confirm its session, if a command waits for that and no question is under way.
    fn ask(&mut self) {
        if self.proof.asked_at.is_none() && !self.proof.next.is_empty() {
            self.proof.waiting = std::mem::take(&mut self.proof.next);
            self.proof.asked_at = Some(Instant::now());
            self.connection.probe();
        }
    }

    /// Sends as much as the socket takes.
    fn flush(&mut self) {
        while !self.out.is_empty() {
            let mut skip = self.written_bytes;
            let mut slices = Vec::with_capacity(MAX_SLICES.min(3 * self.out.len()));
            for outgoing in self.out.iter().take(MAX_SLICES / 3) {
                for part in [&outgoing.head[..], &outgoing.data, &outgoing.tail] {
                    let skipped = skip.min(part.len());
                    skip -= skipped;
                    if skipped < part.len() {
                        slices.push(IoSlice::new(&part[skipped..]));
                    }
                }
            }
            match self.stream.write_vectored(&slices) {
                Ok(count) => self.sent(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => {
                    self.dead = true;
                    return;
                }
            }
        }
    }

    fn sent(&mut self, count: usize) {
        self.sent_at = Instant::now();
        self.out_bytes -= count;
        self.written_bytes += count;
        while let Some(first) = self.out.front()
            && self.written_bytes >= first.bytes()
        {
            self.written_bytes -= first.bytes();
            self.out.pop_front();
        }
    }
}

fn feed(
    connection: &mut Connection,
    mut bytes: &[u8],
    catalog: &dyn iscsi::Catalog,
) -> Result<(), iscsi::ConnectionError> {
    while !bytes.is_empty() {
        let room = connection.room();
        let count = room.len().min(bytes.len());
        room[..count].copy_from_slice(&bytes[..count]);
        bytes = &bytes[count..];
        connection.filled(count, catalog)?;
    }
    Ok(())
}
