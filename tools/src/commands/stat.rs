//! `stat`: what the cluster says of itself.

use crate::conf::Conf;
use crate::tables::{self, ChunksInState, Grid, Mood, Table, human, table, time};
use crate::{Context, Outcome, page_of, print_page};
use serde::Serialize;
use shards::output::{one_line, printable};
use shards::plural;
use wire::ask;
use wire::coding::{CodingStat, SpaceCost};
use wire::mds_api::{ChunkCounts, ClusterStat, CsInfo, Event, Health, TrashTotals};

pub fn stat(context: &Context, conf: &Conf, xml: bool) -> Outcome {
    let mut link = context.link()?;
    let (s, health) = super::health::ask_with_stat(&mut link)?;
    let trash = super::trash::totals(&mut link);
    let sites = admin::sites::stat(&mut link);
    let coding = admin::coding::stat(&mut link);
    let cost = coding.and_then(|_| admin::coding::cost(&mut link));
    let policy = link.has_master().then(|| admin::properties::root_policy(&mut link, &s));
    let per_domain = policy.map(|policy| policy.per_domain).filter(|most| *most > 0);
    let extras = Extras { per_domain, trash, coding, cost, sites: sites.as_ref() };
    if context.json {
        // The master may have gone meanwhile: what it said before still stands.
        let drives =
            link.has_master().then(|| super::drives::ask(&mut link).ok()).flatten().unwrap_or_default();
        return crate::print_json(&WithExtras { stat: super::drives::stat_with_drives(&s, &drives), extras });
    }
    match (per_domain.is_some() || trash.is_some() || extras.coding.is_some() || sites.is_some())
        .then_some(WithExtras { stat: &s, extras })
    {
        Some(all) if xml => print_page(as_xml(&all)?),
        None if xml => print_page(as_xml(&s)?),
        _ => print_page(page_with(&s, &health, conf, extras)?),
    }
    Ok(())
}

/// What is shown only in a cluster that has it.
#[derive(Clone, Copy, Default, Serialize)]
struct Extras<'a> {
    /// That of the root, beside `default_policy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    per_domain: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trash: Option<TrashTotals>,
    #[serde(skip_serializing_if = "Option::is_none")]
    coding: Option<CodingStat>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cost: Option<SpaceCost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sites: Option<&'a wire::mds_api::SitesStat>,
}

#[derive(Serialize)]
struct WithExtras<'a, S> {
    #[serde(flatten)]
    stat: S,
    #[serde(flatten)]
    extras: Extras<'a>,
}

pub fn ask(context: &Context) -> Outcome<Box<ClusterStat>> {
    Ok(context.link()?.ask(ask::GetClusterStat)?)
}

/// The output for people.
pub fn page(s: &ClusterStat, health: &Health, conf: &Conf) -> Outcome<String> {
    page_with(s, health, conf, Extras::default())
}

fn page_with(s: &ClusterStat, health: &Health, conf: &Conf, extras: Extras<'_>) -> Outcome<String> {
    let hosts = !conf.numeric_addrs;
    let mds = sorted(tables::mds(&s.mds), conf.mds_sort.as_deref())?;
    let cs = sorted(tables::cs_at_once(&s.cs, hosts), conf.cs_sort.as_deref())?;
    let clients = sorted(tables::clients(&s.clients, hosts), conf.clnt_sort.as_deref())?;
    let [mds_line, cs_line] = tables::server_lines(s);
    let [fs_line, io_line] = tables::use_lines(s);
    let per_domain =
        extras.per_domain.map(|most| format!(", at most {most} in a {}", s.default_policy.domain));
    let per_domain = per_domain.unwrap_or_default();
    let mut lines = vec![
        format!("Cluster '{}': {}", s.cluster, s.status),
        format!("Space: [{}] {}", verdict(tables::space_mood(s, conf)), tables::space_line(s)),
        mds_line,
        cs_line,
        format!("License: {}", s.license),
        format!(
            "Replication: {} norm, {} limit{per_domain}",
            s.default_policy.normal, s.default_policy.minimum
        ),
        chunks_line(&s.chunks),
        fs_line,
        io_line,
    ];
    lines.extend(extras.sites.map(admin::sites::line));
    lines.extend(extras.coding.map(|coding| format!("Erasure coding: {}", admin::coding::line(&coding))));
    lines.extend(extras.cost.as_ref().map(admin::coding::cost_line));
    lines.extend(extras.trash.map(|trash| format!("Trash: {}", super::trash::describe(trash))));
    let r = &s.repair;
    if r.waiting + r.copying + r.without_place > 0 {
        let left = r.seconds_left.map_or("-".into(), |s| format!("{s} s"));
        lines.push(format!(
            "Repair: {} queued, {} copying, {} without a target server, {} done at {:.1}/s, {left} left",
            plural(r.waiting, "chunk"),
            r.copying,
            r.without_place,
            r.done,
            r.chunks_per_s
        ));
    }
    if !health.conditions.is_empty() {
        lines.push(format!("Health: {} ('pstorage health' explains)", super::health::codes(health)));
    }
    let mut tables = vec![printed(&mds), printed(&cs)];
    tables.extend(caches(&s.cs));
    if !s.clients.is_empty() {
        tables.push(printed(&clients));
    }
    let tables: String = tables.iter().map(|table| format!("\n\n{table}")).collect();
    Ok(page_of(&lines) + &tables)
}

