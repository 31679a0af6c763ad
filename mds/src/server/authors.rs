//! Finds the author of a request, for the audit log (`state/audit`). The node, the token and the address are those of the
//! connection, so no client can omit or forge them.

use crate::master::cluster::access::{Caller, Sender};
use crate::net::Net;
use crate::state::{Author, Command, Op, State};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{AuditAuthor, AuditCaller};

/// The names of a host, a user and a program are cut to this length.
const MAX_TEXT_BYTES: usize = 255;
/// A daemon learns of a resize with its next report, within a second.
const RESIZED_WITHIN: Duration = Duration::from_secs(30);
const MAX_RESIZES: usize = 4096;

fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].into()
}

/// What a connection keeps of a declaration.
pub fn shortened(AuditCaller { host, user, program, is_mount }: &AuditCaller) -> AuditCaller {
    AuditCaller { host: cut(host), user: cut(user), program: cut(program), is_mount: *is_mount }
}

pub fn author_of(conn: ConnId, net: &Net, state: &State) -> Author {
    let (node, token, root) = match net.sender(conn) {
        Sender::Node(Caller { node, rights }) => {
            (Some(node), net.token_of(conn), (!rights.is_admin()).then_some(rights.root))
        }
        Sender::Newcomer(token) => (None, token, None),
        Sender::Anybody | Sender::Gone => (None, None, None),
    };
    let session = net.session_of(conn);
    let silent = AuditCaller::default();
    let caller = net.caller_of(conn).unwrap_or(&silent);
    // The first text that says something.
    let text =
        |texts: &[Option<&str>]| cut(texts.iter().flatten().find(|text| !text.is_empty()).unwrap_or(&""));
    let host = session.and_then(|client| state.leases().host_of(client));
    let registered = node.and_then(|node| state.cluster().nodes().name_of(node));
    let program = session.and_then(|client| state.leases().program_of(client));
    let shown = AuditAuthor {
        node,
        token,
        address: net.addr_of(conn).map(|addr| addr.ip()),
        host: text(&[host, Some(&caller.host), registered]),
        user: caller.user.clone(),
        program: text(&[program, Some(&caller.program)]),
    };
    Author { shown, root, is_mount: caller.is_mount }
}

/// Only the holder of a file's lease can resize it, and that is often a daemon or the API's own client. These are the authors
/// who have asked for a size shortly before, each with that size and the time.
#[derive(Default)]
pub struct Resizes(BTreeMap<FileId, (u64, Timestamp, Author)>);

impl Resizes {
    pub fn note(&mut self, file: FileId, size_bytes: u64, author: Author, now: Timestamp) {
        if self.0.len() >= MAX_RESIZES {
            self.0.pop_first();
        }
        self.0.insert(file, (size_bytes, now, author));
    }

    /// The author for whom this command grows a file.
    pub fn take(&mut self, command: &Command, state: &State, now: Timestamp) -> Option<Author> {
        let Command::Client { op: Op::SetAttr { file, change }, .. } = command else { return None };
        let (size_bytes, asked_at, _) = self.0.get(file)?;
        let is_asked_for = change.size_bytes == Some(*size_bytes)
            && now.since(*asked_at) < RESIZED_WITHIN
            && state.attr(*file).is_ok_and(|attr| attr.size_bytes < *size_bytes);
        is_asked_for.then(|| self.0.remove(file)).flatten().map(|(.., author)| author)
    }
}
