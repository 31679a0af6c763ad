//! The part of `recover-mds` and `restore-metadata` that reads the metadata archive: from the running chunk servers, or
//! from the directory of one.

use super::auth::ask_password;
use crate::{Context, Outcome};
use engine::archive::{HEADS_BYTES, file_name, newest_head};
use mds::archive::{ArchiveError, FetchConfig, Fetched, Fetcher, Keyring, Replay, is_newer};
use mds::recovery::MetadataCopy;
use serde_json::{Value, json};
use shards::ring::{self, RingConfig};
use shards::text::{at, none_if_missing};
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use wire::CsId;
use wire::archive::{GenerationHead, MAX_TRANSFER_BYTES, SLOTS};
use wire::auth::Credentials;
use wire::rights::Roles;

/// More servers are counted, not named.
const MAX_NAMED: usize = 8;
const WITHOUT_KEY: &str = "Run this on a host with the role admin or mds. If there is none, name the directory of a \
                           chunk server in place of --from-chunk-servers, and enter the password";
const DO_WITHOUT: &str = "With a backup, --no-archive does without the archive";

#[derive(clap::Args)]
pub struct ArchiveOptions {
    /// Do not ask the chunk servers for later changes.
    #[arg(long, conflicts_with = "before_recovery")]
    no_archive: bool,
    /// Repeat an unfinished recovery: use the archive from before it, and drop what was changed since.
    #[arg(long)]
    before_recovery: bool,
    /// Read the cluster's password from a file. It is needed only if this host's key does not open the archive.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// The newest metadata, and what there is to say about the archive.
pub struct RolledForward {
    pub copy: MetadataCopy,
    pub has_advanced: bool,
    pub notes: Vec<String>,
    pub facts: Value,
}

pub struct ArchiveReader<'a> {
    cluster: &'a str,
    options: &'a ArchiveOptions,
    keyring: Keyring,
}

impl<'a> ArchiveReader<'a> {
    pub fn new(context: &'a Context, options: &'a ArchiveOptions) -> Outcome<ArchiveReader<'a>> {
        let cluster = context.cluster()?;
        // A host that has lost its key can still restore a backup.
        let credentials = Credentials::load(&context.etc, cluster).unwrap_or_default();
        Ok(ArchiveReader { cluster, options, keyring: Keyring::new(credentials) })
    }

    /// False if the password was asked for already.
    fn ask_for_password(&mut self) -> Outcome<bool> {
        if !self.keyring.passwords.is_empty() {
            return Ok(false);
        }
        let password = ask_password(
            "Please enter password for cluster: ",
            self.options.password_file.as_deref(),
        )
        .map_err(|why| {
            format!(
                "this host's key does not open the archive, so the password is needed: {why}. {DO_WITHOUT}"
            )
        })?;
        self.keyring.passwords = admin::accents::with_both_forms(password.readings());
        Ok(true)
    }

    /// The newest generation in the directory of a chunk server, which may be running.
    pub fn read_directory(&mut self, dir: &Path) -> Outcome<MetadataCopy> {
        let mut generations = Vec::new();
        for slot in 0..SLOTS {
            let (path, mut heads) = (dir.join("shard-000").join(file_name(slot)), Vec::new());
            let Some(mut file) = none_if_missing(File::open(&path)).map_err(at(&path))? else { continue };
            file.by_ref().take(HEADS_BYTES as u64).read_to_end(&mut heads).map_err(at(&path))?;
            generations.extend(newest_head(&heads).map(|(_, head)| (head, path)));
        }
        generations.sort_by(|(a, _), (b, _)| b.compare_age(a));
        if let Some(latest) = generations.first().map(|(head, _)| head.history) {
            generations.retain(|(head, _)| !self.options.before_recovery || head.history != latest);
        }
        let mut copy = None;
        let mut failure =
            "it holds no archive of the metadata: try another chunk server's directory".to_string();
        for (head, path) in &generations {
            while is_newer(head, copy.as_ref()) {
                let mut replay = Replay::new(*head, &self.keyring, copy.as_ref());
                let outcome = replay_file(path, head, &mut replay);
                copy = replay.into_copy(copy).0;
                match outcome {
                    Err(ArchiveError::Locked) if self.ask_for_password()? => continue,
                    Err(why) => failure = format!("{}: {why}", path.display()),
                    Ok(()) => {}
                }
                break;
            }
        }
        copy.ok_or(failure)
    }

    /// Listens at `addr`, which the chunk servers must be calling, and returns the newest of `base` and the archive.
    pub fn roll_forward(&mut self, base: Option<MetadataCopy>, addr: SocketAddr) -> Outcome<RolledForward> {
        if self.options.no_archive {
            let copy = base.ok_or("--no-archive needs a backup")?;
            return Ok(RolledForward { copy, has_advanced: false, notes: Vec::new(), facts: Value::Null });
        }
        let own = &self.keyring.credentials;
        if base.is_none() && !own.rights().has(Roles::MDS) {
            return Err(format!(
                "this host has the role '{}', which may not read the archive. {}",
                own.rights().roles,
                WITHOUT_KEY
            ));
        }
        let mut fetched = self.fetch(base, addr)?;
        if fetched.unusable.iter().any(|(_, why)| *why == ArchiveError::Locked) && self.ask_for_password()? {
            let earlier = std::mem::take(&mut fetched.sources);
            fetched = self.fetch(fetched.copy, addr)?;
            fetched.sources.splice(..0, earlier);
        }
        // These would have more with another password or program. Damage is final.
        let is_curable =
            |why: &ArchiveError| matches!(why, ArchiveError::Locked | ArchiveError::Unreadable(_));
        if let Some((cs, why)) = fetched.unusable.iter().find(|(_, why)| is_curable(why)) {
            return Err(format!(
                "CS#{cs} has the newest archive of the metadata, but {why}. Nothing was changed. {DO_WITHOUT}"
            ));
        }
        let Some(mut copy) = fetched.copy.take() else { return Err(why_nothing(&fetched, addr)) };
        if self.options.before_recovery && !fetched.is_superseded {
            return Err("--before-recovery has found no metadata from before the last recovery. It needs running chunk \
                        servers, and restore-metadata with --from-chunk-servers or an earlier backup. Nothing was changed"
                .into());
        }
        if copy.is_outdated {
            return Err(format!(
                "this metadata is known to be outdated, and {}. --no-archive recovers it anyway, without the later changes",
                why_nothing(&fetched, addr)
            ));
        }
        let notes = self.notes(&fetched, &copy, addr);
        copy.knows_deletions =
            !fetched.sources.is_empty() && notes.is_empty() && !self.options.before_recovery;
        let facts = json!({
            "read_from_cs": fetched.sources, "answered_cs": fetched.answered, "missing_cs": fetched.missing,
            "warnings": notes,
        });
        Ok(RolledForward { copy, has_advanced: !fetched.sources.is_empty(), notes, facts })
    }

    fn fetch(&self, base: Option<MetadataCopy>, addr: SocketAddr) -> Outcome<Fetched> {
        let (cluster, keyring) = (self.cluster.to_string(), self.keyring.clone());
        let config =
            FetchConfig { cluster, addr, keyring, base, before_recovery: self.options.before_recovery };
        let (done, result) = std::sync::mpsc::channel();
        let fetcher = move || Fetcher::new(config, Box::new(move |fetched| drop(done.send(fetched))));
        let running = ring::spawn(RingConfig::new("archive", "/", wire::framing), fetcher);
        let outcome = running.map_err(|error| error.to_string())?.join().map_err(|why| why.to_string());
        let mut fetched = result.recv().map_err(|_| outcome.clone().err().unwrap_or_default())?;
        fetched.refusal = outcome.err().or(fetched.refusal);
        Ok(fetched)
    }

    fn notes(&self, fetched: &Fetched, copy: &MetadataCopy, addr: SocketAddr) -> Vec<String> {
        let mut notes: Vec<String> = fetched
            .unusable
            .iter()
            .map(|(cs, why)| format!("CS#{cs} has a newer archive, but {why}."))
            .collect();
        if fetched.answered.is_empty() && !fetched.missing.is_empty() {
            notes.push(format!(
                "The archive was not read, so later changes are missing: {}.",
                silence(fetched, addr)
            ));
        } else if !fetched.missing.is_empty() {
            notes.push(format!(
                "These have not answered, and may hold a newer archive: {}.",
                named(&fetched.missing)
            ));
        }
        if fetched.is_superseded && !self.options.before_recovery {
            notes.push("The cluster was recovered since, and no archive has the changes after that.".into());
        }
        if fetched.has_earlier_history && copy.state.recovery().is_some() {
            notes.push(
                "It is of an unfinished recovery. 'restore-metadata --before-recovery' uses the archive from before that."
                    .into(),
            );
        }
        notes
    }
}

