//! `make-cs`, and what other commands that make or change servers have in common with it.

use super::{advise, cores, services};
use crate::{Context, Outcome};
use discovery::Method;
use engine::control::{CacheControl, CsControl};
use shards::host::random_hex;
use shards::input::{self, TextFile};
use shards::text::{hex, parse_size};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use wire::ask;

/// Refuses a directory on a disk that is not mounted: what is made there would be on the disk below.
pub fn check_mounted(dir: &Path) -> Outcome {
    shards::control::refuse_device(dir)?;
    let fstab = shards::text::read_if_there(Path::new("/etc/fstab")).ok().flatten().unwrap_or_default();
    let full = std::path::absolute(dir).map_err(shards::text::at(&dir))?;
    // What there is of it, as its name may be a link to the disk.
    let real = full.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    let names = [full, real];
    let mounts: Vec<PathBuf> =
        names.iter().filter_map(|name| shards::host::mount_of(name)).map(|mount| mount.dir).collect();
    match not_mounted(&names, &fstab, &mounts) {
        Some(point) => Err(format!(
            "{}: {} is not mounted. Mount it first, or correct /etc/fstab",
            dir.display(),
            point.display()
        )),
        None => Ok(()),
    }
}

/// The mount point in `fstab` that a directory, by any of its names, is below, if nothing is mounted there. `mounts`:
/// the mount points that it is on.
fn not_mounted(names: &[PathBuf], fstab: &str, mounts: &[PathBuf]) -> Option<PathBuf> {
    let point = |line: &str| Some(PathBuf::from(line.split_whitespace().nth(1)?.replace("\\040", " ")));
    let options = |line: &str| line.split_whitespace().nth(3).unwrap_or_default().to_string();
    let by_hand = |line: &str| options(line).split(',').any(|option| option == "noauto");
    let lines = fstab.lines().filter(|line| !line.trim_start().starts_with('#') && !by_hand(line));
    let is_above = |at: &Path| names.iter().any(|name| name.starts_with(at));
    // Another disk may be mounted further down.
    let has_mount = |at: &Path| {
        let at = at.canonicalize().unwrap_or_else(|_| at.into());
        mounts.iter().any(|mount| mount.starts_with(&at))
    };
    // In a chroot / need not be a mount.
    lines.filter_map(point).find(|at| at != Path::new("/") && is_above(at) && !has_mount(at))
}

/// Says which server was made, and how to start it.
pub fn tell_made(context: &Context, service: &str, id: u64, dir: &Path) -> Outcome {
    // The units know no other directory of settings.
    if context.etc == Path::new("/etc/pstorage") {
        services::link_unit(service, dir);
    }
    let (cluster, start) = (context.cluster()?, services::start_command(service, dir));
    let (kind, dir) = (service.to_uppercase(), dir.display().to_string());
    let sentence = format!("{kind}#{id} of cluster '{cluster}' created in {dir}. Start it: {start}");
    context.tell(serde_json::json!({ service: id, "cluster": cluster, "dir": dir }), &sentence)
}

const LEAST_JOURNAL_BYTES: u64 = shards::journal::SMALLEST_JOURNAL_BYTES * 4;
const SHARD_JOURNAL_BYTES: u64 = 64 << 20;
/// With less, rounds of write-back would begin long before the memory for small writes is used.
const LEAST_DEFAULT_JOURNALS_BYTES: u64 = 256 << 20;
const BLOCK_BYTES: u64 = wire::BLOCK_BYTES as u64;
const LEAST_CAPACITY_BYTES: u64 = 256 << 20;
/// The limit of --shards.
const MOST_SHARDS: usize = 256;

