//! A program written against the `client` library of release 0.1. It must compile and work as it is, so it is never adapted
//! to a change of the library.

use client::call::{Flocked, Handle, SeekFor};
use client::fuse::MountOptions;
use client::{
    CacheConfig, CacheCounts, CacheState, CacheStats, Call, ClientConfig, ClientCore, ClientError, Cluster,
    Done, File, FileMap, OpenFile, Stats, WriteHow, setup,
};
use shards::ring::Mailbox;
use shards::{Buf, BufMut};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;
use wire::auth::Credentials;
use wire::mds_api::{
    AttrChange, ChunkMap, DirEntry, FailureDomain, FileAttr, FileKind, FsStat, LeaseMode, MdsReply,
    MdsRequest, ReplicaPolicy,
};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, ROOT, Replica, Role, Status};

const TIMEOUT: Duration = Duration::from_secs(120);

/// `dir` has the cluster's `etc`, and room for a cache and a mount point. The cluster keeps three replicas.
pub fn use_the_library(dir: &Path, name: &str) -> client::Result<()> {
    let config = configure(dir, name);
    let (tell, lost) = channel();
    let notify = move |core: ClientCore| {
        core.on_lease_lost(Box::new(move |file: FileId| tell.send(file).unwrap_or(())))
    };
    let cluster = Cluster::connect_with(config.clone(), notify)?;
    names(&cluster)?;
    data(&cluster)?;
    calls(&cluster)?;
    devices(&cluster, dir, name)?;

    let other = Cluster::connect(ClientConfig { cache: None, ..config })?;
    let file = cluster.open("/library/file", LeaseMode::Write)?;
    other.mds(MdsRequest::Revoke { file: file.handle().file })?;
    assert_eq!(lost.recv_timeout(TIMEOUT), Ok(file.handle().file));
    let error = file.write_at(0, Buf::from_slice(b"late")).unwrap_err();
    assert!(matches!(&error, ClientError::LeaseLost { detail: _ }) && error.errno() == libc::EIO, "{error}");
    drop(file);

    let stats: Stats = cluster.stats()?;
    assert!(
        stats.reads > 0
            && stats.writes > 0
            && stats.read_bytes > 0
            && stats.write_bytes > 0
            && stats.fsyncs > 0
    );
    assert!(stats.connects > 0 && stats.mds_requests > 0 && stats.mds_connects > 0 && stats.longest_us > 0);
    assert!(stats.read_times.count() > 0 && stats.write_times.sum_us() > 0 && stats.mds_times.count() > 0);
    let _: [u64; 4] = [stats.retries, stats.refreshes, stats.checksum_errors, stats.edge_reads];
    let CacheStats { state, file_bytes, block_bytes, blocks, used_blocks, counts, io_errors, .. } =
        stats.cache.expect("a cache");
    assert!(!matches!(state, CacheState::Off | CacheState::Ending), "{state:?}");
    assert!(
        file_bytes == 4 << 20
            && block_bytes * blocks <= file_bytes
            && used_blocks <= blocks
            && io_errors == 0
    );
    let CacheCounts { hits, misses, hit_bytes, admitted, evicted, invalidated, checksum_errors, .. } = counts;
    let _: [u64; 7] = [hits, misses, hit_bytes, admitted, evicted, invalidated, checksum_errors];
    let _ = client::figures(&stats);

    other.close()?;
    cluster.clone().close()?;
    assert!(matches!(cluster.statfs(), Err(ClientError::Closed(_))));
    assert!(std::fs::read(dir.join("library.cache")).expect("the cache").starts_with(&client::CACHE_MAGIC));
    Ok(())
}

