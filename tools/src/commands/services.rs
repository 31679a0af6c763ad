//! `list-services`: the servers that were made on this host, and whether they run.
//!
//! make-mds, add-mds and make-cs note the directory of each server in ETC/services, a path a line. A running server
//! holds a lock on a file there. The lock is only looked up, never taken: a server that starts meanwhile is not
//! disturbed.

use crate::tables::{cs_status, mds_status, table};
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use engine::host_list::dir_of;
use shards::input::{self, Line, TextFile};
use shards::predecessor::holder;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use wire::ask;
use wire::mds_api::ClusterStat;

pub use engine::host_list::FILE;

/// What a cluster says of a server that it may never have had.
pub const NOT_KNOWN: &str = "not known";

/// Text as one word of a shell command.
fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+,:@%".contains(c);
    if text.chars().all(is_plain) { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A directory as one word of a shell command.
fn full(dir: &Path) -> String {
    quoted(&std::path::absolute(dir).unwrap_or_else(|_| dir.into()).display().to_string())
}

/// Whether systemd runs here, and has this unit of the package.
pub fn has_unit(name: &str) -> bool {
    Path::new("/usr/lib/systemd/system").join(name).exists() && Path::new("/run/systemd/system").exists()
}

/// The unit of a server, as one word of a shell command; `None` without systemd or the package.
fn unit(service: &str, dir: &Path) -> Option<String> {
    let template = format!("pstorage-{service}@.service");
    has_unit(&template).then(|| format!("\"$(systemd-escape --path --template={template} {})\"", full(dir)))
}

/// The command that starts a server; with systemd and the package, also at every boot.
pub fn start_command(service: &str, dir: &Path) -> String {
    match unit(service, dir) {
        Some(unit) => format!("systemctl enable --now {unit}"),
        None => format!("pstorage-{service}d -r {}", full(dir)),
    }
}

/// Links a new server to pstorage-mdsd.service or pstorage-csd.service, which start all servers of a kind.
pub fn link_unit(service: &str, dir: &Path) {
    let Some(unit) = unit(service, dir) else { return };
    let link = format!("systemctl --quiet add-wants pstorage-{service}d.service {unit}");
    let ended = Command::new("sh").args(["-c", &link]).status();
    if !ended.is_ok_and(|status| status.success()) {
        eprintln!(
            "pstorage: 'service pstorage-{service}d start' won't start this server, because this failed: {link}"
        );
    }
}

/// Adds a new server to the list.
pub fn register(context: &Context, dir: &Path) -> Outcome {
    let path = context.etc.join(FILE);
    let dir = dir.canonicalize().map_err(shards::text::at(&dir))?;
    if dir.to_string_lossy().contains(['\n', '\r']) {
        // The file has a directory on each line.
        input::warn(&format!(
            "{}: a path with a line break can't be listed in {}",
            dir.display(),
            path.display()
        ));
        return Ok(());
    }
    let _lock = context.lock()?;
    if noted(context)?.contains(&dir) {
        return Ok(());
    }
    crate::store(&path, TextFile::read_or_empty(&path)?.with_line(&dir.display().to_string()))
}

/// Removes a server from the list. Its directory may be gone.
pub fn unregister(context: &Context, dir: &Path) -> Outcome {
    let (path, _lock, real) = (context.etc.join(FILE), context.lock()?, real_name(dir));
    let emptied =
        |line: &Line| (!line.is_comment() && [dir, &real].contains(&&*dir_of(line))).then(String::new);
    crate::store(&path, TextFile::read_or_empty(&path)?.with_changes(emptied))
}

pub fn is_listed(context: &Context, dir: &Path) -> Outcome<bool> {
    Ok(noted(context)?.contains(&real_name(dir)))
}

/// The path without links, as far as it exists.
pub(super) fn real_name(dir: &Path) -> PathBuf {
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?));
    dir.ancestors().find_map(real).unwrap_or_else(|| dir.into())
}

/// The directories of the servers that were made on this host.
pub fn noted(context: &Context) -> Outcome<Vec<PathBuf>> {
    Ok(engine::host_list::read(&context.etc)?)
}

/// The chunk servers of all clusters that this host lists and can read, with their directories.
pub fn chunk_servers(context: &Context) -> Vec<(PathBuf, engine::control::CsControl)> {
    let dirs: std::collections::BTreeSet<_> = noted(context).unwrap_or_default().into_iter().collect();
    dirs.into_iter()
        .filter_map(|dir| engine::control::read(&dir).ok().map(|control| (dir, control)))
        .collect()
}

