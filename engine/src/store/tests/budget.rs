//! Several stores that draw on one capacity.

use super::*;
use crate::budget::Budget;

const MIB: u64 = 1 << 20;

/// The four shards of a server of 64 MiB, of which 63 are for new data.
fn server() -> (Budget, [Bench; 4]) {
    let budget = Budget::new(64 * MIB, 4);
    let shards = std::array::from_fn(|_| joined(Bench::new(), &budget));
    (budget, shards)
}

fn joined(mut b: Bench, budget: &Budget) -> Bench {
    b.store.draw_on(budget.clone());
    b.space();
    b
}

/// Total and free MiB, as the master adds them up.
fn reported(shards: &mut [Bench]) -> (u64, u64) {
    shards.iter_mut().for_each(|b| _ = b.space());
    let (total, free) = shards.iter_mut().map(Bench::space).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    (total / MIB, free / MIB)
}

#[test]
fn one_shard_gets_all_that_the_others_leave_and_no_more() {
    let (_, mut shards) = server();
    assert_eq!(reported(&mut shards), (63, 63));
    (1..=10).for_each(|chunk| shards[1].put(chunk, 0, &[1; 256], 1));
    assert_eq!(reported(&mut shards), (63, 53));
    assert_eq!(fill_up(&mut shards[0], 1), 54);
    assert_eq!((fill_up(&mut shards[2], 1), reported(&mut shards)), (1, (63, 0)));
    // No heartbeat is needed for the others to see what a shard frees.
    let discard = shards[1].discard(1, 0, 256, 2);
    shards[1].ok(discard);
    assert_eq!(fill_up(&mut shards[3], 1), 2);
}

#[test]
fn a_full_server_takes_overwrites_on_every_shard_also_after_a_restart() {
    let (budget, [mut first, mut second, ..]) = server();
    second.put(1, 0, &[1; 256], 1);
    assert_eq!(fill_up(&mut first, 1), 63);
    let mut shards = [first, second].map(|b| joined(b.crash(1), &budget));
    for b in &mut shards {
        let tickets = [b.write(1, 0, &[2; 256], 2), b.write(1, 3, &[3], 3)];
        tickets.into_iter().for_each(|ticket| b.ok(ticket));
        assert_eq!((b.read(1, 2, 2).unwrap(), fill_up(b, 100)), (vec![2, 3], 100));
    }
}

#[test]
fn shards_that_write_small_blocks_at_once_fill_the_capacity_and_hardly_exceed_it() {
    let (_, mut shards) = server();
    let mut refused = 0;
    for round in 0..40 {
        for b in &mut shards {
            (0..10).for_each(|n| _ = b.write(round + 1, n * EXTENT_BLOCKS, &[1], u64::from(n) + 1));
        }
        for b in &mut shards {
            b.settle();
            assert_eq!(b.finished.len(), 10, "none is left waiting");
            refused += b.finished.drain(..).filter(|(_, result)| result.is_err()).count();
        }
    }
    shards.iter_mut().for_each(Bench::apply);
    let used: u64 = shards.iter().map(|b| b.store.used_bytes()).sum();
    assert!(refused > 0 && (63 * MIB..=68 * MIB).contains(&used), "{used} used, {refused} refused");
}

#[test]
fn a_store_grows_while_it_runs() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 1 << 20, ..config() });
    b.put(1, 0, &[1; 192], 1);
    let refused = b.write(2, 0, &[2; 192], 1);
    assert!(matches!(b.result_of(refused), Err(StoreError::NoSpace)));
    b.config.capacity_bytes = 8 << 30;
    b.store.grow(&mut b.io, 8 << 30, 8 << 30);
    assert!(b.read_back().is_empty(), "the new pages of the bitmap are no damage");
    b.put(2, 0, &[2; 192], 2);
    b.apply();
    let mut b = b.crash(1);
    assert_eq!(b.read(2, 0, 192).unwrap(), [2; 192]);
    b.check_extents(0);
}
