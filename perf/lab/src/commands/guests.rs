//! `pcs-lab guests`: the clients of `perf/guests.sh`. It makes the guests, attaches some by stand-ins for daemons, and runs one
//! that verifies its writes. Then it prints "ready", waits for a line, and gives each guest a schedule.

use clap::Parser;
use client::{Cluster, File};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::*;
use wire::property::{IOPS_LIMIT, QUOTA};
use wire::schedule::SNAPSHOT_SCHEDULE;
use wire::{ClientId, DEFAULT_CHUNK_BYTES, FileId};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const CHUNKS: u64 = 40;
const BLOCK_BYTES: usize = 4096;
const DISKS_OF_DAEMON: usize = 60;
/// Requests of the set-up that are under way at once.
const WORKERS: usize = 32;
const WRITE_EVERY: Duration = Duration::from_millis(10);
const SNAPSHOTS_WITHIN: Duration = Duration::from_secs(1200);

/// Fills the cluster "local" with guests, and measures what one of them sees while all get their snapshots.
#[derive(Parser)]
pub struct Args {
    #[arg(long)]
    etc: PathBuf,
    #[arg(long)]
    guests: usize,
    /// So many of them are attached by stand-ins.
    #[arg(long)]
    attached: usize,
    /// The least length of the measurement.
    #[arg(long)]
    seconds: u64,
}

struct Guest {
    directory: FileId,
    disk: FileId,
}

/// What the real guest has seen.
#[derive(Default)]
struct Seen {
    requests: u64,
    errors: u64,
    wrong_reads: u64,
    longest: Duration,
}

impl Seen {
    fn time<T>(&mut self, request: impl FnOnce() -> client::Result<T>) -> Option<T> {
        let began = Instant::now();
        let result = request().inspect_err(|why| eprintln!("the guest: {why}"));
        self.requests += 1;
        self.errors += u64::from(result.is_err());
        self.longest = self.longest.max(began.elapsed());
        result.ok()
    }
}

fn connect(args: &Args, host: &str) -> Result<Cluster> {
    let mut config = client::setup::load(&args.etc, "local")?;
    config.host = host.into();
    config.mount_point = "volumed".into();
    Ok(Cluster::connect(config)?)
}

/// The results for `0..count`, in order.
fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let numbers =
        || std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|number| *number < count);
    let worker = || numbers().map(|number| (number, work(number))).collect::<Vec<_>>();
    let mut results: Vec<_> = scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("it does not panic")).collect()
    });
    results.sort_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

fn block(write: u64) -> Vec<u8> {
    write.to_le_bytes().repeat(BLOCK_BYTES / 8)
}

fn set(tool: &Cluster, file: FileId, name: &str, value: &str) -> Result<()> {
    Ok(tool.mds(ask::SetProperty { file, name: name.into(), value: Some(value.into()), recursive: false })?)
}

/// The end of its session ends the lease, which would keep the first clones waiting.
fn make_template(writer: Cluster) -> Result<FileId> {
    let template = writer.create("/template.raw", 0o600, true)?;
    template.truncate(CHUNKS * u64::from(DEFAULT_CHUNK_BYTES))?;
    for chunk in 0..CHUNKS {
        template.write_bytes(chunk * u64::from(DEFAULT_CHUNK_BYTES), block(0).into())?;
    }
    let file = template.attr()?.file;
    template.close()?;
    writer.close()?;
    Ok(file)
}

fn make_guests(tool: &Cluster, file: FileId, guests: usize) -> Result<Vec<Guest>> {
    tool.mkdir("/guests", 0o755)?;
    in_parallel(guests, |number| {
        let directory = tool.mkdir(&format!("/guests/vm{number:06}"), 0o755)?.file;
        set(tool, directory, QUOTA, "100G")?;
        set(tool, directory, IOPS_LIMIT, "1000")?;
        let clone = ask::CloneFile { client: ClientId(0), file, parent: directory, name: "disk.raw".into() };
        Ok(Guest { directory, disk: tool.mds(clone)?.file })
    })
}

/// A real client that holds the leases of some disks, and reports them as a daemon does.
struct StandIn {
    files: Vec<File>,
    cluster: Cluster,
    report: ask::ReportVolumes,
}

