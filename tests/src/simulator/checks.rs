//! What is checked when the faults are over: the cluster heals, and nothing is lost or differs.

use super::cluster::{Cluster, REPLICAS};
use super::filler::{Fillers, Known};
use super::plan::Place;
use super::prober::{Probe, Prober};
use super::sharers::Sharers;
use super::workload::FILE_BYTES;
use crate::registers::CELL_BYTES;
use client::Call;
use engine::cache::CacheStat;
use engine::{Backlog, CsShard};
use mds::MdsNode;
use mds::state::queries;
use shards::Timestamp;
use shards::sim::{CrashKind, HostId, VirtualDisk, Weather};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use wire::coding::{HEADER_BLOCK, VISIBLE_BLOCK};
use wire::mds_api::{ChunkMap, CsStatus, LeaseMode, MdsRequest};
use wire::{BlockCrc, ChunkId, CsId, FileId, Frame, LeaseId, ROOT, Replica, Role, Status};

/// How long a healed cluster may take to bring every replica in sync.
const HEAL_WITHIN: Duration = Duration::from_secs(120);
/// Rounds of a repair of damage, at most.
const MOST_REPAIRS: usize = 5;
/// In one of so many runs all servers lose power when the clients have ended their work.
const BLACK_OUTS: u64 = 4;

impl Cluster {
    /// Repairs links and disks, and starts what is down.
    pub(super) fn end_faults(&mut self) {
        self.world.heal_all();
        self.mend_disk();
        for place in self.places() {
            self.pause(place, Duration::ZERO);
            self.slow_down(place, 1);
            self.world.set_weather(self.ip(place), Weather::default());
            self.start(place);
        }
    }

    /// Ends the faults and the work, and waits until the cluster is whole.
    pub fn heal(&mut self) -> Result<(), String> {
        self.end_faults();
        // A little ordinary work, so that some repairs meet it; then let all operations end.
        let work_ms = self.world.rng().between(2500, 5000);
        self.run_for(Duration::from_millis(work_ms))?;
        self.stop_snapshots()?;
        self.stop_housekeeping()?;
        self.workload.as_mut().expect("set up").stop();
        self.fillers.iter_mut().for_each(Fillers::stop);
        self.sharers.iter_mut().for_each(Sharers::stop);
        let until = self.world.now().after(Duration::from_secs(90));
        while !(self.workload().idle()
            && self.fillers.iter().all(Fillers::idle)
            && self.sharers.iter().all(|sharers| sharers.waiting().is_empty()))
        {
            if self.world.now() > until {
                let filling = self.fillers.iter().flat_map(Fillers::waiting).collect::<Vec<_>>();
                let sharing = self.sharers.as_ref().map(Sharers::waiting);
                return Err(format!(
                    "operations hang: {}; {filling:?}; {sharing:?}{}",
                    self.workload().waiting(),
                    self.explain_sets()
                ));
            }
            // No more: within some ms the disks store what was answered too early, and `black_out` would not show it.
            self.step()?;
        }
        let is_damaged = self.shape.bad_disk.is_some_and(|(_, kind)| kind.is_silent());
        // Not in every run: with their memory servers lose what they should not have kept, and it would not be seen.
        if !is_damaged && self.shape.bad_mds.is_none() && self.world.rng().one_in(BLACK_OUTS) {
            self.black_out();
        }
        self.make_whole()
    }

    /// The sets that have fewer replicas in sync than they should, and the unfinished forks.
    fn explain_sets(&self) -> String {
        let Some(state) = self.newest_state() else { return String::new() };
        let degraded = queries::all_chunks(state).filter(|view| view.in_sync().count() < REPLICAS);
        let forks = state
            .chunks()
            .forks()
            .ids()
            .map(|to| format!("\n  fork {to} of {:?}", state.chunks().forks().progress(to)));
        degraded.map(|view| format!("\n  {view:?}")).chain(forks).collect()
    }

