//! Guests whose servers run a [`Keeper`], with the checks of [`super::guests`]. In half of the seeds they tell when they
//! run and migrate, as by vhost-user-blk, and are also saved and restored. In the others they tell nothing, as by NBD.

use super::guests::{EVENTS, Guest, Site};
use client::call::{Handle, HandoverCall, Yields};
use client::owner::{
    Acquisition, Action, Activity, Generation, Keeper, OwnerClaim, OwnershipState, Report, ResumeToken, Task,
    Verdict,
};
use client::{Call, ClientError};
use wire::Status;
use wire::mds_api::{LeaseMode, MdsReply, OwnerAction};

const RUNS: Activity = Activity::Runs { has_run: true };

#[derive(Default)]
struct Server {
    keeper: Keeper,
    handle: Option<Handle>,
}

struct Servers {
    site: Site,
    servers: [Server; 2],
    tells_activity: bool,
}

impl Servers {
    fn ask(&mut self, host: usize, action: OwnerAction) -> Result<client::Result<MdsReply>, String> {
        let request = action.request(self.site.stage.file);
        self.site.call(host, |done| Call::Mds { request, done })
    }

    fn generation(&mut self, host: usize, action: OwnerAction) -> Result<Generation, String> {
        match self.ask(host, action)? {
            Ok(MdsReply::Ownership(ownership)) => Ok(ownership.current),
            other => Err(format!("{action:?} is answered with {other:?}")),
        }
    }

    fn close(&mut self, host: usize) -> Result<(), String> {
        self.servers[host].handle.take().map_or(Ok(()), |_| self.site.close(host))
    }

    fn own(&mut self, host: usize, claim: Option<OwnerClaim>) -> Result<Report, String> {
        let file = self.site.stage.file;
        let (mut acquisition, mut action) = Acquisition::begin(claim, false);
        loop {
            action = match action {
                Action::Ask(action) => acquisition.answered(self.ask(host, action)?),
                Action::Open => {
                    let opened =
                        self.site.call(host, |done| Call::Open { file, mode: LeaseMode::Write, done })?;
                    // As in a `Volume`, the new handle takes the place of one that it has.
                    if opened.is_ok() {
                        self.close(host)?;
                    }
                    acquisition.opened(opened.map(|opened| self.servers[host].handle = Some(opened.handle)))
                }
                Action::Close => self.close(host).map(|()| acquisition.closed())?,
                Action::Finish(Ok(Verdict::Owned(generation))) => {
                    let set =
                        |done| Call::Handover(HandoverCall::Set { file, yields: Yields::ToTarget, done });
                    return self.site.must(host, "set", set).map(|()| Report::Owned(generation));
                }
                Action::Finish(Ok(Verdict::Fenced)) => return Ok(Report::Fenced),
                Action::Finish(Err(_)) => return Ok(Report::Failed),
            };
        }
    }

