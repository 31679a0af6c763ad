//! Settings of the cluster: names as administrators know them, units, defaults, ranges.

use wire::FeatureLevel;
use wire::mds_api::Setting;

pub const AUDIT_SIZE_MB: &str = "mds.audit.size";
pub const USAGE_KEEP_DAYS: &str = "mds.usage.keep_days";
pub const LEASE_TIMEOUT_MS: &str = "mds.lease.timeout";
pub const OFFLINE_TIMEOUT_MS: &str = "mds.wd.offline_tout";
pub const SLOW_TIMEOUT_MS: &str = "mds.wd.slow_tout";
pub const MAX_OFFLINE_CS_HOSTS: &str = "mds.wd.max_offline_cs_hosts";
pub const FILL_MARGIN_PERCENT: &str = "mds.alloc.fill_margin";
pub const FREE_SPACE_MARGIN_MB: &str = "mds.alloc.free_space_margin";
pub const MAX_PARTNERS: &str = "mds.alloc.max_partners";
pub const STRICT_DOMAINS: &str = "mds.alloc.strict_domains";
pub const MAX_FORKS: &str = "mds.alloc.max_forks";
pub const LEAD_RATE: &str = "mds.lead.max_rate";
pub const COPIES_FROM_SHARD: &str = "mds.repl.max_fills";
pub const COPIES_TO_SERVER: &str = "mds.repl.max_incoming";
pub const MOVES: &str = "mds.repl.max_moves";
pub const COPY_RATE_MB: &str = "mds.repl.max_rate";
pub const COPY_SHARE_PERCENT: &str = "mds.repl.share";
pub const TRASH_YIELDS: &str = "mds.trash.expire_when_full";
pub const BALANCE_MARGIN_PERCENT: &str = "mds.balance.margin";
pub const ENCRYPT: &str = "net.encrypt";
pub const METRICS_PORT: &str = "net.metrics.port";
pub const SILENCE_TIMEOUT_MS: &str = "net.silence.timeout";
pub const SCRUB_PERIOD_HOURS: &str = "cs.scrub.period";
pub const ARCHIVE_COPIES: &str = "mds.archive.copies";
pub const BACKUP_MAX_AGE_HOURS: &str = "mds.backup.max_age";
pub const ENCODE_AFTER_S: &str = "mds.encode.after";
pub const ENCODE_DAILY_WRITES_PERCENT: &str = "mds.encode.daily_writes";
pub const ENCODE_MIN_SIZE_MB: &str = "mds.encode.min_size";
pub const ENCODE_RESERVE_PERCENT: &str = "mds.encode.reserve";

pub(super) struct Key {
    pub name: &'static str,
    pub default: u64,
    pub least: u64,
    pub most: u64,
    pub unit: &'static str,
    pub meaning: &'static str,
}

