//! Runs guests on files with direct I/O, all on one ring.

use super::guest::{Guest, Next, Request};
use super::{MAX_REQUEST_BYTES, Plan, Results};
use crate::drive::{no_framing, noise_blocks, path_text};
use crate::worker::Worker;
use shards::{Buf, Durability, Event, FileHandle, Io, Node, OpId, OpenHow, TimerId};
use std::sync::mpsc::Sender;

pub fn run(plans: Vec<Plan>) -> Result<Results, String> {
    let noise = noise_blocks(1, MAX_REQUEST_BYTES).remove(0);
    let mut worker =
        Worker::start(no_framing, move |answers| Guests { plans, running: Vec::new(), noise, answers })?;
    loop {
        if let Some(results) = worker.answer()? {
            return Ok(results);
        }
    }
}

struct Guests {
    plans: Vec<Plan>,
    running: Vec<Running>,
    noise: Buf,
    answers: Sender<Results>,
}

struct Running {
    guest: Guest,
    file: FileHandle,
    has_timer: bool,
}

impl Node for Guests {
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        match event {
            Event::Start => match self.open(io) {
                Ok(()) => (0..self.running.len()).for_each(|number| self.advance(number, io)),
                Err(why) => io.stop(Err(why)),
            },
            Event::Disk { op, result } => {
                let (number, slot) = ((op.0 >> 32) as usize, op.0 as u32 as usize);
                if let Err(error) = result {
                    return io.stop(Err(shards::text::at(&self.plans[number].place)(error)));
                }
                self.running[number].guest.complete(slot, io.now());
                self.advance(number, io);
            }
            Event::Timer { id } => {
                self.running[id.0 as usize].has_timer = false;
                self.advance(id.0 as usize, io);
            }
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        }
    }
}

impl Guests {
    fn open(&mut self, io: &mut dyn Io) -> Result<(), String> {
        let how = OpenHow { create: false, direct: true, read_only: false };
        let open = |plan: &Plan| io.open(path_text(&plan.place)?, how).map_err(|error| error.to_string());
        let files: Vec<FileHandle> = self.plans.iter().map(open).collect::<Result<_, _>>()?;
        let start =
            |(plan, file): (&Plan, _)| Running { guest: plan.guest(io.now()), file, has_timer: false };
        self.running = self.plans.iter().zip(files).map(start).collect();
        Ok(())
    }

    fn advance(&mut self, number: usize, io: &mut dyn Io) {
        let Running { guest, file, has_timer } = &mut self.running[number];
        loop {
            match guest.next(io.now()) {
                Next::Start(slot, request) => {
                    let op = OpId((number as u64) << 32 | slot as u64);
                    match request {
                        Request::Read { offset, len } => io.read(*file, offset, len, op),
                        Request::Write { offset, len } => {
                            io.write(*file, offset, vec![self.noise.slice(0..len)], Durability::Buffered, op)
                        }
                        Request::Flush => io.sync(*file, op),
                        Request::Discard { offset, len } => io.punch(*file, offset, len, op),
                    }
                }
                Next::Until(due) if !std::mem::replace(has_timer, true) => {
                    return io.set_timer(due, TimerId(number as u64));
                }
                Next::Until(_) => return,
                Next::Wait => break,
            }
        }
        if guest.is_done() && self.running.iter().all(|running| running.guest.is_done()) {
            // Nobody waits: the program ends.
            let _ = self.answers.send(self.running.iter().map(|running| running.guest.result()).collect());
        }
    }
}
