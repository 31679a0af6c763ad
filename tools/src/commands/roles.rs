//! What nodes may do: `make-token`, `list-tokens`, `revoke-token`, `set-role`, `show-role`.

use super::setup::token::JoinToken;
use crate::tables::{iso_time, table};
use crate::{Context, Outcome, Paths, parse_id};
use admin::mds_link::MdsLink;
use serde_json::{Value, json};
use shards::input;
use shards::output::one_line;
use wire::ask;
use wire::mds_api::{FileKind, RightsChange, RightsInfo, RightsList};
use wire::rights::{Rights, Roles};
use wire::token::{Token, TokenId};
use wire::{CsId, MdsId, NodeId, ROOT};

const MAX_LIFETIME_S: u64 = 10 * 366 * 86_400;

#[derive(clap::Args)]
pub struct Granted {
    /// admin, mds, cs, client or fence; several with commas between them, such as cs,client.
    #[arg(long, value_name = "ROLE", value_parser = parse_roles)]
    role: Roles,
    /// For the role client: the directory that the node sees as the root (on a mount, or its path inside the cluster).
    #[arg(long, value_name = "DIR")]
    pub path: Option<String>,
    /// For the role client: the node can change nothing.
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    pub paths: Paths,
}

#[derive(clap::Args)]
pub struct MakeToken {
    #[command(flatten)]
    pub granted: Granted,
    /// How long the token admits hosts, such as 30m or 7d. Those that it has admitted stay.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_lifetime)]
    expires: u64,
    /// How many hosts it admits. [default: any number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Print a token for 'pstorage join', which also carries the cluster's name and addresses.
    #[arg(long)]
    join: bool,
}

#[derive(clap::Args)]
pub struct SetRole {
    /// The number of the node (list-nodes shows it), or 'password' for the nodes that the password admits from now on.
    #[arg(value_name = "NODE", value_parser = parse_target, allow_negative_numbers = true)]
    target: Target,
    #[command(flatten)]
    pub granted: Granted,
    /// A chunk server that has moved to this node.
    #[arg(long, value_name = "ID", value_parser = |s: &str| parse_id("CS", s))]
    cs: Vec<u32>,
    /// A metadata server that has moved to this node.
    #[arg(long, value_name = "ID", value_parser = |s: &str| parse_id("MDS", s))]
    mds: Vec<u32>,
}

#[derive(Clone, Copy)]
enum Target {
    Node(NodeId),
    Password,
}

fn parse_target(text: &str) -> Outcome<Target> {
    match &*input::keyword(text) {
        "password" => Ok(Target::Password),
        number => match number.parse() {
            Ok(node) => Ok(Target::Node(NodeId(node))),
            Err(_) => Err("expected a number, as list-nodes shows it, or 'password'".into()),
        },
    }
}

fn parse_roles(text: &str) -> Outcome<Roles> {
    let text = input::keyword(text).replace(' ', "").replace(['-', '_'], "");
    let roles = Roles::parse(&text.replace("metadataserver", "mds").replace("chunkserver", "cs"));
    roles
        .ok_or_else(|| "expected admin, mds, cs, client or fence, or several with commas between them".into())
}

fn parse_lifetime(text: &str) -> Outcome<u64> {
    crate::retention::flag("--expires", 1..=MAX_LIFETIME_S)(text)
}

impl Granted {
    fn resolve(&self, link: &mut MdsLink) -> Outcome<RightsInfo> {
        let path = self.path.as_deref().unwrap_or("/");
        let directory = link.resolve(path)?;
        if directory.kind != FileKind::Directory {
            return Err(format!("{path} is not a directory"));
        }
        let rights = Rights { roles: self.role, root: directory.file, read_only: self.read_only };
        rights.check()?;
        Ok(RightsInfo { rights, path: Some(path.into()) })
    }
}

/// Rights for people: `client /vms/a read-only`.
pub fn in_words(info: &RightsInfo) -> String {
    let place = match &info.path {
        _ if info.rights.root == ROOT => String::new(),
        Some(path) => format!(" {}", one_line(path)),
        None => " (its directory was removed)".into(),
    };
    format!("{}{place}{}", info.rights.roles, if info.rights.read_only { " read-only" } else { "" })
}

/// Adds the keys for rights to a JSON object.
pub fn with_rights(mut object: Value, info: &RightsInfo) -> Value {
    object["role"] = info.rights.roles.to_string().into();
    object["path"] = info.path.clone().into();
    object["read-only"] = info.rights.read_only.into();
    object
}

/// The rights of a node, as a list has them.
pub fn of_node(list: &RightsList, node: NodeId) -> RightsInfo {
    let found = list.nodes.iter().find(|(known, _)| *known == node);
    found.map_or(RightsInfo { rights: Rights::ALL, path: Some("/".into()) }, |(_, info)| info.clone())
}

/// The connection for a command that changes rights, and the rights that there are.
fn link_for_changes(context: &Context) -> Outcome<(MdsLink, RightsList)> {
    let mut link = context.link()?.sealed();
    let list = link.ask(ask::ListRights)?;
    Ok((link, list))
}

fn change(link: &mut MdsLink, change: RightsChange) -> Outcome {
    Ok(link.ask(ask::ChangeRights { change })?)
}

