//! Keeps the sums of each file's space up to date (docs/internals/space.md).
//!
//! | part | owns |
//! |---|---|
//! | `exchange` | the reports of the shards, and the counts that are wanted of each |
//! | `sums` | the files whose sums are outdated, and the partial sums of those that are being written |
//!
//! Nothing here has to outlive the master: a shard repeats its report until the counts are in the log, and a new master sums
//! all files anew, in the background.

mod exchange;
mod sums;

use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::server::Requester;
use crate::state::Changes;
use shards::ConnId;
use wire::CsId;
use wire::space::CountReport;

#[derive(Default)]
pub struct SpaceWatch {
    exchange: exchange::Exchange,
    sums: sums::Sums,
}

impl SpaceWatch {
    pub fn on_report(
        &mut self,
        requester: Requester,
        cs: CsId,
        report: CountReport,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        self.exchange.on_report(requester, cs, report, registry, cx);
    }

    pub fn applied(&mut self, changes: &Changes, registry: &CsRegistry, cx: &mut Context<'_>) {
        changes.space.iter().for_each(|&(file, index)| self.sums.note(file, index, cx.state, cx.now()));
        self.sums.note_counted(self.exchange.answer_stored(registry, cx));
    }

    pub fn sum(&mut self, budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
        let wanted = self.sums.tick(budget, cx);
        self.exchange.want(wanted, registry, cx);
    }

    pub fn store(&mut self, cx: &mut Context<'_>) {
        self.exchange.store(cx);
    }

    pub fn disconnected(&mut self, conn: ConnId) {
        self.exchange.disconnected(conn);
    }

    pub fn redirect(self, cx: &mut Context<'_>) {
        self.exchange.redirect(cx);
    }
}
