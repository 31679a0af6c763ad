//! `what-if`: what the loss or the addition of servers would do. The master plans it page by page, and this adds up.

mod saving;
mod targets;
mod time;

use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use mds::copy_time::RateOrigin;
use serde_json::json;
use shards::output::one_line;
use shards::{input, plural};
use std::collections::BTreeMap;
use targets::Loss;
use time::Estimate;
use wire::ask;
use wire::license::size_text;
use wire::mds_api::{ClusterStat, Fate, MAX_WHAT_IF_PATHS, WhatIfPage, WhatIfPlan};
use wire::{CsId, FileId};

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub struct Arguments {
    /// What is lost for good: hosts by name or address, racks (ROOM.ROW.RACK), rows, rooms, or chunk servers by number.
    #[arg(long, value_name = "HOST|RACK|CS", num_args = 1.., value_delimiter = ',', group = "change")]
    lose: Vec<String>,
    /// The new disks of one host: [COUNTx]SIZE[,host=NAME][,location=ROOM.ROW.RACK][,tier=N], such as 4x8T.
    #[arg(long, value_name = "DISKS", num_args = 1.., group = "change")]
    add: Vec<String>,
    /// Estimate the space that the replicated data would take with this encoding, and with compression.
    #[arg(long, value_name = "K+M|auto", value_parser = saving::parse_choice, group = "change",
          conflicts_with_all = ["lose", "add", "rate", "max_files"])]
    encoding: Option<saving::Choice>,
    /// The file or directory that would get the encoding. [default: /]
    #[arg(long, value_name = "PATH", conflicts_with_all = ["lose", "add"])]
    pub below: Option<String>,
    #[command(flatten)]
    pub paths: crate::Paths,
    /// What one chunk server copies in a second, for the estimate of the time. [default: as measured in the cluster]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Name at most so many files, the worst first.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    max_files: usize,
}

fn parse_rate(text: &str) -> Outcome<u64> {
    match input::size(input::per_second(text)?, 1)? {
        ..4096 => Err("give a unit, as in 100M".into()),
        rate => Ok(rate),
    }
}

/// The sum of all pages.
#[derive(Default)]
struct Forecast {
    chunks: BTreeMap<Fate, u64>,
    files: BTreeMap<FileId, Fate>,
    sent: BTreeMap<CsId, u64>,
    received: BTreeMap<CsId, u64>,
    /// Its lists are empty.
    sums: WhatIfPage,
}

impl Forecast {
    fn add(&mut self, mut page: WhatIfPage) {
        page.chunks.drain(..).for_each(|(fate, count)| *self.chunks.entry(fate).or_default() += count);
        for (file, fate) in page.files.drain(..) {
            self.files.entry(file).and_modify(|worst| *worst = fate.max(*worst)).or_insert(fate);
        }
        page.sent.drain(..).for_each(|(cs, bytes)| *self.sent.entry(cs).or_default() += bytes);
        page.received.drain(..).for_each(|(cs, bytes)| *self.received.entry(cs).or_default() += bytes);
        page.copies += self.sums.copies;
        page.without_room_bytes += self.sums.without_room_bytes;
        page.without_server_bytes += self.sums.without_server_bytes;
        page.sharing_chunks += self.sums.sharing_chunks;
        self.sums = page;
    }

    fn copy_bytes(&self) -> u64 {
        self.received.values().sum()
    }

    fn fits(&self) -> bool {
        self.sums.without_room_bytes + self.sums.without_server_bytes == 0
    }
}

/// The word in JSON, and the one for people.
fn words(fate: Fate) -> (&'static str, &'static str) {
    match fate {
        Fate::WritesWait => ("writes_wait", "writes wait for the rebuild"),
        Fate::WritesStall => ("writes_stall", "writes stall"),
        Fate::Unavailable => ("unavailable", "unavailable"),
        Fate::Lost => ("lost", "LOST"),
    }
}

fn forecast(link: &mut MdsLink, mut plan: WhatIfPlan) -> Outcome<Forecast> {
    let mut forecast = Forecast::default();
    loop {
        forecast.add(link.ask(ask::PlanWhatIf { plan: plan.clone() })?);
        let Some(last) = forecast.sums.next else { return Ok(forecast) };
        (plan.after, plan.received) =
            (last, forecast.received.iter().map(|(cs, bytes)| (*cs, *bytes)).collect());
    }
}