fn replay_file(path: &Path, head: &GenerationHead, replay: &mut Replay) -> Result<(), ArchiveError> {
    use std::os::unix::fs::FileExt;
    let unavailable = |error: std::io::Error| ArchiveError::Unavailable(shards::text::cause(&error));
    let (file, mut piece, mut offset) =
        (File::open(path).map_err(unavailable)?, vec![0; MAX_TRANSFER_BYTES], 0);
    while offset < head.bytes {
        let wanted = (head.bytes - offset).min(piece.len() as u64) as usize;
        match file.read_at(&mut piece[..wanted], HEADS_BYTES as u64 + offset).map_err(unavailable)? {
            0 => break,
            length => {
                replay.take(&piece[..length])?;
                offset += length as u64;
            }
        }
    }
    replay.check_end()
}

fn named(servers: &[CsId]) -> String {
    let names: Vec<String> = servers.iter().take(MAX_NAMED).map(|cs| format!("CS#{cs}")).collect();
    match servers.len().saturating_sub(MAX_NAMED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn silence(fetched: &Fetched, addr: SocketAddr) -> String {
    match &fetched.refusal {
        Some(why) => format!("no chunk server could be asked ({why})"),
        None => format!(
            "no chunk server has called {addr}. Start them. They call the addresses of the lost metadata servers, and \
             after a restart those in DNS or bs.list"
        ),
    }
}

fn why_nothing(fetched: &Fetched, addr: SocketAddr) -> String {
    let why = match fetched.unusable.first() {
        Some((cs, why)) => format!("CS#{cs} has an archive of the metadata, but {why}"),
        None if fetched.answered.is_empty() && fetched.refusal.is_some() => {
            format!("{}. {WITHOUT_KEY}", silence(fetched, addr))
        }
        None if fetched.answered.is_empty() => silence(fetched, addr),
        None if fetched.missing.is_empty() => {
            "no chunk server has an archive of the metadata. A cluster keeps one unless mds.archive.copies is 0".into()
        }
        None => format!(
            "no chunk server that answers has an archive of the metadata: start {}",
            named(&fetched.missing)
        ),
    };
    format!("{why}. Nothing was changed")
}
