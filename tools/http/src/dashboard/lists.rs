//! The pages of hosts, volumes, drives, mirrors and targets. The rows are searched, sorted and cut here, so that a browser gets
//! a hundred of thousands.

use super::api::unescaped;
use super::feed::{Feed, Snapshot};
use super::topology::natural;
use admin::display::{Mood, cs_mood, cs_status};
use admin::mds_link::MdsLink;
use admin::operations::{self, listing};
use admin::replica_writes::ReplicaWrites;
use iscsi_records::record::{Target, check_iqn};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Duration;
use web::Request;
use wire::ask;
use wire::drive::{Drive, ServerDrives};
use wire::mds_api::{CsInfo, CsStatus, DirEntry};
use wire::{FileId, ROOT, Status};

const ROWS_PER_PAGE: usize = 100;

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Cluster(#[from] admin::Error),
    #[error(transparent)]
    IscsiSettings(#[from] iscsi_records::Error),
    #[error("{iqn}: {source}")]
    TargetRecord { iqn: String, source: serde_json::Error },
}

type Outcome<T> = Result<T, FetchError>;

/// Each row is an object with a `mood`.
pub struct List {
    rows: Vec<Value>,
    totals: Value,
}

impl List {
    fn sorted(key: &str, mut rows: Vec<Value>, totals: Value) -> List {
        rows.sort_by(|a, b| sort_key(&a[key]).cmp(&sort_key(&b[key])));
        List { rows, totals }
    }
}

type Fetch = fn(&mut MdsLink, &Path) -> Outcome<List>;

const LISTS: [(&str, Fetch); 5] =
    [("hosts", hosts), ("volumes", volumes), ("drives", drives), ("mirrors", mirrors), ("targets", targets)];

pub struct Lists {
    etc: PathBuf,
    feeds: [Feed<List>; LISTS.len()],
}

impl Lists {
    pub fn new(etc: &Path, refresh: Duration) -> Lists {
        Lists { etc: etc.into(), feeds: LISTS.map(|_| Feed::new(refresh)) }
    }

    /// `None` if the request's path is that of no list.
    pub fn answer(&self, request: &Request, link: impl FnOnce() -> MdsLink) -> Option<Value> {
        let name = request.path.strip_prefix("/api/")?;
        let at = LISTS.iter().position(|(known, _)| *known == name)?;
        let etc = self.etc.clone();
        let mut link = link();
        let Snapshot { value, trouble } = self.feeds[at].get(move || (LISTS[at].1)(&mut link, &etc));
        let Some((list, fetched_at)) = value else { return Some(json!({ "trouble": trouble })) };
        let mut page = select(&list.rows, request);
        page["totals"] = list.totals.clone();
        page["age_ms"] = json!(fetched_at.elapsed().as_millis() as u64);
        page["trouble"] = json!(trouble);
        Some(page)
    }
}

fn select(rows: &[Value], request: &Request) -> Value {
    let text = |name| request.parameter(name).map(unescaped).unwrap_or_default();
    let find = text("find").to_lowercase();
    let sort = text("sort");
    let is_reversed = text("reverse") == "1";
    let only_unwell = text("unwell") == "1";
    let is_wanted =
        |row: &&Value| (!only_unwell || row["mood"] != "plain") && (find.is_empty() || contains(row, &find));
    let mut found: Vec<&Value> = rows.iter().filter(is_wanted).collect();
    if is_reversed {
        found.sort_by_cached_key(|&row| Reverse(sort_key(&row[&sort])));
    } else {
        found.sort_by_cached_key(|&row| sort_key(&row[&sort]));
    }
    let last_page = found.len().saturating_sub(1) / ROWS_PER_PAGE;
    let page = text("page").parse().unwrap_or(0).min(last_page);
    let shown: Vec<_> = found.iter().skip(page * ROWS_PER_PAGE).take(ROWS_PER_PAGE).collect();
    json!({ "rows": shown, "page": page, "last_page": last_page, "found": found.len(), "all": rows.len() })
}

fn contains(value: &Value, text: &str) -> bool {
    match value {
        Value::String(string) => string.to_lowercase().contains(text),
        Value::Array(values) => values.iter().any(|value| contains(value, text)),
        Value::Object(fields) => fields.iter().any(|(name, value)| name != "mood" && contains(value, text)),
        _ => false,
    }
}

/// Null comes first, and numbers within texts count as numbers.
fn sort_key(value: &Value) -> Vec<(&str, u64)> {
    match value {
        Value::String(text) => natural(text),
        Value::Array(values) => values.iter().flat_map(sort_key).collect(),
        other => other.as_u64().map(|number| ("", number)).into_iter().collect(),
    }
}

fn hosts(link: &mut MdsLink, _: &Path) -> Outcome<List> {
    let mut stat = link.ask(ask::GetClusterStat)?;
    ReplicaWrites::ask(link).add_to(&mut stat);
    let overview = link.ask(ask::GetOverview)?;
    let rows = super::hosts::rows(&overview.hosts, &stat, &admin::drives::ask(link)?);
    Ok(List::sorted("host", rows, Value::Null))
}

fn volumes(link: &mut MdsLink, _: &Path) -> Outcome<List> {
    let listing = listing::all(link, "/")?;
    let row = |volume: &listing::Volume| {
        let mut row = json!(volume);
        row["health"] = json!(volume.health_text());
        row["mood"] = json!(volume.mood());
        row
    };
    Ok(List::sorted("path", listing.volumes.iter().map(row).collect(), json!(listing.totals)))
}

fn drives(link: &mut MdsLink, _: &Path) -> Outcome<List> {
    let stat = link.ask(ask::GetClusterStat)?;
    let known = admin::drives::ask(link)?;
    let servers = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped);
    let rows = servers.map(|cs| drive_row(cs, &known.get(&cs.cs).cloned().unwrap_or_default()));
    Ok(List::sorted("cs", rows.collect(), Value::Null))
}

