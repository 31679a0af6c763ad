//! The steps that create, start and restart a chunk server of this host.

use super::membership::{Membership, is_this_host};
use super::refusal::Refusal;
use super::{Setup, retire, ssd};
use crate::Outcome;
use crate::commands::configure::{self, Changes};
use crate::commands::make::{self, NewCs};
use crate::commands::services;
use crate::tables::human;
use engine::control::CsControl;
use shards::plural;
use shards::text::at;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use system::wait_for;
use wire::CsId;
use wire::ask;
use wire::mds_api::CsStatus;

const STATUS_TIMEOUT: Duration = Duration::from_secs(120);

/// The chunk servers of this cluster that this host lists and can read, with their directories.
pub fn of_host(setup: &Setup) -> Outcome<Vec<(PathBuf, CsControl)>> {
    let with_control = |dir: PathBuf| engine::control::read(&dir).ok().map(|control| (dir, control));
    let all = services::noted(&setup.context)?.into_iter().filter_map(with_control);
    Ok(all.filter(|(_, control)| control.cluster == setup.cluster).collect())
}

/// `None` in a dry run.
pub fn create(setup: &Setup, new: &NewCs) -> Outcome<Option<CsId>> {
    let mut shape = Vec::from_iter(new.shards.map(|shards| plural(shards, "shard")));
    shape.extend(new.cores.iter().map(|cores| format!("cores {cores}")));
    let on_ssd = new.journal_bytes.filter(|_| new.journal_dir.is_some());
    shape.extend(on_ssd.map(|bytes| format!("a journal of {} on the SSD", human(bytes))));
    shape.extend(new.cache_bytes.map(|bytes| format!("a read cache of {}", human(bytes))));
    let what = format!("create a chunk server in {}: {}", new.dir.display(), shape.join(", "));
    setup.steps.run(&what, || {
        // The plan was made without a replay of the file system's log, which may have hidden a server.
        shards::control::check_free(&new.dir)?;
        // An interrupted command may have left files under other names, whose space is needed.
        let nonce = new.nonce.expect("a repeated command must get the same number");
        let cs = make::ask_number(&mut setup.context.link()?, nonce)?;
        if Membership::ask(setup)?.is_removed(cs) {
            // An earlier attempt has failed, and given its number up.
            return make::make_cs_quietly(&setup.context, &NewCs { nonce: None, ..new.clone() });
        }
        for dir in new.journal_dir.iter().chain(&new.cache_dir) {
            retire::delete_files(&retire::files_on_ssd(&setup.cluster, cs, dir))?;
        }
        make::make_cs_quietly(&setup.context, new)
    })
}

/// Makes a member whose disk is mounted a server of this host, which may have been installed anew or be another one.
/// `ip` replaces an address that this host lacks.
pub fn adopt(setup: &Setup, membership: &Membership, dir: &Path, cs: CsId, ip: IpAddr) -> Outcome {
    let Setup { context, steps, .. } = setup;
    steps.keep(&format!("create a chunk server in {}", dir.display()));
    if steps.is_dry_run() {
        return Ok(());
    }
    let control = engine::control::read(dir).map_err(|why| Refusal::Unreadable(cs, why))?;
    if let Some(info) = membership.server(cs).ok().filter(|info| is_this_host(&info.host)) {
        let file = context.etc.join("location");
        let is_new_system = !context.etc.join("host_id").exists();
        if is_new_system && control.location.is_none() && !info.location.is_empty() && !file.exists() {
            steps.run(&format!("restore the location of this host, {}", info.location), || {
                shards::ring::replace_file(&file, format!("{}\n", info.location).as_bytes())
                    .map_err(at(&file))
            })?;
        }
        // A host without an identity takes that of a listed server, which only its own servers may give.
        services::register(context, dir)?;
    }
    make::host_id(context)?;
    services::register(context, dir)?;
    if make::check_ip(control.ip).is_err() {
        reconfigure(setup, dir, &address_text(cs, ip), &Changes { ip: Some(ip), ..Changes::default() })?;
    }
    Ok(())
}

pub fn address_text(cs: CsId, ip: IpAddr) -> String {
    format!("give CS#{cs} the address {ip}")
}

