//! A chunk server's copy of the metadata archive (docs/internals/archive.md): the files `shard-000/archive-N`.
//!
//! A file has two head blocks, which are written in turn, and then the generation's bytes. A head block is [`MAGIC`], the
//! CRC-32 of all that follows, the length of the rkyv part (u32), a sequence number (u64), and rkyv of [`GenerationHead`].
//! The head's [`LogHash`] follows, or zeros.
//!
//! Invariants:
//! - a head is written when all that it covers is durable, and never over the newest one;
//! - the heads are durably gone before the bytes that they cover, or the master would continue a damaged file;
//! - commands end in their order, so each answer describes what is on the disk;
//! - nothing else depends on these files: a shard that can't use them keeps serving.

use shards::fields::{u32_at, u64_at};
use shards::{BLOCK_BYTES, Buf, BufMut, ConnId, Durability, FileHandle, Io, OpId, OpenHow};
use std::collections::VecDeque;
use std::io;
use wire::archive::{
    ArchiveCommand, ArchiveReply, GenerationHead, LogHash, MAX_TRANSFER_BYTES, SLOTS, SlotContents,
};
use wire::recovery::CsMembership;
use wire::{Status, decode, encode};

pub(crate) const ARCHIVE_OP: OpId = OpId(0x04 << 56 | 0x200);
const MAGIC: [u8; 8] = *b"PSARCHV1";
const FIELDS_BYTES: usize = 24;
/// Where the generation's bytes begin in the file.
pub const HEADS_BYTES: usize = 2 * BLOCK_BYTES;
/// A peer waits for each answer, so only commands of lost sessions can queue up.
const MAX_QUEUED: usize = 4;

/// The file of a slot, relative to the shard's directory.
pub fn file_name(slot: usize) -> String {
    format!("archive-{slot}")
}

fn encode_head(sequence: u64, head: &GenerationHead) -> Buf {
    let (body, mut block) = (encode!(head), BufMut::zeroed(BLOCK_BYTES));
    block[..8].copy_from_slice(&MAGIC);
    block[12..16].copy_from_slice(&(body.len() as u32).to_le_bytes());
    block[16..24].copy_from_slice(&sequence.to_le_bytes());
    block[FIELDS_BYTES..][..body.len()].copy_from_slice(&body);
    if let Some(LogHash { hash, tag }) = head.log_hash {
        let behind = &mut block[FIELDS_BYTES + body.len()..];
        behind[..8].copy_from_slice(&hash.to_le_bytes());
        behind[8..][..tag.len()].copy_from_slice(&tag);
    }
    let crc = wire::crc(&block[12..]);
    block[8..12].copy_from_slice(&crc.to_le_bytes());
    block.freeze()
}

/// The newest intact head among the first [`HEADS_BYTES`] of a file, with its sequence number.
pub fn newest_head(heads: &[u8]) -> Option<(u64, GenerationHead)> {
    let decode_head = |block: &[u8]| {
        if !block.starts_with(&MAGIC) || u32_at(block, 8) != wire::crc(&block[12..]) {
            return None;
        }
        let (body, behind) = block[FIELDS_BYTES..].split_at_checked(u32_at(block, 12) as usize)?;
        let (hash, behind) = behind.split_first_chunk()?;
        let (hash, tag) = (u64::from_le_bytes(*hash), *behind.first_chunk()?);
        let log_hash = (tag != [0; 16]).then_some(LogHash { hash, tag });
        Some((u64_at(block, 16), GenerationHead { log_hash, ..decode!(GenerationHead, body).ok()? }))
    };
    heads.chunks_exact(BLOCK_BYTES).take(2).filter_map(decode_head).max_by_key(|(sequence, _)| *sequence)
}

struct Slot {
    file: FileHandle,
    contents: SlotContents,
    /// Of the newest head.
    sequence: u64,
    file_bytes: u64,
    /// The heads have been read.
    is_loaded: bool,
}

