//! Collects the facts on which the cluster's health is judged. The work grows with the number of servers, clients,
//! mirrors and marks, not with that of chunks or files.

use super::Report;
use super::counting::{Affected, Counts};
use crate::master::chunks::placement::{Claim, CsView};
use crate::master::clients::hosts::mds_nodes;
use crate::master::clients::hosts::services::Services;
use crate::master::cluster::upgrade;
use crate::state::{Site, config, queries};
use health::{Backup, ClockOwner, Facts, Placed, Room};
use std::time::Duration;
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::drive::ServerDrives;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, Export, FailureDomain, Health, Overview};
use wire::{CsId, FileId, MdsId, NodeId};

/// Until then, whoever has interrupted an import or a restore probably knows of it.
const COPY_ABANDONED_AFTER: Duration = Duration::from_secs(86_400);
/// A token that expires within this time is not worth replacing.
const SHORT_TOKEN_MS: u64 = 86_400_000;

impl Report<'_, '_> {
    /// `shows_paths`: the requester may learn names of files.
    pub fn health(&self, shows_paths: bool) -> Health {
        let counts = self.kept_counts();
        self.judge(&self.raw_stat(false, counts), counts, shows_paths)
    }

    pub(super) fn judge(&self, stat: &ClusterStat, counts: Counts, shows_paths: bool) -> Health {
        health::judge(stat, &self.facts(stat, counts, shows_paths))
    }

    pub fn overview(&self, shows_paths: bool) -> Overview {
        let counts = self.kept_counts();
        let stat = self.raw_stat(false, counts);
        let facts = self.facts(&stat, counts, shows_paths);
        health::overview(&stat, &facts, health::judge(&stat, &facts))
    }

