//! `configure-cs`: changes a chunk server that is stopped.
//!
//! It is crash-safe at every step, in this order: files that may be left over are listed (`DIR/leftovers`); new files
//! are made, complete and synced, under names that were never used; the server's card is replaced atomically; files
//! that the card no longer names are removed. If it is killed, the server starts with the old or the new configuration.

use super::cores;
use super::{advise, make};
use crate::tables::human;
use crate::{Context, Outcome};
use engine::control::{self, CsControl};
use engine::journal_move::JournalMove;
use engine::memory::{Caches, HostMemory};
use shards::plural;
use shards::ring::{self, RingConfig};
use shards::text::{none_if_missing, parse_size};
use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

const LEFTOVERS: &str = "leftovers";
/// A server that was just stopped may hold its lock a moment longer. If one runs, the administrator hears of it soon.
const LOCK_WITHIN: Duration = Duration::from_secs(2);
const STOPPED_WITHIN: Duration = Duration::from_secs(30);
/// Space that stays free when journals move into the server's directory.
const RESERVE_BYTES: u64 = 128 << 20;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Amount {
    Bytes(u64),
    /// The server decides at each start.
    Auto,
}

fn parse_amount(text: &str, parse_bytes: fn(&str) -> Result<u64, String>) -> Result<Amount, String> {
    match text.trim().eq_ignore_ascii_case("auto") {
        true => Ok(Amount::Auto),
        false => parse_bytes(text).map(Amount::Bytes),
    }
}

fn parse_capacity(text: &str) -> Result<Amount, String> {
    parse_amount(text, |text| parse_size(text, 1 << 20))
}

fn parse_map_cache(text: &str) -> Result<Amount, String> {
    parse_amount(text, make::parse_map_cache)
}

/// What to change.
#[derive(Clone, PartialEq, Debug, Default, clap::Args)]
pub struct Changes {
    /// Storage tier, 0 to 3.
    #[arg(short = 't', long = "tier", value_parser = clap::value_parser!(u8).range(0..=3),
          allow_negative_numbers = true)]
    pub tier: Option<u8>,
    /// Location of the server, for failure domains.
    #[arg(long, value_name = "ROOM.ROW.RACK")]
    pub location: Option<String>,
    /// Use the location of the host (ETC/location).
    #[arg(long, conflicts_with = "location")]
    pub no_location: bool,
    /// Puts the write journals into this directory on an SSD.
    #[arg(short = 'j', long = "journal", value_name = "DIR")]
    pub journal_dir: Option<PathBuf>,
    /// Moves the write journals back into the server's directory.
    #[arg(long, conflicts_with = "journal_dir")]
    pub no_journal: bool,
    /// Size of the journals of all shards together, such as 512M or 2G (bare numbers: MB).
    #[arg(short = 's', long = "journal-size", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub journal_bytes: Option<u64>,
    /// Puts the read cache into this directory on an SSD.
    #[arg(long = "cache", value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Size of the read cache of all shards together, such as 100G (bare numbers: MB).
    #[arg(long = "cache-size", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub cache_bytes: Option<u64>,
    /// Removes the read cache.
    #[arg(long, conflicts_with_all = ["cache_dir", "cache_bytes"])]
    pub no_cache: bool,
    /// Memory for the map of where the data is, such as 2G (bare numbers: MB). 'auto': by the capacity and the host's
    /// budget.
    #[arg(long, value_name = "SIZE", value_parser = parse_map_cache, allow_hyphen_values = true)]
    pub map_cache: Option<Amount>,
    /// Raises the space for chunks, such as to 500G (bare numbers: MB). 'auto': 95 % of the file system, also when it
    /// grows.
    #[arg(long, value_name = "SIZE", value_parser = parse_capacity, allow_hyphen_values = true)]
    pub capacity: Option<Amount>,
    /// Address to listen on.
    #[arg(short = 'a', long = "address", value_parser = shards::input::own_ip)]
    pub ip: Option<IpAddr>,
    /// Cores for the shards, such as 4-7,12: each shard stays on one of them. 'any' leaves that to the kernel.
    #[arg(long, value_name = "LIST", value_parser = cores::parse, allow_hyphen_values = true)]
    pub cores: Option<cores::List>,
    /// Only show what would be set.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
}

