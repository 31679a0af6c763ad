//! `init`, `join`, `add-disk`, `replace-disk`: set a host up with the code of `make-mds`, `auth-node` and `make-cs`.
//!
//! They keep no record of their progress. Each step looks at the host and the cluster, and does what is missing, so a
//! command that was killed at any point can be repeated.
//!
//! | file | subject |
//! |---|---|
//! | `init`, `join`, `add_disk`, `replace_disk` | the commands |
//! | `member` | what `init` and `join` both set up: metadata server, backup timer, mount |
//! | `disk` | a device on its way to a mounted file system; `retire`: the way back |
//! | `steps` | progress, and `--dry-run` |
//! | `system`, `fstab`, `device`, `address` | the host: units and mounts, `/etc/fstab`, block devices, its own address |
//! | `token` | the token of `join` |

pub mod add_disk;
mod address;
mod device;
mod disk;
pub(super) mod fstab;
pub mod init;
pub mod join;
mod member;
pub mod replace_disk;
mod retire;
mod steps;
mod system;
pub mod token;

use crate::{Context, Outcome};
use shards::text::at;
use std::fs::File;
use std::path::PathBuf;
use steps::Steps;
use system::System;

#[derive(clap::Args)]
pub struct Common {
    /// Only check, and show what would be done.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Where the directories of servers and the mount points of disks are created.
    #[arg(long, value_name = "DIR", default_value = "/pstorage")]
    base_dir: PathBuf,
}

/// One run of a command.
struct Setup {
    context: Context,
    cluster: String,
    base_dir: PathBuf,
    system: System,
    steps: Steps,
    _lock: Option<File>,
}

impl Setup {
    /// `cluster`: the one that the command's own arguments name.
    fn begin(context: &Context, cluster: Option<&str>, common: &Common) -> Outcome<Setup> {
        let cluster = match (cluster, context.cluster.as_deref()) {
            (Some(own), Some(other)) if own != other => {
                return Err(format!("this is for cluster '{own}', but -c or PSTORAGE_NAME names '{other}'"));
            }
            (Some(name), _) | (None, Some(name)) => name.to_string(),
            (None, None) => only_cluster(context)?,
        };
        let etc = std::path::absolute(&context.etc).map_err(at(&context.etc))?;
        let context = Context { cluster: Some(cluster.clone()), etc, json: context.json };
        let system = System::of(&context.etc);
        Ok(Setup {
            base_dir: std::path::absolute(&common.base_dir).map_err(at(&common.base_dir))?,
            steps: Steps::new(common.dry_run, context.json),
            _lock: (!common.dry_run).then(|| lock(&context)).transpose()?,
            context,
            cluster,
            system,
        })
    }

    /// Prints the result. `facts` is an object.
    fn end(&self, mut facts: serde_json::Value, lines: &[String]) -> Outcome {
        facts["cluster"] = self.cluster.clone().into();
        facts["dry_run"] = self.steps.is_dry_run().into();
        facts["steps"] = self.steps.to_json();
        let page = if self.steps.is_dry_run() {
            "Dry run: nothing was changed.".into()
        } else {
            crate::page_of(lines)
        };
        self.context.tell_page(facts, &page)
    }
}

/// One of these commands at a time on a host: they share fstab, cores and SSDs.
fn lock(context: &Context) -> Outcome<File> {
    let path = context.etc.join("setup.lock");
    let fail = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::PermissionDenied => format!("{}: run this as root", at(&path)(error)),
        _ => at(&path)(error),
    };
    std::fs::create_dir_all(&context.etc).map_err(fail)?;
    let mut options = File::options();
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.write(true).create(true).truncate(false).open(&path).map_err(fail)?;
    if file.try_lock().is_err() {
        eprintln!("pstorage: waiting for another init, join, add-disk or replace-disk on this host");
        file.lock().map_err(fail)?;
    }
    Ok(file)
}

fn only_cluster(context: &Context) -> Outcome<String> {
    let dir = context.etc.join("clusters");
    let entries = shards::text::none_if_missing(std::fs::read_dir(&dir)).map_err(at(&dir))?;
    let dirs = entries.into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    let mut names: Vec<String> = dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    match &names[..] {
        [only] => Ok(only.clone()),
        [] => {
            Err("this host is in no cluster: run 'pstorage init NAME' or 'pstorage join TOKEN' first".into())
        }
        _ => Err(format!("this host knows the clusters {}: specify one with -c", names.join(", "))),
    }
}