    fn facts(&self, stat: &ClusterStat, counts: Counts, shows_paths: bool) -> Facts {
        let (cx, servers, watch) = (self.cx, self.servers, self.watch);
        let (registry, now) = (servers.registry, servers.now);
        let views = servers.views();
        let maintenance = cx.state.cluster().maintenance();
        let placed = |view: &CsView| {
            let source = registry.conns_of(view.cs).first().and_then(|conn| cx.net.addr_of(*conn));
            Placed { cs: view.cs, host_id: view.host_id, source: source.map(|addr| addr.ip()) }
        };
        let room = |view: &CsView| Room {
            for_repair: view.room_for(Claim::Repair),
            for_duplicates: view.room_for(Claim::Duplicate),
        };
        let accepts = |view: &&CsView| servers.fitness(view.cs).takes_new_chunks() && view.room_bytes() > 0;
        let clients = stat.clients.iter().map(|info| info.client);
        let waiting = watch.waits.all();
        // Finding a path takes long in large directories.
        let named = waiting.iter().take(health::MAX_NAMED);
        let names = |affected: Affected| affected.files().map(|file| self.name(file, shows_paths)).collect();
        let marked = queries::marked_files(cx.state).take(health::MAX_NAMED + 1);
        let services = Services::new(self.sessions, cx.state);
        // The reason may name a file.
        let failed_snapshots =
            self.schedules.failures().map(|(file, why)| (file, shows_paths.then(|| why.into())));
        let encodings = self.encodings(shows_paths);
        let abandoned_copies = queries::interrupted_copies(cx.state, cx.wall_ms())
            .filter(|(_, idle)| *idle >= COPY_ABANDONED_AFTER);
        let policies = watch.policies.in_use(cx.state, shows_paths);
        let accepting: Vec<CsId> = views.values().filter(accepts).map(|view| view.cs).collect();
        let in_use = policies.iter().map(|(policy, _)| *policy).chain([cx.state.namespace().root_policy()]);
        Facts {
            without_domains: in_use.filter(|policy| servers.lack_domains(policy, &accepting)).collect(),
            ignores_domains: cx.state.cluster().config_number(config::STRICT_DOMAINS) == 0,
            has_unchosen_replicas: !cx.state.namespace().has_chosen_replicas(),
            unconfirmed_replicas: self.unconfirmed_replicas(shows_paths),
            follows_hosts: cx.state.namespace().root_follows_hosts(),
            waiting_paths: named.map(|(_, waiting)| self.name(waiting.file, shows_paths)).collect(),
            waiting,
            is_counting: self.is_counting(),
            stalled_mds: self.quorum.stalled(cx),
            cut_mds: watch.master_paths.cut_mds(cx),
            cut_cs: watch.master_paths.cut_cs(servers),
            relayed_hosts: watch.master_paths.relayed_hosts(cx),
            lagging_mds: self.quorum.lagging(cx),
            full_mds: self.quorum.full(cx),
            refuses_metadata: self.quorum.disks_are_full(cx),
            is_old_copy: !registry.phase(cx).may_change_chunks(),
            unchecked_log: self.log_check.overdue(),
            mds_paths: watch.paths.between_mds(cx),
            cs_paths: watch.paths.between_cs(servers),
            client_paths: watch.paths.of_clients(servers),
            packet_losses: watch.losses.found(now),
            hosts: views.values().map(placed).collect(),
            slow: views.keys().copied().filter(|cs| servers.fitness(*cs).is_excluded()).collect(),
            causes: views.keys().filter_map(|cs| Some((*cs, registry.exclusions.cause(*cs)?))).collect(),
            drives: self.notable_drives(stat),
            late_scrubs: watch.late_scrubs(now),
            accepting: Some(accepting.len()),
            rooms: views.values().map(|view| (view.cs, room(view))).collect(),
            policies,
            per_domain: cx.state.namespace().root_policy().per_domain,
            sites: self.two_sites(),
            witnesses: stat
                .mds
                .iter()
                .map(|info| info.mds)
                .filter(|id| cx.state.cluster().is_witness(*id))
                .collect(),
            mds_places: crate::master::sites::mds_places(cx.state),
            checks_quorum_layout: cx.state.level().has(wire::level::Feature::QuorumLayoutWarning),
            sharing_chunks: counts.sharing,
            repair_loops: watch.loops.found(),
            backup: self.backup(),
            archive: (self.archive.has_had_servers(now) && registry.phase(cx).may_change_chunks())
                .then(|| self.archive.stat(cx.state, now)),
            late_mirrors: self.late_mirrors(shows_paths),
            mirror_conflicts: self.with_paths(
                shows_paths,
                queries::mirror_conflicts(cx.state)
                    .map(|(directory, side)| (directory, side == wire::mds_api::MirrorConflict::Older)),
            ),
            abandoned_copies: self.with_paths(shows_paths, abandoned_copies),
            overdue_backups: self.overdue_backups(shows_paths),
            damaged_backups: self.with_paths(shows_paths, super::backups::damaged(self.cx.state)),
            incomplete_backups: self.with_paths(shows_paths, super::backups::incomplete(self.cx.state)),
            skewed_clocks: cx.clocks.skewed(ClockOwner::Mds(cx.me)),
            clock_step_ms: self.clock_jump_ms(),
            recovery_waits: cx.state.recovery().is_some_and(|open| {
                !open.is_serving
                    || open.waiting_chunks > 0
                    || cx.state.chunks().coded().chunks_without_base().next().is_some()
            }),
            marked_files: queries::marked_files(cx.state).count() as u64,
            marked_paths: marked.map(|file| self.name(file, shows_paths)).collect(),
            chunks_lacking_fragments: counts.lacking_fragments.chunks,
            files_lacking_fragments: names(counts.lacking_fragments),
            underprotected_chunks: counts.underprotected.chunks,
            underprotected_files: names(counts.underprotected),
            write_reserve: self.write_reserve(&encodings, &views),
            encodings,
            parity_tiers: self.parity_tiers(shows_paths),
            versions: Some(upgrade::versions(registry, self.sessions, cx)),
            quarantined: self.quarantined(shows_paths),
            lost_guests: self.lost_guests(shows_paths),
            waiting_guests: self.waiting_guests(shows_paths),
            unserved: self.unserved(&services, shows_paths),
            unrestricted_tokens: queries::tokens_without_purpose(cx.state, cx.wall_ms() + SHORT_TOKEN_MS)
                .map(|id| id.to_string())
                .collect(),
            open_targets: self.open_targets(shows_paths),
            fenced_hosts: cx.state.leases().fences().iter().map(|(host, _)| host.clone()).collect(),
            maintenance: maintenance.iter().map(|m| m.host.clone()).collect(),
            services_in_maintenance: maintenance
                .iter()
                .map(|host| services.on(host, false, servers, cx))
                .collect(),
            mds_in_maintenance: maintenance.iter().flat_map(|m| m.mds.iter().copied()).collect(),
            cs_in_maintenance: maintenance.iter().flat_map(|m| m.cs.iter().copied()).collect(),
            unheard_clients: clients.filter(|client| self.sessions.is_unheard(*client, now)).collect(),
            mds_nodes: self.mds_nodes(),
            rebuild_in: self.rebuild_in(stat),
            late_schedules: self.schedules.lateness(cx.state, cx.wall_ms() / 1000),
            failed_snapshots: self.with_paths(shows_paths, failed_snapshots),
        }
    }

