//! The rules that raise conditions, and the words for their causes.

use crate::policy::{attributes, why_no_parity_tier, why_uncodable, why_unmet};
use crate::{Circumstance, ClockOwner, Code, Facts, TroubledGuest, TroubledGuests};
use base::plural;
use host::output::one_line;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;
use wire::drive::Drive;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, Health, HealthCondition, Program, WaitReason};
use wire::{CsId, MdsId};

/// One cause names at most so many servers, paths or chunks.
pub const MAX_NAMED: usize = 10;
/// By this time after an election all running chunk servers have found the master.
const FOUND_WITHIN_MS: u64 = 10_000;
/// The archive usually lags by a fifth of a second, and by a few during an election.
const MAX_ARCHIVE_LAG_MS: u64 = 5000;
/// A chunk server with less than one part in so many free counts as full.
const FULL_BELOW: u64 = 100;

/// The health of a cluster whose master does not answer.
pub fn without_master(why: String) -> Health {
    Health { status: "unknown".into(), conditions: vec![Code::NoMaster.raised(why)] }
}

/// The health of a cluster whose metadata servers answer, but refuse to tell this node.
pub fn access_denied(why: String) -> Health {
    Health { status: "unknown".into(), conditions: vec![Code::AccessDenied.raised(why)] }
}

/// Judges a cluster. `stat.status` is what the chunk servers' liveness alone gives.
pub fn judge(stat: &ClusterStat, facts: &Facts) -> Health {
    let mut rules = Rules { stat, facts, raised: Vec::new() };
    let knows_servers = stat.status != "unknown";
    rules.metadata_servers();
    if knows_servers {
        rules.raised.extend(crate::sites::conditions(stat, facts));
        rules.raised.extend(crate::quorum::condition(stat, facts));
        rules.chunk_servers();
        rules.paths();
        rules.identities();
        rules.chunks();
        rules.redundancy();
        rules.new_data();
    } else {
        rules.unknown();
    }
    rules.waiting_files();
    rules.archive();
    rules.upkeep();
    rules.snapshots();
    rules.clocks();
    let mut conditions = rules.raised;
    conditions.sort_by_key(|condition| std::cmp::Reverse(condition.severity));
    let status = match &conditions[..] {
        _ if !knows_servers => "unknown",
        _ if stat.status == "failure" => "failure",
        [] => "healthy",
        [only] if only.code == Code::HealthUnknown.name() => "unknown",
        _ => "degraded",
    };
    Health { status: status.into(), conditions }
}

struct Rules<'a> {
    stat: &'a ClusterStat,
    facts: &'a Facts,
    raised: Vec<HealthCondition>,
}

