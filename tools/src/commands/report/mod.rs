//! `report`: everything that helps to find out what is wrong, in one file, without secrets.
//!
//! What can't be collected is noted in the report, and the rest goes on.

mod archive;
mod host;
mod redact;

pub use host::etc_of_mount;

use super::stat::{event_line, page};
use super::{config, doctor};
use crate::conf::Conf;
use crate::tables::human;
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use archive::Archive;
use indicatif::{ProgressBar, ProgressStyle};
use redact::Redactor;
use shards::text::Civil;
use std::path::{Path, PathBuf};
use wire::ask;
use wire::identity::PROGRAM_VERSION;

type Step = (&'static str, fn(&mut Archive, &Context) -> Outcome);

const STEPS: [Step; 7] = [
    ("state, events and settings of the cluster", cluster),
    ("settings of this host", host::settings),
    ("servers and their logs", host::servers),
    ("mounts and their logs", host::mounts),
    ("kernel, disks and network", |archive, _| host::system(archive)),
    ("systemd's journal", |archive, _| host::journal(archive)),
    ("doctor", checks),
];

/// Writes `out`, or a file in this directory that is named after the cluster, the host and the time.
pub fn report(context: &Context, out: Option<&Path>) -> Outcome {
    let top = name(context.cluster()?);
    let path = out.map_or_else(|| PathBuf::from(format!("{top}.tar.gz")), PathBuf::from);
    let unknowing = Redactor::new([]);
    let redactor = Redactor::new(host::known_secrets(context, |name| unknowing.names_a_secret(name)));
    let archive = Archive::create(&path, top, redactor)?;
    let bytes = fill(archive, context).inspect_err(|_| {
        // Leave no incomplete report behind.
        let _ = std::fs::remove_file(&path);
    })?;
    if context.json {
        return crate::print_json(&serde_json::json!({"file": path.to_string_lossy(), "bytes": bytes}));
    }
    println!("Wrote {} ({}).", path.display(), human(bytes));
    println!(
        "Keys, and anything that looks like a password, were removed. The report contains host names, addresses \
         and file names: review it before you send it."
    );
    Ok(())
}

fn name(cluster: &str) -> String {
    let c = Civil::from_unix_s(shards::host::unix_ms() / 1000);
    format!(
        "pstorage-report-{cluster}-{}-{:04}{:02}{:02}-{:02}{:02}{:02}",
        shards::host::host_name(),
        c.year,
        c.month,
        c.day,
        c.hour,
        c.minute,
        c.second
    )
}

fn fill(mut archive: Archive, context: &Context) -> Outcome<u64> {
    let bar = ProgressBar::new(STEPS.len() as u64);
    bar.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} {msg}").expect("a valid template"));
    archive.text(
        "README.txt",
        &format!(
            "Problem report of cluster '{}', created on {} by pstorage {PROGRAM_VERSION}.\nTimes are UTC. \
             missing.txt lists what could not be collected.\n",
            context.cluster()?,
            shards::host::host_name()
        ),
    )?;
    for (what, step) in STEPS {
        bar.set_message(what);
        step(&mut archive, context)?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    archive.finish()
}

fn cluster(archive: &mut Archive, context: &Context) -> Outcome {
    let asked = context.link().and_then(|mut link| Ok((super::health::ask_with_stat(&mut link)?, link)));
    let ((stat, health), mut link) = match asked {
        Ok(asked) => asked,
        Err(why) => {
            // Don't try the other questions: each would take a while.
            archive.note("cluster/", &why);
            return Ok(());
        }
    };
    archive.json("cluster/stat.json", &stat)?;
    archive.text_or_note("cluster/stat.txt", page(&stat, &health, &Conf::default()))?;
    let overview = admin::health::with_outage(&mut link, health);
    archive.text_or_note("cluster/health.txt", Ok(super::health::page(&stat.cluster, &overview)))?;
    archive.text_or_note("cluster/events.txt", events(&mut link))?;
    match config::settings(&mut link) {
        Ok(settings) => archive.json("cluster/config.json", &settings)?,
        Err(why) => archive.note("cluster/config.json", &why),
    }
    match link.ask(ask::ListNodes) {
        Ok(nodes) => archive.json("cluster/nodes.json", &nodes)?,
        Err(why) => archive.note("cluster/nodes.json", &why.to_string()),
    }
    Ok(())
}

fn events(link: &mut MdsLink) -> Outcome<String> {
    let (mut lines, mut after) = (Vec::new(), 0);
    loop {
        let (events, _) = link.events_after(after)?;
        let Some(last) = events.last() else { return Ok(lines.join("\n")) };
        after = last.number;
        lines.extend(events.iter().map(event_line));
    }
}

fn checks(archive: &mut Archive, context: &Context) -> Outcome {
    let found = doctor::diagnose(context, &[]);
    archive.json("doctor.json", &found)?;
    archive.text("doctor.txt", &found.to_string())
}
