//! The operations, and how the cost of each may grow. Each runs with all servers up, and with one down.

use crate::daemon::{BUSY_DISKS, LOAD, disk_report, usage_report};
use crate::meter::Events;
use crate::rig::{CHUNKS, IDLE, Requester, Rig, TOOL};
use crate::verdict::Growth;
use wire::coding::{CodingReply, CodingRequest, Progress};
use wire::mds_api::{
    AttachmentChange, AuditQuery, AuditRequest, MdsReply, MdsRequest, SnapshotRequest, VolumeReply,
    VolumeRequest,
};
use wire::property::{IOPS_LIMIT, PropertyRequest, QUOTA, TOTAL_IOPS_LIMIT};
use wire::usage::records::{Activity, HOUR_MS, RecordKey, RecordQuery};
use wire::usage::{UsageReply, UsageRequest};
use wire::{FileId, ROOT};

/// Entries of a page that the smallest cluster fills.
const PAGE: usize = 20;

pub struct Row {
    pub name: &'static str,
    pub growth: Growth,
    pub events: Events,
    pub runs: usize,
    /// It calls [`Rig::count`] once.
    pub run: fn(&mut Rig),
}

const fn flat(name: &'static str, run: fn(&mut Rig)) -> Row {
    Row { name, growth: Growth::Flat, events: Events::Requests, runs: 5, run }
}

const fn linear(name: &'static str, run: fn(&mut Rig)) -> Row {
    Row { growth: Growth::Linear, ..flat(name, run) }
}

const fn sliced(name: &'static str, run: fn(&mut Rig)) -> Row {
    Row { growth: Growth::Sliced, ..flat(name, run) }.once(Events::RequestsAndTicks)
}

impl Row {
    /// For work that takes seconds.
    const fn once(self, events: Events) -> Row {
        Row { events, runs: 1, ..self }
    }
}

/// It runs between the two rounds of [`ROWS`].
pub const LOSS: Row = sliced("the loss of a server", |rig| rig.count(Rig::lose_server));

/// They run before [`LOSS`], because a new base needs all servers. The flat rows leave the ticks out, in which a small cluster
/// counts all its chunks after any change.
pub static CODING: &[Row] = &[
    flat("coding: a seal", seal),
    flat("coding: a rebase with seven snapshots", rebase),
    sliced("coding: a rebase, with the ticks", rebase),
    flat("coding: whether chunks are at rest", |rig| {
        let disk = rig.disk_to_encode();
        rig.encode(disk.disk);
        let request = CodingRequest::AtRest { file: disk.disk, first: 0, count: 32 };
        rig.count_request(MdsRequest::Coding(Box::new(request)));
        rig.delete_guest(disk);
    }),
    sliced("coding: a scan of all chunks", |rig| {
        let disk = rig.disk_to_encode();
        rig.count(|rig| rig.wait(IDLE + IDLE / 10));
        rig.delete_guest(disk);
        rig.wait(2 * IDLE); // The last scan ends.
    }),
];

/// They run in a cluster of their own, whose template is coded.
pub static CODED_TEMPLATE: &[Row] = &[
    sliced("coded template: the scans", |rig| rig.count(|rig| rig.wait(IDLE + IDLE / 10))),
    flat("coded template: the progress of a clone", |rig| {
        let request = CodingRequest::Progress { file: rig.guests[1].disk };
        let MdsReply::Coding(reply) = rig.count_request(MdsRequest::Coding(Box::new(request))) else {
            panic!("no progress")
        };
        assert!(
            matches!(*reply, CodingReply::Progress(Progress { coded, .. }) if coded == u64::from(CHUNKS))
        );
    }),
    sliced("coded template: the loss of a server", |rig| rig.count(Rig::lose_server)),
];

