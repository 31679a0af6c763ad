//! Finds the secrets of a key by its name: in a systemd credential, a file, or the output of a command.

use super::{DataKey, KeyError, Secrets, SourceError};
use crate::error::{ClientError, Result};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use shards::text::{at, none_if_missing};
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use wire::Status;
use wire::encryption::{KeyRecord, check_key_name};
use zeroize::Zeroizing;

const CREDENTIAL_PREFIX: &str = "pstorage-key-";
/// Keys that need not outlast a reboot, such as those of the CSI driver, are in the cluster's directory below this one.
const TRANSIENT_KEYS: &str = "/run/pstorage-keys";
/// Names another place for such keys.
const DIRECTORY_VARIABLE: &str = "PSTORAGE_KEYS";
const MAX_TEXT_BYTES: usize = 64 << 10;
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// A program that opens many files runs the command only so often.
const COMMAND_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    Credential(PathBuf),
    File(PathBuf),
    /// It gets the key's name as its argument, and prints what a file would hold.
    Command(PathBuf),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Credential(path) => write!(f, "the credential {}", path.display()),
            Source::File(path) => write!(f, "{}", path.display()),
            Source::Command(path) => write!(f, "the command {}", path.display()),
        }
    }
}

/// A command's last output, and when it came.
type Printed = Arc<Mutex<Option<(Instant, Secrets)>>>;

/// Cheap to clone.
#[derive(Clone)]
pub struct Keyring {
    transient: PathBuf,
    directory: PathBuf,
    given: HashMap<String, Secrets>,
    printed: Arc<Mutex<HashMap<String, Printed>>>,
}

impl Keyring {
    /// The keys in `ETC/clusters/CLUSTER/keys`, and in the credentials of this process. Nothing is read yet.
    pub fn on_host(etc: &Path, cluster: &str) -> Keyring {
        let directory = etc.join("clusters").join(cluster).join("keys");
        // Daemons leave the directory where a relative path begins.
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        let named = std::env::var_os(DIRECTORY_VARIABLE).and_then(|named| std::path::absolute(named).ok());
        let transient = named.unwrap_or_else(|| Path::new(TRANSIENT_KEYS).join(cluster));
        Keyring { transient, directory, given: HashMap::new(), printed: Arc::default() }
    }

    /// Adds a key that the program has got in its own way.
    pub fn with(mut self, name: &str, secrets: Secrets) -> Keyring {
        self.given.insert(name.into(), secrets);
        self
    }

    /// Where `pstorage key create` stores a key.
    pub fn file_of(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.key"))
    }

    fn directories(&self) -> impl Iterator<Item = PathBuf> {
        [self.transient.clone(), self.directory.clone()].into_iter()
    }

    /// The first of [`Keyring::sources_of`].
    pub fn source_of(&self, name: &str) -> Option<Source> {
        self.sources_of(name).into_iter().next()
    }

    /// All sources that exist, with at most one command, which is the last. The command `keys/command` serves all names.
    pub fn sources_of(&self, name: &str) -> Vec<Source> {
        let credential =
            credentials().map(|all| Source::Credential(all.join(format!("{CREDENTIAL_PREFIX}{name}"))));
        let files = self.directories().map(|directory| Source::File(directory.join(format!("{name}.key"))));
        let commands = [format!("{name}.command"), "command".into()]
            .map(|file| Source::Command(self.directory.join(file)));
        let exists = |source: &Source| {
            let (Source::Credential(path) | Source::File(path) | Source::Command(path)) = source;
            // One that may not be looked at gives its own error.
            path.try_exists().unwrap_or(true)
        };
        let mut all: Vec<Source> = credential.into_iter().chain(files).filter(exists).collect();
        all.extend(commands.into_iter().find(exists));
        all.dedup();
        all
    }

    /// Whether a source still has its secrets after a reboot. A credential and a command show what is kept elsewhere.
    pub fn lasts(&self, source: &Source) -> bool {
        let Source::File(path) = source else { return true };
        let Ok(target) = path.canonicalize() else { return false };
        let is_transient = self.transient != self.directory
            && (path.parent() == Some(&self.transient)
                || self.transient.canonicalize().is_ok_and(|transient| target.parent() == Some(&transient)));
        let is_in_memory =
            |path: &Path| statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
        // A trial cluster that is wholly in memory does not outlast its keys.
        !is_transient && (!is_in_memory(&target) || self.directory.parent().is_some_and(is_in_memory))
    }

    /// The keys that have a source of their own.
    pub fn names(&self) -> std::result::Result<BTreeSet<String>, String> {
        let mut names = BTreeSet::new();
        for directory in self.directories().chain(credentials()) {
            for entry in
                none_if_missing(std::fs::read_dir(&directory)).map_err(at(&directory))?.into_iter().flatten()
            {
                let file = entry.map_err(at(&directory))?.file_name().to_string_lossy().into_owned();
                let name = file
                    .strip_suffix(".key")
                    .or(file.strip_suffix(".command"))
                    .or(file.strip_prefix(CREDENTIAL_PREFIX));
                names.extend(name.filter(|name| check_key_name(name).is_ok()).map(String::from));
            }
        }
        Ok(names)
    }