#[derive(Clone, clap::Args)]
pub struct NewCs {
    /// Directory of the new server.
    #[arg(short = 'r', long = "repository")]
    pub dir: PathBuf,
    /// Storage tier, 0 to 3.
    #[arg(short = 't', long = "tier", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3),
          allow_negative_numbers = true)]
    pub tier: u8,
    /// Location of the server, for failure domains. [default: that of the host, ETC/location]
    #[arg(long, value_name = "ROOM.ROW.RACK")]
    pub location: Option<String>,
    /// Directory on an SSD for the write journals.
    #[arg(short = 'j', long = "journal", value_name = "JOURNAL")]
    pub journal_dir: Option<PathBuf>,
    /// Size of the journals of all shards together, such as 2G (bare numbers: MB). [default: 64M for each
    /// shard, at least 256M]
    #[arg(short = 's', long = "journal-size", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub journal_bytes: Option<u64>,
    /// Directory on an SSD for the read cache.
    #[arg(long = "cache", value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Size of the read cache of all shards together, such as 100G (bare numbers: MB).
    #[arg(long = "cache-size", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub cache_bytes: Option<u64>,
    /// Memory for the map of where the data is, such as 2G (bare numbers: MB). [default: 1.2G for each TB of capacity,
    /// within the server's share of the host's budget]
    #[arg(long = "map-cache", value_name = "SIZE", value_parser = parse_map_cache, allow_hyphen_values = true)]
    pub map_cache_bytes: Option<u64>,
    /// Address to listen on. [default: the one from which this host reaches the metadata servers]
    #[arg(short = 'a', long = "address", value_parser = input::own_ip)]
    pub ip: Option<IpAddr>,
    /// Shards (threads); fixed for the life of the server. [default: one for each core of --cores; else 4, or 1 on a hard disk]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256), allow_negative_numbers = true)]
    pub shards: Option<u16>,
    /// Cores for the shards, such as 4-7,12: each shard stays on one of them. [default: any]
    #[arg(long, value_name = "LIST", value_parser = cores::parse, allow_hyphen_values = true)]
    pub cores: Option<cores::List>,
    /// Space for chunks, such as 500G (bare numbers: MB). [default: 95 % of what is free, and it grows with
    /// the file system]
    #[arg(long = "capacity", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub capacity_bytes: Option<u64>,
    /// Without `capacity_bytes`: the server takes at most so much, and does not grow with its file system.
    #[arg(skip)]
    pub most_capacity_bytes: Option<u64>,
    /// With the same one, a repeated attempt gets the same number from the cluster. `None`: one that the directory keeps until the
    /// server is created.
    #[arg(skip)]
    pub nonce: Option<[u8; 16]>,
}

pub fn parse_map_cache(text: &str) -> Result<u64, String> {
    match parse_size(text, 1 << 20)? {
        ..engine::map_cache::MIN_BYTES => {
            Err(format!("specify at least {}M", engine::map_cache::MIN_BYTES >> 20))
        }
        bytes => Ok(bytes),
    }
}

impl NewCs {
    /// Once the directory exists.
    fn shard_count(&self) -> u16 {
        let given = self.cores.as_ref().map(|cores| cores.0.len()).filter(|count| *count > 0);
        let usual = || {
            // A virtual disk says that it rotates, whatever is below it.
            let device = shards::device::Device::below(&self.dir);
            let rotates = device.rotational == Some(true) && !device.is_virtual;
            if rotates { 1 } else { cores::of_host().min(cores::SSD_SHARDS) }
        };
        self.shards.unwrap_or_else(|| given.unwrap_or_else(usual).min(MOST_SHARDS) as u16).max(1)
    }
}

/// Creates a chunk server.
pub fn make_cs(context: &Context, new: &NewCs) -> Outcome {
    advise::warn_of_large_journals(new.journal_bytes);
    let cs = make_cs_quietly(context, new)?;
    if let Some(warning) = cores::warning(cores::of_host(), cores::shards_of_host(context), new.shard_count())
    {
        eprintln!("pstorage: {warning}");
    }
    tell_made(context, "cs", cs.0.into(), &new.dir)
}

/// Why a server on this host could not be reached at an address.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("{0}: specify the address that clients and other servers use")]
    NotUnicast(IpAddr),
    #[error("{0}: this host does not have this address ('ip address' lists its own)")]
    NotOwn(IpAddr),
}