fn configure(dir: &Path, name: &str) -> ClientConfig {
    let _: PathBuf = setup::default_etc();
    let loaded: Result<ClientConfig, String> = setup::load(&dir.join("etc"), name);
    let mds: Vec<SocketAddr> = loaded.expect("the cluster is known").mds;
    assert!(setup::own_address(&mds).is_some_and(|ip| ip.is_loopback()));
    let nowhere = Cluster::connect(ClientConfig::new(name, Credentials::Open, Vec::new())).err();
    assert!(matches!(nowhere, Some(ClientError::Invalid(_))));

    let mut config = ClientConfig::new(name, Credentials::load(&dir.join("etc"), name).expect("a key"), mds);
    assert!(config.cluster == name && !config.credentials.is_open());
    (config.host, config.mount_point) = ("host".into(), "program".into());
    (config.io_timeout, config.start_timeout, config.busy_wait) = (TIMEOUT, TIMEOUT, TIMEOUT);
    (config.silence, config.slow_request) = (wire::SILENCE_TIMEOUT, TIMEOUT);
    let mut cache = CacheConfig::new(dir.join("library.cache").to_string_lossy(), 4 << 20);
    cache.admit_at_uses = 2;
    std::fs::File::create(&cache.path)
        .and_then(|file| file.set_len(cache.bytes))
        .expect("a file for the cache");
    config.cache = Some(cache);
    config
}

fn names(cluster: &Cluster) -> client::Result<()> {
    let dir: FileAttr = cluster.mkdir("/library", 0o750)?;
    assert_eq!(
        (dir.kind, dir.mode & 0o777, dir.uid, dir.gid, dir.links),
        (FileKind::Directory, 0o750, 0, 0, 2)
    );
    assert_eq!((cluster.stat("/")?.file, cluster.attr(dir.file)?.file), (ROOT, dir.file));
    cluster.set_policy("library", "chunk-size", "4M", true)?;
    cluster.create("/library/first", 0o600, true)?.close()?;
    let exists = cluster.create("/library/first", 0o600, true).err().expect("it exists");
    assert!(matches!(&exists, ClientError::Refused { status: Status::Exists, detail: _ }), "{exists}");
    assert_eq!((exists.status(), exists.errno()), (Some(Status::Exists), libc::EEXIST));
    cluster.rename("/library/first", "/library/file")?;
    assert_eq!(cluster.symlink("/library/link", "file")?.kind, FileKind::Symlink);
    assert_eq!(cluster.read_link("/library/link")?, "file");
    let entries: Vec<DirEntry> = cluster.list("/library")?;
    let listed: Vec<_> = entries.iter().map(|entry| (entry.name.as_str(), entry.attr.kind)).collect();
    assert_eq!(listed, [("file", FileKind::File), ("link", FileKind::Symlink)]);
    cluster.unlink("/library/link")?;
    cluster.mkdir("/library/empty", 0o700)?;
    cluster.rmdir("/library/empty")?;
    assert_eq!(cluster.stat("/library/empty").unwrap_err().status(), Some(Status::NotFound));

    let (mode, uid, gid, atime_ns, mtime_ns) = (Some(0o640), Some(1), Some(2), Some(3), Some(4));
    let change = AttrChange { mode, uid, gid, atime_ns, mtime_ns, size_bytes: None, drops_privileges: false };
    let attr = cluster.set_attr("/library/file", change)?;
    assert_eq!((attr.mode & 0o777, attr.uid, attr.gid, attr.atime_ns, attr.mtime_ns), (0o640, 1, 2, 3, 4));
    assert!(attr.ctime_ns > 4 && attr.chunk_bytes == 4 << 20 && attr.allocated_bytes == 0);
    assert_eq!(attr.replicas, ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Disk });

    let (client, file, name) = (ClientId(0), attr.file, String::from("user.key"));
    let (value, create_only, replace_only) = (b"value".to_vec(), true, false);
    cluster.mds(MdsRequest::SetXattr {
        client,
        file,
        name: name.clone(),
        value,
        create_only,
        replace_only,
    })?;
    assert_eq!(
        cluster.mds(MdsRequest::GetXattr { file, name })?,
        MdsReply::Xattr { value: b"value".to_vec() }
    );
    let FsStat { total_bytes, free_bytes, used_bytes, available_bytes, files, chunks: _, .. } =
        cluster.statfs()?;
    assert!(total_bytes >= free_bytes.max(used_bytes) && available_bytes > 0 && files > 0);
    Ok(())
}