    fn unconfirmed_replicas(&self, shows_paths: bool) -> Vec<(String, String)> {
        let namespace = self.cx.state.namespace();
        let rows = namespace.properties().files_with(health::UNCONFIRMED_REPLICAS);
        let named = rows.filter(|(file, _)| namespace.named_policy(*file).is_some());
        self.with_paths(shows_paths, named.map(|(file, change)| (file, change.into())))
    }

    fn two_sites(&self) -> Option<health::TwoSites> {
        let state = self.cx.state;
        let sites = state.cluster().two_sites()?;
        let both = Site::BOTH.map(|site| health::SiteFacts {
            name: sites.name(site).into(),
            servers: sites.servers(site).collect(),
            has_lost_split: sites.lost() == Some(site),
            missing_chunks: state.missing_in_sites().map_or(0, |missing| missing[site.index()]),
        });
        let room = |site| state.cluster().room_of_cs(sites.servers(site).next()?);
        let domain =
            if room(Site::First) == room(Site::Second) { FailureDomain::Host } else { FailureDomain::Room };
        Some(health::TwoSites { both, domain })
    }

    fn mds_nodes(&self) -> Vec<(MdsId, String)> {
        let cluster = self.cx.state.cluster();
        let named = |(mds, node): (MdsId, NodeId)| {
            let (_, record) = cluster.nodes().iter().find(|(id, _)| *id == node)?;
            Some((mds, record.name.clone()))
        };
        mds_nodes(self.cx).into_iter().filter_map(named).collect()
    }

    fn rebuild_in(&self, stat: &ClusterStat) -> Option<Duration> {
        let servers = self.servers;
        let awaited = stat.cs.iter().filter(|cs| {
            cs.status == CsStatus::Inactive
                && cs.replicas > 0
                && !servers.state.cluster().in_maintenance(cs.cs)
        });
        let longest = awaited.filter_map(|cs| servers.registry.away(cs.cs, servers.now)).max()?;
        Some(servers.offline_after.saturating_sub(longest))
    }

    fn notable_drives(&self, stat: &ClusterStat) -> Vec<(CsId, ServerDrives)> {
        let notable = |cs: &CsInfo| {
            let drives =
                self.cx.state.cluster().drives().of(cs.cs).filter(|_| cs.status != CsStatus::Dropped)?;
            let has_warnings = drives.all().any(|drive| !drive.warnings().is_empty());
            let is_excluded = self.servers.registry.exclusions.cause(cs.cs).is_some();
            (has_warnings || is_excluded || cs.status != CsStatus::Active).then(|| (cs.cs, drives.clone()))
        };
        stat.cs.iter().filter_map(notable).collect()
    }

    pub(super) fn name(&self, file: FileId, shows_paths: bool) -> String {
        if shows_paths { self.cx.state.path_of(file) } else { format!("file {file}") }
    }

    /// Each `parity-tier` that is set, with an example.
    fn parity_tiers(&self, shows_paths: bool) -> Vec<(u8, String)> {
        let state = self.cx.state;
        let mut found: Vec<(u8, String)> = Vec::new();
        for (file, value) in self.watch.attributes.parity_tiers.files(state) {
            if let Ok(tier) = value.parse()
                && found.iter().all(|(known, _)| *known != tier)
                && !state.snapshots().is_frozen(file)
                && state.namespace().named_policy(file).is_some()
            {
                found.push((tier, self.name(file, shows_paths)));
            }
        }
        found
    }

    /// Each pair of an encoding and a policy that is set, with an example.
    pub fn encodings(&self, shows_paths: bool) -> Vec<(Encoding, Policy, String)> {
        let (state, mut found) = (self.cx.state, Vec::new());
        let setters = self.watch.attributes.encodings.files(state);
        for (file, value) in setters.filter(|(file, _)| !state.snapshots().is_frozen(*file)) {
            if let (Ok(encoding), Some(policy)) =
                (Encoding::parse(value), state.namespace().named_policy(file))
                && found.iter().all(|(known, its, _)| (*known, *its) != (encoding, policy))
            {
                found.push((encoding, policy, self.name(file, shows_paths)));
            }
        }
        found
    }

