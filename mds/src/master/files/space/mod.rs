//! Keeps the sums of each file's space up to date (docs/internals/space.md).
//!
//! | part | owns |
//! |---|---|
//! | `exchange` | the reports of the shards, and the counts that are wanted of each |
//! | `review` | the chunks that a change of the metadata may have made due for a conversion |
//! | `sums` | the files whose sums are outdated, and the partial sums of those that are being written |
//!
//! Nothing here has to outlive the master: a shard repeats its report until the counts are in the log, and a new master sums
//! all files anew, in the background.

mod exchange;
mod review;
mod sums;

use crate::master::chunks::coding::Coding;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::server::Requester;
use crate::state::Changes;
use shards::ConnId;
use wire::CsId;

#[derive(Default)]
pub struct SpaceWatch {
    exchange: exchange::Exchange,
    review: review::Review,
    sums: sums::Sums,
}

impl SpaceWatch {
    pub fn on_report(
        &mut self,
        requester: Requester,
        cs: CsId,
        report: impl Into<exchange::Report>,
        coding: &mut Coding,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        self.exchange.on_report(requester, cs, report.into(), coding, registry, cx);
    }

    pub fn applied(
        &mut self,
        changes: &Changes,
        coding: &mut Coding,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        changes.space.iter().for_each(|&(file, index)| self.sums.note(file, index, cx.state, cx.now()));
        self.review.note(changes, cx.state);
        self.sums.note_counted(self.exchange.answer_stored(coding, registry, cx));
    }

    pub fn sum(&mut self, budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
        let wanted = self.sums.tick(budget, cx);
        self.exchange.want(wanted, registry, cx);
    }

    /// Has those of the next chunks counted that will need a job. The answer to the count leaves a reminder with the shard.
    pub fn review(&mut self, budget: usize, coding: &Coding, registry: &CsRegistry, cx: &mut Context<'_>) {
        let (mut chunks, servers) = (self.review.next(budget, cx.state), registry.servers(cx));
        chunks.retain(|chunk| coding.has_unlisted_work(*chunk, servers, cx));
        self.exchange.want(chunks, registry, cx);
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
