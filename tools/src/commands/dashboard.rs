//! `dashboard`: serves a page of the cluster for browsers.

use super::auth::ask_password;
use super::backups::SHORT_OUTAGE;
use super::vhost::user_id;
use crate::{Context, Outcome};
use backup::{FileVersion, Key, Repository};
use clap::Args;
use pstorage_http::Endpoint;
use pstorage_http::dashboard::{self, Backups, PasswordHash, Readers};
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use web::TlsFiles;

#[derive(Args)]
pub struct Arguments {
    /// Address to listen on. Addresses other than loopback need a password.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9530", value_parser = shards::input::address_with_port)]
    listen: SocketAddr,
    /// Ask browsers for the password in this file (any user name).
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Without a password, only root and the dashboard's own user may read it. Also admit this user of this host, such
    /// as that of an SSH tunnel or a proxy. May be repeated.
    #[arg(long = "allow-user", value_name = "USER", conflicts_with = "password_file")]
    users: Vec<String>,
    /// Serve https with this certificate and those of its authorities (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Accept the password over plain http: for an address that only a proxy with TLS reaches.
    #[arg(long, conflicts_with = "tls_cert")]
    plain_http: bool,
    /// Refresh interval in milliseconds.
    #[arg(short = 'T', long = "refresh-time", value_name = "MS", default_value_t = 1000,
          value_parser = shards::input::milliseconds(500..=60_000))]
    refresh_ms: u64,
    /// On a volume's page, list its backups in this repository: a directory, or s3://BUCKET/PREFIX. May be repeated.
    #[arg(long = "backups", value_name = "REPOSITORY", requires = "backup_key_file")]
    repositories: Vec<String>,
    /// The key of those repositories.
    #[arg(long, value_name = "FILE", requires = "repositories")]
    backup_key_file: Option<PathBuf>,
}

impl Arguments {
    fn check(&self) -> Outcome {
        let addr = self.listen;
        if addr.ip().is_loopback() {
            return Ok(());
        }
        match (&self.password_file, &self.tls_cert) {
            (None, _) => Err(format!(
                "without a password every machine that reaches {addr} could read the dashboard: set one with \
                 --password-file, or listen on 127.0.0.1"
            )),
            (Some(_), None) if !self.plain_http => Err(format!(
                "the password would be sent to {addr} unencrypted: add --tls-cert and --tls-key, or --plain-http if \
                 only a proxy with TLS reaches this address"
            )),
            _ => Ok(()),
        }
    }

    fn tls(&self) -> Option<TlsFiles> {
        let (certificates, key) = self.tls_cert.clone().zip(self.tls_key.clone())?;
        Some(TlsFiles { certificates, key })
    }

    fn readers(&self) -> Outcome<Readers> {
        let Some(file) = &self.password_file else {
            let mut users = vec![0, nix::unistd::geteuid().as_raw()];
            for user in &self.users {
                users.push(user_id(user).map_err(|_| format!("--allow-user: there is no user '{user}'"))?);
            }
            return Ok(Readers::Users(users));
        };
        let password = ask_password("", Some(file))?.to_set()?;
        let mode = std::fs::metadata(file).map_err(shards::text::at(&file))?.permissions().mode();
        if mode & 0o007 != 0 {
            eprintln!(
                "pstorage: every user of this host can read the password (chmod 600 {})",
                file.display()
            );
        }
        Ok(Readers::WithPassword(PasswordHash::of(password.as_bytes())))
    }

    /// A repository is opened for each question, so one that is out of reach does not keep the dashboard from starting.
    fn backups(&self, cluster: &str) -> Outcome<Option<Backups>> {
        let Some(file) = &self.backup_key_file else { return Ok(None) };
        let key = Mutex::new(Key::read(file)?);
        let repositories = self.repositories.clone();
        let cluster = cluster.to_string();
        Ok(Some(Arc::new(move |path: &str| {
            // One question at a time, because manifests can be large.
            let key = key.lock().unwrap_or_else(PoisonError::into_inner);
            let mut list = Vec::new();
            let mut faults = Vec::new();
            for repository in &repositories {
                match versions_in(repository, &key, &cluster, path) {
                    Ok(versions) => list.extend(versions.into_iter().map(|version| (repository, version))),
                    Err(why) => faults.push(format!("{repository}: {why}")),
                }
            }
            list.sort_by_key(|(_, version)| std::cmp::Reverse(version.created_ms));
            let row = |(repository, version): (&String, FileVersion)| {
                let mut row = json!(version);
                row["repository"] = json!(repository);
                row
            };
            json!({ "backups": list.into_iter().map(row).collect::<Vec<_>>(), "faults": faults })
        })))
    }
}

fn versions_in(repository: &str, key: &Key, cluster: &str, path: &str) -> Outcome<Vec<FileVersion>> {
    let repository = Repository::open(backup::store::open(repository, SHORT_OUTAGE)?, key)?;
    Ok(backup::versions(&repository, cluster, path)?)
}

/// Serves until SIGTERM or SIGINT.
pub fn dashboard(context: &Context, arguments: &Arguments) -> Outcome {
    // First of all, so that every thread inherits it.
    shards::host::block_termination_signals();
    arguments.check()?;
    let endpoint = Endpoint { addr: arguments.listen, tls: arguments.tls() };
    let refresh = Duration::from_millis(arguments.refresh_ms);
    let cluster = context.cluster()?;
    let backups = arguments.backups(cluster)?;
    let url = dashboard::start(&context.access()?, &endpoint, arguments.readers()?, refresh, backups)?;
    let facts = json!({ "cluster": cluster, "url": url });
    context.announce(facts, &format!("The dashboard of cluster '{cluster}' is at {url}"));
    shards::host::wait_for_termination();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn check(line: &str) -> Outcome {
        let line = Line::try_parse_from(["dashboard"].into_iter().chain(line.split_whitespace()));
        line.map_err(|e| e.to_string())?.arguments.check()
    }

    #[test]
    fn other_machines_need_a_password_that_nobody_hears() {
        let refused = |line: &str, parts: &[&str]| {
            let why = check(line).expect_err(line);
            parts.iter().for_each(|part| assert!(why.contains(part), "{line}: {why}"));
        };
        refused("--listen 0.0.0.0:9530", &["0.0.0.0:9530", "without a password", "--password-file"]);
        refused("--listen 192.0.2.1:80 --tls-cert c --tls-key k", &["without a password"]);
        refused("--listen [::]:80 --password-file p", &["--tls-cert", "--plain-http"]);
        refused("--tls-cert c", &["--tls-key"]);
        refused("--backups r", &["--backup-key-file"]);
        refused("--tls-cert c --tls-key k --plain-http", &["--plain-http"]);
        for right in [
            "",
            "--listen [::1]:80",
            "--password-file p",
            "--listen 0.0.0.0:9530 --password-file p --plain-http",
            "--listen 0.0.0.0:9530 --password-file p --tls-cert c --tls-key k",
        ] {
            assert_eq!(check(right), Ok(()), "{right}");
        }
    }
}
