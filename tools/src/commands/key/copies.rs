//! The copies of one key in all sources of this host.

use crate::Outcome;
use client::keys::{Keyring, Secret, Secrets, Source};
use shards::text::{at, none_if_missing};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

pub struct KeyCopy {
    pub source: Source,
    pub lasts: bool,
    pub secrets: Result<Secrets, client::keys::KeyError>,
}

impl KeyCopy {
    /// The path, if a command can change this copy.
    pub fn file(&self) -> Option<&Path> {
        if let Source::File(path) = &self.source { Some(path) } else { None }
    }

    pub fn has(&self, secret: &Secret) -> bool {
        self.secrets.as_ref().is_ok_and(|secrets| secrets.find(&secret.fingerprint()).is_some())
    }
}

pub fn read(keyring: &Keyring, name: &str) -> Vec<KeyCopy> {
    let read = |source| KeyCopy {
        lasts: keyring.lasts(&source),
        secrets: keyring.secrets_in(&source, name),
        source,
    };
    let mut all: Vec<KeyCopy> = keyring.sources_of(name).into_iter().map(read).collect();
    // The command for all names need not know a key that has another source.
    if let [_, .., KeyCopy { source: Source::Command(path), secrets: Err(why), .. }] = &all[..]
        && path.ends_with("command")
    {
        shards::input::warn(&format!("{why}, so it does not count as a source of this key"));
        all.pop();
    }
    all
}

/// `None` if no copy can be read.
pub fn merged(copies: &[KeyCopy]) -> Option<Secrets> {
    Secrets::merged(copies.iter().filter_map(|copy| copy.secrets.as_ref().ok()))
}

pub fn listed<'a>(copies: impl IntoIterator<Item = &'a KeyCopy>) -> String {
    let shown =
        |copy: &KeyCopy| format!("{}{}", copy.source, if copy.lasts { "" } else { " (until a reboot)" });
    copies.into_iter().map(shown).collect::<Vec<_>>().join(", ")
}

/// Stores the secrets in each file that lacks the newest. Those that last come first, because a crash may follow any.
pub fn update(copies: &[KeyCopy], name: &str, secrets: &Secrets) -> Outcome {
    let mut outdated: Vec<&KeyCopy> = copies.iter().filter(|copy| !copy.has(secrets.newest())).collect();
    outdated.sort_by_key(|copy| !copy.lasts);
    for copy in outdated {
        let source = &copy.source;
        let stored = copy.file().map(|path| store(&path.canonicalize().map_err(at(path))?, name, secrets));
        match stored {
            Some(stored) if copy.lasts => stored?,
            Some(Ok(())) => {
                shards::input::warn(&format!("{source} is lent: put the new secret where it comes from too"))
            }
            _ => shards::input::warn(&format!(
                "{source} lacks the new secret: put it into the first line there"
            )),
        }
    }
    Ok(())
}

pub fn store(path: &Path, name: &str, secrets: &Secrets) -> Outcome {
    let directory = path.parent().expect("a key is in a directory");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(at(directory))?;
    let heading =
        format!("# pstorage key '{name}'. The first secret is the newest; older backups need the others.\n");
    shards::ring::replace_secret(path, [heading.as_bytes(), secrets.to_text().as_bytes()].concat().as_slice())
        .map_err(at(path))
}

/// Overwrites and removes a key's file, the file that it links to, and what an interrupted [`store`] has left.
pub fn erase(path: &Path) -> io::Result<()> {
    let remove = |path: &Path| {
        none_if_missing(fs::remove_file(path))?;
        File::open(path.parent().expect("a key is in a directory"))?.sync_all()
    };
    if let Some(target) = none_if_missing(path.canonicalize())? {
        for path in [target.with_extension("new"), target] {
            if let Some(mut file) = none_if_missing(File::options().write(true).open(&path))? {
                file.write_all(&vec![0; file.metadata()?.len() as usize])?;
                file.sync_all()?;
                remove(&path)?;
            }
        }
    }
    remove(path)
}
