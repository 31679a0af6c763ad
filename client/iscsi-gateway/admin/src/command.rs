//! The subcommands of `pstorage-iscsi`. Records of targets are in the cluster, so any host can change them. Only the
//! daemon of a host knows what the host serves at the moment.

mod arguments;

pub use arguments::*;

use crate::control::{self, Reply, Request};
use crate::gateway::GatewayState;
use crate::record::{
    AccountRecord, Admission, Lun, MAX_LUNS, Target, Way, check_iqn, check_secret, check_user,
};
use crate::store::Store;
use crate::{Error, Result};
use comfy_table::{Table, presets};
use serde_json::{Value, json};
use shards::input::{Password, ask_secret};
use shards::output::{one_line, printable};
use shards::plural;
use shards::text::Civil;
use std::net::SocketAddr;
use std::path::PathBuf;
use wire::license::size_text;

/// What every subcommand needs.
pub struct Context {
    pub socket: PathBuf,
    pub iqn_prefix: String,
    pub json: bool,
}

impl Context {
    fn iqn(&self, of: &OfTarget) -> Result<String> {
        self.full_name(&of.target)
    }

    fn full_name(&self, name: &str) -> Result<String> {
        let name = &name.to_ascii_lowercase();
        let is_whole = ["iqn.", "eui.", "naa."].iter().any(|kind| name.starts_with(kind));
        let iqn = if is_whole { name.to_string() } else { format!("{}:{name}", self.iqn_prefix) };
        check_iqn(&iqn).map(|()| iqn)
    }

    fn ask(&self, request: &Request) -> Result<Reply> {
        control::ask(&self.socket, request)
    }

    fn gateway(&self) -> Result<GatewayState> {
        match self.ask(&Request::State)? {
            Reply::State(state) => Ok(state),
            other => Error::refused(format!("unexpected reply from the gateway: {other:?}")),
        }
    }

    /// Name of this host, as its gateway uses it.
    fn host(&self) -> String {
        self.gateway().map_or_else(|_| shards::host::host_name(), |state| state.host)
    }

    /// Tells the gateway here, if there is one, that a record was changed.
    fn refresh(&self, iqn: &str) {
        let _ = self.ask(&Request::Refresh { iqn: iqn.into() }); // There may be no gateway here.
    }

    /// Prints JSON for programs, or text for people.
    fn say(&self, value: Value, text: impl FnOnce() -> String) {
        match self.json {
            true => println!("{}", printable(&format!("{value:#}"))),
            false => println!("{}", printable(&text())),
        }
    }

    /// Ends a subcommand that is silent for people.
    fn done(&self, value: Value) -> Result {
        if self.json {
            self.say(value, String::new);
        }
        Ok(())
    }
}

/// For subcommands that need no cluster.
pub fn run_alone(context: &Context, command: &Command) -> Option<Result> {
    match command {
        Command::State => Some(state(context)),
        _ => None,
    }
}

