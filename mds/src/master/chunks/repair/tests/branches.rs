//! The clones of one template chunk are copied side by side, and still share its extents.

use super::*;

/// More than any search among related clones reaches.
const GUESTS: usize = 2000;

/// The copies of an event.
#[derive(Default, Debug)]
pub(super) struct Copies {
    pub by_sender: BTreeMap<CsId, usize>,
    /// Those that began without a relative to take extents from.
    pub without_extent_source: usize,
    /// Those that began before their target had their original.
    pub before_original: usize,
    pub most_at_once: usize,
}

impl Bench {
    pub(super) fn watch_copies(&mut self, done: impl Fn(&Bench) -> bool) -> Copies {
        let mut copies = Copies::default();
        let mut seen = BTreeSet::new();
        for _ in 0..5000 {
            self.iterate();
            copies.most_at_once = copies.most_at_once.max(self.fills.len());
            for view in self.fills.keys().filter_map(|chunk| self.state.chunk(*chunk)) {
                let learner = view.with_role(Role::Learner).next();
                let Some(learner) = learner.filter(|cs| seen.insert((view.chunk, *cs))) else { continue };
                let primary = view.primary().unwrap();
                let original = super::super::families::ancestors(view.chunk, &self.state).next();
                let original = original.and_then(|chunk| self.state.chunk(chunk));
                *copies.by_sender.entry(primary).or_default() += 1;
                copies.without_extent_source += usize::from(
                    queries::extent_sources(&self.state, view.chunk, primary, learner).is_empty(),
                );
                copies.before_original +=
                    usize::from(original.is_some_and(|view| view.role_of(learner) != Some(Role::InSync)));
            }
            if done(self) {
                return copies;
            }
        }
        panic!("it does not end: {copies:?}");
    }

    /// The server is gone, and is not waited for.
    pub(super) fn rebuild(&mut self, lost: CsId) -> Copies {
        self.disconnect(lost);
        self.drain(lost, true);
        self.watch_copies(|b| b.state.chunks().replica_count(lost) == 0)
    }
}

/// A template of one chunk, and its guests. Each tenth guest has two generations of clones of its own.
fn template_with_guests(guests: usize) -> (Bench, Vec<CsId>) {
    let (mut b, _) = Bench::of_today(8, 1);
    b.balance_margin = 0.0;
    b.replica_bytes = Some(GB / 100); // One server has room for all.
    b.fill_iterations = 10;
    let template = b.template(1);
    for nth in 0..guests {
        let mut file = b.guest(template);
        for _ in 0..if nth % 10 == 0 { 2 } else { 0 } {
            b.close(file);
            file = b.guest(file);
        }
    }
    let set = b.views()[0].in_sync().collect();
    (b, set)
}

#[test]
fn the_branches_of_a_family_are_rebuilt_side_by_side_after_their_originals() {
    let (mut b, set) = template_with_guests(GUESTS);
    let began = b.now;
    let copies = b.rebuild(set[2]);
    println!("{copies:?} in {:?}", b.now.since(began));
    assert_eq!(
        (copies.without_extent_source, copies.before_original),
        (1, 0),
        "only the template is copied whole"
    );
    assert_eq!((b.copies_to.len(), b.copies()), (1, b.views().len() as u64));
    assert!(copies.most_at_once >= b.limits.from_shard);
    assert!(b.now.since(began) < ITERATION * b.fill_iterations * GUESTS as u32 / 5);
}

#[test]
fn a_batch_of_forks_is_spread_side_by_side() {
    let (mut b, _) = Bench::of_today(12, 1);
    b.fill_iterations = 10;
    b.max_forks = 32;
    let template = b.template(1);
    (0..40).for_each(|_| _ = b.guest(template));
    let copies = b.watch_copies(|b| b.now.since(Timestamp(0)) > Duration::from_secs(40));
    assert!(b.is_whole() && b.most_to.values().any(|most| *most > 2), "{:?}", b.most_to);
    assert_eq!(
        copies.without_extent_source,
        2 * 3,
        "the replicas of the template, and of the batch's first fork"
    );
}
