//! `pstorage`: the command for administrators.

use crate::commands::setup::{add_disk, init, join, remove_disk, replace_disk, replace_ssd};
use crate::commands::{
    advise, attributes, auth, backup, check, check_flush, check_metadata, clone, config, configure,
    dashboard, discover, doctor, encode, events, explain, health, host_paths, license, local, maintenance,
    make, make_mds, marks, nbd, recover, recovery, remove, report, revoke, roles, roll_forward, salvage,
    services, stat, top, trace, upgrade, what_if,
};
use crate::conf::Conf;
use crate::{Consent, Context, Outcome, Paths, on_mount, parse_id};
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

/// Sets up, monitors and manages pstorage clusters.
#[derive(Parser)]
#[command(name = "pstorage", version, help_template = crate::help::everyday_commands())]
struct Cli {
    /// Name of the cluster. Not needed on a host with one cluster, or with a path on a mount.
    #[arg(short = 'c', long = "cluster", env = "PSTORAGE_NAME", global = true, value_parser = wire::parse_cluster_name)]
    cluster: Option<String>,
    /// Directory of keys and settings. With a path on a mount, the default is the directory that the mount uses.
    #[arg(long, env = "PSTORAGE_ETC", default_value = "/etc/pstorage", global = true)]
    etc: PathBuf,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Local {
    /// Starts a cluster (creating it if there is none) and mounts it on DIR/mnt.
    ///
    /// Example: pstorage local up /var/tmp/demo --cs 5 --capacity 2G
    Up(local::Shape),
    /// Shows the processes and the state of the cluster.
    Status { dir: PathBuf },
    /// Unmounts and stops the cluster; the data is kept.
    Down { dir: PathBuf },
    /// Starts the cluster, stores a disk image and reads it back, and has the disk daemon serve a volume.
    ///
    /// Example: pstorage local demo /var/tmp/demo --image debian.raw
    Demo {
        #[command(flatten)]
        shape: local::Shape,
        /// Image to store instead of a generated one.
        #[arg(long)]
        image: Option<PathBuf>,
    },
}

/// How tables are shown. Defaults come from ETC/pstorage.conf.
#[derive(Args)]
struct TableOptions {
    /// No host names.
    #[arg(short = 'n', long = "numeric-addrs")]
    numeric: bool,
    /// Sorts metadata servers by columns, KEY or KEY=inv, with commas between them.
    #[arg(short = 's', long = "mds-sort", value_name = "KEYS")]
    mds_sort: Option<String>,
    /// Sorts chunk servers.
    #[arg(short = 'S', long = "cs-sort", value_name = "KEYS")]
    cs_sort: Option<String>,
    /// Sorts clients.
    #[arg(short = 'O', long = "clnt-sort", value_name = "KEYS")]
    clnt_sort: Option<String>,
}

impl TableOptions {
    /// The settings of the host, overridden by the options of this call.
    fn conf(self, context: &Context) -> Outcome<Conf> {
        let conf = Conf::read(&context.etc)?;
        Ok(Conf {
            numeric_addrs: conf.numeric_addrs || self.numeric,
            mds_sort: self.mds_sort.or(conf.mds_sort),
            cs_sort: self.cs_sort.or(conf.cs_sort),
            clnt_sort: self.clnt_sort.or(conf.clnt_sort),
            ..conf
        })
    }
}

#[derive(Args)]
struct NewMds {
    /// Address: IP or IP:PORT (default port 2510; the next port is used too).
    #[arg(short = 'a', long = "address", value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
    address: SocketAddr,
    /// Directory of the new server.
    #[arg(short = 'r', long = "repository")]
    dir: PathBuf,
    /// A running metadata server, where discovery is not set up.
    #[arg(short = 'b', long = "bootstrap", value_name = "HOST[:PORT]", value_parser = make_mds::parse_addr)]
    bootstrap: Vec<SocketAddr>,
    /// The server decides between two sites, and never stays the master while another one can be.
    #[arg(long)]
    witness: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Creates a cluster on this host: a metadata server, authentication, three replicas, hourly backups, a mount and the
    /// disk daemon. Prints the token with which other hosts join. Repeat it to continue after a failure, or for a new token.
    ///
    /// Examples: pstorage init pcs1; pstorage init pcs1 -a 10.30.100.101
    Init(init::Arguments),
    /// Makes this host a member of a cluster: it gets a key, a mount and the disk daemon, and a metadata server while the
    /// cluster has fewer than three. A host that was installed anew gets its servers back. Repeat it to continue after a
    /// failure.
    ///
    /// Examples: pstorage join pstj1-0a1b2c3d-…; pstorage join - --mds < token
    Join(join::Arguments),
    /// Formats and mounts disks of this host, and runs a chunk server on each. Refuses a device that is in use or not
    /// blank. Repeat it to continue after a failure.
    ///
    /// Examples: pstorage add-disk /dev/nvme1n1; pstorage add-disk /dev/sdb /dev/sdc --journal /dev/nvme0n1
    AddDisk(add_disk::Arguments),
    /// Replaces the disk of a chunk server of this host: adds the new one as add-disk does, drains the old one or drops
    /// it if it is dead, and removes its unit and its mount. Repeat it to continue after a failure.
    ///
    /// Example: pstorage replace-disk 6 /dev/sdf
    ReplaceDisk(replace_disk::Arguments),
    /// Replaces an SSD of this host, and moves all its journals and read caches. If it is dead, its servers are created
    /// anew, and their replicas rebuilt. Repeat it to continue after a failure.
    ///
    /// Examples: pstorage replace-ssd 6 /dev/nvme1n1; pstorage replace-ssd /dev/nvme0n1 --no-journal
    ReplaceSsd(replace_ssd::Arguments),
    /// Removes disks of this host: drains their chunk servers, or drops them if they are dead, and removes their units and
    /// mounts. Repeat it to continue after a failure.
    ///
    /// Examples: pstorage remove-disk 6; pstorage remove-disk /dev/sdb /dev/sdc
    RemoveDisk(remove_disk::Arguments),
    /// Lists the directory, device, model, serial number and SMART warnings of each chunk server, also of dead ones.
    ///
    /// Example: pstorage -c pcs1 list-drives
    ListDrives(crate::commands::drives::Arguments),
    /// Creates a metadata server. With -I it is the first one, and the cluster is created too.
    ///
    /// Example: pstorage -c pcs1 make-mds -I -a 10.30.100.101 -r /pstorage/pcs1-mds -p
    MakeMds {
        /// This is the first server: create the cluster.
        #[arg(short = 'I', long = "init", conflicts_with = "bootstrap")]
        init: bool,
        #[command(flatten)]
        new: NewMds,
        /// Ask for a password with which hosts join. [default: only tokens admit hosts, until you run passwd]
        #[arg(short = 'p', long = "password", requires = "init")]
        password: bool,
        /// Read the password from a file.
        #[arg(long, requires = "init")]
        password_file: Option<PathBuf>,
        /// Sign the certificates of nodes with this key (Ed25519, PEM) instead of a new one.
        #[arg(long, value_name = "FILE", requires = "init")]
        authority: Option<PathBuf>,
        /// Create no key: every host that reaches the cluster may do everything. This can't be changed later.
        #[arg(long, requires = "init", conflicts_with_all = ["password", "password_file", "authority"])]
        open: bool,
        /// Create the cluster with net.encrypt=off: only for a network that nobody else can read or reach.
        #[arg(long, requires = "init")]
        no_encrypt: bool,
    },
    /// Adds a metadata server to a running cluster.
    ///
    /// Example: pstorage -c pcs1 add-mds -a 10.30.100.102 -r /pstorage/pcs1-mds
    AddMds {
        #[command(flatten)]
        new: NewMds,
    },
    /// Removes a metadata server from the quorum. Refused if the remaining servers would have no quorum.
    ///
    /// Example: pstorage -c pcs1 rm-mds 3
    RmMds {
        /// Only check whether the server can be removed.
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// Number of the server, as stat shows it.
        #[arg(value_parser = |s: &str| parse_id("MDS", s), allow_negative_numbers = true)]
        id: u32,
        #[command(flatten)]
        consent: Consent,
    },
    /// Makes a stopped metadata server the only one, after the others were lost or to move the cluster to another
    /// network. Without --force it only says how current its metadata is.
    ///
    /// Example: pstorage -c pcs1 recover-mds -r /pstorage/pcs1-mds --force
    RecoverMds {
        /// Directory of the server.
        #[arg(short = 'r', long = "repository")]
        dir: PathBuf,
        /// Its new address: IP or IP:PORT (default port 2510; the next port is used too).
        #[arg(short = 'a', long = "address", value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
        address: Option<SocketAddr>,
        /// Do it. The other metadata servers can never rejoin.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        archive: roll_forward::ArchiveOptions,
    },
    /// Writes the cluster's metadata to a file, while the cluster works. The file holds the cluster's keys.
    ///
    /// Example: pstorage -c pcs1 backup-metadata /var/backups/pcs1.metadata
    BackupMetadata {
        /// Replaced once the new backup is complete.
        file: PathBuf,
    },
    /// Checks that the metadata is consistent: that of the running cluster, which keeps working, or of a backup. Exit
    /// status: 0 consistent, 3 inconsistent, 1 not checked.
    ///
    /// Example: pstorage -c pcs1 check-metadata
    CheckMetadata {
        /// Written by backup-metadata, or the directory of a stopped metadata server. Neither needs -c.
        backup: Option<PathBuf>,
    },
    /// Creates a metadata server after all were lost, from the archive on the chunk servers or from a backup.
    ///
    /// Example: pstorage -c pcs1 restore-metadata --from-chunk-servers -r /pstorage/pcs1-mds -a 10.30.100.101
    RestoreMetadata {
        /// Written by backup-metadata, or the directory of a chunk server. Later changes come from the archive.
        #[arg(required_unless_present = "from_chunk_servers")]
        file: Option<PathBuf>,
        /// Use only the archive on the running chunk servers.
        #[arg(long, conflicts_with_all = ["file", "no_archive"])]
        from_chunk_servers: bool,
        /// Directory of the new server.
        #[arg(short = 'r', long = "repository")]
        dir: PathBuf,
        /// Address: IP or IP:PORT. Running chunk servers and mounts find the server at that of a lost one.
        #[arg(short = 'a', long = "address", value_name = "HOST[:PORT]", value_parser = make_mds::parse_own_addr)]
        address: SocketAddr,
        #[command(flatten)]
        archive: roll_forward::ArchiveOptions,
    },
    /// After recover-mds or restore-metadata: shows what the cluster waits for, and the files that may have changed.
    ///
    /// Example: pstorage -c pcs1 recovery
    Recovery {
        /// End the recovery, and forget the list. Marks, and the files in /lost+found, stay.
        #[arg(long)]
        finish: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Makes files usable again whose chunks are offline or have lost blocks (on a mount, or a path inside the cluster).
    /// It takes each block from the best replica that is up, or else makes a hole, and prints the bytes that may be old
    /// or are lost. Clones and snapshots that share such a chunk change too. Without --yes it only reports.
    ///
    /// Examples: pstorage -c pcs1 salvage /; pstorage -c pcs1 salvage /vm1.raw --yes
    Salvage(salvage::Arguments),
    /// Lists the files and snapshots whose contents are in doubt after a recovery or a salvage. They can't be cloned,
    /// rolled back to, sent or promoted until they are accepted.
    ///
    /// Example: pstorage -c pcs1 marks /vms
    Marks(marks::ListArguments),
    /// Accepts marked files as they are, and removes their marks (on a mount, or a path inside the cluster).
    ///
    /// Examples: pstorage -c pcs1 accept /vms/web1.qcow2; pstorage -c pcs1 accept /vms@nightly
    Accept(marks::AcceptArguments),
    /// Shows the version of every server and client, and the cluster's feature level. Raises that level, or migrates a stopped cluster.
    ///
    /// Examples: pstorage -c pcs1 upgrade --finalize; pstorage -c pcs1 upgrade --offline
    Upgrade(upgrade::Arguments),
    /// Takes a host out of service for a reboot or repairs, without a rebuild.
    ///
    /// Example: pstorage -c pcs1 maintenance start node3
    #[command(subcommand)]
    Maintenance(maintenance::Action),
    /// Checks whether the cluster can spare servers of this host now. If so, the exit status is 0, and for 20 s other hosts
    /// that ask count them as down.
    ///
    /// Example: pstorage may-stop /pstorage/pcs1-cs --wait 5m
    MayStop(crate::commands::may_stop::Arguments),
    /// Lists and removes hosts, changes the address of this one, and fences a failed one so that its guests can be started
    /// elsewhere.
    ///
    /// Example: pstorage -c pcs1 host fence node3
    #[command(subcommand)]
    Host(crate::commands::host::Action),
    /// Shows what the loss of hosts, racks or chunk servers would do, the addition of disks, or an encoding. It changes
    /// nothing.
    ///
    /// Examples: pstorage -c pcs1 what-if --lose node3; pstorage -c pcs1 what-if --lose CS#7 --add 4x8T;
    /// pstorage -c pcs1 what-if --encoding auto
    WhatIf(what_if::Arguments),
    /// Creates a chunk server.
    ///
    /// Example: pstorage -c pcs1 make-cs -r /pstorage/pcs1-cs -t 1 --journal /ssd
    MakeCs(make::NewCs),
    /// Removes a chunk server. Drains its replicas to other servers first, and refuses if that is impossible.
    ///
    /// Examples: pstorage -c pcs1 rm-cs --dry-run 1026; pstorage -c pcs1 rm-cs --wait 1026
    RmCs(remove::Arguments),
    /// Reconfigures a stopped chunk server: its journals, read cache, tier, location or address. Without options it
    /// shows the current configuration.
    ///
    /// Example: pstorage -c pcs1 configure-cs -r /pstorage/pcs1-cs --journal /ssd --journal-size 4G
    ConfigureCs {
        /// Directory of the server.
        #[arg(short = 'r', long = "repository")]
        dir: PathBuf,
        #[command(flatten)]
        changes: configure::Changes,
    },
    /// Proposes journals and read caches on an SSD for existing or new chunk servers, and the shards of new ones.
    ///
    /// Example: pstorage advise-configuration --ssd /ssd --cs /pstorage/cs1 --cs /pstorage/cs2
    AdviseConfiguration {
        /// Directory on the SSD.
        #[arg(long, value_name = "DIR")]
        ssd: PathBuf,
        /// Directory of a chunk server, or on the disk that is to hold one.
        #[arg(long = "cs", value_name = "DIR", required = true, num_args = 1..)]
        servers: Vec<PathBuf>,
    },
    /// Authenticates this node with the cluster's password, which it asks for, or reads from standard input if piped;
    /// or with a token.
    ///
    /// Examples: pstorage -c pcs1 auth-node; pstorage -c pcs1 auth-node -b 10.30.100.101 --password-file /root/password;
    /// pstorage -c pcs1 auth-node --token-file /root/token
    AuthNode(auth::AuthNode),
    /// Creates a token with which hosts join in a role (auth-node --token), or one for the HTTP API, and prints it.
    ///
    /// Examples: pstorage -c pcs1 make-token --role client --path /tenants/a --expires 1h; pstorage -c pcs1 make-token --api
    /// --role client --expires 1y
    MakeToken(roles::MakeToken),
    /// Lists the tokens, without their secrets.
    ListTokens,
    /// Revokes a token, and the nodes that it has admitted, except those that run servers.
    ///
    /// Example: pstorage -c pcs1 revoke-token 0a1b2c3d
    RevokeToken {
        /// The token's id (list-tokens shows it).
        id: String,
        /// Leave the nodes that it has admitted in the cluster.
        #[arg(long)]
        keep_nodes: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Changes the role of a node while it runs, or the role that the password grants.
    ///
    /// Examples: pstorage -c pcs1 set-role 7 --role cs,client; pstorage -c pcs1 set-role password --role client
    SetRole(roles::SetRole),
    /// Shows the number and the role of this node.
    ShowRole,
    /// Changes the cluster's password. Authenticated nodes stay authenticated.
    ///
    /// Example: pstorage -c pcs1 passwd
    Passwd {
        /// Read the new password from a file.
        #[arg(long)]
        password_file: Option<PathBuf>,
    },
    /// Rotates the key that signs the certificates of nodes, without downtime.
    ///
    /// Without options it starts the change: nodes get certificates signed with the old and the new key, within seconds
    /// where services or mounts run. When list-nodes shows none with the old key, --finish drops the old key.
    ///
    /// Example: pstorage -c pcs1 rotate-key; pstorage -c pcs1 list-nodes; pstorage -c pcs1 rotate-key --finish
    RotateKey(auth::RotateKey),
    /// Lists the nodes of a cluster with a password.
    ListNodes,
    /// Revokes a node of a cluster with a password: its connections are closed, and all other nodes refuse it.
    ///
    /// Example: pstorage -c pcs1 deauth-node 7
    DeauthNode {
        /// Only show which node it is.
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// Number of the node (list-nodes shows it).
        #[arg(value_parser = |s: &str| s.parse::<u32>().map_err(|_| "expected a number, as list-nodes shows it"), allow_negative_numbers = true)]
        id: u32,
        #[command(flatten)]
        consent: Consent,
    },
    /// Manages volumes, the disks of virtual machines.
    ///
    /// Example: pstorage -c pcs1 volume create /vm1.raw 20G; pstorage -c pcs1 volume list
    #[command(subcommand)]
    Volume(crate::commands::volume::Action),
    /// Serves a file as a block device (NBD), for qemu and others, without a mount.
    ///
    /// Example: pstorage -c pcs1 nbd /vm1.raw --create 20G --socket /run/vm1.sock
    Nbd(nbd::Arguments),
    /// Serves a file as a virtio disk (vhost-user-blk): the fastest way for a virtual machine.
    ///
    /// Example: pstorage -c pcs1 vhost-user-blk /vm1.raw --create 20G --socket /run/vm1.sock
    VhostUserBlk(crate::commands::vhost::Arguments),
    /// Loads a license. It is optional: without one there are no limits.
    ///
    /// Example: pstorage -c pcs1 load-license -f license.txt
    LoadLicense {
        #[command(flatten)]
        given: license::Given,
    },
    /// Replaces the cluster's license by a newer one of the same number.
    ///
    /// Example: pstorage -c pcs1 update-license -f license.txt
    UpdateLicense {
        #[command(flatten)]
        given: license::Given,
    },
    /// Shows the cluster's license.
    ViewLicense,
    /// Shows whether the cluster's license is valid, and how much of it is used.
    StatLicense,
    /// Finds the clusters of this network by DNS records, DNS zone transfer, Avahi and bs.list; or where the metadata
    /// servers of one are.
    ///
    /// Example: pstorage discover pcs1
    Discover {
        /// Show the addresses of this cluster's metadata servers.
        name: Option<String>,
        /// Show why a method fails.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Lists what keeps the cluster from being healthy, with cause and remedy. Exit status: 0, healthy; 1, warnings; 2,
    /// errors.
    ///
    /// Example: pstorage -c pcs1 health --ignore MIXED_VERSIONS
    Health(health::Arguments),
    /// Shows the state of the cluster.
    ///
    /// Example: pstorage -c pcs1 stat -S free=inv
    Stat {
        #[command(flatten)]
        tables: TableOptions,
        /// As XML.
        #[arg(short = 'X', long = "xml")]
        xml: bool,
    },
    /// Lists the servers of this host (with -c, those of one cluster), and whether they are running.
    ///
    /// Example: pstorage list-services -C
    ListServices {
        /// Also ask the clusters for the state of these servers.
        #[arg(short = 'C', long = "ask-cluster")]
        ask_cluster: bool,
    },
    /// Shows the state of the cluster live. h shows the keys. With --json it prints the state once, as stat does.
    ///
    /// Example: pstorage -c pcs1 top -S free
    Top {
        #[command(flatten)]
        tables: TableOptions,
        /// Refresh interval in milliseconds. [default: 1000]
        #[arg(short = 'T', long = "refresh-time", value_name = "MS", value_parser = shards::input::milliseconds(100..=3_600_000))]
        refresh_ms: Option<u64>,
    },
    /// Serves a read-only web page about the cluster: problems and what to do about them, space, servers, throughput,
    /// events.
    ///
    /// Example: pstorage -c pcs1 dashboard, then open http://127.0.0.1:9530/. For other hosts: pstorage -c pcs1 dashboard --listen
    /// 10.30.100.101:9530 --password-file FILE --tls-cert FILE --tls-key FILE
    Dashboard(dashboard::Arguments),
    /// Serves the HTTP API for control panels: volumes, clones, snapshots, limits, quotas, usage and health. Requests need
    /// a token of 'make-token --api'. /api/v1/openapi.json describes them.
    ///
    /// Example: pstorage -c pcs1 api --listen 10.30.100.101:9531 --tls-cert FILE --tls-key FILE
    Api(crate::commands::api::Arguments),
    /// Shows the event log, or the audit log of who has changed what.
    ///
    /// Examples: pstorage -c pcs1 get-event -f; pstorage -c pcs1 get-event --path /vms/vm1.raw
    GetEvent(events::Arguments),
    /// Compares all replicas of all chunks, and verifies the fragments of coded ones, reading the data.
    ///
    /// Example: pstorage -c pcs1 check --repair
    Check {
        /// Rebuild damaged replicas and fragments from good ones.
        #[arg(long)]
        repair: bool,
    },
    /// Tests whether a drive or RAID controller loses flushed data when its power is cut (also pstorage-hwflush-check).
    CheckFlush(check_flush::Arguments),
    /// Checks this host and its cluster, and says what to do about each problem. Changes nothing. Exit status:
    /// 0, no problems; 1, warnings; 2, errors.
    ///
    /// Example: pstorage -c pcs1 doctor; pstorage doctor /srv/disk1 /srv/disk2
    Doctor {
        /// Directories on disks that servers are to use. (The directories of this host's servers are always checked.)
        #[arg(value_name = "DIR")]
        dirs: Vec<PathBuf>,
    },
    /// Collects data for troubleshooting in one file, without secrets: state, settings and events of the cluster; logs,
    /// services, kernel, disks and network of this host; the findings of doctor.
    ///
    /// Example: pstorage -c pcs1 report --out /tmp/report.tar.gz
    Report {
        /// Where to write it (.tar.gz). [default: pstorage-report-CLUSTER-HOST-TIME.tar.gz in this directory]
        #[arg(long, short = 'o', value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Shows the placement, the problems and the next recovery steps of a file (on a mount, or its path
    /// inside the cluster), a chunk or fragment (its number) or a chunk server (such as CS#3).
    ///
    /// Examples: pstorage -c pcs1 explain /vm1.raw; pstorage -c pcs1 explain CS#3
    Explain {
        #[command(flatten)]
        paths: Paths,
        /// A file, the number of a chunk, or a server such as CS#3 or cs3.
        #[arg(value_name = "FILE|CHUNK|CS")]
        what: String,
    },
    /// Reads a range of a file, and breaks the latency of that request down: client, network, chunk server, disk,
    /// replicas.
    ///
    /// A file that is open on another host can't be traced this way; its mount logs what takes longer than '-o
    /// slow=MS'. The logs of mounts and chunk servers name slow requests by the same trace numbers, such as 17.42.
    ///
    /// Examples: pstorage -c pcs1 trace vm1.raw --write --count 21; pstorage -c pcs1 trace --slow
    Trace(trace::Arguments),
    /// Sets attributes of a file or directory (on a mount, or its path inside the cluster).
    ///
    /// Examples: pstorage set-attr -R /mnt/pcs1/vms replicas=3:2 tier=1; pstorage -c pcs1 set-attr -n /vm1 replicas=2;
    /// pstorage -c pcs1 set-attr /templates encoding=4+2
    SetAttr(attributes::SetAttr),
    /// Shows attributes of a file or directory (on a mount, or its path inside the cluster).
    ///
    /// Examples: pstorage get-attr /mnt/pcs1/vm1.raw; pstorage -c pcs1 get-attr /vm1.raw
    GetAttr {
        #[command(flatten)]
        paths: Paths,
        /// The file or directory.
        path: String,
    },
    /// Erasure-codes a file, or all files below a directory, now (on a mount, or its path inside the cluster). Otherwise
    /// chunks are coded when they are as old as mds.encode.after. With encoding=none it makes them replicated.
    ///
    /// Example: pstorage -c pcs1 set-attr /templates encoding=4+2; pstorage -c pcs1 encode --wait /templates
    Encode(encode::Arguments),
    /// Shows the cluster's settings: all, or those named.
    ///
    /// Example: pstorage -c pcs1 get-config -v mds.repl.max_rate
    GetConfig {
        /// Also show their meaning, units, ranges and defaults.
        #[arg(short, long)]
        verbose: bool,
        /// Names of settings.
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Changes the cluster's settings.
    ///
    /// Example: pstorage -c pcs1 set-config mds.repl.max_rate=100
    SetConfig {
        /// Names and new values; get-config -v lists them with their ranges.
        #[arg(required = true, value_name = "KEY=VALUE")]
        assignments: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Clones a file at once, without copying its data (paths on a mount, or inside the cluster). The two share their
    /// data until one of them is written to. Writes to the original wait for a moment.
    ///
    /// Example: pstorage -c pcs1 clone /images/debian.raw /vm7.raw
    Clone {
        #[command(flatten)]
        paths: Paths,
        /// The existing file, or a snapshot of a file or directory: PATH@SNAPSHOT.
        from: String,
        /// The new file.
        to: String,
        /// Copy the data of a file, and encrypt it with this key. The copy shares nothing.
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// Also create the directories above the new file.
        #[arg(long)]
        parents: bool,
    },
    /// Backs up files and directories to a bucket or a directory, and restores them.
    ///
    /// Example: pstorage -c pcs1 backup create /vms --to s3://backups/pcs1 --key-file /root/backup.key
    #[command(subcommand)]
    Backup(crate::commands::backups::Action),
    /// Creates, lists, rotates and destroys the keys with which files are encrypted.
    ///
    /// Example: pstorage -c pcs1 key create tenant1; pstorage -c pcs1 set-attr /tenant1 encryption-key=tenant1
    #[command(subcommand)]
    Key(crate::commands::key::Action),
    /// Takes, lists, rolls back, deletes, sends and receives read-only snapshots of files and directories.
    ///
    /// Example: pstorage -c pcs1 snapshot create /vms/web1 before-upgrade
    #[command(subcommand)]
    Snapshot(crate::commands::snapshot::Snapshot),
    /// Keeps a directory copied to another cluster, and switches between the two.
    ///
    /// Example: pstorage -c pcs1 mirror run /vms --to pcs2
    #[command(subcommand)]
    Mirror(crate::commands::mirror::Action),
    /// Revokes the leases of a file (on a mount, or its path inside the cluster): programs that use it get I/O
    /// errors. Returns when they have stopped. The leases of a dead host expire after mds.lease.timeout; this
    /// command does not shorten that time.
    ///
    /// Example: pstorage -c pcs1 revoke /vm1.raw
    Revoke {
        /// Revoke the leases of all files below a directory. Needs --force.
        #[arg(short = 'R', long, requires = "force")]
        recursive: bool,
        /// Confirm -R, which also revokes the leases of running virtual machines.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        paths: Paths,
        /// The file.
        path: String,
    },
    /// Lists, restores and deletes what was removed below directories with the attribute trash.
    ///
    /// Example: pstorage -c pcs1 set-attr /vm trash=7d, later pstorage -c pcs1 trash restore /vm/web1.raw
    #[command(subcommand)]
    Trash(crate::commands::trash::Action),
    /// A whole cluster on this machine, for evaluation.
    ///
    /// Example: pstorage local up /var/tmp/demo, then pstorage local down /var/tmp/demo
    #[command(subcommand)]
    Local(Local),
    /// Prints a completion script for a shell.
    ///
    /// Example: pstorage completion bash > /etc/bash_completion.d/pstorage
    Completion { shell: clap_complete::Shell },
    /// Writes the manual pages into a directory.
    Man {
        /// Created if it does not exist.
        dir: PathBuf,
    },
}

impl Command {
    fn split_snapshot_names(&mut self) -> Outcome {
        match self {
            Command::Snapshot(command) => command.split_names(),
            Command::Nbd(arguments) => arguments.split_snapshot_names(),
            _ => Ok(()),
        }
    }

    /// Names of files that may be paths on a mount.
    fn paths(&mut self) -> Vec<&mut String> {
        let (paths, names) = match self {
            Command::GetAttr { paths, path } | Command::Revoke { paths, path, .. } => (paths, vec![path]),
            Command::SetAttr(arguments) => (&mut arguments.paths, vec![&mut arguments.path]),
            Command::GetEvent(arguments) => (&mut arguments.paths, arguments.path.iter_mut().collect()),
            Command::Encode(arguments) => (&mut arguments.paths, vec![&mut arguments.path]),
            Command::Salvage(arguments) => (&mut arguments.paths, vec![&mut arguments.path]),
            Command::Marks(arguments) => (&mut arguments.paths, vec![&mut arguments.path]),
            Command::Accept(arguments) => (&mut arguments.paths, vec![&mut arguments.path]),
            Command::Clone { paths, from, to, .. } => (paths, vec![from, to]),
            Command::Snapshot(command) => command.paths(),
            Command::Mirror(action) => action.paths(),
            Command::Explain { paths, what } if explain::is_file(what) => (paths, vec![what]),
            Command::Trace(arguments) => (&mut arguments.paths, arguments.file.iter_mut().collect()),
            Command::VhostUserBlk(arguments) => (&mut arguments.paths, vec![&mut arguments.file]),
            Command::MakeToken(roles::MakeToken { granted, .. })
            | Command::SetRole(roles::SetRole { granted, .. }) => {
                (&mut granted.paths, granted.path.iter_mut().collect())
            }
            Command::Trash(action) => action.paths(),
            Command::Backup(action) => match action.paths() {
                Some(paths) => paths,
                None => return Vec::new(),
            },
            Command::Volume(action) => match action.paths() {
                Some(paths) => paths,
                None => return Vec::new(),
            },
            Command::Nbd(arguments) => (&mut arguments.paths, vec![&mut arguments.file]),
            Command::WhatIf(arguments) => (&mut arguments.paths, arguments.below.iter_mut().collect()),
            _ => return Vec::new(),
        };
        if paths.inside { Vec::new() } else { names }
    }

    /// The file that it may create, unless `-p` says that the path is one inside the cluster.
    fn new_path(&self) -> Option<&str> {
        let (paths, path) = match self {
            Command::Clone { paths, to, .. } => (paths, to),
            Command::Volume(action) => action.new_path()?,
            Command::Nbd(nbd::Arguments { paths, file, create: Some(_), .. })
            | Command::VhostUserBlk(crate::commands::vhost::Arguments {
                paths, file, create: Some(_), ..
            }) => (paths, file),
            Command::Backup(crate::commands::backups::Action::Restore(restore)) => {
                (&restore.paths, restore.to.as_ref()?)
            }
            Command::Snapshot(crate::commands::snapshot::Snapshot::Receive(receive)) => {
                (&receive.paths, receive.path.as_ref()?)
            }
            Command::Trash(crate::commands::trash::Action::Restore { paths, to, .. }) => {
                (paths, to.as_ref()?)
            }
            _ => return None,
        };
        (!paths.inside).then_some(path.as_str())
    }

    /// Whether it can write to this host instead of a cluster.
    fn has_to_file(&self) -> bool {
        matches!(
            self,
            Command::Backup(crate::commands::backups::Action::Restore(_))
                | Command::Snapshot(crate::commands::snapshot::Snapshot::Receive(_))
        )
    }

    /// Whether it works on the host's only cluster if none is named.
    fn takes_only_cluster(&self) -> bool {
        match self {
            Command::Doctor { dirs } => dirs.is_empty(),
            Command::Backup(_) | Command::AdviseConfiguration { .. } => true,
            _ => self.is_of_a_cluster(),
        }
    }

    /// Whether it is about one cluster, which must be named.
    fn is_of_a_cluster(&self) -> bool {
        if let Command::Snapshot(command) = self {
            return command.is_of_a_cluster();
        }
        if let Command::Backup(action) = self {
            return action.is_of_a_cluster();
        }
        !matches!(
            self,
            Command::Init(_)
                | Command::Join(_)
                | Command::AddDisk(_)
                | Command::ReplaceDisk(_)
                | Command::ReplaceSsd(_)
                | Command::RemoveDisk(_)
                | Command::ConfigureCs { .. }
                | Command::AdviseConfiguration { .. }
                | Command::ListServices { .. }
                | Command::MayStop(_)
                | Command::Volume(crate::commands::volume::Action::LibvirtHook(_))
                | Command::Discover { .. }
                | Command::CheckFlush(_)
                | Command::CheckMetadata { backup: Some(_) }
                | Command::Doctor { .. }
                | Command::Local(_)
                | Command::Completion { .. }
                | Command::Man { .. }
        )
    }
}

pub fn main() -> ExitCode {
    shards::host::end_with_readers();
    let matches = shards::output::parse_arguments(std::env::args_os(), |words| {
        // The template is only that of the top, so 'pstorage volume help' keeps its own.
        match words.last().is_some_and(|word| word == "help") {
            true => Cli::command().help_template(crate::help::all_commands()).try_get_matches_from(words),
            false => Cli::command().try_get_matches_from(words),
        }
    });
    let matches = matches.unwrap_or_else(|error| error.exit());
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Err(why) = cli.command.split_snapshot_names() {
        Cli::command().error(clap::error::ErrorKind::ValueValidation, shards::output::one_line(&why)).exit();
    }
    let is_default_etc = matches.value_source("etc") == Some(ValueSource::DefaultValue);
    let unmounted = cli.command.new_path().filter(|path| on_mount(path).is_none()).map(String::from);
    for path in cli.command.paths() {
        // With -c for another cluster the path is one inside that.
        if let Some(found) = on_mount(path)
            && cli.cluster.as_ref().is_none_or(|name| *name == found.cluster)
        {
            if is_default_etc && let Some(etc) = report::etc_of_mount(&found) {
                cli.etc = etc;
            }
            (cli.cluster, *path) = (Some(found.cluster), found.inside);
        }
    }
    if cli.cluster.is_none() && cli.command.takes_only_cluster() {
        match &client::setup::clusters_of_host(&cli.etc)[..] {
            [only] => cli.cluster = Some(only.clone()),
            known if cli.command.is_of_a_cluster() => {
                let known = if known.is_empty() { "none".into() } else { known.join(", ") };
                let mut why = format!(
                    "specify the cluster: pstorage -c CLUSTER … (or set PSTORAGE_NAME). This host knows {known}"
                );
                if cli.command.has_to_file() {
                    why += &format!(". {}", host_paths::TO_FILE);
                }
                Cli::command().error(clap::error::ErrorKind::MissingRequiredArgument, why).exit();
            }
            _ => {}
        }
    }
    let context = Context { cluster: cli.cluster, etc: cli.etc, json: cli.json };
    let has_to_file = cli.command.has_to_file();
    let checked = unmounted.map_or(Ok(()), |path| host_paths::refuse_unmounted(&context, &path, has_to_file));
    match checked.and_then(|()| run(&context, cli.command)) {
        Ok(code) => code,
        Err(why) => {
            eprintln!("{}pstorage: {why}", shards::journald::prefix(tracing::Level::ERROR));
            ExitCode::FAILURE
        }
    }
}

fn run(context: &Context, command: Command) -> Outcome<ExitCode> {
    let done = match command {
        // Their exit status is the result.
        Command::CheckFlush(arguments) => return check_flush::check_flush(&arguments, context.json),
        Command::CheckMetadata { backup } => {
            return check_metadata::check_metadata(context, backup.as_deref());
        }
        Command::Health(arguments) => return health::health(context, &arguments),
        Command::Doctor { dirs } => return doctor::doctor(context, &dirs),
        Command::Init(arguments) => init::init(context, &arguments),
        Command::Join(arguments) => join::join(context, &arguments),
        Command::AddDisk(arguments) => add_disk::add_disk(context, &arguments),
        Command::ReplaceDisk(arguments) => replace_disk::replace_disk(context, &arguments),
        Command::ReplaceSsd(arguments) => replace_ssd::replace_ssd(context, &arguments),
        Command::RemoveDisk(arguments) => remove_disk::remove_disk(context, &arguments),
        Command::ListDrives(arguments) => crate::commands::drives::list_drives(context, &arguments),
        Command::MakeMds { init: true, new, password, password_file, authority, open, no_encrypt } => {
            let authority = authority.map(|file| auth::read_authority(&file)).transpose()?;
            let prompt = "Please enter password for cluster: ";
            let password = (password || password_file.is_some())
                .then(|| auth::new_password(prompt, password_file.as_deref()))
                .transpose()?;
            make_mds::make_first_mds(
                context,
                new.address,
                &new.dir,
                if open {
                    make_mds::Admission::Open
                } else {
                    make_mds::Admission::Closed { password, authority }
                },
                make_mds::Encryption { no_encrypt },
                new.witness,
            )
        }
        Command::MakeMds { new, .. } | Command::AddMds { new } => {
            make_mds::add_mds(context, new.address, &new.dir, &new.bootstrap, new.witness)
        }
        Command::RecoverMds { dir, address, force, consent, archive } => {
            recover::recover_mds(context, &dir, address, force.then_some(consent), &archive)
        }
        Command::BackupMetadata { file } => backup::backup_metadata(context, &file),
        Command::RestoreMetadata { file, dir, address, archive, from_chunk_servers: _ } => {
            recover::restore_metadata(context, file.as_deref(), &dir, address, &archive)
        }
        Command::Recovery { finish, consent } => recovery::recovery(context, finish, consent),
        Command::Salvage(arguments) => salvage::salvage(context, &arguments),
        Command::Marks(arguments) => marks::marks(context, &arguments),
        Command::Accept(arguments) => marks::accept(context, &arguments),
        Command::RmMds { id, dry_run, consent } => make_mds::rm_mds(context, id, dry_run, consent),
        Command::Upgrade(arguments) => upgrade::upgrade(context, &arguments),
        Command::WhatIf(arguments) => what_if::what_if(context, &arguments),
        Command::Maintenance(action) => maintenance::maintenance(context, action),
        Command::MayStop(arguments) => crate::commands::may_stop::may_stop(context, &arguments),
        Command::Host(action) => return crate::commands::host::host(context, action),
        Command::MakeCs(new) => make::make_cs(context, &new),
        Command::RmCs(arguments) => remove::rm_cs(context, &arguments),
        Command::ConfigureCs { dir, changes } => configure::configure_cs(context, &dir, &changes),
        Command::AdviseConfiguration { ssd, servers } => advise::advise(context, &ssd, &servers),
        Command::AuthNode(arguments) => auth::auth_node(context, &arguments),
        Command::MakeToken(arguments) => roles::make_token(context, &arguments),
        Command::ListTokens => roles::list_tokens(context),
        Command::RevokeToken { id, keep_nodes, consent } => {
            roles::revoke_token(context, &id, keep_nodes, consent)
        }
        Command::SetRole(arguments) => roles::set_role(context, &arguments),
        Command::ShowRole => roles::show_role(context),
        Command::Passwd { password_file } => auth::passwd(context, password_file.as_deref()),
        Command::RotateKey(arguments) => auth::rotate_key(context, &arguments),
        Command::ListNodes => auth::list_nodes(context),
        Command::DeauthNode { dry_run, id, consent } => auth::deauth_node(context, id, dry_run, consent),
        Command::Volume(action) => return crate::commands::volume::volume(context, action),
        Command::Nbd(arguments) => nbd::nbd(context, &arguments),
        Command::VhostUserBlk(arguments) => crate::commands::vhost::vhost_user_blk(context, &arguments),
        Command::LoadLicense { given } => license::load(context, &given, false),
        Command::UpdateLicense { given } => license::load(context, &given, true),
        Command::ViewLicense => license::view(context),
        Command::StatLicense => license::stat(context),
        Command::Discover { name: None, verbose } => discover::clusters(context, verbose),
        Command::Discover { name: Some(name), verbose } => discover::servers(context, &name, verbose),
        Command::Stat { tables, xml } => stat::stat(context, &tables.conf(context)?, xml),
        Command::Top { tables, refresh_ms } => {
            let conf = tables.conf(context)?;
            top::top(context, Conf { refresh_ms: refresh_ms.unwrap_or(conf.refresh_ms), ..conf })
        }
        Command::Dashboard(arguments) => dashboard::dashboard(context, &arguments),
        Command::Api(arguments) => crate::commands::api::api(context, &arguments),
        Command::GetEvent(arguments) => events::get_event(context, &arguments),
        Command::Report { out } => report::report(context, out.as_deref()),
        Command::Check { repair } => check::check(context, repair),
        Command::Trace(arguments) => trace::trace(context, &arguments),
        Command::Explain { what, .. } => explain::explain(context, &what),
        Command::SetAttr(arguments) => attributes::set_attr(context, &arguments),
        Command::Encode(arguments) => encode::encode(context, &arguments),
        Command::GetAttr { path, .. } => attributes::get_attr(context, &path),
        Command::ListServices { ask_cluster } => services::list_services(context, ask_cluster),
        Command::GetConfig { verbose, keys } => config::get_config(context, &keys, verbose),
        Command::SetConfig { assignments, consent } => config::set_config(context, &assignments, consent),
        Command::Backup(action) => crate::commands::backups::backup(context, action),
        Command::Key(action) => crate::commands::key::key(context, action),
        Command::Clone { from, to, key, parents, .. } => {
            clone::clone(context, &from, &to, key.as_deref(), parents)
        }
        Command::Snapshot(command) => crate::commands::snapshot::snapshot(context, command),
        Command::Mirror(action) => crate::commands::mirror::mirror(context, action),
        Command::Revoke { recursive, path, consent, .. } => {
            revoke::revoke(context, &path, recursive, consent)
        }
        Command::Trash(action) => crate::commands::trash::trash(context, action),
        Command::Local(Local::Up(shape)) => local::up(&shape, context.json),
        Command::Local(Local::Status { dir }) => local::status(&dir, context.json),
        Command::Local(Local::Down { dir }) => local::down(&dir, context.json),
        Command::Local(Local::Demo { shape, image }) => local::demo(&shape, image.as_deref(), context.json),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "pstorage", &mut script);
            let script = String::from_utf8_lossy(&script);
            context.tell_page(json!({ "shell": shell.to_string(), "script": script }), script.trim_end())
        }
        Command::Man { dir } => {
            std::fs::create_dir_all(&dir).map_err(shards::text::at(&dir))?;
            clap_mangen::generate_to(Cli::command(), &dir).map_err(shards::text::at(&dir))?;
            context.tell_json(json!({ "dir": dir.to_string_lossy() }))
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_has_one_short_line_for_each_command() {
        let cli = Cli::command();
        let help = cli.clone().help_template(crate::help::all_commands()).render_long_help().to_string();
        let lines = help.lines().take_while(|line| *line != "Options:").filter(|line| line.starts_with("  "));
        let lines = lines.inspect(|line| assert!(line.len() <= 80, "{line}"));
        let mut listed: Vec<&str> = lines.filter_map(|line| line.split_whitespace().next()).collect();
        let mut commands: Vec<&str> =
            cli.get_subcommands().map(clap::Command::get_name).chain(["help"]).collect();
        listed.sort_unstable();
        commands.sort_unstable();
        assert_eq!(listed, commands, "see GROUPS in help.rs");
    }
}