fn printed(grid: &Grid) -> Table {
    let mut t = table(&grid.heads);
    for row in &grid.rows {
        t.add_row(row.cells.iter().map(|cell| &cell.text));
    }
    t
}

fn sorted(mut grid: Grid, wish: Option<&str>) -> Result<Grid, String> {
    if let Some(wish) = wish {
        let order = grid.order(wish)?;
        grid.sort(&order);
    }
    Ok(grid)
}

/// The same names and values as with `--json`, without the drives.
fn as_xml(stat: &impl Serialize) -> Result<String, String> {
    let mut text = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
    let mut to =
        quick_xml::se::Serializer::with_root(&mut text, Some("pstorage_stat")).map_err(|e| e.to_string())?;
    to.indent(' ', 2);
    stat.serialize(to).map_err(|e| e.to_string())?;
    // Line feeds and tabs within values become references; those between elements are the layout.
    let leaf = regex::Regex::new("<[^/<>]+>[^<]*</").expect("a valid expression");
    let text = leaf
        .replace_all(&text, |leaf: &regex::Captures| leaf[0].replace('\n', "&#10;").replace('\t', "&#9;"));
    // XML 1.0 can't hold other control characters, not even as references.
    Ok(printable(&text).into())
}

fn verdict(mood: Mood) -> &'static str {
    match mood {
        Mood::Bad => "ERROR",
        Mood::Warn => "WARNING",
        Mood::Good | Mood::Plain => "OK",
    }
}

/// The states of all chunks, as the guide shows them.
fn chunks_line(c: &ChunkCounts) -> String {
    let share = |n: u64| if c.total == 0 { 0.0 } else { 100.0 * n as f64 / c.total as f64 };
    let words = |(at, of): (usize, ChunksInState)| match at {
        0..7 => Some(format!("{} ({:.2}%) {}", of.count, share(of.count), of.state)),
        7..12 => Some(format!("{} {}", of.count, of.state)),
        // Rare, and always a reason to act.
        _ => (of.count > 0).then(|| format!("{} {} ({})", of.count, of.state, of.meaning)),
    };
    let states: Vec<String> = tables::chunk_states(c).into_iter().enumerate().filter_map(words).collect();
    format!("Chunks: [{}] {}", verdict(tables::chunks_mood(c)), states.join(", "))
}

/// The read caches of chunk servers that have one.
fn caches(all: &[CsInfo]) -> Option<Table> {
    let mut t = table(&["CSID", "CACHE", "CACHED", "HITS", "MISSES", "HIT RATE"]);
    for cs in all.iter().filter(|cs| cs.cache_total_bytes > 0) {
        let reads = cs.cache_hits + cs.cache_misses;
        let rate = (cs.cache_hits * 100).checked_div(reads).map_or("-".into(), |rate| format!("{rate}%"));
        t.add_row([
            cs.cs.to_string(),
            human(cs.cache_total_bytes),
            human(cs.cached_bytes),
            cs.cache_hits.to_string(),
            cs.cache_misses.to_string(),
            rate,
        ]);
    }
    (t.row_count() > 0).then_some(t)
}

pub fn event_line(e: &Event) -> String {
    format!("{} {:<4} {} {}", time(e.time_ms), e.system, tables::severity(e.severity), one_line(&e.message))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_line_of_chunks_says_how_bad_it_is() {
        let line = |healthy, degraded, blocked| {
            let total = healthy + degraded + blocked;
            super::chunks_line(&super::ChunkCounts {
                total,
                healthy,
                degraded,
                blocked,
                ..Default::default()
            })
        };
        assert!(line(4, 0, 0).starts_with("Chunks: [OK] 4 (100.00%) healthy, 0 (0.00%) standby, "));
        assert!(line(3, 1, 0).starts_with("Chunks: [WARNING] 3 (75.00%) healthy"));
        assert!(line(3, 0, 1).starts_with("Chunks: [ERROR]"));
        assert!(line(0, 0, 0).starts_with("Chunks: [OK] 0 (0.00%) healthy"));
        let lossy = super::ChunkCounts { total: 1, healthy: 1, lossy: 1, ..Default::default() };
        let lossy = super::chunks_line(&lossy);
        assert!(lossy.starts_with("Chunks: [ERROR]") && lossy.contains("0 unique, 1 lossy ("), "{lossy}");
    }

    #[test]
    fn names_stay_text() {
        let mut stat = crate::sample::cluster(1);
        stat.cs[0].host = "h\u{9b}<&".into();
        stat.clients[0].mount_point = "/m\x1b[2J\nFAKE\u{ffff}".into();
        let page = super::page(&stat, &crate::sample::health(&stat), &super::Conf::default()).unwrap();
        assert!(page.contains(r"h\u009b<&") && page.contains(r"/m\u001b[2J\nFAKE\uffff"), "{page}");
        let xml = super::as_xml(&stat).unwrap();
        assert!(xml.contains(r"h\u009b&lt;&amp;") && xml.contains(r"/m\u001b[2J&#10;FAKE"), "{xml}");
        assert!(!xml.contains(|c: char| c.is_control() && c != '\n' || c == '\u{ffff}'), "{xml}");
    }
}
