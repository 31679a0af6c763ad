//! A queue between the driver's ring and a disk in memory.

use crate::blk::*;
use crate::driver::{Descriptor, F_INDIRECT, F_NEXT, F_WRITE, GUEST_BASE, NO_STATUS, QUEUE_SIZE, Ring, Used};
use crate::fuzz::frontend::Machine;
use crate::fuzz::{Choices, DISK_BYTES, Rig, SLOTS, hostile_frontend, hostile_guest, mapping};
use crate::inflight::BYTES_PER_QUEUE;
use crate::memory::DirtyLog;
use client::owner::{Generation, ResumeToken};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use shards::count;
use shards::shared_memory::{Mapping, anonymous_file};
use std::sync::Arc;

#[global_allocator]
static ALLOCATOR: count::CountingAllocator = count::CountingAllocator;

fn statuses(used: Vec<Used>) -> Vec<u8> {
    used.iter().map(|used| used.status).collect()
}

#[test]
fn a_resume_token_never_takes_the_place_of_a_result_that_the_guest_has_not_read() {
    let token = Some(ResumeToken::Of(Generation(0x12_3456_789a_bcde)));
    for requests in [QUEUE_SIZE - 1, QUEUE_SIZE] {
        let mut rig = Rig::new();
        rig.ring = Ring::new(mapping(Ring::bytes(QUEUE_SIZE, 0)), 0, QUEUE_SIZE, 0);
        let mut queue = rig.start(false, None);
        (0..requests).for_each(|slot| rig.ring.flush(slot));
        rig.ring.publish();
        queue.take_requests(&mut rig.storage);
        queue.ring().set_resume_token(token);
        assert_eq!(queue.ring().resume_token(), token.filter(|_| requests < QUEUE_SIZE));
        assert!(std::iter::from_fn(|| rig.ring.next_used()).map(|used| used.slot).eq(0..requests));
    }
}

#[test]
fn the_format_of_resume_tokens_is_pinned() {
    let mut rig = Rig::new();
    let queue = rig.start(false, None);
    for (token, bytes) in [
        (Some(ResumeToken::Of(Generation(0x07_0605_0403_0201))), [1, 2, 3, 0xc5, 4, 5, 6, 7]),
        (Some(ResumeToken::Fenced), [0xff, 0xff, 0xff, 0xc5, 0xff, 0xff, 0xff, 0xff]),
        (None, [0; 8]),
    ] {
        queue.ring().set_resume_token(token);
        let mut entry = [9; 8];
        rig.ring.guest_memory().read(rig.ring.used_address() + 4, &mut entry).unwrap();
        assert_eq!((entry, queue.ring().resume_token()), (bytes, token));
    }
}

#[test]
fn a_request_may_be_cut_into_buffers_anywhere() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    let data: Vec<u8> = (0..1024).map(|n| (n % 251) as u8).collect();
    rig.ring.fill(0, &data);
    let [header, payload, status] = rig.ring.chain(0, T_OUT, 1536, 1024);
    let part = |whole: Descriptor, skip: u32, len, next| Descriptor {
        address: whole.address + u64::from(skip),
        len,
        next,
        ..whole
    };
    let parts =
        [part(header, 0, 5, 1), part(header, 5, 11, 2), part(payload, 0, 7, 3), part(payload, 7, 1017, 4)];
    rig.ring.submit(0, &[&parts[..], &[status]].concat());
    assert_eq!(rig.serve(&mut queue), [Used { slot: 0, status: S_OK, written_bytes: 1 }]);
    assert_eq!(rig.storage.bytes[1536..2560], data);

    // A direct chain, with the status at the end of the data's buffer.
    let [header, payload, _] = rig.ring.chain(1, T_IN, 1536, 1024);
    rig.ring.fill(1, &[NO_STATUS; 1025]);
    rig.ring.set_descriptor(1, Descriptor { next: 99, ..header });
    rig.ring.set_descriptor(99, Descriptor { len: 1025, flags: F_WRITE, ..payload });
    rig.ring.submit_head(1);
    assert_eq!(rig.serve(&mut queue)[0].written_bytes, 1025);
    assert_eq!(rig.ring.data(1, 1025), [&data[..], &[S_OK]].concat());
}

