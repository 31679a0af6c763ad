//! `init`: creates a cluster on its first host.

use super::member::{self, LocalMds, MountOptions};
use super::refusal::Refusal;
use super::sites::{self, Room};
use super::{Common, Setup, address};
use crate::commands::{auth, make_mds, roles};
use crate::{Context, Outcome, parse_replicas};
use serde_json::json;
use shards::text::at;
use std::net::SocketAddr;
use std::path::PathBuf;
use wire::ask;
use wire::mds_api::TokenPurpose;
use wire::rights::Rights;

const TOKEN_LIFETIME_S: u64 = 24 * 3600;
/// The second and the third host.
const USUAL_USES: u32 = 2;
/// Two hosts in each room and the witness, without the first host.
const USES_OF_ROOMS: u32 = 4;
const USUAL_REPLICAS: (u8, u8) = (3, 2);

#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the new cluster: letters, digits, '-' and '_'.
    #[arg(value_parser = wire::parse_cluster_name)]
    name: String,
    /// Address of this host in the cluster's network: IP or IP:PORT. [default: its only one]
    #[arg(short = 'a', long, value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
    address: Option<SocketAddr>,
    /// Replicas of each file, on different hosts, and how many of them a write needs. [default: 3:2]
    #[arg(long, value_name = "N[:MIN]", value_parser = parse_replicas)]
    replicas: Option<(u8, u8)>,
    /// The cluster spans two rooms and has a witness elsewhere, with replicas=4:2. Without a room: two hosts, with 2:1.
    #[arg(long)]
    sites: bool,
    /// The room of this host. [default: the one in ETC/location]
    #[arg(long, value_parser = sites::parse_room)]
    room: Option<String>,
    /// Ask for a password with which hosts can join too. [default: only tokens admit hosts, until you run passwd]
    #[arg(short = 'p', long)]
    password: bool,
    /// Read that password from a file.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// How many hosts the printed token admits. [default: 2; with --sites and rooms, 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    #[command(flatten)]
    encryption: make_mds::Encryption,
    #[command(flatten)]
    mount: MountOptions,
    #[command(flatten)]
    common: Common,
}

pub fn init(context: &Context, arguments: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, Some(&arguments.name), &arguments.common)?;
    let mount = arguments.mount.entry(setup)?;
    let room = Room::plan(setup, arguments.room.as_deref())?;
    let of_sites = arguments.sites.then(|| sites::policy(&room, arguments.replicas)).transpose()?;
    let (dir, unset_password) = create(setup, arguments)?;
    room.save(setup)?;
    member::start_mds(setup, &dir)?;
    member::await_vote(setup, &dir)?;
    match of_sites {
        Some(policy) => sites::set_policy(setup, &room, policy, arguments.replicas.is_some())?,
        None => set_replicas(setup, arguments.replicas)?,
    }
    if let Some(password) = unset_password {
        setup.steps.run("set the password", || {
            let digest = Box::new(auth::new_digest(&password)?);
            Ok(setup.context.link()?.sealed().ask(ask::SetPassword { digest })?)
        })?;
    }
    member::enable_backups(setup, true)?;
    mount.iter().try_for_each(|entry| member::mount(setup, entry))?;
    arguments.mount.start_disk_daemon(setup)?;
    let has_rooms = arguments.sites && room.name.is_some();
    let uses = arguments.uses.unwrap_or(if has_rooms { USES_OF_ROOMS } else { USUAL_USES });
    let token = setup.steps.run("create a token for the other hosts", || {
        let mut link = setup.context.link()?.sealed();
        let token =
            roles::create_token(&mut link, Rights::ALL, TOKEN_LIFETIME_S, TokenPurpose::Init { uses })?;
        roles::join_text(&setup.context, &mut link, token)
    })?;
    let join = format!("  pstorage join {}", token.as_deref().unwrap_or_default());
    let in_room = if has_rooms { " --room ROOM" } else { "" };
    let mut lines = vec![
        format!(
            "Cluster '{}' is running. Within 24 hours, run this on each other host ({uses} at most), and keep it secret:",
            setup.cluster
        ),
        format!("{join}{in_room}"),
    ];
    if arguments.sites {
        lines.extend(["And on the witness, a third machine elsewhere:".into(), format!("{join} --witness")]);
    }
    lines.push("Then give each host its disks: pstorage add-disk DEVICE...".into());
    setup.end(json!({ "token": token, "mds_dir": dir, "mount": mount.map(|entry| entry.dir) }), &lines)
}

