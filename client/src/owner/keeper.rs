//! Keeps a disk for its guest, from the guest's start to its end. It does no I/O: a front end tells what its guest does,
//! and [`super::KeptVolume`] or the simulator carries out one [`Task`] at a time.
//!
//! ```text
//!  New ────────────────────▶ Owner ◀──▶ Offered          any ──▶ Fenced
//!  Incoming ──▶ Target ────────▲
//! ```
//!
//! Invariants:
//! - the lease is given up only when the guest ends, migrates or is fenced, never because it is idle or not connected;
//! - a guest that has used the disk takes it only with a claim, so it never continues on a changed one;
//! - a [`ResumeToken`] is valid only until a guest next runs on the disk, so no older copy of a guest's memory continues;
//! - whatever was taken for one guest is released before anything is taken for the next.

use super::{Generation, OwnerClaim};
use shards::mutant::{Mutant, on};

/// A guest's right to its disk. A front end stores it before the guest's requests run, where its next process finds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OwnershipState {
    /// It relies on nothing that the disk has held.
    New,
    /// It comes by an announced migration.
    Incoming,
    /// That migration began in this generation.
    Target(Generation),
    Owner(Generation),
    /// It has stopped for a migration, and can resume if that fails.
    Offered(Generation),
    Fenced,
}

impl OwnershipState {
    /// The generation in which the guest has owned the disk.
    pub fn generation(self) -> Option<Generation> {
        if let OwnershipState::Owner(generation) | OwnershipState::Offered(generation) = self {
            Some(generation)
        } else {
            None
        }
    }
}

/// What a stopped guest carries in its memory, through a migration or in a saved state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResumeToken {
    /// It knows the disk as it was at the end of this generation.
    Of(Generation),
    Fenced,
}

/// What the guest does, as far as its protocol tells. `has_run`: it has used its device, here or on another host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// The protocol does not tell, and a request can come at any time: NBD, ublk and iSCSI.
    Unknown,
    /// It boots, is paused, or is still on another host.
    Waits,
    Runs {
        has_run: bool,
    },
    Migrates {
        has_run: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Task {
    /// Continue with the open file of this process's predecessor, if there is one.
    Resume,
    /// Learn the disk's generation.
    Observe,
    /// Record a standby without opening the file. An announced one takes the disk if the source's guest has ended.
    Register {
        since: Generation,
        is_announced: bool,
    },
    /// Open the file as a standby: reads need no lease, and the first change takes it.
    StandBy(Generation),
    Own(Option<OwnerClaim>),
    /// Learn whether the open file has the lease, and in which generation, given the known one.
    Check(Option<Generation>),
    Offer,
    Release,
    /// End this generation, which the guest owns, and begin the next.
    Advance(Generation),
}

/// How a [`Task`] has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Report {
    Done,
    Found(Generation),
    /// The file is open, perhaps without the lease.
    Opened,
    Owned(Generation),
    Fenced,
    /// Time may cure this, so the task is given again.
    Failed,
}

/// What the client has of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Released,
    Registered,
    Open,
    Reserved,
    /// Any of these, for nobody.
    Abandoned,
}

#[derive(Clone, Copy, Debug)]
struct Guest {
    ownership: OwnershipState,
    activity: Activity,
    /// The ownership state that the front end's last process has stored, until the guest has shown that it is the same one.
    stored: Option<OwnershipState>,
    may_resume: bool,
    /// The disk's generation when a new guest came, once that is known. It may turn out to be a migration's target.
    found: Option<Generation>,
    /// Another device of the stored guest's process has the disk now, so the stored one is to be fenced.
    must_advance: bool,
    /// The generation of the resume token with which it came, until that is judged.
    arrived_with: Option<Generation>,
    /// A resume token of the present generation may exist, so that generation ends before the guest runs.
    may_have_token: bool,
    /// If it changed nothing, its end would bring the former generation back, and so void its resume tokens. Observing
    /// prevents that.
    must_observe: bool,
}

