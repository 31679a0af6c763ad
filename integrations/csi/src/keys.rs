//! Lends the keys in Kubernetes' secrets to the host, whose mount and disk daemon encrypt. They are in memory, in the
//! directory where these look first, and each stays while it has a user: `users/KEY/USER`. The controller and the node's
//! service can share a host, so they lock that directory.

use crate::messages::Parameters;
use crate::{Outcome, at, names_in, none_if_missing};
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tonic::Status;

/// Each cluster has a directory here, unless the variable names another place.
const DIRECTORIES: &str = "/run/pstorage-keys";
const VARIABLE: &str = "PSTORAGE_KEYS";
const SECRET_DIGITS: usize = 64;

pub struct Keys(PathBuf);

/// The lines of a key that hold its secrets.
fn secrets_in(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The error quotes nothing of the secret.
fn check(name: &str, text: &str) -> Outcome {
    let is_secret =
        |line: &str| line.len() == SECRET_DIGITS && line.bytes().all(|byte| byte.is_ascii_hexdigit());
    match crate::catalog::is_id(name) && secrets_in(text).next().is_some() && secrets_in(text).all(is_secret)
    {
        true => Ok(()),
        false => Err(Status::invalid_argument(format!(
            "the entry '{name}' of the secret is no key: it needs lines of {SECRET_DIGITS} hexadecimal digits"
        ))),
    }
}

fn create_dir(path: &Path) -> Outcome {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))
}

impl Keys {
    pub fn of(cluster: &str) -> Keys {
        Keys(std::env::var_os(VARIABLE).map_or_else(|| Path::new(DIRECTORIES).join(cluster), Into::into))
    }

    /// It needs no mount to learn the cluster's name from.
    pub fn take_back_everywhere(user: &str) -> Outcome {
        if let Some(named) = std::env::var_os(VARIABLE) {
            return Keys(named.into()).take_back(user);
        }
        let all = Path::new(DIRECTORIES);
        let mut clusters = none_if_missing(fs::read_dir(all), all)?.into_iter().flatten();
        clusters.try_for_each(|cluster| Keys(cluster.map_err(at(all))?.path()).take_back(user))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.key"))
    }

    fn lock(&self) -> Outcome<File> {
        File::open(&self.0).and_then(|dir| dir.lock().map(|()| dir)).map_err(at(&self.0))
    }

    /// Lends the entries of a secret that are `wanted`. A key that it lacks may be on the host by other means.
    pub fn lend(&self, user: &str, secret: &Parameters, wanted: impl Fn(&str) -> bool) -> Outcome {
        for (name, text) in secret.iter().filter(|(name, _)| wanted(name)) {
            check(name, text)?;
            let (users, path) = (self.0.join("users").join(name), self.file(name));
            create_dir(&self.0)?;
            let _lock = self.lock()?;
            create_dir(&users)?;
            File::create(users.join(user)).map_err(at(&users))?;
            // Other volumes may need the secrets that are there.
            let had = none_if_missing(fs::read_to_string(&path), &path)?.unwrap_or_default();
            let older = secrets_in(&had).filter(|line| !secrets_in(text).any(|new| new == *line));
            let lines: String = secrets_in(text).chain(older).flat_map(|line| [line, "\n"]).collect();
            let write = |new: &Path| {
                File::options()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o600)
                    .open(new)?
                    .write_all(lines.as_bytes())?;
                fs::rename(new, &path)
            };
            write(&path.with_extension("new")).map_err(at(&path))?;
        }
        Ok(())
    }

    /// The users of all keys.
    pub fn users(&self) -> Outcome<Vec<String>> {
        let all = self.0.join("users");
        let mut users = Vec::new();
        for key in names_in(&all)? {
            users.extend(names_in(&all.join(key))?);
        }
        Ok(users)
    }

    pub fn take_back(&self, user: &str) -> Outcome {
        let all = self.0.join("users");
        let Some(names) = none_if_missing(fs::read_dir(&all), &all)? else { return Ok(()) };
        let _lock = self.lock()?;
        for name in names {
            let users = name.map_err(at(&all))?.path();
            none_if_missing(fs::remove_file(users.join(user)), &users)?;
            if none_if_missing(fs::read_dir(&users), &users)?.is_some_and(|mut left| left.next().is_none()) {
                let path = self.file(&users.file_name().unwrap_or_default().to_string_lossy());
                for file in [path.with_extension("new"), path] {
                    none_if_missing(fs::remove_file(&file), &file)?;
                }
                fs::remove_dir(&users).map_err(at(&users))?;
            }
        }
        Ok(())
    }
}
