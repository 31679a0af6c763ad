//! Ranges of one file that another file takes over by sharing their chunks (`copy_file_range`; docs/internals/posix.md).
//!
//! Invariants:
//! - a shared chunk has the same index in all its files, as in a clone;
//! - no byte of the target changes that is within its size and outside the range. What the chunks hold behind its size
//!   is an unclean tail, which a writer zeroes before the file grows over it;
//! - the target's writer needs a new lease afterwards: chunk servers refuse one that is older than the last to write the
//!   chunk.

use super::Tables;
use super::chunks::give_up_chunks;
use super::leases::settle;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::namespace::{Body, FILL_XATTR, Inode, Namespace, Runs};
use std::ops::Range;
use wire::mds_api::{ClientNote, LeaseMode, MAX_SHARED_CHUNKS, MdsReply, ReleasedLease};
use wire::{ChunkId, ClientId, FileId, LeaseId, Status};

/// How the chunks of the target change, by index.
struct Exchange {
    dropped: Vec<(u32, ChunkId)>,
    gained: Vec<(u32, ChunkId)>,
}

impl Exchange {
    fn plan(
        namespace: &Namespace,
        source: &Inode,
        target: &Inode,
        size: u64,
        bytes: Range<u64>,
    ) -> Result<Exchange, &'static str> {
        let (Body::File { size_bytes: source_size, chunks: theirs }, Body::File { size_bytes, chunks: ours }) =
            (&source.body, &target.body)
        else {
            return Err("only regular files share chunks");
        };
        // A copy into another tier is made to have the data there.
        let layout = |inode: &Inode| (inode.chunk_bytes, namespace.with_default(inode.policy));
        if layout(source) != layout(target) {
            return Err("the files differ in chunk size or replication");
        }
        if bytes.is_empty() || bytes.end > *source_size || size != *size_bytes {
            return Err("a size has changed");
        }
        let chunk_bytes = u64::from(target.chunk_bytes);
        let (first, behind) = (bytes.start / chunk_bytes, bytes.end.div_ceil(chunk_bytes));
        if behind - first > MAX_SHARED_CHUNKS || behind > u64::from(u32::MAX) {
            return Err("the range is too long");
        }
        // Chunks between the target's end and the range can only hold what a writer has left behind.
        let lowest = first.min(size.div_ceil(chunk_bytes)) as u32;
        let (first, behind) = (first as u32, behind as u32);
        let differs = |other: &Runs, (index, chunk): (u32, ChunkId)| {
            other.range(index, 1).next() != Some((index, chunk))
        };
        let dropped =
            ours.range(lowest, behind - lowest).filter(|own| own.0 < first || differs(theirs, *own));
        let gained = theirs.range(first, behind - first).filter(|their| differs(ours, *their));
        let exchange = Exchange { dropped: dropped.collect(), gained: gained.collect() };
        let loses_bytes = |(index, _): &(u32, ChunkId)| {
            let start = u64::from(*index) * chunk_bytes;
            let used = start..size.min(start + chunk_bytes);
            !used.is_empty() && (used.start < bytes.start || used.end > bytes.end)
        };
        match exchange.dropped.iter().chain(&exchange.gained).any(loses_bytes) {
            true => Err("the range covers only a part of a chunk"),
            false => Ok(exchange),
        }
    }
}

pub(super) fn share_chunks(
    tables: &mut Tables,
    client: ClientId,
    from: FileId,
    (to, lease, size): (FileId, LeaseId, u64),
    bytes: Range<u64>,
) -> Result<MdsReply, Refusal> {
    if !tables.leases.holds(tables.namespace, client, to, lease)
        || !tables.leases.writes(tables.namespace, client, to)
    {
        return refuse(Status::LeaseLost, format!("lease {lease} of file {to}"));
    }
    let source = tables.namespace.inode(from)?;
    let Exchange { dropped, gained } =
        Exchange::plan(tables.namespace, source, tables.namespace.inode(to)?, size, bytes)
            .or_else(|why| refuse(Status::NotSupported, why))?;
    if dropped.is_empty() && gained.is_empty() {
        return Ok(MdsReply::Done);
    }
    if let Some(writer) = source.leases().iter().find(|lease| lease.mode == LeaseMode::Write) {
        if !writer.settled {
            tables
                .effects
                .push(Effect::TellClient { client: writer.client, note: ClientNote::Settle { file: from } });
            return refuse(Status::FileBusy, format!("client {} has not paused its writes", writer.client));
        }
        tables
            .effects
            .push(Effect::TellClient { client: writer.client, note: ClientNote::GoOn { file: from } });
    }
    let fill = source.xattr(FILL_XATTR).filter(|_| tables.namespace.was_measured(from)).cloned();
    let target = tables.namespace.inode_mut(to)?;
    // The best estimate until the writer has measured the target.
    if let Some(fill) = fill {
        target.change_extras(|extras| extras.xattrs.insert(FILL_XATTR.into(), fill));
    }
    let Body::File { chunks: runs, .. } = &mut target.body else { unreachable!("the plan has looked at it") };
    dropped.iter().for_each(|(index, _)| runs.remove(*index));
    gained.iter().for_each(|(index, chunk)| runs.insert(*index, *chunk));
    tables.chunks.share_with(to, gained.into_iter().map(|(_, chunk)| chunk));
    let dropped: Vec<ChunkId> = dropped.into_iter().map(|(_, chunk)| chunk).collect();
    give_up_chunks(tables, to, &dropped);
    settle(tables.namespace, tables.leases, client, &ReleasedLease::unchanged(to, lease))?;
    tables.namespace.attr(to).map(MdsReply::Attr)
}