    fn unserved(&self, services: &Services<'_>, shows_paths: bool) -> Vec<(String, Export)> {
        // A disk daemon that runs serves all its exports, of which it has hundreds.
        let is_daemon = |host: &str, program: &str| {
            services.sessions_of(host, program).any(|client| self.volumes.is_daemon(client))
        };
        let exports = queries::exports_except(self.cx.state, is_daemon);
        let unserved = exports.filter(|(file, export)| !services.is_served(*file, export));
        let named = |(at, (file, export))| (self.name(file, shows_paths && at < health::MAX_NAMED), export);
        unserved.enumerate().map(named).collect()
    }

    fn open_targets(&self, shows_paths: bool) -> Vec<String> {
        // An upgrade goes on to the next host only while the cluster is healthy.
        if !self.cx.state.level().has(wire::level::Feature::OpenTargetWarning) {
            return Vec::new();
        }
        let named = |(at, directory)| self.name(directory, shows_paths && at < health::MAX_NAMED);
        queries::targets_left_open(self.cx.state).enumerate().map(named).collect()
    }

    fn quarantined(&self, shows_paths: bool) -> Vec<(String, String)> {
        let named = |(at, (client, file))| {
            let host = self.cx.state.leases().host_of(client).unwrap_or_default();
            (self.name(file, shows_paths && at < health::MAX_NAMED), host.into())
        };
        self.volumes.quarantined().enumerate().map(named).collect()
    }

    /// A jump of the clocks, if anything that is kept for a time would be gone by it.
    fn clock_jump_ms(&self) -> Option<u64> {
        let (cx, state, wall_ms) = (&self.cx, self.cx.state, self.cx.wall_ms());
        let jump_ms = cx.clocks.jump_ms(state.cluster().running_time(), wall_ms, cx.now())?;
        let removed =
            state.namespace().trash().due_at(wall_ms).next().map(|(_, since, until)| (since, until));
        let kept = queries::kept_snapshots(state, Default::default())
            .next()
            .map(|kept| (kept.since_ms, kept.until_ms));
        let is_held = |(since_ms, until_ms)| until_ms <= wall_ms && !cx.is_over(since_ms, until_ms);
        removed.into_iter().chain(kept).any(is_held).then_some(jump_ms)
    }

    fn late_mirrors(&self, shows_paths: bool) -> Vec<(String, Duration)> {
        let (state, mut late) = (self.cx.state, Vec::new());
        for (directory, mirror) in queries::mirrors(state) {
            let lag_s = mirror.lag_s(self.cx.wall_ms());
            if mirror.max_lag_s != 0 && lag_s > mirror.max_lag_s {
                let path =
                    if shows_paths { state.path_of(directory) } else { format!("directory {directory}") };
                late.push((path, Duration::from_secs(lag_s)));
            }
        }
        late
    }

    fn overdue_backups(&self, shows_paths: bool) -> Vec<(String, Option<Duration>)> {
        let setters = self.watch.attributes.backup_ages.files(self.cx.state).map(|(file, _)| file);
        let overdue = super::backups::overdue(setters, self.cx.state, self.cx.wall_ms());
        self.with_paths(shows_paths, overdue.map(|(file, age_s)| (file, age_s.map(Duration::from_secs))))
    }

    fn with_paths<T>(
        &self,
        shows_paths: bool,
        files: impl Iterator<Item = (wire::FileId, T)>,
    ) -> Vec<(String, T)> {
        // Finding a path reads the directories on it, and the message names only the first few.
        const MAX_PATHS: usize = 16;
        let state = self.cx.state;
        let describe = |(nth, (file, fact))| {
            let path =
                if shows_paths && nth < MAX_PATHS { state.path_of(file) } else { format!("file {file}") };
            (path, fact)
        };
        files.enumerate().map(describe).collect()
    }

    /// A cluster is at least as old as the oldest entry of its event log.
    fn backup(&self) -> Option<Backup> {
        let state = self.cx.state;
        let last_ms = state.recoveries().last_backup_ms();
        let since_ms =
            last_ms.or_else(|| state.cluster().events().after(0, 1).0.first().map(|event| event.time_ms))?;
        Some(Backup {
            age: Duration::from_millis(self.cx.wall_ms().saturating_sub(since_ms)),
            exists: last_ms.is_some(),
            max_age: Duration::from_secs(state.cluster().config_number(config::BACKUP_MAX_AGE_HOURS) * 3600),
        })
    }
}
