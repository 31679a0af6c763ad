//! The tables of `stat` and `top`: one row for each service or event, sorted and filtered as the administrator wishes.
//! Also how all commands show tables, sizes and times.

pub mod volumes;

use crate::conf::Conf;
pub use admin::display::*;
use comfy_table::presets;
use shards::plural;
use shards::text::Civil;
use std::cmp::Ordering;
use wire::cs_api::LatencyStat;
use wire::mds_api::{
    ChunkCounts, ClientInfo, ClusterStat, CsInfo, CsStatus, Event, FsStat, MdsInfo, Severity,
};

/// What a cell is sorted by.
#[derive(Clone, PartialEq, Debug)]
enum Key {
    Text(String),
    Number(f64),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Cell {
    pub text: String,
    key: Key,
}

impl Cell {
    fn text(text: impl Into<String>) -> Cell {
        let text = shards::output::one_line(&text.into()).into_owned();
        Cell { key: Key::Text(text.to_lowercase()), text }
    }

    fn number(number: u64) -> Cell {
        Cell { text: number.to_string(), key: Key::Number(number as f64) }
    }

    fn bytes(bytes: u64) -> Cell {
        Cell { text: human(bytes), key: Key::Number(bytes as f64) }
    }

    fn rate(bytes_per_s: u64) -> Cell {
        Cell::as_number(format!("{}/s", human(bytes_per_s)), bytes_per_s as f64)
    }

    fn percent(percent: u32) -> Cell {
        Cell::as_number(format!("{percent}%"), percent.into())
    }

    /// The mean and the longest time in ms.
    fn latency(of: LatencyStat) -> Cell {
        let ms = |us: u32| f64::from(us) / 1000.0;
        match of.operations {
            0 => Cell::as_number("-".into(), 0.0),
            _ => Cell::as_number(format!("{:.1}/{:.1}", ms(of.mean_us), ms(of.max_us)), ms(of.mean_us)),
        }
    }

    /// A number that is not known: sorted before all others.
    fn unknown() -> Cell {
        Cell::as_number("-".into(), -1.0)
    }

    /// Shown as `text`, sorted as `number`.
    fn as_number(text: String, number: f64) -> Cell {
        Cell { text, key: Key::Number(number) }
    }

    pub fn is_number(&self) -> bool {
        matches!(self.key, Key::Number(_))
    }

