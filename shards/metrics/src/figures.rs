//! Metrics at one moment, and their text in the OpenMetrics format.

use crate::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use std::fmt;
use std::time::Duration;

/// Label names with their values, such as `cluster="pcs1"`.
pub type Labels = Vec<(&'static str, String)>;

const PREFIX: &str = "pstorage";

/// Metrics in the order in which they were first added.
#[derive(Debug, Default)]
pub struct Figures(Vec<Metric>, Vec<Later>);

/// Adds metrics when the text is written.
struct Later(Box<dyn FnOnce(&mut Figures) + Send + Sync>);

impl fmt::Debug for Later {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Later")
    }
}

#[derive(Debug)]
struct Metric {
    name: &'static str,
    help: &'static str,
    series: Vec<(Labels, Value)>,
}

#[derive(Debug)]
enum Value {
    Counter(ConstCounter<u64>),
    Seconds(ConstCounter<f64>),
    Gauge(ConstGauge<f64>),
    Times(Box<Histogram>),
}

impl Figures {
    /// A value that only grows while the process runs. `name` has neither the prefix nor `_total`.
    pub fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        n: u64,
    ) {
        self.add(name, help, labels, Value::Counter(ConstCounter::new(n)));
    }

    pub fn gauge(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], n: u64) {
        self.add(name, help, labels, Value::Gauge(ConstGauge::new(n as f64)));
    }

    /// A gauge in seconds.
    pub fn seconds(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        time: Duration,
    ) {
        self.add(name, help, labels, Value::Gauge(ConstGauge::new(time.as_secs_f64())));
    }

    /// A counter in seconds.
    pub fn total_seconds(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        time: Duration,
    ) {
        self.add(name, help, labels, Value::Seconds(ConstCounter::new(time.as_secs_f64())));
    }

    /// A histogram of durations. `name` ends in `_seconds`.
    pub fn times(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        times: &Histogram,
    ) {
        self.add(name, help, labels, Value::Times(Box::new(*times)));
    }

    /// A gauge from 0 to 1.
    pub fn ratio(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        percent: u32,
    ) {
        self.add(name, help, labels, Value::Gauge(ConstGauge::new(f64::from(percent) / 100.0)));
    }

    /// One gauge per state: 1 for the current one, 0 for the others.
    pub fn state(
        &mut self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        states: &[&str],
        now: &str,
    ) {
        for state in states {
            self.gauge(name, help, &[(label, state)], u64::from(*state == now));
        }
    }

    fn add(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: Value) {
        let labels = labels.iter().map(|(name, value)| (*name, escaped(value))).collect();
        match self.0.iter_mut().find(|metric| metric.name == name) {
            Some(metric) => metric.series.push((labels, value)),
            None => self.0.push(Metric { name, help, series: vec![(labels, value)] }),
        }
    }

    /// Leaves many series to the thread that answers the scrape, so that they cost an event loop nothing.
    pub fn add_later(&mut self, add: impl FnOnce(&mut Figures) + Send + Sync + 'static) {
        self.1.push(Later(Box::new(add)));
    }

    /// Adds what holds for each program: the longest iteration of its event loops.
    pub(crate) fn with_iterations(mut self) -> Figures {
        for (thread, longest) in host::iterations::longest() {
            let help = "Longest iteration of an event loop in the last minute or two";
            self.seconds("longest_turn_seconds", help, &[("thread", &thread)], longest);
        }
        self
    }

    /// The text for Prometheus. `labels` are added to every line.
    pub(crate) fn text(mut self, labels: &Labels) -> Result<String, fmt::Error> {
        std::mem::take(&mut self.1).into_iter().for_each(|Later(add)| add(&mut self));
        let labels = labels.iter().map(|(name, value)| ((*name).into(), escaped(value).into()));
        let mut registry = Registry::with_prefix_and_labels(PREFIX, labels);
        registry.register_collector(Box::new(self));
        let mut out = String::new();
        text::encode(&mut out, &registry)?;
        Ok(out)
    }
}

/// Escapes a label's value, which the encoder does not do.
fn escaped(value: &str) -> String {
    host::output::printable(value).replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for metric in &self.0 {
            let kind = match metric.series[0].1 {
                Value::Counter(_) | Value::Seconds(_) => MetricType::Counter,
                Value::Gauge(_) => MetricType::Gauge,
                Value::Times(_) => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(metric.name, metric.help, None, kind)?;
            for (labels, value) in &metric.series {
                let mut line = family.encode_family(labels)?;
                match value {
                    Value::Counter(n) => n.encode(line)?,
                    Value::Seconds(n) => n.encode(line)?,
                    Value::Gauge(n) => n.encode(line)?,
                    Value::Times(h) => {
                        line.encode_histogram::<NoLabelSet>(h.sum_seconds(), h.count(), &h.buckets(), None)?
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_the_prefix_the_labels_and_every_series() {
        let mut figures = Figures::default();
        for (shard, n) in [("0", 5), ("1", u64::MAX)] {
            figures.counter("cs_reads", "Reads", &[("shard", shard)], n);
        }
        figures.seconds("uptime_seconds", "Time", &[], Duration::from_millis(1500));
        let mut times = Histogram::default();
        times.took(Duration::from_millis(1500));
        figures.times("took_seconds", "Times", &[("shard", "0")], &times);
        let text = figures.text(&vec![("cluster", "a\"b".into())]).unwrap();
        let expected = [
            "# HELP pstorage_cs_reads Reads",
            "# TYPE pstorage_cs_reads counter",
            r#"pstorage_cs_reads_total{cluster="a\"b",shard="0"} 5"#,
            r#"pstorage_cs_reads_total{cluster="a\"b",shard="1"} 18446744073709551615"#,
            "# HELP pstorage_uptime_seconds Time",
            "# TYPE pstorage_uptime_seconds gauge",
            r#"pstorage_uptime_seconds{cluster="a\"b"} 1.5"#,
            "# HELP pstorage_took_seconds Times",
            "# TYPE pstorage_took_seconds histogram",
            r#"pstorage_took_seconds_sum{cluster="a\"b",shard="0"} 1.5"#,
            r#"pstorage_took_seconds_count{cluster="a\"b",shard="0"} 1"#,
            r#"pstorage_took_seconds_bucket{cluster="a\"b",le="1.0",shard="0"} 0"#,
            r#"pstorage_took_seconds_bucket{cluster="a\"b",le="5.0",shard="0"} 1"#,
            r#"pstorage_took_seconds_bucket{cluster="a\"b",le="+Inf",shard="0"} 1"#,
            "# EOF",
        ];
        let others = |line: &&str| {
            line.contains("_bucket{")
                && !["1.0", "5.0", "+Inf"].iter().any(|le| line.contains(&format!("le=\"{le}\"")))
        };
        assert_eq!(text.lines().filter(|line| !others(line)).collect::<Vec<_>>(), expected);
    }
}