/// A server that was made on this host.
#[derive(serde::Serialize)]
pub struct Service {
    pub cluster: String,
    /// mds or cs.
    pub service: String,
    pub id: u64,
    /// running, stopped or unreadable.
    pub status: String,
    /// 0: not running.
    pub pid: u32,
    /// What the cluster says of it; empty if it was not asked.
    pub in_cluster: String,
    pub path: PathBuf,
}

/// The process of the server in `dir`, if it runs.
pub fn pid_of(dir: &Path) -> Option<u32> {
    let pid = holder(&system::locks::list().ok()?, &std::fs::metadata(dir.join("lock")).ok()?);
    pid.filter(|pid| *pid != 0)
}

fn service(dir: PathBuf, locks: &str) -> Service {
    let pid = std::fs::metadata(dir.join("lock")).ok().and_then(|file| holder(locks, &file)).unwrap_or(0);
    let card = shards::control::peek(&dir);
    let word = |name| card.as_ref().and_then(|card| card[name].as_str()).unwrap_or("-").to_string();
    let status = match (&card, pid) {
        (None, _) => "unreadable",
        (Some(_), 0) => "stopped",
        (Some(_), _) => "running",
    };
    Service {
        cluster: word("cluster"),
        service: word("service"),
        id: card.as_ref().and_then(|card| card["id"].as_u64()).unwrap_or(0),
        status: status.into(),
        pid,
        in_cluster: String::new(),
        path: dir,
    }
}

/// What a cluster says of the service.
fn said_of(service: &Service, stat: &ClusterStat) -> String {
    // Clusters forget removed metadata servers, but list all chunk servers that they ever had.
    if service.service == "mds" {
        let found = stat.mds.iter().find(|m| m.mds.0 == service.id);
        // If they run on an old copy, the newest servers are missing there.
        let is_newest = stat.mds.iter().all(|m| m.mds.0 < service.id);
        return found.map_or(if is_newest { NOT_KNOWN } else { "removed" }, mds_status).into();
    }
    let found = stat.cs.iter().find(|cs| u64::from(cs.cs.0) == service.id);
    found.map_or(NOT_KNOWN.into(), cs_status)
}

/// Asks the clusters of the services that `about` chooses, each cluster once, and notes what they say of these. Returns
/// the answers.
pub fn ask_clusters(
    context: &Context,
    services: &mut [Service],
    about: fn(&Service) -> bool,
    timeout: fn(MdsLink) -> MdsLink,
) -> BTreeMap<String, Outcome<Box<ClusterStat>>> {
    let mut stats = BTreeMap::new();
    for s in services.iter_mut().filter(|s| about(s)) {
        let of = Context { cluster: Some(s.cluster.clone()), etc: context.etc.clone(), json: false };
        let stat =
            stats.entry(s.cluster.clone()).or_insert_with(|| Ok(timeout(of.link()?).ask(ask::ListServices)?));
        s.in_cluster = stat.as_ref().map_or("unknown".into(), |stat| said_of(s, stat));
    }
    stats
}

/// Servers of the cluster named, or of all; in order.
pub fn of_host(context: &Context) -> Outcome<Vec<Service>> {
    let locks = system::locks::list()?;
    let mut services: Vec<Service> = noted(context)?.into_iter().map(|dir| service(dir, &locks)).collect();
    if let Some(cluster) = &context.cluster {
        services.retain(|s| s.cluster == *cluster);
    }
    services.sort_by(|a, b| (&a.cluster, &a.service, a.id).cmp(&(&b.cluster, &b.service, b.id)));
    Ok(services)
}