pub fn check_own_ip(ip: IpAddr) -> Result<(), AddressError> {
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(AddressError::NotUnicast(ip));
    }
    let is_missing = |e: std::io::Error| e.kind() == ErrorKind::AddrNotAvailable;
    if UdpSocket::bind((ip, 0)).is_err_and(is_missing) {
        return Err(AddressError::NotOwn(ip));
    }
    Ok(())
}

/// [`check_own_ip`] for the value of `-a`.
pub fn check_ip(ip: IpAddr) -> Outcome {
    check_own_ip(ip).map_err(|why| format!("-a {why}"))
}

pub fn make_cs_quietly(context: &Context, new: &NewCs) -> Outcome<wire::CsId> {
    let cluster = context.cluster()?;
    new.ip.map_or(Ok(()), check_ip)?;
    new.location.as_deref().map_or(Ok(()), wire::check_location)?;
    check_mounted(&new.dir)?;
    engine::control::KIND.make_ready(&new.dir)?;
    let shards = new.shard_count();
    let cores =
        new.cores.as_ref().map_or(Ok(Vec::new()), |list| cores::checked(context, list, shards, None))?;
    let default_bytes = default_journals_bytes(shards);
    let journal_bytes = shard_journal_bytes(new.journal_bytes.unwrap_or(default_bytes), shards)?;
    let journals_bytes = journal_bytes * u64::from(shards);
    let journal_dir = new.journal_dir.as_deref().map(|d| ssd_dir(d, journals_bytes, "--journal-size"));
    let journal_dir = journal_dir.transpose()?;
    let cache = new_cache(new.cache_dir.as_deref(), new.cache_bytes, shards)?;
    check_both_fit(journal_dir.as_deref().unwrap_or(&new.dir), journals_bytes, cache.as_ref(), shards)?;
    let journals_here = if new.journal_dir.is_none() { journals_bytes } else { 0 };
    let room = check_room(&new.dir, journals_here, new.capacity_bytes)?;
    let capacity_bytes = new.capacity_bytes.unwrap_or(room.min(new.most_capacity_bytes.unwrap_or(room)));
    let (file_system_bytes, _) = shards::host::space(&new.dir).map_err(shards::text::at(&new.dir))?;
    let file_limit = max_file_bytes(&new.dir)?;
    let host_id = host_id(context)?;
    let found = context.find()?;
    let mut link = context.link_by(&found.addrs)?;
    // This server must also start while some metadata servers are away. Multicast DNS knows only those that run, and
    // bs.list may name only the one of this host.
    if found.by != Method::DnsSrv {
        let known: Vec<SocketAddr> = link.members()?.iter().map(|member| member.addr).collect();
        context.add_to_bs_list(&known)?;
    }
    let nonce_path = new.dir.join(shards::control::NONCE_FILE);
    let nonce =
        new.nonce.map_or_else(|| stored_nonce(&nonce_path), Ok).map_err(shards::text::at(&nonce_path))?;
    let cs = ask_number(&mut link, nonce)?;
    // Peers judge a server by its certificate, which may be older than the last set-role.
    link.fetch_certificate();
    let mut control = CsControl {
        format: engine::control::format_at(link.cluster_info().level),
        service: "cs".into(),
        cluster: cluster.into(),
        feature_level: link.cluster_info().level,
        cluster_id: link.cluster_info().id,
        id: cs,
        host_id,
        tier: new.tier,
        location: new.location.clone(),
        shards,
        ip: new
            .ip
            .or_else(|| client::setup::own_address(link.known()))
            .unwrap_or(IpAddr::from([127, 0, 0, 1])),
        capacity_bytes: 0,
        pending_capacity_bytes: None,
        file_system_bytes: new
            .capacity_bytes
            .or(new.most_capacity_bytes)
            .is_none()
            .then_some(file_system_bytes),
        max_shard_bytes: None,
        cores,
        data_segments: None,
        journal_tag: journal_dir.is_some().then(random_hex::<4>),
        journal_dir,
        journal_bytes,
        cache,
        map_cache_bytes: new.map_cache_bytes,
        needs_key: link.node().is_some() && link.cluster_info().level.has(wire::level::Feature::KeyRequired),
    };
    engine::capacity::raise(&mut control, capacity_bytes, file_limit);
    let made = make_cache_files(&control)
        .and_then(|()| reserve_journals(&control))
        .and_then(|()| engine::control::create(&new.dir, &control));
    let _ = std::fs::remove_file(&nonce_path); // There is none if the caller has given the nonce.
    if let Err(why) = made {
        let journals =
            (0..shards).filter(|_| new.journal_dir.is_some()).map(|shard| control.journal_path(shard));
        for path in cache_files(&control).chain(journals) {
            let _ = std::fs::remove_file(path); // Not all of them were made.
        }
        let after = match link.ask(ask::RemoveCs { cs, force: true }) {
            Ok(()) => "No chunk server was created".to_string(),
            Err(e) => {
                format!("CS#{cs} is still a member of the cluster: remove it with 'rm-cs -f {cs}' ({e})")
            }
        };
        return Err(format!("{why}. {after}"));
    }
    services::register(context, &new.dir)?;
    Ok(cs)
}

