//! Which nodes belong to a cluster with a password: numbers, certificates, the password's digest.
//!
//! Certificates are signed while the command is applied: Ed25519 gives the same signature on every server.

use crate::state::answer::{Refusal, refuse};
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::verify::{ID_WAS_GIVEN, Report, require};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::auth::{
    Authority, Certificate, Credentials, Foundation, PasswordDigest, certify, public_key, subject,
};
use wire::mds_api::{KeyStep, NewNode};
use wire::rights::Rights;
use wire::{NodeId, Status};

const LONGEST_NAME_BYTES: usize = 255;
/// The number of metadata servers without a key file. Nodes are counted from 1.
pub const KEYLESS: NodeId = NodeId(0);

/// A node that was ever in the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NodeRecord {
    pub name: String,
    pub public_key: [u8; 32],
    pub added_ms: u64,
}

#[derive(Clone)]
pub struct Nodes {
    /// Only in clusters with a password.
    membership: Option<Membership>,
}

impl Nodes {
    pub(super) fn from_row(membership: Option<Membership>) -> Nodes {
        Nodes { membership }
    }

    pub(in crate::state) fn to_row(&self) -> Option<Membership> {
        self.membership.clone()
    }

    /// The digest of the password; `None` in a cluster without one, and before the first master has entered it.
    pub fn password(&self) -> Option<&PasswordDigest> {
        self.membership.as_ref().map(|m| &m.password)
    }

    /// The keys that sign certificates, the newest last; none without a password.
    pub fn authorities(&self) -> &[Authority] {
        self.membership.as_ref().map_or(&[], |m| &m.authorities)
    }

    /// Nodes that were taken out of the cluster.
    pub fn taken_out(&self) -> BTreeSet<NodeId> {
        self.membership.as_ref().map_or_else(BTreeSet::new, |m| m.taken_out.clone())
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.membership.iter().flat_map(|m| m.nodes.iter().map(|(node, record)| (*node, record)))
    }

    pub fn name_of(&self, node: NodeId) -> Option<&str> {
        Some(&self.membership.as_ref()?.nodes.get(&node)?.name)
    }

    /// Generation of the cluster's keys; 0 without a password.
    pub fn key_generation(&self) -> u32 {
        self.membership.as_ref().map_or(0, |m| m.generation)
    }

    /// Whether the key is being changed: there is an old and a new one.
    pub fn key_changes(&self) -> bool {
        self.membership.as_ref().is_some_and(Membership::changes)
    }

    /// Whether a node is known to have its certificate of the newest generation.
    pub fn is_renewed(&self, node: NodeId) -> bool {
        self.membership.as_ref().is_some_and(|m| m.renewed.contains(&node))
    }

    /// The node that has joined with this key and name, unless it was taken out.
    pub(in crate::state) fn node_with_key(&self, new: &NewNode) -> Option<NodeId> {
        self.membership.as_ref()?.find(new)
    }

    /// A key with its certificate for a metadata server without a key file. `None` in a cluster without a password.
    pub fn keyless(&self, secret: [u8; 32]) -> Option<Credentials> {
        let m = self.membership.as_ref()?;
        let name = "metadata server without a key file";
        let public_key = public_key(&secret);
        let certificate = certify(&m.authorities, m.generation, &m.cluster, KEYLESS, name, public_key);
        Some(Credentials::node(&m.cluster, certificate, secret))
    }

    /// Whether the node has one of the numbers that a recovery has skipped: it joined after the state's copy was made.
    pub fn has_forgotten(&self, node: NodeId) -> bool {
        let is_skipped = |m: &Membership| node.0 < m.next_node && !m.nodes.contains_key(&node);
        node != KEYLESS && self.membership.as_ref().is_some_and(is_skipped)
    }

    pub(super) fn certificate_of(
        &self,
        node: NodeId,
        public_key: &[u8; 32],
        rights: Rights,
    ) -> Option<Certificate> {
        let membership = self.membership.as_ref()?;
        let record = membership.nodes.get(&node).filter(|record| record.public_key == *public_key)?;
        (!membership.taken_out.contains(&node)).then(|| membership.certify(node, record, rights))
    }

    /// Leaves numbers unused that nodes may have which this state does not know.
    pub(super) fn skip_numbers(&mut self, count: u32) {
        self.membership.iter_mut().for_each(|membership| membership.next_node += count);
    }

    /// Nodes have shown certificates of this generation.
    pub(in crate::state) fn note_renewed(&mut self, generation: u32, nodes: &[NodeId]) {
        if let Some(membership) = self.membership.as_mut().filter(|m| m.generation == generation) {
            membership.renewed.extend(nodes);
        }
    }

    /// Enters keys and password of a new cluster; a repetition changes nothing.
    pub(in crate::state) fn found(&mut self, now: u64, foundation: &Foundation) {
        if self.membership.is_some() {
            return;
        }
        let Foundation { cluster, authority, password, founder } = foundation.clone();
        let record = NodeRecord { name: founder.name, public_key: founder.public_key, added_ms: now };
        self.membership = Some(Membership {
            cluster,
            authorities: vec![authority],
            generation: founder.generation,
            renewed: BTreeSet::from([founder.node]),
            password,
            nodes: BTreeMap::from([(founder.node, record)]),
            taken_out: BTreeSet::new(),
            next_node: founder.node.0 + 1,
        });
    }