pub fn run(context: &Context, store: &Store, command: Command) -> Result {
    match command {
        Command::Create { name, portals, lun } => create(context, store, &name, portals, lun),
        Command::List { target } => list(context, store, target.as_deref()),
        Command::Start { of, open, force } => start(context, store, &context.iqn(&of)?, open, force),
        Command::Stop(of) => stop(context, store, &context.iqn(&of)?),
        Command::Register { of, portals, force } => {
            register(context, store, &context.iqn(&of)?, portals, force)
        }
        Command::Unregister { of, host, force } => {
            let host = host.unwrap_or_else(|| context.host());
            unregister(context, store, &context.iqn(&of)?, &host, force)
        }
        Command::Delete { of, deletion } => delete(context, store, &context.iqn(&of)?, &deletion),
        Command::Set(changes) => set(context, store, changes),
        Command::LunAdd { of, lun, new } => add_lun(context, store, &context.iqn(&of)?, lun, new),
        Command::LunGrow { of, lun, size } => {
            let iqn = context.iqn(&of)?;
            grow(context, store, &iqn, lun, size)?;
            context.done(json!({"iqn": iqn, "lun": lun, "size_bytes": size}))
        }
        Command::LunSet { of, lun, serial } => set_serial(context, store, &context.iqn(&of)?, lun, serial),
        Command::LunList(of) => {
            let target = store.target(&context.iqn(&of)?)?;
            let luns =
                target.luns.iter().map(|lun| lun_json(store, &target, lun)).collect::<Result<Vec<_>>>()?;
            context.say(json!(luns), || lun_table(&luns));
            Ok(())
        }
        Command::LunDel { of, lun, deletion } => {
            delete_lun(context, store, &context.iqn(&of)?, lun, &deletion)
        }
        Command::SnapshotCreate(snapshot) => create_snapshot(context, store, &snapshot),
        Command::SnapshotList(of) => list_snapshots(context, store, &context.iqn(&of)?),
        Command::SnapshotSwitch(SnapshotChange { snapshot, yes }) => {
            let iqn = context.iqn(&snapshot.of)?;
            store.target(&iqn)?.check_stopped()?;
            known_snapshot(store, &iqn, &snapshot)?;
            let OfSnapshot { lun, name, .. } = &snapshot;
            let question = format!("Roll LUN {lun} of {iqn} back to '{name}'? All changes since are lost.");
            confirm(yes, &question, "nothing was changed")?;
            // The lock keeps others from starting the target meanwhile.
            let locked = store.lock(&iqn)?;
            locked.target.check_stopped()?;
            known_snapshot(store, &iqn, &snapshot)?;
            store.restore_snapshot(&iqn, snapshot.lun, &snapshot.name)?;
            context.done(json!({"iqn": iqn, "lun": snapshot.lun, "name": snapshot.name}))
        }
        Command::SnapshotDelete(SnapshotChange { snapshot, yes }) => {
            let iqn = context.iqn(&snapshot.of)?;
            known_snapshot(store, &iqn, &snapshot)?;
            let OfSnapshot { lun, name, .. } = &snapshot;
            confirm(
                yes,
                &format!("Delete the snapshot '{name}' of LUN {lun} of {iqn}?"),
                "nothing was deleted",
            )?;
            store.delete_snapshot(&iqn, snapshot.lun, &snapshot.name)?;
            context.done(json!({"iqn": iqn, "lun": snapshot.lun, "name": snapshot.name}))
        }
        Command::AccountCreate { user, secret } => {
            check_user(&user)?;
            if store.account(&user).is_ok() {
                return Error::refused(format!(
                    "account '{user}' already exists: 'account-set' changes its secret"
                ));
            }
            store.set_account(&AccountRecord { secret: read_secret(&secret)?, user: user.clone() })?;
            context.done(json!({ "user": user }))
        }
        Command::AccountSet { user, secret } => {
            store.account(&user)?;
            store.set_account(&AccountRecord { secret: read_secret(&secret)?, user: user.clone() })?;
            context.done(json!({ "user": user }))
        }
        Command::AccountList => {
            let users = store.accounts()?;
            context
                .say(json!(users), || users.iter().map(|user| one_line(user)).collect::<Vec<_>>().join("\n"));
            Ok(())
        }
        Command::AccountDelete { user } => delete_account(context, store, user),
        Command::State => state(context),
    }
}

fn known_snapshot(store: &Store, iqn: &str, OfSnapshot { lun, name, .. }: &OfSnapshot) -> Result {
    match store.snapshots(iqn)?.iter().any(|s| s.lun == *lun && s.name == *name) {
        true => Ok(()),
        false => Error::refused(format!(
            "LUN {lun} of {iqn} has no snapshot '{name}': 'snapshot-list' lists the snapshots"
        )),
    }
}

/// Replaces a list if a new one is given, or empties it.
fn replace(list: &mut Vec<String>, new: Vec<String>, empties: bool) {
    if !new.is_empty() || empties {
        *list = new;
    }
}

fn read_secret(how: &Secret) -> Result<String> {
    let secret = if how.secret_stdin {
        let read =
            Password::from_stream("standard input", std::io::stdin().lock()).map_err(Error::Refused)?;
        read.map_or(Ok(String::new()), |secret| secret.to_set()).map_err(Error::Refused)?
    } else {
        ask_secret("Secret (at least 12 characters): ").map_err(|error| {
            Error::Refused(format!(
                "no terminal to ask for the secret ({error}): give it with --secret-stdin"
            ))
        })?
    };
    check_secret(&secret).map(|()| secret)
}

fn check_size(new: &NewLun) -> Result<u64> {
    if new.size >= 1 << 20 && new.size % u64::from(new.block_size) == 0 {
        return Ok(new.size);
    }
    Error::refused(format!("--size: a LUN has at least 1 MB, and whole blocks of {} bytes", new.block_size))
}