#[test]
fn a_long_request_is_served_in_parts_and_whole_after_a_restart() {
    const PART: usize = MAX_TRANSFER_BYTES as usize;
    const LEN: usize = 2 * PART + 1536;
    let mut rig = Rig::with_sizes(512 + LEN, LEN);
    let data = &(0..251).collect::<Vec<u8>>().repeat(LEN / 251 + 1)[..LEN];
    rig.ring.fill(0, data);
    for (slot, kind, written_bytes) in [(0, T_OUT, 1), (1, T_IN, LEN as u32 + 1)] {
        // The second part begins in one buffer, and ends in the next.
        let ([header, payload, status], cut) = (rig.ring.chain(slot, kind, 512, LEN), PART as u32 + 7);
        let rest = Descriptor {
            address: payload.address + u64::from(cut),
            len: payload.len - cut,
            next: 3,
            ..payload
        };
        rig.ring.submit(slot, &[header, Descriptor { len: cut, ..payload }, rest, status]);
        rig.ring.publish();
        let mut queue = rig.start(false, None);
        queue.take_requests(&mut rig.storage);
        rig.storage.complete(0);
        queue.return_completions(&mut rig.storage);
        assert_eq!(
            (rig.ring.next_used(), queue.budget.bytes()),
            (None, PART + client::data::Budget::REQUEST_BYTES)
        );
        let mut queue = rig.start(false, None);
        assert_eq!(rig.serve(&mut queue), [Used { slot, status: S_OK, written_bytes }]);
    }
    assert!(rig.storage.bytes[512..] == *data && rig.ring.data(1, LEN) == data);
}

#[test]
fn a_write_stores_what_the_buffer_held_when_it_was_taken() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    rig.ring.fill(0, &[1; 512]);
    rig.ring.write(0, 0, 512);
    rig.ring.publish();
    queue.take_requests(&mut rig.storage);
    rig.ring.fill(0, &[2; 512]);
    assert_eq!(statuses(rig.serve(&mut queue)), [S_OK]);
    assert_eq!(rig.storage.bytes[..512], [1; 512]);
}

#[test]
fn each_kind_of_malformed_request_gets_an_error() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    rig.ring.fill(0, &[1; 1024]);
    let cases: [(fn(&mut [Descriptor; 3]), u8); 11] = [
        (|chain| chain[0].len = 15, S_IOERR),
        (|chain| chain[1].len = 1000, S_IOERR),
        (|chain| chain[1].len = u32::MAX, S_IOERR),
        (|chain| chain[1].address = GUEST_BASE - 1, S_IOERR),
        (|chain| chain[1].address = u64::MAX, S_IOERR),
        (|chain| chain[1].flags |= F_WRITE, S_IOERR),
        (|chain| chain[2].flags |= F_NEXT, S_IOERR),
        (|chain| chain[1].next = 3, NO_STATUS),
        (|chain| chain[1].flags = F_INDIRECT, NO_STATUS),
        (|chain| chain[2].flags = 0, NO_STATUS),
        (|chain| chain[2].address = 0, NO_STATUS),
    ];
    for (number, (damage, status)) in cases.into_iter().enumerate() {
        let mut chain = rig.ring.chain(0, T_OUT, 0, 1024);
        damage(&mut chain);
        rig.ring.submit(0, &chain);
        assert_eq!(statuses(rig.serve(&mut queue)), [status], "case {number}");
    }
    rig.ring.write(0, DISK_BYTES as u64 - 512, 1024);
    rig.ring.read(1, u64::MAX, 512);
    rig.ring.zero(2, T_DISCARD, 512, DISK_BYTES as u64);
    rig.ring.submit(3, &rig.ring.chain(3, 99, 0, 0));
    rig.ring.submit_head(u16::MAX);
    assert_eq!(statuses(rig.serve(&mut queue)), [S_IOERR, S_IOERR, S_IOERR, S_UNSUPP, NO_STATUS]);
    assert!(shards::is_zero(&rig.storage.bytes));
}