/// Standard output gets the token alone, so that it can go into a file or a pipe.
pub fn make_token(context: &Context, arguments: &MakeToken) -> Outcome {
    let (mut link, _) = link_for_changes(context)?;
    let granted = arguments.granted.resolve(&mut link)?;
    let token = create_token(&mut link, granted.rights, arguments.expires, arguments.uses.unwrap_or(0))?;
    let id = token.id;
    let text = if arguments.join { join_text(context, &mut link, token)? } else { token.to_text() };
    let facts = json!({ "token": text, "id": id.to_string(), "lifetime-s": arguments.expires });
    context.tell(with_rights(facts, &granted), &text)
}

/// The link must be sealed. `max_nodes`: 0 means any number.
pub(super) fn create_token(
    link: &mut MdsLink,
    rights: Rights,
    lifetime_s: u64,
    max_nodes: u32,
) -> Outcome<Token> {
    let token = Token::new(shards::host::random_bytes(), shards::host::random_bytes());
    let (id, digest) = (token.id, token.digest());
    change(link, RightsChange::MakeToken { id, digest, rights, lifetime_s, max_nodes })?;
    Ok(token)
}

pub(super) fn join_text(context: &Context, link: &mut MdsLink, token: Token) -> Outcome<String> {
    let mds = link.members()?.iter().map(|member| member.addr).collect();
    Ok(JoinToken { token, cluster: context.cluster()?.into(), mds }.to_text())
}

pub fn list_tokens(context: &Context) -> Outcome {
    let (_, list) = link_for_changes(context)?;
    let mut rows = table(&["TOKEN", "STATE", "EXPIRES", "NODES", "ROLE"]);
    let mut objects = Vec::new();
    for token in &list.tokens {
        let state = match token.max_nodes as usize {
            _ if token.is_expired => "expired",
            most @ 1.. if token.nodes.len() >= most => "used",
            _ => "valid",
        };
        let nodes: Vec<String> = token.nodes.iter().map(NodeId::to_string).collect();
        let nodes = if nodes.is_empty() { "-".into() } else { nodes.join(",") };
        rows.add_row([
            token.id.to_string(),
            state.into(),
            iso_time(token.expires_ms),
            nodes,
            in_words(&token.grants),
        ]);
        let uses = Some(token.max_nodes).filter(|most| *most != 0);
        let facts = json!({
            "id": token.id.to_string(), "state": state, "expires_ms": token.expires_ms, "nodes": token.nodes, "uses": uses,
        });
        objects.push(with_rights(facts, &token.grants));
    }
    let text = if objects.is_empty() {
        "There are no tokens: make-token creates one.".into()
    } else {
        rows.to_string()
    };
    context.tell_page(objects.into(), &text)
}

pub fn revoke_token(context: &Context, token: &str, consent: crate::Consent) -> Outcome {
    let id = JoinToken::parse(token).map(|join| join.token.id).or_else(|_| TokenId::parse(token))?;
    let (mut link, list) = link_for_changes(context)?;
    let found = list.tokens.iter().find(|token| token.id == id);
    let found = found.ok_or_else(|| format!("there is no token {id}: list-tokens lists the tokens"))?;
    consent.ask(&format!("Revoke the token {id} for good?"))?;
    change(&mut link, RightsChange::RevokeToken { id })?;
    let nodes: Vec<String> = found.nodes.iter().map(NodeId::to_string).collect();
    let stay = match nodes.is_empty() {
        true => String::new(),
        false => format!(
            " The nodes that it has admitted stay until deauth-node revokes them: {}.",
            nodes.join(", ")
        ),
    };
    context.tell(
        json!({ "id": id.to_string(), "nodes": found.nodes }),
        &format!("Token {id} was revoked.{stay}"),
    )
}

pub fn set_role(context: &Context, arguments: &SetRole) -> Outcome {
    let (mut link, _) = link_for_changes(context)?;
    let granted = arguments.granted.resolve(&mut link)?;
    let (rights, words) = (granted.rights, in_words(&granted));
    let cs: Vec<CsId> = arguments.cs.iter().copied().map(CsId).collect();
    let mds: Vec<MdsId> = arguments.mds.iter().map(|id| MdsId((*id).into())).collect();
    match arguments.target {
        Target::Password if !cs.is_empty() || !mds.is_empty() => {
            Err("--cs and --mds need the number of a node".into())
        }
        Target::Password => {
            change(&mut link, RightsChange::SetPassword { rights })?;
            let sentence = format!("Nodes that join with the password get this role from now on: {words}.");
            context.tell(with_rights(json!({}), &granted), &sentence)
        }
        Target::Node(node) => {
            change(&mut link, RightsChange::SetNode { node, rights, cs, mds })?;
            let remount =
                if rights.root == ROOT { "" } else { " Its mounts show that directory: mount them again." };
            let sentence = format!("Node {node} has this role from now on: {words}.{remount}");
            context.tell(with_rights(json!({ "node": node }), &granted), &sentence)
        }
    }
}

/// Also stores this node's certificate if it has changed: no other command does that for a new role.
pub fn show_role(context: &Context) -> Outcome {
    let mut link = context.link()?;
    let list = link.ask(ask::OwnRights)?;
    let Some(node) = link.node() else {
        let sentence =
            format!("Cluster '{}' has no password: every node has all rights.", context.cluster()?);
        return context.tell(with_rights(json!({ "node": null }), &of_node(&list, NodeId(0))), &sentence);
    };
    link.fetch_certificate();
    let own = of_node(&list, node);
    context
        .tell(with_rights(json!({ "node": node }), &own), &format!("This is node {node}: {}", in_words(&own)))
}
