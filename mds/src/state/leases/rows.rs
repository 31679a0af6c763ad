//! [`Leases`] in a snapshot of the state.

use super::{Answer, Leases, Session};
use crate::state::format::stored::Stored;
use crate::state::format::{Block, Counters, FEW_ROWS, Order, ROWS, Sections, Small, of_map, stored};
use rkyv::{Archive, Deserialize, Serialize};
use wire::{ClientId, FileId};

#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) struct SessionRow {
    pub client: ClientId,
    pub host: String,
    pub mount_point: String,
    pub nonce: u64,
    pub files: Vec<FileId>,
    pub answers: Vec<(u64, Answer)>,
}

pub(in crate::state) fn from_head(counters: &Counters, small: &Small) -> Leases {
    Leases {
        next_client: counters.next_client,
        next_lease: counters.next_lease,
        revoked: small.revoked.clone(),
        ..Leases::default()
    }
}

pub(in crate::state) fn load(leases: &mut Leases, block: Block) {
    match block {
        Block::Sessions(rows) => {
            for SessionRow { client, host, mount_point, nonce, files, answers } in rows {
                let files = files.into_iter().collect();
                let answers = answers.into_iter().collect();
                leases.sessions.insert(client, Session { host, mount_point, nonce, files, answers });
            }
        }
        Block::Fences(rows) => rows.into_iter().for_each(|(host, fence)| leases.fences.set(&host, fence)),
        Block::Revoking(rows) => leases.revoking.extend(rows),
        Block::Locks(rows) => leases.locks.extend(rows.into_iter().map(|(lease, mode)| (lease, mode.load()))),
        Block::Owners(rows) => leases.owners.extend(rows),
        Block::Attachments(rows) => leases.attachments.load(rows),
        Block::Migrations(rows) => leases.claimants.load_migrations(rows),
        Block::Suspensions(rows) => leases.claimants.load_suspensions(rows),
        Block::Holders(rows) => {
            rows.into_iter().for_each(|(file, holders)| leases.holdings.load(file, holders))
        }
        Block::ToolAnswers(rows) => {
            for (entry, request, answer) in rows {
                leases.tool_answers.insert(entry, request, answer);
            }
        }
        _ => unreachable!("the block is of another part"),
    }
}

pub(in crate::state) fn write(
    leases: &Leases,
    counters: &mut Counters,
    small: &mut Small,
    sections: &mut Sections,
) {
    let Leases {
        sessions,
        fences,
        next_client,
        next_lease,
        revoking,
        revoked,
        locks,
        owners,
        claimants,
        attachments,
        holdings,
        tool_answers,
    } = leases.clone();
    *counters = Counters { next_client, next_lease, ..*counters };
    small.revoked = revoked;
    sections.add(Order::Sessions, of_map(sessions, FEW_ROWS, session_row, Block::Sessions));
    sections.add(
        Order::Fences,
        of_map(fences.into_rows(), 1, |host, fence| (host.clone(), fence.clone()), Block::Fences),
    );
    sections.add(Order::Revoking, of_map(revoking, ROWS, |lease, file| (*lease, *file), Block::Revoking));
    sections.add(
        Order::Locks,
        of_map(locks, ROWS, |lease, mode| (*lease, stored::LeaseMode::store(mode)), Block::Locks),
    );
    sections.add(Order::Owners, of_map(owners, ROWS, |file, record| (*file, *record), Block::Owners));
    let row = |entry: &u64, (request, answer): &(u64, Answer)| (*entry, *request, answer.clone());
    sections.add(Order::ToolAnswers, of_map(tool_answers.into_rows(), FEW_ROWS, row, Block::ToolAnswers));
    holdings.write(sections);
    attachments.write(sections);
    claimants.write(sections);
}

fn session_row(client: &ClientId, session: &Session) -> SessionRow {
    SessionRow {
        client: *client,
        host: session.host.clone(),
        mount_point: session.mount_point.clone(),
        nonce: session.nonce,
        files: session.files.iter().copied().collect(),
        answers: session.answers.iter().map(|(request, answer)| (*request, answer.clone())).collect(),
    }
}
