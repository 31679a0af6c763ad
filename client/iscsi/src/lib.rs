//! An iSCSI target as a state machine: it takes bytes of initiators, and returns bytes to send and medium requests.
//!
//! | module | subject |
//! |---|---|
//! | [`pdu`] | heads of PDUs: bytes <-> types |
//! | [`assembler`] | a byte stream -> PDUs; payload is received into its final buffer |
//! | [`text`], [`chap`], [`login`] | keys and values, proofs of secrets, negotiation |
//! | [`connection`] | one connection, which is one session: order, windows, transfers, task management |
//! | [`scsi`] | the block device: commands, reservations, requests to the medium |
//!
//! There is no socket, clock, thread or randomness here: [`connection::Connection`] is given bytes and returns what to
//! do; all connections share one [`scsi::LogicalUnit`] per LUN, which returns what to read and write. Payload stays in
//! the same [`base::Buf`] all the way between the socket and the cluster's client, without a copy.
//!
//! Follows RFC 7143 (iSCSI), RFC 7144, SPC-4 and SBC-3, with error recovery level 0 and one connection per session: an
//! initiator whose connection breaks logs in again, and the new session replaces the old one.

mod assembler;
pub mod chap;
pub mod connection;
pub mod login;
mod name;
pub mod pdu;
pub mod scsi;
pub mod text;

pub use connection::{Action, Connection, ConnectionError, Outgoing, Reset, Task};
pub use login::{Account, Catalog, TargetInfo};
pub use name::Name;

/// The gateway through which an initiator reaches a target: all addresses of a host are one portal group and one port.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct PortalGroup(pub u16);

impl Default for PortalGroup {
    fn default() -> Self {
        PortalGroup(1)
    }
}

impl std::fmt::Display for PortalGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// An initiator port together with the target port it logged in to. Reservations and unit attentions belong to a nexus.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Nexus {
    /// Name of the initiator.
    pub initiator: Name,
    /// The part of the session identifier that the initiator chooses.
    pub isid: [u8; 6],
    pub group: PortalGroup,
}

impl Nexus {
    /// The SCSI name of the initiator port.
    pub fn port(&self) -> String {
        format!("{},i,{}", self.initiator, text::hex(&self.isid))
    }
}
