//! `pcs-lab iscsi-figures DIR --port PORT --target IQN`: small random requests over iSCSI compared with the rate of the client
//! library, in turns. `perf/iscsi.sh` makes the cluster, the gateway and the target, and removes them.

use crate::turns::Turns;
use clap::Parser;
use perf::cluster::LibraryFile;
use perf::measure::{Case, Figures, Operation, Pattern, Run};
use perf::text::number;
use shards::{BLOCK_BYTES, Timestamp};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Compares iSCSI with the client library.
#[derive(Parser)]
pub struct Args {
    /// Directory of 'pstorage local up'.
    dir: PathBuf,
    /// Where the gateway listens, on this machine.
    #[arg(long)]
    port: u16,
    #[arg(long)]
    target: String,
    /// Bytes of the LUN that are used, in MB.
    #[arg(long, default_value_t = 256)]
    size_mb: u64,
    #[arg(long, default_value_t = 32)]
    depth: usize,
    #[command(flatten)]
    turns: Turns,
}

const HEAD_BYTES: usize = 48;
const BLOCKS: u32 = (BLOCK_BYTES / 512) as u32;

/// One session with many commands under way. Commands are sent together when no more answers are waiting.
struct Initiator {
    from: BufReader<TcpStream>,
    to: TcpStream,
    out: Vec<u8>,
    cmd_sn: u32,
}

