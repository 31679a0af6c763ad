//! Who belongs to the cluster: `auth-node`, `passwd`, `rotate-key`, `list-nodes`, `deauth-node`.

use super::roles;
use crate::tables::{iso_time, table};
use crate::{Context, Outcome};
use admin::mds_link::{connect_encrypted, receive};
use serde_json::json;
use shards::blocking::BlockingConn;
use shards::input::{Password, TextFile, ask_secret};
use shards::plural;
use std::io::{IsTerminal, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use wire::ask::{self, Request};
use wire::auth::{Authority, Credentials, Foundation, KEY_FILE, PasswordDigest, PasswordSalt, public_key};
use wire::hello::HandshakeFailed;
use wire::join::{self, Joiner};
use wire::mds_api::{KeyStep, MdsReply, NewNode, NodeInfo};
use wire::token::Token;
use wire::{Frame, Head, Kind, NodeId, Status, decode, encode};

const ANSWER: Duration = Duration::from_secs(2);
/// How long to look for the master, and to wait for it to take the node in.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TOKEN_INPUT_BYTES: u64 = 4096;

/// Reads a password from the first line of a file or of standard input, or from the terminal.
pub fn ask_password(prompt: &str, file: Option<&Path>) -> Outcome<Password> {
    let password = if let Some(path) = file {
        Password::of(&TextFile::read_argument(path)?)
    } else if std::io::stdin().is_terminal() {
        let typed = ask_secret(prompt).map_err(|e| format!("reading the password: {e}"))?;
        let typed = typed.trim_end_matches(['\n', '\r']);
        (!typed.is_empty()).then(|| Password::typed(typed.into()))
    } else {
        Password::from_stream("standard input", std::io::stdin().lock())?
    };
    if let Some(password) = password {
        return Ok(password);
    }
    Err(match file {
        Some(path) => format!("{}: its first line is empty; the password is expected there", path.display()),
        None if std::io::stdin().is_terminal() => "the password is empty; nothing was done".into(),
        None => "no password on standard input: run this on a terminal, or give it with --password-file FILE"
            .into(),
    })
}

/// A password for the cluster; asks twice on a terminal.
pub fn new_password(prompt: &str, file: Option<&Path>) -> Outcome<String> {
    let password = ask_password(prompt, file)?.to_set()?;
    if file.is_none() && std::io::stdin().is_terminal() {
        let again = ask_password("Please repeat the password: ", None)?.to_set()?;
        if again != password {
            return Err("the two passwords differ; nothing was done".into());
        }
    }
    Ok(password)
}

pub fn new_digest(password: &str) -> Outcome<PasswordDigest> {
    PasswordDigest::new(password, PasswordSalt::with_salt(shards::host::random_bytes()))
}

/// The digest of a random password that nobody knows, so that only tokens admit hosts.
pub fn unknown_password() -> Outcome<PasswordDigest> {
    let salt = PasswordSalt::for_random_password(shards::host::random_bytes());
    PasswordDigest::new(&shards::host::random_hex::<32>(), salt)
}

/// The initial state of a new cluster with this password, and the credentials of its first node.
pub fn found(
    cluster: &str,
    password: PasswordDigest,
    authority: Option<Authority>,
) -> (Foundation, Credentials) {
    let authority = authority.unwrap_or_else(|| Authority::new(shards::host::random_bytes()));
    let secret = shards::host::random_bytes();
    let founder = authority.certify(cluster, NodeId(1), &name_of_host(), public_key(&secret));
    let credentials = Credentials::node(cluster, founder.clone(), secret);
    (Foundation { cluster: cluster.into(), authority, password, founder }, credentials)
}

/// Reads the administrator's own signing key.
pub fn read_authority(file: &Path) -> Outcome<Authority> {
    Authority::from_pem(&TextFile::read_argument(file)?.pem()?)
        .map_err(|why| format!("{}: {why}", file.display()))
}

/// The host's name without control characters: it must fit on one line.
fn name_of_host() -> String {
    shards::host::host_name().chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// Stores this node's key, readable by root only.
pub fn store_key(context: &Context, credentials: &Credentials) -> Outcome {
    // It may be for another cluster of the same name, where the numbers are those of other nodes.
    context.forget_taken_out()?;
    let path = context.cluster_dir()?.join(KEY_FILE);
    shards::ring::replace_secret(&path, credentials.to_text().as_bytes()).map_err(shards::text::at(&path))
}

/// Why a node was refused.
enum Refused {
    /// Another try may help: at another server, or later.
    Perhaps(String),
    /// The cluster has no password.
    Open,
    /// With the words of the server.
    WrongPassword(String),
    For(String),
}

impl Refused {
    /// The server's words say what is wrong with a token.
    fn of_token(self) -> Refused {
        match self {
            Refused::WrongPassword(why) => Refused::For(why),
            other => other,
        }
    }
}

impl From<HandshakeFailed> for Refused {
    fn from(failed: HandshakeFailed) -> Refused {
        match failed.status {
            Status::NotSupported => Refused::Open,
            Status::WrongPassword => Refused::WrongPassword(failed.reason),
            Status::NotReady | Status::NotMaster | Status::BadRequest => Refused::Perhaps(failed.reason),
            _ => Refused::For(failed.reason),
        }
    }
}

#[derive(clap::Args)]
pub struct AuthNode {
    /// Read the password from a file.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Read the password from standard input, and keep this node's key if the cluster still accepts it: for programs
    /// that authenticate before each mount, as OpenStack does.
    #[arg(short = 'P', conflicts_with_all = ["password_file", "token", "token_file"])]
    piped: bool,
    /// Join with a token of make-token. Without a value, or with '-', it is asked for, or read from standard input if
    /// piped: other users of this host can see a command line.
    #[arg(long, value_name = "TOKEN", num_args = 0..=1, default_missing_value = "-", conflicts_with = "password_file")]
    token: Option<String>,
    /// Read the token from a file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "password_file"])]
    token_file: Option<PathBuf>,
    /// A running metadata server, where discovery is not set up.
    #[arg(short = 'b', long = "bootstrap", value_name = "HOST[:PORT]", value_parser = super::make_mds::parse_addr)]
    bootstrap: Vec<SocketAddr>,
}

impl AuthNode {
    fn token(&self) -> Outcome<Option<Token>> {
        let of_file = |file: TextFile| {
            Token::parse(&file.entries().map(|line| line.content()).collect::<String>())
                .map_err(|why| format!("{}: {why}", file.name()))
        };
        let token = match (self.token.as_deref(), &self.token_file) {
            (_, Some(path)) => of_file(TextFile::read_argument(path)?),
            (Some("-"), _) if std::io::stdin().is_terminal() => Token::parse(&ask_token()?),
            (Some("-"), _) => Token::parse(&ask_token()?).map_err(|why| format!("standard input: {why}")),
            (Some(text), _) => Token::parse(text),
            (None, None) => return Ok(None),
        };
        token.map(Some)
    }
}

/// Reads the text of a token from the terminal or from standard input.
pub(super) fn ask_token() -> Outcome<String> {
    if std::io::stdin().is_terminal() {
        return ask_secret("Please enter the token: ").map_err(|e| format!("reading the token: {e}"));
    }
    let mut bytes = Vec::new();
    let read = std::io::stdin().take(MAX_TOKEN_INPUT_BYTES).read_to_end(&mut bytes);
    read.map_err(|e| format!("reading the token: {e}"))?;
    Ok(TextFile::from_bytes("standard input", bytes)?.entries().map(|line| line.content()).collect())
}

/// Fails unless the cluster knows the token. No node is added.
pub(super) fn check_token(cluster: &str, known: &[SocketAddr], token: &Token) -> Outcome {
    let proved = find_master(cluster, known, |gate| {
        let joining = Joiner::with_token(token, cluster, gate.conn.channel(), &mut random)?;
        gate.prove(joining).map(drop).map_err(Refused::of_token)
    });
    proved?.ok_or_else(|| token_of_other_cluster(cluster))
}

/// Makes this host a node, and saves its key and the addresses of the metadata servers.
pub(super) fn admit_with_token(context: &Context, known: &[SocketAddr], token: &Token) -> Outcome {
    let cluster = context.cluster()?;
    let admitted = join_with_token(cluster, known, token, shards::host::random_bytes())?;
    store_key(context, &admitted.ok_or_else(|| token_of_other_cluster(cluster))?)?;
    save_members(context, known)
}

fn token_of_other_cluster(cluster: &str) -> String {
    format!("cluster '{cluster}' has no password, so the token is of another cluster")
}

/// Proves to the master that this node knows the password or a token, and stores the certificate that the master returns.
pub fn auth_node(context: &Context, arguments: &AuthNode) -> Outcome {
    let (cluster, bootstrap, token) = (context.cluster()?, &arguments.bootstrap[..], arguments.token()?);
    let known = context.mds_by(bootstrap)?;
    let before = Credentials::load(&context.etc, cluster).ok().and_then(|c| c.node_id());
    // Find the cluster before asking for its password. The connection is not kept: typing takes too long.
    let Some(salt) = find_master(cluster, &known, |gate| Ok(gate.salt))? else {
        if token.is_some() {
            return Err(token_of_other_cluster(cluster));
        }
        save_members(context, bootstrap)?;
        context.say(&format!("Cluster '{cluster}' has no password: this node needs no authentication."));
        return context.tell_json(json!({ "cluster": cluster, "node": null, "previous_node": null }));
    };
    // The same for all attempts: if the answer to one is lost, the next one adds no second node.
    let secret = shards::host::random_bytes();
    let kept = if arguments.piped { accepted_key(context, bootstrap) } else { None };
    let admitted = match &token {
        Some(token) => join_with_token(cluster, &known, token, secret)?,
        None => {
            let password =
                ask_password("Please enter password for cluster: ", arguments.password_file.as_deref())?;
            join_with_password(cluster, &known, &password, salt, secret, kept.as_ref())?
        }
    };
    let Some(credentials) = admitted else {
        return Err(format!("cluster '{cluster}' no longer has a password. Nothing was stored"));
    };
    if kept.is_none() {
        store_key(context, &credentials)?;
    }
    save_members(context, bootstrap)?;
    let node = credentials.node_id().unwrap_or_default();
    context.say(&format!("This node is authenticated in cluster '{cluster}' as node {node}."));
    if !credentials.rights().is_admin()
        && let Ok(list) = context.link().and_then(|mut link| Ok(link.ask(ask::OwnRights)?))
    {
        context.say(&format!("Its role: {}", roles::in_words(&roles::of_node(&list, node))));
    }
    let before = before.filter(|_| kept.is_none());
    if let Some(before) = before {
        context.say(&format!(
            "Its previous node number was {before}. Running services and mounts keep that number until restarted; \
             then remove \
             it: pstorage -c {cluster} deauth-node {before}"
        ));
    }
    context.tell_json(json!({ "cluster": cluster, "node": node, "previous_node": before }))
}

/// This node's key, if the cluster answers a request that is made with it.
fn accepted_key(context: &Context, bootstrap: &[SocketAddr]) -> Option<Credentials> {
    let load = || Credentials::load(&context.etc, context.cluster().ok()?).ok().filter(|key| !key.is_open());
    load()?;
    context.link_by(bootstrap).ok()?.ask(ask::OwnRights).ok()?;
    load() // The certificate may have been renewed on the way.
}

/// With a key that is `kept`, only proves the password: no node is added.
fn join_with_password(
    cluster: &str,
    known: &[SocketAddr],
    password: &Password,
    salt: PasswordSalt,
    secret: [u8; 32],
    kept: Option<&Credentials>,
) -> Outcome<Option<Credentials>> {
    let readings = admin::accents::with_both_forms(password.readings());
    let mut readings = readings.iter().take(wire::tries::MOST_TRIES);
    let mut reading = readings.next().expect("a password has a reading");
    let mut digest = PasswordDigest::new(reading, salt)?;
    loop {
        let mut is_wrong = false;
        let admitted = find_master(cluster, known, |gate| {
            if gate.salt != digest.salt {
                digest = PasswordDigest::new(reading, gate.salt).map_err(Refused::For)?;
            }
            let joining = Joiner::new(&digest, cluster, gate.conn.channel(), &mut random)?;
            let entered = match kept {
                Some(key) => gate.prove(joining).map(|_| key.clone()),
                None => gate.enter(cluster, joining, secret),
            };
            entered.inspect_err(|why| is_wrong = matches!(why, Refused::WrongPassword(_)))
        });
        let Some(next) = readings.next().filter(|_| is_wrong) else { return admitted };
        (reading, digest) = (next, PasswordDigest::new(next, digest.salt)?);
    }
}

fn join_with_token(
    cluster: &str,
    known: &[SocketAddr],
    token: &Token,
    secret: [u8; 32],
) -> Outcome<Option<Credentials>> {
    find_master(cluster, known, |gate| {
        let joining = Joiner::with_token(token, cluster, gate.conn.channel(), &mut random)?;
        gate.enter(cluster, joining, secret).map_err(Refused::of_token)
    })
}

fn random() -> u64 {
    u64::from_le_bytes(shards::host::random_bytes())
}

/// Saves the metadata servers that the administrator `named`, and with them all others: those named may be away when
/// this host starts again.
pub(super) fn save_members(context: &Context, named: &[SocketAddr]) -> Outcome {
    if named.is_empty() {
        return Ok(()); // Discovery tells where they are.
    }
    let others = context.link_by(named).and_then(|mut link| Ok(link.ask(ask::OwnRights)?.mds));
    context.add_to_bs_list(&[named, &others.unwrap_or_default()].concat())
}

/// A master that waits for a password.
struct AtGate {
    conn: BlockingConn,
    salt: PasswordSalt,
}

/// Finds the master, by any of the `known` servers, and does `then` there. `None`: the cluster has no password.
fn find_master<T>(
    cluster: &str,
    known: &[SocketAddr],
    mut then: impl FnMut(AtGate) -> Result<T, Refused>,
) -> Outcome<Option<T>> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut tried = Vec::new();
        let mut candidates = known.to_vec();
        let mut at = 0;
        while at < candidates.len() && at < 12 {
            let addr = candidates[at];
            at += 1;
            let outcome = go_to(cluster, addr).and_then(|(gate, master)| match master {
                Some(master) if master != addr => {
                    if !candidates[at..].contains(&master) {
                        candidates.insert(at, master);
                    }
                    Err(Refused::Perhaps(format!("the master is {master}")))
                }
                Some(_) => then(gate),
                None => Err(Refused::Perhaps(
                    "no master is elected: the metadata servers have no quorum, or an \
                election is in progress"
                        .into(),
                )),
            });
            match outcome {
                Ok(done) => return Ok(Some(done)),
                Err(Refused::Open) => return Ok(None),
                Err(Refused::WrongPassword(_)) => {
                    return Err(format!(
                        "wrong password: {addr} of cluster '{cluster}' does not accept it. Nothing was stored; try again. \
                         If nobody has chosen a password, use a token from 'make-token'"
                    ));
                }
                Err(Refused::For(why)) => return Err(format!("{addr}: {why}. Nothing was stored")),
                Err(Refused::Perhaps(why)) => tried.push(format!("{addr}: {why}")),
            }
        }
        if Instant::now() > deadline {
            tried.dedup();
            return Err(format!(
                "no metadata server of '{cluster}' answers as master. Tried {}. Nothing was stored",
                tried.join("; ")
            ));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Connects to a metadata server, and asks it for the salt and the address of the master.
fn go_to(cluster: &str, addr: SocketAddr) -> Result<(AtGate, Option<SocketAddr>), Refused> {
    let mut conn = connect_encrypted(addr, ANSWER).map_err(|error| Refused::Perhaps(error.into()))?;
    let reply = join::read_salt(&ask(&mut conn, &join::ask_salt(cluster), ANSWER)?)?;
    Ok((AtGate { conn, salt: reply.salt }, reply.master))
}

fn ask(conn: &mut BlockingConn, frame: &Frame, within: Duration) -> Result<Frame, Refused> {
    conn.send(&frame.encode()).map_err(|e| Refused::Perhaps(e.to_string()))?;
    receive(conn, within).map_err(|error| Refused::Perhaps(error.into()))
}

impl AtGate {
    /// Proves the password or token.
    fn prove(self, (mut joiner, mut next): (Joiner, Frame)) -> Result<BlockingConn, Refused> {
        let mut conn = self.conn;
        loop {
            let answer = ask(&mut conn, &next, ANSWER)?;
            match joiner.on_frame(&answer)? {
                Some(frame) => next = frame,
                None => return Ok(conn),
            }
        }
    }

    /// Proves the password or token, and asks for a certificate for this key.
    fn enter(
        self,
        cluster: &str,
        joining: (Joiner, Frame),
        secret: [u8; 32],
    ) -> Result<Credentials, Refused> {
        let mut conn = self.prove(joining)?;
        let new = NewNode { name: name_of_host(), public_key: public_key(&secret) };
        let meta = encode!(&ask::AddNode { node: Box::new(new) }.into_message());
        let request = Frame::new(Head::new(Kind::MdsRequest, 1), &meta, shards::Buf::empty());
        let answer = ask(&mut conn, &request, TIMEOUT)?;
        match decode!(MdsReply, &answer.meta).map_err(Refused::For)? {
            MdsReply::Failed { status: Status::NotMaster | Status::NotReady, detail, .. } => {
                Err(Refused::Perhaps(detail))
            }
            MdsReply::Failed { detail, .. } => Err(Refused::For(detail)),
            reply => match ask::AddNode::reply(reply) {
                Ok(certificate) => Ok(Credentials::node(cluster, certificate, secret)),
                Err(why) => Err(Refused::For(why.to_string())),
            },
        }
    }
}

/// Changes the password for nodes that join from now on.
pub fn passwd(context: &Context, password_file: Option<&Path>) -> Outcome {
    let mut link = context.link()?.sealed();
    // Before asking for the new one: is there a password, and may this node change it?
    if link.ask(ask::ListNodes)?.is_empty() {
        let cluster = context.cluster()?;
        return Err(format!("cluster '{cluster}' has no password: it was created without one"));
    }
    let password = new_password("Please enter new password for cluster: ", password_file)?;
    link.ask(ask::SetPassword { digest: Box::new(new_digest(&password)?) })?;
    let facts = json!({ "cluster": context.cluster()?, "changed": true });
    context.tell(facts, "The password was changed. Authenticated nodes remain authenticated.")
}

pub fn list_nodes(context: &Context) -> Outcome {
    let mut link = context.link()?;
    let nodes = link.ask(ask::ListNodes)?;
    let list = link.ask(ask::ListRights)?;
    let rights_of = |n: &NodeInfo| roles::of_node(&list, n.node);
    if context.json {
        let objects: Vec<_> = nodes.iter().map(|n| roles::with_rights(json!(n), &rights_of(n))).collect();
        return crate::print_json(&objects);
    }
    if nodes.is_empty() {
        println!("Cluster '{}' has no password: every node belongs to it.", context.cluster()?);
        return Ok(());
    }
    let me = Credentials::load(&context.etc, context.cluster()?)?.node_id();
    let mut rows = table(&["NODE", "NAME", "STATE", "CONNECTIONS", "ADDED", "ROLE"]);
    for n in &nodes {
        let state = match (n.taken_out, n.connections, n.renewed) {
            (true, ..) => "revoked",
            (false, 0, true) => "disconnected",
            (false, 0, false) => "disconnected, old key",
            (false, _, true) => "connected",
            (false, _, false) => "connected, old key",
        };
        let here = if me == Some(n.node) { "*" } else { "" };
        let number = format!("{}{here}", n.node);
        rows.add_row([
            number,
            n.name.clone(),
            state.into(),
            n.connections.to_string(),
            iso_time(n.added_ms),
            roles::in_words(&rights_of(n)),
        ]);
    }
    crate::print_page(rows);
    if me.is_some() {
        println!("* this node");
    }
    if let Some(granted) = list.password.filter(|info| !info.rights.is_admin()) {
        println!("The password grants this role: {}", roles::in_words(&granted));
    }
    Ok(())
}

#[derive(clap::Args)]
pub struct RotateKey {
    /// The new key, an Ed25519 key in PEM, instead of a generated one.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["finish", "cancel"])]
    authority: Option<PathBuf>,
    /// Drop the old key: certificates that only it has signed are invalid from then on.
    #[arg(long, conflicts_with = "cancel")]
    finish: bool,
    /// With --finish, even if nodes have no certificate signed with the new key: they must be authenticated again.
    #[arg(long, requires = "finish")]
    force: bool,
    /// Cancel the rotation, and drop the new key.
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    consent: crate::Consent,
}

/// One step of changing the key that certificates are signed with.
pub fn rotate_key(context: &Context, arguments: &RotateKey) -> Outcome {
    let cluster = context.cluster()?;
    let mut link = context.link()?.sealed();
    let step = match (arguments.finish, arguments.cancel, &arguments.authority) {
        (true, ..) => Some(KeyStep::Finish { force: arguments.force }),
        (_, true, _) => Some(KeyStep::Cancel),
        (.., Some(file)) => Some(KeyStep::Begin(Box::new(read_authority(file)?))),
        _ => None,
    };
    // Without --force the master refuses while a node needs the old key.
    if arguments.force {
        arguments
            .consent
            .ask("Drop the old key? Nodes without a new certificate must be authenticated again.")?;
    }
    match step {
        Some(step) => link.ask(ask::ChangeKey { step })?,
        None => link.ask(ask::NewAuthority)?,
    }
    // A new connection sees the new keys and fetches this node's certificate.
    context.link()?.ask(ask::ListNodes).ok();
    let (rotation, sentence) = match (arguments.finish, arguments.cancel) {
        (true, _) => ("finished", format!("The old key of cluster '{cluster}' is no longer valid.")),
        (_, true) => ("cancelled", format!("Cluster '{cluster}' keeps its current key.")),
        _ => (
            "started",
            format!(
                "Cluster '{cluster}' has a new key in addition to the old one. Nodes with running services or mounts \
             renew their certificates automatically; on other nodes, run 'pstorage -c {cluster} show-role' once. \
             When list-nodes no longer shows an old key, run: pstorage -c {cluster} rotate-key --finish"
            ),
        ),
    };
    context.tell(json!({ "cluster": cluster, "rotation": rotation }), &sentence)
}

pub(super) fn revoke_node(context: &Context, node: NodeId) -> Outcome {
    context.link()?.ask(ask::TakeOut { node })?;
    context.note_taken_out(node)?;
    // The first answer may have come from that very node. Now another one has to give it.
    Ok(context.link()?.ask(ask::TakeOut { node })?)
}

pub fn deauth_node(context: &Context, node: u32, dry_run: bool, consent: crate::Consent) -> Outcome {
    let mut link = context.link()?;
    let found = link.ask(ask::ListNodes)?.into_iter().find(|n| n.node == NodeId(node));
    let NodeInfo { name, connections, .. } =
        found.ok_or_else(|| format!("there is no node {node}: list-nodes lists the nodes"))?;
    let facts = json!({ "node": node, "name": name, "connections": connections, "dry_run": dry_run });
    if dry_run {
        context.say(&format!(
            "Node {node} is {name}, with {}. Nothing was changed.",
            plural(connections, "connection")
        ));
        return context.tell_json(facts);
    }
    consent.ask(&format!("Revoke node {node} ({name}) for good? Its servers and mounts are cut off."))?;
    revoke_node(context, NodeId(node))?;
    context.say(&format!(
        "Node {node} ({name}) was revoked from cluster '{}': its connections are closed.",
        context.cluster()?
    ));
    context.tell_json(facts)
}
