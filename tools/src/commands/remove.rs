//! `rm-cs`: removes a chunk server, or ends a removal.

use crate::{Context, Outcome, parse_id};
use admin::mds_link::MdsLink;
use indicatif::{ProgressBar, ProgressStyle};
use shards::plural;
use std::time::Duration;
use wire::CsId;
use wire::ask;
use wire::mds_api::RemovalStat;

const CHECK_EVERY: Duration = Duration::from_millis(300);

#[derive(clap::Args)]
pub struct Arguments {
    /// Drop the server at once, without draining it; refused if data would be lost.
    #[arg(short = 'f', long)]
    force: bool,
    /// Wait until the server has been removed, and show the progress.
    #[arg(long)]
    wait: bool,
    /// Cancel a removal in progress: the server stays in the cluster.
    #[arg(long, short = 'U', conflicts_with_all = ["force", "wait", "dry_run"])]
    cancel: bool,
    /// Only check whether the server can be removed, and show what would be done.
    #[arg(short = 'n', long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    consent: crate::Consent,
    /// Number of the chunk server (CSID in stat).
    #[arg(value_parser = |s: &str| parse_id("CS", s), allow_negative_numbers = true)]
    id: u32,
}

pub fn rm_cs(context: &Context, arguments: &Arguments) -> Outcome {
    let (cs, force) = (CsId(arguments.id), arguments.force);
    if arguments.cancel {
        return cancel(context, cs);
    }
    let mut link = context.link()?;
    if arguments.dry_run {
        link.ask(ask::MayRemoveCs { cs, force })?;
        let stat = removal(&mut link, cs)?;
        if context.json {
            return print_line(&stat);
        }
        let then = match force {
            true => format!(
                "would be dropped at once, and {} rebuilt from other servers",
                plural(stat.replicas_left, "replica")
            ),
            false => {
                format!(
                    "would be removed after moving {} to other servers",
                    plural(stat.replicas_left, "replica")
                )
            }
        };
        println!("CS#{cs} {then}. Nothing was changed.");
        return Ok(());
    }
    if force {
        let question =
            format!("Drop CS#{cs} at once? Its data has less redundancy until it is rebuilt elsewhere.");
        arguments.consent.ask(&question)?;
    }
    link.ask(ask::RemoveCs { cs, force })?;
    if arguments.wait {
        wait(context, &mut link, cs)?;
    }
    let stat = removal(&mut link, cs)?;
    if context.json {
        return print_line(&stat);
    }
    if stat.dropped {
        println!(
            "CS#{cs} has been removed. Its pstorage-csd exits when the master notifies it. Delete its directory \
             only then."
        );
    } else {
        println!(
            "CS#{cs} is being removed: {} left to move. The drain runs in the background; 'rm-cs --wait {cs}' \
             shows its progress, 'rm-cs --cancel {cs}' cancels it.",
            plural(stat.replicas_left, "replica")
        );
    }
    Ok(())
}

fn cancel(context: &Context, cs: CsId) -> Outcome {
    let mut link = context.link()?;
    link.ask(ask::CancelRemoval { cs })?;
    let stat = removal(&mut link, cs)?;
    if context.json {
        return print_line(&stat);
    }
    println!(
        "CS#{cs} stays, with {}. Rebalancing moves replicas back to it as needed.",
        plural(stat.replicas_left, "replica")
    );
    Ok(())
}

fn removal(link: &mut MdsLink, cs: CsId) -> Outcome<RemovalStat> {
    Ok(link.ask(ask::GetRemovalStat { cs })?)
}

/// A progress bar, or with --json a line for every change, until the server has been removed.
pub(super) fn wait(context: &Context, link: &mut MdsLink, cs: CsId) -> Outcome {
    let mut last: Option<RemovalStat> = None;
    let bar = if context.json { ProgressBar::hidden() } else { ProgressBar::new(0) };
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} replicas moved, {eta} left {msg}");
    bar.set_style(style.expect("a valid template"));
    loop {
        let stat = removal(link, cs)?;
        if stat.dropped {
            bar.finish_and_clear();
            return Ok(());
        }
        if !stat.draining {
            return Err(format!(
                "the removal of CS#{cs} was cancelled; the server still holds {}",
                plural(stat.replicas_left, "replica")
            ));
        }
        let all = bar.length().unwrap_or(0).max(stat.replicas_left);
        bar.set_length(all);
        bar.set_position(all - stat.replicas_left);
        bar.set_message(match stat.without_place {
            0 => String::new(),
            n => format!("({n} without a target server: add a chunk server)"),
        });
        if context.json && last != Some(stat) {
            print_line(&stat)?;
        }
        last = Some(stat);
        std::thread::sleep(CHECK_EVERY);
    }
}

/// One object a line, so that a script can follow.
fn print_line(stat: &RemovalStat) -> Outcome {
    println!("{}", serde_json::to_string(stat).map_err(|e| e.to_string())?);
    Ok(())
}
