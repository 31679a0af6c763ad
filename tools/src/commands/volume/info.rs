//! `volume info`: all about one volume, on one screen.

use crate::commands::explain::states;
use crate::tables::{duration, human, iso_time};
use crate::{Context, Outcome, page_of};
use admin::audit::{self, Entry};
use admin::operations::details::{self, Attribute, Details};
use admin::operations::listing::{Attachment, Volume};
use admin::operations::snapshots::Snapshot;
use serde_json::json;
use shards::plural;

/// `snapshot list` shows the older ones.
const SNAPSHOTS_SHOWN: usize = 3;
/// `get-event --audit` shows the older ones.
const CHANGES_SHOWN: usize = 3;
/// Each host of the cluster may read a shared image. `--json` has them all.
const HOSTS_SHOWN: usize = 3;
/// What is left of 80 columns beside the labels.
const TEXT_WIDTH: usize = 68;

pub fn info(context: &Context, path: &str) -> Outcome {
    let mut link = context.link()?;
    let details = details::of(&mut link, path)?;
    let changes = audit::last(&mut link, &details.volume.path, CHANGES_SHOWN)?;
    let mut sections = sections(&details);
    sections.push(("Changes", changes.iter().map(|entry| change(entry, &details.volume.path)).collect()));
    let mut lines = Vec::new();
    for (label, texts) in sections {
        let labels = [format!("{label}:")].into_iter().chain(std::iter::repeat(String::new()));
        lines.extend(labels.zip(texts).map(|(label, text)| format!("{label:12}{text}")));
    }
    let mut facts = json!(details);
    facts["changes"] = json!(changes);
    context.tell_page(facts, &page_of(&lines))
}

/// Each label with its lines. One without lines is left out.
fn sections(details: &Details) -> Vec<(&'static str, Vec<String>)> {
    let Details { volume, replicas, failure_domain, tier, chunks, .. } = details;
    let chunk_states = match chunks.total {
        0 => "no chunks".into(),
        total => format!(
            "{} of {} ({})",
            plural(total, "chunk"),
            human(details.chunk_bytes.into()),
            states(chunks)
        ),
    };
    let mirror = volume.mirror_role.zip(volume.mirror_lag_s);
    let unprotected = (!details.protected)
        .then(|| format!("no: 'volume resize' to {} makes the trash keep it", volume.size_bytes));
    vec![
        ("Volume", vec![volume.path.clone()]),
        ("Protected", unprotected.into_iter().collect()),
        ("Size", vec![format!("{} ({} bytes)", human(volume.size_bytes), volume.size_bytes)]),
        ("Space", vec![space(volume)]),
        ("Modified", vec![format!("{} UTC", iso_time(details.modified_ms))]),
        ("Health", vec![format!("{}, {chunk_states}", volume.health_text())]),
        ("Placement", vec![format!("replicas={replicas} failure-domain={failure_domain} tier={tier}")]),
        ("Coding", details.coding.iter().map(admin::coding::line).collect()),
        ("Attributes", attributes(&details.attributes)),
        ("Attached", users(volume)),
        ("Load", load(volume)),
        ("Snapshots", snapshots(&details.snapshot_list)),
        (
            "Mirror",
            mirror
                .iter()
                .map(|(role, lag_s)| format!("{role}; the copy is {} old", duration(*lag_s)))
                .collect(),
        ),
        ("Backup", vec![backup(volume)]),
    ]
}

fn space(volume: &Volume) -> String {
    let [used, own, shared] = [volume.used_bytes, volume.own_bytes, volume.shared_bytes].map(human);
    let mut text = format!("{used} used ({own} own, {shared} shared)");
    if volume.snapshots_bytes > 0 {
        text += &format!(", {} in snapshots", human(volume.snapshots_bytes));
    }
    text
}

/// The volume's own, and those of each directory, fill lines of their own.
fn attributes(all: &[Attribute]) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for group in all.chunk_by(|a, b| a.from == b.from) {
        let from = group[0].from.iter().map(|directory| format!("(from {directory})"));
        let words =
            group.iter().map(|attribute| format!("{}={}", attribute.name, attribute.value)).chain(from);
        for (at, word) in words.enumerate() {
            match lines.last_mut().filter(|line| at > 0 && line.len() + 1 + word.len() <= TEXT_WIDTH) {
                Some(line) => *line += &format!(" {word}"),
                None => lines.push(word),
            }
        }
    }
    lines
}