/// The nonce of an earlier attempt, or a new one. An attempt that never heard its number would otherwise leave a member
/// that never runs.
fn stored_nonce(path: &Path) -> std::io::Result<[u8; 16]> {
    if let Some(nonce) = std::fs::read_to_string(path).ok().and_then(|text| shards::text::unhex(&text)) {
        return Ok(nonce);
    }
    let nonce = shards::host::random_bytes();
    std::fs::write(path, hex(&nonce))?;
    Ok(nonce)
}

/// The number of a new chunk server. The same nonce gets the same number.
pub(super) fn ask_number(link: &mut admin::mds_link::MdsLink, nonce: [u8; 16]) -> Outcome<wire::CsId> {
    Ok(link.ask(ask::NewCs { host: shards::host::host_name(), nonce })?)
}

/// Takes the journals' space on the SSD now, so that neither the next server nor a copy of map pages counts on it.
pub(super) fn reserve_journals(control: &CsControl) -> Outcome {
    let Some(ssd) = &control.journal_dir else { return Ok(()) };
    engine::map_cache::reserve_journals(control).map_err(shards::text::at(ssd))
}

pub(super) fn default_journals_bytes(shards: u16) -> u64 {
    (u64::from(shards) * SHARD_JOURNAL_BYTES).max(LEAST_DEFAULT_JOURNALS_BYTES)
}

/// The free space that a server needs with its journals on its own disk.
pub(super) fn min_disk_bytes(shards: u16) -> u64 {
    default_journals_bytes(shards) + LEAST_CAPACITY_BYTES.div_ceil(engine::capacity::DEFAULT_PERCENT) * 100
}

/// Size of each shard's journal, if all of them have `bytes` together.
pub fn shard_journal_bytes(bytes: u64, shards: u16) -> Outcome<u64> {
    let each = bytes / u64::from(shards);
    if each >= LEAST_JOURNAL_BYTES {
        return Ok(each);
    }
    Err(format!(
        "a journal of {} KiB per shard is too small: --journal-size must be at least {}M",
        each >> 10,
        (u64::from(shards) * LEAST_JOURNAL_BYTES) >> 20
    ))
}

/// Makes a directory on an SSD ready for `bytes` of files that are written directly; returns its full path.
pub fn ssd_dir(dir: &Path, bytes: u64, size_option: &str) -> Outcome<PathBuf> {
    let fail = shards::text::at(&dir);
    check_mounted(dir)?;
    std::fs::create_dir_all(dir).map_err(fail)?;
    engine::control::KIND.check_direct_io(dir)?;
    let free = free_bytes(dir)? + engine::map_cache::bytes_of_copies(dir);
    if bytes > free {
        return Err(format!(
            "{}: {} MB are free, not enough for {} MB: free up space, or reduce {size_option}",
            dir.display(),
            free >> 20,
            bytes >> 20
        ));
    }
    dir.canonicalize().map_err(fail)
}