#[test]
fn a_failed_or_short_read_shows_no_data() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    (0..2).for_each(|slot| rig.ring.read(slot, 0, 1024));
    rig.ring.publish();
    queue.take_requests(&mut rig.storage);
    rig.storage.submitted.clear();
    rig.storage.completed =
        vec![(0, Err(client::ClientError::TooLarge)), (1, Ok(shards::Buf::from_slice(&[1; 512])))];
    assert_eq!(statuses(rig.serve(&mut queue)), [S_IOERR; 2]);
    assert_eq!(rig.ring.data(1, 1024), [0; 1024]);
}

#[test]
fn notifications_are_sent_only_to_a_side_that_waits() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    assert!(queue.take_interrupt(), "an earlier server may owe one");
    // More than 2^16 requests, so that the indices wrap.
    for _ in 0..33_000 {
        queue.ring().enable_kicks();
        assert!(!rig.ring.enable_interrupt());
        for waits in [true, false] {
            rig.ring.flush(0);
            assert_eq!(rig.ring.publish(), waits);
            assert_eq!(statuses(rig.serve(&mut queue)), [S_OK]);
            assert_eq!(queue.take_interrupt(), waits);
        }
    }
}

#[test]
fn a_warm_queue_allocates_nothing() {
    let mut rig = Rig::new();
    let mut queue = rig.start(false, None);
    let mut round = || {
        for slot in 0..SLOTS {
            if slot % 2 == 0 { rig.ring.read(slot, 0, 4096) } else { rig.ring.write(slot, 0, 4096) }
        }
        rig.ring.publish();
        queue.take_requests(&mut rig.storage);
        (0..SLOTS).for_each(|_| rig.storage.complete(0));
        queue.return_completions(&mut rig.storage);
        assert_eq!(std::iter::from_fn(|| rig.ring.next_used()).count(), usize::from(SLOTS));
        count::allocations()
    };
    count::count_this_thread();
    let warm = round();
    assert!(warm > 0, "the allocator counts");
    assert_eq!((0..100).map(|_| round()).max(), Some(warm));
}

#[test]
fn the_dirty_log_has_each_page_that_was_written() {
    let log = Arc::new(DirtyLog(Mapping::new(&anonymous_file("log", 64).unwrap(), 0, 64).unwrap()));
    let mut rig = Rig::new();
    let mut queue = rig.start(false, Some(log.clone()));
    log.0.write(0, &[0; 64]);
    rig.ring.read(0, 0, 4608);
    rig.ring.write(1, 0, 4096);
    rig.serve(&mut queue);
    let mut bits = [0; 64];
    log.0.read(0, &mut bits);
    let pages: Vec<u64> = (0..512).filter(|page| bits[*page as usize / 8] >> (page % 8) & 1 == 1).collect();
    let [read, written] = [0, 1].map(|slot| rig.ring.buffer_address(slot) / 4096);
    // The status of a request is in the page before its buffer.
    assert_eq!(pages, [rig.ring.used_address() / 4096, read - 1, read, read + 1, written - 1]);
}

