//! `upgrade --offline`: migrates this host's directories of a stopped cluster, of any release, to the oldest feature level
//! that the servers know. Each directory changes in one atomic step, so the command can be killed and repeated.

use crate::commands::services;
use crate::{Context, Outcome};
use admin::mds_link::Presence;
use serde_json::json;
use shards::plural;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use wire::level::OLDEST_RELEASE;
use wire::{ClusterId, ClusterInfo, FeatureLevel};

struct Directory {
    path: PathBuf,
    cluster: String,
    recorded: ClusterInfo,
    is_mds: bool,
}

impl Directory {
    fn read(path: &Path) -> Outcome<Directory> {
        if !path.join(shards::control::FILE).exists() {
            return Err(format!(
                "{} has no control.json, so it is no server's directory, or its disk is not mounted",
                path.display()
            ));
        }
        let is_mds = shards::control::peek(path).is_some_and(|control| control["service"] == "mds");
        let (cluster, recorded) =
            if is_mds { mds::legacy::recorded(path) } else { engine::legacy::recorded(path) }?;
        Ok(Directory { path: path.into(), cluster, recorded, is_mds })
    }

    fn is_old(&self) -> bool {
        self.recorded.level < FeatureLevel::OLDEST
    }
}

/// Migrates the `named` directories, or else those of the cluster that this host lists.
pub fn upgrade(context: &Context, named: &[PathBuf]) -> Outcome {
    let cluster = context.cluster()?;
    let paths = if named.is_empty() { services::noted(context)? } else { named.to_vec() };
    let (mut dirs, mut unreadable, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for path in paths.iter().filter(|path| seen.insert(services::real_name(path))) {
        match Directory::read(path) {
            Ok(dir) if dir.cluster == cluster => dirs.push(dir),
            Ok(_) if named.is_empty() => {}
            Ok(Directory { cluster: other, .. }) => {
                let path = path.display();
                return Err(format!(
                    "{path} belongs to cluster '{other}', not to '{cluster}'. Nothing was changed"
                ));
            }
            // A dead disk must not keep the host's other servers down.
            Err(why) => unreadable.push(why),
        }
    }
    if dirs.is_empty() && unreadable.is_empty() {
        return Err(format!(
            "{} lists no server of cluster '{cluster}': check that name, or name the directories. A host without servers \
             needs no migration",
            context.etc.join(services::FILE).display()
        ));
    }
    let is_running = migrate(context, &dirs)?;
    let facts = |dir: &Directory| json!({"path": dir.path, "found_level": dir.recorded.level, "migrated": dir.is_old()});
    context.tell_json(
        json!({"directories": dirs.iter().map(facts).collect::<Vec<_>>(), "unreadable": unreadable}),
    )?;
    if !unreadable.is_empty() {
        return Err(format!("not migrated: {}. Correct that, and repeat the command", unreadable.join("; ")));
    }
    context.say(&match dirs.iter().filter(|dir| dir.is_old()).count() {
        0 => "Nothing needs a migration.".into(),
        count if is_running => format!("{} can be started now.", plural(count, "server")),
        count => format!(
            "{} can run this release. When all hosts are migrated, start the servers, and run 'pstorage -c {cluster} \
             upgrade --finalize'.",
            plural(count, "server")
        ),
    });
    Ok(())
}

/// For `local up`. A directory that can't be read is left to its server, which says why.
pub fn migrate_if_old(context: &Context, paths: impl Iterator<Item = PathBuf>) -> Outcome {
    migrate(context, &paths.filter_map(|path| Directory::read(&path).ok()).collect::<Vec<_>>()).map(drop)
}

/// Returns whether it has met metadata servers that are migrated and run already.
fn migrate(context: &Context, dirs: &[Directory]) -> Outcome<bool> {
    let mut old: Vec<&Directory> = dirs.iter().filter(|dir| dir.is_old()).collect();
    if old.is_empty() {
        return Ok(false);
    }
    let cluster = context.cluster()?;
    let running = |what: String| {
        format!(
            "{what}. Nothing was changed. Stop all servers and clients of cluster '{cluster}' on all hosts first, or upgrade \
             it without downtime through release {OLDEST_RELEASE} and 'upgrade --finalize'"
        )
    };
    if let Some(dir) = old.iter().find(|dir| services::pid_of(&dir.path).is_some()) {
        return Err(running(format!("the server in {} is running", dir.path.display())));
    }
    let of_quorum = ask_metadata_servers(context).map_err(running)?;
    // A directory without an identity may lag behind the others. A cluster that has never run 0.1 has no such directory.
    let mut known =
        dirs.iter().filter_map(|dir| dir.recorded.id).chain(of_quorum).find(|id| id.is_upgraded());
    // Metadata servers come first, because their logs may have an identity that no `control.json` has yet.
    old.sort_by_key(|dir| !dir.is_mds);
    for dir in old {
        let migrate = if dir.is_mds { mds::legacy::migrate } else { engine::legacy::migrate };
        migrate(&dir.path, known.unwrap_or_else(|| ClusterId::of_first_release(cluster)))?;
        known = known.or(Directory::read(&dir.path)?.recorded.id.filter(|id| id.is_upgraded()));
        let (from, to) = (dir.recorded.level, FeatureLevel::OLDEST);
        context.say(&format!("{}: migrated from feature level {from} to {to}", dir.path.display()));
    }
    Ok(of_quorum.is_some())
}

/// The cluster's identity, if metadata servers on other hosts are migrated and run already. Fails if an old one may run:
/// it would refuse the migrated servers, and they could not go back.
fn ask_metadata_servers(context: &Context) -> Outcome<Option<ClusterId>> {
    let Ok(addrs) = context.mds() else { return Ok(None) };
    let mut link = context.link_by(&addrs)?;
    let mut id = None;
    for addr in addrs {
        match link.presence_at(addr) {
            Presence::Silent => {}
            Presence::Master | Presence::Follower(_) => id = id.or(link.cluster_info().id),
            Presence::Busy | Presence::Refuses(_) => {
                return Err(format!("a metadata server runs at {addr}, and does not work with this program"));
            }
        }
    }
    Ok(id)
}