/// A read cache of `bytes` for all shards together, in `dir`.
pub fn new_cache(dir: Option<&Path>, bytes: Option<u64>, shards: u16) -> Outcome<Option<CacheControl>> {
    let (dir, bytes) = match (dir, bytes) {
        (None, None) => return Ok(None),
        (Some(dir), Some(bytes)) => (dir, bytes),
        (Some(_), None) => return Err("--cache: specify the size of the cache with --cache-size".into()),
        (None, Some(_)) => {
            return Err("--cache-size: specify the directory of the cache with --cache DIR".into());
        }
    };
    let each = bytes / u64::from(shards) / BLOCK_BYTES * BLOCK_BYTES;
    if each < engine::cache::SMALLEST_CACHE_BYTES {
        return Err(format!(
            "a read cache of {} KiB per shard is too small: --cache-size must be at least {}M",
            each >> 10,
            (u64::from(shards) * engine::cache::SMALLEST_CACHE_BYTES) >> 20
        ));
    }
    let size_option = "--cache-size (to resize a cache, remove it first: configure-cs --no-cache)";
    let dir = ssd_dir(dir, bytes, size_option)?;
    Ok(Some(CacheControl { dir, bytes: each, id: shards::host::random_bytes() }))
}

/// Fails if the file system has space for the journals and for the read cache, but not for both.
pub fn check_both_fit(
    journal_dir: &Path,
    journals_bytes: u64,
    cache: Option<&CacheControl>,
    shards: u16,
) -> Outcome {
    let Some(cache) = cache else { return Ok(()) };
    if advise::device(journal_dir)? == advise::device(&cache.dir)? {
        let bytes = journals_bytes + cache.bytes * u64::from(shards);
        ssd_dir(&cache.dir, bytes, "--journal-size and --cache-size")?;
    }
    Ok(())
}

/// The read cache files of all shards.
pub fn cache_files(control: &CsControl) -> impl Iterator<Item = String> {
    let files = move |cache| (0..control.shards).map(move |shard| control.cache_path(cache, shard));
    control.cache.iter().flat_map(files)
}

/// Makes the files of a read cache, fully allocated. Only their owner may read them, as they hold users' data.
pub fn make_cache_files(control: &CsControl) -> Outcome {
    let Some(cache) = &control.cache else { return Ok(()) };
    let bytes = cache.bytes * u64::from(control.shards);
    engine::map_cache::shed_copies(&cache.dir, bytes).map_err(shards::text::at(&cache.dir))?;
    for path in cache_files(control) {
        let fail = shards::text::at(&path);
        let mut open = std::fs::OpenOptions::new();
        let file = open.write(true).create_new(true).mode(0o600).open(&path).map_err(fail)?;
        let room = nix::fcntl::posix_fallocate(&file, 0, cache.bytes as i64);
        room.map_err(|e| fail(e.into()))?;
        file.sync_all().map_err(fail)?;
    }
    std::fs::File::open(&cache.dir).and_then(|d| d.sync_all()).map_err(shards::text::at(&cache.dir))
}

/// The size of the largest file in `dir`.
pub fn max_file_bytes(dir: &Path) -> Outcome<u64> {
    // The probe has no name, so that a kill leaves no file for which the repeated command would refuse the directory.
    let probe = tempfile::tempfile_in(dir).map_err(shards::text::at(&dir))?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", probe.as_raw_fd()));
    shards::host::max_file_bytes(&path).map_err(shards::text::at(&dir))
}

pub fn free_bytes(dir: &Path) -> Outcome<u64> {
    shards::host::space(dir).map(|(_, free)| free).map_err(shards::text::at(&dir))
}

