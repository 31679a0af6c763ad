//! What the commands and answers of the master do to the parts of a shard, and the figures that the master gets from them.

use super::session::{COMPARE_REQUEST, JOURNAL_REQUEST};
use super::{CsShard, load, space};
use shards::{ConnId, Io};
use std::time::Duration;
use wire::coding::CodingReport;
use wire::cs_api::{ChunkSet, CsCommand, CsReply, CsRequest, FLASH_FLAG, ShardHeartbeat};
use wire::hello::Rules;
use wire::space::ChangeOrder;
use wire::{ChunkId, Frame, Kind, decode};

impl CsShard {
    pub(super) fn register(&mut self, io: &mut dyn Io) {
        let (Some(store), Some(addr)) = (self.store.as_mut(), self.addr) else { return };
        let c = &self.config;
        let request = CsRequest::Register {
            cs: c.cs,
            shard: c.shard,
            shards: c.shards,
            addr,
            incarnation: c.incarnation,
            host_id: c.host_id,
            host: c.host.clone(),
            location: c.location.clone(),
            tier: c.tier,
            space: space(store, io),
            flags: c.flags.chars().chain((c.store.is_flash == Some(true)).then_some(FLASH_FLAG)).collect(),
        };
        self.session.announce(io, &request);
    }

    pub(super) fn share_heartbeat(&mut self, io: &mut dyn Io) {
        let Some(store) = &mut self.store else { return };
        let figures = |io: &mut dyn Io| ShardHeartbeat {
            shard: self.config.shard,
            generation: self.config.credentials.generation(),
            journal_batches: store.journal_batches(),
            space: space(store, io),
            load: load(&self.replication, &self.scrub, store, &mut self.disk_waits, io.now()),
            ..ShardHeartbeat::default()
        };
        if let Some(posted_at) =
            self.session.share_heartbeat(io, self.silence_timeout, self.early.is_none(), figures)
        {
            self.replication.leases_known_at(posted_at);
            self.follow_cluster_info(io);
        }
    }

    /// Sends what a registered shard tells from time to time.
    pub(super) fn keep_session(&mut self, io: &mut dyn Io) {
        if self.session.is_heartbeat_due(io.now()) {
            self.heartbeat(io);
        }
        if self.config.shard.0 == 0 {
            self.session.report_clock(io);
        }
        if let Some(drives) = self.drives.take_due() {
            self.session.send(io, 0, &CsRequest::Drives(drives));
        }
    }

    fn heartbeat(&mut self, io: &mut dyn Io) {
        let Some(store) = self.store.as_mut() else { return };
        let space = space(store, io);
        let load = load(&self.replication, &self.scrub, store, &mut self.disk_waits, io.now());
        let generation = self.config.credentials.generation();
        self.session.heartbeat(io, self.silence_timeout, &CsRequest::Heartbeat { space, load, generation });
        self.session.tell_journal(io, store.journal_batches(), self.config.accepts_loss);
    }

    /// The MDS confirmed that our journal is not behind what it knows: start serving, first the frames in `early`.
    fn start_serving(&mut self, io: &mut dyn Io) {
        for (conn, frame) in self.early.take().unwrap_or_default() {
            match self.session.conn() == Some(conn) {
                true => self.master_frame(io, conn, frame),
                false => self.on_frame(io, conn, frame),
            }
        }
    }

    pub(super) fn send_archive_replies(&mut self, io: &mut dyn Io) {
        for (conn, reply) in self.archive.take_replies() {
            if self.session.conn() == Some(conn) {
                self.session.send(io, 0, &CsRequest::Archive(Box::new(reply)));
            }
        }
    }

    /// Asks for a set that is not adopted: the scrub must not make every chunk active.
    pub(super) fn ask_set_to_compare(&mut self, io: &mut dyn Io, chunk: ChunkId) {
        self.session.send(io, COMPARE_REQUEST, &CsRequest::AskSet { chunk });
    }

