//! The messages of a frontend that still have an effect, with their files. The next server of a [kept
//! connection](shards::kept_connection) handles them again, and so has the session that this one had.
//!
//! Its format is in docs/formats.md. A message replaces those that it undoes, so a transcript does not grow with time.

use crate::error::Error;
use crate::message::*;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use shards::kept_connection::KeptConnection;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

/// Our own entry: the capacity in sectors that the frontend knows.
const CAPACITY: u32 = u32::from_be_bytes(*b"pcs2");

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    request: u32,
    payload: Vec<u8>,
    /// Indices among the files of the connection.
    files: Vec<u32>,
}

impl Entry {
    fn field<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.payload.get(offset..)?.first_chunk().copied()
    }

    fn queue(&self) -> Option<u32> {
        match self.request {
            SET_VRING_NUM | SET_VRING_ADDR | SET_VRING_BASE | SET_VRING_ENABLE | GET_VRING_BASE => {
                self.field(0).map(u32::from_ne_bytes)
            }
            SET_VRING_KICK | SET_VRING_CALL | SET_VRING_ERR => {
                self.field(0).map(|value| (u64::from_ne_bytes(value) & QUEUE_MASK) as u32)
            }
            _ => None,
        }
    }

    fn logs(&self) -> bool {
        self.field(0).is_some_and(|features| u64::from_ne_bytes(features) & F_LOG_ALL != 0)
    }

    /// Whether `old` has no effect after this entry.
    fn undoes(&self, old: &Entry) -> bool {
        match self.request {
            RESET_OWNER => old.queue().is_some() || old.request == SET_INFLIGHT_FD,
            SET_MEM_TABLE => matches!(old.request, SET_MEM_TABLE | ADD_MEM_REG | REM_MEM_REG),
            ADD_MEM_REG => false,
            REM_MEM_REG => old.request == ADD_MEM_REG && old.field::<8>(8) == self.field(8),
            GET_VRING_BASE => {
                matches!(old.request, SET_VRING_KICK | SET_VRING_BASE) && old.queue() == self.queue()
            }
            request => old.request == request && old.queue() == self.queue(),
        }
    }
}

/// Adds an entry that was handled, and returns the files that are not needed any more.
fn apply(entries: &mut Vec<Entry>, mut new: Entry) -> Vec<u32> {
    let logs = |entry: &Entry| entry.request == SET_FEATURES && entry.logs();
    let ends_log = new.request == SET_FEATURES && !new.logs() && entries.iter().any(logs);
    let is_undone = |old: &mut Entry| new.undoes(old) || ends_log && old.request == SET_LOG_BASE;
    let undone: Vec<Entry> = entries.extract_if(.., is_undone).collect();
    match new.request {
        RESET_OWNER => {}
        // Otherwise the region is one of a table.
        REM_MEM_REG if !undone.is_empty() => {}
        GET_VRING_BASE => {
            new.request = SET_VRING_BASE;
            entries.push(new);
        }
        _ => entries.push(new),
    }
    undone.into_iter().flat_map(|entry| entry.files).collect()
}

fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for Entry { request, payload, files } in entries {
        let head = [*request, payload.len() as u32, files.len() as u32];
        bytes.extend(head.iter().chain(files).flat_map(|word| word.to_le_bytes()));
        bytes.extend(payload);
    }
    bytes
}

fn decode(mut bytes: &[u8]) -> Option<Vec<Entry>> {
    fn word(bytes: &mut &[u8]) -> Option<u32> {
        Some(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?))
    }
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let request = word(&mut bytes)?;
        let length = word(&mut bytes)? as usize;
        let files = (0..word(&mut bytes)?).map(|_| word(&mut bytes)).collect::<Option<_>>()?;
        entries.push(Entry { request, payload: bytes.split_off(..length)?.to_vec(), files });
    }
    Some(entries)
}

/// Panics unless the bytes are refused, or are the encoding of what they decode to.
#[cfg(any(test, feature = "fuzz"))]
pub fn damaged_transcript(bytes: &[u8]) {
    assert!(decode(bytes).is_none_or(|entries| encode(&entries) == bytes));
}

/// What a server has left to its successor.
pub struct Replay {
    pub messages: Vec<Message>,
    pub announced_sectors: Option<u64>,
}

/// Without a kept connection it records nothing.
pub struct Transcript {
    kept: Option<KeptConnection>,
    entries: Vec<Entry>,
}

impl Transcript {
    pub fn open(kept: Option<KeptConnection>) -> Result<Transcript, Error> {
        let entries = decode(kept.as_ref().map_or(&[], KeptConnection::state)).ok_or(Error::Transcript)?;
        Ok(Transcript { kept, entries })
    }

    /// Whether an earlier server has answered a message.
    pub fn is_inherited(&self) -> bool {
        !self.entries.is_empty()
    }

    pub fn replay(&mut self) -> Result<Replay, Error> {
        let mut replay = Replay { messages: Vec::new(), announced_sectors: None };
        for entry in &self.entries {
            if entry.request == CAPACITY {
                replay.announced_sectors = entry.field(0).map(u64::from_le_bytes);
                continue;
            }
            let files = entry.files.iter().map(|index| self.kept.as_mut()?.take_inherited(*index));
            let files = files.collect::<Option<_>>().ok_or(Error::Transcript)?;
            replay.messages.push(Message {
                request: entry.request,
                flags: 0,
                payload: entry.payload.clone(),
                files,
            });
        }
        Ok(replay)
    }