impl Rules<'_> {
    fn raise(&mut self, code: Code, cause: &str) {
        // Hosts and clients choose their own names.
        self.raised.push(code.raised(one_line(cause).into()));
    }

    /// Raises a condition if there is something to name.
    fn raise_for(&mut self, code: Code, lead: &str, names: Vec<String>) {
        if !names.is_empty() {
            self.raise(code, &format!("{lead}{}", listed(names)));
        }
    }

    fn mds(&self, id: MdsId) -> String {
        let info = self.stat.mds.iter().find(|m| m.mds == id);
        info.map_or_else(|| format!("MDS#{id}"), |m| format!("MDS#{id} ({})", m.addr))
    }

    fn cs(&self, id: CsId) -> String {
        self.stat.cs.iter().find(|cs| cs.cs == id).map_or_else(|| format!("CS#{id}"), name)
    }

    fn servers_that(&self, are_so: &dyn Fn(&CsInfo) -> bool) -> Vec<String> {
        self.stat.cs.iter().filter(|cs| are_so(cs)).map(name).collect()
    }

    fn servers_with_drives(&self, status: CsStatus) -> Vec<String> {
        let mut names = Vec::new();
        for cs in self.stat.cs.iter().filter(|cs| cs.status == status && self.facts.cut_at(cs.cs).is_none()) {
            let is_named = names.len() < MAX_NAMED;
            let drives = is_named.then(|| self.facts.drives.iter().find(|(of, _)| *of == cs.cs)).flatten();
            names.push(
                drives.map_or_else(|| name(cs), |(_, drives)| format!("{} in {}", name(cs), drives.data)),
            );
        }
        names
    }

    fn metadata_servers(&mut self) {
        let (all, facts) = (&self.stat.mds, self.facts);
        // A witness exists to be the one that the sites can spare.
        let lacks_only_witnesses = all.iter().all(|m| m.available || facts.witnesses.contains(&m.mds));
        let down = all.iter().filter(|m| facts.is_down(m)).map(|m| self.mds(m.mds)).collect();
        let (down, witnesses) = if lacks_only_witnesses { (Vec::new(), down) } else { (down, Vec::new()) };
        let lead =
            "guests go on, but all would stop if a site or the link between the sites failed now; down: ";
        self.raise_for(Code::WitnessDown, lead, witnesses);
        let up = all.iter().filter(|m| m.available).count();
        self.raise_for(
            Code::MdsDown,
            &format!("{up} of {} metadata servers are up; down: ", all.len()),
            down,
        );
        let stalled = facts.stalled_mds.iter().map(|id| self.mds(*id)).collect();
        self.raise_for(Code::MdsStalled, "the process runs, but the disk with its journal hangs: ", stalled);
        let voters = all.iter().filter(|m| m.voter).count();
        let voting = all.iter().filter(|m| m.voter && m.available).count();
        // The administrator has accepted the risk of a maintenance.
        let is_missed =
            all.iter().any(|m| m.voter && !m.available && !facts.mds_in_maintenance.contains(&m.mds));
        if is_missed && !lacks_only_witnesses && voting <= voters / 2 + 1 {
            self.raise(Code::QuorumAtRisk, "if one more metadata server fails, the cluster stops");
            if all.iter().all(|m| m.available || facts.cut_mds.contains(&m.mds)) {
                self.raised.last_mut().expect("it was just raised").remedy =
                    "repair the link that MASTER_PATH_BROKEN names, before any other work".into();
            }
        }
        if let Some(cause) = crate::master_paths::cause(self.stat, facts) {
            self.raise(Code::MasterPathBroken, &cause);
        }
        let lagging = facts.lagging_mds.iter().map(|id| self.mds(*id)).collect();
        self.raise_for(Code::MdsLagging, "far behind the master's log: ", lagging);
        let full = facts.full_mds.iter().map(|id| self.mds(*id)).collect();
        self.raise_for(Code::MdsDiskFull, "snapshots can't be written, and the journal fills up: ", full);
        if facts.refuses_metadata {
            let cause = "the disks of the metadata servers are full: no file can be created, or grow";
            self.raise(Code::MetadataFull, cause);
        }
        if facts.is_old_copy {
            let cause = "the metadata is older than the data: no chunk is allocated, repaired or deleted";
            self.raise(Code::MetadataOutdated, cause);
        }
        if let Some(cause) = &facts.unchecked_log {
            self.raise(Code::MetadataUnchecked, cause);
        }
        if facts.recovery_waits {
            self.raise(
                Code::RecoveryWaiting,
                "the metadata was recovered, and not all chunks were found yet",
            );
        }
        let cut = |(from, to): &(MdsId, MdsId)| format!("{} can't reach {}", self.mds(*from), self.mds(*to));
        self.raise_for(Code::MdsPathBroken, "", facts.mds_paths.iter().map(cut).collect());
    }

    fn unknown(&mut self) {
        let mut made = self.stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped).peekable();
        let has_waited = self.stat.epoch_uptime_ms > FOUND_WITHIN_MS;
        if made.peek().is_none()
            || made.all(|cs| has_waited && cs.status != CsStatus::Active && cs.replicas == 0)
        {
            self.raise(Code::NoChunkServers, "the cluster has no chunk server: it can't store data");
        } else {
            self.raise(Code::HealthUnknown, "not all chunk servers have reported to the master yet");
        }
    }

    fn chunk_servers(&mut self) {
        let facts = self.facts;
        self.raise_for(Code::CsOffline, "offline: ", self.servers_with_drives(CsStatus::Offline));
        self.raise_for(Code::CsInactive, "inactive: ", self.servers_with_drives(CsStatus::Inactive));
        self.failing_drives();
        if self.stat.status == "failure" {
            let cause = "more hosts are offline than mds.wd.max_offline_cs_hosts allows: only chunks below their \
                         minimum are rebuilt";
            self.raise(Code::RebuildPaused, cause);
        }
        self.avoided_servers();
        let is_full =
            |cs: &CsInfo| cs.status == CsStatus::Active && cs.free_bytes < cs.total_bytes / FULL_BELOW;
        let lead = "less than 1% is free, so writes to existing chunks may fail on ";
        self.raise_for(Code::CsFull, lead, self.servers_that(&is_full));
        let late = |(cs, age): &(CsId, Duration)| format!("{} {} ago", self.cs(*cs), hours(*age));
        let late = facts.late_scrubs.iter().map(late).collect();
        self.raise_for(Code::ScrubOverdue, "the last scrub began more than two periods ago: ", late);
    }

    fn failing_drives(&mut self) {
        let mut causes = Vec::new();
        let mut commands = Vec::new();
        let mut ssds = HashSet::new();
        for (cs, drives) in &self.facts.drives {
            let is_failing = |drive: &&Drive| !drive.warnings().is_empty();
            let describe =
                |drive: &Drive| format!("{} in {drive}: {}", self.cs(*cs), drive.warnings().join(", "));
            let host =
                || self.stat.cs.iter().find(|info| info.cs == *cs).map_or("its host", |info| &info.host);
            if is_failing(&&drives.data) {
                causes.push(describe(&drives.data));
                commands.push(format!("'pstorage replace-disk {cs} DEVICE' on {}", host()));
            }
            if let Some(ssd) = drives.journal.as_ref().filter(is_failing) {
                causes.push(format!("the journal of {}", describe(ssd)));
                // One command moves all journals of an SSD.
                if ssds.insert((host(), ssd.hardware())) {
                    commands.push(format!("'pstorage replace-ssd {cs} DEVICE' on {}", host()));
                }
            }
        }
        if !causes.is_empty() {
            let cause = format!("SMART warns of {}", listed(causes));
            let remedy = format!("replace these drives while they still work: {}", listed(commands));
            self.raised.push(HealthCondition {
                remedy: one_line(&remedy).into(),
                ..Code::DriveFailing.raised(one_line(&cause).into())
            });
        }
    }

    fn avoided_servers(&mut self) {
        let mut slow = Vec::new();
        let mut stalled = Vec::new();
        let has_lost = |cs: &&CsId| self.facts.sites.as_ref().is_some_and(|sites| sites.has_lost(**cs));
        for &cs in self.facts.slow.iter().filter(|cs| !has_lost(cs)) {
            let Some((_, cause)) = self.facts.causes.iter().find(|(of, _)| *of == cs) else {
                slow.push(self.cs(cs));
                continue;
            };
            let place = if cause.is_of_disk() {
                self.facts.drives.iter().find(|(of, _)| *of == cs).map(|(_, drives)| {
                    let journal =
                        drives.journal.as_ref().map(|drive| format!(" with its journal in {drive}"));
                    format!(" in {}{}", drives.data, journal.unwrap_or_default())
                })
            } else {
                let info = self.stat.cs.iter().find(|info| info.cs == cs);
                info.and_then(|info| info.shard_addrs.first()).map(|addr| format!(" at {}", addr.ip()))
            };
            let list = if cause.is_slowness() { &mut slow } else { &mut stalled };
            list.push(format!("{}{}: {cause}", self.cs(cs), place.unwrap_or_default()));
        }
        self.raise_for(Code::CsSlow, "much slower than the others, and avoided: ", slow);
        self.raise_for(Code::CsStalled, "requests make no progress on ", stalled);
    }

    fn paths(&mut self) {
        let (stat, facts) = (self.stat, self.facts);
        // Only those that are named are looked up: a broken switch may cut thousands of paths.
        let mut of_servers = vec![String::new(); facts.cs_paths.len()];
        for (text, link) in of_servers.iter_mut().zip(&facts.cs_paths).take(MAX_NAMED) {
            *text = link.fault.describe(&self.cs(link.from), &self.cs(link.to));
        }
        self.raise_for(Code::CsPathBroken, &crate::network::common_rooms(stat, facts), of_servers);
        let mut of_clients = vec![String::new(); facts.client_paths.len()];
        for (text, (client, to)) in of_clients.iter_mut().zip(&facts.client_paths).take(MAX_NAMED) {
            let info = stat.clients.iter().find(|info| info.client == *client);
            let place = info.map_or_else(String::new, |c| format!(" ({}:{})", c.host, c.mount_point));
            *text = format!("client {client}{place} can't reach {}", self.cs(*to));
        }
        self.raise_for(Code::ClientPathBroken, "", of_clients);
        let mut losses = vec![String::new(); facts.packet_losses.len()];
        for (text, loss) in losses.iter_mut().zip(&facts.packet_losses).take(MAX_NAMED) {
            *text = loss.describe(|ip| self.host_at(ip));
        }
        self.raise_for(Code::PacketsLost, "", losses);
    }

    /// A host without a chunk server is known by its address alone.
    fn host_at(&self, ip: IpAddr) -> String {
        let is_there = |cs: &&CsInfo| {
            cs.shard_addrs.iter().any(|addr| addr.ip() == ip)
                || self.facts.placed(cs.cs).is_some_and(|placed| placed.source == Some(ip))
        };
        self.stat.cs.iter().find(is_there).map_or_else(|| ip.to_string(), |cs| format!("{} ({ip})", cs.host))
    }

    /// The servers of one host have one host name, and reach the master from one address.
    fn identities(&mut self) {
        let mut first: HashMap<[u8; 16], (&CsInfo, Option<IpAddr>)> = HashMap::new();
        let mut pairs = Vec::new();
        for cs in self.stat.cs.iter().filter(|cs| cs.status == CsStatus::Active) {
            let Some(placed) = self.facts.placed(cs.cs) else { continue };
            let source = placed.source.filter(|ip| !ip.is_loopback());
            let (other, other_source) = *first.entry(placed.host_id).or_insert((cs, source));
            match source.zip(other_source) {
                _ if cs.host != other.host => pairs.push(format!("{} and {}", name(other), name(cs))),
                Some((ip, other_ip)) if ip != other_ip && ip.is_ipv4() == other_ip.is_ipv4() => {
                    pairs.push(format!("{} at {other_ip} and {} at {ip}", name(other), name(cs)));
                }
                _ => {}
            }
        }
        let lead = "different hosts have the same host_id, and count as one failure domain: ";
        self.raise_for(Code::HostIdShared, lead, pairs);
    }

    fn chunks(&mut self) {
        let (c, facts) = (&self.stat.chunks, self.facts);
        let lacking = facts.chunks_lacking_fragments;
        if lacking > 0 {
            let (chunks, files) =
                (plural(lacking, "coded chunk"), some_files(&facts.files_lacking_fragments));
            let cause = format!("too few fragments are up and whole to read all of {chunks}, in {files}");
            self.raise(Code::FragmentsLost, &cause);
        }
        if facts.underprotected_chunks > 0 {
            let (chunks, files) =
                (plural(facts.underprotected_chunks, "chunk"), some_files(&facts.underprotected_files));
            let cause =
                format!("{chunks} would survive fewer failures than the attributes ask for, in {files}");
            self.raise(Code::ChunksUnderprotected, &cause);
        }
        let offline = match lacking {
            0 => "offline: no current replica is up, so reads and writes wait",
            _ => "offline: no current replica is up, or too few fragments are",
        };
        for (code, count, what) in [
            (Code::ChunksOffline, c.offline, offline),
            (
                Code::ChunksBlocked,
                c.blocked,
                "blocked: fewer replicas than the minimum are up, so writes wait",
            ),
            (Code::ChunksLossy, c.lossy, "lossy: some blocks were lost on all replicas"),
            (Code::FailureDomainShared, facts.sharing_chunks, "with several replicas in one failure domain"),
            (
                Code::ChunksMisplaced,
                c.misplaced.saturating_sub(facts.sharing_chunks),
                "misplaced: not where their attributes want them",
            ),
        ] {
            if count > 0 {
                self.raise(code, &format!("{count} of {} {what}", plural(c.total, "chunk")));
            }
        }
        let states = [(c.urgent, "urgent"), (c.degraded, "degraded"), (c.standby, "standby")];
        let states = states.iter().filter(|(n, _)| *n > 0).map(|(n, state)| format!("{n} {state}"));
        self.raise_for(Code::ChunksDegraded, &format!("of {}: ", plural(c.total, "chunk")), states.collect());
        let loops =
            facts.repair_loops.iter().map(|(chunk, cs, n)| format!("chunk {chunk} to CS#{cs} {n} times"));
        self.raise_for(Code::RepairLoop, "repair keeps copying the same chunks: ", loops.collect());
        if facts.is_counting {
            self.raise(
                Code::HealthUnknown,
                "the master has not counted all chunks since the last change yet",
            );
        }
    }

    fn redundancy(&mut self) {
        if self.stat.default_policy.normal == 1 && self.facts.has_unchosen_replicas {
            let cause = "files have one replica, so the loss of a disk loses data";
            let mut condition = Code::OneReplica.raised(cause.into());
            if self.facts.follows_hosts {
                condition.remedy = "add chunk servers on more hosts, and the replicas follow; on one host run 'pstorage \
                                    set-attr -R / replicas=2 failure-domain=disk', or set replicas=1 to keep one"
                    .into();
            }
            self.raised.push(condition);
        }
        let lowered =
            self.facts.unconfirmed_replicas.iter().map(|(path, change)| format!("{path} ({change})"));
        self.raise_for(Code::RedundancyLowered, "nobody has confirmed the change of ", lowered.collect());
        if self.facts.ignores_domains {
            let cause = "a write may be stored in one failure domain only, if the others are full or down";
            self.raise(Code::DomainsNotStrict, cause);
        }
    }

    fn new_data(&mut self) {
        let (stat, facts) = (self.stat, self.facts);
        if stat.fs.total_bytes > 0 && stat.fs.available_bytes == 0 {
            let drained = stat.cs.iter().find(|cs| cs.draining && cs.status == CsStatus::Active);
            let undo = drained.map_or(String::new(), |CsInfo { cs, .. }| {
                format!(". CS#{cs} is being removed: 'pstorage rm-cs --cancel {cs}' gives its space back")
            });
            let cause =
                format!("no space is allocatable: new data gets too few replicas, or is refused{undo}");
            self.raise(Code::NoSpace, &cause);
        }
        if let Some(loss) = crate::headroom::unfit_loss(stat, facts) {
            self.raise(Code::NoRoomForRebuild, &loss.to_string());
        }
        if let Some(cause) = facts.write_reserve.and_then(|reserve| reserve.shortage()) {
            self.raise(Code::NoRoomForWrites, &cause);
        }
        let may_accept = |cs: &&CsInfo| cs.status == CsStatus::Active && !cs.draining && cs.free_bytes > 0;
        let accepting = facts.accepting.unwrap_or_else(|| stat.cs.iter().filter(may_accept).count());
        let root = (facts.root_policy(stat), "/".to_string());
        let others = facts.policies.iter().filter(|(policy, _)| *policy != root.0);
        let (mut unmet, mut refused) = (Vec::new(), Vec::new());
        for (policy, path) in std::iter::once(&root).chain(others) {
            unmet.extend(why_unmet(policy, &stat.cs, facts).map(|why| format!("{path} has {why}")));
            if accepting < usize::from(policy.minimum) {
                refused.push(format!("{path} ({})", attributes(policy)));
            } else if facts.without_domains.contains(policy) {
                refused.push(format!("the failure domains of {path} ({})", attributes(policy)));
            }
        }
        self.raise_for(Code::PolicyUnsatisfiable, "", unmet);
        let uncodable = facts.encodings.iter().filter_map(|(encoding, policy, path)| {
            Some(format!("{path}: {}", why_uncodable(*encoding, policy, &stat.cs, facts)?))
        });
        let without_tier = facts
            .parity_tiers
            .iter()
            .filter_map(|(tier, path)| Some(format!("{path}: {}", why_no_parity_tier(*tier, &stat.cs)?)));
        self.raise_for(Code::EncodingUnsatisfiable, "", uncodable.chain(without_tier).collect());
        let lead = format!("{} can take new chunks, too few for ", plural(accepting, "chunk server"));
        self.raise_for(Code::NewDataRefused, &lead, refused);
    }

    fn waiting_files(&mut self) {
        let (stat, facts) = (self.stat, self.facts);
        let mut files = vec![String::new(); facts.waiting.len()];
        for ((text, (client, waiting)), path) in
            files.iter_mut().zip(&facts.waiting).zip(&facts.waiting_paths)
        {
            let info = stat.clients.iter().find(|info| info.client == *client);
            let place =
                info.map_or_else(|| format!("client {client}"), |c| format!("{}:{}", c.host, c.mount_point));
            let reason = match waiting.reason {
                WaitReason::TooFewServers => "too few chunk servers for a new chunk".into(),
                WaitReason::NoSpace => "no space".into(),
                WaitReason::Quota => "its quota is full".into(),
                WaitReason::Replicas(chunk) => format!("too few replicas of chunk {chunk} answer"),
                WaitReason::Metadata => "no lease or chunk map yet".into(),
            };
            *text = format!("{path} on {place} for {} s ({reason})", waiting.waited_s);
        }
        self.raise_for(Code::IoWaiting, "requests wait: ", files);
        let are_up = stat.cs.iter().all(|cs| matches!(cs.status, CsStatus::Active | CsStatus::Dropped));
        let await_answers =
            facts.waiting.iter().all(|(_, file)| matches!(file.reason, WaitReason::Replicas(_)));
        if let Some(raised) = self.raised.last_mut().filter(|raised| raised.code == Code::IoWaiting.name())
            && are_up
            && await_answers
        {
            raised.remedy = "all chunk servers are up: follow the other conditions, or else look for an overloaded link or \
                             disk among the chunk's servers ('explain CHUNK', 'top')"
                .into();
        }
    }

    fn snapshots(&mut self) {
        let late = self
            .facts
            .late_schedules
            .map(|(due, waited)| format!("{due} due, the first for {} s", waited.as_secs()));
        self.raise_for(Code::SchedulesLate, "the scheduled snapshots are late: ", late.into_iter().collect());
        let failed =
            self.facts.failed_snapshots.iter().map(|(path, why)| {
                why.as_ref().map_or_else(|| path.clone(), |why| format!("{path} ({why})"))
            });
        self.raise_for(Code::SnapshotFailed, "the last scheduled snapshot has failed: ", failed.collect());
    }

    fn clocks(&mut self) {
        let skewed = |&(owner, ahead_ms): &(ClockOwner, i64)| {
            let server = match owner {
                ClockOwner::Mds(id) => self.mds(id),
                ClockOwner::Cs(id) => self.cs(id),
            };
            let time = rounded(Duration::from_millis(ahead_ms.unsigned_abs()));
            format!("{server} is {time} {}", if ahead_ms > 0 { "ahead" } else { "behind" })
        };
        let skewed: Vec<String> = self.facts.skewed_clocks.iter().map(skewed).collect();
        match self.facts.clock_step_ms.filter(|_| skewed.is_empty()) {
            Some(step_ms) => {
                let step = rounded(Duration::from_millis(step_ms));
                let cause = format!(
                    "the master's clock was set forward by {step}, or the cluster was stopped for so long: nothing expires by that"
                );
                self.raise(Code::ClockSkew, &cause);
            }
            None => {
                self.raise_for(Code::ClockSkew, "clocks differ from those of the other servers: ", skewed)
            }
        }
    }

    fn archive(&mut self) {
        let Some(archive) = self.facts.archive.as_ref().filter(|archive| archive.wanted_copies > 0) else {
            return;
        };
        let mut causes = Vec::new();
        if archive.lag_ms > MAX_ARCHIVE_LAG_MS {
            causes.push(format!("lags by {}", plural(archive.lag_ms / 1000, "second")));
            if archive.held_deletions > 0 {
                causes.push(format!(
                    "holds back the deletion of {}",
                    plural(archive.held_deletions, "replica")
                ));
            }
        }
        let failing: Vec<&CsId> = archive.failing.iter().filter(|cs| !archive.holders.contains(cs)).collect();
        if !failing.is_empty() && archive.holders.len() < archive.wanted_copies as usize {
            causes.push(format!("has {} of {} copies", archive.holders.len(), archive.wanted_copies));
        }
        if !causes.is_empty() && !failing.is_empty() {
            causes.push(format!(
                "can't be stored on {}",
                listed(failing.iter().map(|cs| self.cs(**cs)).collect())
            ));
        }
        if !causes.is_empty() {
            self.raise(Code::ArchiveLagging, &format!("the metadata archive {}", causes.join(", and ")));
        }
    }

    fn upkeep(&mut self) {
        let (license, facts) = (&self.stat.license, self.facts);
        match license.split(' ').next() {
            Some("GRACED") => self.raise(Code::LicenseGrace, &format!("the license is {license}")),
            Some("EXPIRED" | "EXCEEDED") => {
                self.raise(Code::LicenseInvalid, &format!("new data is refused: the license is {license}"));
            }
            _ => {}
        }
        if facts.marked_files > 0 {
            let (count, files) = (plural(facts.marked_files, "file"), some_files(&facts.marked_paths));
            self.raise(Code::FilesMarked, &format!("the contents of {count} are in doubt: {files}"));
        }
        if let Some(backup) = facts.backup.filter(|b| !b.max_age.is_zero() && b.age > b.max_age) {
            let cause = match backup.exists {
                true => format!("the last backup of the metadata is {} old", hours(backup.age)),
                false => "the metadata has never been backed up".into(),
            };
            self.raise(Code::BackupOverdue, &cause);
        }
        if !facts.overdue_backups.is_empty() {
            let late = |(path, age): &(String, Option<Duration>)| match age {
                Some(age) => format!("{path} ({} ago)", rounded(*age)),
                None => format!("{path} (never)"),
            };
            let cause = format!(
                "the last backup is too old: {}",
                listed(facts.overdue_backups.iter().map(late).collect())
            );
            self.raise(Code::DataBackupOverdue, &cause);
        }
        for (code, paths, cause, unit) in [
            (Code::DataBackupDamaged, &facts.damaged_backups, "objects are damaged or missing", "backup"),
            (
                Code::DataBackupIncomplete,
                &facts.incomplete_backups,
                "the last backup has left files out",
                "file",
            ),
        ] {
            if !paths.is_empty() {
                let counted = |(path, count): &(String, u64)| format!("{path} ({})", plural(*count, unit));
                self.raise(code, &format!("{cause}: {}", listed(paths.iter().map(counted).collect())));
            }
        }
        let side = |(path, is_older): &(String, bool)| match is_older {
            true => format!("{path} (the older side, which opens nothing new for writing)"),
            false => format!("{path} (the newer side)"),
        };
        let sides = facts.mirror_conflicts.iter().map(side).collect();
        self.raise_for(Code::MirrorConflict, "both sides of a mirror are promoted: ", sides);
        if !facts.late_mirrors.is_empty() {
            let late = |(path, lag): &(String, Duration)| format!("{path} by {}", rounded(*lag));
            let cause = format!("the mirror lags: {}", listed(facts.late_mirrors.iter().map(late).collect()));
            self.raise(Code::MirrorLagging, &cause);
        }
        let idle = |(path, idle): &(String, Duration)| format!("{path} (idle for {})", rounded(*idle));
        let copies = facts.abandoned_copies.iter().map(idle).collect();
        self.raise_for(Code::CopyAbandoned, "unfinished imports or restores take space: ", copies);
        let mut releases: Vec<(&str, Vec<&Program>)> = Vec::new();
        for program in facts.versions.iter().flat_map(|versions| &versions.programs) {
            let Some(release) = &program.release else { continue };
            match releases.iter_mut().find(|(version, _)| *version == release.version) {
                Some((_, programs)) => programs.push(program),
                None => releases.push((&release.version, vec![program])),
            }
        }
        if releases.len() > 1 {
            let of = |(version, programs): &(&str, Vec<&Program>)| match programs.len() - 1 {
                0 => format!("{version} ({})", programs[0].name()),
                more => format!("{version} ({} and {more} more)", programs[0].name()),
            };
            self.raise_for(Code::MixedVersions, "several versions run: ", releases.iter().map(of).collect());
        }
        self.hosts();
    }

    fn hosts(&mut self) {
        let facts = self.facts;
        let unserved =
            facts.unserved.iter().map(|(path, by)| format!("{path} ({} on {})", by.program, by.host));
        self.raise_for(Code::DiskNotServed, "started, but not served: ", unserved.collect());
        let tokens = facts.unrestricted_tokens.clone();
        self.raise_for(
            Code::TokenUnrestricted,
            "these tokens both admit hosts and open the HTTP API: ",
            tokens,
        );
        self.raise_for(Code::TargetOpen, "iSCSI targets admit everybody: ", facts.open_targets.clone());
        self.raise_for(Code::HostFenced, "fenced: ", facts.fenced_hosts.clone());
        let quarantined = facts.quarantined.iter().map(|(path, host)| format!("{path} on {host}"));
        self.raise_for(
            Code::DiskQuarantined,
            "not served, as they crashed their daemon twice: ",
            quarantined.collect(),
        );
        self.raise_for(Code::GuestWithoutDisk, "guests have lost their disks: ", guests(&facts.lost_guests));
        self.raise_for(Code::GuestWaiting, "guests wait for their disks: ", guests(&facts.waiting_guests));
        let in_maintenance = |(at, host): (usize, &String)| {
            let services = facts.services_in_maintenance.get(at).into_iter().flatten();
            let busy = services.filter(|service| service.files_in_use > 0);
            let busy: Vec<String> =
                busy.map(|s| format!("{} of {}", plural(s.files_in_use, "file"), s.program)).collect();
            if busy.is_empty() {
                host.clone()
            } else {
                format!("{host} (still in use there: {})", listed(busy))
            }
        };
        let hosts = facts.maintenance.iter().enumerate().map(in_maintenance).collect();
        self.raise_for(Code::HostInMaintenance, "in maintenance: ", hosts);
    }
}