fn worst_files(link: &mut MdsLink, forecast: &Forecast, count: usize) -> Outcome<Vec<(String, Fate)>> {
    let mut files: Vec<(FileId, Fate)> = forecast.files.iter().map(|(file, fate)| (*file, *fate)).collect();
    files.sort_by_key(|(_, fate)| std::cmp::Reverse(*fate));
    files.truncate(count);
    let mut named = Vec::new();
    for some in files.chunks(MAX_WHAT_IF_PATHS) {
        let paths = link.ask(ask::FilePaths { files: some.iter().map(|(file, _)| *file).collect() })?;
        named.extend(paths.into_iter().zip(some.iter().map(|(_, fate)| *fate)));
    }
    named.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    Ok(named)
}

/// The metadata servers that would vote, and all that have a vote.
fn voters(stat: &ClusterStat, loss: &Loss) -> (usize, usize) {
    let all = stat.mds.iter().filter(|mds| mds.voter);
    (all.clone().filter(|mds| mds.available && !loss.mds.contains(&mds.mds)).count(), all.count())
}

fn about(seconds: u64) -> String {
    match seconds {
        ..120 => plural(seconds.max(1), "second"),
        120..7200 => plural(seconds.div_ceil(60), "minute"),
        7200..259_200 => plural(seconds.div_ceil(3600), "hour"),
        _ => plural(seconds.div_ceil(86_400), "day"),
    }
}