#[test]
fn a_missing_page_is_neither_stored_nor_answered_and_the_next_connection_repeats_its_request() {
    use std::os::unix::fs::FileExt;
    let memory_pages = (0..9).map(|page| (0, page));
    for (file, pages) in memory_pages.chain([(1, 0), (2, 0)]) {
        for good_turns in 0..2 {
            let mut machine = Machine::new();
            machine.rig.storage.bytes.fill(1);
            let mut queue = machine.connect(&mut Choices(&[])).unwrap();
            machine.rig.ring.fill(0, &[2; 8192]);
            machine.rig.ring.write(0, 0, 8192);
            machine.rig.ring.read(1, 8192, 8192);
            machine.rig.ring.publish();
            (0..good_turns).for_each(|_| machine.turn(&mut queue));
            let mut cut = vec![0; (Machine::file_sizes()[file] - pages * 4096) as usize];
            machine.files[file].read_exact_at(&mut cut, pages * 4096).unwrap();
            machine.files[file].set_len(pages * 4096).unwrap();
            (0..2).for_each(|_| machine.turn(&mut queue));
            assert!(queue.is_abandoned() && !machine.rig.storage.bytes.contains(&0), "{file} {pages}");

            machine.files[file].write_all_at(&cut, pages * 4096).unwrap();
            let mut queue = machine.connect(&mut Choices(&[])).unwrap();
            assert_eq!(statuses(machine.rig.serve(&mut queue)), [S_OK; 2], "{file} {pages}");
            assert!(
                machine.rig.storage.bytes[..8192] == [2; 8192] && machine.rig.ring.data(1, 8192) == [1; 8192]
            );
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Submit,
    Take,
    Complete(usize),
    Return,
    Kill,
    /// The server is killed after it has published a batch, and before it has cleared the marks.
    KillInReturn,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Submit),
        3 => Just(Step::Take),
        5 => any::<usize>().prop_map(Step::Complete),
        2 => Just(Step::Return),
        1 => Just(Step::Kill),
        1 => Just(Step::KillInReturn),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_hostile_guest_harms_nothing(input in proptest::collection::vec(any::<u8>(), 0..300)) {
        hostile_guest(&input);
    }

    #[test]
    fn a_neighbour_is_served_beside_a_hostile_frontend(input in proptest::collection::vec(any::<u8>(), 0..600)) {
        hostile_frontend(&input);
    }

    #[test]
    fn each_request_is_returned_once_whenever_the_server_is_killed(steps in proptest::collection::vec(step(), 0..100)) {
        let mut rig = Rig::new();
        let mut queue = rig.start(false, None);
        // Each write has its own sector and value. `waiting` is in the order of submission.
        let (mut waiting, mut written) = (Vec::<u16>::new(), 0u8);
        for step in steps {
            match step {
                Step::Submit => if let Some(slot) = (0..SLOTS).find(|slot| !waiting.contains(slot)) {
                    written += 1;
                    rig.ring.fill(slot, &[written; 512]);
                    rig.ring.write(slot, 512 * u64::from(written), 512);
                    rig.ring.publish();
                    waiting.push(slot);
                },
                Step::Take => queue.take_requests(&mut rig.storage),
                Step::Complete(choice) => if let Some(index) = choice.checked_rem(rig.storage.submitted.len()) {
                    rig.storage.complete(index);
                },
                Step::Return => drop(queue.return_completions(&mut rig.storage)),
                Step::Kill | Step::KillInReturn => {
                    if matches!(step, Step::KillInReturn) {
                        let mut record = [0; BYTES_PER_QUEUE];
                        rig.inflight.read(0, &mut record);
                        queue.return_completions(&mut rig.storage);
                        rig.inflight.write(0, &record);
                    }
                    queue = rig.start(false, None);
                }
            }
            while let Some(used) = rig.ring.next_used() {
                prop_assert!(used.status == S_OK && waiting.contains(&used.slot), "{used:?}");
                waiting.retain(|slot| *slot != used.slot);
            }
        }
        queue = rig.start(false, None);
        let returned: Vec<u16> = rig.serve(&mut queue).iter().map(|used| used.slot).collect();
        prop_assert_eq!(returned, waiting);
        for value in 1..=written {
            prop_assert_eq!(&rig.storage.bytes[512 * usize::from(value)..][..512], &[value; 512]);
        }
    }
}