    /// The secrets in the key's credential and files together, so that an old copy hides no newer one. If there are none,
    /// those of its command: then it may block for as long as that runs.
    pub fn secrets(&self, name: &str) -> std::result::Result<Secrets, String> {
        self.find_secrets(name).map_err(|error| error.to_string())
    }

    fn find_secrets(&self, name: &str) -> std::result::Result<Secrets, KeyError> {
        check_key_name(name).map_err(KeyError::InvalidName)?;
        if let Some(given) = self.given.get(name) {
            return Ok(given.clone());
        }
        let mut copies = Vec::new();
        let mut failure = None;
        for source in self.sources_of(name) {
            if copies.is_empty() || !matches!(source, Source::Command(_)) {
                match self.secrets_in(&source, name) {
                    Ok(secrets) => copies.push(secrets),
                    Err(why) => failure = failure.or(Some(why)),
                }
            }
        }
        let missing = || KeyError::Missing { name: name.into(), file: self.file_of(name) };
        Secrets::merged(copies.iter()).ok_or_else(|| failure.unwrap_or_else(missing))
    }

    /// The data key of a file. The key's command is asked only if no other source has the secret.
    pub fn data_key(&self, record: &KeyRecord) -> std::result::Result<DataKey, KeyError> {
        let name = &record.name;
        self.find_secrets(name)?.unlock(record).map_err(KeyError::WrongSecret).or_else(|why| {
            let last = if self.given.contains_key(name) { None } else { self.sources_of(name).pop() };
            last.and_then(|source| self.secrets_in(&source, name).ok()?.unlock(record).ok()).ok_or(why)
        })
    }

    /// What one of [`Keyring::sources_of`] holds.
    pub fn secrets_in(&self, source: &Source, name: &str) -> std::result::Result<Secrets, KeyError> {
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0); // Lowering a limit can't fail.
        let secrets = match source {
            Source::Credential(path) | Source::File(path) => {
                File::open(path).map_err(SourceError::Io).and_then(read)
            }
            Source::Command(path) => self.ask_command(path, name),
        };
        secrets.map_err(|why| KeyError::Unreadable { name: name.into(), place: source.clone(), source: why })
    }

    fn ask_command(&self, path: &Path, name: &str) -> std::result::Result<Secrets, SourceError> {
        let last =
            self.printed.lock().expect("no panic under this lock").entry(name.into()).or_default().clone();
        let mut last = last.lock().expect("no panic under this lock");
        if let Some((_, secrets)) = last.as_ref().filter(|(at, _)| at.elapsed() < COMMAND_EVERY) {
            return Ok(secrets.clone());
        }
        *last = None;
        run(path, name).inspect(|secrets| *last = Some((Instant::now(), secrets.clone())))
    }

    /// The data key of a file, without blocking the caller.
    pub(crate) fn unlock(&self, record: KeyRecord) -> Receiver<Result<DataKey>> {
        let ((tell, hear), keyring, is_given) =
            (channel(), self.clone(), self.given.contains_key(&record.name));
        let work = move || {
            let key = keyring.data_key(&record);
            let _ = tell.send(key.map_err(|why| ClientError::refused(Status::NoKey, why.to_string()))); // The client has stopped.
        };
        match is_given {
            true => work(),
            // Without a thread the channel closes, which fails the open.
            false => drop(std::thread::Builder::new().name("key".into()).spawn(work)),
        }
        hear
    }
}

fn credentials() -> Option<PathBuf> {
    std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from)
}

fn read(from: impl Read) -> std::result::Result<Secrets, SourceError> {
    // It never grows, so no copy stays in freed memory.
    let mut text = Zeroizing::new(Vec::with_capacity(MAX_TEXT_BYTES + 64));
    from.take(MAX_TEXT_BYTES as u64 + 1).read_to_end(&mut text)?;
    if text.len() > MAX_TEXT_BYTES {
        Err(SourceError::TooLong)
    } else {
        Secrets::parse(&text).map_err(SourceError::Malformed)
    }
}

/// What the command prints to its standard error goes to this process's.
fn run(path: &Path, name: &str) -> std::result::Result<Secrets, SourceError> {
    let started = Command::new(path).arg(name).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = started?;
    let (output, (tell, hear), began) =
        (child.stdout.take().expect("it is piped"), channel(), Instant::now());
    // A child of the command can keep the pipe open.
    drop(std::thread::Builder::new().name("key".into()).spawn(move || drop(tell.send(read(output)))));
    let printed = hear.recv_timeout(COMMAND_TIMEOUT);
    loop {
        match (child.try_wait()?, &printed) {
            (Some(status), _) if !status.success() => return Err(SourceError::Failed(status)),
            (Some(_), Ok(_)) => return printed.expect("the output has come"),
            (None, Ok(_)) if began.elapsed() < COMMAND_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(1))
            }
            _ => {
                let _ = child.kill().and_then(|()| child.wait()); // It may have exited.
                return Err(SourceError::TimedOut);
            }
        }
    }
}