/// They run in a cluster of their own, in which each guest has a base.
pub static MANY_BASES: &[Row] = &[
    sliced("many bases: the scans", |rig| rig.count(|rig| rig.wait(IDLE + IDLE / 10))),
    flat("many bases: health", |rig| _ = rig.count_request(MdsRequest::Health)),
    flat("many bases: their figures", |rig| {
        rig.count_request(MdsRequest::Coding(Box::new(CodingRequest::Stat)));
    }),
    flat("many bases: a seal", seal),
    flat("many bases: a rebase with seven snapshots", rebase),
    sliced("many bases: the loss of a server", |rig| rig.count(Rig::lose_server)),
    // The shards remind it of every chunk, because each is due for a rebase when its base is a day old. They do so at once, which
    // leaves only the scans for the rest of the hour.
    sliced("many bases: the first hour of a new master", |rig| {
        rig.restart_master();
        rig.count(|rig| {
            rig.meet_master();
            rig.wait(2 * IDLE);
        });
        assert!(rig.coded_chunks() >= rig.guests.len(), "the new master has lost bases");
    }),
];

fn seal(rig: &mut Rig) {
    let guest = rig.disk_to_encode();
    rig.count(|rig| rig.encode(guest.disk));
    rig.base_of(guest.disk);
    rig.delete_guest(guest);
}

fn rebase(rig: &mut Rig) {
    let guest = rig.disk_to_encode();
    rig.encode(guest.disk);
    let snapshots = [(); 7].map(|()| {
        let snapshot = rig.snapshot(guest.disk);
        rig.write(&guest);
        snapshot
    });
    let old_base = rig.base_of(guest.disk);
    rig.count(|rig| rig.encode(guest.disk));
    assert_ne!(rig.base_of(guest.disk), old_base, "the disk has not followed its oldest snapshot");
    snapshots.into_iter().for_each(|snapshot| rig.delete_snapshot(guest.disk, snapshot.id));
    rig.delete_guest(guest);
}

