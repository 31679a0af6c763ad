//! The parts of the help that clap can't derive: the groups of commands, and the attributes of `set-attr`.

use clap::builder::Styles;
use wire::attribute::Attribute;
use wire::coding::Encoding;
use wire::encryption::ENCRYPTION_KEY;
use wire::property::{self, KNOWN};
use wire::schedule::SNAPSHOT_SCHEDULE;

/// Each group's title, and its commands with their summaries.
const GROUPS: &[(&str, &[(&str, &str)])] = &[
    (
        "Set-up",
        &[
            ("init", "Creates a cluster on this host"),
            ("join", "Makes this host a member of a cluster"),
            ("add-disk", "Formats disks, and runs a chunk server on each"),
            ("replace-disk", "Replaces the disk of a chunk server"),
            ("replace-ssd", "Replaces a failing or dead SSD with journals"),
            ("remove-disk", "Drains and unmounts disks of this host"),
        ],
    ),
    (
        "Monitoring",
        &[
            ("health", "Lists what is wrong, with cause and remedy"),
            ("stat", "Shows the state of the cluster"),
            ("top", "Shows the state of the cluster live"),
            ("dashboard", "Serves a read-only web page about the cluster"),
            ("get-event", "Shows the event log"),
        ],
    ),
    (
        "File",
        &[
            ("get-attr", "Shows the attributes of a file or directory"),
            ("set-attr", "Sets replicas, encoding, limits, quota, trash and more"),
            ("encode", "Erasure-codes files now"),
            ("clone", "Clones a file or snapshot without copying its data"),
            ("snapshot", "Takes, lists, rolls back, deletes and sends snapshots"),
            ("trash", "Lists, restores and deletes removed files"),
            ("revoke", "Takes a file's leases from the hosts that use it"),
        ],
    ),
    (
        "Virtual disk",
        &[
            ("volume", "Creates, shows, grows, attaches and deletes volumes"),
            ("vhost-user-blk", "Serves a file as a virtio disk"),
            ("nbd", "Serves a file as a network block device"),
            ("api", "Serves the HTTP API for control panels"),
        ],
    ),
    (
        "Cluster",
        &[
            ("local", "Runs a whole cluster on this machine, for evaluation"),
            ("discover", "Finds clusters and their metadata servers"),
            ("get-config", "Shows the cluster's settings"),
            ("set-config", "Changes the cluster's settings"),
            ("maintenance", "Takes a host out of service without a rebuild"),
            ("may-stop", "Checks whether the cluster can spare this host's servers"),
            ("host", "Lists, fences and removes hosts, or changes an address"),
            ("upgrade", "Shows all versions, and finalizes an upgrade"),
        ],
    ),
    (
        "Server",
        &[
            ("make-mds", "Creates a metadata server, and with -I the cluster"),
            ("add-mds", "Adds a metadata server to a running cluster"),
            ("rm-mds", "Removes a metadata server"),
            ("make-cs", "Creates a chunk server"),
            ("configure-cs", "Shows or changes a chunk server's configuration"),
            ("rm-cs", "Drains and removes a chunk server"),
            ("advise-configuration", "Proposes journals and read caches for an SSD"),
            ("list-services", "Lists the servers of this host"),
            ("list-drives", "Lists the drives of all chunk servers, with SMART"),
        ],
    ),
    (
        "Security",
        &[
            ("auth-node", "Joins this node with the password or a token"),
            ("deauth-node", "Revokes a node"),
            ("list-nodes", "Lists the nodes and their roles"),
            ("show-role", "Shows the number and the role of this node"),
            ("set-role", "Changes the role of a node, or of the password"),
            ("make-token", "Creates a token for hosts, or for the HTTP API"),
            ("list-tokens", "Lists the tokens"),
            ("revoke-token", "Revokes a token, and the nodes that it has admitted"),
            ("passwd", "Changes the cluster's password"),
            ("rotate-key", "Rotates the key that signs the nodes' certificates"),
            ("key", "Manages the keys with which files are encrypted"),
        ],
    ),
    (
        "Troubleshooting",
        &[
            ("doctor", "Checks this host and the cluster, and says what to do"),
            ("explain", "Explains the state of a file, chunk or chunk server"),
            ("what-if", "Shows what a loss, new disks or an encoding would do"),
            ("trace", "Breaks down the latency of a request"),
            ("check", "Reads and verifies all replicas and fragments"),
            ("check-flush", "Tests whether a drive loses flushed data at a power cut"),
            ("report", "Collects logs and state in one file, without secrets"),
        ],
    ),
    (
        "Disaster recovery",
        &[
            ("backup", "Backs up files to a bucket, and restores them"),
            ("mirror", "Keeps a directory copied to another cluster"),
            ("backup-metadata", "Writes the cluster's metadata to a file"),
            ("check-metadata", "Checks that the metadata or its backup is consistent"),
            ("restore-metadata", "Creates a metadata server from the archive or a backup"),
            ("recover-mds", "Makes a surviving metadata server the only one"),
            ("recovery", "Shows or finishes a recovery of the metadata"),
            ("salvage", "Replaces lost chunks with what is left of them"),
            ("marks", "Lists the files whose contents are in doubt"),
            ("accept", "Removes the marks of such files"),
        ],
    ),
    (
        "License",
        &[
            ("load-license", "Loads a license, which is optional"),
            ("update-license", "Replaces the license by a newer one"),
            ("view-license", "Shows the license"),
            ("stat-license", "Shows whether the license is valid, and its use"),
        ],
    ),
    (
        "Help",
        &[
            ("help", "Lists all commands, or describes one"),
            ("man", "Writes the manual pages into a directory"),
            ("completion", "Prints a completion script for a shell"),
        ],
    ),
];