fn failed(error: std::io::Error) -> String {
    format!("the gateway: {error}")
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

impl Initiator {
    fn login(port: u16, target: &str) -> Result<Initiator, String> {
        let to = TcpStream::connect(("127.0.0.1", port)).map_err(failed)?;
        to.set_nodelay(true).map_err(failed)?;
        let from = BufReader::with_capacity(256 << 10, to.try_clone().map_err(failed)?);
        let mut i = Initiator { from, to, out: Vec::new(), cmd_sn: 1 };
        let text = format!(
            "InitiatorName=iqn.2026-11.local.pstorage:figures\0TargetName={target}\0ImmediateData=Yes\0MaxRecvDataSegmentLength=262144\0"
        );
        i.put(0x43, 0x87, 0, &[], text.as_bytes(), 0);
        let head = i.receive()?;
        match word(&head, 36) >> 16 {
            0 => {}
            status => return Err(format!("the login was refused with {status:#06x}")),
        }
        // The first command gets the unit attention of a new session.
        i.command(0, &[0], &[], 0);
        i.receive().map(|_| i)
    }

    fn put(&mut self, opcode: u8, flags: u8, task: u32, cdb: &[u8], data: &[u8], expected: u32) {
        let mut head = [0; HEAD_BYTES];
        (head[0], head[1]) = (opcode, flags);
        head[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
        head[16..20].copy_from_slice(&task.to_be_bytes());
        head[20..24].copy_from_slice(&expected.to_be_bytes());
        head[24..28].copy_from_slice(&self.cmd_sn.to_be_bytes());
        head[32..32 + cdb.len()].copy_from_slice(cdb);
        self.out.extend(head);
        self.out.extend(data);
        self.out.resize(self.out.len().next_multiple_of(4), 0);
    }

    fn command(&mut self, task: u32, cdb: &[u8], data: &[u8], room: u32) {
        let flags = 0x80 | if room > 0 { 0x40 } else { 0 } | if data.is_empty() { 0 } else { 0x20 };
        self.put(0x01, flags, task, cdb, data, room.max(data.len() as u32));
        self.cmd_sn += 1;
    }

    /// Receives the next answer with a status. Returns its head.
    fn receive(&mut self) -> Result<[u8; HEAD_BYTES], String> {
        loop {
            if self.from.buffer().is_empty() && !self.out.is_empty() {
                self.to.write_all(&self.out).map_err(failed)?;
                self.out.clear();
            }
            let mut head = [0; HEAD_BYTES];
            self.from.read_exact(&mut head).map_err(failed)?;
            // Skip the data without looking at it, so that this program uses as little CPU as possible.
            let mut left = (word(&head, 4) as usize & 0xff_ffff).next_multiple_of(4);
            while left > 0 {
                let there = self.from.fill_buf().map_err(failed)?.len().min(left);
                if there == 0 {
                    return Err("the gateway has hung up".into());
                }
                self.from.consume(there);
                left -= there;
            }
            match head[0] {
                0x25 if head[1] & 1 == 0 => {}
                0x20 => return Err("the gateway asks whether we are there".into()),
                _ => return Ok(head),
            }
        }
    }

    fn run(&mut self, case: Case, time: Duration, bytes: u64) -> Result<Figures, String> {
        let began = Instant::now();
        let now = || Timestamp(began.elapsed().as_nanos() as u64);
        let mut run = Run::new(case, now(), time);
        let data: Vec<u8> =
            (0..BLOCK_BYTES as u32).map(|n| (n.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect();
        let mut random = u64::from_le_bytes(shards::host::random_bytes());
        let mut start = |i: &mut Initiator, run: &mut Run, slot: usize| {
            if !run.start(slot, now()) {
                return;
            }
            random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            let lba = ((random >> 20) % (bytes / BLOCK_BYTES as u64)) as u32 * BLOCKS;
            let (opcode, data, room) = match case.operation {
                Operation::Write => (0x2a, &data[..], 0),
                _ => (0x28, &[][..], BLOCK_BYTES as u32),
            };
            let [a, b, c, d] = lba.to_be_bytes();
            i.command(slot as u32 + 1, &[opcode, 0, a, b, c, d, 0, 0, BLOCKS as u8, 0], data, room);
        };
        (0..case.depth).for_each(|slot| start(self, &mut run, slot));
        while !run.is_over() {
            let head = self.receive()?;
            if head[3] != 0 {
                return Err(format!("a command ended with status {}", head[3]));
            }
            let slot = word(&head, 16) as usize - 1;
            run.complete(slot, now());
            start(self, &mut run, slot);
        }
        Ok(run.figures())
    }
}

pub fn main(args: Args) -> Result<(), String> {
    let bytes = args.size_mb << 20;
    let library = LibraryFile::create("local", &args.dir.join("etc"), bytes)?;
    library.fill(|_| {})?;
    let mut initiator = Initiator::login(args.port, &args.target)?;
    // Write everything once, as in the other file.
    let piece = vec![0x5a; 64 << 10];
    for at in 0..bytes / piece.len() as u64 {
        let [a, b, c, d] = (at as u32 * (piece.len() / 512) as u32).to_be_bytes();
        initiator.command(1, &[0x2a, 0, a, b, c, d, 0, 0, (piece.len() / 512) as u8, 0], &piece, 0);
        initiator.receive()?;
    }
    println!(
        "| 4 KiB random, depth {} | library, per s | iSCSI, per s | ratio | p99 us: library | iSCSI |",
        args.depth
    );
    println!("|---|---|---|---|---|---|");
    for operation in [Operation::Read, Operation::Write] {
        let case = Case {
            operation,
            pattern: Pattern::Random,
            block_bytes: BLOCK_BYTES,
            depth: args.depth,
            flushed: false,
        };
        let mut rounds = Vec::new();
        for _ in 0..args.turns.rounds {
            args.turns.wait_until_quiet();
            let by_library = library.run(case, args.turns.time(), &mut || {})?;
            args.turns.wait_until_quiet();
            rounds.push((by_library, initiator.run(case, args.turns.time(), bytes)?));
        }
        rounds.sort_by(|a, b| {
            let ratio = |(library, iscsi): &(Figures, Figures)| iscsi.ops_per_s / library.ops_per_s;
            ratio(a).total_cmp(&ratio(b))
        });
        let (library, iscsi) = &rounds[rounds.len() / 2];
        println!(
            "| {} | {} | {} | {:.2} | {} | {} |",
            if operation == Operation::Read { "read" } else { "write" },
            number(library.ops_per_s),
            number(iscsi.ops_per_s),
            iscsi.ops_per_s / library.ops_per_s,
            number(library.latency_us.p99),
            number(iscsi.latency_us.p99),
        );
    }
    library.remove()
}
