//! The options that say what the guests do once their disks are ready.

use super::guest::{Layout, Mix, Work};
use super::{blocks, request_size};
use crate::text::bytes;
use clap::{Args, Parser};
use std::time::Duration;
use wire::extents::EXTENT_BYTES;

#[derive(Args, Clone)]
#[command(next_help_heading = "Load")]
pub struct Load {
    /// Weights of read, write (over data), new (a write into a hole), flush and discard. Each --mix is a run.
    #[arg(long = "mix", value_name = "KIND=WEIGHT,...", default_value = "read=60,write=28,new=6,flush=5,discard=1", value_parser = Mix::parse)]
    mixes: Vec<Mix>,
    /// The size of reads and writes, up to that of a piece.
    #[arg(long, default_value = "4K", value_parser = request_size)]
    block: u64,
    /// Requests that each guest has under way at once. Each depth is a run.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u16).range(1..=128))]
    pub depths: Vec<u16>,
    /// Requests per second of each guest. [default: as many as it gets]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Send half of the requests to the first 5 % of the disk, and 30 % to the next 15 %, as JESD219 does.
    #[arg(long)]
    skewed: bool,
    /// Repeat each run beside one more guest, which has 128 requests under way and no rate.
    #[arg(long)]
    pub noisy: bool,
    /// Take a snapshot of all disks this often while the guests run.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    snapshots: Option<Duration>,
    /// In place of a mix: take a snapshot, then overwrite this much of each disk's data, each piece once, in a random order.
    #[arg(long, value_name = "SIZE", value_parser = blocks,
          conflicts_with_all = ["mixes", "block", "skewed", "snapshots", "seconds", "at_least"])]
    after_snapshot: Option<u64>,
    /// The length of each run.
    #[arg(long, default_value = "10", value_parser = seconds)]
    seconds: Duration,
    /// Prolong each run until each guest has written this much.
    #[arg(long, value_name = "SIZE", value_parser = blocks)]
    at_least: Option<u64>,
    /// Start the next run at once. The requests to --disks then count only while this one lasts.
    #[arg(long)]
    pub no_pause: bool,
    /// The title of the runs. [default: their mix, block and depth]
    #[arg(long)]
    title: Option<String>,
}

/// The value of `--then`.
#[derive(Parser)]
#[command(name = "--then", no_binary_name = true, disable_help_flag = true)]
struct Then {
    #[command(flatten)]
    load: Load,
}

/// When a run takes snapshots of all disks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Snapshots {
    Never,
    AtStart,
    Every(Duration),
}

pub fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = Some(shards::input::seconds_f64(text)?).filter(|seconds| (0.01..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("it lies between 0.01 and 3600".into())
}

impl Load {
    pub fn parse(text: &str) -> Result<Load, String> {
        Then::try_parse_from(text.split_whitespace()).map(|then| then.load).map_err(|error| {
            let message = error.to_string();
            message.lines().next().unwrap_or_default().trim_start_matches("error: ").into()
        })
    }

    pub fn check(&self, layout: Layout) -> Result<(), String> {
        if let Some(size) = self.after_snapshot {
            let refusal = "--after-snapshot must lie between --piece and the data that the guests use";
            return layout.sample(size).map(drop).ok_or(refusal.into());
        }
        if self.block > layout.piece_bytes {
            return Err("--block must not exceed --piece".into());
        }
        if self.mixes.iter().any(Mix::needs_holes)
            && layout.holes_in_stride() < self.block.div_ceil(EXTENT_BYTES)
        {
            return Err("'new' and 'discard' need holes between the pieces: choose a larger --size, less --data, or another --mix".into());
        }
        if self.at_least.is_some() && !self.mixes.iter().all(Mix::writes) {
            return Err("--at-least needs 'write' or 'new' in each --mix".into());
        }
        Ok(())
    }

    pub fn snapshots(&self) -> Snapshots {
        match self.after_snapshot {
            Some(_) => Snapshots::AtStart,
            None => self.snapshots.map_or(Snapshots::Never, Snapshots::Every),
        }
    }

    /// The part of a checked layout that this load uses.
    pub fn layout(&self, whole: Layout) -> Layout {
        self.after_snapshot.map_or(whole, |size| whole.sample(size).expect("the load is checked"))
    }

    /// Each of them is a run for each depth.
    pub fn works(&self) -> Vec<Work> {
        let of_mix = |mix: &Mix| Work::Mix {
            mix: *mix,
            block_bytes: self.block as usize,
            is_skewed: self.skewed,
            time: self.seconds,
            min_written_bytes: self.at_least.unwrap_or(0),
        };
        match self.after_snapshot {
            Some(_) => vec![Work::Fill { is_shuffled: true }],
            None => self.mixes.iter().map(of_mix).collect(),
        }
    }

    pub fn title(&self, work: Work, layout: Layout, depth: u16) -> String {
        let skewed = if self.skewed { ", skewed" } else { "" };
        self.title.clone().unwrap_or_else(|| match work {
            Work::Fill { .. } => {
                format!("first writes after a snapshot, {}, depth {depth}", bytes(layout.piece_bytes))
            }
            Work::Mix { mix, .. } => format!("{mix}; {}{skewed}, depth {depth}", bytes(self.block)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_that_could_not_run_or_end_is_refused() {
        let layout = Layout::new(8 << 20, 1 << 20, 64 << 10).unwrap();
        let check = |text| Load::parse(text).and_then(|load| load.check(layout));
        assert_eq!(check("--mix write --at-least 1M --skewed"), Ok(()));
        assert_eq!(check("--after-snapshot 1M --depths 32 --rate 10"), Ok(()));
        for (text, why) in [
            ("--mix read --at-least 1M", "needs 'write'"),
            ("--after-snapshot 2M", "must lie between"),
            ("--after-snapshot 4K", "must lie between"),
            ("--after-snapshot 1M --mix write", "cannot be used with"),
            ("--block 128K", "--piece"),
            ("--guests 2", "unexpected argument"),
        ] {
            assert!(check(text).unwrap_err().contains(why), "{text}");
        }
    }
}