    /// As `KeptVolume` does.
    fn perform(&mut self, host: usize, task: Task) -> Result<Report, String> {
        let file = self.site.stage.file;
        Ok(match task {
            Task::Resume => Report::Done,
            Task::Observe => Report::Found(self.generation(host, OwnerAction::Join)?),
            Task::Register { since, is_announced: false } => {
                self.ask(host, OwnerAction::StandBy(OwnerClaim::Successor(since))).map(|_| Report::Done)?
            }
            Task::Register { since, is_announced: true } => {
                let inherits = self.ask(host, OwnerAction::StandByAsTarget(since))?.is_ok()
                    && self.ask(host, OwnerAction::Inherit(since))?.is_ok();
                match inherits {
                    true => {
                        let current = self.generation(host, OwnerAction::Join)?;
                        self.own(host, Some(OwnerClaim::Owner(current)))?
                    }
                    false => Report::Done,
                }
            }
            Task::StandBy(since) => match self
                .site
                .call(host, |done| Call::Handover(HandoverCall::OpenAsTarget { file, since, done }))?
            {
                Ok(opened) => {
                    self.servers[host].handle = Some(opened.handle);
                    Report::Opened
                }
                Err(why) if why.status() == Some(Status::LeaseLost) => Report::Fenced,
                Err(_) => Report::Failed,
            },
            Task::Own(claim) => self.own(host, claim)?,
            Task::Check(_) => {
                match self.site.call(host, |done| Call::Handover(HandoverCall::IsOwned { file, done }))? {
                    Ok(true) => Report::Owned(self.generation(host, OwnerAction::Get)?),
                    Err(ClientError::LeaseLost { .. }) => Report::Fenced,
                    _ => Report::Done,
                }
            }
            Task::Advance(generation) => {
                match self.site.call(host, |done| Call::Handover(HandoverCall::IsOwned { file, done }))? {
                    Err(ClientError::LeaseLost { .. }) => Report::Fenced,
                    Ok(true) => match self.ask(host, OwnerAction::Confirm { advance: true })? {
                        Ok(MdsReply::Ownership(ownership)) => Report::Owned(ownership.current),
                        _ => Report::Failed,
                    },
                    _ => self.own(host, Some(OwnerClaim::Owner(generation))).map(|report| match report {
                        Report::Fenced => Report::Fenced,
                        _ => Report::Failed,
                    })?,
                }
            }
            Task::Offer => {
                self.generation(host, OwnerAction::Offer)?;
                self.close(host).map(|()| Report::Done)?
            }
            Task::Release => {
                self.close(host)?;
                self.generation(host, OwnerAction::Withdraw)?;
                self.site.stage.wait_ms(50).map(|()| Report::Done)?
            }
            other => return Err(format!("the simulator does not know {other:?}")),
        })
    }

    /// Tells the host's keeper of an event, and carries out all its tasks.
    fn tell(&mut self, host: usize, event: impl FnOnce(&mut Keeper)) -> Result<(), String> {
        event(&mut self.servers[host].keeper);
        for _ in 0..100 {
            let Some(task) = self.servers[host].keeper.begin_task() else { return Ok(()) };
            let report = self.perform(host, task)?;
            self.servers[host].keeper.end_task(report);
            self.site.stage.wait_ms(if report == Report::Failed { 200 } else { 0 })?;
        }
        Err(format!(
            "a guest with the ownership state {:?} gets no verdict",
            self.servers[host].keeper.ownership()
        ))
    }

    fn comes(&mut self, host: usize, ownership: OwnershipState) -> Result<(), String> {
        let activity = if self.tells_activity { Activity::Waits } else { Activity::Unknown };
        self.tell(host, |keeper| keeper.guest_came(ownership, activity))
    }

    /// Returns the guest if its requests may run.
    fn acts(&mut self, host: usize, knows: u64, activity: Activity) -> Result<Option<Guest>, String> {
        if self.tells_activity {
            self.tell(host, |keeper| keeper.guest_acts(activity))?;
        }
        let Server { keeper, handle } = &self.servers[host];
        Ok(handle.filter(|_| keeper.may_run()).map(|handle| Guest { host, knows, handle }))
    }

    /// The guest's queues stop. Returns what its memory then carries.
    fn stops(&mut self, host: usize, activity: Activity) -> Result<Option<ResumeToken>, String> {
        let token = self.servers[host].keeper.resume_token();
        self.acts(host, 0, activity).map(|_| token)
    }

    fn resumes(&mut self, guest: Guest) -> Result<Option<Guest>, String> {
        if self.tells_activity {
            self.tell(guest.host, Keeper::guest_resumes)?;
        }
        self.acts(guest.host, guest.knows, RUNS)
    }

    fn arrives(
        &mut self,
        host: usize,
        knows: u64,
        token: Option<ResumeToken>,
    ) -> Result<Option<Guest>, String> {
        if self.tells_activity {
            self.tell(host, |keeper| keeper.guest_arrives(token))?;
        }
        self.acts(host, knows, RUNS)
    }

    /// Before the saved guest is restored, it may go on itself, another guest may boot, or an administrator meddle.
    fn is_saved(&mut self, guest: Guest) -> Result<Option<Guest>, String> {
        let token = self.stops(guest.host, Activity::Waits)?;
        let later = match self.site.rng.below(4) {
            0 => self.resumes(guest)?,
            1 => Some(self.boot(1 - guest.host)?),
            _ => None,
        };
        if let Some(mut later) = later {
            self.site.works(&mut later)?;
            self.site.was_taken = true;
        }
        (0..2).try_for_each(|host| self.tell(host, Keeper::guest_ended))?;
        if self.site.rng.one_in(3) {
            self.site.is_unprotected()?;
        }
        let host = self.site.rng.below(2) as usize;
        self.comes(host, OwnershipState::New)?;
        self.arrives(host, guest.knows, token)
    }

