//! The command line of `pstorage-iscsi`.

use crate::record::parse_portal;
use crate::{Error, Result};
use clap::{Args, Subcommand};
use iscsi::scsi::BlockSize;
use shards::text::parse_size;
use std::io::IsTerminal;
use std::net::SocketAddr;

fn size(text: &str) -> std::result::Result<u64, String> {
    parse_size(text, 1 << 20)
}

#[derive(Args)]
pub struct NewLun {
    /// Size, such as 100G (bare numbers: MB). Space is taken only as data is written.
    #[arg(short = 's', long, value_parser = size, allow_hyphen_values = true)]
    pub(super) size: u64,
    /// Logical blocks of 512 or 4096 bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 512, value_parser = block_bytes)]
    pub(super) block_size: u32,
    /// Vendor that initiators see: at most 8 characters.
    #[arg(long, default_value = "PSTORAGE", value_parser = |s: &str| words(s, 8))]
    pub(super) vendor: String,
    /// Product that initiators see: at most 16 characters.
    #[arg(long, default_value = "LUN", value_parser = |s: &str| words(s, 16))]
    pub(super) product: String,
    /// Serial number, by which initiators recognize the LUN: no other LUN may have it. [default: random]
    #[arg(long, value_parser = |s: &str| words(s, 36))]
    pub(super) serial: Option<String>,
}

pub(super) fn block_bytes(text: &str) -> std::result::Result<u32, String> {
    let bytes = parse_size(text, 1).ok().and_then(|bytes| bytes.try_into().ok());
    let bytes = bytes.filter(|bytes| BlockSize::from_bytes(*bytes).is_some());
    bytes.ok_or_else(|| "512 or 4096 expected".into())
}

pub(super) fn words(text: &str, most: usize) -> std::result::Result<String, String> {
    let fits = (1..=most).contains(&text.len()) && text.bytes().all(|b| (0x20..0x7f).contains(&b));
    if fits { Ok(text.into()) } else { Err(format!("1 to {most} printable ASCII characters expected")) }
}

#[derive(Args)]
pub struct OfTarget {
    /// Name of the target, or the part after the prefix.
    #[arg(short = 't', long = "target", value_name = "IQN")]
    pub(super) target: String,
}

#[derive(Args)]
pub struct OfSnapshot {
    #[command(flatten)]
    pub(super) of: OfTarget,
    #[arg(short = 'l', long, default_value_t = 0)]
    pub(super) lun: u16,
    /// Name of the snapshot: up to 64 letters, digits and any of -._
    #[arg(short = 'n', long, value_parser = snapshot_name)]
    pub(super) name: String,
}

fn snapshot_name(text: &str) -> std::result::Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let fits = (1..=64).contains(&text.len()) && text.chars().all(allowed);
    if fits { Ok(text.into()) } else { Err("up to 64 letters, digits and any of -._ expected".into()) }
}

/// Options for deleting data. Without a terminal nothing is asked, so that scripts written for the original still work.
#[derive(Args)]
pub struct Deletion {
    /// Do not ask.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Only show what would be deleted.
    #[arg(short = 'n', long)]
    dry_run: bool,
}

impl Deletion {
    /// Whether to delete `what`; asks if needed.
    pub(super) fn is_agreed(&self, what: &str, json: bool) -> Result<bool> {
        if self.dry_run {
            if !json {
                println!("Would delete {what}. Nothing was changed.");
            }
            return Ok(false);
        }
        confirm(self.yes, &format!("Delete {what}? This destroys the data."), "nothing was deleted")
            .map(|()| true)
    }
}

/// A change that loses a snapshot, or what was written since one.
#[derive(Args)]
pub struct SnapshotChange {
    #[command(flatten)]
    pub(super) snapshot: OfSnapshot,
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    pub(super) yes: bool,
}

