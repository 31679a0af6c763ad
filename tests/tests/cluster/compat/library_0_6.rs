//! A program written against what the libraries of release 0.6 add to those of 0.1. It must compile and work as it is, so
//! it is never adapted to a change of a library.

use client::call::{LockCall, Locked, SeekFor, Unlock};
use client::changes::{Change, Usage};
use client::posix::PosixCall;
use client::{Call, Cluster, Completion, FrontEnd, LaneHandle, Outcome, Queue, Request, Volume, setup};
use nix::sys::eventfd::EventFd;
use shards::sorted::{Entry, HintedMap, SortedMap, SortedSet};
use shards::{Buf, Bytes};
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use wire::mds_api::{LeaseMode, LockKind, MdsReply, MdsRequest, RangeLock, SnapshotInfo};
use wire::property::{self, Property, PropertyRequest};
use wire::{FeatureLevel, Kind, ROOT, Status};

const TIMEOUT: Duration = Duration::from_secs(120);
const DISK: &str = "/volumes/disk";
const MIB: u64 = 1 << 20;

/// `dir` has the cluster's `etc`.
pub fn use_the_library(dir: &Path, name: &str) -> client::Result<()> {
    let cluster = Cluster::connect(setup::load(&dir.join("etc"), name).expect("the cluster is known"))?;
    cluster.mkdir("/volumes", 0o700)?;
    volumes(&cluster)?;
    snapshots(&cluster)?;
    links_and_locks(&cluster)?;
    requests(&cluster)?;
    cluster.close()
}

fn volumes(cluster: &Cluster) -> client::Result<()> {
    let volume = Volume::create(cluster, DISK, MIB)?;
    assert_eq!(volume.call(Request::Write { offset: 0, data: Buf::from_slice(b"volume") })?, Outcome::Done);
    volume.call(Request::Zero { offset: 0, len: 2 })?;
    volume.resize(2 * MIB)?;
    let (tell, flushed) = channel();
    volume.submit(Request::Flush, Box::new(move |result| drop(tell.send(result))));
    assert_eq!(flushed.recv_timeout(TIMEOUT), Ok(Ok(Outcome::Done)));
    assert_eq!(volume.call(Request::Seek { within: 0..MIB, what: SeekFor::Data })?, Outcome::Found(Some(0)));
    assert_eq!(volume.handle()?.file, volume.file());

    let standby = Volume::standby(volume.cluster(), DISK, true)?;
    assert!(standby.is_read_only() && !standby.is_held());
    volume.release()?;
    standby.acquire()?;
    assert_eq!((standby.size(), standby.refresh_size()?), (2 * MIB, 2 * MIB));
    standby.close()?;

    let volume = Volume::open(cluster, DISK, false)?;
    let lanes: Vec<LaneHandle> = cluster.lanes(2)?;
    for lane in lanes {
        let (tell, completed) = channel();
        let descriptor = EventFd::new().expect("a descriptor");
        lane.host(Box::new(OneRead { descriptor, volume: Some(volume.clone()), tell }));
        let Completion { tag, result } = completed.recv_timeout(TIMEOUT).expect("it completes");
        assert_eq!((tag, result?), (7, Outcome::Data(Buf::from_slice(b"\0\0lume"))));
    }
    volume.close()
}

struct OneRead {
    descriptor: EventFd,
    /// `None` once the read is submitted.
    volume: Option<Volume>,
    tell: Sender<Completion>,
}