/// The disk operation in flight.
enum Step {
    Load(usize),
    Read,
    WriteData(usize, Option<GenerationHead>),
    WriteHead(usize, GenerationHead),
    Punch(usize, Cleared),
    Sync(usize, Cleared),
}

/// The two stages in which a file is cleared.
enum Cleared {
    Heads,
    All,
}

#[derive(Default)]
pub(crate) struct ArchiveFiles {
    dir: String,
    /// Those that are open.
    slots: Vec<Slot>,
    /// Each with the connection that gets the answer.
    queue: VecDeque<(ConnId, ArchiveCommand)>,
    running: Option<(ConnId, Step)>,
    replies: Vec<(ConnId, ArchiveReply)>,
}

impl ArchiveFiles {
    pub fn new(shard_dir: &str) -> ArchiveFiles {
        ArchiveFiles { dir: shard_dir.into(), ..ArchiveFiles::default() }
    }

    /// Blocks, so a shard calls it at its start. Only in a cluster that was upgraded since, the first command does.
    pub fn open(&mut self, io: &mut dyn Io) -> io::Result<()> {
        for slot in self.slots.len()..SLOTS {
            let how = OpenHow { create: true, direct: true, read_only: false };
            let file = io.open(&format!("{}/{}", self.dir, file_name(slot)), how)?;
            let file_bytes = io.file_len(file)?;
            let is_empty = io.next_data(file, 0)? == u64::MAX;
            let contents = if is_empty { SlotContents::Empty } else { SlotContents::Partial };
            self.slots.push(Slot { file, contents, sequence: 0, file_bytes, is_loaded: is_empty });
        }
        Ok(())
    }

    pub(crate) fn on_command(
        &mut self,
        conn: ConnId,
        command: ArchiveCommand,
        membership: &CsMembership,
        io: &mut dyn Io,
    ) {
        self.queue.retain(|(from, _)| *from == conn);
        match self.open(io) {
            Ok(()) if self.queue.len() < MAX_QUEUED => self.queue.push_back((conn, command.unpacked())),
            Ok(()) => self.replies.push((conn, refusal("too many commands at once"))),
            Err(error) => self.replies.push((conn, failure(&error))),
        }
        self.advance(membership, io);
    }

    pub fn on_disk(&mut self, result: io::Result<Buf>, membership: &CsMembership, io: &mut dyn Io) {
        let (conn, step) = self.running.take().expect("only an operation that was begun ends");
        match (step, result) {
            // A file that can't be read counts as partial, and the master clears it.
            (Step::Load(slot), heads) => {
                let slot = &mut self.slots[slot];
                if let Some((sequence, head)) = heads.ok().and_then(|heads| newest_head(&heads)) {
                    (slot.sequence, slot.contents) = (sequence, SlotContents::Complete(head));
                }
                slot.is_loaded = true;
            }
            (_, Err(error)) => {
                tracing::warn!(%error, dir = self.dir, "archive_failed");
                self.replies.push((conn, failure(&error)));
            }
            (Step::Read, Ok(data)) => self.replies.push((conn, ArchiveReply::Data(data.to_vec()))),
            (Step::WriteData(slot, Some(head)), Ok(_)) => {
                let Slot { file, sequence, .. } = self.slots[slot];
                let (offset, block) = (sequence % 2 * BLOCK_BYTES as u64, encode_head(sequence + 1, &head));
                io.write(file, offset, vec![block], Durability::Durable, ARCHIVE_OP);
                self.running = Some((conn, Step::WriteHead(slot, head)));
            }
            (Step::WriteData(_, None), Ok(_)) => self.list(conn, None),
            (Step::WriteHead(slot, head), Ok(_)) => {
                self.slots[slot].sequence += 1;
                self.slots[slot].contents = SlotContents::Complete(head);
                self.list(conn, None);
            }
            (Step::Punch(slot, part), Ok(_)) => {
                io.sync(self.slots[slot].file, ARCHIVE_OP);
                self.running = Some((conn, Step::Sync(slot, part)));
            }
            (Step::Sync(slot, Cleared::Heads), Ok(_)) => {
                let Slot { file, file_bytes, .. } = self.slots[slot];
                io.punch(file, 0, file_bytes.max(1).next_multiple_of(BLOCK_BYTES as u64), ARCHIVE_OP);
                self.running = Some((conn, Step::Punch(slot, Cleared::All)));
            }
            (Step::Sync(slot, Cleared::All), Ok(_)) => {
                (self.slots[slot].contents, self.slots[slot].sequence) = (SlotContents::Empty, 0);
                self.list(conn, None);
            }
        }
        self.advance(membership, io);
    }

