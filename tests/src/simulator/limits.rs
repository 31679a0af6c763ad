//! Limits of files, measured in virtual time through four lanes.

use super::cluster::Cluster;
use super::mds_disks::at_rest_with;
use super::plan::Place;
use client::{Call, ClientCore, WriteHow};
use shards::Buf;
use shards::sim::CrashKind;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use wire::mds_api::{FileKind, LeaseMode, MdsRequest};
use wire::property::{BANDWIDTH_LIMIT, IOPS_BURST, IOPS_LIMIT, PropertyRequest};
use wire::{FileId, ROOT};

const SECOND: Duration = Duration::from_secs(1);
const BLOCKS: u64 = 16;

struct Stage {
    cluster: Cluster,
    directory: FileId,
    file: FileId,
    ended: (Sender<client::Result<()>>, Receiver<client::Result<()>>),
    running: usize,
    begun: u64,
}

impl Stage {
    fn new(seed: u64) -> Result<Stage, String> {
        let mut cluster = at_rest_with(seed)?.0;
        cluster.shape.lanes = Some(4);
        cluster.crash(Place::Client(0), CrashKind::Process);
        cluster.start(Place::Client(0));
        let speeds = &mut cluster.world.speeds;
        (speeds.net_spike, speeds.disk_spike) = (Duration::ZERO, Duration::ZERO);
        let mut make = |parent, kind| {
            let (name, target) = ("limited".into(), String::new());
            cluster.admin("make", |done| Call::Make {
                parent,
                name,
                kind,
                mode: 0o700,
                uid: 0,
                gid: 0,
                target,
                done,
            })
        };
        let directory = make(ROOT, FileKind::Directory)?.file;
        let file = make(directory, FileKind::File)?.file;
        Ok(Stage { cluster, directory, file, ended: channel(), running: 0, begun: 0 })
    }

