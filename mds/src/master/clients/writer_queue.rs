//! Hosts that wait to open a file for writing get it in the order in which they first asked.
//!
//! A host keeps its place by asking again and again. The queues are the master's alone: after an election they form
//! anew.

use shards::Timestamp;
use std::time::Duration;
use wire::{ClientId, FileId};

/// A host that has not asked for this long has given up.
const GONE_AFTER: Duration = Duration::from_millis(500);

struct Place {
    file: FileId,
    client: ClientId,
    asked: Timestamp,
    /// The log index of the entry that grants its lease. Until that is applied, the file looks free.
    granted_by: Option<u64>,
}

/// The places in the queues of all files, the oldest first.
#[derive(Default)]
pub struct WriterQueue(Vec<Place>);

impl WriterQueue {
    /// A host asks for a file. Returns whether no other host is ahead of it. Only one that can't have the file at once
    /// takes a place.
    pub fn ask(
        &mut self,
        client: ClientId,
        file: FileId,
        is_free: bool,
        applied: u64,
        now: Timestamp,
    ) -> bool {
        self.0.retain(|place| {
            now.since(place.asked) < GONE_AFTER && place.granted_by.is_none_or(|index| index > applied)
        });
        let is_next =
            self.0.iter().find(|place| place.file == file).is_none_or(|first| first.client == client);
        match self.place_of(client, file) {
            Some(place) => place.asked = now,
            None if is_next && is_free => {}
            None => self.0.push(Place { file, client, asked: now, granted_by: None }),
        }
        is_next
    }

    /// The host's request is proposed at this index.
    pub fn granted(&mut self, client: ClientId, file: FileId, index: u64) {
        if let Some(place) = self.place_of(client, file) {
            place.granted_by = Some(index);
        }
    }

    fn place_of(&mut self, client: ClientId, file: FileId) -> Option<&mut Place> {
        self.0.iter_mut().find(|place| (place.file, place.client) == (file, client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_get_a_file_in_the_order_in_which_they_asked_unless_they_give_up() {
        let ([a, b, c], file, now) = ([1, 2, 3].map(ClientId), FileId(7), Timestamp(0));
        let mut writer_queue = WriterQueue::default();
        assert!(writer_queue.ask(a, file, true, 0, now) && writer_queue.0.is_empty());
        assert_eq!(
            [b, c, a].map(|client| writer_queue.ask(client, file, false, 0, now)),
            [true, false, false]
        );
        assert!(writer_queue.ask(a, FileId(8), true, 0, now), "each file has its queue");
        writer_queue.granted(b, file, 5);
        assert!(!writer_queue.ask(c, file, true, 4, now), "the file only looks free");
        assert_eq!(
            [b, a, c].map(|client| writer_queue.ask(client, file, true, 5, now)),
            [false, false, true]
        );
        assert!(!writer_queue.ask(a, file, true, 5, now.after(GONE_AFTER / 2)));
        assert!(writer_queue.ask(a, file, true, 5, now.after(GONE_AFTER)));
    }
}