fn new_lun(store: &Store, iqn: &str, lun: u16, new: NewLun) -> Result<Lun> {
    let is_chosen = new.serial.is_some();
    let lun = Lun {
        lun,
        block_bytes: new.block_size,
        vendor: new.vendor,
        product: new.product,
        serial: new.serial.unwrap_or_else(shards::host::random_hex::<12>),
        read_only: false,
    };
    if is_chosen {
        store.targets()?.iter().try_for_each(|target| target.check_serial(iqn, &lun))?;
    }
    Ok(lun)
}

fn create(context: &Context, store: &Store, name: &str, portals: Vec<SocketAddr>, lun: NewLun) -> Result {
    let iqn = context.full_name(name)?;
    let size_bytes = check_size(&lun)?;
    let mut target = Target { luns: vec![new_lun(store, &iqn, 0, lun)?], ..Target::new(&iqn) };
    target.add_way(&context.host(), portals);
    store.create(&target)?;
    if let Err(error) = store.create_lun(&iqn, 0, size_bytes) {
        let _ = store.delete(&iqn); // Leave no incomplete target behind.
        return Err(error);
    }
    context.say(json!({ "iqn": iqn }), || iqn.clone());
    Ok(())
}

/// Refuses if the host serves the target, or if the target is not registered there.
fn check_stopped_on(target: &Target, host: &str, is_dead: bool) -> Result {
    let iqn = &target.iqn;
    match target.way(host) {
        None => Error::refused(format!(
            "{iqn} is not registered on host {host}: 'pstorage-iscsi list' shows where it is"
        )),
        Some(way) if way.started && !is_dead => Error::refused(format!(
            "{iqn} is started on host {host}: run 'pstorage-iscsi stop -t {iqn}' there first; if that host is \
             permanently lost, \
             'pstorage-iscsi unregister -f --host {host} -t {iqn}' removes it"
        )),
        Some(_) => Ok(()),
    }
}

/// Refuses LUNs that initiators could not tell from each other, or from those of a started target.
fn check_serials(store: &Store, target: &Target) -> Result {
    let iqn = &target.iqn;
    // A damaged record must not keep other targets from starting.
    let readable = store.iqns()?.into_iter().filter_map(|iqn| store.target(&iqn).ok());
    for other in readable.filter(|other| other.is_started() || other.iqn == *iqn) {
        for lun in &target.luns {
            other.check_serial(iqn, lun).map_err(|error| {
                let command = format!("pstorage-iscsi lun-set -t {iqn} -l {} --serial NEW", lun.lun);
                Error::Refused(format!("{error}; run '{command}'"))
            })?;
        }
    }
    Ok(())
}

fn set_serial(context: &Context, store: &Store, iqn: &str, lun: u16, serial: String) -> Result {
    let mut locked = store.lock(iqn)?;
    locked.target.check_stopped()?;
    let changed = Lun { serial, ..locked.target.lun(lun)?.clone() };
    store.targets()?.iter().try_for_each(|target| target.check_serial(iqn, &changed))?;
    locked.target.luns.iter_mut().filter(|old| old.lun == lun).for_each(|old| old.clone_from(&changed));
    locked.save()?;
    context.done(json!({"iqn": iqn, "lun": lun, "serial": changed.serial}))
}

fn start(context: &Context, store: &Store, iqn: &str, open: bool, force: bool) -> Result {
    let target = store.target(iqn)?;
    // A further path to a target that runs does no new harm.
    if !target.is_started() {
        check_serials(store, &target)?;
    }
    if open {
        let mut locked = store.lock(iqn)?;
        locked.target.open()?;
        locked.save()?;
    }
    if force {
        store.take_waiting(iqn)?;
    }
    if let Err(error) = context.ask(&Request::Start { iqn: iqn.into() }) {
        // A later start without --open must not admit everybody.
        if open
            && let Ok(mut locked) = store.lock(iqn)
            && !locked.target.is_started()
        {
            locked.target.admission = target.admission;
            let _ = locked.save(); // The first error is the one to report.
        }
        return Err(error);
    }
    if target.users.is_empty() && !target.initiators.is_empty() && !context.json {
        eprintln!(
            "pstorage-iscsi: any host of the network can claim an initiator's name: 'set -u USER' demands a secret"
        );
    }
    context.say(json!({"iqn": iqn, "status": "started"}), || format!("{iqn} is started on this host."));
    Ok(())
}

