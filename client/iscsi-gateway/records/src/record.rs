//! Records of targets and accounts, as they are stored in the cluster (JSON), and the rules for names.

use crate::{Error, Result};
use iscsi::PortalGroup;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The default port of iSCSI.
pub const PORT: u16 = 3260;
/// Most LUNs of a target.
pub const MAX_LUNS: u16 = 255;
/// Shorter secrets could be guessed from what goes over the network (RFC 7143, 9.2.1).
const MIN_SECRET_BYTES: usize = 12;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lun {
    pub lun: u16,
    /// Logical blocks: 512 or 4096 bytes.
    pub block_bytes: u32,
    pub vendor: String,
    pub product: String,
    /// Initiators recognize the LUN by it on every gateway.
    pub serial: String,
    pub read_only: bool,
}

/// A host through whose gateway a target can be reached.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Way {
    pub host: String,
    /// Never changes while the target is registered on this host.
    pub group: PortalGroup,
    /// Whether that gateway must serve the target, also after a restart.
    pub started: bool,
    /// Addresses that initiators connect to.
    pub portals: Vec<SocketAddr>,
}

/// Whom a target admits. The master's health check looks for `open` in the stored record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Admission {
    /// Only those that its accounts and initiators name: nobody, if it has neither.
    Listed,
    /// Everybody, as the administrator has said.
    Open,
    /// Everybody, because it was serving everybody before targets were closed by default.
    Inherited,
    /// The record has no such field. [`crate::store::Store::target`] replaces this by one of the others.
    #[default]
    Unrecorded,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    pub iqn: String,
    pub ways: Vec<Way>,
    /// Addresses of the host that was unregistered last, for the next one.
    pub portals: Vec<SocketAddr>,
    pub luns: Vec<Lun>,
    /// Accounts that may log in (CHAP); empty: none is needed.
    pub users: Vec<String>,
    /// The account with which the target proves itself.
    pub mutual_user: Option<String>,
    /// Initiators that may log in; empty: their names are not checked.
    pub initiators: Vec<String>,
    #[serde(default)]
    pub admission: Admission,
    /// Initiators are warned when less of the cluster's space is free; 0: never.
    pub low_room_percent: u8,
}

/// The gateway that has the files of a target.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub host: String,
    /// Where it listens for other gateways.
    pub address: SocketAddr,
    /// A random number, by which it recognizes them: only nodes of the cluster can read it here.
    pub token: u128,
    /// The digest of its certificate for TLS. `None`: it takes only plain connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<[u8; 32]>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountRecord {
    pub user: String,
    pub secret: String,
}

impl Target {
    /// Without hosts and LUNs; nobody may log in.
    pub fn new(iqn: &str) -> Target {
        Target {
            iqn: iqn.into(),
            ways: Vec::new(),
            portals: Vec::new(),
            luns: Vec::new(),
            users: Vec::new(),
            mutual_user: None,
            initiators: Vec::new(),
            admission: Admission::Listed,
            low_room_percent: 10,
        }
    }

    /// Whether it has accounts or initiators.
    pub fn has_list(&self) -> bool {
        !self.users.is_empty() || !self.initiators.is_empty()
    }

    pub fn is_open(&self) -> bool {
        matches!(self.admission, Admission::Open | Admission::Inherited)
    }

    pub fn is_started(&self) -> bool {
        self.ways.iter().any(|way| way.started)
    }

    /// Admits everybody. It removes no account or initiator, so that an option left in a script can't drop them.
    pub fn open(&mut self) -> Result {
        let iqn = &self.iqn;
        if self.has_list() {
            return Error::refused(format!(
                "{iqn} has accounts or initiators: to admit everybody, run 'pstorage-iscsi set -t {iqn} --no-users \
                 --any-initiator --open'"
            ));
        }
        self.admission = Admission::Open;
        Ok(())
    }

    /// Fails if nobody could log in. No started target is in that state.
    pub fn check_admits_somebody(&self) -> Result {
        if self.has_list() || self.is_open() {
            return Ok(());
        }
        let iqn = &self.iqn;
        Error::refused(format!(
            "nobody could log in to {iqn}: give it an account with 'pstorage-iscsi set -t {iqn} -u USER' or an initiator \
             with 'set --initiator IQN', or add --open to admit everybody who reaches its address"
        ))
    }

    pub fn lun(&self, lun: u16) -> Result<&Lun> {
        let found = self.luns.iter().find(|l| l.lun == lun);
        found.ok_or_else(|| Error::Refused(format!("{} has no LUN {lun}", self.iqn)))
    }

    pub fn way(&self, host: &str) -> Option<&Way> {
        self.ways.iter().find(|way| way.host == host)
    }

    pub fn way_mut(&mut self, host: &str) -> Option<&mut Way> {
        self.ways.iter_mut().find(|way| way.host == host)
    }

    /// Registers a host, or changes its addresses.
    pub fn add_way(&mut self, host: &str, portals: Vec<SocketAddr>) {
        if let Some(way) = self.way_mut(host) {
            way.portals = portals;
            return;
        }
        let is_free = |group: &u16| self.ways.iter().all(|way| way.group.0 != *group);
        let group = PortalGroup((1..=u16::MAX).find(is_free).unwrap_or(u16::MAX));
        self.ways.push(Way { host: host.into(), group, started: false, portals });
    }