impl FrontEnd for OneRead {
    fn descriptor(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    fn turn(&mut self, queue: &mut Queue<'_>, _is_called: bool) -> bool {
        if let Some(volume) = self.volume.take() {
            queue.submit(&volume, 7, Request::Read { offset: 0, len: 6 });
        }
        let Some(completion) = queue.completion() else { return true };
        self.tell.send(completion).expect("the program waits");
        false
    }
}

fn snapshots(cluster: &Cluster) -> client::Result<()> {
    const FROZEN: &str = "/volumes@first/disk";
    let first: SnapshotInfo = cluster.snapshot_create("/volumes", "first")?;
    assert_eq!((first.is_directory, first.files, first.size_bytes, first.every_s), (true, 1, 2 * MIB, 0));
    assert_eq!(cluster.snapshots("/volumes")?, [cluster.snapshot("/volumes", "first")?]);
    assert_eq!(cluster.snapshot_origins(&[first.root])?, [Some(cluster.stat("/volumes")?.file)]);
    assert_eq!((cluster.is_in_snapshot(FROZEN)?, cluster.is_in_snapshot(DISK)?), (true, false));
    assert_eq!(cluster.snapshot_exclusive_bytes(&first)?, 0);

    let (old, new) = (cluster.open(FROZEN, LeaseMode::Read)?, cluster.open(DISK, LeaseMode::Write)?);
    new.write_bytes(MIB, Bytes::from_static(b"later"))?;
    let changes: Vec<Change> = new.changes(Some(&old))?;
    assert!(changes.iter().any(|Change { range, is_hole }| range.contains(&MIB) && !is_hole), "{changes:?}");
    assert!(old.changes_in(None, MIB..2 * MIB)?.iter().all(|change| change.is_hole));
    let Usage { data_bytes, exclusive_bytes } = new.usage()?;
    assert!(data_bytes >= 8 << 10 && exclusive_bytes >= 64 << 10, "{data_bytes} {exclusive_bytes}");
    old.close()?;
    new.close()?;

    cluster.snapshot_rollback("/volumes", "first")?;
    let file = cluster.open(DISK, LeaseMode::Read)?;
    assert_eq!(file.read_bytes(MIB, 5)?[..], [0; 5]);
    file.close()?;
    cluster.snapshot_delete("/volumes", "first")?;
    assert_eq!(cluster.snapshot("/volumes", "first").unwrap_err().status(), Some(Status::NotFound));
    Ok(())
}

fn links_and_locks(cluster: &Cluster) -> client::Result<()> {
    let open = cluster.open(DISK, LeaseMode::Write)?;
    let (file, name) = (open.handle().file, String::from("linked-volume"));
    assert_eq!(
        cluster.call(|done| Call::Posix(PosixCall::Link { file, parent: ROOT, name, done }))?.links,
        2
    );

    let of = |owner| RangeLock { first: 0, last: 9, kind: LockKind::Exclusive, owner, handle: owner, pid: 1 };
    let lock = |lock| cluster.call(|done| Call::Locks(LockCall::Lock { file, lock, waits: None, done }));
    assert!(matches!((lock(of(1))?, lock(of(2))?), (Locked::Yes { .. }, Locked::Busy)));
    cluster.call(|done| Call::Locks(LockCall::Unlock { file, which: Unlock::Handle(1), done }))?;
    assert_eq!(cluster.call(|done| Call::Locks(LockCall::Test { file, lock: of(2), done }))?, None);
    open.close()
}

fn requests(cluster: &Cluster) -> client::Result<()> {
    let (file, name) = (cluster.stat("/volumes")?.file, String::from(property::QUOTA));
    let ask = |request| cluster.mds(MdsRequest::Properties(Box::new(request)));
    ask(PropertyRequest::Set { file, name: name.clone(), value: Some("1G".into()), recursive: false })?;
    let MdsReply::Properties(all) = ask(PropertyRequest::Get { file })? else { panic!("no properties") };
    assert!(all.contains(&Property { name, value: (1024 * MIB).to_string(), inherited: false }), "{all:?}");

    let MdsReply::Versions(versions) = cluster.mds(MdsRequest::Versions)? else { panic!("no versions") };
    assert!(versions.cluster_info.level >= FeatureLevel::L6 && versions.cluster_info.id.is_some());
    assert_eq!((MdsRequest::Health.protocol(), MdsRequest::Health.level()), (4, FeatureLevel::L1));
    assert_eq!((const { Kind::PutFragment.protocol() }, FeatureLevel::L6.protocol()), (6, 7));
    Ok(())
}

#[test]
fn the_sorted_maps_keep_their_paths_and_methods() {
    let mut map: SortedMap<u8, char> = [(1, 'a'), (3, 'c')].into();
    let Entry::Vacant(vacant) = map.entry(2) else { panic!("2 is no key") };
    vacant.insert('b');
    assert_eq!(map.range(2..).map(|(_, value)| value).collect::<String>(), "bc");
    let mut hinted: HintedMap<u8, char> = HintedMap::default();
    hinted.extend(map.split_off(&3));
    assert_eq!((hinted.get(&3), hinted.contains_key(&2)), (Some(&'c'), false));
    assert!(SortedSet::from([2]).is_subset(&map.into_keys().collect()));
}