pub static ROWS: &[Row] = &[
    flat("idle ticks", |rig| {
        rig.wait(3 * IDLE); // The scans end that the last change has caused.
        rig.count(|rig| rig.wait(IDLE));
    })
    .once(Events::Ticks),
    flat("a page of volumes", |rig| list_volumes(rig, ROOT, "", PAGE)),
    flat("a late page of volumes", |rig| {
        let after = format!("guests/{}", rig.guests[rig.guests.len() - 2 * PAGE].name);
        list_volumes(rig, ROOT, &after, PAGE);
    }),
    flat("one guest's volumes", |rig| list_volumes(rig, rig.running[0].1.directory, "", 1)),
    flat("an entry of a page of attachments", |rig| list_attached(rig, ROOT, FileId(0))),
    flat("the last page of attachments", |rig| list_attached(rig, ROOT, before_last_page(rig))),
    flat("one guest's attachments", |rig| list_attached(rig, rig.running[0].1.directory, FileId(0))),
    flat("an entry of a page of records", |rig| list_recorded(rig, ROOT, FileId(0))),
    flat("the last page of records", |rig| list_recorded(rig, ROOT, before_last_page(rig))),
    flat("one guest's records", |rig| list_recorded(rig, rig.running[0].1.directory, FileId(0))),
    flat("an entry of a page of usage records", |rig| list_usage(rig, "/".into())),
    flat("one guest's usage records", |rig| list_usage(rig, format!("/guests/{}", rig.guests[PAGE].name))),
    flat("an entry of a page of the audit log", |rig| list_audit(rig, "/".into())),
    flat("one guest's entries of the audit log", |rig| {
        // The log of the larger cluster has dropped the first guests.
        let guest = rig.new_guest();
        list_audit(rig, format!("/guests/{}/disk.raw", guest.name));
    }),
    flat("a deleted guest's entries of the audit log", |rig| {
        let guest = rig.new_guest();
        let path = format!("/guests/{}/disk.raw", guest.name);
        rig.delete_guest(guest);
        list_audit(rig, path);
    }),
    flat("one guest's attributes", |rig| {
        let file = rig.running[0].1.directory;
        rig.count_request(MdsRequest::Properties(Box::new(PropertyRequest::Get { file })));
    }),
    flat("the busiest files", |rig| _ = rig.count_request(usage(UsageRequest::BusiestFiles))),
    flat("stat", |rig| _ = rig.count_request(MdsRequest::ClusterStat)),
    flat("health", |rig| _ = rig.count_request(MdsRequest::Health)),
    flat("the overview", |rig| _ = rig.count_request(MdsRequest::Overview)),
    linear("the metrics", |rig| rig.count(Rig::scrape)).once(Events::Requests),
    flat("a usage report", |rig| {
        let (daemon, disks) = first_daemon(rig);
        rig.count(|rig| rig.ask_as(daemon, usage_report(rig.client(daemon), &disks)));
    }),
    flat("an account of activity", |rig| {
        let (daemon, disks) = first_daemon(rig);
        let activity = Activity { requests: LOAD, ..Activity::default() };
        let files = disks[..BUSY_DISKS].iter().map(|disk| (*disk, activity)).collect();
        rig.count(|rig| {
            rig.ask_as(daemon, usage(UsageRequest::Account { client: rig.client(daemon), files }))
        });
    }),
    linear("a daemon's report of all its disks", |rig| {
        let (daemon, disks) = first_daemon(rig);
        rig.count(|rig| rig.ask_as(daemon, disk_report(rig.client(daemon), disks)));
    }),
    flat("a new directory with a quota", |rig| _ = rig.count(Rig::new_directory)),
    flat("clone", |rig| {
        let guest = rig.new_directory();
        rig.count(|rig| rig.add_disk(guest));
    }),
    flat("open", |rig| {
        let disk = rig.new_guest().disk;
        let lease = rig.count(|rig| rig.open(TOOL, disk));
        rig.release(disk, lease);
    }),
    flat("release", |rig| {
        let disk = rig.new_guest().disk;
        let lease = rig.open(TOOL, disk);
        rig.count(|rig| rig.release(disk, lease));
    }),
    flat("attach and detach", |rig| {
        let (daemon, disk) = (rig.running[0].0, rig.new_guest().disk);
        let changes = [AttachmentChange::Put, AttachmentChange::Remove];
        rig.count(|rig| changes.map(|change| rig.change_attachment(daemon, disk, change)));
    }),
    flat("fork", |rig| {
        let disk = rig.new_guest().disk;
        let lease = rig.open(TOOL, disk);
        rig.count(|rig| rig.allocate(TOOL, disk, lease, 1));
        rig.release(disk, lease);
    }),
    flat("the return of a chunk", |rig| {
        let (client, file) = (rig.client(TOOL), rig.new_guest().disk);
        let lease = rig.open(TOOL, file);
        let chunks = vec![(CHUNKS, rig.allocate(TOOL, file, lease, CHUNKS))];
        rig.count_request(MdsRequest::ReturnChunks { client, file, lease, chunks });
        rig.release(file, lease);
    }),
    flat("a snapshot of a running guest", |rig| {
        let directory = rig.running[1].1.directory;
        let snapshot = rig.count(|rig| rig.snapshot(directory));
        rig.delete_snapshot(directory, snapshot.id);
    }),
    flat("the deletion of a snapshot", |rig| {
        let guest = rig.used_guest();
        let snapshot = rig.snapshot(guest.directory);
        rig.write(&guest);
        rig.count(|rig| rig.delete_snapshot(guest.directory, snapshot.id));
    }),
    flat("rollback", |rig| {
        let (client, guest) = (rig.client(TOOL), rig.new_guest());
        let to = rig.snapshot(guest.directory).root;
        rig.write(&guest);
        let request = SnapshotRequest::Rollback { client, file: guest.directory, to };
        rig.count_request(MdsRequest::Snapshot(Box::new(request)));
    }),
    flat("a change of a limit", |rig| change(rig, IOPS_LIMIT, 2000)),
    flat("a change of a limit for a sum", |rig| change(rig, TOTAL_IOPS_LIMIT, 2000)),
    flat("a change of a quota", |rig| change(rig, QUOTA, 1 << 40)),
    flat("a change of replicas", |rig| {
        let guest = rig.used_guest();
        rig.wait(IDLE / 5); // The new guest's space is counted and recorded.
        rig.count(|rig| rig.set_replicas(guest.disk, "3:1"));
        rig.delete_guest(guest);
    }),
    flat("the deletion of a guest", |rig| {
        let guest = rig.used_guest();
        rig.snapshot(guest.directory);
        rig.count(|rig| rig.delete_guest(guest));
    }),
    flat("an idle client with N open files", |rig| {
        rig.with_real_client(|rig| rig.count(|rig| rig.wait(IDLE)))
    })
    .once(Events::OfClient),
    // Its first entry copies all files that are open for writing, because it is the moment of the snapshot.
    linear("a snapshot of all volumes", |rig| {
        let top = rig.top;
        let snapshot = rig.count(|rig| rig.snapshot(top));
        rig.delete_snapshot(top, snapshot.id);
        rig.wait(IDLE);
    })
    .once(Events::RequestsAndTicks),
    linear("a period of all schedules", |rig| {
        let last_ms = scheduled_ms(rig);
        rig.skip_day();
        rig.count(|rig| rig.await_scheduled(last_ms + HOUR_MS));
        rig.wait(IDLE);
    })
    .once(Events::RequestsAndTicks),
];