pub fn what_if(context: &Context, arguments: &Arguments) -> Outcome {
    if let Some(choice) = arguments.encoding {
        return saving::what_if(context, choice, arguments.below.as_deref().unwrap_or("/"));
    }
    let added = targets::added(&arguments.add)?;
    let mut link = context.link()?;
    let (stat, health) = super::health::ask_with_stat(&mut link)?;
    let loss = targets::lost(&arguments.lose, &stat, &admin::sites::ask(&mut link, false)?.mds)?;
    let settings = link.ask(ask::GetConfig)?;
    let setting = |key: &str| settings.iter().find(|s| s.key == key).map(|s| s.value);
    let send_limit =
        setting(mds::state::config::COPY_RATE_MB).filter(|rate| *rate > 0).map(|rate| rate << 20);
    let delay_s = setting(mds::state::config::OFFLINE_TIMEOUT_MS).unwrap_or(0).div_ceil(1000);

    let (disks, added_bytes) = (added.len(), added.iter().map(|server| server.total_bytes).sum());
    // A server that was made and never started holds nothing, and placement does not know it.
    let has_run =
        |cs: &CsId| stat.cs.iter().any(|info| info.cs == *cs && (info.replicas > 0 || info.total_bytes > 0));
    let lost = loss.cs.iter().copied().filter(has_run).collect();
    let forecast = forecast(&mut link, WhatIfPlan { lost, added, ..WhatIfPlan::default() })?;
    let files = worst_files(&mut link, &forecast, arguments.max_files)?;
    let sums = &forecast.sums;
    let rates = time::disk_rates(&mut link, &stat)?;
    let estimate = Estimate::of(&forecast, &rates, arguments.rate, send_limit);
    let (rate_basis, rate_text) = estimate.words();
    let (voting, all_voters) = voters(&stat, &loss);
    let has_quorum = 2 * voting > all_voters;

    let mut lines = Vec::new();
    if !arguments.lose.is_empty() {
        let cs = loss.cs.iter().map(|cs| format!("CS#{cs}"));
        let names: Vec<String> = cs.chain(loss.mds.iter().map(|mds| format!("MDS#{mds}"))).collect();
        lines.push(format!("Lost: {}", names.join(", ")));
    }
    if disks > 0 {
        lines.push(format!("Added: {}, {}", plural(disks, "chunk server"), size_text(added_bytes)));
    }
    if !has_quorum {
        lines.push(format!(
            "Metadata: no quorum ({voting} of {all_voters} servers remain), so ALL files stall until 'recover-mds'"
        ));
    }
    lines.push(match forecast.files.len() {
        0 => "Files: none would lose data, or wait for a chunk server".into(),
        count => format!("Files: {count} would be affected"),
    });
    lines.extend(files.iter().map(|(path, fate)| format!("  {}: {}", words(*fate).1, one_line(path))));
    if files.len() < forecast.files.len() {
        lines.push(format!("  and {} more (--max-files)", forecast.files.len() - files.len()));
    }
    lines.push(match sums.copies {
        0 => "Rebuild: nothing is copied".into(),
        copies => format!(
            "Rebuild: {} in {} from {} to {}, in about {}",
            size_text(forecast.copy_bytes()),
            shards::plural_as(copies, "copy", "copies"),
            plural(forecast.sent.len(), "server"),
            forecast.received.len(),
            about(estimate.seconds),
        ),
    });
    lines.extend((sums.copies > 0).then(|| format!("  {rate_text}")));
    if sums.is_rebuild_paused {
        lines.push(
            "  It does not begin until you raise mds.wd.max_offline_cs_hosts, or remove the servers".into(),
        );
    } else if sums.copies > 0 && !loss.cs.is_empty() {
        lines.push(format!(
            "  It begins after {} (mds.wd.offline_tout), or at once where writes wait",
            about(delay_s)
        ));
    }
    for (bytes, why) in [
        (sums.without_room_bytes, "the other servers are too full"),
        (sums.without_server_bytes, "too few servers remain"),
    ] {
        lines.extend((bytes > 0).then(|| format!("  {} DO NOT FIT: {why}", size_text(bytes))));
    }
    if sums.sharing_chunks > 0 {
        lines.push(format!("  Too few failure domains remain for {}", plural(sums.sharing_chunks, "chunk")));
    }
    if sums.rebalance_bytes > 0 {
        let rate = arguments.rate.unwrap_or(rates.usual.bytes_per_s);
        let is_known = arguments.rate.is_some() || rates.usual.origin == RateOrigin::Measured;
        let time = about(sums.rebalance_bytes.div_ceil(rate.saturating_mul(disks as u64)));
        lines.push(format!(
            "Rebalancing: up to {} move to the new servers, in {time} at best, at {}{}/s each",
            size_text(sums.rebalance_bytes),
            if is_known { "" } else { "an assumed " },
            size_text(rate)
        ));
    }
    let [before, after] = [stat.fs.available_bytes, sums.allocatable_bytes].map(size_text);
    lines.push(format!("Allocatable space: {after} afterwards, {before} at present"));
    let no_room = health::Code::NoRoomForRebuild.name();
    let warning = health.conditions.iter().find(|condition| condition.code == no_room);
    lines.extend(warning.map(|warning| format!("Warning at present: {no_room}: {}", warning.cause)));
    lines.push("Nothing was changed.".into());

    let fates = [Fate::WritesWait, Fate::WritesStall, Fate::Unavailable, Fate::Lost];
    let chunks = fates.map(|fate| (words(fate).0, forecast.chunks.get(&fate).copied().unwrap_or(0)));
    let facts = json!({
        "lost_cs": loss.cs, "lost_mds": loss.mds, "added_cs": disks, "has_quorum": has_quorum,
        "chunks": BTreeMap::from(chunks),
        "affected_files": forecast.files.len(),
        "files": files.iter().map(|(path, fate)| json!({ "path": path, "fate": words(*fate).0 })).collect::<Vec<_>>(),
        "copies": sums.copies, "copy_bytes": forecast.copy_bytes(), "copy_seconds": estimate.seconds,
        "copy_bytes_per_s": estimate.bytes_per_s, "rate_basis": rate_basis, "delay_seconds": delay_s,
        "rebuild_paused": sums.is_rebuild_paused, "fits": forecast.fits(),
        "without_room_bytes": sums.without_room_bytes, "without_server_bytes": sums.without_server_bytes,
        "sharing_chunks": sums.sharing_chunks, "rebalance_bytes": sums.rebalance_bytes,
        "allocatable_bytes": sums.allocatable_bytes,
        "warnings": Vec::from_iter(warning.map(|warning| &warning.code)),
    });
    context.tell_page(facts, &lines.join("\n"))
}
