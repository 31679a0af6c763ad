use super::*;
use crate::state::SetAction;
use wire::ShardIndex;

const CHUNK: ChunkId = ChunkId(7);
const SOURCE: Source = (CsId(1), ShardIndex(0));
const TARGET: CsId = CsId(2);
const MISSING: Urgency = Urgency::Missing { in_sync: 2 };
const REASONS: [Reason; 8] = [
    Reason::Repair,
    Reason::Sender,
    Reason::Duplicate,
    Reason::Move(Priority::Drain),
    Reason::Move(Priority::Rebalance),
    Reason::Spread,
    Reason::Writer(ClientId(1), FileId(1)),
    Reason::Coding,
];

fn propose(work: &mut WorkTable, slots: Option<Slots>) {
    let change = SetChange { chunk: CHUNK, epoch: Epoch(1), action: SetAction::AddLearner { cs: TARGET } };
    work.propose(change, Reason::Repair, slots);
}

fn add_learner(work: &mut WorkTable) {
    propose(work, Some(Slots { source: SOURCE, target: TARGET, priority: Priority::Repair }));
}

fn fill(work: &mut WorkTable) {
    let fill = Fill {
        source: SOURCE,
        learners: vec![TARGET],
        priority: Priority::Repair,
        epoch: Epoch(2),
        conn: ConnId(1),
        began: Timestamp(0),
        told_at: Timestamp(0),
        is_held_up: false,
        lacked_space_at: None,
        catches_up: false,
    };
    work.begin_fill(CHUNK, fill);
}

fn run(work: &mut WorkTable, only_measures: bool) {
    let task = Task::sample(only_measures);
    work.begin_job(CHUNK, Job::Running { number: 1, cs: SOURCE.0, conn: ConnId(1), task });
}

type Event = fn(&mut WorkTable);

/// With the reasons that each state admits, in the order of [`REASONS`], and its letter for [`state`].
const STATES: [(&str, Event, &str, &str); 11] = [
    ("idle", |_| {}, "yyyyyyyy", "-"),
    ("to be looked at", |work| work.look(CHUNK, MISSING), "yyyyyyyy", "L"),
    ("without a place", |work| work.set_unplaceable(CHUNK, true), "yyyyyyyy", "U"),
    ("waiting", |work| work.wait(CHUNK, SOURCE, MISSING), "yyyyy..y", "W"),
    ("proposed", |work| propose(work, None), "........", "P"),
    ("adding a learner", add_learner, "........", "A"),
    ("copying", fill, "y......y", "C"),
    (
        "coding proposed",
        |work| work.begin_job(CHUNK, Job::Proposed { index: 1, sealer: None }),
        "yyyy....",
        "J",
    ),
    ("seal due", |work| work.begin_job(CHUNK, Job::SealDue(ConnId(1))), "yyyy...y", "J"),
    ("converting", |work| run(work, false), "yyyy....", "J"),
    ("measuring", |work| run(work, true), "yyyyyyy.", "J"),
];

/// What the questions say of the chunk. They have to agree with each other, and with the indexes.
fn state(work: &WorkTable) -> String {
    let (is_proposed, is_filled) = (work.proposal(CHUNK).is_some(), work.fill(CHUNK).is_some());
    let waits = work.waits_for(CHUNK).is_some();
    let is_checked = work.is_queued(CHUNK) && !waits;
    assert_eq!(work.is_changing(CHUNK), is_proposed || is_filled);
    assert_eq!(work.is_changing(CHUNK), work.stage(CHUNK) == Stage::Copying);
    assert_eq!(work.is_undecided(CHUNK), is_proposed || is_checked);
    assert_eq!(work.is_idle(), !work.is_queued(CHUNK) && !work.is_changing(CHUNK));
    assert_eq!(
        [work.proposals().count(), work.fills().count(), work.queue().waiting(), work.jobs().count()],
        [is_proposed, is_filled, waits, work.job(CHUNK).is_some()].map(usize::from)
    );
    let letters = [
        ('W', waits),
        ('P', is_proposed && !work.is_copied(CHUNK)),
        ('A', is_proposed && work.is_copied(CHUNK)),
        ('C', is_filled),
        ('J', work.job(CHUNK).is_some()),
        ('L', is_checked),
        ('U', work.stage(CHUNK) == Stage::WithoutPlace),
    ];
    let state: String = letters.iter().filter(|(_, holds)| *holds).map(|(letter, _)| letter).collect();
    assert_eq!(work.entries.is_empty(), state.is_empty() || state == "U", "no entry is left behind");
    if state.is_empty() { "-".into() } else { state }
}