/// Leaves the server stopped.
pub fn reconfigure(setup: &Setup, dir: &Path, what: &str, changes: &Changes) -> Outcome {
    let change = || {
        stop(setup, dir, engine::control::read(dir)?.id)?;
        configure::change_quietly(&setup.context, dir, changes)
    };
    setup.steps.run(what, change).map(drop)
}

/// Waits until the cluster has noticed, so that it no longer counts on the server, and the next `Active` is news.
pub fn stop(setup: &Setup, dir: &Path, cs: CsId) -> Outcome {
    setup.system.stop_server("cs", dir)?;
    wait_for(STATUS_TIMEOUT, || {
        if is_active(setup, cs)? { Err(Refusal::StillActive(cs).into()) } else { Ok(()) }
    })
}

/// `cs` is `None` for a new server in a dry run.
pub fn start(setup: &Setup, dir: &Path, cs: Option<CsId>) -> Outcome {
    let Setup { context, system, steps, .. } = setup;
    let Some(cs) = cs else {
        let what = system.start_text(&format!("the chunk server in {}", dir.display()));
        return steps.ensure(false, &what, || Ok(()));
    };
    let is_started = system.is_server_started("cs", dir);
    let is_done = is_started && services::is_listed(context, dir)? && is_active(setup, cs)?;
    steps.ensure(is_done, &system.start_text(&format!("CS#{cs}")), || {
        services::register(context, dir)?;
        if !is_started {
            system.start_server(context, "cs", dir)?;
        }
        wait_for(STATUS_TIMEOUT, || {
            if is_active(setup, cs)? { Ok(()) } else { Err(Refusal::NotActive(cs).into()) }
        })
    })
}

fn is_active(setup: &Setup, cs: CsId) -> Outcome<bool> {
    let stat = setup.context.link()?.ask(ask::GetClusterStat)?;
    Ok(stat.cs.iter().any(|info| info.cs == cs && info.status == CsStatus::Active))
}

/// A server of this host, whose disk may be dead.
pub struct LocalCs {
    pub info: wire::mds_api::CsInfo,
    /// `None` once this host no longer lists it, or if nothing says which directory it had.
    pub dir: Option<PathBuf>,
    /// `None` if its disk is dead.
    pub control: Option<CsControl>,
    pub journal_dir: Option<PathBuf>,
}

impl LocalCs {
    pub fn find(setup: &Setup, membership: &Membership, cs: CsId) -> Outcome<LocalCs> {
        let info = membership.server(cs)?.clone();
        let is_it = |control: &CsControl| {
            control.id == cs && membership.is_ours(&control.cluster, control.cluster_info())
        };
        if let Some((dir, control)) = of_host(setup)?.into_iter().find(|(_, control)| is_it(control)) {
            let journal_dir = control.journal_dir.clone();
            return Ok(LocalCs { info, dir: Some(dir), control: Some(control), journal_dir });
        }
        // Hosts that were set up by hand often have the same directories.
        if !is_this_host(&info.host) {
            return Err(Refusal::OnOtherHost(cs, info.host).into());
        }
        let listed = services::noted(&setup.context)?;
        let has_successor = |dir: &PathBuf| {
            let mut later = membership.members().filter(|other| other.cs > cs && is_this_host(&other.host));
            later.any(|other| membership.data_dir(other.cs).as_ref() == Some(dir))
        };
        let dir = membership.data_dir(cs).filter(|dir| listed.contains(dir) && !has_successor(dir));
        let dir = dir.filter(|dir| shards::control::peek(dir).is_none());
        Ok(LocalCs { info, dir, control: None, journal_dir: membership.journal_dir(cs) })
    }

    pub fn ssds(&self) -> Vec<PathBuf> {
        self.control.as_ref().map_or_else(|| self.journal_dir.iter().cloned().collect(), ssd::dirs_of)
    }

    /// After it has left the cluster.
    pub fn retire(&self, setup: &Setup) -> Outcome {
        let cs = self.info.cs;
        if let Some(dir) = &self.dir {
            return retire::retire(setup, cs, dir, &self.ssds());
        }
        retire::clear_ssds(setup, cs, &self.ssds());
        if self.info.status != CsStatus::Dropped {
            let what = format!("remove the unit and the mount of CS#{cs}");
            setup.steps.skip(&what, "this host lists no directory of it");
        }
        Ok(())
    }
}