fn drive_row(cs: &CsInfo, ServerDrives { data, journal }: &ServerDrives) -> Value {
    let of_journal = journal.iter().flat_map(Drive::warnings).map(|warning| format!("journal: {warning}"));
    let warnings: Vec<String> = data.warnings().iter().cloned().chain(of_journal).collect();
    let (smart, mood) = match warnings.is_empty() {
        true => (data.smart_warnings.as_ref().map(|_| "ok".into()), cs_mood(cs)),
        false => (Some(warnings.join(", ")), cs_mood(cs).max(Mood::Warn)),
    };
    json!({
        "cs": cs.cs, "name": format!("CS#{}", cs.cs), "host": cs.host, "state": cs_status(cs), "tier": cs.tier,
        "dir": data.dir, "device": data.device, "model": data.model, "serial": data.serial, "smart": smart,
        "journal": journal.as_ref().map(Drive::to_string), "total_bytes": cs.total_bytes, "free_bytes": cs.free_bytes,
        "latency_us": (cs.io_latency.operations > 0).then_some(cs.io_latency.mean_us), "mood": mood,
    })
}

fn mirrors(link: &mut MdsLink, _: &Path) -> Outcome<List> {
    let all = link.ask(ask::ListMirrors { directory: ROOT })?;
    let rows = all.iter().map(|info| {
        let mirror = &info.mirror;
        let is_late = mirror.max_lag_s != 0 && info.lag_s > mirror.max_lag_s;
        json!({
            "path": format!("/{}", info.path), "role": mirror.role.name(), "peer": mirror.peer, "lag_s": info.lag_s,
            "max_lag_s": mirror.max_lag_s, "synced_ms": mirror.has_synced.then_some(mirror.synced_ms),
            "mood": if is_late { Mood::Warn } else { Mood::Plain },
        })
    });
    Ok(List::sorted("path", rows.collect(), Value::Null))
}

