//! Persistent reservations of a LUN, in a file of the cluster. The owner of the target has its write lease, so an owner
//! that was cut off can change neither the reservations nor the LUN.
//!
//! The file has two places of 1 MiB that are written in turns, so that an interrupted write leaves the previous record:
//!
//! | bytes | field (little endian) |
//! |---|---|
//! | 0..8 | number of the record, which is in place number modulo 2; the higher one is valid |
//! | 8..12 | length of the text |
//! | 12..16 | CRC-32 of the number and the text |
//! | then | the text: JSON |

use crate::{Error, Result};
use client::call::{Done, WriteHow};
use client::{Call, ClientError, Cluster, File};
use iscsi::scsi::reservation::Reservations;
use serde::de::Error as _;
use shards::Buf;
use shards::fields::{u32_at, u64_at};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const PLACE_BYTES: u64 = 1 << 20;
const HEAD_BYTES: usize = 16;
/// So much of each place is written when the file is opened first: enough for some hundred registrations.
const RESERVED_BYTES: usize = 64 << 10;

pub struct ReservationFile {
    path: String,
    file: File,
    /// Number of the valid record.
    number: Arc<AtomicU64>,
}

impl ReservationFile {
    /// Takes the write lease, and reads the reservations that were stored last.
    pub fn open(cluster: &Cluster, path: &str) -> Result<(ReservationFile, Reservations)> {
        let read = || {
            let file = cluster.create(path, 0o600, false)?;
            let place = |at| file.read_at(at, PLACE_BYTES as usize);
            let places = [place(0)?, place(PLACE_BYTES)?];
            Ok((file, places))
        };
        let (file, places) = read().map_err(Error::cluster(path))?;
        let (number, reservations) =
            newest(&places).map_err(|source| Error::Record { path: path.into(), source })?;
        let opened = ReservationFile { path: path.into(), file, number: Arc::new(AtomicU64::new(number)) };
        // The LUN is served without the space too: reservations then fail while the cluster is full.
        if places.iter().any(|place| place.get(RESERVED_BYTES - 1).is_none_or(|byte| *byte == 0))
            && let Err(error) = opened.reserve_space(&reservations)
        {
            tracing::warn!(path, %error, "iscsi_reservations_have_no_space");
        }
        Ok((opened, reservations))
    }

    /// Writes the record to both places with padding, so that later ones only overwrite: fencing must work on a full cluster.
    fn reserve_space(&self, reservations: &Reservations) -> client::Result<()> {
        let text = serde_json::to_vec(reservations).expect("plain values");
        for _ in 0..2 {
            let number = self.number.load(Relaxed) + 1;
            let mut record = encode(number, &text);
            record.resize(record.len().max(RESERVED_BYTES), b' ');
            self.file.write_at(number % 2 * PLACE_BYTES, Buf::from_slice(&record))?;
            self.file.fsync()?;
            self.number.store(number, Relaxed);
        }
        Ok(())
    }

    /// Stores reservations; calls `done` when they are durable. Must not be called before the previous call is done.
    pub fn keep(&self, cluster: &Cluster, reservations: &Reservations, done: Done<()>) {
        let number = self.number.load(Relaxed) + 1;
        let record = match serde_json::to_vec(reservations) {
            Ok(text) if HEAD_BYTES + text.len() <= PLACE_BYTES as usize => encode(number, &text),
            _ => return done(Err(ClientError::Invalid("too many reservations to store"))),
        };
        let (by, client, newest) = (self.file.handle(), cluster.mailbox(), self.number.clone());
        let file = by.file;
        let kept: Done<()> = Box::new(move |synced| {
            if synced.is_ok() {
                newest.store(number, Relaxed);
            }
            done(synced);
        });
        let written: Done<()> = Box::new(move |written| match written {
            Ok(()) => client.send(by.asks(Call::Sync { file, done: kept })),
            Err(error) => kept(Err(error)),
        });
        let (offset, data) = (number % 2 * PLACE_BYTES, Buf::from_slice(&record));
        let how = WriteHow::default();
        cluster.submit(by.asks(Call::Write { file, offset, data, how, done: written }));
    }

    pub fn close(self) -> Result {
        self.file.close().map_err(Error::cluster(&self.path))
    }
}

fn crc(number: u64, text: &[u8]) -> u32 {
    wire::crc_of(&[&number.to_le_bytes(), text])
}

fn encode(number: u64, text: &[u8]) -> Vec<u8> {
    let (length, crc) = (text.len() as u32, crc(number, text));
    [&number.to_le_bytes()[..], &length.to_le_bytes(), &crc.to_le_bytes(), text].concat()
}

/// Number and text of the record in a place, if it is complete.
fn decode(place: &[u8]) -> Option<(u64, &[u8])> {
    let (head, rest) = place.split_at_checked(HEAD_BYTES)?;
    let (number, length, sum) = (u64_at(head, 0), u32_at(head, 8), u32_at(head, 12));
    let text = rest.get(..length as usize)?;
    (number > 0 && crc(number, text) == sum).then_some((number, text))
}

/// The valid record of the two places; number 0 if there is none.
fn newest(places: &[impl Deref<Target = [u8]>; 2]) -> serde_json::Result<(u64, Reservations)> {
    let whole = places.iter().filter_map(|place| decode(place));
    if let Some((number, text)) = whole.max_by_key(|(number, _)| *number) {
        return Ok((number, serde_json::from_slice(text)?));
    }
    // The first record goes to the second place: if there is something in the first place, there was a whole record.
    if shards::is_zero(&places[0]) {
        Ok((0, Reservations::default()))
    } else {
        Err(serde_json::Error::custom("no record is intact"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(generation: u32) -> Reservations {
        Reservations { generation, ..Reservations::default() }
    }

    fn record(number: u64, generation: u32) -> Vec<u8> {
        encode(number, &serde_json::to_vec(&of(generation)).expect("plain values"))
    }

    #[test]
    fn the_newest_whole_record_holds() {
        let of_places = |places: [Vec<u8>; 2]| newest(&places).ok();
        assert_eq!(of_places([vec![], vec![]]), Some((0, of(0))));
        assert_eq!(of_places([vec![0; 99], record(1, 7)]), Some((1, of(7))));
        assert_eq!(of_places([record(2, 8), record(1, 7)]), Some((2, of(8))));
        for cut in 0..record(2, 8).len() {
            let mut torn = record(2, 8);
            torn[cut..].fill(0);
            assert_eq!(of_places([torn.clone(), record(1, 7)]), Some((1, of(7))), "cut at {cut}");
            assert_eq!(of_places([vec![], torn]), Some((0, of(0))), "nothing was ever kept");
        }
        assert_eq!(of_places([vec![9; 99], vec![]]), None);
    }

    #[test]
    fn records_are_pinned() {
        let bytes = encode(3, b"{}");
        assert_eq!(bytes[..12], [3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0]);
        assert_eq!((bytes[12..16].to_vec(), &bytes[16..]), (vec![201, 126, 194, 234], &b"{}"[..]));
    }
}
