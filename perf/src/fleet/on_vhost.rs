//! Runs guests on vhost-user-blk sockets, each on a thread of its own, as virtual machines are.

use super::guest::{Next, Request};
use super::{Plan, Results};
use crate::drive::noise_blocks;
use crate::measure::Figures;
use crate::vhost::{completed, succeeded};
use shards::Timestamp;
use std::time::{Duration, Instant};
use vhost::blk::T_DISCARD;
use vhost::driver::{Driver, Layout, Queue};

/// A guest that has a rate and a free slot looks for answers this often. If it waited for one, a stall would delay a single request.
const POLL_EVERY: Duration = Duration::from_micros(50);

pub fn run(plans: Vec<Plan>) -> Result<Results, String> {
    let mut drivers: Vec<Driver> = plans.iter().map(connect).collect::<Result<_, _>>()?;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (plans.iter().zip(&mut drivers))
            .map(|(plan, driver)| scope.spawn(move || load(plan, &mut driver.queues[0], began)))
            .collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

fn connect(plan: &Plan) -> Result<Driver, String> {
    let (slots, buffer_bytes) = (plan.depth as u16, plan.request_bytes());
    let driver = Driver::connect(&plan.place, Layout { queues: 1, slots, buffer_bytes });
    let mut driver = driver.map_err(shards::text::at(&plan.place))?;
    // The server takes the disk's lease for its first request, which must not count.
    driver.queues[0].ring.flush(0);
    completed(&mut driver.queues[0])?;
    let noise = noise_blocks(1, buffer_bytes).remove(0);
    (0..slots).for_each(|slot| driver.queues[0].ring.fill(slot, &noise));
    Ok(driver)
}

fn load(plan: &Plan, queue: &mut Queue, began: Instant) -> Result<(Figures, u64), String> {
    let now = || Timestamp(began.elapsed().as_nanos() as u64);
    let mut guest = plan.guest(now());
    while !guest.is_done() {
        let slot = match guest.next(now()) {
            Next::Start(slot, request) => {
                let slot = slot as u16;
                match request {
                    Request::Read { offset, len } => queue.ring.read(slot, offset, len),
                    Request::Write { offset, len } => queue.ring.write(slot, offset, len),
                    Request::Flush => queue.ring.flush(slot),
                    Request::Discard { offset, len } => queue.ring.zero(slot, T_DISCARD, offset, len),
                }
                continue;
            }
            Next::Until(due) if guest.is_idle() => {
                std::thread::sleep(due.since(now()));
                continue;
            }
            Next::Wait if guest.is_idle() => continue,
            Next::Until(due) => {
                queue.kick();
                let Some(used) = queue.ring.next_used() else {
                    std::thread::sleep(due.since(now()).min(POLL_EVERY));
                    continue;
                };
                succeeded(used)?
            }
            Next::Wait => queue.ring.next_used().map_or_else(|| completed(queue), succeeded)?,
        };
        guest.complete(slot.into(), now());
    }
    Ok(guest.result())
}