fn stop(context: &Context, store: &Store, iqn: &str) -> Result {
    check_stopped_on(&store.target(iqn)?, &context.host(), true)?;
    context.ask(&Request::Stop { iqn: iqn.into() })?;
    context.say(json!({"iqn": iqn, "status": "stopped"}), || format!("{iqn} is stopped on this host."));
    Ok(())
}

fn register(context: &Context, store: &Store, iqn: &str, portals: Vec<SocketAddr>, force: bool) -> Result {
    let host = context.host();
    let mut locked = store.lock(iqn)?;
    let target = &mut locked.target;
    if force {
        let others: Vec<String> =
            target.ways.iter().map(|way| way.host.clone()).filter(|h| *h != host).collect();
        others.iter().for_each(|other| target.remove_way(other));
    }
    let known = target.way(&host);
    if known.is_none_or(|way| !portals.is_empty() && way.portals != portals) {
        if known.is_some() {
            check_stopped_on(target, &host, false)?;
        }
        let portals = match (portals.is_empty(), target.ways.is_empty()) {
            (false, _) => portals,
            (true, true) => target.portals.clone(),
            (true, false) => {
                return Error::refused(format!(
                    "{iqn} is registered on other hosts too: specify this host's address for initiators with -a IP"
                ));
            }
        };
        target.add_way(&host, portals);
    }
    let target = locked.save()?;
    // The initiators of our own gateway keep their disk.
    if force && store.owner(iqn)?.is_none_or(|owner| owner.host != host) {
        // Only after saving: otherwise the gateway that had the files would take them again.
        store.keeping_contents(&target, || store.revoke(&target))?;
    }
    context.refresh(iqn);
    context.say(json!({"iqn": iqn, "host": host}), || {
        format!("{iqn} is registered on host {}.", one_line(&host))
    });
    Ok(())
}

fn unregister(context: &Context, store: &Store, iqn: &str, host: &str, force: bool) -> Result {
    let mut locked = store.lock(iqn)?;
    check_stopped_on(&locked.target, host, force)?;
    locked.target.remove_way(host);
    locked.save()?;
    context.refresh(iqn);
    context.done(json!({"iqn": iqn, "host": host}))
}

fn delete(context: &Context, store: &Store, iqn: &str, deletion: &Deletion) -> Result {
    let target = store.target(iqn)?;
    target.check_stopped()?;
    let what = format!("target {iqn} with {} and all data", plural(target.luns.len(), "LUN"));
    let is_agreed = deletion.is_agreed(&what, context.json)?;
    if is_agreed {
        // Check again: somebody may have started it meanwhile.
        let locked = store.lock(iqn)?;
        locked.target.check_stopped()?;
        store.delete(iqn)?;
    }
    context.done(json!({"iqn": iqn, "dry_run": !is_agreed}))
}

/// Refuses accounts with which both initiators log in and a target proves itself. Whoever may log in to that target
/// could have it answer the challenge of another one, and log in there too.
fn check_roles(accounts: &[String], changed: &Target, stored: &[Target]) -> Result {
    let all: Vec<&Target> = stored.iter().filter(|t| t.iqn != changed.iqn).chain([changed]).collect();
    let logs_in = |user: &String| all.iter().any(|t| t.users.contains(user));
    let proves = |user: &String| all.iter().any(|t| t.mutual_user.as_ref() == Some(user));
    match accounts.iter().find(|user| logs_in(user) && proves(user)) {
        None => Ok(()),
        Some(user) => Error::refused(format!(
            "account '{user}' can't be both for initiators (-u) and for a target (--mutual-user), as others could log \
             in with the target's proofs: create another one with 'pstorage-iscsi account-create'"
        )),
    }
}