pub fn configure_cs(context: &Context, dir: &Path, changes: &Changes) -> Outcome {
    // The paths of new journals are joined to this one: a relative one would be applied twice.
    let dir = &std::path::absolute(dir).map_err(shards::text::at(dir))?;
    control::load(dir)?; // Check that it is a chunk server before making a lock there.
    let only_shows = changes.dry_run || *changes == Changes::default();
    let _lock = (!only_shows).then(|| control::lock(dir, LOCK_WITHIN)).transpose()?;
    let now = control::load(dir)?;
    if context.cluster.as_ref().is_some_and(|cluster| *cluster != now.cluster) {
        return Err(format!(
            "{} belongs to cluster '{}': specify that cluster with -c, or another directory",
            dir.display(),
            now.cluster
        ));
    }
    if *changes == Changes::default() {
        return show(context, dir, &now);
    }
    if changes.dry_run {
        let new = [&changes.journal_dir, &changes.cache_dir].into_iter().flatten().filter(|d| !d.exists());
        let new: Vec<&PathBuf> = new.collect();
        let wanted = wanted(context, dir, &now, changes);
        new.into_iter().for_each(|made| drop(fs::remove_dir(made))); // `wanted` made them to see their free space.
        show(context, dir, &wanted?)?;
        if !context.json {
            println!("Dry run: nothing was changed.");
        }
        return Ok(());
    }
    show(context, dir, &apply(context, dir, now, changes, true)?)
}

/// For other commands, which have stopped the server. `dir` is absolute.
pub(super) fn change_quietly(context: &Context, dir: &Path, changes: &Changes) -> Outcome {
    let _lock = control::lock(dir, STOPPED_WITHIN)?;
    apply(context, dir, control::load(dir)?, changes, false).map(drop)
}

/// With the lock of the directory. Returns the new configuration.
fn apply(
    context: &Context,
    dir: &Path,
    now: CsControl,
    changes: &Changes,
    shows_progress: bool,
) -> Outcome<CsControl> {
    remove_leftovers(dir, &now)?;
    let wanted = wanted(context, dir, &now, changes)?;
    if changes.ip.is_some() && context.etc.join("clusters").join(&now.cluster).exists() {
        // The disk may have come to a host that has no identity yet. The server takes it at its start.
        make::host_id(context)?;
    }
    if wanted != now {
        note_leftovers(dir, &now, &wanted)?;
        // The error is worth more than one of the cleanup, which the next run repeats.
        make_journals(dir, &now, &wanted, shows_progress)
            .inspect_err(|_| drop(remove_leftovers(dir, &now)))?;
        if wanted.cache != now.cache {
            make::make_cache_files(&wanted)?;
        }
        shards::control::write(dir, &wanted)?;
        remove_leftovers(dir, &wanted)?;
    }
    Ok(wanted)
}

/// The new card of the server. Fails if something is impossible, before anything is changed.
pub(super) fn wanted(
    context: &Context,
    dir: &Path,
    now: &CsControl,
    changes: &Changes,
) -> Outcome<CsControl> {
    let mut wanted = now.clone();
    wanted.tier = changes.tier.unwrap_or(now.tier);
    if let Some(location) = &changes.location {
        wire::check_location(location)?;
        wanted.location = Some(location.clone());
    } else if changes.no_location {
        wanted.location = None;
    }
    if let Some(ip) = changes.ip {
        make::check_ip(ip)?;
        wanted.ip = ip;
    }
    if let Some(list) = &changes.cores {
        wanted.cores = cores::checked(context, list, now.shards, Some(now))?;
    }
    if let Some(capacity) = changes.capacity {
        change_capacity(dir, &mut wanted, capacity)?;
    }
    match changes.map_cache {
        Some(Amount::Bytes(bytes)) => wanted.map_cache_bytes = Some(bytes),
        Some(Amount::Auto) => wanted.map_cache_bytes = None,
        None => {}
    }
    change_journal(dir, &mut wanted, changes)?;
    change_cache(&mut wanted, changes)?;
    if wanted.journal_tag != now.journal_tag && wanted.cache != now.cache {
        let journal_dir = wanted.journal_dir.as_deref().unwrap_or(dir);
        let journals_bytes = wanted.journal_bytes * u64::from(wanted.shards);
        make::check_both_fit(journal_dir, journals_bytes, wanted.cache.as_ref(), wanted.shards)?;
    }
    Ok(wanted)
}