pub fn list_services(context: &Context, with_clusters: bool) -> Outcome {
    let mut services = of_host(context)?;
    if with_clusters {
        let stats = ask_clusters(context, &mut services, |s| s.status != "unreadable", |link| link);
        for (cluster, stat) in &stats {
            if let Err(why) = stat {
                eprintln!("cluster '{cluster}' can't be queried: {why}");
            }
        }
    }
    if context.json {
        return crate::print_json(&services);
    }
    if services.is_empty() {
        println!(
            "No server was created on this host (none is listed in {}).",
            context.etc.join(FILE).display()
        );
        return Ok(());
    }
    let mut heads = vec!["CLUSTER", "SERVICE", "ID", "STATUS", "PID", "PATH"];
    if with_clusters {
        heads.insert(5, "IN CLUSTER");
    }
    let mut t = table(&heads);
    for s in &services {
        let pid = if s.pid == 0 { "-".into() } else { s.pid.to_string() };
        let id = if s.id == 0 { "-".into() } else { s.id.to_string() };
        let mut row = vec![s.cluster.clone(), s.service.to_uppercase(), id, s.status.clone(), pid];
        if with_clusters {
            row.push(s.in_cluster.clone());
        }
        row.push(s.path.display().to_string());
        t.add_row(row);
    }
    crate::print_page(t);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn servers_made_at_the_same_time_are_all_noted_and_stay_so() {
        let etc = tempfile::tempdir().unwrap();
        let context = &Context { cluster: None, etc: etc.path().into(), json: false };
        let make = |n: u32| {
            let dir = etc.path().join(format!("cs{n}"));
            std::fs::create_dir(&dir).and_then(|()| dir.canonicalize()).unwrap()
        };
        let dirs: Vec<PathBuf> = (0..8).map(make).collect();
        std::thread::scope(|scope| {
            for dir in &dirs {
                scope.spawn(move || register(context, dir).unwrap());
            }
        });
        // The disk of one is not mounted.
        std::fs::remove_dir(&dirs[0]).unwrap();
        register(context, &make(8)).unwrap();
        let noted = noted(context).unwrap();
        assert!(noted.len() == 9 && dirs.iter().all(|dir| noted.contains(dir)), "{noted:?}");
    }

    #[test]
    fn a_metadata_server_that_may_be_newer_than_the_others_is_not_called_removed() {
        let mut stat = crate::sample::cluster(1);
        stat.mds.remove(1);
        let said = |id: u64| {
            let card = format!(r#"{{"cluster": "pcs1", "service": "mds", "id": {id}}}"#);
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("control.json"), card).unwrap();
            said_of(&service(dir.path().into(), ""), &stat)
        };
        assert_eq!([1, 2, 4].map(said), ["avail", "removed", NOT_KNOWN]);
    }

    #[test]
    fn directories_are_quoted_for_the_shell_where_needed() {
        assert_eq!(quoted("/pstorage/pcs1-cs"), "/pstorage/pcs1-cs");
        assert_eq!(quoted("/my disk's/cs"), r"'/my disk'\''s/cs'");
    }

    #[test]
    fn the_holder_of_a_lock_is_found() {
        let dir = std::env::temp_dir().join(format!("services-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("lock");
        let file = std::fs::File::create(&path).unwrap();
        let listed = || system::locks::list().unwrap();
        let meta = file.metadata().unwrap();
        assert_eq!(holder(&listed(), &meta), None);
        let lock = nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock).unwrap();
        assert_eq!(holder(&listed(), &meta), Some(std::process::id()));
        drop(lock);
        assert_eq!(holder(&listed(), &meta), None);
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn an_edited_list_is_read_and_kept() {
        let etc = tempfile::tempdir().unwrap();
        let context = Context { cluster: None, etc: etc.path().into(), json: false };
        let odd = etc.path().canonicalize().unwrap().join("cs #1 ");
        std::fs::create_dir(&odd).unwrap();
        let edited = "\u{feff}# disks\r\n/srv/cs#2 # slow\r\n\r\n\"/srv/my cs\" \r\n";
        std::fs::write(etc.path().join(FILE), edited).unwrap();
        register(&context, &odd).unwrap();
        assert_eq!(noted(&context).unwrap(), ["/srv/cs#2".into(), "/srv/my cs".into(), odd]);
        assert!(std::fs::read_to_string(etc.path().join(FILE)).unwrap().starts_with(edited));
    }

    #[test]
    fn running_servers_are_found_while_other_locks_come_and_go() {
        let etc = tempfile::tempdir().unwrap();
        let context = &Context { cluster: None, etc: etc.path().into(), json: false };
        let lock = |dir: &Path| {
            std::fs::create_dir(dir).unwrap();
            register(context, dir).unwrap();
            let file = File::create(dir.join("lock")).unwrap();
            file.lock().map(|()| file).unwrap()
        };
        // Their locks fill several pages of the kernel's list.
        let dirs: Vec<PathBuf> = (0..200).map(|n| etc.path().join(format!("cs{n}"))).collect();
        let _held: Vec<File> = dirs.iter().map(|dir| lock(dir)).collect();
        let count_missed = || {
            let listed = (0..200).flat_map(|_| of_host(context).unwrap()).map(|service| service.pid);
            let looked_up = dirs.iter().map(|dir| pid_of(dir).unwrap_or(0));
            listed.chain(looked_up).filter(|pid| *pid != std::process::id()).count()
        };
        let other = tempfile::tempfile().unwrap();
        std::thread::scope(|scope| {
            let missed = scope.spawn(count_missed);
            while !missed.is_finished() {
                other.lock().and_then(|()| other.unlock()).unwrap();
            }
            assert_eq!(missed.join().unwrap(), 0);
        });
    }
}