fn users(volume: &Volume) -> Vec<String> {
    let attached = |Attachment { host, frontend, socket, read_only, state }: &Attachment| {
        let at = socket.as_ref().map_or(String::new(), |socket| format!(" at {socket}"));
        format!("on {host} by {frontend}{at} ({state}{})", if *read_only { ", read only" } else { "" })
    };
    let mut lines: Vec<String> = volume.attachments.iter().take(HOSTS_SHOWN).map(attached).collect();
    if let Some(last) = lines.last_mut() {
        *last += &and_more(volume.attachments.len());
    }
    let others = volume.hosts.iter().filter(|host| volume.attachments.iter().all(|its| its.host != **host));
    let others: Vec<&str> = others.map(String::as_str).collect();
    let named = others[..others.len().min(HOSTS_SHOWN)].join(", ") + &and_more(others.len());
    match (lines.is_empty(), others.is_empty()) {
        (true, true) => lines.push("no".into()),
        (true, false) => lines.push(format!("no, but open on {named}")),
        (false, false) => lines.push(format!("also open on {named}")),
        (false, true) => {}
    }
    lines
}

fn and_more(hosts: usize) -> String {
    if hosts > HOSTS_SHOWN { format!(" and {} more", hosts - HOSTS_SHOWN) } else { String::new() }
}

fn load(volume: &Volume) -> Vec<String> {
    let line = |what: &str, iops: Option<u64>, bytes_per_s: Option<u64>, latency_us: Option<u64>| {
        let latency = latency_us.map_or(String::new(), |us| format!(", {:.2} ms each", us as f64 / 1000.0));
        Some(format!("{} {what}/s, {}/s{latency}", iops?, human(bytes_per_s?)))
    };
    let throttled = volume.throttled_percent.filter(|percent| *percent > 0);
    let lines = [
        line("reads", volume.read_iops, volume.read_bytes_per_s, volume.read_latency_us),
        line("writes", volume.write_iops, volume.write_bytes_per_s, volume.write_latency_us),
        throttled.map(|percent| format!("held back by its limits {percent}% of the time")),
    ];
    lines.into_iter().flatten().collect()
}

fn snapshots(all: &[Snapshot]) -> Vec<String> {
    let Some(oldest) = all.first() else { return vec!["none".into()] };
    let count = format!("{} since {}; the newest:", all.len(), iso_time(oldest.created_ms));
    let line = |Snapshot { path, name, created_ms, .. }: &Snapshot| {
        format!("{}  {path}@{name}", iso_time(*created_ms))
    };
    let newest = all.iter().rev().take(SNAPSHOTS_SHOWN).map(line);
    (all.len() > SNAPSHOTS_SHOWN).then_some(count).into_iter().chain(newest).collect()
}

fn backup(volume: &Volume) -> String {
    let age = volume.backup_age_s.map_or("none".into(), |seconds| format!("{} old", duration(seconds)));
    if volume.backup_overdue { format!("{age}, overdue") } else { age }
}

/// Without what the reader knows, or what `get-event --audit` can add, so that it fits into a line.
fn change(entry: &Entry, volume: &str) -> String {
    let path = entry.path.clone().filter(|path| path != volume);
    let address = entry.address.clone().filter(|_| entry.host.is_none());
    let short = Entry { path, address, node: None, program: None, ..entry.clone() };
    format!("{}  {}, by {}", iso_time(entry.time_ms), short.what(), short.who())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_that_all_hosts_read_still_fits_on_the_screen() {
        let hosts: Vec<String> = (1..=50).map(|n| format!("host{n}")).collect();
        let attachment = |host: &String| Attachment {
            host: host.clone(),
            frontend: "nbd".into(),
            socket: None,
            read_only: true,
            state: "attached",
        };
        let attachments = hosts[..40].iter().map(attachment).collect();
        let lines = users(&Volume { hosts, attachments, ..Volume::default() });
        let last = [
            "on host3 by nbd (attached, read only) and 37 more",
            "also open on host41, host42, host43 and 7 more",
        ];
        assert_eq!(lines[2..], last);
    }
}