fn change_capacity(dir: &Path, wanted: &mut CsControl, capacity: Amount) -> Outcome {
    let (total, free) = shards::host::space(dir).map_err(shards::text::at(&dir))?;
    let (now, most) = (wanted.capacity_bytes, wanted.taken_bytes(dir) + free);
    let (bytes, file_system_bytes) = match capacity {
        Amount::Auto => (now.max(most / 100 * engine::capacity::DEFAULT_PERCENT), Some(total)),
        // Chunks can be anywhere within the capacity, however little of it they use.
        Amount::Bytes(bytes) if bytes < now => {
            return Err(format!(
                "--capacity: the server has {} MB, and a capacity can only grow. To use less space, replace the \
                 server (make-cs, rm-cs)",
                now.div_ceil(1 << 20)
            ));
        }
        Amount::Bytes(bytes) if bytes > most.max(now) => {
            return Err(format!(
                "{}: the file system has space for {} MB of chunks, not for {} MB: grow it, or reduce --capacity",
                dir.display(),
                most >> 20,
                bytes >> 20
            ));
        }
        Amount::Bytes(bytes) => (bytes, None),
    };
    wanted.file_system_bytes = file_system_bytes;
    engine::capacity::raise(wanted, bytes, make::max_file_bytes(dir)?);
    Ok(())
}

fn change_journal(dir: &Path, wanted: &mut CsControl, changes: &Changes) -> Outcome {
    advise::warn_of_large_journals(changes.journal_bytes);
    let shards = u64::from(wanted.shards);
    let before = (wanted.journal_dir.clone(), wanted.journal_bytes);
    if let Some(bytes) = changes.journal_bytes {
        wanted.journal_bytes = make::shard_journal_bytes(bytes, wanted.shards)?;
    }
    let bytes = wanted.journal_bytes * shards;
    if let Some(on_ssd) = &changes.journal_dir {
        wanted.journal_dir = Some(make::ssd_dir(on_ssd, 0, "--journal-size")?);
    } else if changes.no_journal {
        wanted.journal_dir = None;
    }
    if before == (wanted.journal_dir.clone(), wanted.journal_bytes) {
        return Ok(());
    }
    match &wanted.journal_dir {
        Some(on_ssd) => drop(make::ssd_dir(on_ssd, bytes, "--journal-size")?),
        None => {
            let free = make::free_bytes(dir)?;
            if free < bytes + RESERVE_BYTES {
                return Err(format!(
                    "{}: {} MB are free, not enough for journals of {} MB: free up space, or reduce \
                     --journal-size",
                    dir.display(),
                    free >> 20,
                    bytes >> 20
                ));
            }
        }
    }
    wanted.journal_tag = Some(shards::host::random_hex::<4>());
    Ok(())
}