    fn open(&mut self) -> Result<(), String> {
        let (user, file) = (self.cluster.clients[0], self.file);
        self.cluster.client_does(user, "open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        let (data, how) = (Buf::from_slice(&[1; BLOCKS as usize * 4096]), WriteHow::default());
        self.cluster.client_does(user, "write", |done| Call::Write { file, offset: 0, data, how, done })
    }

    fn set(&mut self, file: FileId, name: &str, value: &str) -> Result<(), String> {
        let set =
            PropertyRequest::Set { file, name: name.into(), value: Some(value.into()), recursive: false };
        self.cluster.ask(MdsRequest::Properties(Box::new(set))).map(drop)
    }

    /// Keeps so many reads and writes of a block in progress. Returns how many ended.
    fn load(&mut self, depth: usize, time: Duration) -> Result<u64, String> {
        let (until, mut ended) = (self.cluster.world.now().after(time), 0);
        while self.cluster.world.now() < until {
            while self.running < depth {
                (self.running, self.begun) = (self.running + 1, self.begun + 1);
                let (file, offset, tell) = (self.file, self.begun % BLOCKS * 4096, self.ended.0.clone());
                let call = if self.begun.is_multiple_of(4) {
                    let (data, how) = (Buf::from_slice(&[1; 4096]), WriteHow::default());
                    Call::Write {
                        file,
                        offset,
                        data,
                        how,
                        done: Box::new(move |result| _ = tell.send(result)),
                    }
                } else {
                    Call::Read {
                        file,
                        offset,
                        len: 4096,
                        done: Box::new(move |read| _ = tell.send(read.map(drop))),
                    }
                };
                self.cluster.world.message::<ClientCore>(self.cluster.clients[0], call);
            }
            self.cluster.step()?;
            while let Ok(result) = self.ended.1.try_recv() {
                result.map_err(|why| why.to_string())?;
                (self.running, ended) = (self.running - 1, ended + 1);
            }
        }
        Ok(ended)
    }

    fn expect(&mut self, what: &str, depth: usize, time: Duration, expected: u64) -> Result<(), String> {
        match self.load(depth, time)? {
            ended if ended.abs_diff(expected) * 20 <= expected => Ok(()),
            ended => Err(format!("{what}: {ended} requests at depth {depth}, not {expected}")),
        }
    }
}

/// Limits hold within 5 % from the open on, at any depth, and follow `set-attr` and a rename.
pub fn limits_are_held(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    let (directory, file) = (stage.directory, stage.file);
    stage.set(directory, IOPS_LIMIT, "200")?;
    stage.open()?;
    stage.expect("inherited", 16, 2 * SECOND, 400)?;
    stage.expect("inherited", 1, 2 * SECOND, 400)?;
    stage.set(file, IOPS_LIMIT, "400")?;
    stage.expect("raised", 64, 2 * SECOND, 800)?;
    stage.set(directory, BANDWIDTH_LIMIT, "400K")?;
    stage.expect("bandwidth", 8, 2 * SECOND, 200)?;
    stage.set(file, IOPS_LIMIT, "none")?;
    stage.set(directory, BANDWIDTH_LIMIT, "0")?;
    stage.set(directory, IOPS_BURST, "300")?;
    stage.load(8, SECOND)?;
    stage.load(0, 3 * SECOND)?;
    stage.expect("a burst", 8, SECOND, 500)?;
    // Below the limit, lanes serve the file by themselves; what they take is missing from the burst.
    stage.load(0, 3 * SECOND)?;
    stage.expect("a burst, one by one", 1, 2 * SECOND, 700)?;
    stage.set(ROOT, IOPS_LIMIT, "50")?;
    let (from_name, to_name, client) = ("limited".into(), "moved".into(), wire::ClientId(0));
    let (from_parent, to_parent, no_replace, exchange) = (directory, ROOT, false, false);
    stage.cluster.ask(MdsRequest::Rename {
        client,
        from_parent,
        from_name,
        to_parent,
        to_name,
        no_replace,
        exchange,
    })?;
    stage.load(4, 2 * SECOND)?;
    stage.expect("moved", 4, 2 * SECOND, 100)?;
    stage.set(ROOT, IOPS_LIMIT, "none")?;
    match stage.load(4, SECOND / 10)? {
        ..50 => Err("the limit has outlasted its removal".into()),
        _ => Ok(()),
    }
}

/// Two hosts read files of one directory. Returns how many reads of each have ended.
fn load_both(
    stage: &mut Stage,
    files: [FileId; 2],
    depths: [usize; 2],
    time: Duration,
) -> Result<[u64; 2], String> {
    let (tell, hear) = channel();
    let hosts = [stage.cluster.clients[0], stage.cluster.admin];
    let until = stage.cluster.world.now().after(time);
    let mut running = [0; 2];
    let mut ended = [0; 2];
    while stage.cluster.world.now() < until {
        for host in [0, 1] {
            for _ in running[host]..depths[host] {
                let tell = tell.clone();
                let done = Box::new(move |read: client::Result<Buf>| _ = tell.send((host, read.map(drop))));
                let read = Call::Read { file: files[host], offset: 0, len: 4096, done };
                stage.cluster.world.message::<ClientCore>(hosts[host], read);
            }
        }
        running = depths;
        stage.cluster.step()?;
        while let Ok((host, result)) = hear.try_recv() {
            result.map_err(|why| why.to_string())?;
            running[host] -= 1;
            ended[host] += 1;
        }
    }
    Ok(ended)
}

/// Two hosts together get a directory's limit within a tenth: in equal parts, when one is idle, and without a master.
pub fn limits_are_shared(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.cluster.configure("mds.lease.timeout", 30_000)?;
    stage.set(stage.directory, wire::property::TOTAL_IOPS_LIMIT, "400")?;
    stage.open()?;
    let (parent, name) = (stage.directory, "other".to_string());
    let create = |done| Call::Create {
        parent,
        name,
        mode: 0o600,
        uid: 0,
        gid: 0,
        exclusive: true,
        may_wait: false,
        done,
    };
    let files = [stage.file, stage.cluster.admin("create", create)?.attr.file];
    super::placement::write(&mut stage.cluster, files[1], 0, 4096, 1)?;
    let expect = |stage: &mut Stage, what: &str, depths, per_s: [u64; 2], settles: Duration| {
        load_both(stage, files, depths, settles)?;
        let ended = load_both(stage, files, depths, 2 * SECOND)?;
        let is_right =
            ended.iter().zip(per_s).all(|(ended, per_s)| ended.abs_diff(2 * per_s) * 10 <= 2 * per_s);
        is_right.then_some(()).ok_or(format!("{what}: {ended:?} reads in two seconds, not {per_s:?} in each"))
    };
    expect(&mut stage, "the first alone", [8, 0], [400, 0], 4 * SECOND)?;
    expect(&mut stage, "the second alone", [0, 8], [0, 400], 5 * SECOND)?;
    expect(&mut stage, "both", [32, 4], [200, 200], 4 * SECOND)?;
    (0..stage.cluster.mds.len()).for_each(|n| _ = stage.cluster.crash(Place::Mds(n), CrashKind::Process));
    expect(&mut stage, "without a master", [32, 4], [200, 200], SECOND / 2)
}