pub(super) const KEYS: &[Key] = &[
    Key {
        name: SCRUB_PERIOD_HOURS,
        default: 168,
        least: 0,
        most: 8760,
        unit: "hours, 0 = off",
        meaning: "Each chunk server scrubs (verifies) all its data once in this period, yielding to client I/O.",
    },
    Key {
        name: FILL_MARGIN_PERCENT,
        default: 5,
        least: 0,
        most: 50,
        unit: "percent",
        meaning: "New chunks leave at least this much of a chunk server's space free.",
    },
    Key {
        name: FREE_SPACE_MARGIN_MB,
        default: 512,
        least: 0,
        most: 1 << 20,
        unit: "MB",
        meaning: "Like mds.alloc.fill_margin, in MB and at most a quarter of the server's space. The larger applies.",
    },
    Key {
        name: MAX_FORKS,
        default: 16,
        least: 0,
        most: 10_000,
        unit: "clones, 0 = no limit",
        meaning: "A chunk server holds one chunk of a template for at most this many clones that have written to it.",
    },
    Key {
        name: MAX_PARTNERS,
        default: 12,
        least: 0,
        most: 100,
        unit: "chunk servers, 0 = no limit",
        meaning: "A chunk server shares its chunks with at most this many others. Fewer make data loss rarer, more make \
        rebuilds faster.",
    },
    Key {
        name: STRICT_DOMAINS,
        default: 1,
        least: 0,
        most: 1,
        unit: "1 = on, 0 = off",
        meaning: "A write needs its minimum of replicas in separate failure domains.",
    },
    Key {
        name: LEAD_RATE,
        default: 1024,
        least: 0,
        most: 2048,
        unit: "chunks a second, 0 = off",
        meaning: "The primaries of a file's chunks move to the host that writes to it, at most this many to one host.",
    },
    Key {
        name: LEASE_TIMEOUT_MS,
        default: 10_000,
        least: 1_000,
        most: 600_000,
        unit: "ms",
        meaning: "A mount that is silent for this long loses its leases, and others may open the files it had open.",
    },
    Key {
        name: COPY_RATE_MB,
        default: 0,
        least: 0,
        most: 100_000,
        unit: "MB/s, 0 = no limit",
        meaning: "Limit on the rebuild and rebalance traffic that one chunk server sends. Client I/O always has \
        priority.",
    },
    Key {
        name: ARCHIVE_COPIES,
        default: 3,
        least: 0,
        most: 9,
        unit: "chunk servers, 0 = off",
        meaning: "This many chunk servers hold an archive of the metadata, for a recovery from the loss of all \
        metadata servers, and to reveal old copies of them.",
    },
    Key {
        name: BACKUP_MAX_AGE_HOURS,
        default: 24,
        least: 0,
        most: 8760,
        unit: "hours, 0 = off",
        meaning: "The cluster is not healthy while the last backup of its metadata is older than this.",
    },
    Key {
        name: BALANCE_MARGIN_PERCENT,
        default: 5,
        least: 0,
        most: 100,
        unit: "percent, 0 = off",
        meaning: "The cluster rebalances when one chunk server is fuller than another by more than this.",
    },
    Key {
        name: ENCODE_AFTER_S,
        default: 86_400,
        least: 0,
        most: 31_536_000,
        unit: "seconds",
        meaning: "A chunk of a file with an encoding is sealed at this age, and keeps a base at least this long.",
    },
    Key {
        name: ENCODE_DAILY_WRITES_PERCENT,
        default: 10,
        least: 0,
        most: 1000,
        unit: "percent, 0 = off",
        meaning: "Erasure coding writes at most this share of a chunk server's capacity in a day.",
    },
    Key {
        name: ENCODE_MIN_SIZE_MB,
        default: 1,
        least: 0,
        most: 128,
        unit: "MB",
        meaning: "A chunk with less data stays replicated, as does one that its code would not shrink. 0: all are coded.",
    },
    Key {
        name: ENCODE_RESERVE_PERCENT,
        default: 10,
        least: 0,
        most: 100,
        unit: "percent",
        meaning: "'health' warns unless replicas of this share of the coded data would fit. 0: it never does.",
    },
    Key {
        name: COPIES_FROM_SHARD,
        default: 8,
        least: 1,
        most: 1000,
        unit: "chunks",
        meaning: "A rebuild copies at most this many chunks at a time from one shard of a chunk server.",
    },
    Key {
        name: COPIES_TO_SERVER,
        default: 16,
        least: 1,
        most: 1000,
        unit: "chunks",
        meaning: "A rebuild copies at most this many chunks at a time to one chunk server.",
    },
    Key {
        name: MOVES,
        default: 4,
        least: 1,
        most: 1000,
        unit: "chunks",
        meaning: "Like max_fills and max_incoming, for chunks that are not degraded: draining, new attributes, \
        rebalancing.",
    },
    Key {
        name: COPY_SHARE_PERCENT,
        default: 25,
        least: 1,
        most: 100,
        unit: "percent",
        meaning: "A rebuild gets at least this share of the time of a disk that clients use: twice as much for a last \
        replica, half for a move.",
    },
    Key {
        name: USAGE_KEEP_DAYS,
        default: 100,
        least: 1,
        most: 3650,
        unit: "days",
        meaning: "Usage records are kept for this long.",
    },
    Key {
        name: AUDIT_SIZE_MB,
        default: 128,
        least: 1,
        most: 1024,
        unit: "MB",
        meaning: "The memory of the audit log. A megabyte holds about 850 entries.",
    },
    Key {
        name: TRASH_YIELDS,
        default: 1,
        least: 0,
        most: 1,
        unit: "1 = on, 0 = off",
        meaning: "What the trash keeps for a time set with 'trash' is deleted early when new data or a rebuild needs its space. What it keeps by default always is.",
    },
    Key {
        name: MAX_OFFLINE_CS_HOSTS,
        default: 2,
        least: 0,
        most: 10_000,
        unit: "hosts, 0 = off",
        meaning: "Automatic rebuild pauses while more hosts than this have most of their chunk servers offline.",
    },
    Key {
        name: SLOW_TIMEOUT_MS,
        default: 60_000,
        least: 1_000,
        most: 3_600_000,
        unit: "ms",
        meaning: "A slow chunk server is avoided for this long where it can be spared; longer if it is slow again. \
                  One with a hung disk or a bad port must be well for a sixth of this.",
    },
    Key {
        name: OFFLINE_TIMEOUT_MS,
        default: 300_000,
        least: 1_000,
        most: 86_400_000,
        unit: "ms",
        meaning: "A chunk server that is down for this long is marked offline, and its replicas are rebuilt elsewhere.",
    },
    Key {
        name: ENCRYPT,
        default: 0,
        least: 0,
        most: 1,
        unit: "1 = on, 0 = off",
        meaning: "Connections between hosts use TLS 1.3, and unencrypted ones are refused. A new cluster has it set to on.",
    },
    Key {
        name: METRICS_PORT,
        default: 0,
        least: 0,
        most: 65_000,
        unit: "TCP port, 0 = off",
        meaning: "Servers, mounts and disk daemons serve metrics without a password, on 100 ports from this one on.",
    },
    Key {
        name: SILENCE_TIMEOUT_MS,
        default: wire::SILENCE_TIMEOUT.as_millis() as u64,
        least: 1_000,
        most: 5_000,
        unit: "ms",
        meaning: "A chunk server that owes a reply and is silent for this long counts as failed: I/O continues \
        without it.",
    },
];