#[derive(Default)]
pub struct Keeper {
    guest: Option<Guest>,
    phase: Phase,
    is_read_only: bool,
    running: Option<Task>,
    /// The running task was begun for a guest that has gone since.
    is_void: bool,
    is_check_due: bool,
    is_stopping: bool,
    /// The administrator vouches for the next guest that arrives.
    ignores_next_token: bool,
}

impl Keeper {
    pub fn new(is_read_only: bool) -> Keeper {
        Keeper { is_read_only, ..Keeper::default() }
    }

    /// `None` without a guest.
    pub fn ownership(&self) -> Option<OwnershipState> {
        self.guest.map(|guest| guest.ownership)
    }

    /// Whether the guest's requests may be submitted.
    pub fn may_run(&self) -> bool {
        let is_allowed = |guest: Guest| {
            guest.ownership != OwnershipState::Fenced
                && !guest.must_advance
                && guest.arrived_with.is_none()
                && self.generation_of_tokens(guest).is_none()
        };
        self.phase == Phase::Open && self.running != Some(Task::Offer) && self.guest.is_some_and(is_allowed)
    }

    /// The generation that has to end before the guest runs. A reader changes nothing, so its resume tokens stay valid.
    fn generation_of_tokens(&self, guest: Guest) -> Option<Generation> {
        let ends = guest.may_have_token && !self.is_read_only && !on(Mutant::ResumeTokenStaysValid);
        guest.ownership.generation().filter(|_| ends)
    }

    /// Whether the resume token with which the guest came has yet to be judged.
    pub fn is_arriving(&self) -> bool {
        self.guest
            .is_some_and(|guest| guest.arrived_with.is_some() && guest.ownership != OwnershipState::Fenced)
    }

    /// The resume token for a guest that stops now. There is none while the generation is about to change.
    pub fn resume_token(&self) -> Option<ResumeToken> {
        let guest = self.guest?;
        match guest.ownership {
            OwnershipState::Fenced => Some(ResumeToken::Fenced),
            _ if self.phase == Phase::Open && !self.may_run() => None,
            ownership => ownership.generation().map(ResumeToken::Of),
        }
    }

    /// Whether the guest may have requests, and its disk has yet to be taken for them.
    pub fn is_waiting(&self) -> bool {
        let asks = |guest: Guest| matches!(guest.activity, Activity::Runs { .. } | Activity::Unknown);
        self.guest.is_some_and(asks) && self.ownership() != Some(OwnershipState::Fenced) && !self.may_run()
    }

    /// Whether the session holds anything of the disk.
    pub(crate) fn holds_disk(&self) -> bool {
        self.phase != Phase::Released
    }