fn data(cluster: &Cluster) -> client::Result<()> {
    let file: File = cluster.open("/library/file", LeaseMode::Write)?;
    let mut block = BufMut::zeroed(shards::BLOCK_BYTES);
    block.fill(7);
    let block: Buf = block.freeze();
    file.write_at(0, block.clone())?;
    file.write_at(4 << 20, block.slice(0..100))?;
    file.zero(10, 20, true)?;
    file.truncate((4 << 20) + 50)?;
    file.fsync()?;
    assert_eq!(file.read_at(8, 24)?[..], [&[7; 2][..], &[0; 20], &[7; 2]].concat());
    assert_eq!((file.read_at(4 << 20, 4096)?.len(), file.attr()?.size_bytes), (50, (4 << 20) + 50));
    assert_eq!(file.read_at(5 << 20, 1)?, Buf::empty());
    assert_eq!(file.write_at(u64::MAX / 2, block), Err(ClientError::TooLarge));

    let (tell, written) = channel();
    let done: Done<()> = Box::new(move |result| drop(tell.send(result)));
    file.submit_write(100, Buf::from_slice(b"submitted"), done);
    written.recv_timeout(TIMEOUT).expect("it completes")?;
    let (tell, read) = channel();
    file.submit_read(100, 9, Box::new(move |result| drop(tell.send(result))));
    assert_eq!(&read.recv_timeout(TIMEOUT).expect("it completes")?[..], b"submitted");

    let map: FileMap = file.map()?;
    assert_eq!((map.chunks.len(), cluster.map("/library/file")?.attr.file), (2, map.attr.file));
    let ChunkMap { index, chunk, epoch, grant, file: owner, is_shared, .. } = &map.chunks[1];
    assert!(*index == 1 && *chunk > ChunkId(0) && *epoch > Epoch(0) && *owner == map.attr.file && !is_shared);
    let Replica { cs, addr, role, .. } = grant.primary().expect("a primary");
    assert!(*cs > CsId(0) && addr.ip().is_loopback() && *role == Role::InSync);
    assert!(grant.replicas.len() >= grant.in_sync().count() && grant.min_replicas == 2);
    file.close()?;
    let file = cluster.open_id(map.attr.file, LeaseMode::Read)?;
    assert_eq!(&file.read_at(100, 9)?[..], b"submitted");
    file.close()
}