fn set(context: &Context, store: &Store, changes: Changes) -> Result {
    let Changes {
        of,
        users,
        no_users,
        mutual_user,
        no_mutual_user,
        initiators,
        any_initiator,
        open,
        low_room,
        portals,
    } = changes;
    let iqn = context.iqn(&of)?;
    let accounts: Vec<String> = users.iter().chain(&mutual_user).cloned().collect();
    accounts.iter().try_for_each(|user| store.account(user).map(drop))?;
    let initiators: Vec<String> = initiators.iter().map(|name| name.to_ascii_lowercase()).collect();
    initiators.iter().try_for_each(|name| check_iqn(name))?;
    let mut locked = store.lock(&iqn)?;
    let target = &mut locked.target;
    if !portals.is_empty() {
        let host = context.host();
        check_stopped_on(target, &host, false)?;
        target.add_way(&host, portals);
    }
    target.low_room_percent = low_room.unwrap_or(target.low_room_percent);
    replace(&mut target.users, users, no_users);
    replace(&mut target.initiators, initiators, any_initiator);
    if open {
        target.open()?;
    } else if target.has_list() {
        // So that the target is not open again when the list is emptied.
        target.admission = Admission::Listed;
    } else if target.is_started() {
        target.check_admits_somebody()?;
    }
    if mutual_user.is_some() || no_mutual_user {
        target.mutual_user = mutual_user;
    }
    if !accounts.is_empty() {
        check_roles(&accounts, target, &store.targets()?)?;
    }
    locked.save()?;
    context.refresh(&iqn);
    context.done(json!({ "iqn": iqn }))
}

fn add_lun(context: &Context, store: &Store, iqn: &str, lun: Option<u16>, new: NewLun) -> Result {
    let mut locked = store.lock(iqn)?;
    let target = &mut locked.target;
    target.check_stopped()?;
    let is_free = |n: &u16| *n < MAX_LUNS && target.luns.iter().all(|l| l.lun != *n);
    let number = match lun {
        Some(lun) => Some(lun).filter(is_free),
        None => (0..MAX_LUNS).find(is_free),
    };
    let Some(number) = number else {
        let taken = lun.filter(|lun| *lun < MAX_LUNS).map_or_else(String::new, |lun| {
            format!("{iqn} already has a LUN {lun}: 'lun-list' lists the LUNs. ")
        });
        return Error::refused(format!("{taken}LUN numbers go from 0 to {}, each used once", MAX_LUNS - 1));
    };
    let size_bytes = check_size(&new)?;
    let new = new_lun(store, iqn, number, new)?;
    // An interrupted command may have left a file that is in no record.
    store.delete_lun(iqn, number)?;
    store.create_lun(iqn, number, size_bytes)?;
    target.luns.push(new);
    target.luns.sort_by_key(|l| l.lun);
    locked.save()?;
    context.say(json!({"iqn": iqn, "lun": number}), || format!("LUN {number}"));
    Ok(())
}

fn grow(context: &Context, store: &Store, iqn: &str, lun: u16, size_bytes: u64) -> Result {
    let target = store.target(iqn)?;
    let block_bytes = u64::from(target.lun(lun)?.block_bytes);
    let now_bytes = store.lun_size_bytes(iqn, lun)?;
    if size_bytes <= now_bytes || size_bytes % block_bytes != 0 {
        return Error::refused(format!(
            "LUN {lun} of {iqn} has {}: it can only grow, by whole blocks",
            size_text(now_bytes)
        ));
    }
    match context.ask(&Request::Grow { iqn: iqn.into(), lun, size_bytes }) {
        Ok(Reply::Done) => Ok(()),
        Err(error) if target.way(&context.host()).is_some_and(|way| way.started) => Err(error),
        Ok(_) | Err(_) if target.check_stopped().is_ok() => {
            store.keeping_contents(&target, || store.grow_lun(iqn, lun, size_bytes))
        }
        Ok(_) | Err(_) => {
            let owner = store.owner(iqn)?.map_or_else(|| "?".into(), |owner| owner.host);
            Error::refused(format!("host {owner} owns {iqn}: run this command there"))
        }
    }
}

fn delete_lun(context: &Context, store: &Store, iqn: &str, lun: u16, deletion: &Deletion) -> Result {
    let target = store.target(iqn)?;
    target.check_stopped()?;
    target.lun(lun)?;
    let size = size_text(store.lun_size_bytes(iqn, lun)?);
    if !deletion.is_agreed(&format!("LUN {lun} ({size}) of {iqn} and its data"), context.json)? {
        return context.done(json!({"iqn": iqn, "lun": lun, "dry_run": true}));
    }
    // Check again: somebody may have changed it meanwhile.
    let mut locked = store.lock(iqn)?;
    locked.target.check_stopped()?;
    locked.target.lun(lun)?;
    locked.target.luns.retain(|l| l.lun != lun);
    locked.write()?;
    store.delete_lun(iqn, lun)?; // Still locked, or a new LUN could get the number.
    context.done(json!({"iqn": iqn, "lun": lun, "dry_run": false}))
}