    /// Whether a task waits for the lease, which another host may keep for long.
    pub(crate) fn is_taking(&self) -> bool {
        matches!(self.running, Some(Task::Own(_) | Task::Advance(_)))
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether nothing that is held has to be released or offered.
    pub fn is_settled(&self) -> bool {
        ![self.running, self.wanted()].iter().any(|task| matches!(task, Some(Task::Release | Task::Offer)))
    }

    /// A guest comes, or is found in what the front end's last process has stored. It replaces the present one.
    pub fn guest_came(&mut self, ownership: OwnershipState, activity: Activity) {
        self.guest_ended();
        let ownership = match ownership {
            OwnershipState::Incoming if self.is_read_only => OwnershipState::New,
            OwnershipState::Owner(_) if on(Mutant::KeeperForgetsGeneration) => OwnershipState::New,
            ownership => ownership,
        };
        let has_open_file = matches!(
            (ownership, activity),
            (OwnershipState::Owner(_), _) | (OwnershipState::Target(_), Activity::Unknown)
        );
        self.guest = Some(Guest {
            ownership,
            activity,
            stored: Some(ownership)
                .filter(|ownership| !matches!(ownership, OwnershipState::New | OwnershipState::Incoming)),
            // The lease of a reader is renewed whatever has happened in between, so it proves nothing.
            may_resume: has_open_file && !self.is_read_only,
            found: None,
            must_advance: false,
            arrived_with: None,
            may_have_token: false,
            must_observe: false,
        });
    }

    /// The guest's own memory has this ownership state, which counts for more than what was stored about its process.
    pub fn guest_remembers(&mut self, ownership: OwnershipState) {
        let Some(guest) = self.guest else { return };
        let agrees = |known: OwnershipState| {
            known == ownership || known.generation().is_some() && known.generation() == ownership.generation()
        };
        if !agrees(guest.ownership) && !guest.stored.is_some_and(agrees) {
            // The record of a standby protects the disk until the claim is judged.
            let registered = (self.phase == Phase::Registered && ownership != OwnershipState::Fenced)
                .then_some(self.phase);
            self.guest_came(ownership, guest.activity);
            self.phase = registered.unwrap_or(self.phase);
            self.guest = self.guest.map(|guest| Guest { may_resume: false, ..guest });
        }
        self.guest = self.guest.map(|guest| Guest { stored: None, ..guest });
    }

    /// The next guest continues from a saved state that matches the disk, whatever its resume token says.
    pub fn expect_restored_guest(&mut self) {
        self.ignores_next_token = true;
    }

    /// The guest is about to run here for the first time. One without a resume token boots, or was saved without one.
    pub fn guest_arrives(&mut self, token: Option<ResumeToken>) {
        let is_ignored = std::mem::take(&mut self.ignores_next_token) || on(Mutant::ResumeTokenIsIgnored);
        let token = token.filter(|_| !is_ignored);
        let Some(guest) = &mut self.guest else { return };
        // A disk that a target inherits keeps its generation until now.
        guest.may_have_token = true;
        guest.stored = guest.stored.filter(|_| token.is_none());
        match token {
            Some(ResumeToken::Of(generation)) => guest.arrived_with = Some(generation),
            Some(ResumeToken::Fenced) => {
                guest.ownership = OwnershipState::Fenced;
                self.is_void |= self.running.is_some();
                self.abandon();
            }
            None => {}
        }
    }

    /// The guest is about to run again after a stop, during which its memory may have been saved.
    pub fn guest_resumes(&mut self) {
        if let Some(guest) = &mut self.guest {
            guest.may_have_token = true;
        }
    }

    pub fn guest_acts(&mut self, activity: Activity) {
        let Some(guest) = &mut self.guest else { return };
        // Readers don't exclude each other.
        if self.is_read_only && matches!(activity, Activity::Migrates { .. }) {
            return;
        }
        guest.activity = activity;
        // A device that begins at zero and remembers nothing has no caches of the disk.
        if guest.stored.take().is_some() && activity == (Activity::Runs { has_run: false }) {
            match guest.ownership {
                OwnershipState::Owner(_) if !self.is_read_only => guest.must_advance = true,
                OwnershipState::Target(_) => {}
                _ => self.guest_came(OwnershipState::New, activity),
            }
        }
    }

    pub fn guest_ended(&mut self) {
        self.is_void |= self.guest.take().is_some() && self.running.is_some();
        self.abandon();
    }

    /// The client has lost the open file.
    pub(crate) fn lease_lost(&mut self) {
        if let Some(guest) = self.guest.as_mut().filter(|_| self.phase == Phase::Open) {
            guest.ownership = OwnershipState::Fenced;
        }
    }

    /// The process ends, and no request is in flight. An owner's disk stays reserved for as long as the session lasts.
    pub fn server_stops(&mut self) {
        self.is_stopping = true;
    }

    /// Time has passed: the next task may be a check.
    pub fn tick(&mut self) {
        self.is_check_due = true;
    }

    fn abandon(&mut self) {
        if self.phase != Phase::Released {
            self.phase = Phase::Abandoned;
        }
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_none() && !self.has_task()
    }

    pub(crate) fn has_task(&self) -> bool {
        self.wanted().is_some()
    }

    /// The caller carries it out, and calls [`Keeper::end_task`].
    pub fn begin_task(&mut self) -> Option<Task> {
        assert_eq!(self.running, None, "a keeper has one task at a time");
        self.running = self.wanted();
        match self.running? {
            // No request may begin from now on.
            Task::Release => self.abandon(),
            Task::Check(_) | Task::Register { .. } => self.is_check_due = false,
            _ => {}
        }
        self.running
    }

    fn wanted(&self) -> Option<Task> {
        if self.phase == Phase::Abandoned {
            return Some(Task::Release);
        }
        let guest = self.guest?;
        let runs =
            matches!(guest.activity, Activity::Runs { .. }) && guest.ownership != OwnershipState::Fenced;
        if let Some(of_token) = guest.arrived_with.filter(|_| runs && !self.is_stopping && !guest.may_resume)
        {
            return Some(Task::Own(Some(OwnerClaim::Owner(of_token))));
        }
        match self.phase {
            Phase::Open => self.wanted_while_open(guest),
            _ if self.is_stopping => None,
            _ if guest.may_resume => Some(Task::Resume),
            _ => self.wanted_while_closed(guest),
        }
    }

    fn wanted_while_open(&self, guest: Guest) -> Option<Task> {
        match (guest.ownership, guest.activity) {
            (OwnershipState::Owner(_), _) if self.is_stopping => (!self.is_read_only).then_some(Task::Offer),
            _ if self.is_stopping => Some(Task::Release),
            // The file stays open, so that requests fail with the reason of its loss.
            (OwnershipState::Fenced, _) => None,
            _ if guest.must_observe => Some(Task::Observe),
            (OwnershipState::Owner(generation), _) if guest.must_advance => {
                Some(Task::Own(Some(OwnerClaim::Successor(generation))))
            }
            (_, Activity::Runs { .. }) if self.generation_of_tokens(guest).is_some() => {
                self.generation_of_tokens(guest).map(Task::Advance)
            }
            (_, Activity::Migrates { has_run: true }) => Some(Task::Offer),
            // The target can't tell this guest from a new one, and asks for a free lease.
            (_, Activity::Migrates { has_run: false }) => Some(Task::Release),
            (ownership, _) => self.is_check_due.then_some(Task::Check(ownership.generation())),
        }
    }

    fn wanted_while_closed(&self, guest: Guest) -> Option<Task> {
        let is_released = self.phase == Phase::Released;
        let register = |since, is_announced| {
            let is_due = !self.is_read_only && (is_released || self.is_check_due);
            is_due.then_some(Task::Register { since, is_announced })
        };
        let own = |since: Option<Generation>, has_run| {
            Some(Task::Own(since.filter(|_| has_run).map(OwnerClaim::Successor)))
        };
        match (guest.ownership, guest.activity) {
            (OwnershipState::Fenced, _) | (OwnershipState::Offered(_), Activity::Waits) => None,
            (OwnershipState::Owner(_) | OwnershipState::Offered(_), Activity::Migrates { .. }) => None,
            (OwnershipState::Owner(generation), _) => {
                Some(Task::Own(Some(OwnerClaim::Restarted(generation))))
            }
            (OwnershipState::Offered(generation), _) => Some(Task::Own(Some(OwnerClaim::Owner(generation)))),
            (OwnershipState::Incoming, _) => Some(Task::Observe),
            (OwnershipState::Target(since), Activity::Unknown) => Some(Task::StandBy(since)),
            (OwnershipState::Target(since), Activity::Runs { has_run }) if !is_released => {
                own(Some(since), has_run)
            }
            (OwnershipState::Target(since), _) => register(since, true),
            (OwnershipState::New, Activity::Unknown) => Some(Task::Own(None)),
            (OwnershipState::New, _) if guest.found.is_none() => Some(Task::Observe),
            (OwnershipState::New, Activity::Runs { has_run }) => own(guest.found, has_run),
            (OwnershipState::New, _) => register(guest.found?, false),
        }
    }

    pub fn end_task(&mut self, report: Report) {
        let task = self.running.take().expect("a task is running");
        let is_void = std::mem::take(&mut self.is_void);
        if task == Task::Release && report != Report::Failed {
            self.phase = Phase::Released;
        } else if is_void && task != Task::Observe {
            self.phase = Phase::Abandoned;
        }
        if let Some(guest) = self.guest.filter(|_| !is_void) {
            self.guest = Some(self.advance(guest, task, report));
        }
    }

    fn advance(&mut self, mut guest: Guest, task: Task, report: Report) -> Guest {
        guest.may_resume &= task != Task::Resume;
        match (task, report) {
            // The loss was told while the task ran.
            (Task::Offer, _) if guest.ownership == OwnershipState::Fenced => self.abandon(),
            _ if guest.ownership == OwnershipState::Fenced => {}
            (_, Report::Found(found)) => {
                guest.found = Some(found);
                guest.must_observe = false;
                if guest.ownership == OwnershipState::Incoming {
                    guest.ownership = OwnershipState::Target(found);
                }
            }
            (_, Report::Owned(generation)) => {
                guest.ownership = OwnershipState::Owner(generation);
                guest.must_advance &= !matches!(task, Task::Own(Some(OwnerClaim::Successor(_))));
                guest.may_have_token &=
                    !matches!(task, Task::Advance(_) | Task::Own(None | Some(OwnerClaim::Successor(_))));
                guest.must_observe |=
                    task == Task::Own(None) && guest.activity != Activity::Unknown && !self.is_read_only;
                guest.arrived_with.take_if(|of_token| task == Task::Own(Some(OwnerClaim::Owner(*of_token))));
                self.phase = Phase::Open;
            }
            (_, Report::Opened) => {
                self.phase = Phase::Open;
                self.is_check_due = true;
            }
            // A guest that has not run may yet turn out to be a new one, so it is not fenced.
            (Task::Register { .. }, _) => self.phase = Phase::Registered,
            (_, Report::Fenced) if guest.must_advance => {
                guest = Guest { ownership: OwnershipState::New, must_advance: false, ..guest };
                self.phase = Phase::Abandoned;
            }
            (Task::Check(_), Report::Fenced) => guest.ownership = OwnershipState::Fenced,
            (_, Report::Fenced) => {
                guest.ownership = OwnershipState::Fenced;
                self.phase = Phase::Abandoned;
            }
            (Task::Offer, Report::Failed) if self.is_stopping => self.abandon(),
            (Task::Offer | Task::Release, Report::Done) => {
                if task == Task::Offer {
                    self.phase = Phase::Reserved;
                }
                if let (OwnershipState::Owner(generation), Activity::Migrates { .. }) =
                    (guest.ownership, guest.activity)
                {
                    guest.ownership = OwnershipState::Offered(generation);
                }
            }
            (Task::Own(claim), Report::Failed) => {
                // The attempt may have reserved the disk. A second machine must not keep its place before a target.
                if matches!(self.phase, Phase::Released | Phase::Open)
                    || guest.ownership == OwnershipState::New && claim.is_none()
                {
                    self.phase = Phase::Abandoned;
                }
            }
            (_, Report::Done | Report::Failed) => {}
        }
        guest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use OwnerClaim::{Restarted, Successor};

    const AT: Generation = Generation(7);
    const OWNED: Report = Report::Owned(AT);

    fn with(ownership: OwnershipState, activity: Activity) -> Keeper {
        let mut keeper = Keeper::new(false);
        keeper.guest_came(ownership, activity);
        keeper
    }

    #[track_caller]
    fn does(keeper: &mut Keeper, steps: &[(Task, Report)]) {
        for (task, report) in steps {
            assert_eq!(keeper.begin_task(), Some(*task));
            keeper.end_task(*report);
        }
        assert_eq!(keeper.wanted(), None);
    }

    #[test]
    fn only_a_guest_that_has_run_elsewhere_is_a_successor() {
        for (has_run, claim) in [(false, None), (true, Some(Successor(AT)))] {
            let mut keeper = with(OwnershipState::New, Activity::Waits);
            let register = Task::Register { since: AT, is_announced: false };
            does(&mut keeper, &[(Task::Observe, Report::Found(AT)), (register, Report::Done)]);
            keeper.guest_acts(Activity::Runs { has_run });
            assert!(!keeper.may_run());
            let steps = [(Task::Own(claim), OWNED), (Task::Observe, Report::Found(AT))];
            does(&mut keeper, &steps[..if has_run { 1 } else { 2 }]);
            assert!(keeper.may_run());
        }
    }

    #[test]
    fn a_stored_guest_gets_its_disk_before_it_asks_and_keeps_it_through_a_stop() {
        let mut keeper = with(OwnershipState::Owner(AT), Activity::Waits);
        does(&mut keeper, &[(Task::Resume, Report::Done), (Task::Own(Some(Restarted(AT))), OWNED)]);
        keeper.server_stops();
        does(&mut keeper, &[(Task::Offer, Report::Done)]);
        assert!(keeper.holds_disk() && keeper.ownership() == Some(OwnershipState::Owner(AT)));
    }

    #[test]
    fn a_lease_that_comes_after_its_guest_has_ended_does_not_go_to_the_next() {
        let mut keeper = with(OwnershipState::New, Activity::Unknown);
        keeper.begin_task();
        keeper.guest_came(OwnershipState::New, Activity::Unknown);
        keeper.end_task(OWNED);
        assert!(!keeper.may_run());
        does(&mut keeper, &[(Task::Release, Report::Done), (Task::Own(None), OWNED)]);
    }

    const RUNS: Activity = Activity::Runs { has_run: true };
    const NEXT: Report = Report::Owned(Generation(8));

    #[test]
    fn a_resume_token_is_judged_exactly_also_if_the_disk_was_inherited_and_then_ends() {
        for inherits in [Report::Done, OWNED] {
            let mut keeper = with(OwnershipState::Target(Generation(3)), Activity::Waits);
            keeper.guest = keeper.guest.map(|guest| Guest { stored: None, ..guest });
            does(&mut keeper, &[(Task::Register { since: Generation(3), is_announced: true }, inherits)]);
            keeper.guest_arrives(Some(ResumeToken::Of(AT)));
            keeper.guest_acts(RUNS);
            assert!(keeper.is_arriving() && !keeper.may_run());
            does(&mut keeper, &[(Task::Own(Some(OwnerClaim::Owner(AT))), OWNED), (Task::Advance(AT), NEXT)]);
            assert!(keeper.may_run());
            assert_eq!(keeper.resume_token(), Some(ResumeToken::Of(Generation(8))));
        }
    }

    #[test]
    fn a_guest_that_was_fenced_elsewhere_stays_so_unless_it_is_vouched_for() {
        for is_vouched_for in [false, true] {
            let mut keeper = with(OwnershipState::New, Activity::Waits);
            if is_vouched_for {
                keeper.expect_restored_guest();
            }
            keeper.guest_arrives(Some(ResumeToken::Fenced));
            keeper.guest_acts(RUNS);
            let steps = [(Task::Observe, Report::Found(AT)), (Task::Own(Some(Successor(AT))), NEXT)];
            does(&mut keeper, if is_vouched_for { &steps } else { &[] });
            assert_eq!(keeper.may_run(), is_vouched_for);
        }
    }

    #[test]
    fn a_fenced_guest_asks_for_nothing() {
        let mut keeper = with(OwnershipState::Target(AT), Activity::Unknown);
        let steps = [
            (Task::Resume, Report::Done),
            (Task::StandBy(AT), Report::Fenced),
            (Task::Release, Report::Done),
        ];
        does(&mut keeper, &steps);
        keeper.tick();
        keeper.guest_acts(Activity::Runs { has_run: true });
        assert!(!keeper.has_task() && !keeper.may_run());
    }
}
