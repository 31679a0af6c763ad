//! The commands that set a host up and change it, with the code of `make-mds`, `auth-node`, `make-cs` and `configure-cs`.
//!
//! Each looks at the host and the cluster, makes and checks its whole plan, and only then changes anything. The plan has only
//! what is missing, so a command that was killed at any point can be repeated.
//!
//! | file | subject |
//! |---|---|
//! | `init`, `join`, `rejoin`, `set_address`, `remove_host`, `leave` | the commands for hosts |
//! | `add_disk`, `replace_disk`, `remove_disk`, `replace_ssd` | the commands for disks |
//! | `membership`, `contents`, `network` | looking: what the cluster lists, what a device holds, which ports are open |
//! | `plan`, `disk`, `ssd`, `sizing`, `refusal` | planning: what becomes of each device, or why not |
//! | `member`, `chunk_server`, `restarts`, `removal`, `retire`, `erase` | steps that several commands share |
//! | `sites` | the rooms, the policy and the metadata servers of a cluster with two sites |
//! | `idempotent` | requests to the master that may have been carried out meanwhile |
//! | `steps` | progress, and `--dry-run` |
//! | `system`, `address` | the host: its servers and mounts, through the crate `system`; its own address |
//! | `token` | the token of `join` |

pub mod add_disk;
mod address;
mod chunk_server;
mod contents;
mod disk;
mod erase;
mod idempotent;
pub mod init;
pub mod join;
mod leave;
mod member;
mod membership;
mod network;
mod plan;
mod refusal;
mod rejoin;
mod removal;
pub mod remove_disk;
pub mod remove_host;
pub mod replace_disk;
pub mod replace_ssd;
mod restarts;
mod retire;
pub mod set_address;
mod sites;
mod sizing;
mod ssd;
mod steps;
mod system;
pub mod token;

use self::system::System;
use crate::{Context, Outcome};
use shards::text::at;
use std::fs::File;
use std::path::{Path, PathBuf};
use steps::Steps;

const BASE_DIR: &str = "/pstorage";

#[derive(clap::Args, Default)]
pub struct Common {
    /// Only check, and show what would be done.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Where the directories of servers and the mount points of disks are created.
    #[arg(long, value_name = "DIR", default_value = BASE_DIR)]
    base_dir: PathBuf,
}

/// A drive as the administrator names it.
#[derive(Clone)]
enum Target {
    Server(wire::CsId),
    Path(PathBuf),
}

impl Target {
    fn parse(text: &str) -> Outcome<Target> {
        match crate::parse_id("CS", text) {
            Ok(id) => Ok(Target::Server(wire::CsId(id))),
            Err(_) if text.contains('/') || Path::new(text).exists() => Ok(Target::Path(text.into())),
            Err(why) => Err(format!("{why}, or a path such as /dev/sdb")),
        }
    }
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

    /// Says so if something that exists is not where `--base-dir` asks for.
    fn note_place(&self, dir: &Path) {
        let real = crate::commands::services::real_name;
        if self.base_dir != Path::new(BASE_DIR) && !real(dir).starts_with(real(&self.base_dir)) {
            let what = format!("move {} to {}", dir.display(), self.base_dir.display());
            self.steps.skip(&what, "--base-dir is only for new directories");
        }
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
        eprintln!("pstorage: waiting for another set-up command on this host");
        file.lock().map_err(fail)?;
    }
    Ok(file)
}

fn only_cluster(context: &Context) -> Outcome<String> {
    let names = client::setup::clusters_of_host(&context.etc);
    match &names[..] {
        [only] => Ok(only.clone()),
        [] => {
            Err("this host is in no cluster: run 'pstorage init NAME' or 'pstorage join TOKEN' first".into())
        }
        _ => Err(format!("this host knows the clusters {}: specify one with -c", names.join(", "))),
    }
}