fn change_cache(wanted: &mut CsControl, changes: &Changes) -> Outcome {
    if changes.no_cache {
        wanted.cache = None;
    } else if changes.cache_dir.is_some() || changes.cache_bytes.is_some() {
        let old = wanted.cache.as_ref();
        let cache_dir = changes.cache_dir.clone().or_else(|| old.map(|c| c.dir.clone()));
        let bytes = changes.cache_bytes.or_else(|| old.map(|c| c.bytes * u64::from(wanted.shards)));
        let new = make::new_cache(cache_dir.as_deref(), bytes, wanted.shards)?;
        let same =
            |a: &control::CacheControl, b: &control::CacheControl| (&a.dir, a.bytes) == (&b.dir, b.bytes);
        // Its SSD may have been replaced.
        let is_there = make::cache_files(wanted).all(|file| Path::new(&file).exists());
        if !is_there || !old.zip(new.as_ref()).is_some_and(|(old, new)| same(old, new)) {
            wanted.cache = new;
        }
    }
    Ok(())
}

/// Journals and cache files as a card names them: below the server's directory, or with full paths. Compare them in
/// this form: a directory may have several names, so full paths of the same file may differ.
fn files_of(control: &CsControl) -> BTreeSet<String> {
    let of_shard = |shard| control.map_copy_path(shard).into_iter().chain([control.journal_path(shard)]);
    (0..control.shards).flat_map(of_shard).chain(make::cache_files(control)).collect()
}

fn note_leftovers(dir: &Path, now: &CsControl, wanted: &CsControl) -> Outcome {
    let (old, new) = (files_of(now), files_of(wanted));
    let files: Vec<&String> = old.symmetric_difference(&new).collect();
    if files.is_empty() {
        return Ok(());
    }
    let text = serde_json::to_vec(&files).map_err(|e| e.to_string())?;
    let list = dir.join(LEFTOVERS);
    ring::replace_file(&list, &text).map_err(shards::text::at(&list))
}

/// Removes files that this or an earlier configure-cs has left over, except those that the card names.
fn remove_leftovers(dir: &Path, control: &CsControl) -> Outcome {
    let list = dir.join(LEFTOVERS);
    let fail = shards::text::at(&list);
    let Some(text) = none_if_missing(fs::read(&list)).map_err(fail)? else { return Ok(()) };
    let files: BTreeSet<String> = serde_json::from_slice(&text).map_err(|e| fail(e.into()))?;
    for file in files.difference(&files_of(control)) {
        let path = dir.join(file);
        if let Err(e) = none_if_missing(fs::remove_file(&path)) {
            // A lost SSD must not keep the server from being changed.
            eprintln!("pstorage: {} is no longer used and can't be removed: {e}", path.display());
        }
    }
    fs::remove_file(&list).map_err(fail)
}

/// Makes the new journals. Each old one is applied to the files first, and the new one continues where it ended.
fn make_journals(dir: &Path, now: &CsControl, wanted: &CsControl, shows_progress: bool) -> Outcome {
    if now.journal_path(0) == wanted.journal_path(0) {
        return Ok(());
    }
    let made = |shard: u16| dir.join(CsControl::shard_dir(shard)).join("store").exists();
    if let Some(lost) = (0..now.shards).find(|shard| !made(*shard) && dir.join("shards-made").exists()) {
        return Err(format!(
            "{} has lost its shard {lost}, so its journals were not moved: replace the server (make-cs) and let \
             the cluster rebuild its replicas",
            dir.display()
        ));
    }
    // Names the chunks that a store finds damaged now: its server will tell of them only when somebody reads there.
    static LOG: OnceLock<Outcome> = OnceLock::new();
    LOG.get_or_init(|| shards::service::start_log(None, "error")).clone()?;
    make::reserve_journals(wanted)?;
    let bytes = wanted.journal_bytes;
    // A shard that never ran makes its journal when it starts.
    for shard in (0..now.shards).filter(|shard| made(*shard)) {
        let to = dir.join(wanted.journal_path(shard));
        // To standard error, as --json prints to standard output.
        if shows_progress {
            eprintln!(
                "Shard {shard}: flushing its journal, then creating {} ({})",
                to.display(),
                human(bytes)
            );
        }
        let node = JournalMove::new(
            now.store_config(shard, Caches::USUAL),
            to.to_string_lossy().into_owned(),
            bytes,
        );
        let ring = RingConfig::new("journal-move", dir, wire::framing);
        let running = ring::spawn(ring, move || node).map_err(|e| format!("starting a thread: {e}"))?;
        running.join().map_err(|e| format!("{e}. The server was not changed"))?;
    }
    Ok(())
}