/// A row for each host of each target. It reads the records without a session, which would be a change of the cluster.
fn targets(link: &mut MdsLink, etc: &Path) -> Outcome<List> {
    let root = iscsi_admin::settings::load(etc)?.root;
    let directories = match operations::resolve(link, &root) {
        Err(error) if error.status() == Some(Status::NotFound) => Vec::new(),
        root => entries(link, root?.file)?,
    };
    let mut rows = Vec::new();
    for directory in directories.iter().filter(|entry| check_iqn(&entry.name).is_ok()) {
        let file = directory.attr.file;
        let name = format!("{}target", iscsi_records::store::RECORD);
        let target: Target = match link.ask(ask::GetXattr { file, name }) {
            Ok(value) => serde_json::from_slice(&value)
                .map_err(|source| FetchError::TargetRecord { iqn: directory.name.clone(), source })?,
            // It is just being created, or deleted.
            Err(error) if matches!(error.status(), Some(Status::NoAttribute | Status::NotFound)) => continue,
            Err(error) => return Err(error.into()),
        };
        let is_lun =
            |entry: &&DirEntry| target.luns.iter().any(|lun| entry.name == format!("lun{}", lun.lun));
        let files = entries(link, file)?;
        let size_bytes: u64 = files.iter().filter(is_lun).map(|lun| lun.attr.size_bytes).sum();
        // The file of the first LUN stands for the target.
        let first = target.luns.first().map(|lun| format!("lun{}", lun.lun));
        let unserved = match files.iter().find(|entry| Some(&entry.name) == first.as_ref()) {
            Some(lun) => operations::volumes::unserved(link, lun.attr.file)?,
            None => Vec::new(),
        };
        let ways: Vec<_> =
            if target.ways.is_empty() { vec![None] } else { target.ways.iter().map(Some).collect() };
        for way in ways {
            let (status, mood) = match way {
                None => ("unregistered", Mood::Plain),
                Some(way) if !way.started => ("stopped", Mood::Plain),
                Some(way) if unserved.iter().any(|export| export.host == way.host) => ("unserved", Mood::Bad),
                Some(_) => ("started", Mood::Plain),
            };
            rows.push(json!({
                "iqn": target.iqn, "status": status, "host": way.map(|way| &way.host), "luns": target.luns.len(),
                "size_bytes": size_bytes, "portals": way.map_or(&target.portals, |way| &way.portals),
                "users": target.users, "mood": mood,
            }));
        }
    }
    Ok(List::sorted("iqn", rows, Value::Null))
}

fn entries(link: &mut MdsLink, directory: FileId) -> Outcome<Vec<DirEntry>> {
    let mut all: Vec<DirEntry> = Vec::new();
    loop {
        let after = all.last().map(|entry| entry.name.clone()).unwrap_or_default();
        let (entries, more) = link.ask(ask::ReadDir { directory, after, limit: 1000 })?;
        all.extend(entries);
        if !more {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_of_the_journals_drive_marks_its_server() {
        let cs = &admin::sample::cluster(1).cs[0];
        let drive = |warnings: &[&str]| Drive {
            serial: "Z1".into(),
            smart_warnings: Some(warnings.iter().map(|warning| warning.to_string()).collect()),
            ..Drive::default()
        };
        let shown = |drives| json!(["serial", "smart", "mood"].map(|key| drive_row(cs, &drives)[key].take()));
        assert_eq!(shown(ServerDrives::default()), json!(["", null, "plain"]));
        assert_eq!(shown(ServerDrives { data: drive(&[]), journal: None }), json!(["Z1", "ok", "plain"]));
        let worn = ServerDrives { data: drive(&[]), journal: Some(drive(&["worn out"])) };
        assert_eq!(shown(worn), json!(["Z1", "journal: worn out", "warn"]));
    }

    #[test]
    fn rows_are_found_and_sorted_before_they_are_cut_into_pages() {
        let row = |n: u64| {
            let iops = (n != 7).then_some(n);
            let mood = if n % 100 == 5 { "warn" } else { "plain" };
            json!({ "path": format!("/Vm {n}"), "iops": iops, "mood": mood })
        };
        let rows: Vec<Value> = (0..250).map(row).collect();
        for (query, found, shown, first) in [
            ("", 250, 100, "/Vm 0"),
            ("page=99", 250, 50, "/Vm 200"),
            ("sort=iops", 250, 100, "/Vm 7"),
            ("sort=iops&reverse=1&page=1", 250, 100, "/Vm 149"),
            ("sort=nothing&page=x", 250, 100, "/Vm 0"),
            ("find=vm%2024&sort=path&reverse=1", 11, 11, "/Vm 249"),
            ("sort=path&page=1", 250, 100, "/Vm 100"),
            ("sort=path&reverse=1", 250, 100, "/Vm 249"),
            ("unwell=1", 3, 3, "/Vm 5"),
        ] {
            let head = format!("GET /api/volumes?{query} HTTP/1.1\r\nHost: a\r\n\r\n");
            let page = select(&rows, &Request::parse(head.as_bytes(), [127, 0, 0, 1].into()).unwrap());
            let got = json!([page["found"], page["rows"].as_array().unwrap().len(), page["rows"][0]["path"]]);
            assert_eq!(got, json!([found, shown, first]), "{query}");
        }
    }
}