/// Every request that a program can submit by itself.
fn calls(cluster: &Cluster) -> client::Result<()> {
    assert!(cluster.call(|done| Call::Ready { done })? > Duration::ZERO);
    let (mode, uid, gid, name) = (0o4700, 0, 0, || String::from("calls"));
    let (kind, target) = (FileKind::Directory, String::new());
    let parent = cluster
        .call(|done| Call::Make { parent: ROOT, name: name(), kind, mode, uid, gid, target, done })?
        .file;
    let (exclusive, may_wait) = (true, true);
    let created = cluster.call(|done| Call::Create {
        parent,
        name: name(),
        mode,
        uid,
        gid,
        exclusive,
        may_wait,
        done,
    })?;
    let OpenFile { attr, handle, may_have_changed: _, keeps_pages: _, .. } = created;
    let Handle { file, losses, .. } = handle;
    assert_eq!((file, losses), (attr.file, 0));

    let how = WriteHow { sync: true, drops_privileges: false, may_wait: false };
    let data = || Buf::from_slice(b"data");
    cluster.call(|done| handle.asks(Call::Write { file, offset: 0, data: data(), how, done }))?;
    assert_eq!(cluster.call(|done| Call::Append { file, offset: 4, data: data(), how, done })?, 4);
    cluster.call(|done| Call::Zero { file, offset: 0, len: 2, keep_size: true, done })?;
    cluster.call(|done| Call::Reserve { file, offset: 0, len: 10, done })?;
    cluster.call(|done| Call::DropPrivileges { file, done })?;
    cluster.call(|done| Call::Flush { file, done })?;
    cluster.call(|done| Call::Sync { file, done })?;
    let read = |done| Call::Through { handle, call: Box::new(Call::Read { file, offset: 0, len: 99, done }) };
    assert_eq!(&cluster.call(read)?[..], b"\0\0tadata\0\0");
    for (what, at) in [(SeekFor::Data, 0), (SeekFor::Hole, 10)] {
        assert_eq!(cluster.call(|done| Call::Seek { file, within: 0..10, what, done })?, Some(at));
    }
    let lock = |owner, lock| cluster.call(|done| Call::Flock { file, owner, lock, waits: None, done });
    assert_eq!(
        (lock(1, Some(LeaseMode::Write))?, lock(2, Some(LeaseMode::Read))?),
        (Flocked::Yes, Flocked::Busy)
    );
    let (tell, ended) = channel();
    let done = Box::new(move |result| drop(tell.send(result)));
    cluster.submit(Call::Flock { file, owner: 2, lock: Some(LeaseMode::Write), waits: Some(9), done });
    let mailbox: Mailbox<Call> = cluster.mailbox();
    mailbox.send(Call::Interrupt { waits: 9 });
    assert_eq!(ended.recv_timeout(TIMEOUT), Ok(Ok(Flocked::Interrupted)));
    lock(1, None)?;
    assert_eq!(cluster.call(|done| Call::Map { file, done })?.chunks.len(), 1);
    let change = AttrChange { size_bytes: Some(6), ..AttrChange::default() };
    cluster.call(|done| Call::SetAttr { file, change, done })?;
    cluster.call(|done| Call::Close { file, mode: LeaseMode::Write, done })?;

    assert_eq!(cluster.call(|done| Call::Open { file, mode: LeaseMode::Look, done })?.attr.size_bytes, 6);
    cluster.call(|done| Call::Close { file, mode: LeaseMode::Look, done })?;
    assert_eq!(cluster.call(|done| Call::GetAttr { file, done })?.mode & 0o7777, 0o700);
    assert_eq!(cluster.call(|done| Call::Lookup { parent, name: name(), done })?.file, file);
    cluster.call(|done| Call::Unlink { parent, name: name(), done })?;
    cluster.call(|done| Call::SyncNames { directory: parent, done })?;
    let listed =
        cluster.call(|done| Call::ReadDir { directory: parent, after: String::new(), limit: 9, done })?;
    assert_eq!(listed, (Vec::new(), false));
    assert!(matches!(cluster.call(|done| Call::Mds { request: MdsRequest::StatFs, done })?, MdsReply::Fs(_)));
    assert!(cluster.call(|done| Call::Stats { done })?.writes > 0);
    for error in [ClientError::MdsUnreachable { detail: name() }, ClientError::Io { detail: name() }] {
        assert_eq!((error.status(), error.errno()), (None, libc::EIO));
    }
    Ok(())
}

/// NBD and FUSE as parts of another program.
fn devices(cluster: &Cluster, dir: &Path, name: &str) -> client::Result<()> {
    let export = Arc::new(client::nbd::Export::open(cluster, "/library/file", true)?);
    let _: &client::nbd::protocol::Offer = export.offer();
    let (ours, mut theirs) = std::os::unix::net::UnixStream::pair().expect("sockets");
    let mut greeting = [0; 8];
    std::thread::scope(|scope| {
        scope.spawn(|| client::nbd::serve(&export, ours));
        std::io::Read::read_exact(&mut theirs, &mut greeting).expect("the server greets");
        drop(theirs);
    });
    assert_eq!(&greeting, b"NBDMAGIC");
    Arc::into_inner(export).expect("nobody serves it").close()?;

    let words = client::mount_helper::words(&["pstorage-mount".into()]);
    assert_eq!(words, Ok(client::mount_helper::Words::Own));
    assert_eq!((client::fuse::device_is_there(), client::fuse::cache_mb("1G")), (Ok(()), Ok(1024)));
    let mut options = MountOptions::default();
    options.add("ro,nosuid").expect("known options");
    let point = dir.join("library-mount");
    std::fs::create_dir(&point).expect("a directory");
    let mounted = client::fuse::mount(cluster, name, &point, &options);
    let mounted = mounted.unwrap_or_else(|e| panic!("{}", client::fuse::explain_mount_error(&e, &point)));
    assert!(mounted.place.is_ours() && point.join("library/file").is_file());
    nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH).expect("unmounted");
    mounted.wait();
    Ok(())
}