    fn cmp(&self, other: &Cell) -> Ordering {
        match (&self.key, &other.key) {
            (Key::Number(a), Key::Number(b)) => a.total_cmp(b),
            (Key::Text(a), Key::Text(b)) => a.cmp(b),
            (Key::Number(_), Key::Text(_)) => Ordering::Less,
            (Key::Text(_), Key::Number(_)) => Ordering::Greater,
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    pub cells: Vec<Cell>,
    pub mood: Mood,
    /// Number of the service or event, unique in its table.
    pub id: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Grid {
    pub heads: Vec<&'static str>,
    pub rows: Vec<Row>,
}

impl Grid {
    /// The column of that name, in any case.
    pub fn column(&self, name: &str) -> Option<usize> {
        self.heads.iter().position(|head| head.eq_ignore_ascii_case(name))
    }

    /// Sorts by the first of `order`; rows that are equal there by the second, and so on. Otherwise the order stays.
    pub fn sort(&mut self, order: &[(usize, bool)]) {
        self.rows.sort_by(|a, b| {
            order.iter().fold(Ordering::Equal, |so_far, (column, inverse)| {
                let now = a.cells[*column].cmp(&b.cells[*column]);
                so_far.then(if *inverse { now.reverse() } else { now })
            })
        });
    }

    /// Adds columns of another table of the same services, in the same order, before the last `keep` columns.
    fn with(mut self, other: &Grid, columns: &[&str], keep: usize) -> Grid {
        for name in columns {
            let (from, to) = (other.column(name).expect("a column of it"), self.heads.len() - keep);
            self.heads.insert(to, other.heads[from]);
            for (row, other) in self.rows.iter_mut().zip(&other.rows) {
                row.cells.insert(to, other.cells[from].clone());
            }
        }
        self
    }

    /// Keeps rows in which some cell contains `text`, in any case.
    pub fn filter(&mut self, text: &str) {
        let text = text.to_lowercase();
        self.rows.retain(|row| row.cells.iter().any(|cell| cell.text.to_lowercase().contains(&text)));
    }

    /// Reads `key1[=inv],key2…`.
    ///
    /// # Errors
    /// A sentence that names the columns there are.
    pub fn order(&self, wish: &str) -> Result<Vec<(usize, bool)>, String> {
        wish.split(',')
            .map(|key| {
                let (name, how) = key.split_once('=').unwrap_or((key, ""));
                let name = shards::input::bare(name);
                let column = self.column(name).ok_or_else(|| {
                    format!(
                        "no column '{name}' to sort by; there are {}",
                        self.heads.join(", ").to_lowercase()
                    )
                })?;
                match &*shards::input::keyword(how) {
                    "" => Ok((column, false)),
                    "inv" => Ok((column, true)),
                    _ => Err(format!("'{key}': expected KEY or KEY=inv")),
                }
            })
            .collect()
    }
}

/// Which facts of the chunk servers are shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CsView {
    /// The table of the guide.
    #[default]
    General,
    Traffic,
    Placement,
    /// Read cache, scrub, and how returned replicas were brought up to date.
    Upkeep,
}

impl CsView {
    pub fn next(self) -> CsView {
        match self {
            CsView::General => CsView::Traffic,
            CsView::Traffic => CsView::Placement,
            CsView::Placement => CsView::Upkeep,
            CsView::Upkeep => CsView::General,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            CsView::General => "general",
            CsView::Traffic => "traffic",
            CsView::Placement => "placement",
            CsView::Upkeep => "upkeep",
        }
    }
}

/// A table whose rows take one line each, whatever names they hold.
pub struct Table(comfy_table::Table);

impl Table {
    pub fn add_row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        self.0.add_row(cells.into_iter().map(|cell| shards::output::one_line(cell.as_ref()).into_owned()));
    }

    pub fn row_count(&self) -> usize {
        self.0.row_count()
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

pub fn table(heads: &[&str]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_preset(presets::NOTHING).set_header(heads);
    Table(table)
}

/// `YYYY-MM-DD hh:mm:ss`, UTC.
pub fn iso_time(unix_ms: u64) -> String {
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(unix_ms / 1000);
    format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
}

/// [`iso_time`] with milliseconds, to find a request in a log.
pub fn precise_iso_time(unix_ms: u64) -> String {
    format!("{}.{:03}", iso_time(unix_ms), unix_ms % 1000)
}

/// `DD-MM-YY hh:mm:ss.mmm`, UTC. Only for `discover`, `get-event` and `top`, whose form is that of Parallels Cloud Storage.
pub fn time(unix_ms: u64) -> String {
    let c = Civil::from_unix_s(unix_ms / 1000);
    format!(
        "{:02}-{:02}-{:02} {:02}:{:02}:{:02}.{:03}",
        c.day,
        c.month,
        c.year % 100,
        c.hour,
        c.minute,
        c.second,
        unix_ms % 1000
    )
}

fn host(name: &str, shown: bool) -> Cell {
    Cell::text(if shown { name } else { "-" })
}

pub fn mds(all: &[MdsInfo]) -> Grid {
    let row = |m: &MdsInfo| {
        let id = format!("{}{}", if m.master { "M " } else { "  " }, m.mds);
        let known = |cell| if m.uptime_ms > 0 { cell } else { Cell::unknown() };
        let cells = vec![
            Cell::as_number(id, m.mds.0 as f64),
            Cell::text(mds_status(m)),
            known(Cell::percent(m.busy.journal_percent)),
            Cell::number(m.commits),
            known(Cell::percent(m.busy.cpu_percent)),
            known(Cell::bytes(m.memory_bytes)),
            known(Cell::as_number(duration(m.uptime_ms / 1000), m.uptime_ms as f64)),
            Cell::text(m.addr.to_string()),
        ];
        Row { cells, mood: mds_mood(m), id: m.mds.0 }
    };
    Grid {
        heads: vec!["MDSID", "STATUS", "%CTIME", "COMMITS", "%CPU", "MEM", "UPTIME", "HOST"],
        rows: all.iter().map(row).collect(),
    }
}

pub fn cs(all: &[CsInfo], view: CsView, hosts: bool) -> Grid {
    let row = |cs: &CsInfo| {
        let reads = cs.cache_hits + cs.cache_misses;
        let hit_percent = (cs.cache_hits * 100).checked_div(reads);
        let mut cells = vec![Cell::number(cs.cs.0.into()), Cell::text(cs_status(cs))];
        cells.extend(match view {
            CsView::General => vec![
                Cell::bytes(cs.total_bytes),
                Cell::bytes(cs.free_bytes),
                Cell::number(cs.replicas),
                Cell::percent(cs.io_wait_percent),
                Cell::latency(cs.io_latency),
                Cell::number(cs.queue_depth.into()),
                host(&cs.host, hosts),
                Cell::text(&*cs.flags),
            ],
            CsView::Traffic => vec![
                Cell::rate(cs.read_bytes_per_s),
                Cell::rate(cs.write_bytes_per_s),
                Cell::number(cs.read_ops_per_s),
                Cell::number(cs.write_ops_per_s),
                Cell::latency(cs.io_latency),
                host(&cs.host, hosts),
            ],
            CsView::Placement => vec![
                Cell::number(cs.tier.into()),
                Cell::text(if cs.location.is_empty() { "-" } else { &cs.location }),
                Cell::number(cs.shard_addrs.len() as u64),
                Cell::number(cs.replicas),
                Cell::as_number(
                    format!("{}%", used_percent(cs.total_bytes, cs.free_bytes)),
                    used_percent(cs.total_bytes, cs.free_bytes) as f64,
                ),
                host(&cs.host, hosts),
            ],
            CsView::Upkeep => vec![
                Cell::bytes(cs.cache_total_bytes),
                Cell::bytes(cs.cached_bytes),
                Cell::as_number(
                    hit_percent.map_or("-".into(), |p| format!("{p}%")),
                    hit_percent.map_or(-1.0, |p| p as f64),
                ),
                Cell::as_number(
                    format!("{:.0}% of pass {}", cs.scrub_percent(), cs.scrub_passes + 1),
                    cs.scrub_passes as f64 * 100.0 + cs.scrub_percent(),
                ),
                Cell::number(cs.scrub_damaged),
                Cell::number(cs.catch_ups),
                Cell::number(cs.full_copies),
            ],
        });
        Row { cells, mood: cs_mood(cs), id: cs.cs.0.into() }
    };
    let heads: &[&str] = match view {
        CsView::General => {
            &["CSID", "STATUS", "SPACE", "FREE", "REPLICAS", "IOWAIT", "IOLAT(ms)", "QDEPTH", "HOST", "FLAGS"]
        }
        CsView::Traffic => &["CSID", "STATUS", "READ", "WRITE", "RD_OPS", "WR_OPS", "IOLAT(ms)", "HOST"],
        CsView::Placement => &["CSID", "STATUS", "TIER", "LOCATION", "SHARDS", "REPLICAS", "USED", "HOST"],
        CsView::Upkeep => {
            &["CSID", "STATUS", "CACHE", "CACHED", "HITS", "SCRUB", "DAMAGED", "CATCHUPS", "FULLCOPIES"]
        }
    };
    Grid { heads: heads.to_vec(), rows: all.iter().map(row).collect() }
}

/// The table of `stat`, which has as much room as it needs.
pub fn cs_at_once(all: &[CsInfo], hosts: bool) -> Grid {
    let view = |view| cs(all, view, hosts);
    view(CsView::General).with(&view(CsView::Placement), &["TIER", "LOCATION"], 2).with(
        &view(CsView::Upkeep),
        &["SCRUB", "DAMAGED"],
        0,
    )
}

pub fn clients(all: &[ClientInfo], hosts: bool) -> Grid {
    let row = |c: &ClientInfo| {
        let load = match c.load {
            None => [(); 6].map(|()| Cell::unknown()),
            Some(load) => [
                Cell::rate(load.read_bytes_per_s),
                Cell::rate(load.write_bytes_per_s),
                Cell::number(load.read_ops_per_s),
                Cell::number(load.write_ops_per_s),
                Cell::number(load.fsyncs_per_s),
                Cell::latency(load.io_latency),
            ],
        };
        let mut cells = vec![Cell::number(c.client.0), Cell::number(c.leases.into())];
        cells.extend(load);
        cells.extend([host(&c.host, hosts), Cell::text(&*c.mount_point)]);
        Row { cells, mood: Mood::Plain, id: c.client.0 }
    };
    Grid {
        heads: vec![
            "CLID", "LEASES", "READ", "WRITE", "RD_OPS", "WR_OPS", "FSYNCS", "IOLAT", "HOST", "MOUNT",
        ],
        rows: all.iter().map(row).collect(),
    }
}

pub fn busy_files(all: &[wire::usage::BusyFile], hosts: bool) -> Grid {
    let row = |f: &wire::usage::BusyFile| {
        let limit =
            |per_s: u64, cell: fn(u64) -> Cell| if per_s == 0 { Cell::unknown() } else { cell(per_s) };
        let cells = vec![
            Cell::text(&*f.path),
            Cell::rate(f.per_s.read_bytes),
            Cell::rate(f.per_s.write_bytes),
            Cell::number(f.per_s.reads),
            Cell::number(f.per_s.writes),
            limit(f.limits.operations.per_s, Cell::number),
            limit(f.limits.bytes.per_s, Cell::rate),
            Cell::number(f.client.0),
            host(&f.host, hosts),
        ];
        Row { cells, mood: Mood::Plain, id: f.file.0 }
    };
    Grid {
        heads: vec!["FILE", "READ", "WRITE", "RD_OPS", "WR_OPS", "IOPS_MAX", "BW_MAX", "CLID", "HOST"],
        rows: all.iter().map(row).collect(),
    }
}

/// The newest first. Messages of severity info are left out unless `verbose`.
pub fn events<'a>(all: impl DoubleEndedIterator<Item = &'a Event>, verbose: bool) -> Grid {
    let row = |e: &Event| Row {
        cells: vec![
            Cell::as_number(time(e.time_ms), e.time_ms as f64),
            Cell::text(&*e.system),
            Cell::text(severity(e.severity)),
            Cell::text(&*e.message),
        ],
        mood: match e.severity {
            Severity::Info => Mood::Plain,
            Severity::Warn => Mood::Warn,
            Severity::Err => Mood::Bad,
        },
        id: e.number,
    };
    Grid {
        heads: vec!["TIME", "SYS", "SEV", "MESSAGE"],
        rows: all.rev().filter(|e| verbose || e.severity != Severity::Info).map(row).collect(),
    }
}

pub fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Info => "INF",
        Severity::Warn => "WRN",
        Severity::Err => "ERR",
    }
}

/// How many chunks are in each state, with what the state means.
pub fn chunks(counts: &ChunkCounts) -> Grid {
    let share = |n: u64| if counts.total == 0 { 0.0 } else { 100.0 * n as f64 / counts.total as f64 };
    let row = |(n, of): (usize, ChunksInState)| Row {
        cells: vec![
            Cell::text(of.state),
            Cell::number(of.count),
            Cell::as_number(format!("{:.2}%", share(of.count)), share(of.count)),
            Cell::text(of.meaning),
        ],
        mood: if of.count == 0 { Mood::Plain } else { of.mood },
        id: n as u64,
    };
    Grid {
        heads: vec!["STATE", "CHUNKS", "SHARE", "MEANING"],
        rows: chunk_states(counts).into_iter().enumerate().map(row).collect(),
    }
}

/// The space of the cluster, as `stat` and `top` tell it: for data of users, and on the disks.
pub fn space_line(stat: &ClusterStat) -> String {
    let FsStat { available_bytes, used_bytes, total_bytes, free_bytes, .. } = stat.fs;
    let [left, of, free, total] =
        [available_bytes, available_bytes + used_bytes, free_bytes, total_bytes].map(human);
    format!("allocatable {left} of {of}, free {free} of {total}")
}

/// Whether an active chunk server is short of space.
pub fn space_mood(stat: &ClusterStat, conf: &Conf) -> Mood {
    let is_short =
        |cs: &CsInfo| cs.status == CsStatus::Active && conf.short_of_space(cs.total_bytes, cs.free_bytes);
    if stat.cs.iter().any(is_short) { Mood::Warn } else { Mood::Good }
}

/// What is stored, and how much is read and written now.
pub fn use_lines(stat: &ClusterStat) -> [String; 2] {
    let sum = |of: fn(&CsInfo) -> u64| stat.cs.iter().map(of).sum::<u64>();
    [
        format!(
            "FS: {} in {}, {}, {}, {}",
            human(stat.fs.used_bytes),
            plural(stat.fs.files, "file"),
            plural(stat.fs.chunks, "chunk"),
            plural(sum(|cs| cs.replicas), "replica"),
            plural(stat.clients.len(), "client")
        ),
        format!(
            "IO: read {}/s ({}ops/s), write {}/s ({}ops/s)",
            human(sum(|cs| cs.read_bytes_per_s)),
            sum(|cs| cs.read_ops_per_s),
            human(sum(|cs| cs.write_bytes_per_s)),
            sum(|cs| cs.write_ops_per_s)
        ),
    ]
}

/// How many metadata and chunk servers there are.
pub fn server_lines(stat: &ClusterStat) -> [String; 2] {
    let count = |status: CsStatus| stat.cs.iter().filter(|cs| cs.status == status).count();
    let up = stat.mds.iter().filter(|m| m.available).count();
    let uptime = duration(stat.epoch_uptime_ms / 1000);
    let active = count(CsStatus::Active);
    [
        format!("MDS nodes: {up} of {}, epoch uptime: {uptime}", stat.mds.len()),
        format!(
            "CS nodes:  {active} of {} ({active} avail, {} inactive, {} offline)",
            stat.cs.len() - count(CsStatus::Dropped),
            count(CsStatus::Inactive),
            count(CsStatus::Offline)
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::ClientId;
    use wire::mds_api::ClientLoad;

    fn ids(grid: &Grid) -> Vec<u64> {
        grid.rows.iter().map(|row| row.id).collect()
    }

    fn grid(rows: &[(u64, &str)]) -> Grid {
        let row = |&(n, text): &(u64, &str)| Row {
            cells: vec![Cell::bytes(n), Cell::text(text)],
            mood: Mood::Plain,
            id: n,
        };
        Grid { heads: vec!["FREE", "HOST"], rows: rows.iter().map(row).collect() }
    }

    #[test]
    fn rows_are_sorted_by_what_they_mean_not_by_what_is_shown() {
        // 9.0KB before 10.0KB, though '1' comes before '9'.
        let mut g = grid(&[(10 << 10, "b"), (9 << 10, "B"), (2 << 20, "a")]);
        g.sort(&g.order("free").unwrap());
        assert_eq!(ids(&g), [9 << 10, 10 << 10, 2 << 20]);
        g.sort(&g.order("host=inv,Free").unwrap());
        assert_eq!(ids(&g), [9 << 10, 10 << 10, 2 << 20]);
        g.sort(&g.order("host").unwrap());
        assert_eq!(ids(&g)[0], 2 << 20);
        let error = g.order("size").unwrap_err();
        assert!(error.contains("free, host"), "{error}");
        assert!(g.order("free=up").is_err());
    }

    #[test]
    fn rows_are_filtered_by_any_cell_in_any_case() {
        let mut g = grid(&[(1, "Rack1"), (2, "rack2"), (3, "other")]);
        g.filter("RACK");
        assert_eq!(ids(&g), [1, 2]);
    }

    #[test]
    fn clients_are_sorted_by_their_load_and_those_without_reports_come_last() {
        let client = |id, load| ClientInfo {
            client: ClientId(id),
            host: "host1".into(),
            mount_point: "/mnt".into(),
            leases: 2,
            load,
        };
        let writes = |write_bytes_per_s| Some(ClientLoad { write_bytes_per_s, ..ClientLoad::default() });
        let mut g = clients(&[client(1, None), client(2, writes(0)), client(3, writes(10 << 20))], true);
        g.sort(&g.order("write=inv").unwrap());
        assert_eq!(ids(&g), [3, 2, 1]);
        let shown =
            |row: usize| g.rows[row].cells.iter().map(|cell| &*cell.text).collect::<Vec<_>>().join(" ");
        assert_eq!(shown(0), "3 2 0B/s 10.0MB/s 0 0 0 - host1 /mnt");
        assert_eq!(shown(2), "1 2 - - - - - - host1 /mnt");
    }

    #[test]
    fn durations_read_well() {
        assert_eq!(duration(59), "59s");
        assert_eq!(duration(3599), "59m 59s");
        assert_eq!(duration(90_061), "1d 1h");
    }

    #[test]
    fn times_and_sizes_read_well() {
        assert_eq!(precise_iso_time(1_349_184_606_033), "2012-10-02 13:30:06.033");
        assert_eq!(time(1_349_184_606_233), "02-10-12 13:30:06.233");
        assert_eq!(human(512), "512B");
        assert_eq!(human(3 << 30), "3.0GB");
    }
}
