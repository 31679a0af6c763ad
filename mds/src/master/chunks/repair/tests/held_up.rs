//! Copies that stand still: the last in-sync replica can't read a block, or a member has no space.

use super::*;
use crate::state::queries;

/// Five servers. The first alone is in sync; the second left the set before the third, and both have missed writes.
fn with_two_stale_replicas() -> (Bench, Vec<CsId>) {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=5).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:1");
    b.file("disk", &[cs[..3].to_vec()]);
    b.fill_iterations = u32::MAX;
    for stale in &cs[1..3] {
        change(&mut b, SetAction::Drop { cs: vec![*stale], force: false });
    }
    (b, cs)
}

fn change(b: &mut Bench, action: SetAction) {
    let view = b.views().remove(0);
    b.change(vec![SetChange { chunk: view.chunk, epoch: view.epoch, action }]);
}

/// The primary asks once a second. Returns the learner with which it may give the block up.
fn learner_when_allowed(b: &mut Bench) -> Result<CsId, String> {
    let mut refusal = "there is no learner".to_string();
    for _ in 0..5 {
        b.iterations(50);
        let view = b.views().remove(0);
        let Some(learner) = view.with_role(Role::Learner).next() else { continue };
        let live = |cs| b.fitness(cs).of_data();
        let verdict = queries::may_give_up(&b.state, view.primary().unwrap(), view.chunk, view.epoch, &live);
        b.repair.may_give_up(view.chunk, view.epoch, verdict.is_ok(), &b.state);
        match verdict {
            Ok(()) => return Ok(learner),
            Err(why) => refusal = why.to_string(),
        }
    }
    Err(refusal)
}

#[test]
fn the_replica_that_left_last_is_the_learner_before_a_block_is_given_up() {
    for first_learner in [1, 2, 3] {
        for is_leaving in [false, true] {
            let (mut b, cs) = with_two_stale_replicas();
            change(&mut b, SetAction::AddLearner { cs: cs[first_learner] });
            b.drain(cs[2], is_leaving);
            assert_eq!(learner_when_allowed(&mut b), Ok(cs[2]), "{first_learner}, {is_leaving}");
            assert_eq!(b.copies(), if first_learner == 2 { 1 } else { 2 }, "no copy is begun twice");
            assert_eq!(b.views()[0].role_of(cs[1]), Some(Role::Stale), "it is asked for the block");
        }
    }
}

#[test]
fn no_block_is_given_up_while_any_stale_replica_may_return() {
    for away in [1, 2] {
        let (mut b, cs) = with_two_stale_replicas();
        b.disconnect(cs[away]);
        let refusal = learner_when_allowed(&mut b).unwrap_err();
        assert!(refusal.starts_with(&format!("CS#{} may come back", cs[away])), "{refusal}");
        b.connect(cs[away]);
        assert_eq!(learner_when_allowed(&mut b), Ok(cs[2]));
    }
}

#[test]
fn a_learner_that_has_joined_ends_the_preference() {
    let (mut b, cs) = with_two_stale_replicas();
    b.disconnect(cs[2]);
    assert!(learner_when_allowed(&mut b).is_err());
    change(&mut b, SetAction::Joined { cs: cs[1] });
    b.iterations(2);
    assert!(b.views().iter().all(|view| !b.repair.work.is_held_up(view.chunk)));
}

#[test]
fn a_copy_leaves_its_slot_to_others_only_while_a_member_lacks_space() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "2:1");
    b.file("disk", &vec![vec![cs[0]]; 3]);
    b.limits = Limits { from_shard: 1, to_server: 16, moves: 1 };
    b.fill_iterations = u32::MAX;
    let copied = |b: &Bench| Vec::from_iter(b.views().into_iter().filter(|view| view.replicas.len() > 1));
    b.run_until(100, |b| copied(b).len() == 1);
    b.iterations(5);
    let first = copied(&b).remove(0);
    b.repair.member_lacks_space(first.chunk, first.epoch, b.now);
    assert!(!b.repair.work.is_held_up(first.chunk), "no block is damaged");
    b.run_until(100, |b| copied(b).len() == 2);

    // The primary has not complained again, so the first copy runs when the second ends.
    b.iterations(250);
    let second = copied(&b).into_iter().find(|view| view.chunk != first.chunk).unwrap();
    let action = SetAction::Joined { cs: second.with_role(Role::Learner).next().unwrap() };
    b.change(vec![SetChange { chunk: second.chunk, epoch: second.epoch, action }]);
    b.iterations(100);
    assert_eq!(copied(&b).len(), 2, "the third waits for the slot");
}