/// The commands of `pstorage --help`, which has to fit into 24 lines.
const EVERYDAY: [&str; 9] =
    ["health", "top", "volume", "snapshot", "clone", "backup", "set-attr", "replace-disk", "maintenance"];

/// The options in a line each.
const SHORT_OPTIONS: &str = "  \
  -c, --cluster <CLUSTER>  Name of the cluster [env: PSTORAGE_NAME]
      --etc <ETC>          Directory of keys and settings [env: PSTORAGE_ETC]
      --json               Print JSON
  -h, --help               Print help, also after a command
  -V, --version            Print version";

fn commands() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    GROUPS.iter().flat_map(|(_, commands)| *commands)
}

fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("\n{style}{title}:{style:#}\n")
}

fn command_line((name, summary): &(&str, &str)) -> String {
    let style = *Styles::default().get_literal();
    format!("  {style}{name:20}{style:#}  {summary}\n")
}

/// The template of `pstorage --help`.
pub fn everyday_commands() -> String {
    let everyday = EVERYDAY.iter().filter_map(|name| commands().find(|(known, _)| known == name));
    format!(
        "{{about}}\n{{usage-heading}} {{usage}}\n{}{}{}{SHORT_OPTIONS}\n\n\
         Set up with init, join and add-disk. 'pstorage help' lists all {} commands.",
        heading("Everyday commands"),
        everyday.map(command_line).collect::<String>(),
        heading("Options"),
        commands().count()
    )
}

/// The template of `pstorage help`.
pub fn all_commands() -> String {
    let mut text = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, commands) in GROUPS {
        text += &heading(&format!("{title} commands"));
        text.extend(commands.iter().map(command_line));
    }
    text + &heading("Options") + "{options}"
}

fn attribute_names() -> impl Iterator<Item = &'static str> {
    Attribute::names().chain(KNOWN.iter().map(|known| known.name)).chain([ENCRYPTION_KEY])
}

/// The form of an attribute's value, and its meaning.
fn describe(attribute: &str) -> Option<(&'static str, &'static str)> {
    Some(match attribute {
        "replicas" => ("N[:MIN]", "Replicas, 1 to 15, and how many a write needs"),
        "tier" => ("N", "Tier of the chunk servers, 0 to 3"),
        "failure-domain" => ("DOMAIN", "disk, host, rack, row or room"),
        "per-domain" => ("N", "Most replicas or fragments in one failure domain"),
        "chunk-size" => ("SIZE", "A power of two from 1M to 256M"),
        property::IOPS_LIMIT => ("N", "Operations per second of each file"),
        property::IOPS_BURST => ("N", "Operations that an idle file saves up"),
        property::BANDWIDTH_LIMIT => ("RATE", "Throughput of each file, such as 100MB/s"),
        property::BANDWIDTH_BURST => ("SIZE", "Bytes that an idle file saves up"),
        property::QUOTA => ("SIZE", "Space for all files below a directory"),
        property::TRASH => {
            ("DURATION", "How long a directory keeps removed files, as in 7d; without it, volumes for a day")
        }
        SNAPSHOT_SCHEDULE => ("RULES", "Periods and counts to keep: 1h:24,1d:7,1mo:12"),
        property::ENCODING => ("K+M", "Erasure coding: K fragments of data, M of parity"),
        property::COMPRESSION => ("lz4", "Compresses data when it is coded; or none"),
        property::PARITY_TIER => ("N", "Tier of the fragments that hold parity, or none"),
        property::KEEP_TOGETHER => ("SIZE", "On flash, so much of a file shares its servers; or off"),
        property::BACKUP_MAX_AGE => ("TIME", "'health' warns if the last backup is older"),
        property::LAST_BACKUP => ("SECONDS", "Unix time of it; 'backup create' sets this"),
        property::BACKUP_FAULTS => ("LIST", "Damage to its backups; 'backup' sets this"),
        property::IOPS_LIMIT_PER_GB => ("N", "Operations per second for each GiB of size"),
        property::BANDWIDTH_LIMIT_PER_GB => ("RATE", "Throughput for each GiB of size"),
        property::IOPS_BURST_LIMIT => ("N", "Operations per second during a burst"),
        property::BANDWIDTH_BURST_LIMIT => ("RATE", "Throughput during a burst"),
        property::TOTAL_IOPS_LIMIT => ("N", "Operations per second of a whole directory"),
        property::TOTAL_BANDWIDTH_LIMIT => ("RATE", "Throughput of a whole directory"),
        ENCRYPTION_KEY => ("NAME", "Encrypts new files below a directory with this key"),
        _ => return None,
    })
}

/// The end of `set-attr --help`: all that the parsers know.
pub fn attributes() -> String {
    let mut text = String::from("Attributes:\n");
    for name in attribute_names() {
        let (value, meaning) = describe(name).unwrap_or(("VALUE", ""));
        text += &format!("  {:27}  {meaning}\n", format!("{name}={value}"));
    }
    let encodings = Encoding::ALL.map(|encoding| encoding.to_string()).join(", ");
    format!(
        "{text}\nEncodings are {encodings}, auto and none.\n\
         'off' turns a limit, quota, trash or schedule off. 'none' removes the value, so a\n\
         limit or trash is inherited again. Durations have s, m, h, d, w, mo or y."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_attribute_is_described() {
        for name in attribute_names() {
            assert!(describe(name).is_some() && attributes().contains(&format!("\n  {name}=")), "{name}");
        }
    }
}