fn create_snapshot(context: &Context, store: &Store, snapshot: &OfSnapshot) -> Result {
    let (iqn, lun, name) = (context.iqn(&snapshot.of)?, snapshot.lun, &snapshot.name);
    let target = store.target(&iqn)?;
    target.lun(lun)?;
    if store.snapshots(&iqn)?.iter().any(|s| s.lun == lun && s.name == *name) {
        return Error::refused(format!("LUN {lun} of {iqn} already has a snapshot '{name}'"));
    }
    store.snapshot_keeping_note(&target, lun, name)?;
    context.done(json!({"iqn": iqn, "lun": lun, "name": name}))
}

fn delete_account(context: &Context, store: &Store, user: String) -> Result {
    store.account(&user)?;
    let uses = |t: &Target| t.users.contains(&user) || t.mutual_user.as_ref() == Some(&user);
    match store.targets()?.iter().find(|target| uses(target)) {
        Some(target) => Error::refused(format!(
            "{} uses account '{user}': change that with 'pstorage-iscsi set' first",
            target.iqn
        )),
        None => store.delete_account(&user).and_then(|()| context.done(json!({ "user": user }))),
    }
}

// Output.

fn table(heads: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(heads);
    table
}

fn list(context: &Context, store: &Store, target: Option<&str>) -> Result {
    let targets = match target {
        Some(name) => vec![store.target(&context.full_name(name)?)?],
        None => store.targets()?,
    };
    // A row for each host.
    let mut rows = Vec::new();
    for target in &targets {
        let owner = store.owner(&target.iqn)?.map(|owner| owner.host);
        let unserved = store.unserved_hosts(target)?;
        let row = |host: Option<&Way>| {
            let status = match host {
                None => "unregistered",
                Some(way) if way.started && unserved.contains(&way.host) => "unserved",
                Some(way) if way.started => "started",
                Some(_) => "stopped",
            };
            let is_owner = host.is_some_and(|way| status == "started" && Some(&way.host) == owner.as_ref());
            (host.cloned(), status, is_owner)
        };
        let hosts: Vec<_> = match target.ways.is_empty() {
            true => vec![row(None)],
            false => target.ways.iter().map(|way| row(Some(way))).collect(),
        };
        rows.push((target, hosts));
    }
    let all: Vec<Value> = rows
        .iter()
        .map(|(target, hosts)| {
            let mut value = json!(target);
            let is_anywhere = |wanted: &&str| hosts.iter().any(|(_, status, _)| status == wanted);
            value["status"] =
                json!(["started", "unserved"].into_iter().find(is_anywhere).unwrap_or(hosts[0].1));
            let owner = hosts.iter().find(|(_, _, is_owner)| *is_owner).and_then(|(way, ..)| way.as_ref());
            value["owner"] = json!(owner.map(|way| &way.host));
            value
        })
        .collect();
    context.say(json!(all), || {
        if targets.is_empty() {
            return "There are no targets: 'pstorage-iscsi create' creates one.".into();
        }
        let mut table = table(&["IQN", "STATUS", "LUNs", "HOST", "OWNER", "PORTAL(s)"]);
        for (target, hosts) in &rows {
            for (way, status, is_owner) in hosts {
                let portals = way.as_ref().map_or(&target.portals, |way| &way.portals);
                let portals: Vec<String> = portals.iter().map(SocketAddr::to_string).collect();
                table.add_row([
                    target.iqn.clone(),
                    status.to_string(),
                    target.luns.len().to_string(),
                    way.as_ref().map_or_else(|| "-".into(), |way| one_line(&way.host).into()),
                    if *is_owner { "yes" } else { "-" }.into(),
                    portals.join(","),
                ]);
            }
        }
        table.to_string()
    });
    Ok(())
}

fn lun_json(store: &Store, target: &Target, lun: &Lun) -> Result<Value> {
    let mut value = json!(lun);
    value["size_bytes"] = json!(store.lun_size_bytes(&target.iqn, lun.lun)?);
    value["path"] = json!(store.lun_path(&target.iqn, lun.lun));
    Ok(value)
}