/// The capacity of a new chunk server in `dir`: what was asked for, if it fits; by default nearly all free space.
pub fn check_room(dir: &Path, journals_bytes: u64, asked: Option<u64>) -> Outcome<u64> {
    let free = free_bytes(dir)?;
    let room = free.saturating_sub(journals_bytes) / 100 * engine::capacity::DEFAULT_PERCENT;
    let capacity = asked.unwrap_or(room);
    if capacity < LEAST_CAPACITY_BYTES && asked.is_some() {
        return Err(format!(
            "a capacity of {} MB is too small: specify at least {} MB",
            capacity >> 20,
            LEAST_CAPACITY_BYTES >> 20
        ));
    }
    if capacity < LEAST_CAPACITY_BYTES || capacity > room {
        return Err(format!(
            "{}: {} MB are free, not enough for journals of {} MB and {} MB of chunks: free up space, use another \
             file system, or reduce --capacity",
            dir.display(),
            free >> 20,
            journals_bytes >> 20,
            capacity.max(LEAST_CAPACITY_BYTES) >> 20
        ));
    }
    Ok(capacity)
}

/// Identifies this host for failure domains; made once. If the file was lost with the old system, the chunk servers on
/// kept disks still have it.
pub(super) fn host_id(context: &Context) -> Outcome<[u8; 16]> {
    let _lock = context.lock()?;
    let path = context.etc.join("host_id");
    let fail = shards::text::at(&path);
    if let Some(file) = TextFile::read(&path)? {
        return file.hex_key();
    }
    let kept = services::noted(context)?.iter().find_map(|dir| engine::control::read(dir).ok());
    let id = kept.map_or_else(shards::host::random_bytes, |control| control.host_id);
    shards::ring::replace_file(&path, format!("{}\n", hex(&id)).as_bytes()).map_err(fail)?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_not_mounted_is_named() {
        let fstab = "# /dev/sdz /pstorage ext4\n/dev/sda1 / ext4 defaults 0 1\n/dev/sda2 none swap sw 0 0\n\
                     /dev/sdb /srv/disk1 xfs nofail 0 0\n/dev/sdc /srv/disk2/ xfs nofail 0 0\n\
                     /dev/sdd /srv/my\\040disk xfs nofail 0 0\n/dev/sde /srv/stick vfat user,noauto 0 0\n\
                     /dev/sdf /srv/shelf xfs nofail 0 0\n";
        let missing =
            |dir: &str, mount: &str| not_mounted(&[PathBuf::from(dir)], fstab, &[PathBuf::from(mount)]);
        for dir in ["/pstorage/cs", "/srv/disk20", "/srv/stick/cs", "/srv"] {
            assert_eq!(missing(dir, "/"), None, "{dir}");
        }
        assert_eq!(missing("/srv/disk1/cs", "/srv/disk1"), None);
        assert_eq!(missing("/srv/shelf/disk3/cs", "/srv/shelf/disk3"), None);
        assert_eq!(missing("/srv/shelf/disk4/cs", "/"), Some("/srv/shelf".into()));
        assert_eq!(missing("/srv/disk2/cs", "/"), Some("/srv/disk2".into()));
        assert_eq!(missing("/srv/my disk", "/"), Some("/srv/my disk".into()));
    }

    #[test]
    fn a_host_id_that_was_edited_is_never_replaced() {
        let etc = tempfile::tempdir().unwrap();
        let context = Context { cluster: None, etc: etc.path().into(), json: false };
        let path = etc.path().join("host_id");
        std::fs::write(&path, [b"# Gr\xf6\xdfe\r\n", "0A".repeat(16).as_bytes()].concat()).unwrap();
        assert_eq!(host_id(&context), Ok([10; 16]));
        std::fs::write(&path, b"\xf6").unwrap();
        assert!(host_id(&context).unwrap_err().contains("host_id: line 1: 32 hexadecimal digits"));
    }
}
