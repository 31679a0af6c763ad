//! A program written against what the libraries of release 0.9 add to those of 0.8. It must compile and work as it is, so
//! it is never adapted to a change of a library.

use client::{Cluster, LaneSet, Outcome, Request, Volume, setup};
use shards::Buf;
use std::path::Path;
use std::sync::mpsc::channel;
use wire::coding::{CodingReply, CodingRequest, Compression};
use wire::mds_api::{AuditCaller, AuditQuery, AuditRequest, MdsReply, MdsRequest};
use wire::usage::records::{RecordKey, RecordQuery};
use wire::usage::{UsageReply, UsageRequest};
use wire::{FeatureLevel, ROOT};

const DISK: &str = "/audited/disk";
const MIB: u64 = 1 << 20;

/// `dir` has the cluster's `etc`.
pub fn use_the_library(dir: &Path, name: &str) -> client::Result<()> {
    let cluster = Cluster::connect(setup::load(&dir.join("etc"), name).expect("the cluster is known"))?;
    assert!(cluster.cluster_info()?.level >= FeatureLevel::L9);
    cluster.declare_user();
    cluster.mkdir("/audited", 0o700)?;
    let volume = Volume::create(&cluster, DISK, MIB)?;
    zeroes(&volume)?;
    volume.close()?;
    LaneSet::all_of(1).for_disk(3).lane(&cluster, 0)?;
    audit_log(&cluster)?;
    space(&cluster)?;
    cluster.close()
}

fn zeroes(volume: &Volume) -> client::Result<()> {
    volume.call(Request::Write { offset: 0, data: Buf::from_slice(&[7; 8192]) })?;
    let (tell, outcome) = channel();
    volume.submit_zeroes(0, 4096, Box::new(move |ended| _ = tell.send(ended)));
    assert_eq!(outcome.recv().expect("it ends")?, Outcome::Done);
    let Outcome::Data(data) = volume.call(Request::Read { offset: 4095, len: 2 })? else { panic!("no data") };
    assert_eq!(data[..], [0, 7]);
    Ok(())
}

fn audit_log(cluster: &Cluster) -> client::Result<()> {
    let query = AuditQuery { path: DISK.into(), first: u64::MAX, is_backwards: true, limit: 10 };
    let MdsReply::Audit(page) = cluster.mds(AuditRequest::List(query).into())? else { panic!("no page") };
    let entry = page.entries.first().expect("the creation is recorded");
    assert_eq!((entry.path.as_deref(), &entry.author.user), (Some(DISK), &AuditCaller::of_process().user));
    Ok(())
}

fn space(cluster: &Cluster) -> client::Result<()> {
    let query =
        RecordQuery { top: ROOT, path: "/none".into(), after: RecordKey::default(), end_hour: u32::MAX };
    let request = MdsRequest::Usage(Box::new(UsageRequest::Records(Box::new(query))));
    let MdsReply::Usage(reply) = cluster.mds(request)? else { panic!("no usage") };
    assert!(matches!(*reply, UsageReply::Records(page) if page.records.is_empty()));

    let request = MdsRequest::Coding(Box::new(CodingRequest::Cost));
    let MdsReply::Coding(reply) = cluster.mds(request)? else { panic!("no cost") };
    assert!(matches!(*reply, CodingReply::Cost(cost) if cost.available_bytes > 0));
    Ok(())
}

#[test]
fn lanes_compression_and_levels_keep_their_methods() {
    assert!(LaneSet::of_threads(LaneSet::threads_for(128)).count() > 1);
    assert!(Compression::Lz4.stored_bytes(&[1; 1 << 16]) < 1 << 15);
    assert_eq!(FeatureLevel::L9.protocol(), 10);
}