/// A dry run asks for nothing, but reads the file.
fn password(setup: &Setup, arguments: &Arguments) -> Outcome<Option<String>> {
    match arguments.password_file.as_deref() {
        None if !arguments.password => Ok(None),
        None if setup.steps.is_dry_run() => Ok(Some(String::new())),
        file => auth::new_password("Please enter password for cluster: ", file).map(Some),
    }
}

/// Returns the directory of the metadata server, and the password if it is for a cluster that exists.
fn create(setup: &Setup, arguments: &Arguments) -> Outcome<(PathBuf, Option<String>)> {
    let context = &setup.context;
    let has_key = context.cluster_dir()?.join(wire::auth::KEY_FILE).exists();
    let found = LocalMds::find(setup)?;
    // A server that has run has more files. Without its founder's key, one that has not would admit nobody.
    let is_unfinished = |mds: &LocalMds| {
        let is_initial = |name: &str| name.starts_with("control.") || name.starts_with("foundation");
        let mut entries = mds.dir.read_dir().into_iter().flatten().flatten();
        !has_key
            && mds.control.bootstrap
            && entries.all(|entry| is_initial(&entry.file_name().to_string_lossy()))
    };
    if let Some(LocalMds { dir, control }) = found.as_ref().filter(|mds| !is_unfinished(mds)) {
        if let Some(asked) = arguments.address.filter(|asked| *asked != control.addr) {
            return Err(format!(
                "cluster '{}' exists here at {}, not at {asked}: 'pstorage host set-address' changes the address",
                setup.cluster, control.addr
            ));
        }
        if !has_key {
            return Err(format!(
                "{} holds a metadata server of cluster '{}', but this host has no key of it: use join or auth-node. If \
                 that cluster is gone, delete the directory",
                dir.display(),
                setup.cluster
            ));
        }
        let ip = control.addr.ip();
        crate::commands::make::check_ip(ip).map_err(|_| Refusal::AddressIsGone(ip))?;
        let password = password(setup, arguments)?;
        setup.note_place(dir);
        setup.steps.keep(&member::create_text(dir, control.addr));
        if !setup.steps.is_dry_run() {
            context.add_to_bs_list(&[control.addr])?;
        }
        return Ok((dir.clone(), password));
    }
    let addr = match arguments.address.or(found.as_ref().map(|mds| mds.control.addr)) {
        Some(addr) => addr,
        None => SocketAddr::new(address::of_host()?, mds::control::DEFAULT_PORT),
    };
    let dir = found.as_ref().map_or_else(|| LocalMds::usual_dir(setup), |mds| mds.dir.clone());
    if found.is_none() {
        make_mds::check_first_mds(context, addr, &dir)?;
    }
    let password = password(setup, arguments)?;
    setup.steps.run(&member::create_text(&dir, addr), || {
        if found.is_some() {
            let control = dir.join(shards::control::FILE);
            std::fs::remove_file(&control).map_err(at(&control))?;
        }
        shards::host::create_public_dir(&setup.base_dir)?;
        let admission = make_mds::Admission::Closed { password, authority: None };
        make_mds::create_first_mds(context, addr, &dir, admission, arguments.encryption, false)
    })?;
    Ok((dir, None))
}

/// Only in a cluster that has never had a disk: a repeated command must not undo what the administrator has set.
fn set_replicas(setup: &Setup, asked: Option<(u8, u8)>) -> Outcome {
    let (normal, minimum) = asked.unwrap_or(USUAL_REPLICAS);
    let what = |normal: u8, minimum: u8| format!("set replicas={normal}:{minimum}, on different hosts");
    let stat = setup.context.link().and_then(|link| {
        Ok(if setup.steps.is_dry_run() { link.hasty() } else { link }.ask(ask::ListServices)?)
    });
    match stat {
        Ok(stat) if !stat.cs.is_empty() || stat.default_policy != mds::state::DEFAULT_POLICY.replicas() => {
            let policy = stat.default_policy;
            let found = format!("replicas={}:{}", policy.normal, policy.minimum);
            if asked.is_some_and(|asked| asked != (policy.normal, policy.minimum)) {
                let remedy = format!("run 'pstorage set-attr -R / replicas={normal}:{minimum}'");
                return Err(
                    Refusal::Differs { subject: "/".into(), found, option: "--replicas", remedy }.into()
                );
            }
            setup.steps.keep(&format!("set {found}"));
            Ok(())
        }
        Err(why) if !setup.steps.is_dry_run() => Err(why),
        _ => setup.steps.ensure(false, &what(normal, minimum), || {
            let (name, value) = ("replicas".into(), format!("{normal}:{minimum}"));
            Ok(setup.context.link()?.ask(ask::SetPolicy {
                file: wire::ROOT,
                name,
                value,
                recursive: true,
            })?)
        }),
    }
}