fn usage(request: UsageRequest) -> MdsRequest {
    MdsRequest::Usage(Box::new(request))
}

fn scheduled_ms(rig: &mut Rig) -> u64 {
    rig.snapshots_of(rig.guests[0].directory)[0].created_ms
}

/// With its disks.
fn first_daemon(rig: &Rig) -> (Requester, Vec<FileId>) {
    let first = rig.running[0].0;
    (first, rig.running.iter().filter(|(daemon, _)| *daemon == first).map(|(_, guest)| guest.disk).collect())
}

fn before_last_page(rig: &Rig) -> FileId {
    rig.running[rig.running.len() - PAGE].1.disk
}

/// Gives a running guest's property a value that it has not had.
fn change(rig: &mut Rig, name: &str, above: u64) {
    let (directory, value) = (rig.running[0].1.directory, above + rig.serial());
    rig.count(|rig| rig.set(directory, name, &value.to_string()));
}

fn list_volumes(rig: &mut Rig, top: FileId, after: &str, limit: usize) {
    let reply = rig.count_request(MdsRequest::ListVolumes { top, after: after.into(), limit: limit as u32 });
    assert!(
        matches!(reply, MdsReply::VolumePage(page) if page.volumes.len() == limit),
        "the page is not full"
    );
}

fn list_attached(rig: &mut Rig, top: FileId, after: FileId) {
    count_page(rig, VolumeRequest::List { top, after });
}

fn list_recorded(rig: &mut Rig, top: FileId, after: FileId) {
    count_page(rig, VolumeRequest::Records { top, after, host: String::new() });
}

fn count_page(rig: &mut Rig, request: VolumeRequest) {
    let MdsReply::Volumes(reply) = rig.count_request(request.into()) else { panic!("no volumes") };
    rig.divide_by(match *reply {
        VolumeReply::Attached { volumes, .. } => volumes.len(),
        VolumeReply::Records { volumes, .. } => volumes.len(),
        _ => 0,
    });
}

/// The first page of the hour in which the guests have got their last snapshots.
fn list_usage(rig: &mut Rig, path: String) {
    let hour = (scheduled_ms(rig) / HOUR_MS) as u32;
    let after = RecordKey { hour, ..Default::default() };
    let query = RecordQuery { top: ROOT, path, after, end_hour: hour + 1 };
    let MdsReply::Usage(reply) = rig.count_request(usage(UsageRequest::Records(Box::new(query)))) else {
        panic!("no usage")
    };
    let UsageReply::Records(page) = *reply else { panic!("no records") };
    rig.divide_by(page.records.len());
}

/// The newest entries about a path.
fn list_audit(rig: &mut Rig, path: String) {
    let query = AuditQuery { path, first: u64::MAX, is_backwards: true, limit: PAGE as u32 };
    let MdsReply::Audit(page) = rig.count_request(AuditRequest::List(query).into()) else {
        panic!("no audit log")
    };
    assert!(page.entries.len() == PAGE || page.next.is_none(), "the search needs further pages");
    rig.divide_by(page.entries.len());
}