impl StandIn {
    fn attach(args: &Args, host: String, guests: &[Guest]) -> Result<StandIn> {
        let cluster = connect(args, &host)?;
        let (mut files, mut volumes) = (Vec::new(), Vec::new());
        for file in guests.iter().map(|guest| guest.disk) {
            files.push(cluster.open_id(file, LeaseMode::Write)?);
            let (frontend, socket) = (VolumeFrontend::VhostUser, format!("/run/{}.sock", file.0));
            let record = AttachmentRecord {
                host: host.clone(),
                daemon: "volumed".into(),
                frontend,
                socket: socket.clone(),
                is_read_only: false,
                socket_owner: None,
                queues: None,
                is_shared: false,
                allows_resize: false,
                state: AttachmentState::Owned,
            };
            let change = Box::new(AttachmentChange::Put(record));
            cluster.mds(ask::ChangeAttachment { client: ClientId(0), file, change })?;
            volumes.push(VolumeReport {
                file,
                frontend,
                address: socket,
                is_read_only: false,
                is_in_use: true,
                load: Default::default(),
                slowest: Vec::new(),
                refused_resize: None,
            });
        }
        let writable = guests.iter().map(|guest| guest.disk).collect();
        Ok(StandIn { files, cluster, report: ask::ReportVolumes { client: ClientId(0), volumes, writable } })
    }

    fn serve(self, has_ended: &AtomicBool) {
        while !has_ended.load(Relaxed) {
            if let Err(why) = self.cluster.mds(self.report.clone()) {
                eprintln!("a stand-in's report: {why}");
            }
            sleep(Duration::from_secs(1));
        }
        drop(self.files);
    }
}

/// Writes to each chunk in turn, after reading what it has written there before.
fn run_guest(disk: &File, has_ended: &AtomicBool) -> Seen {
    let mut seen = Seen::default();
    // `None` after a failed write, which may have taken effect or not.
    let mut written = [Some(0); CHUNKS as usize];
    for write in (1..).take_while(|_| !has_ended.load(Relaxed)) {
        let (offset, last) =
            (write % CHUNKS * u64::from(DEFAULT_CHUNK_BYTES), &mut written[(write % CHUNKS) as usize]);
        let read = seen.time(|| disk.read_bytes(offset, BLOCK_BYTES));
        seen.wrong_reads += u64::from(read.zip(*last).is_some_and(|(read, last)| read[..] != block(last)));
        let durable = || disk.write_bytes(offset, block(write).into()).and_then(|()| disk.fsync());
        *last = seen.time(durable).map(|()| write);
        sleep(WRITE_EVERY);
    }
    seen
}

/// Returns the times from the first schedule to the last, and to the last snapshot.
fn follow_schedules(args: &Args, tool: &Cluster, guests: &[Guest]) -> Result<[Duration; 2]> {
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    let began = Instant::now();
    in_parallel(guests.len(), |number| set(tool, guests[number].directory, SNAPSHOT_SCHEDULE, "1d:7"))?;
    let scheduled = began.elapsed();
    in_parallel(guests.len(), |number| {
        while tool.mds(ask::ListSnapshots { file: guests[number].directory })?.is_empty() {
            if began.elapsed() > SNAPSHOTS_WITHIN {
                return Err(format!("guest {number} has no snapshot after {SNAPSHOTS_WITHIN:?}").into());
            }
            sleep(Duration::from_millis(200));
        }
        Ok(())
    })?;
    let taken = began.elapsed();
    sleep(Duration::from_secs(args.seconds).saturating_sub(taken));
    Ok([scheduled, taken])
}

fn measure(args: &Args) -> Result<()> {
    if args.attached >= args.guests {
        return Err("the real guest needs a disk that no stand-in has".into());
    }
    let tool = connect(args, "tool")?;
    let guests = make_guests(&tool, make_template(connect(args, "template")?)?, args.guests)?;
    let hosts: Vec<&[Guest]> = guests[..args.attached].chunks(DISKS_OF_DAEMON).collect();
    let stand_ins =
        in_parallel(hosts.len(), |host| StandIn::attach(args, format!("host{host}"), hosts[host]))?;
    let own = connect(args, "guest")?;
    let disk = own.open_id(guests[args.guests - 1].disk, LeaseMode::Write)?;
    let has_ended = &AtomicBool::new(false);
    let (times, seen) = scope(|scope| {
        stand_ins.into_iter().for_each(|stand_in| _ = scope.spawn(move || stand_in.serve(has_ended)));
        let guest = scope.spawn(|| run_guest(&disk, has_ended));
        let times = follow_schedules(args, &tool, &guests);
        has_ended.store(true, Relaxed);
        (times, guest.join().expect("it does not panic"))
    });
    println!("| the guest's requests | {} |", seen.requests);
    println!("| its errors | {} |", seen.errors);
    println!("| its wrong reads | {} |", seen.wrong_reads);
    println!("| its longest wait | {} ms |", seen.longest.as_millis());
    let [scheduled, taken] = times?;
    println!("| until all have their schedule | {:.1} s |", scheduled.as_secs_f64());
    println!("| until all have their snapshot | {:.1} s |", taken.as_secs_f64());
    if seen.errors + seen.wrong_reads > 0 {
        Err("the guest has got errors or wrong data".into())
    } else {
        Ok(())
    }
}

pub fn main(args: Args) -> std::result::Result<(), String> {
    measure(&args).map_err(|why| why.to_string())
}
