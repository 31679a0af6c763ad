//! Reads the audit log (docs/admin-guide/audit.md). The master shows a link only what its rights allow.

use crate::Result;
use crate::mds_link::MdsLink;
use shards::text::Civil;
use wire::ask;
use wire::mds_api::{AuditAuthor, AuditEntry, AuditQuery, MAX_AUDIT_ENTRIES};

/// A change, and who has made it. What is not known, or not shown to the reader, is null.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, schemars::JsonSchema)]
#[schemars(rename = "AuditEntry")]
pub struct Entry {
    /// It grows with each entry.
    pub number: u64,
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// Such as create, resize, delete, rollback or set-attr.
    pub action: String,
    pub path: Option<String>,
    /// Where the file was moved, cloned or linked to.
    pub target: Option<String>,
    /// The attribute, snapshot, setting or server that was changed.
    pub name: Option<String>,
    pub old: Option<String>,
    pub new: Option<String>,
    /// The master has verified the node, the token and the address.
    pub node: Option<u64>,
    /// The token's id.
    pub token: Option<String>,
    pub address: Option<String>,
    /// The client has named the host, the user and the program.
    pub host: Option<String>,
    pub user: Option<String>,
    /// Or the mount point.
    pub program: Option<String>,
}

impl From<AuditEntry> for Entry {
    fn from(entry: AuditEntry) -> Entry {
        let AuditEntry { number, time_ms, author, action, path, target, name, old, new } = entry;
        let AuditAuthor { node, token, address, host, user, program } = author;
        let [host, user, program] =
            [host, user, program].map(|text| Some(text).filter(|text| !text.is_empty()));
        let node = node.map(|node| node.0.into());
        let token = token.map(|token| token.to_string());
        let address = address.map(|address| address.to_string());
        Entry {
            number,
            time_ms,
            action,
            path,
            target,
            name,
            old,
            new,
            node,
            token,
            address,
            host,
            user,
            program,
        }
    }
}

impl Entry {
    /// By ISO 8601.
    pub fn time(&self) -> String {
        let Civil { year, month, day, hour, minute, second, .. } = Civil::from_unix_s(self.time_ms / 1000);
        format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }

    /// Such as `alice on host1 (node 3, 10.0.0.5, pstorage)`.
    pub fn who(&self) -> String {
        let token = self.token.as_ref().map(|token| format!("token {token}"));
        let said = match (token.or(self.user.clone()), &self.host) {
            (Some(user), Some(host)) => format!("{user} on {host}"),
            (Some(user), None) => user,
            (None, Some(host)) => host.clone(),
            (None, None) if self.address.is_some() => "a client".into(),
            (None, None) => "an administrator".into(),
        };
        let node = self.node.map(|node| format!("node {node}"));
        let details: Vec<String> =
            [node, self.address.clone(), self.program.clone()].into_iter().flatten().collect();
        if details.is_empty() { said } else { format!("{said} ({})", details.join(", ")) }
    }

    /// Such as `set-attr /vm/a.raw replicas: 3:2 -> 1:1`.
    pub fn what(&self) -> String {
        let target = self.target.as_ref().map(|target| format!("to {target}"));
        let words = [Some(&self.action), self.path.as_ref(), target.as_ref(), self.name.as_ref()];
        let subject = words.into_iter().flatten().map(String::as_str).collect::<Vec<_>>().join(" ");
        match (&self.old, &self.new) {
            (Some(old), Some(new)) => format!("{subject}: {old} -> {new}"),
            (Some(old), None) => format!("{subject}: was {old}"),
            (None, Some(new)) => format!("{subject}: {new}"),
            (None, None) => subject,
        }
    }
}

/// As [`wire::mds_api::AuditPage`].
pub struct Page {
    pub entries: Vec<Entry>,
    pub next: Option<u64>,
    pub last: u64,
}

pub fn page(link: &mut MdsLink, query: AuditQuery) -> Result<Page> {
    let page = link.ask(ask::ListAudit { query })?;
    Ok(Page {
        entries: page.entries.into_iter().map(Entry::from).collect(),
        next: page.next,
        last: page.last,
    })
}

/// Up to `count` entries about a path, the newest first, from the number `first` down. Also returns the `first` with which
/// to go on, unless the log ends.
pub fn backwards(
    link: &mut MdsLink,
    path: &str,
    first: u64,
    count: usize,
) -> Result<(Vec<Entry>, Option<u64>)> {
    let mut entries = Vec::new();
    let mut next = Some(first);
    while let Some(first) = next.filter(|_| entries.len() < count) {
        let limit = (count - entries.len()).min(MAX_AUDIT_ENTRIES as usize) as u32;
        let page = page(link, AuditQuery { path: path.into(), first, is_backwards: true, limit })?;
        entries.extend(page.entries);
        next = page.next;
    }
    Ok((entries, next))
}

/// The newest entries about a path, which need not exist, the newest first.
pub fn last(link: &mut MdsLink, path: &str, count: usize) -> Result<Vec<Entry>> {
    backwards(link, path, u64::MAX, count).map(|(entries, _)| entries)
}