    pub(crate) fn take_replies(&mut self) -> Vec<(ConnId, ArchiveReply)> {
        std::mem::take(&mut self.replies)
    }

    fn list(&mut self, conn: ConnId, membership: Option<CsMembership>) {
        let slots = self.slots.iter().map(|slot| slot.contents).collect();
        self.replies.push((conn, ArchiveReply::of_slots(slots, membership)));
    }

    /// Begins commands until one needs the disk.
    fn advance(&mut self, membership: &CsMembership, io: &mut dyn Io) {
        while self.running.is_none()
            && let Some(&(conn, _)) = self.queue.front()
        {
            if let Some(slot) = self.slots.iter().position(|slot| !slot.is_loaded) {
                io.read(self.slots[slot].file, 0, HEADS_BYTES, ARCHIVE_OP);
                self.running = Some((conn, Step::Load(slot)));
                return;
            }
            let (_, command) = self.queue.pop_front().expect("it has a front");
            match command {
                ArchiveCommand::List => self.list(conn, None),
                ArchiveCommand::ListWithMembership => self.list(conn, Some(membership.clone())),
                ArchiveCommand::Write { ref bytes, .. } if !has_space_for(bytes.len(), io) => {
                    self.replies.push((conn, failure(&io::ErrorKind::StorageFull.into())))
                }
                command => match self.begin(command, io) {
                    Some(step) => self.running = Some((conn, step)),
                    None => self.replies.push((conn, refusal("there is no such place in the archive"))),
                },
            }
        }
    }

    /// `None` if the command is out of bounds.
    fn begin(&mut self, command: ArchiveCommand, io: &mut dyn Io) -> Option<Step> {
        let is_whole = |offset: u64, length: usize| {
            offset % BLOCK_BYTES as u64 == 0
                && length % BLOCK_BYTES == 0
                && (1..=MAX_TRANSFER_BYTES).contains(&length)
        };
        match command {
            ArchiveCommand::Read { slot, offset, length } => {
                let slot = self.slots.get(usize::from(slot))?;
                if !is_whole(offset, length as usize) || offset >= slot.file_bytes {
                    return None;
                }
                io.read(slot.file, HEADS_BYTES as u64 + offset, length as usize, ARCHIVE_OP);
                Some(Step::Read)
            }
            ArchiveCommand::Write { slot: number, offset, bytes, head } => {
                let slot = self.slots.get_mut(usize::from(number))?;
                let covered = slot.contents.head().map_or(0, |head| head.bytes);
                if !is_whole(offset, bytes.len())
                    || !(covered..=slot.file_bytes.max(covered)).contains(&offset)
                {
                    return None;
                }
                let end = offset.checked_add(bytes.len() as u64).filter(|end| *end < 1 << 50)?;
                if head.is_some_and(|head| head.bytes != end) {
                    return None;
                }
                if slot.contents == SlotContents::Empty {
                    slot.contents = SlotContents::Partial;
                }
                slot.file_bytes = slot.file_bytes.max(HEADS_BYTES as u64 + end);
                let parts = vec![Buf::from_slice(&bytes)];
                io.write(slot.file, HEADS_BYTES as u64 + offset, parts, Durability::Durable, ARCHIVE_OP);
                Some(Step::WriteData(number.into(), head))
            }
            ArchiveCommand::Clear { slot: number } => {
                let slot = self.slots.get_mut(usize::from(number))?;
                slot.contents = SlotContents::Partial;
                io.punch(slot.file, 0, HEADS_BYTES as u64, ARCHIVE_OP);
                Some(Step::Punch(number.into(), Cleared::Heads))
            }
            ArchiveCommand::List
            | ArchiveCommand::ListWithMembership
            | ArchiveCommand::WriteHashed { .. } => None,
        }
    }
}

