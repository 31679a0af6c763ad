//! The table of volumes, for `volume list` and `top`.

use super::{Cell, Grid, Row, duration, host, human};
use admin::operations::listing::{Totals, Volume};
use shards::plural;

/// A row's id is its volume's index.
pub fn grid(all: &[Volume], hosts: bool) -> Grid {
    let row = |(at, v): (usize, &Volume)| {
        let known = |value: Option<u64>, cell: fn(u64) -> Cell| value.map_or_else(Cell::unknown, cell);
        let snapshots = match v.directory_snapshots {
            0 => v.snapshots.to_string(),
            above => format!("{}+{above}", v.snapshots),
        };
        let cells = vec![
            Cell::text(&*v.path),
            Cell::bytes(v.size_bytes),
            Cell::bytes(v.used_bytes),
            host(&v.hosts.join(","), hosts && !v.hosts.is_empty()),
            Cell::text(v.health_text()),
            known(v.iops, Cell::number),
            known(v.latency_us, |us| Cell::as_number(format!("{:.1}ms", us as f64 / 1000.0), us as f64)),
            v.throttled_percent.map_or_else(Cell::unknown, |percent| Cell::percent(percent.into())),
            Cell::as_number(snapshots, f64::from(v.snapshots) + f64::from(v.directory_snapshots)),
            known(v.mirror_lag_s, |seconds| Cell::as_number(duration(seconds), seconds as f64)),
            match v.backup_overdue {
                true => Cell::as_number("overdue".into(), f64::MAX),
                false => known(v.backup_age_s, |seconds| Cell::as_number(duration(seconds), seconds as f64)),
            },
        ];
        Row { cells, mood: v.mood(), id: at as u64 }
    };
    Grid {
        heads: vec![
            "PATH",
            "SIZE",
            "USED",
            "HOST",
            "HEALTH",
            "IOPS",
            "LATENCY",
            "THROTTLED",
            "SNAPSHOTS",
            "LAG",
            "BACKUP",
        ],
        rows: all.iter().enumerate().map(row).collect(),
    }
}

/// With the parts of the space, for which `top` has no room. They come last, because scripts count columns.
pub fn wide_grid(all: &[Volume]) -> Grid {
    let mut grid = grid(all, true);
    grid.heads.extend(["OWN", "SHARED", "SNAP_SPACE"]);
    for (row, volume) in grid.rows.iter_mut().zip(all) {
        let parts = [volume.own_bytes, volume.shared_bytes, volume.snapshots_bytes];
        row.cells.extend(parts.map(Cell::bytes));
    }
    grid
}

pub fn totals_line(totals: &Totals) -> String {
    let mut line = format!("{}, {} in use", plural(totals.volumes, "volume"), totals.in_use);
    if totals.unhealthy > 0 {
        line += &format!(", {} not healthy", totals.unhealthy);
    }
    line += &format!(": {} provisioned, {} used", human(totals.provisioned_bytes), human(totals.used_bytes));
    if let bytes @ 1.. = totals.snapshots_bytes {
        line += &format!(", {} more in snapshots", human(bytes));
    }
    if let Some(overcommit) = totals.overcommit {
        line += &format!(", overcommit {overcommit:.2} of {}", human(totals.capacity_bytes));
    }
    line
}