    pub(super) fn master_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        match frame.head.kind {
            Kind::CsCommand => match decode!(CsCommand, &frame.meta) {
                Ok(CsCommand::Expelled { why }) => {
                    tracing::error!(%why, "expelled by the metadata service");
                    io.stop(Err(format!("the cluster no longer knows this chunk server: {why}")));
                }
                Ok(CsCommand::SilenceTimeout { timeout_ms }) => {
                    self.silence_timeout = Duration::from_millis(timeout_ms.into());
                }
                Ok(CsCommand::Archive(command)) => {
                    self.archive.on_command(conn, *command, self.recovery_records.membership(), io);
                    self.send_archive_replies(io);
                }
                Ok(CsCommand::Probe(probe)) => self.probe(io, &probe),
                Ok(CsCommand::ReportAll) => self.report_anew(),
                Ok(CsCommand::ReportCounts) => self.count_reports.note_wanted(),
                Ok(CsCommand::ServeMetrics(first)) => {
                    let program = ::metrics::Program::Cs(self.config.cs.0);
                    if let Some(port) = self.exporter.listen(program, first.map(|first| *first)) {
                        self.session.send(io, 0, &CsRequest::MetricsPort(port));
                    }
                }
                Ok(CsCommand::ReportReplicaWrites) => {
                    let bytes = self.replication.stats.replica_write_bytes;
                    self.session.send(io, 0, &CsRequest::ReplicaWrites { bytes });
                }
                Ok(CsCommand::CsMembership(told)) => self.recovery_records.add_membership(&told),
                Ok(CsCommand::Bindings(bindings)) => self.recovery_records.add_bindings(&bindings),
                Ok(CsCommand::TakeInventory { first_lease }) => {
                    self.replication.revoke_below(first_lease);
                    self.session.want_inventory();
                }
                Ok(CsCommand::RevokeFenced { leases, fence }) => {
                    self.replication.revoke_fenced(&leases);
                    self.session.send(io, 0, &CsRequest::FenceKnown { fence });
                }
                Ok(CsCommand::Rights(table)) => {
                    self.access.offered = table;
                    self.follow_rights(io);
                }
                Ok(command) => match &mut self.early {
                    // Until our data is known to be current, it must not reach other replicas.
                    Some(early) if !matches!(command, CsCommand::Revoke { .. } | CsCommand::Fence(_)) => {
                        early.push((conn, frame))
                    }
                    _ => {
                        self.obey(io, command);
                        self.act(io);
                    }
                },
                Err(why) => tracing::error!(%why, "unreadable command of the metadata server"),
            },
            Kind::ClusterInfo => match decode!(wire::ClusterInfo, &frame.meta) {
                Ok(cluster_info) => {
                    self.info_record.offered = cluster_info;
                    self.follow_cluster_info(io);
                }
                Err(why) => tracing::error!(%why, "unreadable cluster info of the metadata server"),
            },
            _ => {}
        }
    }

    /// Carries out a command that is about chunks.
    fn obey(&mut self, io: &mut dyn Io, command: CsCommand) {
        if let CsCommand::NewChunks(mut new) = command {
            self.recovery_records.add_bindings(&std::mem::take(&mut new.bindings));
            return new.into_commands().for_each(|command| self.obey(io, command));
        }
        if let CsCommand::Repair { set } = &command {
            self.links.expect_learners(io, set);
        }
        if let Some((command, store)) = self.command_coding(io, command).zip(self.store.as_mut()) {
            self.replication.on_command(command, store, io);
        }
    }

    pub(super) fn mds_reply(&mut self, io: &mut dyn Io, id: u64, reply: CsReply) {
        match reply {
            CsReply::Registered { silence_timeout_ms, revoked } => {
                self.follow_rights(io);
                self.follow_cluster_info(io);
                self.silence_timeout = Duration::from_millis(silence_timeout_ms.into());
                self.replication.revoke(&revoked);
                self.leases_known();
                // The settings are answered first: this shard knows whom to refuse before it serves.
                self.heartbeat(io);
                self.report_anew();
                self.drives.repeat();
                self.session.repeat_pending(io);
            }
            CsReply::Failed { .. } => {
                match self.session.answered(id) {
                    // The sets stay as they are; what is still wrong is reported again.
                    Some(CsRequest::Suspect { chunks, .. } | CsRequest::Damaged { chunks, .. }) => {
                        self.replication.complaint_refused(&chunks);
                    }
                    Some(report @ (CsRequest::Counts(_) | CsRequest::Changes(_))) => {
                        self.count_reports.refused(report, io.now())
                    }
                    Some(request) => tracing::debug!(?request, "refused"),
                    None => {}
                }
            }
            CsReply::Done if id == JOURNAL_REQUEST => self.start_serving(io),
            CsReply::Done => match (self.session.answered(id), self.store.as_mut()) {
                (Some(CsRequest::MayGiveUp { chunk, epoch }), Some(store)) => {
                    self.replication.loss_allowed(chunk, epoch, store, io);
                    self.act(io);
                }
                (Some(CsRequest::Coding(report)), _) => {
                    if let CodingReport::Suspect { fragment } = *report {
                        self.suspicion_heard(fragment, io.now());
                    }
                }
                _ => {}
            },
            CsReply::Settings {
                scrub_period_s,
                copy_bytes_per_s,
                encrypt,
                mds,
                lease_timeout_ms,
                taken_out,
                certificate,
            } => {
                if let Some(certificate) = certificate {
                    self.renew(io, &certificate);
                }
                self.follow_cluster_info(io);
                let taken_out = taken_out.into_iter().collect();
                self.set_rules(
                    io,
                    Rules { encrypts: encrypt, taken_out, cluster_info: self.rules.cluster_info },
                );
                self.replication.set_lease_timeout(Duration::from_millis(lease_timeout_ms.into()));
                self.leases_known();
                self.session.set_servers(&mds, &self.config.mds);
                let share = copy_bytes_per_s.div_ceil(u64::from(self.config.shards));
                self.replication.set_copy_rate(share);
                self.coding.set_copy_rate(share);
                self.scrub.set_period(Duration::from_secs(scrub_period_s));
            }
            CsReply::Sets { sets } | CsReply::PartialSets { sets, .. } if id == COMPARE_REQUEST => {
                self.comparison.set_told(sets, io.now());
                self.compare_on(io);
            }
            CsReply::Base(placed) => {
                if let Some(CsRequest::Coding(report)) = self.session.answered(id)
                    && let CodingReport::Locate { chunk } | CodingReport::LocateBase { chunk, .. } = *report
                {
                    self.coding.located(chunk, placed.map(|placed| *placed), io.now());
                    self.act(io);
                }
            }
            CsReply::Vouched { .. } => {} // It concerns only the session.
            CsReply::Count(order) => {
                let order = ChangeOrder { counts: *order, reminders: Vec::new() };
                self.mds_reply(io, id, CsReply::Changes(Box::new(order)))
            }
            CsReply::Changes(order) => {
                if self.session.answered(id).is_some() {
                    self.counts_stored(*order, io.now());
                }
            }
            CsReply::Permits { permits } => self.permits_told(io, id, permits),
            CsReply::Sets { sets } => self.sets_told(io, id, sets, &[]),
            CsReply::PartialSets { sets, withheld } => self.sets_told(io, id, sets, &withheld),
        }
    }

    /// The MDS has answered request `id` with replica sets.
    fn sets_told(&mut self, io: &mut dyn Io, id: u64, sets: Vec<ChunkSet>, withheld: &[ChunkId]) {
        let request = self.session.answered(id);
        let of_damage = matches!(request, Some(CsRequest::Damaged { .. }));
        if let Some(CsRequest::Suspect { .. }) = request {
            self.replication.suspicion_answered(&sets);
        }
        let mut asked: Vec<ChunkId> = match request {
            Some(
                CsRequest::Suspect { chunks, .. }
                | CsRequest::Damaged { chunks, .. }
                | CsRequest::Slow { chunks, .. },
            ) => {
                let refused: Vec<_> =
                    chunks.iter().filter(|c| withheld.contains(&c.chunk)).cloned().collect();
                self.replication.complaint_refused(&refused);
                chunks.iter().map(|c| c.chunk).collect()
            }
            Some(CsRequest::Joined { chunk, .. } | CsRequest::AskSet { chunk }) => vec![chunk],
            _ => Vec::new(),
        };
        asked.retain(|chunk| !withheld.contains(chunk));
        if let Some(store) = self.store.as_mut() {
            self.replication.on_sets(sets, &asked, of_damage, store, io);
        }
        self.act(io);
    }

    /// The answer to a registration or heartbeat: all leases revoked before it was sent are known here.
    fn leases_known(&mut self) {
        if let Some(asked) = self.session.take_announced_at() {
            self.replication.leases_known_at(asked);
        }
    }

    fn report_anew(&mut self) {
        self.store.iter_mut().for_each(|store| self.session.report_anew(store));
    }

    /// Sends the inventory once this shard is known to be no old copy, and would refuse the lost master after a restart too.
    pub(super) fn send_inventory(&mut self, io: &mut dyn Io) {
        let is_due =
            self.early.is_none() && self.has_recorded_cluster_info() && self.session.take_inventory_wish();
        let Some(store) = self.store.as_ref().filter(|_| is_due) else { return };
        for page in self.recovery_records.inventory(&self.replication, store) {
            self.session.send(io, 0, &CsRequest::Inventory(Box::new(page)));
        }
    }
}