/// The reserve of the file system is for overwrites and for acknowledged data, which rank above the archive.
fn has_space_for(bytes: usize, io: &mut dyn Io) -> bool {
    io.disk_space().ok().is_none_or(|(_, free)| free >= crate::store::DISK_RESERVE_BYTES + bytes as u64)
}

fn refusal(detail: &str) -> ArchiveReply {
    ArchiveReply::Failed { status: Status::BadRequest, detail: detail.into() }
}

fn failure(error: &io::Error) -> ArchiveReply {
    let status = if error.kind() == io::ErrorKind::StorageFull { Status::NoSpace } else { Status::IoError };
    ArchiveReply::Failed { status, detail: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::{CrashKind, TestIo};
    use wire::ClusterId;

    fn head(blocks: u64) -> GenerationHead {
        GenerationHead {
            history: ClusterId([1; 16]),
            salt: [2; 32],
            key_check: [3; 16],
            recipients: [4; 16],
            snapshot_index: 5,
            snapshot_bytes: 6,
            begun_ms: 7,
            last_index: 8,
            last_term: 9,
            bytes: blocks * BLOCK_BYTES as u64,
            log_hash: Some(LogHash { hash: blocks, tag: [11; 16] }),
        }
    }

    /// Writes this block of slot 1, filled with its number plus one.
    fn append(block: u64) -> ArchiveCommand {
        let (offset, bytes) = (block * BLOCK_BYTES as u64, vec![block as u8 + 1; BLOCK_BYTES]);
        ArchiveCommand::Write { slot: 1, offset, bytes, head: Some(head(block + 1)) }.packed()
    }

    fn run(files: &mut ArchiveFiles, io: &mut TestIo, command: ArchiveCommand) -> ArchiveReply {
        files.on_command(ConnId(1), command, &CsMembership::default(), io);
        while let Some((_, result)) = io.complete_next() {
            files.on_disk(result, &CsMembership::default(), io);
        }
        files.take_replies().pop().expect("an answer").1
    }

    fn contents(files: &mut ArchiveFiles, io: &mut TestIo) -> SlotContents {
        run(files, io, ArchiveCommand::List).slots().expect("a list")[1]
    }

    fn is_intact(files: &mut ArchiveFiles, io: &mut TestIo, head: &GenerationHead) -> bool {
        let read = ArchiveCommand::Read { slot: 1, offset: 0, length: head.bytes as u32 };
        let expected = (1..).flat_map(|byte| [byte; BLOCK_BYTES]).take(head.bytes as usize).collect();
        run(files, io, read) == ArchiveReply::Data(expected)
    }

    #[test]
    fn a_power_loss_at_any_step_leaves_a_head_that_covers_only_durable_bytes() {
        for seed in 0..60 {
            let (mut io, mut files) = (TestIo::new(seed), ArchiveFiles::new("shard"));
            (0..2).for_each(|block| _ = run(&mut files, &mut io, append(block)));
            files.on_command(ConnId(1), append(2), &CsMembership::default(), &mut io);
            for _ in 0..seed % 3 {
                let (_, result) = io.complete_next().expect("a write");
                files.on_disk(result, &CsMembership::default(), &mut io);
            }
            let least = 2 + files.take_replies().len() as u64;
            let mut io = TestIo::with_disk(io.crash(CrashKind::Power, seed), seed);
            let mut files = ArchiveFiles::new("shard");
            let found = *contents(&mut files, &mut io).head().expect("a head");
            let blocks = found.bytes / BLOCK_BYTES as u64;
            assert!(blocks >= least && found == head(blocks), "seed {seed}: {found:?}");
            assert!(is_intact(&mut files, &mut io, &found), "seed {seed}");
        }
    }

    #[test]
    fn a_power_loss_while_a_slot_is_cleared_leaves_no_head_without_its_bytes() {
        for seed in 0..200 {
            let mut io = TestIo::new(seed);
            let mut files = ArchiveFiles::new("shard");
            (0..2).for_each(|block| _ = run(&mut files, &mut io, append(block)));
            files.on_command(ConnId(1), ArchiveCommand::Clear { slot: 1 }, &CsMembership::default(), &mut io);
            for _ in 0..seed % 4 {
                let Some((_, result)) = io.complete_next() else { break };
                files.on_disk(result, &CsMembership::default(), &mut io);
            }
            let mut io = TestIo::with_disk(io.crash(CrashKind::Power, seed), seed);
            let mut files = ArchiveFiles::new("shard");
            if let Some(found) = contents(&mut files, &mut io).head() {
                assert!(is_intact(&mut files, &mut io, found), "seed {seed}");
            }
        }
    }

    #[test]
    fn what_a_head_covers_changes_only_when_the_slot_is_cleared() {
        let (mut io, mut files) = (TestIo::new(1), ArchiveFiles::new("shard"));
        (0..2).for_each(|block| _ = run(&mut files, &mut io, append(block)));
        let write =
            |slot, offset, length| ArchiveCommand::Write { slot, offset, bytes: vec![0; length], head: None };
        let read = |offset, length| ArchiveCommand::Read { slot: 1, offset, length };
        for bad in [
            append(1),
            append(100),
            write(3, 0, BLOCK_BYTES),
            write(0, 0, 100),
            write(0, 0, 0),
            write(1, u64::MAX - 4095, BLOCK_BYTES),
            read(0, u32::MAX - 4095),
            read(u64::MAX - 4095, 4096),
            ArchiveCommand::Clear { slot: 3 },
        ] {
            assert!(matches!(
                run(&mut files, &mut io, bad),
                ArchiveReply::Failed { status: Status::BadRequest, .. }
            ));
        }
        assert_eq!(contents(&mut files, &mut io), SlotContents::Complete(head(2)));
        run(&mut files, &mut io, ArchiveCommand::Clear { slot: 1 });
        run(&mut files, &mut io, append(0));
        let mut io = TestIo::with_disk(io.crash(CrashKind::Power, 1), 1);
        assert_eq!(contents(&mut ArchiveFiles::new("shard"), &mut io), SlotContents::Complete(head(1)));
    }

    #[test]
    fn a_head_has_these_bytes_and_any_damage_is_found() {
        let unhashed = GenerationHead { log_hash: None, ..head(1) };
        let block = encode_head(10, &unhashed);
        let golden = [
            "50534152434856313bbcc995800000000a00000000000000",
            &"01".repeat(16),
            &"02".repeat(32),
            &"03".repeat(16),
            &"04".repeat(16),
            "050000000000000006000000000000000700000000000000080000000000000009000000000000000010000000000000",
        ];
        assert_eq!(shards::text::hex(&block[..FIELDS_BYTES + 128]), golden.concat());
        assert_eq!(newest_head(&block), Some((10, unhashed)));
        let block = encode_head(10, &head(1));
        assert_eq!(
            shards::text::hex(&block[FIELDS_BYTES + 128..][..24]),
            format!("0100000000000000{}", "0b".repeat(16))
        );
        assert_eq!(newest_head(&block), Some((10, head(1))));
        for at in 0..BLOCK_BYTES {
            let mut damaged = block.to_vec();
            damaged[at] ^= 1;
            assert_eq!((newest_head(&damaged), newest_head(&block[..at])), (None, None), "byte {at}");
        }
    }
}