/// The settings of [`KEYS`] that the last release lacks, each with the feature level that adds it.
const ADDED: &[(&str, FeatureLevel)] = &[(STRICT_DOMAINS, FeatureLevel::L10)];

pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|k| k.name == name)
}

/// The lowest feature level at which a setting may be changed: a server that does not know it would refuse the log
/// entry that the others apply. Names that no server knows are refused by all.
pub fn level_of(name: &str) -> FeatureLevel {
    let added = ADDED.iter().find(|(key, _)| *key == name);
    added.map_or_else(|| super::legacy::level_of_setting(name), |(_, level)| *level)
}

/// Checks a new value, or says what is wrong.
pub(super) fn check(name: &str, value: &str) -> Result<(), String> {
    let Some(key) = find(name) else {
        return Err(format!("there is no setting '{name}'"));
    };
    key.setting(key.default).check(value)?;
    if name == METRICS_PORT && value.parse().is_ok_and(|port: u16| (1..1024).contains(&port)) {
        return Err(format!("{name}={value}: servers may not use ports below 1024; take one such as 9600"));
    }
    Ok(())
}

impl Key {
    /// As the cluster's administrator sees it.
    pub fn setting(&self, value: u64) -> Setting {
        Setting {
            key: self.name.into(),
            value,
            default: self.default,
            least: self.least,
            most: self.most,
            unit: self.unit.into(),
            meaning: self.meaning.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_levels_gain_no_setting() {
        assert_eq!(KEYS.iter().filter(|key| level_of(key.name) <= FeatureLevel::RELEASED).count(), 28);
    }

    #[test]
    fn switches_may_be_set_in_words() {
        assert!(check(ENCRYPT, "on").is_ok() && check(ENCRYPT, "off").is_ok() && check(ENCRYPT, "1").is_ok());
        assert!(check(SCRUB_PERIOD_HOURS, "off").is_ok());
        assert!(check(SCRUB_PERIOD_HOURS, "on").is_err() && check(LEASE_TIMEOUT_MS, "off").is_err());
        assert!(check(ENCRYPT, "2").unwrap_err().contains("1 = on"));
    }

    #[test]
    fn the_guide_lists_every_setting_as_it_is() {
        let guide = include_str!("../../../docs/admin-guide/cluster-parameters.md");
        for k in KEYS {
            let row = format!(
                "| `{}` | {} | {} | {} to {} | {} |",
                k.name, k.default, k.unit, k.least, k.most, k.meaning
            );
            assert!(guide.contains(&row), "docs/admin-guide/cluster-parameters.md lacks\n{row}");
        }
    }
}
