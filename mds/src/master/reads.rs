//! Reads that wait for proof that this server is still the master.
//!
//! One request to the quorum (ReadIndex) is in flight at a time and covers all reads that came before it; those that
//! arrive meanwhile form the next batch. So the cost per read falls as the load grows, and a deposed master never
//! answers with old data.
//!
//! A master that was suspended is *in doubt*: it asks the quorum even without a read.

use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::VecDeque;
use std::time::Duration;

/// A request without an answer for this long is repeated.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// Within a longer pause of this process, another master may have been elected and begun to serve.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

struct Flying<T> {
    number: u64,
    asked_at: Timestamp,
    reads: Vec<T>,
}

pub struct Reads<T> {
    queued: Vec<T>,
    flying: Option<Flying<T>>,
    /// Confirmed; answered once the state has applied the index.
    proved: VecDeque<(u64, Vec<T>)>,
    next_number: u64,
    last_proved: u64,
    /// When this process was last seen running.
    ran_at: Option<Timestamp>,
    /// The number of the first request after a pause, until that or a later one is answered.
    unconfirmed_from: Option<u64>,
}

impl<T> Default for Reads<T> {
    fn default() -> Reads<T> {
        Reads {
            queued: Vec::new(),
            flying: None,
            proved: VecDeque::new(),
            next_number: 1,
            last_proved: 0,
            ran_at: None,
            unconfirmed_from: None,
        }
    }
}

impl<T> Reads<T> {
    pub fn push(&mut self, read: T) {
        self.queued.push(read);
    }

    pub fn notice_pause(&mut self, now: Timestamp) {
        let has_paused = self.ran_at.replace(now).is_some_and(|at| now.since(at) > LONGEST_PAUSE);
        if has_paused && !on(Mutant::PausedMasterAnswersServers) {
            self.unconfirmed_from = Some(self.next_number);
        }
    }

    pub fn is_unconfirmed(&self) -> bool {
        self.unconfirmed_from.is_some()
    }

    /// True once after each doubt, when the quorum has confirmed this master.
    pub fn end_unconfirmed(&mut self) -> bool {
        self.unconfirmed_from.take_if(|first| *first <= self.last_proved).is_some()
    }

    /// The number of the request to send now, if any.
    pub fn launch(&mut self, now: Timestamp) -> Option<u64> {
        if let Some(flying) = self.flying.take_if(|f| now.since(f.asked_at) > ASK_AGAIN) {
            let later = std::mem::replace(&mut self.queued, flying.reads);
            self.queued.extend(later);
        }
        // A quorum of one answers at once, before anybody has called `end_unconfirmed`.
        let needs_proof = self.unconfirmed_from.is_some_and(|first| first > self.last_proved);
        if self.flying.is_some() || self.queued.is_empty() && !needs_proof {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        self.flying = Some(Flying { number, asked_at: now, reads: std::mem::take(&mut self.queued) });
        Some(number)
    }

    /// The quorum answered: everything up to `index` was committed before the request.
    pub fn proved(&mut self, number: u64, index: u64) {
        if let Some(flying) = self.flying.take_if(|f| f.number == number) {
            self.last_proved = number;
            self.proved.push_back((index, flying.reads));
        }
    }

    /// Reads that may be answered from a state that has applied `applied`.
    pub fn take_ready(&mut self, applied: u64) -> Vec<T> {
        let mut ready = Vec::new();
        while self.proved.front().is_some_and(|(index, _)| *index <= applied) {
            ready.extend(self.proved.pop_front().expect("the front was looked at").1);
        }
        ready
    }

    /// Everything that still waits, when this server stops being master.
    pub fn drain(&mut self) -> Vec<T> {
        let flying = self.flying.take().map_or_else(Vec::new, |f| f.reads);
        let proved = std::mem::take(&mut self.proved).into_iter().flat_map(|(_, reads)| reads);
        proved.chain(flying).chain(std::mem::take(&mut self.queued)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_answer_ends_the_questions_after_a_pause() {
        let mut reads = Reads::<()>::default();
        let later = Timestamp(0).after(2 * LONGEST_PAUSE);
        reads.notice_pause(Timestamp(0));
        reads.notice_pause(later);
        assert_eq!(reads.launch(later), Some(1));
        reads.proved(1, 10);
        assert_eq!(reads.launch(later), None);
        assert!(reads.end_unconfirmed());
    }

    #[test]
    fn reads_go_in_batches_and_wait_for_the_state() {
        let at = |ms: u64| Timestamp(ms * 1_000_000);
        let mut r = Reads::default();
        r.push('a');
        assert_eq!(r.launch(at(0)), Some(1));
        r.push('b');
        r.push('c');
        assert_eq!(r.launch(at(0)), None, "one question at a time");
        r.proved(1, 10);
        assert!(r.take_ready(9).is_empty());
        assert_eq!(r.launch(at(0)), Some(2));
        assert_eq!(r.take_ready(10), ['a']);
        assert_eq!(r.launch(at(1000)), Some(3), "asked again");
        r.proved(2, 10);
        assert!(r.take_ready(10).is_empty(), "the answer to a question given up");
        r.push('d');
        r.proved(3, 10);
        assert_eq!(r.drain(), ['b', 'c', 'd']);
    }
}
