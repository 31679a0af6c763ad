//! `key`: the keys of encryption at rest, which only hosts have. The cluster is asked which files use them.

mod copies;

use crate::tables::{self, human};
use crate::{Context, Outcome, confirm};
use admin::mds_link::MdsLink;
use clap::Subcommand;
use client::keys::{Keyring, Secrets};
use serde_json::json;
use shards::text::{at, hex};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use wire::FileId;
use wire::ask;
use wire::encryption::{KeyRecord, check_key_name};
use wire::mds_api::KeyUser;

/// `destroy` names so many files, and counts the others.
const MAX_PATHS: u32 = 200;

#[derive(Subcommand)]
pub enum Action {
    /// Creates a key in a file on this host. Copy that file to each host that opens the tenant's files, and keep a copy
    /// outside the cluster: nothing can replace it.
    ///
    /// Example: pstorage -c pcs1 key create tenant1
    Create { name: String },
    /// Lists the keys of this host and those that files use.
    ///
    /// Example: pstorage -c pcs1 key list
    List,
    /// Gives a key a new secret, and wraps the data keys of its files by that. No data is rewritten. If other hosts use the
    /// cluster, the first run only adds the secret: copy the key to them, and run it again.
    ///
    /// Example: pstorage -c pcs1 key rotate tenant1
    Rotate {
        name: String,
        /// This host has the new secret only until a reboot, but you have stored it where the key comes from.
        #[arg(long)]
        kept_elsewhere: bool,
    },
    /// Lists what a key protects, and then erases all its files on this host. With its last copy that data is lost for good.
    ///
    /// Example: pstorage -c pcs1 key destroy tenant1 --yes
    Destroy {
        name: String,
        /// Do not ask. Without it and without a terminal, the command only lists.
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

pub fn key(context: &Context, action: Action) -> Outcome {
    if let Action::Create { name } | Action::Rotate { name, .. } | Action::Destroy { name, .. } = &action {
        check_key_name(name)?;
    }
    let (keyring, mut link) = (context.keyring()?, context.link()?);
    link.resolve("/")?; // No key is made or destroyed for a cluster that does not answer.
    match action {
        Action::Create { name } => create(context, &mut link, &keyring, &name),
        Action::List => list(context, &mut link, &keyring),
        Action::Rotate { name, kept_elsewhere } => {
            rotate(context, &mut link, &keyring, &name, kept_elsewhere)
        }
        Action::Destroy { name, yes } => destroy(context, &mut link, &keyring, &name, yes),
    }
}

type Page = Vec<(KeyUser, KeyRecord)>;

/// Gives `take` all files and directories with a record, of which the first have their `paths`.
fn scan(
    link: &mut MdsLink,
    name: Option<&str>,
    mut paths: u32,
    mut take: impl FnMut(&mut MdsLink, Page) -> Outcome,
) -> Outcome {
    let mut next = Some(FileId(0));
    while let Some(after) = next {
        let page = link.ask(ask::ListKeyUsers { name: name.map(Into::into), after, paths })?;
        (next, paths) = (page.next, paths.saturating_sub(page.users.len() as u32));
        let decoded =
            page.users.into_iter().map(|user| KeyRecord::decode(&user.record).map(|record| (user, record)));
        take(link, decoded.collect::<Option<_>>().ok_or("the metadata server sent an invalid key record")?)?;
    }
    Ok(())
}

#[derive(Default, serde::Serialize)]
struct Usage {
    directories: u64,
    files: u64,
    size_bytes: u64,
    files_in_snapshots: u64,
    /// Records under an older secret of this host's key, and under none of its secrets.
    to_rotate: u64,
    locked: u64,
}

impl Usage {
    fn add(&mut self, user: &KeyUser, record: &KeyRecord, secrets: Option<&Secrets>) {
        match (record.salt.is_some(), user.is_in_snapshot) {
            (true, false) => {
                (self.files, self.size_bytes) = (self.files + 1, self.size_bytes + user.size_bytes)
            }
            (true, true) => self.files_in_snapshots += 1,
            (false, is_in_snapshot) => self.directories += u64::from(!is_in_snapshot),
        }
        match secrets.filter(|secrets| secrets.find(&record.fingerprint).is_some()) {
            Some(secrets) => {
                self.to_rotate += u64::from(secrets.newest().fingerprint() != record.fingerprint)
            }
            None => self.locked += 1,
        }
    }

    fn of(link: &mut MdsLink, name: &str, secrets: Option<&Secrets>) -> Outcome<Usage> {
        let mut usage = Usage::default();
        scan(link, Some(name), 0, |_, page| {
            Ok(page.iter().for_each(|(user, record)| usage.add(user, record, secrets)))
        })?;
        Ok(usage)
    }
}

fn create(context: &Context, link: &mut MdsLink, keyring: &Keyring, name: &str) -> Outcome {
    let _lock = context.lock()?;
    // The command for all names may not know this one.
    if let Some(source) = keyring.source_of(name)
        && (keyring.names()?.contains(name) || keyring.secrets(name).is_ok())
    {
        return Err(format!("the key '{name}' exists, in {source}"));
    }
    let path = keyring.file_of(name);
    if Usage::of(link, name, None)?.locked > 0 {
        return Err(format!(
            "the cluster has files or directories under a key named '{name}': copy that key to {}, or choose another name",
            path.display()
        ));
    }
    let secrets = Secrets::random();
    copies::store(&path, name, &secrets)?;
    context.tell(
        json!({ "name": name, "file": path, "fingerprint": hex(&secrets.newest().fingerprint()) }),
        &format!(
            "The key '{name}' is in {}. Copy it to each host that opens its files, and to a safe place outside the cluster.",
            path.display()
        ),
    )
}

fn list(context: &Context, link: &mut MdsLink, keyring: &Keyring) -> Outcome {
    let find = |name: &str| {
        let copies = copies::read(keyring, name);
        (copies::merged(&copies), copies, Usage::default())
    };
    let mut all: BTreeMap<String, _> =
        keyring.names()?.into_iter().map(|name| (name.clone(), find(&name))).collect();
    scan(link, None, 0, |_, page| {
        for (user, record) in page {
            let (secrets, _, usage) = all.entry(record.name.clone()).or_insert_with(|| find(&record.name));
            usage.add(&user, &record, secrets.as_ref());
        }
        Ok(())
    })?;
    let mut table =
        tables::table(&["NAME", "STATE", "SECRET", "DIRS", "FILES", "IN SNAPSHOTS", "SIZE", "SOURCE"]);
    let mut facts = Vec::new();
    for (name, (secrets, copies, usage)) in &all {
        let source = copies.first().map(|copy| copy.source.to_string());
        let state = match secrets {
            None if source.is_none() => "missing",
            None => "unreadable",
            Some(_) if usage.locked > 0 => "wrong",
            Some(_) if usage.to_rotate > 0 => "rotating",
            Some(_) => "ok",
        };
        let mut sources = Vec::new();
        for copy in copies {
            let is_current = secrets.as_ref().is_some_and(|secrets| copy.has(secrets.newest()));
            match &copy.secrets {
                Err(why) => shards::input::warn(&why.to_string()),
                Ok(_) if is_current => {}
                Ok(_) => shards::input::warn(&format!("{} lacks the newest secret of '{name}'", copy.source)),
            }
            sources.push(
                json!({ "source": copy.source.to_string(), "lasts": copy.lasts, "current": is_current }),
            );
        }
        let places = if copies.is_empty() { "-".into() } else { copies::listed(copies) };
        let fingerprint = secrets.as_ref().map(|secrets| hex(&secrets.newest().fingerprint()));
        let shown = fingerprint.as_ref().map_or("-", |all| &all[..8]);
        let counts =
            [usage.directories, usage.files, usage.files_in_snapshots].map(|count| count.to_string());
        let words = [name.clone(), state.into(), shown.into()].into_iter().chain(counts);
        table.add_row(words.chain([human(usage.size_bytes), places]).collect::<Vec<_>>());
        facts.push(json!({
            "name": name, "state": state, "source": source, "sources": sources, "fingerprint": fingerprint, "usage": usage,
        }));
    }
    let page = if all.is_empty() { "There are no keys.\n".into() } else { format!("{table}\n") };
    context.tell_page(json!({ "keys": facts }), &page)
}

/// A node that may not ask assumes so.
fn has_other_hosts(link: &mut MdsLink) -> bool {
    let own = shards::host::host_name();
    link.ask(ask::GetClusterStat).map_or(true, |stat| stat.clients.iter().any(|client| client.host != own))
}

/// Invariant: no record is wrapped by a secret that a reboot of this host would lose.
fn rotate(
    context: &Context,
    link: &mut MdsLink,
    keyring: &Keyring,
    name: &str,
    is_kept_elsewhere: bool,
) -> Outcome {
    let _lock = context.lock()?;
    let copies = copies::read(keyring, name);
    // A copy that can't be read may have secrets that no other has, so it must not be replaced.
    if let Some(why) = copies.iter().find_map(|copy| copy.secrets.as_ref().err()) {
        return Err(why.to_string());
    }
    let mut secrets = copies::merged(&copies).map_or_else(|| keyring.secrets(name), Ok)?;
    let newest_of_each = || copies.iter().flat_map(|copy| &copy.secrets).map(Secrets::newest);
    if !copies.iter().any(|copy| newest_of_each().all(|secret| copy.has(secret))) {
        return Err(format!(
            "it is unclear which secret of '{name}' is the newest: give one of {} the lines of all, the newest first",
            copies::listed(&copies)
        ));
    }
    let usage = Usage::of(link, name, Some(&secrets))?;
    if usage.locked > 0 {
        return Err(format!(
            "this host's key '{name}' opens not all that the cluster has under this name: copy the newest key to this host"
        ));
    }
    let facts = |secrets: &Secrets, rewrapped: u64, is_finished: bool| {
        let fingerprint = hex(&secrets.newest().fingerprint());
        json!({ "name": name, "fingerprint": fingerprint, "rewrapped": rewrapped, "finished": is_finished })
    };
    if usage.to_rotate == 0 {
        let Some(path) = copies.iter().filter(|copy| copy.lasts).find_map(|copy| copy.file()) else {
            return Err(format!(
                "the key '{name}' comes from {}: put a new secret ('openssl rand -hex 32') into its first line where it is \
                 kept, keep the others below it, and run this again when this host has it",
                copies::listed(&copies)
            ));
        };
        secrets = secrets.rotated();
        copies::update(&copies, name, &secrets)?;
        if has_other_hosts(link) && Usage::of(link, name, Some(&secrets))?.to_rotate > 0 {
            let sentence = format!(
                "{} has a new secret. Copy it to each host that has this key, and renew your copy outside the cluster. \
                 Then run 'key rotate {name}' again.",
                path.display()
            );
            return context.tell(facts(&secrets, 0, false), &sentence);
        }
    } else if is_kept_elsewhere || copies.iter().any(|copy| copy.lasts && copy.has(secrets.newest())) {
        copies::update(&copies, name, &secrets)?;
    } else {
        return Err(format!(
            "the new secret of '{name}' is only in {}, so nothing was changed: store it where this host gets the key from, \
             and add --kept-elsewhere",
            copies::listed(copies.iter().filter(|copy| copy.has(secrets.newest())))
        ));
    }
    let mut rewrapped = 0;
    // Files that were made or rolled back during a pass may have an old record.
    while let changed @ 1.. = rewrap_all(link, name, &secrets)? {
        rewrapped += changed;
    }
    let mut sentence = format!(
        "The key '{name}' is rotated: {rewrapped} files and directories have its new secret. Each host that opens them needs \
         the new key file. Renew your copy outside the cluster now: the old one opens neither them nor their next backups."
    );
    if usage.to_rotate > 0 {
        sentence.push_str(
            " This run has finished an earlier rotation, and added no secret: run it again for a new one.",
        );
    }
    context.tell(facts(&secrets, rewrapped, true), &sentence)
}

/// Returns how many records were under an older secret.
fn rewrap_all(link: &mut MdsLink, name: &str, secrets: &Secrets) -> Outcome<u64> {
    let (newest, mut count) = (secrets.newest().fingerprint(), 0);
    scan(link, Some(name), 0, |link, page| {
        let old = page.iter().filter(|(_, record)| record.fingerprint != newest);
        let new = old.map(|(user, record)| Ok((user.file, secrets.rewrap(record)?.encode())));
        let new: Vec<_> = new.collect::<Outcome<_>>()?;
        count += new.len() as u64;
        if new.is_empty() { Ok(()) } else { Ok(link.ask(ask::Rewrap { records: new })?) }
    })?;
    Ok(count)
}

fn destroy(context: &Context, link: &mut MdsLink, keyring: &Keyring, name: &str, yes: bool) -> Outcome {
    let copies = copies::read(keyring, name);
    if copies.is_empty() {
        return Err(format!("this host has no key '{name}'"));
    }
    let secrets = copies::merged(&copies);
    let mut usage = Usage::default();
    let mut paths = Vec::new();
    scan(link, Some(name), MAX_PATHS, |_, page| {
        for (user, record) in page {
            usage.add(&user, &record, secrets.as_ref());
            paths.extend(Some(user.path).filter(|path| !path.is_empty() && record.salt.is_some()));
        }
        Ok(())
    })?;
    let Usage { files, files_in_snapshots, size_bytes, .. } = usage;
    context.say(&format!(
        "Without the key '{name}', {files} files of {} and {files_in_snapshots} files in snapshots become unreadable, and so \
         do their copies in backups, streams and mirrors.",
        human(size_bytes)
    ));
    paths.iter().for_each(|path| context.say(&format!("  {path}")));
    if let more @ 1.. = files + files_in_snapshots - paths.len() as u64 {
        context.say(&format!("  and {more} more"));
    }
    let facts = |is_destroyed: bool| json!({ "name": name, "usage": usage, "paths": paths, "destroyed": is_destroyed });
    if copies.iter().all(|copy| copy.file().is_none()) {
        return Err(format!("the key '{name}' comes from {}: destroy it there", copies::listed(&copies)));
    }
    if !yes && !std::io::stdin().is_terminal() {
        return context.tell(facts(false), "Nothing was changed: add --yes to destroy the key.");
    }
    confirm(yes, &format!("Destroy the key '{name}' on this host?"))?;
    let _lock = context.lock()?;
    let mut left = Vec::new();
    for copy in &copies {
        match copy.file().map(|path| copies::erase(path).map_err(at(path))) {
            Some(Ok(())) if copy.lasts => context.say(&format!("Removed {}", copy.source)),
            Some(Ok(())) => context
                .say(&format!("Removed {}, which was lent: destroy it where it comes from", copy.source)),
            Some(Err(why)) => left.push(why),
            None => left.push(copy.source.to_string()),
        }
    }
    if !left.is_empty() {
        return Err(format!(
            "this host still gets the key '{name}' from {}: destroy it there",
            left.join(", and from ")
        ));
    }
    let sentence = format!(
        "The key '{name}' is erased from this host. Destroy its copies on other hosts too. Files that are open stay readable \
         until they are closed."
    );
    context.tell(facts(true), &sentence)
}