fn after(events: &[Event]) -> WorkTable {
    let mut work = WorkTable::default();
    events.iter().for_each(|event| event(&mut work));
    work
}

#[test]
fn each_state_admits_its_reasons() {
    for (name, enter, admitted, letter) in STATES {
        let work = after(&[enter]);
        let answers = REASONS.map(|reason| if work.admits(CHUNK, reason) { 'y' } else { '.' });
        assert_eq!((String::from_iter(answers), state(&work)), (admitted.into(), letter.into()), "{name}");
    }
}

#[test]
fn each_event_leads_from_each_state_to_one_other() {
    // `!`: an assertion refuses it.
    let events: [(&str, Event, &str); 10] = [
        ("look", |work| work.look(CHUNK, MISSING), "L L LU L PL AL CL JL JL JL JL"),
        ("next check", |work| _ = work.next_check(), "- - U W P A C J J J J"),
        ("wait", |work| work.wait(CHUNK, SOURCE, MISSING), "W W W W ! ! ! WJ WJ WJ WJ"),
        ("propose", add_learner, "A A A A ! ! A AJ AJ AJ AJ"),
        ("proposal ends", |work| work.end_proposal(CHUNK), "- L U W - - C J J J J"),
        ("fill", fill, "C CL C C P A C CJ CJ CJ CJ"),
        ("fill ends", |work| _ = work.end_fill(CHUNK), "- L U W P A - J J J J"),
        ("job", |work| run(work, false), "J JL JU WJ PJ AJ CJ ! J ! !"),
        ("job ends", |work| _ = work.end_job(CHUNK), "- L U W P A C - - - -"),
        ("deleted", |work| work.forget(CHUNK), "- - - - P A - J J J J"),
    ];
    for (name, event, expected) in events {
        let next = |enter: Event| std::panic::catch_unwind(|| after(&[enter, event]));
        let states = STATES.map(|(_, enter, ..)| next(enter).map_or("!".into(), |work| state(&work)));
        assert_eq!(states.join(" "), expected, "{name}");
    }
}

#[test]
fn space_is_reserved_until_the_reports_show_the_work() {
    let mut work = after(&[add_learner, |work| run(work, false)]);
    work.reserve(CHUNK, TARGET, 100, Reason::Repair);
    work.reserve(CHUNK, TARGET, 20, Reason::Coding);
    let at = |work: &mut WorkTable, seconds: u64| {
        work.release_reported(Timestamp(seconds * 1_000_000_000));
        (work.reserved(TARGET), work.copies_to(TARGET))
    };
    work.end_proposal(CHUNK);
    fill(&mut work);
    assert_eq!((at(&mut work, 100), work.reserved(SOURCE.0)), ((120, 1), 0));
    work.end_fill(CHUNK);
    assert_eq!([200, 202, 203].map(|seconds| at(&mut work, seconds)), [(120, 0), (120, 0), (20, 0)]);
    work.end_job(CHUNK);
    assert_eq!([300, 303].map(|seconds| at(&mut work, seconds)), [(20, 0), (0, 0)]);
}

#[test]
fn the_most_endangered_goes_first_for_each_source() {
    let missing = |in_sync| Urgency::Missing { in_sync };
    let (a, b) = (SOURCE, (CsId(2), ShardIndex(0)));
    let mut work = WorkTable::default();
    for chunk in 1..=3 {
        work.look(ChunkId(chunk), missing(2));
    }
    work.look(ChunkId(3), missing(1));
    assert_eq!(work.next_check(), Some(ChunkId(3)), "looked at again, as more urgent");
    work.wait(ChunkId(3), a, missing(1));
    work.wait(ChunkId(1), a, Urgency::Leaving);
    work.wait(ChunkId(4), a, Urgency::Shared);
    work.wait(ChunkId(2), b, missing(2));
    let first = |work: &WorkTable, source| {
        work.queue().next_waiting(source, 9).iter().map(|waiting| waiting.1.0).collect::<Vec<_>>()
    };
    assert_eq!((first(&work, a), first(&work, b)), (vec![3, 4, 1], vec![2]));
    assert_eq!((work.queue().waiting(), work.next_check()), (4, None));
    work.look(ChunkId(4), missing(0));
    assert_eq!((first(&work, a), work.queue().waiting(), work.is_queued(ChunkId(4))), (vec![3, 1], 3, true));
    assert_eq!([missing(0), missing(2), Urgency::Leaving].map(|u| work.queue().ahead_of(u)), [1, 3, 4]);
    work.forget(ChunkId(2));
    assert_eq!(work.queue().sources_after(None), [a]);
}