    fn boot(&mut self, host: usize) -> Result<Guest, String> {
        (0..2).try_for_each(|host| self.tell(host, Keeper::guest_ended))?;
        self.comes(host, OwnershipState::New)?;
        self.site.is_protected("boots")?;
        self.site.was_taken = false;
        Ok(self
            .acts(host, self.site.changes, Activity::Runs { has_run: false })?
            .ok_or("a new guest is fenced")?)
    }

    /// The next server knows the guest's ownership state, and nothing else.
    fn replace_server(&mut self, host: usize, is_late: bool) -> Result<(), String> {
        if self.site.rng.one_in(2) {
            self.tell(host, Keeper::server_stops)?;
        }
        let stored =
            std::mem::take(&mut self.servers[host]).keeper.ownership().ok_or("the server has no guest")?;
        self.site.crash(host);
        if is_late {
            self.site.is_unprotected()?
        } else {
            self.site.stage.wait_ms(100)?
        }
        self.site.reboot(host)?;
        self.comes(host, stored)
    }

    fn server_restarts(&mut self, guest: Guest) -> Result<Option<Guest>, String> {
        let is_late = !self.site.rng.one_in(3);
        self.replace_server(guest.host, is_late)?;
        if !self.site.was_taken {
            self.site.is_protected("has not reconnected")?;
        }
        self.acts(guest.host, guest.knows, RUNS)
    }

    fn migrates(&mut self, source: Guest) -> Result<Option<Guest>, String> {
        let host = 1 - source.host;
        let is_announced = !self.tells_activity || self.site.rng.one_in(2);
        self.comes(host, if is_announced { OwnershipState::Incoming } else { OwnershipState::New })?;
        if self.site.rng.one_in(4) {
            self.replace_server(source.host, false)?;
        }
        let token = self.stops(source.host, Activity::Migrates { has_run: true })?;
        // A guest that arrives without it must get its disk too.
        let token = token.filter(|_| !self.site.rng.one_in(4));
        self.site.is_protected("migrates")?;
        match self.site.rng.below(3) {
            0 => {
                self.tell(host, Keeper::guest_ended)?;
                return self.resumes(source);
            }
            1 => {
                self.tell(source.host, Keeper::guest_ended)?;
                self.site.is_protected("has migrated, and is idle")?;
                self.tell(host, Keeper::tick)?;
                return self.arrives(host, source.knows, token);
            }
            _ => {}
        }
        let mut target =
            self.arrives(host, source.knows, token)?.ok_or("the target does not get the disk")?;
        self.site.works(&mut target)?;
        // The source is resumed by mistake.
        if let Some(mut source) = self.resumes(source)? {
            self.site.write(&mut source)?;
        }
        self.tell(source.host, Keeper::guest_ended).map(|()| Some(target))
    }
}

pub fn guests_keep_their_disks(seed: u64) -> Result<(), String> {
    let mut servers =
        Servers { site: Site::new(seed, false)?, servers: Default::default(), tells_activity: seed % 4 >= 2 };
    servers.site.stage.wait_ms(500)?; // The lease with which the disk was filled is released.
    let mut guest = servers.boot(0)?;
    for _ in 0..EVENTS {
        let event = servers.site.rng.below(3 + u64::from(servers.tells_activity));
        let mut next = match event {
            0 => servers.site.meets_trouble(&guest).map(|()| Some(guest))?,
            1 => servers.server_restarts(guest)?,
            2 => servers.migrates(guest)?,
            _ => servers.is_saved(guest)?,
        };
        let goes_on = next.as_mut().map_or(Ok(false), |next| servers.site.works(next))?;
        guest = match next.filter(|_| goes_on) {
            Some(next) => next,
            None => servers.site.fenced().and_then(|()| servers.boot(guest.host))?,
        };
        servers.tell(guest.host, Keeper::tick)?;
    }
    servers.site.finish(guest)
}
