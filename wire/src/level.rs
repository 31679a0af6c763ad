//! Feature levels: what all programs of a cluster understand, and so what may be sent and stored in it.
//!
//! A cluster's level is part of the replicated state of its metadata servers, and only rises (`pstorage upgrade
//! --finalize`). A sender checks the level before it uses a feature. A receiver never checks it: the sender may have
//! learned of the new level first.
//!
//! A program speaks two levels: its own, and that of the release before it. docs/formats.md says how to open the next.

mod features;
mod messages;

pub use features::{Feature, MissingFeature};
pub use messages::Leveled;

use crate::mds_api::{MdsReply, MdsRequest};
use crate::{Frame, Head, Kind, Status, flags};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct FeatureLevel(pub u16);

/// The release of [`FeatureLevel::OLDEST`], from which a running cluster can be upgraded.
pub const OLDEST_RELEASE: &str = "0.9";

impl FeatureLevel {
    /// Release 0.9, protocol 10.
    pub const L9: FeatureLevel = FeatureLevel(9);
    /// Release 0.10, protocol 11.
    pub const L10: FeatureLevel = FeatureLevel(10);
    /// The lowest level at which this program takes part in a cluster: that of the release before it.
    pub const OLDEST: FeatureLevel = FeatureLevel::L9;
    /// The level of the last release. Nothing is added to it, or to those below it.
    pub const RELEASED: FeatureLevel = FeatureLevel::L9;
    /// The highest level that this program supports. New clusters begin at it.
    pub const NEWEST: FeatureLevel = FeatureLevel::L10;

    /// The oldest protocol version that a peer may speak in a cluster at this level.
    pub const fn protocol(self) -> u16 {
        self.0.saturating_add(1)
    }

    /// The highest level at which a peer of this protocol version can take part.
    pub const fn of_protocol(version: u16) -> FeatureLevel {
        FeatureLevel(version.saturating_sub(1))
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The random identity of a cluster, which tells it from an earlier or later one of the same name.
///
/// Its first 8 bytes are a counter with a random start, which each recovery of the metadata advances. So the identity
/// also tells the recovered quorum from the one that it replaces.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// For a cluster that is being created. The lowest bit is that of [`ClusterId::is_upgraded`].
    pub fn of_new_cluster(mut random: [u8; 16]) -> ClusterId {
        random[15] &= !1;
        ClusterId(random)
    }

    /// The identity after a recovery.
    pub fn advanced(self, by: u64) -> ClusterId {
        ClusterId(u128::from_be_bytes(self.0).wrapping_add(u128::from(by) << 64).to_be_bytes())
    }

    /// Whether this identity stems from an earlier or a later recovery than the other. `None` if they are of two clusters.
    pub fn compare(self, other: ClusterId) -> Option<std::cmp::Ordering> {
        let difference = u128::from_be_bytes(self.0).wrapping_sub(u128::from_be_bytes(other.0));
        (difference as u64 == 0).then(|| ((difference >> 64) as i64).cmp(&0))
    }
}

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl std::fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<ClusterId, Self::Error> {
        let is_hex = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let number = u128::from_str_radix(&text, 16).ok().filter(|_| is_hex);
        number.map(|n| ClusterId(n.to_be_bytes())).ok_or("a cluster's identity has 32 hexadecimal digits")
    }
}

/// What a program knows of its cluster. Servers record it in their directories, and both sides of a connection show it
/// in the handshake. The default is that of a command, and of a client that has no session yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ClusterInfo {
    pub level: FeatureLevel,
    pub id: Option<ClusterId>,
}

impl Default for ClusterInfo {
    fn default() -> ClusterInfo {
        ClusterInfo { level: FeatureLevel::OLDEST, id: None }
    }
}

impl ClusterInfo {
    pub fn of_new_cluster(random: [u8; 16]) -> ClusterInfo {
        ClusterInfo { level: FeatureLevel::NEWEST, id: Some(ClusterId::of_new_cluster(random)) }
    }