    /// Does what an administrator has to, and waits for the cluster to do the rest.
    pub(super) fn make_whole(&mut self) -> Result<(), String> {
        self.domains.stop_checking();
        self.remove_bad_mds()?;
        self.start_added()?;
        self.stop_maintenance()?;
        self.replace_lost()?;
        // There may be too few racks for it: the cluster would not be healthy for ever.
        let (name, value) = ("failure-domain".to_string(), "host".to_string());
        self.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: true })?;
        // A full disk makes a server one that others relieve, at any time: what is compared must stand still.
        let (key, value) = ("mds.balance.margin".to_string(), "0".to_string());
        self.ask(MdsRequest::SetConfig { key, value })?;
        if self.shape.encoding.is_some() {
            self.configure("mds.encode.after", 0)?;
        }
        self.until("removals to end", HEAL_WITHIN, |stat| stat.cs.iter().all(|cs| !cs.draining))?;
        self.become_whole()?;
        if self.shape.bad_disk.is_some_and(|(_, kind)| kind.is_silent()) {
            self.repair_damage()?;
        }
        self.coding_comes_to_rest()
    }

    /// All servers lose power at once, a moment after clients were told that the last things they did are durable.
    fn black_out(&mut self) {
        self.world.note(|_| "all servers lose power".into());
        let mut servers = self.places();
        servers.retain(|place| !matches!(place, Place::Client(_)) && self.crash(*place, CrashKind::Power));
        servers.into_iter().for_each(|place| self.start(place));
    }

    /// All chunks must go on without the lost chunk servers. Then new ones take their places.
    pub(super) fn replace_lost(&mut self) -> Result<(), String> {
        if self.lost.is_empty() {
            return Ok(());
        }
        self.until("chunks to go on without a lost server", HEAL_WITHIN, |stat| {
            stat.chunks.blocked + stat.chunks.offline == 0
        })?;
        let lost: Vec<CsId> = self.lost.iter().map(|n| self.cs[*n].id).collect();
        for n in std::mem::take(&mut self.lost) {
            let removal = MdsRequest::RemoveCs { cs: self.cs[n].id, force: true };
            // The master refuses while a server with needed fragments has yet to register.
            if self.ask(removal.clone()).is_err() {
                self.until("the other chunk servers to register", HEAL_WITHIN, |stat| {
                    stat.cs.iter().all(|cs| cs.status == CsStatus::Active || lost.contains(&cs.cs))
                })?;
                self.ask(removal)?;
            }
            for host in self.cs[n].hosts.clone() {
                *self.world.disk(host) = VirtualDisk::default();
            }
            self.make_cs(n)?;
        }
        Ok(())
    }

    pub(super) fn become_whole(&mut self) -> Result<(), String> {
        self.until("every metadata server to follow", HEAL_WITHIN, |stat| {
            stat.mds.iter().all(|mds| mds.available)
        })?;
        let until = self.world.now().after(HEAL_WITHIN);
        loop {
            self.until("every replica to be in sync", HEAL_WITHIN, |stat| {
                let at_rest = stat.repair.waiting + stat.repair.copying + stat.chunks.overcommitted == 0;
                stat.chunks.healthy == stat.chunks.total && stat.chunks.deleting == 0 && at_rest
            })?;
            // Chunks that are healthy may have replicas that are on their way out.
            let maps = self.maps()?;
            // An overlay survives as many failures as its base.
            let of_overlays = self.shape.encoding.map_or(0, |encoding| usize::from(encoding.parity) + 1);
            let settled = |map: &ChunkMap| {
                let replicas = &map.grant.replicas;
                replicas.len() == REPLICAS.max(of_overlays) && replicas.iter().all(|r| r.role == Role::InSync)
            };
            let Some(unsettled) = maps.iter().find(|map| !settled(map)) else { return Ok(()) };
            if self.world.now() > until {
                return Err(format!("chunk {} does not settle: {:?}", unsettled.chunk, unsettled.grant));
            }
            self.run_for(Duration::from_millis(200))?;
        }
    }

    /// Starts metadata servers that were added though nobody was told so, and takes leave of the removed ones.
    fn start_added(&mut self) -> Result<(), String> {
        let members = self.stat()?.mds;
        for n in 0..self.mds.len() {
            match members.iter().find(|m| m.addr == self.peers[n].addr) {
                Some(member) => {
                    self.peers[n].id = member.mds;
                    self.leaving.remove(&n);
                    self.start(Place::Mds(n));
                }
                None => {
                    self.leaving.insert(n);
                }
            }
        }
        Ok(())
    }

    /// Does what `pstorage check --repair` does: reads all replicas, and has the damaged ones repair themselves.
    pub(super) fn repair_damage(&mut self) -> Result<(), String> {
        for _ in 0..MOST_REPAIRS {
            let mut bad = Vec::new();
            for map in self.maps()? {
                for replica in &map.grant.replicas {
                    if let Err(why) = self.checksums(&map, replica)? {
                        self.world.note(|_| format!("damage: {why}"));
                        bad.push((replica.addr, map.repair_request()));
                    }
                }
            }
            if bad.is_empty() {
                return Ok(());
            }
            for (addr, request) in bad {
                let _ = self.ask_shard(addr, request)?; // The next round shows the result.
            }
            self.run_for(Duration::from_secs(2))?;
            self.become_whole()?;
        }
        Err(format!("replicas are damaged after {MOST_REPAIRS} repairs of what was found"))
    }

    /// Of all blocks of a replica, as they are on its disk; or what is wrong with them.
    pub(super) fn checksums(
        &mut self,
        map: &ChunkMap,
        replica: &Replica,
    ) -> Result<Result<Vec<BlockCrc>, String>, String> {
        let data = 0..(self.shape.chunk_bytes / wire::BLOCK_BYTES as u64) as u32;
        let mut all = Vec::new();
        for blocks in
            [data].into_iter().chain(map.epoch.may_have_base().then_some(HEADER_BLOCK..VISIBLE_BLOCK + 1))
        {
            let answer = match self.ask_shard(replica.addr, map.checksums_request(blocks.clone()))? {
                Ok(answer) => answer,
                Err(why) => return Ok(Err(why)),
            };
            let sums = wire::compare::checksums(&answer, blocks.len())
                .and_then(|sums| sums.ok_or_else(|| Status::Checksum.to_string()));
            match sums {
                Ok(sums) => all.extend(sums),
                Err(why) => return Ok(Err(format!("{}: chunk {}: {why}", replica.addr, map.chunk))),
            }
        }
        Ok(Ok(all))
    }

    pub(super) fn ask_shard(
        &mut self,
        addr: SocketAddr,
        request: Frame,
    ) -> Result<Result<Frame, String>, String> {
        let prober = self.prober;
        self.wait_for("answer of a shard", Duration::from_secs(10), |world, done| {
            world.message::<Prober>(prober, Probe { addr, request, done });
        })
    }

    /// All checks at the end of a run.
    pub fn check(&mut self) -> Result<(), String> {
        self.no_request_is_left()?;
        for host in self.clients.clone() {
            self.world.crash(host, CrashKind::Process);
        }
        self.read_everything()?;
        self.check_listing()?;
        self.check_filled()?;
        self.check_snapshots()?;
        for history in &self.workload().histories {
            history.check()?;
        }
        self.replicas_are_equal()?;
        self.fragments_are_whole()?;
        self.no_orphans()?;
        self.nothing_left_over()?;
        self.caches_met_nothing_stale()?;
        self.no_damage_of_its_own()?;
        self.nobody_is_outdated_in_vain()?;
        self.foreign_servers_stayed_out()?;
        self.same_state_everywhere()?;
        self.archive_has_the_state()?;
        self.revoked_leases_are_known()
    }

    /// At rest, each client's table of requests is empty, but for the moments in which it renews something.
    fn no_request_is_left(&mut self) -> Result<(), String> {
        let until = self.world.now().after(HEAL_WITHIN);
        for host in self.clients.clone() {
            while self.world.is_up(host) {
                let pending = self.client_does(host, "list the requests", |done| Call::Pending { done })?;
                if pending.is_empty() {
                    break;
                }
                if self.world.now() > until {
                    return Err(format!("requests never end: {pending:?}"));
                }
                self.run_for(Duration::from_millis(333))?;
            }
        }
        Ok(())
    }

    fn read_everything(&mut self) -> Result<(), String> {
        for (n, file) in self.workload().files.clone().into_iter().enumerate() {
            self.read_file(n, file, None)?;
        }
        for frozen in self.workload().frozen.clone() {
            let then = Some((frozen.start, frozen.end));
            self.read_file(frozen.of, frozen.file, then).map_err(|why| format!("{frozen:?}: {why}"))?;
        }
        Ok(())
    }

    /// Reads all of a file, which has contents of file `n`: those of now, or of another time.
    fn read_file(
        &mut self,
        n: usize,
        file: FileId,
        then: Option<(Timestamp, Timestamp)>,
    ) -> Result<(), String> {
        let until = self.world.now().after(Duration::from_secs(30));
        let mode = LeaseMode::Read;
        // The killed clients' leases end in their time.
        while let Err(why) = self.admin("open", |done| Call::Open { file, mode, done }) {
            if self.world.now() > until {
                return Err(why);
            }
        }
        if then.is_none() {
            let now = self.world.now();
            self.workload.as_mut().expect("set up").histories[n].fence(now);
        }
        for first in (0..FILE_BYTES).step_by(1 << 20) {
            let start = self.world.now();
            let read = |done| Call::Read { file, offset: first, len: 1 << 20, done };
            let data = self.admin("last read", read)?;
            if data.len() != 1 << 20 {
                return Err(format!("file {n}: {} bytes read at {first}, 1 MiB expected", data.len()));
            }
            let (start, end) = then.unwrap_or((start, self.world.now()));
            let cell = (first / CELL_BYTES as u64) as u32;
            let work = self.workload.as_mut().expect("set up");
            work.saw(n, cell, &data, start, end);
            if let Some(why) = &work.violation {
                return Err(why.clone());
            }
        }
        self.admin("close", |done| Call::Close { file, mode, done })
    }

    fn check_listing(&mut self) -> Result<(), String> {
        let listed = self.list(ROOT)?;
        self.workload().check_names(&listed)
    }

    /// What clients have made in their directories.
    fn check_filled(&mut self) -> Result<(), String> {
        let Some(fillers) = self.fillers.take() else { return Ok(()) };
        let directories: BTreeSet<FileId> = fillers.files().map(|file| file.directory).collect();
        let mut listed = BTreeMap::new();
        for directory in directories {
            listed.insert(directory, self.list(directory)?);
        }
        fillers.check_names(&listed)?;
        let closed = fillers.files().filter(|file| file.now == Known::Closed);
        for file in closed.filter(|file| listed[&file.directory].contains(&file.name)) {
            let (parent, name) = (file.directory, file.name.clone());
            let attr = self.admin("look up", |done| Call::Lookup { parent, name, done })?;
            let (id, mode) = (attr.file, LeaseMode::Read);
            self.admin("open", |done| Call::Open { file: id, mode, done })?;
            let len = file.contents().len() + 1;
            let data = self.admin("read", |done| Call::Read { file: id, offset: 0, len, done })?;
            if data[..] != file.contents() {
                return Err(format!("{file:?} was closed and is not whole: {} bytes", data.len()));
            }
            self.admin("close", |done| Call::Close { file: id, mode, done })?;
        }
        self.fillers = Some(fillers);
        Ok(())
    }

    /// Made in a row, and seen by others meanwhile.
    pub fn small_files(&self) -> (u64, u64) {
        self.fillers.as_ref().map_or((0, 0), |fillers| (fillers.made, fillers.found))
    }

    fn list(&mut self, directory: FileId) -> Result<BTreeSet<String>, String> {
        let mut listed = BTreeSet::new();
        let mut after = String::new();
        loop {
            let from = after.clone();
            let (entries, more) =
                self.admin("list", |done| Call::ReadDir { directory, after: from, limit: 100, done })?;
            listed.extend(entries.iter().map(|e| e.name.clone()));
            match entries.last() {
                Some(last) if more => after = last.name.clone(),
                _ => return Ok(listed),
            }
        }
    }

    pub(super) fn replicas_are_equal(&mut self) -> Result<(), String> {
        for mut map in self.maps()? {
            self.decide(&map)?;
            // Balance goes on meanwhile: it may have taken a chunk elsewhere since its map was read.
            while let Err(why) = self.in_sync_replicas_are_equal(&map)? {
                let now = self.maps()?.into_iter().find(|m| m.chunk == map.chunk);
                match now {
                    Some(now) if now.epoch != map.epoch => map = now,
                    _ => return Err(why),
                }
            }
        }
        Ok(())
    }

    /// What nobody has read since its writer was cut off is decided by a read, as `pstorage check` does it.
    fn decide(&mut self, map: &ChunkMap) -> Result<(), String> {
        let Some(primary) = map.grant.primary() else { return Ok(()) };
        for _ in 0..50 {
            match self.ask_shard(primary.addr, map.deciding_read())? {
                Ok(answer) if answer.head.status == Status::Busy => {
                    self.run_for(Duration::from_millis(100))?
                }
                _ => break,
            }
        }
        Ok(())
    }

    fn in_sync_replicas_are_equal(&mut self, map: &ChunkMap) -> Result<Result<(), String>, String> {
        let (chunk, epoch) = (map.chunk, map.epoch);
        let mut first: Option<(CsId, Vec<BlockCrc>)> = None;
        for replica in map.grant.replicas.iter().filter(|r| r.role == Role::InSync) {
            let sums = match self.checksums(map, replica)? {
                Ok(sums) => sums,
                Err(why) => {
                    return Ok(Err(format!("checksums of chunk {chunk} on CS#{}: {why}", replica.cs)));
                }
            };
            match &first {
                None => first = Some((replica.cs, sums)),
                Some((_, other)) if *other == sums => {}
                Some((cs, other)) => {
                    let at = other.iter().zip(&sums).position(|(a, b)| a != b);
                    return Ok(Err(format!(
                        "chunk {chunk} (index {}) epoch {epoch}: CS#{cs} and CS#{} differ at block {at:?}; {:?}",
                        map.index, replica.cs, map.grant
                    )));
                }
            }
        }
        Ok(Ok(()))
    }

    /// No chunk server keeps a chunk or fragment that is not its own for long.
    pub(super) fn no_orphans(&mut self) -> Result<(), String> {
        let until = self.world.now().after(Duration::from_secs(30));
        loop {
            let mut owned: BTreeMap<CsId, BTreeSet<ChunkId>> = BTreeMap::new();
            for map in self.maps()? {
                for replica in &map.grant.replicas {
                    owned.entry(replica.cs).or_default().insert(map.chunk);
                }
            }
            let mut orphans = Vec::new();
            for cs in &self.cs {
                let mine = owned.entry(cs.id).or_default();
                mine.extend(
                    self.newest_state()
                        .into_iter()
                        .flat_map(|state| state.chunks().coded().fragments_on(cs.id)),
                );
                for &host in &cs.hosts {
                    let store = self.world.node::<CsShard>(host).and_then(|n| n.store());
                    orphans.extend(
                        store
                            .into_iter()
                            .flat_map(|s| s.chunks())
                            .filter(|c| !mine.contains(c))
                            .map(|c| (cs.id, c)),
                    );
                }
            }
            if orphans.is_empty() {
                return Ok(());
            }
            if self.world.now() > until {
                return Err(format!("chunks are kept where they do not belong: {orphans:?}"));
            }
            self.run_for(Duration::from_secs(1))?;
        }
    }

    /// Nobody works any more: no server remembers anything of work that has ended.
    pub(super) fn nothing_left_over(&mut self) -> Result<(), String> {
        let until = self.world.now().after(Duration::from_secs(20));
        loop {
            let hosts = self.cs.iter().flat_map(|cs| &cs.hosts);
            let left: Vec<(&str, Backlog)> = hosts
                .filter_map(|&host| {
                    Some((self.world.name(host), self.world.node::<CsShard>(host)?.backlog()))
                })
                .filter(|(_, backlog)| *backlog != Backlog::default())
                .collect();
            if left.is_empty() {
                break;
            }
            if self.world.now() > until {
                return Err(format!("chunk servers remember work that has ended: {left:?}"));
            }
            self.run_for(Duration::from_millis(100))?;
        }
        self.until("repair to end", Duration::from_secs(30), |stat| stat.chunks.replicating == 0)
    }

    fn cache_stats(&self) -> impl Iterator<Item = CacheStat> + '_ {
        let hosts = self.cs.iter().flat_map(|cs| &cs.hosts);
        let nodes = hosts.filter_map(|&host| self.world.node::<CsShard>(host));
        nodes.filter_map(|node| Some(node.store()?.cache_stat()))
    }

    /// Reads that the chunk servers' caches answered since these servers started last.
    pub fn cache_hits(&self) -> u64 {
        self.cache_stats().map(|s| s.hits).sum()
    }

    /// Nothing damages disks here: a block of a cache that is not what its checksum says is a stale one, which its version
    /// should have told.
    fn caches_met_nothing_stale(&self) -> Result<(), String> {
        match self.cache_stats().map(|s| s.damaged).sum() {
            0 => Ok(()),
            _ if self.untrusted().is_some() => Ok(()), // Its versions were used twice.
            n => Err(format!("{n} stale blocks were met in read caches")),
        }
    }

    /// Disks that do nothing wrong hold no damage: not even after a loss of power does a server trust what it was about to
    /// write.
    pub(super) fn no_damage_of_its_own(&mut self) -> Result<(), String> {
        if self.shape.bad_disk.is_some() {
            return Ok(());
        }
        match self.events()?.into_iter().find(|message| message.contains("has reported hard error")) {
            Some(message) => Err(format!("damage on good disks: {message}")),
            None => Ok(()),
        }
    }

    /// Crashes never put a replica behind a watermark: only a disk that forgets does.
    pub(super) fn nobody_is_outdated_in_vain(&mut self) -> Result<(), String> {
        if self.untrusted().is_some() {
            return Ok(());
        }
        let blames = |message: &String| {
            message.contains(wire::cs_api::BEHIND) || message.contains("have different data")
        };
        self.events()?
            .into_iter()
            .find(blames)
            .map_or(Ok(()), |message| Err(format!("no disk forgot: {message}")))
    }

    /// Also to chunk servers that were away when the leases were revoked: their holders' writes may still arrive.
    fn revoked_leases_are_known(&mut self) -> Result<(), String> {
        let until = self.world.now().after(Duration::from_secs(10));
        loop {
            let masters = self.mds.iter().filter_map(|&host| self.world.node::<MdsNode>(host));
            let revoked: std::collections::BTreeSet<LeaseId> = masters.flat_map(MdsNode::revoked).collect();
            let lacks_some = |host: &&HostId| {
                let shard = self.world.node::<CsShard>(**host);
                shard.is_some_and(|shard| !revoked.is_subset(&shard.revoked()))
            };
            let Some(&host) = self.cs.iter().flat_map(|cs| &cs.hosts).find(lacks_some) else { return Ok(()) };
            if self.world.now() > until {
                return Err(format!("{} does not know all revoked leases", self.world.name(host)));
            }
            self.run_for(Duration::from_millis(100))?;
        }
    }

    pub(super) fn same_state_everywhere(&mut self) -> Result<(), String> {
        let until = self.world.now().after(Duration::from_secs(30));
        let mut seen = Vec::new();
        while self.world.now() < until {
            let members = (0..self.mds.len()).filter(|n| !self.leaving.contains(n)).map(|n| self.mds[n]);
            seen = members
                .map(|host| self.world.node::<MdsNode>(host).and_then(|n| n.applied_digest()))
                .collect();
            if seen.iter().all(|d| d.is_some() && *d == seen[0]) {
                return Ok(());
            }
            let same_index = seen.iter().all(|d| d.map(|d| d.0) == seen[0].map(|d| d.0));
            if same_index && seen[0].is_some() {
                return Err(format!("the metadata servers' states differ: {seen:?}"));
            }
            self.run_for(Duration::from_millis(50))?;
        }
        Err(format!("the metadata servers do not agree: (index, digest) {seen:?}"))
    }
}