    /// Unregisters a host. Its addresses are kept for the next one.
    pub fn remove_way(&mut self, host: &str) {
        if let Some(at) = self.ways.iter().position(|way| way.host == host) {
            self.portals = self.ways.remove(at).portals;
        }
    }

    /// Fails if another LUN of this target has the vendor and serial number of `lun`, which is of the target `iqn`.
    pub fn check_serial(&self, iqn: &str, lun: &Lun) -> Result {
        let is_other = |other: &&Lun| self.iqn != iqn || other.lun != lun.lun;
        // Initiators ignore the blanks around both.
        let is_alike = |other: &&Lun| {
            other.vendor.trim() == lun.vendor.trim() && other.serial.trim() == lun.serial.trim()
        };
        match self.luns.iter().filter(is_other).find(is_alike) {
            None => Ok(()),
            Some(other) => Error::refused(format!(
                "LUN {} of {} has the serial number '{}' too: initiators would take both for one disk",
                other.lun, self.iqn, lun.serial
            )),
        }
    }

    /// Fails if any host serves the target.
    pub fn check_stopped(&self) -> Result {
        let hosts: Vec<&str> = self.ways.iter().filter(|way| way.started).map(|way| &*way.host).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        Error::refused(format!(
            "{} is started on host {}: run 'pstorage-iscsi stop -t {}' there first",
            self.iqn,
            hosts.join(", "),
            self.iqn
        ))
    }
}

/// Whether `name` can be an iSCSI name (RFC 7143, 4.2.7): iqn., eui. or naa., lower case.
pub fn check_iqn(name: &str) -> Result {
    let known = ["iqn.", "eui.", "naa."].iter().any(|kind| name.starts_with(kind));
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.' | ':');
    if known && (5..=223).contains(&name.len()) && name.chars().all(allowed) {
        return Ok(());
    }
    Error::refused(format!(
        "'{name}' is not an iSCSI name: it begins with iqn. and has only lower-case letters, digits, '-', '.' and ':'"
    ))
}

pub fn check_user(user: &str) -> Result {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '@' | ':');
    if (1..=64).contains(&user.len()) && user.chars().all(allowed) && !user.starts_with('.') {
        return Ok(());
    }
    Error::refused(format!("'{user}' is not a valid user name: up to 64 letters, digits and any of -._@:"))
}

pub fn check_secret(secret: &str) -> Result {
    if (MIN_SECRET_BYTES..=255).contains(&secret.len()) && !secret.chars().any(char::is_control) {
        return Ok(());
    }
    Error::refused(format!("a secret has at least {MIN_SECRET_BYTES} characters (Windows takes 12 to 16)"))
}

/// `HOST[:PORT]`.
pub fn parse_portal(text: &str) -> std::result::Result<SocketAddr, String> {
    shards::input::own_address(text, PORT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rules() {
        assert!(check_iqn("iqn.2026-11.local.pstorage:vm-1").is_ok());
        for bad in ["", "iqn.", "vm1", "iqn.2026-11.x:VM", "iqn.2026-11.x:a/b", "iqn.a b"] {
            assert!(check_iqn(bad).is_err(), "{bad}");
        }
        assert!(check_user("alice@host").is_ok() && check_user("../x").is_err() && check_user("").is_err());
        assert!(check_secret("123456789012").is_ok() && check_secret("short").is_err());
    }

    #[test]
    fn portals_have_a_port() {
        assert_eq!(parse_portal("10.0.0.1").unwrap().to_string(), "10.0.0.1:3260");
        assert_eq!(parse_portal("[::1]:99").unwrap().to_string(), "[::1]:99");
        assert_eq!(parse_portal("::1").unwrap().to_string(), "[::1]:3260");
        assert!(parse_portal("10.0.1").unwrap_err().contains("IP:PORT"));
    }

    #[test]
    fn hosts_keep_their_groups() {
        let mut target = Target::new("iqn.a");
        let portal = |text| vec![parse_portal(text).unwrap()];
        target.add_way("a", portal("10.0.0.1"));
        target.add_way("b", portal("10.0.0.2"));
        target.remove_way("a");
        assert_eq!(target.portals, portal("10.0.0.1"));
        target.add_way("b", portal("10.0.0.3"));
        target.add_way("c", portal("10.0.0.4"));
        let groups: Vec<_> = target.ways.iter().map(|way| (&*way.host, way.group.0)).collect();
        assert_eq!(groups, [("b", 2), ("c", 1)]);
        assert!(target.check_stopped().is_ok());
        target.way_mut("b").unwrap().started = true;
        assert!(target.check_stopped().unwrap_err().to_string().contains("host b"));
    }

    #[test]
    fn the_token_of_an_owner_has_128_bits() {
        let owner = Owner {
            host: "a".into(),
            address: ([10, 0, 0, 1], 99).into(),
            token: u128::MAX,
            certificate: Some([7; 32]),
        };
        let again: Owner = serde_json::from_str(&serde_json::to_string(&owner).unwrap()).unwrap();
        assert!(again == owner);
    }
}
