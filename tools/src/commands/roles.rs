//! What nodes may do: `make-token`, `list-tokens`, `revoke-token`, `set-role`, `show-role`.

use super::setup::token::JoinToken;
use crate::tables::{iso_time, table};
use crate::{Context, Outcome, Paths, parse_id};
use admin::mds_link::MdsLink;
use serde_json::{Value, json};
use shards::input;
use shards::output::one_line;
use wire::ask;
use wire::level::Feature;
use wire::mds_api::{FileKind, RightsChange, RightsInfo, RightsList, TokenDetails, TokenPurpose};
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
    /// How long the token is valid, such as 30m or 7d. The hosts that it has admitted stay.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_lifetime)]
    expires: u64,
    /// How many hosts it admits.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// The token opens the HTTP API, and admits no host.
    #[arg(long, conflicts_with_all = ["uses", "join"])]
    api: bool,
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
    let purpose =
        if arguments.api { TokenPurpose::Api } else { TokenPurpose::Hosts { uses: arguments.uses } };
    let token = create_token(&mut link, granted.rights, arguments.expires, purpose)?;
    let id = token.id;
    let text = if arguments.join { join_text(context, &mut link, token)? } else { token.to_text() };
    let facts = json!({ "token": text, "id": id.to_string(), "lifetime-s": arguments.expires });
    context.tell(with_rights(facts, &granted), &text)
}

/// The link must be sealed.
pub(super) fn create_token(
    link: &mut MdsLink,
    rights: Rights,
    lifetime_s: u64,
    purpose: TokenPurpose,
) -> Outcome<Token> {
    let token = Token::new(shards::host::random_bytes(), shards::host::random_bytes());
    let (id, digest) = (token.id, token.digest());
    link.ask(ask::OwnRights)?; // Its answer tells the cluster's level.
    // Hosts must be able to join during an upgrade.
    let made = match purpose == TokenPurpose::Api || link.cluster_info().level.has(Feature::TokenPurposes) {
        true => {
            let lifetime_s = u32::try_from(lifetime_s).expect("a token lasts ten years at most");
            RightsChange::IssueToken { id, digest, rights, lifetime_s, purpose }
        }
        false => RightsChange::MakeToken { id, digest, rights, lifetime_s, max_nodes: purpose.uses() },
    };
    change(link, made)?;
    Ok(token)
}

/// Empty until the cluster's level has them. The link must have had an answer.
fn token_details(link: &mut MdsLink) -> Outcome<Vec<TokenDetails>> {
    let are_known = link.cluster_info().level.has(Feature::TokenPurposes);
    Ok(if are_known { link.ask(ask::ListTokens)? } else { Vec::new() })
}

fn listed(nodes: &[NodeId], separator: &str) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(separator)
}

pub(super) fn join_text(context: &Context, link: &mut MdsLink, token: Token) -> Outcome<String> {
    let mds = link.members()?.iter().map(|member| member.addr).collect();
    Ok(JoinToken { token, cluster: context.cluster()?.into(), mds }.to_text())
}