fn lun_table(luns: &[Value]) -> String {
    let mut rows = table(&["LUN", "SIZE", "BLOCK", "VENDOR", "PRODUCT", "SERIAL", "FILE"]);
    for lun in luns {
        let word = |key: &str| one_line(lun[key].as_str().unwrap_or("-")).into_owned();
        rows.add_row([
            lun["lun"].to_string(),
            size_text(lun["size_bytes"].as_u64().unwrap_or(0)),
            lun["block_bytes"].to_string(),
            word("vendor"),
            word("product"),
            word("serial"),
            word("path"),
        ]);
    }
    rows.to_string()
}

fn list_snapshots(context: &Context, store: &Store, iqn: &str) -> Result {
    let snapshots = store.snapshots(iqn)?;
    context.say(json!(snapshots), || {
        let mut rows = table(&["LUN", "SNAPSHOT", "MADE", "SIZE"]);
        for s in &snapshots {
            let t = Civil::from_unix_s(s.made_at.max(0) as u64);
            let made_at = format!(
                "{:04}-{:02}-{:02} {:02}:{:02}:{:02} UTC",
                t.year, t.month, t.day, t.hour, t.minute, t.second
            );
            rows.add_row([s.lun.to_string(), one_line(&s.name).into(), made_at, size_text(s.size_bytes)]);
        }
        rows.to_string()
    });
    Ok(())
}

fn state(context: &Context) -> Result {
    let state = context.gateway()?;
    context.say(json!(state), || {
        if state.targets.is_empty() {
            return format!("The gateway of host {} serves no target.", one_line(&state.host));
        }
        let mut rows = table(&[
            "IQN",
            "OWNER",
            "INITIATOR",
            "ADDRESS",
            "USER",
            "SINCE(s)",
            "READS",
            "WRITES",
            "READ",
            "WRITTEN",
        ]);
        for t in &state.targets {
            let sums = [
                t.reads.to_string(),
                t.writes.to_string(),
                size_text(t.read_bytes),
                size_text(t.write_bytes),
            ];
            let owner = one_line(t.owner.as_deref().unwrap_or("-")).into_owned();
            let passed_on = match t.passed_on {
                0 => "-".into(),
                count => format!("{count} forwarded"),
            };
            let row = [t.iqn.clone(), owner, passed_on, "-".into(), "-".into(), "-".into()];
            rows.add_row(row.into_iter().chain(sums));
            for s in &t.sessions {
                let user = one_line(s.user.as_deref().unwrap_or("-"));
                rows.add_row([
                    "",
                    "",
                    &one_line(&s.initiator),
                    &s.address.to_string(),
                    &user,
                    &s.seconds.to_string(),
                    "",
                    "",
                    "",
                    "",
                ]);
            }
        }
        rows.to_string()
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_or_whole() {
        let context =
            Context { socket: "/nonexistent".into(), iqn_prefix: "iqn.2026-11.x".into(), json: false };
        assert_eq!(context.full_name("vm1").unwrap(), "iqn.2026-11.x:vm1");
        assert_eq!(context.full_name("iqn.2020-01.y:z").unwrap(), "iqn.2020-01.y:z");
        assert!(context.full_name("VM 1").is_err());
        assert!(context.gateway().unwrap_err().to_string().contains("pstorage-iscsid"));
        assert!(words("", 8).is_err() && words("123456789", 8).is_err() && block_bytes("1024").is_err());
    }

    #[test]
    fn an_account_has_one_role() {
        let target = |iqn: &str, user: &str, mutual_user: &str| Target {
            users: vec![user.into()],
            mutual_user: Some(mutual_user.into()),
            ..Target::new(iqn)
        };
        let stored = [target("iqn.a", "alice", "ours"), target("iqn.b", "bob", "ours")];
        let check = |user: &str, mutual_user: &str| {
            check_roles(&[user.into(), mutual_user.into()], &target("iqn.a", user, mutual_user), &stored)
        };
        assert!(check("alice", "ours").is_ok() && check("carol", "alice").is_ok());
        for (user, mutual_user) in [("alice", "bob"), ("ours", "carol"), ("carol", "carol")] {
            assert!(check(user, mutual_user).is_err(), "{user} {mutual_user}");
        }
    }
}