    /// Waits for the next message. The connection is not at rest from then on, until [`Transcript::answered`].
    pub fn receive(&self, socket: &UnixStream) -> io::Result<Option<Message>> {
        if let Some(kept) = &self.kept {
            while poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).is_err() {}
            kept.leave_rest();
        }
        Message::receive(socket)
    }

    /// Keeps the files of a message before it is handled. `None`: the message changes nothing.
    pub fn begin(&mut self, message: &Message) -> Option<Entry> {
        let files = match message.request {
            SET_MEM_TABLE => message.u32(0).ok()? as usize,
            SET_BACKEND_REQ_FD | ADD_MEM_REG | SET_LOG_BASE | SET_INFLIGHT_FD => 1,
            SET_VRING_KICK | SET_VRING_CALL | SET_VRING_ERR => 1,
            SET_VRING_NUM | SET_VRING_ADDR | SET_VRING_BASE | SET_VRING_ENABLE | GET_VRING_BASE => 0,
            RESET_OWNER | SET_FEATURES | SET_CONFIG | REM_MEM_REG => 0,
            _ => return None,
        };
        let kept = self.kept.as_mut()?;
        let files = message.files.iter().take(files).map(|file| kept.keep_file(file)).collect();
        Some(Entry { request: message.request, payload: message.payload.clone(), files })
    }

    /// `reply`: the payload of the answer, or `None` if the message was refused.
    pub fn end(&mut self, mut entry: Entry, reply: Option<&[u8]>) {
        let unused = match reply {
            None => entry.files,
            Some(reply) => {
                if entry.request == GET_VRING_BASE {
                    entry.payload = reply.to_vec();
                }
                apply(&mut self.entries, entry)
            }
        };
        if let Some(kept) = &mut self.kept {
            unused.into_iter().for_each(|index| kept.forget_file(index));
        }
    }

    /// The frontend has its answer, so the connection comes to rest.
    pub fn answered(&mut self, announced_sectors: Option<u64>) -> io::Result<()> {
        let Some(kept) = &mut self.kept else { return Ok(()) };
        let payload = announced_sectors.map_or(Vec::new(), |sectors| sectors.to_le_bytes().to_vec());
        apply(&mut self.entries, Entry { request: CAPACITY, payload, files: Vec::new() });
        kept.save(encode(&self.entries))?;
        kept.flag().rest();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(request: u32, words: &[u64], files: &[u32]) -> Entry {
        let payload = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        Entry { request, payload, files: files.to_vec() }
    }

    #[test]
    fn a_transcript_has_only_what_still_counts() {
        let stopped = Entry { request: GET_VRING_BASE, payload: pair(1, 9), files: Vec::new() };
        let mut entries = Vec::new();
        for (new, unused) in [
            (entry(SET_MEM_TABLE, &[2], &[0, 1]), &[][..]),
            (entry(REM_MEM_REG, &[0, 4096], &[]), &[]),
            (entry(ADD_MEM_REG, &[0, 4096], &[2]), &[]),
            (entry(REM_MEM_REG, &[0, 4096], &[]), &[2]),
            (entry(SET_VRING_KICK, &[0], &[3]), &[]),
            (entry(SET_VRING_KICK, &[1], &[4]), &[]),
            (entry(SET_VRING_KICK, &[1], &[5]), &[4]),
            (entry(SET_LOG_BASE, &[8, 0], &[6]), &[]),
            (entry(SET_FEATURES, &[0], &[]), &[]),
            (entry(SET_FEATURES, &[F_LOG_ALL], &[]), &[]),
            (entry(SET_FEATURES, &[0], &[]), &[6]),
            (stopped.clone(), &[5]),
        ] {
            assert_eq!(apply(&mut entries, new), unused);
        }
        let requests: Vec<u32> = entries.iter().map(|entry| entry.request).collect();
        assert_eq!(requests, [SET_MEM_TABLE, REM_MEM_REG, SET_VRING_KICK, SET_FEATURES, SET_VRING_BASE]);
        assert_eq!(entries[4].payload, stopped.payload);
        assert_eq!(apply(&mut entries, entry(RESET_OWNER, &[], &[])), [3]);
        assert_eq!(apply(&mut entries, entry(SET_MEM_TABLE, &[0], &[])), [0, 1]);
        assert_eq!(entries.len(), 2);
    }

    #[test]
    fn the_format_is_pinned() {
        let entries = [Entry { request: SET_VRING_CALL, payload: vec![7], files: vec![3] }];
        assert_eq!(encode(&entries), b"\x0d\0\0\0\x01\0\0\0\x01\0\0\0\x03\0\0\0\x07");
    }

    proptest! {
        #[test]
        fn what_is_decoded_is_encoded_alike(words in prop::collection::vec(0..3u32, 0..12), cut in 0..4usize) {
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            damaged_transcript(&bytes[..bytes.len().saturating_sub(cut)]);
        }
    }
}