/// Those beyond the named ones are only counted.
fn guests(guests: &TroubledGuests) -> Vec<String> {
    let describe = |TroubledGuest { path, host, circumstance }: &TroubledGuest| match circumstance {
        None => format!("{path} on {host}"),
        Some(Circumstance::HostFenced) => format!("{path} on {host} (fenced)"),
        Some(Circumstance::HostSilent) => format!("{path} on {host} (fenced and silent)"),
        Some(Circumstance::WrittenOn(writer)) => format!("{path} on {host} (written on {writer})"),
    };
    let mut names: Vec<String> = guests.named.iter().map(describe).collect();
    names.resize(guests.count, String::new());
    names
}

fn name(cs: &CsInfo) -> String {
    format!("CS#{} ({})", cs.cs, cs.host)
}

pub(crate) fn rounded(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => plural(seconds, "second"),
        seconds @ ..7200 => plural(seconds / 60, "minute"),
        _ => hours(time),
    }
}

fn hours(time: Duration) -> String {
    plural(time.as_secs() / 3600, "hour")
}

/// The master knows only the first files of a condition, so it can't count the others.
fn some_files(paths: &[String]) -> String {
    let (named, more) = paths.split_at(paths.len().min(MAX_NAMED));
    listed(named.to_vec()) + if more.is_empty() { "" } else { " and more" }
}

pub(crate) fn listed(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(MAX_NAMED);
    names.truncate(MAX_NAMED);
    // The parts of a list of sentences may have commas of their own.
    let between = if names.iter().any(|name| name.contains(',')) { "; " } else { ", " };
    names.join(between) + &if more > 0 { format!(" and {more} more") } else { String::new() }
}

#[cfg(test)]
pub(crate) mod tests;