    pub(in crate::state) fn membership_mut(&mut self) -> Result<&mut Membership, Refusal> {
        match &mut self.membership {
            Some(membership) => Ok(membership),
            None => refuse(Status::NotSupported, "this cluster has no password: every node belongs to it"),
        }
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let Some(membership) = &self.membership else { return };
        let keys = membership.authorities.len();
        require!(
            report,
            (1..=2).contains(&keys),
            "a cluster has one key, or two in a rotation",
            "{keys} keys"
        );
        for node in membership.nodes.keys() {
            require!(report, node.0 < membership.next_node, ID_WAS_GIVEN, "node {node}");
        }
        for node in &membership.taken_out {
            require!(
                report,
                membership.nodes.contains_key(node),
                "a revoked node keeps its record",
                "node {node}"
            );
        }
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Membership {
    cluster: String,
    /// The keys that sign certificates, the newest last: two while the cluster's key is being changed.
    #[rkyv(with = As<Vec<stored::Authority>>)]
    authorities: Vec<Authority>,
    /// Grows with every change of the authorities.
    generation: u32,
    /// Nodes known to have certificates of this generation.
    renewed: BTreeSet<NodeId>,
    #[rkyv(with = As<stored::PasswordDigest>)]
    password: PasswordDigest,
    nodes: BTreeMap<NodeId, NodeRecord>,
    taken_out: BTreeSet<NodeId>,
    next_node: u32,
}

impl Membership {
    /// The node's number, and whether it is a new node: one that asks again with the same key is the same node.
    pub fn add(&mut self, now: u64, new: &NewNode) -> Result<(NodeId, bool), Refusal> {
        // The name is written to a line of the key file, and shown on terminals. In a certificate, rights follow a
        // control character.
        let is_fit = !new.name.trim().is_empty() && !new.name.contains(char::is_control);
        if !is_fit || new.name.len() > LONGEST_NAME_BYTES {
            return refuse(Status::InvalidArgument, "a host name of 1 to 255 printable characters is needed");
        }
        if let Some(node) = self.find(new) {
            return Ok((node, false));
        }
        let node = NodeId(self.next_node);
        self.nodes
            .insert(node, NodeRecord { name: new.name.clone(), public_key: new.public_key, added_ms: now });
        self.next_node += 1;
        Ok((node, true))
    }

    pub fn set_password(&mut self, digest: &PasswordDigest) -> Result<(), Refusal> {
        digest.salt.check().or_else(|why| refuse(Status::InvalidArgument, why))?;
        self.password = digest.clone();
        Ok(())
    }

    /// Returns the node's name, unless it was revoked already.
    pub fn take_out(&mut self, node: NodeId) -> Result<Option<String>, Refusal> {
        let Some(record) = self.nodes.get(&node) else {
            return refuse(Status::NotFound, format!("there is no node {node}: list-nodes lists the nodes"));
        };
        Ok(self.taken_out.insert(node).then(|| record.name.clone()))
    }

    fn find(&self, new: &NewNode) -> Option<NodeId> {
        let known = self.nodes.iter().find(|(node, record)| {
            record.public_key == new.public_key && record.name == new.name && !self.taken_out.contains(node)
        });
        known.map(|(node, _)| *node)
    }

    fn certify(&self, node: NodeId, record: &NodeRecord, rights: Rights) -> Certificate {
        let name = subject(&record.name, &rights);
        certify(&self.authorities, self.generation, &self.cluster, node, &name, record.public_key)
    }

    fn changes(&self) -> bool {
        self.authorities.len() > 1
    }

    /// One step of a change of the key. Returns the message for the event log.
    pub fn change_key(&mut self, step: &KeyStep) -> Result<&'static str, Refusal> {
        let changes = self.changes();
        let message = match step {
            KeyStep::Begin(_) if changes => {
                let why =
                    "a key rotation is already in progress: run 'rotate-key --finish' or '--cancel' first";
                return refuse(Status::Busy, why);
            }
            KeyStep::Begin(new) if self.authorities.contains(new) => {
                return refuse(Status::InvalidArgument, "this is the cluster's key already");
            }
            KeyStep::Begin(new) => {
                self.authorities.push((**new).clone());
                "The cluster's key is being changed: certificates are signed with the old and the new one"
            }
            KeyStep::Finish { .. } | KeyStep::Cancel if !changes => {
                return refuse(
                    Status::InvalidArgument,
                    "no key rotation is in progress: 'rotate-key' starts one",
                );
            }
            KeyStep::Finish { .. } => {
                self.authorities.remove(0);
                "The cluster's key was changed: the old one is worth nothing any more"
            }
            KeyStep::Cancel => {
                self.authorities.pop();
                "The cluster's key stays: the change was cancelled"
            }
        };
        self.generation += 1;
        self.renewed.clear();
        Ok(message)
    }
}
