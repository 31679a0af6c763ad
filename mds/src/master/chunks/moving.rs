//! Runs the work that moves data, under one scheduler, and tells whether it will make room for a writer.

use super::placement::Claim;
use super::repair::{Action, World};
use super::scheduler::{Limits, Scheduler};
use crate::master::Master;
use crate::server::Context;
use crate::state::{ChunkView, SetAction};
use wire::CsId;

impl Master {
    /// Repairs, drains, rebalances and codes, as far as the scheduler has slots.
    pub(in crate::master) fn move_data(&mut self, cx: &mut Context<'_>) {
        assert!(self.phase(cx).may_move_data());
        self.topology.catch_up(self.registry.servers(cx));
        let mut scheduler = Scheduler::new(Limits::of(cx.state));
        self.coding.occupy(&mut self.repair.work, &mut scheduler, &self.registry, cx);
        self.repair(&mut scheduler, cx);
        let (pool, may_place) = (self.topology.pool(), self.topology.may_place(self.registry.servers(cx)));
        let is_calm = self.repair.repairing() == 0;
        self.coding.tick(
            (pool, may_place),
            &mut self.repair.work,
            &mut scheduler,
            &mut self.scan_budget,
            &self.registry,
            is_calm,
            cx,
        );
        let (rebuilt, running) = self.coding.take_rebuilt(&mut self.repair.work);
        self.repair.note_fragments(rebuilt, running);
        self.copy_rates.measure(self.repair.take_copies(), self.registry.servers(cx));
    }

    /// A server has no space for a chunk. Returns whether to wait, because moves will change that.
    pub(in crate::master) fn make_room(&mut self, view: &ChunkView, cx: &mut Context<'_>) -> bool {
        let servers = self.registry.servers(cx);
        if !servers.phase().may_move_data() {
            return servers.phase().may_change_chunks();
        }
        self.topology.catch_up(servers);
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers));
        self.repair.make_room(view, &world, &mut || cx.io.random()) || self.frees_space(view.in_sync(), cx)
    }

    /// Whether duplicates or the trash are giving way on one of these servers, so that a writer should wait.
    pub(in crate::master) fn frees_space(
        &self,
        servers: impl Iterator<Item = CsId>,
        cx: &Context<'_>,
    ) -> bool {
        let pool = self.topology.pool();
        let trash_yields = self.early_expiry.may_free(cx.state);
        let mut full =
            servers.filter_map(|cs| pool.servers().get(&cs)).filter(|view| view.is_full_for(Claim::Repair));
        full.any(|view| pool.is_well(view) && (trash_yields || self.repair.frees(view.cs)))
    }

    fn repair(&mut self, scheduler: &mut Scheduler, cx: &mut Context<'_>) {
        let servers = self.registry.servers(cx);
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers));
        for action in self.repair.step(&world, scheduler, &mut self.scan_budget, &mut || cx.io.random()) {
            match action {
                Action::Propose(change) => {
                    if let SetAction::AddLearner { cs } = change.action {
                        self.health.loops.copy_proposed(change.chunk, cs);
                    }
                    self.sets.push(change);
                }
                Action::Fill { conn, view } => {
                    super::forks::send_repair(&view, &self.registry, &self.repair, conn, cx);
                }
            }
        }
        self.events.tell_replication(&self.repair, cx);
    }
}
