//! A program written against what the libraries of releases 0.7 and 0.8 add to those of 0.6. It must compile and work as
//! it is, so it is never adapted to a change of a library.

use client::call::Yields;
use client::data::Budget;
use client::owner::{Activity, GrowError, KeptVolume, Standing};
use client::{ClientError, Cluster, Outcome, Request, Volume, setup};
use shards::{Buf, BufMut};
use std::path::Path;
use std::sync::mpsc::channel;
use wire::mds_api::{FenceRequest, MdsReply, is_volume, recorded_volumes};
use wire::{FeatureLevel, Kind, ROOT};

const DISK: &str = "/kept/disk";
const MIB: u64 = 1 << 20;

/// `dir` has the cluster's `etc`.
pub fn use_the_library(dir: &Path, name: &str) -> client::Result<()> {
    let etc = dir.join("etc");
    assert_eq!(setup::clusters_of_host(&etc), [name]);
    let cluster = Cluster::connect(setup::load(&etc, name).expect("the cluster is known"))?;
    assert!(cluster.cluster_info()?.level >= FeatureLevel::L8);
    cluster.mkdir("/kept", 0o700)?;
    Volume::create(&cluster, DISK, MIB)?.close()?;
    guests(&cluster)?;
    requests(&cluster)?;
    cluster.close()
}

fn serve(cluster: &Cluster, standing: Standing) -> client::Result<KeptVolume> {
    let kept = KeptVolume::start(Volume::standby(cluster, DISK, false)?, Yields::Never)?;
    kept.guest_came(standing, Activity::Unknown);
    kept.wait().map(|()| kept)
}

/// Runs a new guest that writes `data`. Returns the standing that a front end would have stored.
fn run_guest(cluster: &Cluster, data: &[u8]) -> client::Result<Standing> {
    let kept = serve(cluster, Standing::New)?;
    assert_eq!(kept.volume().call(Request::Write { offset: 0, data: Buf::from_slice(data) })?, Outcome::Done);
    assert!(kept.grow(2 * MIB).is_ok());
    assert!(matches!(kept.grow(MIB), Err(GrowError::Shrinks(size)) if size == 2 * MIB));
    let standing = kept.standing().expect("it has a guest");
    assert!(standing.generation().is_some(), "{standing:?}");

    let (tell, standings) = channel();
    kept.observe(Box::new(move |standing| _ = tell.send(standing)));
    kept.guest_ended();
    assert!(!kept.stop());
    assert_eq!(standings.try_iter().last(), Some(None));
    Ok(standing)
}

/// A guest can't continue on a disk that another one has written to.
fn guests(cluster: &Cluster) -> client::Result<()> {
    let first = run_guest(cluster, b"first")?;
    assert_ne!(run_guest(cluster, b"second")?, first);
    assert!(matches!(serve(cluster, first), Err(ClientError::LeaseLost { .. })));
    Ok(())
}

fn requests(cluster: &Cluster) -> client::Result<()> {
    let MdsReply::KnownHosts(hosts) = cluster.mds(FenceRequest::List.into())? else { panic!("no hosts") };
    assert!(hosts.iter().any(|host| host.clients > 0 && host.fence.is_none()), "{hosts:?}");
    assert_eq!(recorded_volumes(ROOT, "no-such-host", |request| cluster.mds(request))?, Some(Vec::new()));
    Ok(())
}

#[test]
fn budgets_buffers_and_levels_keep_their_methods() {
    let budget = Budget::default();
    let mut share = budget.share();
    share.charge(1 << 30);
    assert!(!budget.share().has_room());
    share.refund(share.bytes());
    assert!(share.has_room());

    let mut rest = BufMut::zeroed(8192);
    let mut first = rest.split_to(4096).freeze();
    assert!(first.try_append(&rest.freeze()));
    assert_eq!(first.len(), 8192);

    assert_eq!(["disk", "cd.iso"].map(|name| is_volume(name, MIB, |_| false)), [true, false]);
    assert_eq!((Kind::CommitNotes.protocol(), FeatureLevel::L8.protocol()), (9, 9));
}