    /// Both together: the level never falls, and an identity is replaced only by that of a later recovery. `None` if they
    /// are of two clusters.
    pub fn merge(self, other: ClusterInfo) -> Option<ClusterInfo> {
        let id = match self.id.zip(other.id) {
            Some((ours, theirs)) if ours.compare(theirs)?.is_lt() => other.id,
            _ => self.id.or(other.id),
        };
        Some(ClusterInfo { level: self.level.max(other.level), id })
    }

    /// Whether the other cluster info is of a later recovery of the same cluster.
    pub fn is_superseded_by(self, other: ClusterInfo) -> bool {
        self.id
            .zip(other.id)
            .is_some_and(|(ours, theirs)| ours.compare(theirs).is_some_and(|order| order.is_lt()))
    }

    /// Checks cluster info that was read from a server's directory.
    pub fn check(&self) -> Result<(), String> {
        match (1..=FeatureLevel::NEWEST.0).contains(&self.level.0) {
            true => Ok(()),
            false => Err(format!(
                "feature level {}; this program supports 1 to {}",
                self.level,
                FeatureLevel::NEWEST
            )),
        }
    }

    /// As a [`Kind::ClusterInfo`].
    pub fn frame(&self) -> Frame {
        let head = Head { flags: flags::ONE_WAY, ..Head::new(Kind::ClusterInfo, 0) };
        Frame::new(head, &encode!(self), base::Buf::empty())
    }
}

/// Why something is refused in a cluster at `level`.
pub fn needs_level(what: &str, needed: FeatureLevel, level: FeatureLevel) -> String {
    format!(
        "{what} needs feature level {needed}, and the cluster is at {level}: upgrade all servers and clients, then run \
         'pstorage -c CLUSTER upgrade --finalize'"
    )
}

impl MdsRequest {
    /// The answer in place of sending this request, if the server speaks an older protocol than it needs.
    pub fn refusal_by(&self, agreed_version: u16) -> Option<MdsReply> {
        let (needed, level) = (self.min_level(), FeatureLevel::of_protocol(agreed_version));
        (level < needed).then(|| {
            let what = format!("the request '{}'", <&str>::from(self));
            let detail = needs_level(&what, needed, level);
            MdsReply::Failed { status: Status::NotSupported, detail, master: None }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds_api::{Program, ProgramRole, Release, Versions};

    #[test]
    fn what_is_in_the_way_of_a_level_is_named() {
        let (old, new) = (FeatureLevel::OLDEST, FeatureLevel::NEWEST);
        let last = Release { version: "old".into(), protocol: old.protocol(), level: old };
        let program = |role, id, release| Program { role, id, place: "here".into(), release };
        let programs = vec![
            program(ProgramRole::Mds, 1, Some(Release::of_this_program())),
            program(ProgramRole::Cs, 2, Some(last)),
            program(ProgramRole::Client, 3, None),
        ];
        let mut versions = Versions { cluster_info: ClusterInfo::default(), programs };
        let why = versions.obstacles(new).unwrap();
        assert!(why.contains(": CS#2 (here) runs old; client 3 (here) is not connected"), "{why}");
        versions.programs.truncate(1);
        assert_eq!(versions.obstacles(new), None);
        assert!(versions.obstacles(FeatureLevel(new.0 + 1)).is_some());
    }

    #[test]
    fn a_request_is_not_sent_to_a_server_that_lacks_its_level() {
        let oldest = FeatureLevel::OLDEST.protocol();
        assert!(MdsRequest::Versions.refusal_by(oldest).is_none());
        let Some(MdsReply::Failed { status, detail, .. }) = MdsRequest::Versions.refusal_by(oldest - 1)
        else {
            panic!()
        };
        assert!(status == Status::NotSupported && detail.contains("upgrade --finalize"), "{detail}");
    }

    #[test]
    fn an_identity_is_read_only_from_its_own_text() {
        let id = ClusterId(std::array::from_fn(|n| n as u8 * 2));
        assert_eq!(ClusterId::try_from("00020406080a0c0e10121416181a1c1e".to_string()), Ok(id));
        assert_eq!(ClusterId::try_from(id.to_string()), Ok(id));
        for bad in ["", "1f", &format!("+{}", "0".repeat(31)), &"g".repeat(32), &"0".repeat(33)] {
            assert!(ClusterId::try_from(bad.to_string()).is_err(), "{bad}");
        }
    }
}