/// Asks on a terminal, unless `yes`.
pub(super) fn confirm(yes: bool, question: &str, refusal: &str) -> Result {
    let stdin = std::io::stdin();
    if yes || !stdin.is_terminal() {
        return Ok(());
    }
    eprint!("{question} yes or no: ");
    let mut answer = String::new();
    stdin.read_line(&mut answer).map_err(|e| Error::Refused(format!("reading the answer: {e}")))?;
    match &*shards::input::keyword(&answer) {
        "yes" | "y" => Ok(()),
        _ => Error::refused(refusal),
    }
}

#[derive(Args)]
pub struct Secret {
    /// Read the secret from standard input, one line, instead of asking for it.
    #[arg(long)]
    pub(super) secret_stdin: bool,
}

#[derive(Args)]
pub struct Changes {
    #[command(flatten)]
    pub(super) of: OfTarget,
    /// Account that may log in (CHAP); may be repeated, and replaces the previous ones.
    #[arg(short = 'u', long = "user")]
    pub(super) users: Vec<String>,
    /// Remove the accounts: the named initiators log in without CHAP.
    #[arg(long, conflicts_with = "users")]
    pub(super) no_users: bool,
    /// Account with which the target proves itself to initiators that ask for it.
    #[arg(long)]
    pub(super) mutual_user: Option<String>,
    #[arg(long, conflicts_with = "mutual_user")]
    pub(super) no_mutual_user: bool,
    /// Initiator that may log in; may be repeated, and replaces the previous ones.
    #[arg(long = "initiator", value_name = "IQN")]
    pub(super) initiators: Vec<String>,
    /// Remove the named initiators: any initiator with an account may log in.
    #[arg(long, conflicts_with = "initiators")]
    pub(super) any_initiator: bool,
    /// Admit everybody who reaches the target's address. It must have no accounts or initiators left.
    #[arg(long, conflicts_with_all = ["users", "initiators"])]
    pub(super) open: bool,
    /// Warn initiators when less than this part of the cluster's space is free; 0: never.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=99))]
    pub(super) low_room: Option<u8>,
    /// New addresses of this host. The target must be stopped here.
    #[arg(short = 'a', long = "address", value_name = "IP[:PORT]", value_parser = parse_portal)]
    pub(super) portals: Vec<SocketAddr>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Creates a target with one LUN, on this host; prints its name.
    ///
    /// Example: pstorage-iscsi -c pcs1 create -n vm1 -s 100G -a 10.0.0.5
    Create {
        /// Short name. The full one is IQN_PREFIX:NAME.
        #[arg(short = 'n', long)]
        name: String,
        /// Address that initiators connect to, of this host; may be repeated.
        #[arg(short = 'a', long = "address", value_name = "IP[:PORT]", required = true, value_parser = parse_portal)]
        portals: Vec<SocketAddr>,
        #[command(flatten)]
        lun: NewLun,
    },
    /// Shows targets.
    List {
        #[arg(short = 't', long = "target", value_name = "IQN")]
        target: Option<String>,
    },
    /// Serves a target on this host, now and whenever its gateway starts. It needs an account or an initiator (see set).
    ///
    /// Example: pstorage-iscsi -c pcs1 start -t vm1
    Start {
        #[command(flatten)]
        of: OfTarget,
        /// Admit everybody who reaches the target's address, from now on.
        #[arg(long)]
        open: bool,
        /// Start although a LUN has changed under initiators that had not logged out. They must no longer use it.
        #[arg(short = 'f', long)]
        force: bool,
    },
    /// Stops serving a target on this host. Initiators fail over to other hosts on which it is started, if any.
    Stop(OfTarget),
    /// Adds this host to those through which a target can be reached.
    ///
    /// Example: pstorage-iscsi -c pcs1 register -t vm1 -a 10.0.0.6
    Register {
        #[command(flatten)]
        of: OfTarget,
        /// Addresses here. [default: those of the host that was unregistered last]
        #[arg(short = 'a', long = "address", value_name = "IP[:PORT]", value_parser = parse_portal)]
        portals: Vec<SocketAddr>,
        /// All other hosts are dead: take over the target and its files, and their addresses if none is
        /// given.
        #[arg(short = 'f', long)]
        force: bool,
    },
    /// Removes a host from a target that is stopped there.
    ///
    /// Example: pstorage-iscsi -c pcs1 unregister -t vm1
    Unregister {
        #[command(flatten)]
        of: OfTarget,
        /// Another host than this one.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// That host is permanently lost: the target need not be stopped there.
        #[arg(short = 'f', long, requires = "host")]
        force: bool,
    },
    /// Deletes a stopped target with its LUNs and all their data. On a terminal it asks for confirmation.
    ///
    /// Example: pstorage-iscsi -c pcs1 delete -t vm1 --dry-run
    Delete {
        #[command(flatten)]
        of: OfTarget,
        #[command(flatten)]
        deletion: Deletion,
    },
    /// Changes who may log in to a target, or its addresses.
    ///
    /// Example: pstorage-iscsi -c pcs1 set -t vm1 -u alice
    Set(Changes),
    /// Adds a LUN to a stopped target.
    ///
    /// Example: pstorage-iscsi -c pcs1 lun-add -t vm1 -s 100G
    LunAdd {
        #[command(flatten)]
        of: OfTarget,
        /// Number of the LUN. [default: the next free one]
        #[arg(short = 'l', long)]
        lun: Option<u16>,
        #[command(flatten)]
        new: NewLun,
    },
    /// Grows a LUN, also while it is in use.
    ///
    /// Example: pstorage-iscsi -c pcs1 lun-grow -t vm1 -l 0 -s 200G
    LunGrow {
        #[command(flatten)]
        of: OfTarget,
        #[arg(short = 'l', long)]
        lun: u16,
        /// The new size.
        #[arg(short = 's', long, value_parser = size, allow_hyphen_values = true)]
        size: u64,
    },
    /// Gives a LUN of a stopped target another serial number. Initiators then take it for another disk.
    LunSet {
        #[command(flatten)]
        of: OfTarget,
        #[arg(short = 'l', long)]
        lun: u16,
        /// The new serial number, which no other LUN may have.
        #[arg(long, value_parser = |s: &str| words(s, 36))]
        serial: String,
    },
    /// Shows the LUNs of a target.
    LunList(OfTarget),
    /// Deletes a LUN of a stopped target, and its data. On a terminal it asks for confirmation.
    ///
    /// Example: pstorage-iscsi -c pcs1 lun-del -t vm1 -l 1
    LunDel {
        #[command(flatten)]
        of: OfTarget,
        #[arg(short = 'l', long)]
        lun: u16,
        #[command(flatten)]
        deletion: Deletion,
    },
    /// Creates a snapshot of a LUN, also while it is in use. It takes space only as the LUN is written to.
    ///
    /// Example: pstorage-iscsi -c pcs1 snapshot-create -t vm1 -n before-upgrade
    SnapshotCreate(OfSnapshot),
    /// Shows the snapshots of a target.
    SnapshotList(OfTarget),
    /// Restores a LUN of a stopped target from a snapshot. What was written since is lost, unless you create another
    /// snapshot first.
    ///
    /// Example: pstorage-iscsi -c pcs1 snapshot-switch -t vm1 -n before-upgrade
    SnapshotSwitch(SnapshotChange),
    /// Deletes a snapshot.
    ///
    /// Example: pstorage-iscsi -c pcs1 snapshot-delete -t vm1 -n before-upgrade
    SnapshotDelete(SnapshotChange),
    /// Creates an account for CHAP.
    ///
    /// Example: pstorage-iscsi -c pcs1 account-create -u alice
    AccountCreate {
        #[arg(short = 'u', long)]
        user: String,
        #[command(flatten)]
        secret: Secret,
    },
    /// Shows the accounts.
    AccountList,
    /// Changes the secret of an account. Started targets use the new secret within seconds.
    AccountSet {
        #[arg(short = 'u', long)]
        user: String,
        #[command(flatten)]
        secret: Secret,
    },
    /// Deletes an account that no target uses.
    AccountDelete {
        #[arg(short = 'u', long)]
        user: String,
    },
    /// Shows what the gateway of this host serves, and to whom.
    State,
}