pub fn list_tokens(context: &Context) -> Outcome {
    let (mut link, list) = link_for_changes(context)?;
    let details = token_details(&mut link)?;
    let mut rows = table(&["TOKEN", "FOR", "STATE", "EXPIRES", "NODES", "ROLE"]);
    let mut objects = Vec::new();
    for token in &list.tokens {
        let details = details.iter().find(|details| details.id == token.id);
        let is_revoked = details.is_some_and(|details| details.is_revoked);
        let purpose = match details.and_then(|details| details.purpose) {
            Some(TokenPurpose::Api) => "api",
            Some(TokenPurpose::Hosts { .. } | TokenPurpose::Init { .. }) => "hosts",
            None => "hosts,api",
        };
        let state = match token.max_nodes as usize {
            _ if is_revoked => "revoked",
            _ if token.is_expired => "expired",
            most @ 1.. if token.nodes.len() >= most => "used",
            _ => "valid",
        };
        let nodes = if token.nodes.is_empty() { "-".into() } else { listed(&token.nodes, ",") };
        rows.add_row([
            token.id.to_string(),
            purpose.into(),
            state.into(),
            if is_revoked { "-".into() } else { iso_time(token.expires_ms) },
            nodes,
            in_words(&token.grants),
        ]);
        let uses = Some(token.max_nodes).filter(|most| *most != 0);
        let facts = json!({
            "id": token.id.to_string(), "state": state, "expires_ms": token.expires_ms, "nodes": token.nodes, "uses": uses,
            "purpose": purpose,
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

/// The nodes that a token has admitted, and that are not revoked.
#[derive(Default)]
struct Admitted {
    revocable: Vec<NodeId>,
    /// This node, and those with servers: revoking them could stop the whole cluster.
    needed: Vec<NodeId>,
}

impl Admitted {
    fn ask(link: &mut MdsLink, id: TokenId) -> Outcome<Admitted> {
        let Some(token) = link.ask(ask::ListRights)?.tokens.into_iter().find(|token| token.id == id) else {
            return Ok(Admitted::default());
        };
        let details = token_details(link)?.into_iter().find(|details| details.id == id);
        let is_needed = |node: &NodeId, own| {
            Some(*node) == own || details.as_ref().is_none_or(|details| details.with_servers.contains(node))
        };
        let members = link.ask(ask::ListNodes)?.into_iter().filter(|info| !info.taken_out);
        let admitted = members.map(|info| info.node).filter(|node| token.nodes.contains(node));
        let (needed, revocable) = admitted.partition(|node| is_needed(node, link.node()));
        Ok(Admitted { revocable, needed })
    }
}

/// The token stays listed while it has nodes, so an interrupted command can be repeated.
pub fn revoke_token(context: &Context, token: &str, keeps_nodes: bool, consent: crate::Consent) -> Outcome {
    let id = JoinToken::parse(token).map(|join| join.token.id).or_else(|_| TokenId::parse(token))?;
    let (mut link, list) = link_for_changes(context)?;
    let found = list.tokens.iter().find(|token| token.id == id);
    let found = found.ok_or_else(|| format!("there is no token {id}: list-tokens lists the tokens"))?;
    if !keeps_nodes && !found.nodes.is_empty() {
        let level = link.cluster_info().level;
        level
            .require(Feature::TokenPurposes)
            .map_err(|why| format!("{why}. Until then use --keep-nodes and deauth-node"))?;
    }
    let cut_off = match Admitted::ask(&mut link, id)?.revocable {
        nodes if keeps_nodes || nodes.is_empty() => String::new(),
        nodes => format!(" The mounts and guests of these nodes are cut off: {}.", listed(&nodes, ", ")),
    };
    consent.ask(&format!("Revoke the token {id} for good?{cut_off}"))?;
    change(&mut link, RightsChange::RevokeToken { id })?;
    let mut sentence = format!("Token {id} was revoked.");
    // Only now is the list of its nodes final.
    let Admitted { revocable, needed } =
        if keeps_nodes { Admitted::default() } else { Admitted::ask(&mut link, id)? };
    revocable.iter().try_for_each(|node| super::auth::revoke_node(context, *node))?;
    if !revocable.is_empty() {
        sentence += &format!(" So were the nodes that it has admitted: {}.", listed(&revocable, ", "));
    }
    if keeps_nodes && !found.nodes.is_empty() {
        sentence += &format!(" The nodes that it has admitted stay: {}.", listed(&found.nodes, ", "));
    }
    if !needed.is_empty() {
        return Err(format!(
            "{sentence} These of its nodes stay, because they run servers or this command: {}. Remove each with 'host \
             remove' or deauth-node, or accept them with --keep-nodes",
            listed(&needed, ", ")
        ));
    }
    context.tell(json!({ "id": id.to_string(), "nodes": found.nodes, "revoked_nodes": revocable }), &sentence)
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

/// Also stores this node's certificate if its role has changed, as the commands that make a server do.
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