fn show(context: &Context, dir: &Path, control: &CsControl) -> Outcome {
    let shards = u64::from(control.shards);
    if context.json {
        return crate::print_json(&serde_json::json!({
            "cs": control.id, "cluster": control.cluster, "tier": control.tier, "location": control.location, "address": control.ip,
            "shards": control.shards, "cores": control.cores, "capacity_bytes": control.capacity_bytes,
            "journal_dir": control.journal_dir, "journal_bytes": control.journal_bytes * shards,
            "cache_dir": control.cache.as_ref().map(|c| &c.dir),
            "cache_bytes": control.cache.as_ref().map(|c| c.bytes * shards),
            "map_cache_bytes": HostMemory::read_or_default(&context.etc).caches_of(control).map_bytes,
        }));
    }
    let journal_dir = control.journal_dir.as_deref().unwrap_or(dir);
    println!("CS#{} of cluster '{}' in {}", control.id, control.cluster, dir.display());
    println!("tier {}, address {}, {}", control.tier, control.ip, plural(control.shards, "shard"));
    if !control.cores.is_empty() {
        println!("cores: {}", cores::List(control.cores.clone()));
    }
    println!("location: {}", control.location.as_deref().unwrap_or("inherited from the host"));
    let grows = if control.file_system_bytes.is_some() { ", grows with the file system" } else { "" };
    println!("capacity: {}{grows}", human(control.wanted_capacity_bytes()));
    if let Some(bytes) = control.map_cache_bytes {
        println!("map cache: {}", human(bytes));
    }
    println!("journals: {} in {}", human(control.journal_bytes * shards), journal_dir.display());
    match &control.cache {
        Some(cache) => println!("read cache: {} in {}", human(cache.bytes * shards), cache.dir.display()),
        None => println!("read cache: none"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::control::CacheControl;

    fn card(journal_tag: Option<&str>) -> CsControl {
        CsControl {
            format: control::format_at(wire::FeatureLevel::NEWEST),
            service: "cs".into(),
            feature_level: wire::FeatureLevel::NEWEST,
            cluster_id: wire::ClusterInfo::of_new_cluster([1; 16]).id,
            cluster: "c".into(),
            id: wire::CsId(3),
            host_id: [0; 16],
            tier: 0,
            location: None,
            shards: 1,
            ip: [127, 0, 0, 1].into(),
            capacity_bytes: 1 << 30,
            pending_capacity_bytes: None,
            file_system_bytes: None,
            max_shard_bytes: None,
            cores: Vec::new(),
            data_segments: None,
            journal_dir: None,
            journal_bytes: 4 << 20,
            journal_tag: journal_tag.map(String::from),
            map_cache_bytes: None,
            needs_key: false,
            cache: Some(CacheControl { dir: "/nowhere".into(), bytes: 4 << 20, id: [7; 16] }),
        }
    }

    #[test]
    fn what_the_card_names_is_never_left_over() {
        // The same directory under another name, as through a link.
        let root = std::env::temp_dir().join(format!("leftovers-{}", shards::host::random_hex::<4>()));
        fs::create_dir_all(root.join("cs/shard-000")).unwrap();
        std::os::unix::fs::symlink(root.join("cs"), root.join("link")).unwrap();
        let (old, new) = (card(None), card(Some("ab")));
        for name in ["journal", "journal-ab"] {
            fs::write(root.join("cs/shard-000").join(name), "x").unwrap();
        }
        note_leftovers(&root.join("cs"), &old, &new).unwrap();
        remove_leftovers(&root.join("link"), &new).unwrap();
        let left: Vec<_> =
            fs::read_dir(root.join("cs/shard-000")).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(left, ["journal-ab"]);
        assert!(!root.join("cs").join(LEFTOVERS).exists());
        fs::remove_dir_all(&root).unwrap();
    }
}
