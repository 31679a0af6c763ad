//! The figures of one run of a fleet, as text and as HTML.

use super::costs::Costs;
use crate::html::lines_over_time;
use crate::measure::Figures;
use crate::svg::{Bars, escaped, file_of_bars};
use crate::text::{bar, number, sparkline, time_us};
use serde::Serialize;
use std::fmt::Write;

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct GuestFigures {
    pub name: String,
    pub is_noisy: bool,
    #[serde(flatten)]
    pub figures: Figures,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct FleetRun {
    pub title: String,
    /// Of all guests together.
    pub ops_per_s: f64,
    /// The rate that each guest but the noisy one keeps to.
    pub max_ops_per_s: Option<u32>,
    /// Jain's index of the rates, without the noisy guest's: 1 if all are equal, and 1/N if one guest has everything.
    pub fairness: f64,
    pub snapshots: u32,
    #[serde(flatten)]
    pub costs: Costs,
    pub guests: Vec<GuestFigures>,
}

impl FleetRun {
    pub fn new(
        title: String,
        max_ops_per_s: Option<u32>,
        guests: Vec<GuestFigures>,
        snapshots: u32,
        costs: Costs,
    ) -> FleetRun {
        let rates = || guests.iter().filter(|guest| !guest.is_noisy).map(|guest| guest.figures.ops_per_s);
        let squares = rates().count() as f64 * rates().map(|rate| rate * rate).sum::<f64>();
        let fairness = if squares > 0.0 { rates().sum::<f64>().powi(2) / squares } else { 1.0 };
        let ops_per_s = guests.iter().map(|guest| guest.figures.ops_per_s).sum();
        FleetRun { title, ops_per_s, max_ops_per_s, fairness, snapshots, costs, guests }
    }

    /// The median over the guests that are not noisy.
    pub fn quiet_p99_us(&self) -> f64 {
        let mut all: Vec<f64> = self
            .guests
            .iter()
            .filter(|guest| !guest.is_noisy)
            .map(|guest| guest.figures.latency_us.p99)
            .collect();
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
    }

    fn summary(&self) -> Vec<String> {
        let Costs { cpu_us_per_op, disk_reads_per_op, disk_writes_per_op, disk_written_bytes_per_op, .. } =
            &self.costs;
        let cpu: Vec<String> =
            cpu_us_per_op.iter().map(|(role, us)| format!("{role} {}", number(*us))).collect();
        let snapshots = if self.snapshots > 0 {
            format!(", {}", shards::plural(self.snapshots, "snapshot"))
        } else {
            String::new()
        };
        let mut lines = vec![
            format!("Together {} per s, fairness {:.3}{snapshots}", number(self.ops_per_s), self.fairness),
            format!("CPU us per operation: {}", cpu.join(", ")),
        ];
        let requests = disk_reads_per_op.zip(*disk_writes_per_op).zip(*disk_written_bytes_per_op);
        lines.extend(requests.map(|((reads, writes), bytes)| {
            format!(
                "Disk requests per operation: {reads:.2} reads, {writes:.2} writes, {:.1} KiB written",
                bytes / 1024.0
            )
        }));
        lines
    }

    pub fn text(&self) -> String {
        let most = self.guests.iter().map(|guest| guest.figures.ops_per_s).fold(0.0, f64::max);
        let mut out = format!("\n{}\n{:<9} {:>9} {:<10}", self.title, "guest", "per s", "");
        let _ = writeln!(out, " {:>8} {:>8} {:>8} {:>8}  rate over time", "p50", "p99", "p99.9", "max");
        for GuestFigures { name, figures, .. } in &self.guests {
            let (rate, us) = (figures.ops_per_s, figures.latency_us);
            let times = [us.p50, us.p99, us.p999, us.max].map(|us| format!("{:>8}", time_us(us))).join(" ");
            let _ = writeln!(
                out,
                "{name:<9} {:>9} {} {times}  {}",
                number(rate),
                bar(rate, most, 10),
                sparkline(&figures.rate, 20)
            );
        }
        out + &self.summary().join("\n") + "\n"
    }

    pub fn html(&self) -> String {
        let mut out =
            format!("<h2>{}</h2><p>{}</p>", escaped(&self.title), escaped(&self.summary().join(". ")));
        out += "<table><tr><th class=\"text\">guest</th><th>per second</th><th>p50</th><th>p99</th><th>p99.9</th><th>max</th></tr>";
        for (nth, GuestFigures { name, figures, .. }) in self.guests.iter().enumerate() {
            let (us, ink) = (figures.latency_us, crate::svg::colour(nth));
            let times =
                [us.p50, us.p99, us.p999, us.max].map(|us| format!("<td>{}</td>", time_us(us))).concat();
            let _ = write!(
                out,
                "<tr><td class=\"text\" style=\"color:{ink}\">● {name}</td><td>{}</td>{times}</tr>",
                number(figures.ops_per_s)
            );
        }
        let bars = |title: &str, of: fn(&Figures) -> f64| Bars {
            title: title.into(),
            values: self.guests.iter().map(|guest| (guest.name.clone(), of(&guest.figures))).collect(),
        };
        let plots = [
            bars("operations per second", |figures| figures.ops_per_s),
            bars("p99, us", |figures| figures.latency_us.p99),
            bars("p99.9, us", |figures| figures.latency_us.p999),
        ];
        let timed: Vec<&Figures> = self
            .guests
            .iter()
            .map(|guest| &guest.figures)
            .filter(|figures| !figures.rate.is_empty())
            .collect();
        // The bars have a white ground of their own.
        let _ = write!(out, "</table><div style=\"color:#000\">{}</div>", file_of_bars("each guest", &plots));
        if timed.is_empty() { out } else { out + &lines_over_time(&timed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fairness_leaves_the_noisy_guest_out() {
        let run = |rates: [f64; 3]| {
            let guest = |(nth, ops_per_s)| GuestFigures {
                name: String::new(),
                is_noisy: nth == 2,
                figures: Figures { ops_per_s, ..Figures::default() },
            };
            let costs = Costs {
                cpu_us_per_op: Default::default(),
                disk_reads_per_op: None,
                disk_writes_per_op: None,
                disk_written_bytes_per_op: None,
                strangers_percent: 0.0,
                other_flushes_percent: 0.0,
            };
            let run = FleetRun::new(
                String::new(),
                None,
                rates.into_iter().enumerate().map(guest).collect(),
                0,
                costs,
            );
            (run.fairness, run.ops_per_s)
        };
        assert_eq!(
            [[5.0, 5.0, 90.0], [8.0, 0.0, 1.0], [0.0; 3]].map(run),
            [(1.0, 100.0), (0.5, 9.0), (1.0, 0.0)]
        );
    }
}
