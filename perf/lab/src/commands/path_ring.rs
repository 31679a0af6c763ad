//! `pcs-lab path-ring DIR`: the request path of decision 001 on the product's own runtime, through the seam that the chunk
//! server uses. Prints the address it listens on; ends when its one client disconnects.

use crate::path::{self, Places};
use perf::cpu::Cpu;
use shards::ring::{self, RingConfig};
use shards::{BLOCK_BYTES, Buf, ConnId, Durability, Event, FileHandle, Io, Node, OpId, OpenHow, RawFrame};
use std::collections::HashMap;

struct Server {
    file: FileHandle,
    places: Places,
    /// By the numbers of their operations.
    waiting: HashMap<u64, Request>,
    last_op: u64,
    secondaries: Vec<ConnId>,
}

struct Request {
    conn: ConnId,
    /// The client's number for it.
    id: u64,
    /// The disk and the secondaries that have not answered.
    awaited: usize,
}

impl Server {
    fn start(&mut self, io: &mut dyn Io) -> std::io::Result<()> {
        self.file = io.open(path::FILE, OpenHow { create: false, direct: true, read_only: false })?;
        self.places = Places::new(io.file_len(self.file)?);
        let addr = io.listen(([127, 0, 0, 1], 0).into())?;
        println!("{addr}");
        Ok(())
    }

    fn request(&mut self, conn: ConnId, frame: RawFrame, io: &mut dyn Io) {
        let id = path::id(&frame.head);
        if path::kind(&frame.head) == path::REPORT {
            return send(conn, path::head(path::REPORT, 0, id, Cpu::of_this_process()), Buf::empty(), io);
        }
        if path::kind(&frame.head) == path::ADD_SECONDARY {
            return self.secondaries.push(io.connect(([127, 0, 0, 1], id as u16).into()));
        }
        self.last_op += 1;
        let secondaries = if frame.payload.is_empty() { &[] } else { &self.secondaries[..] };
        for secondary in secondaries {
            let head = path::head(path::WRITE, frame.payload.len(), self.last_op, Cpu::default());
            send(*secondary, head, frame.payload.clone(), io);
        }
        self.waiting.insert(self.last_op, Request { conn, id, awaited: 1 + secondaries.len() });
        let at = self.places.next_offset();
        match path::kind(&frame.head) {
            path::READ => io.read(self.file, at, BLOCK_BYTES, OpId(self.last_op)),
            path::LARGE_READ => {
                io.read(self.file, at - at % path::LARGE_BYTES as u64, path::LARGE_BYTES, OpId(self.last_op))
            }
            _ => io.write(self.file, at, vec![frame.payload], Durability::Durable, OpId(self.last_op)),
        }
    }

    fn part_done(&mut self, op: u64, data: Buf, io: &mut dyn Io) {
        let request = self.waiting.get_mut(&op).expect("a request waits for all its parts");
        request.awaited -= 1;
        if request.awaited == 0 {
            let kind = if data.is_empty() { path::WRITE } else { path::READ };
            send(request.conn, path::head(kind, data.len(), request.id, Cpu::default()), data, io);
            self.waiting.remove(&op);
        }
    }
}

fn send(conn: ConnId, head: path::Head, payload: Buf, io: &mut dyn Io) {
    io.send(conn, RawFrame { head, meta: Buf::empty(), payload });
}

impl Node for Server {
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        match event {
            Event::Accepted { conn, .. } => io.trust(conn),
            Event::Start => {
                if let Err(e) = self.start(io) {
                    io.stop(Err(e.to_string()));
                }
            }
            Event::Frame { conn, frame } if self.secondaries.contains(&conn) => {
                self.part_done(path::id(&frame.head), Buf::empty(), io)
            }
            Event::Frame { conn, frame } => self.request(conn, frame, io),
            Event::Disk { op, result: Ok(data) } => self.part_done(op.0, data, io),
            Event::Disk { result: Err(e), .. } => io.stop(Err(format!("{}: {e}", path::FILE))),
            Event::Closed { .. } => io.stop(Ok(())),
            _ => {}
        }
    }
}

/// Serves the request path of decision 001 on the product's runtime.
#[derive(clap::Parser)]
pub struct Args {
    /// Where the server's file goes.
    dir: std::path::PathBuf,
}

pub fn main(Args { dir }: Args) -> Result<(), String> {
    let node = || Server {
        file: FileHandle(0),
        places: Places::new(0),
        waiting: HashMap::new(),
        last_op: 0,
        secondaries: Vec::new(),
    };
    let config = RingConfig::new("path-ring", dir, path::framing);
    let config = RingConfig { arena_bytes: 16 << 20, short_events: true, ..config }; // As a chunk server's.
    let shard = ring::spawn(config, node).map_err(|e| e.to_string())?;
    shard.join().map_err(|e| e.to_string())
}
