//! `snapshot diff` and `snapshot send`: what a snapshot holds, or what has changed since another one.

use super::Of;
use super::reference::{name_for, path_and_name, split_within};
use crate::{Context, Outcome, tables};
use clap::Args;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::io::{BufWriter, IsTerminal};
use std::os::fd::AsFd;
use std::time::Duration;
use transfer::plan::{Plan, Purpose, list};
use transfer::progress_bar;
use transfer::send::{Unreadable, send as send_step};
use transfer::site::{Hold, Site, about, identity, if_found, plain_path};
use transfer::stream::{Header, Identity, Keys, Node, Record, Writer};
use transfer::tree::Tree;
use wire::ask;
use wire::mds_api::FileKind;

/// How long requests wait during an outage.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct Diff {
    #[command(flatten)]
    pub of: Of,
    /// The earlier snapshot; after PATH@OLD, the later one.
    old: String,
    /// The later snapshot.
    #[arg(value_name = "NEW")]
    typed_new: Option<String>,
    /// Set by [`Diff::split_names`].
    #[arg(skip)]
    new: String,
}

impl Diff {
    pub fn split_names(&mut self) -> Outcome {
        let (old, new) = self.typed_new.as_ref().map_or((None, &self.old), |new| (Some(&*self.old), new));
        let (path, old) = path_and_name(&self.of.path, old, split_within)?;
        self.new = name_for(&path, new, split_within)?;
        (self.of.path, self.old) = (path, old);
        Ok(())
    }
}

#[derive(Args)]
pub struct Send {
    #[command(flatten)]
    pub of: Of,
    /// A snapshot of the path, or of a directory above it.
    #[arg(value_name = "SNAPSHOT")]
    typed_name: Option<String>,
    /// Set by [`Send::split_names`].
    #[arg(skip)]
    name: String,
    /// Send only what has changed since this snapshot, which the receiver must have.
    #[arg(long, value_name = "OLD")]
    from: Option<String>,
}

impl Send {
    pub fn split_names(&mut self) -> Outcome {
        (self.of.path, self.name) = path_and_name(&self.of.path, self.typed_name.as_deref(), split_within)?;
        self.from = self.from.as_ref().map(|old| name_for(&self.of.path, old, split_within)).transpose()?;
        Ok(())
    }
}

/// A file or directory in a snapshot.
struct Found<'a> {
    identity: Identity,
    created_ms: u64,
    tree: Tree,
    is_directory: bool,
    _hold: Option<Hold<'a>>,
}

/// Takes the snapshot of `path` itself, or else of the nearest directory above it that has one of this name.
fn find<'a>(site: &'a Site, path: &str, name: &str, purpose: Purpose) -> Outcome<Found<'a>> {
    let plain = plain_path(path)?;
    let ends = [plain.len()].into_iter().chain(plain.rmatch_indices('/').map(|(at, _)| at));
    for (owner, below) in ends.map(|end| (&plain[..end], plain[end..].trim_start_matches('/'))) {
        // What has been removed since is still in the snapshot of a directory above it.
        let Some(attr) = if_found(site.resolve(owner)).map_err(about(path))? else { continue };
        let all = site.snapshots(attr.file).map_err(about(path))?;
        let Some(snapshot) = all.into_iter().find(|snapshot| snapshot.name == name) else { continue };
        let hold =
            (purpose == Purpose::Stream).then(|| site.hold(&snapshot)).transpose().map_err(about(path))?;
        let attr = site.walk(snapshot.root, below).and_then(|file| site.ask(ask::GetAttr { file }));
        let attr = attr.map_err(|error| format!("{path} in snapshot '{name}': {error}"))?;
        if !matches!(attr.kind, FileKind::File | FileKind::Directory) {
            return Err(format!("{path} is neither a regular file nor a directory in snapshot '{name}'"));
        }
        let mut identity = identity(&snapshot);
        if !below.is_empty() {
            // The changes of one file must not pass for those of its neighbour.
            let digest = Sha256::new().chain_update(identity.id).chain_update(below).finalize();
            identity.id.copy_from_slice(&digest[..16]);
        }
        let is_directory = attr.kind == FileKind::Directory;
        let tree = list(site, attr.file).map_err(|why| format!("{path}: {why}"))?;
        return Ok(Found { identity, created_ms: snapshot.created_ms, tree, is_directory, _hold: hold });
    }
    site.resolve(path).map_err(about(path))?;
    Err(format!("{path} has no snapshot '{name}'"))
}

/// The two snapshots of a stream or a comparison.
struct Ends<'a> {
    site: &'a Site,
    purpose: Purpose,
    old: Option<Found<'a>>,
    new: Found<'a>,
    empty: Tree,
}

impl<'a> Ends<'a> {
    fn find(site: &'a Site, path: &str, old: Option<&str>, new: &str, purpose: Purpose) -> Outcome<Ends<'a>> {
        let find = |name| find(site, path, name, purpose);
        let (old, new) = (old.map(find).transpose()?, find(new)?);
        if old.as_ref().is_some_and(|old| old.is_directory != new.is_directory) {
            return Err(format!("{path} is a directory in only one of the two snapshots"));
        }
        Ok(Ends { site, purpose, old, new, empty: Tree::default() })
    }

    fn plan(&self, path: &str) -> Outcome<(Header, Plan<'_>)> {
        let old = self.old.as_ref().map_or(&self.empty, |old| &old.tree);
        let plan = Plan::between(self.site, old, &self.new.tree, self.purpose)
            .map_err(|why| format!("{path}: {why}"))?;
        let header = Header {
            snapshot: self.new.identity.clone(),
            created_ms: self.new.created_ms,
            base: self.old.as_ref().map(|old| old.identity.clone()),
            is_directory: self.new.is_directory,
            data_bytes: plan.data_bytes(),
            keys: match (self.new.tree.is_encrypted(), self.new.tree.has_keys()) {
                (true, _) => Keys::AtRoot,
                (_, true) => Keys::BelowRoot,
                _ => Keys::None,
            },
        };
        Ok((header, plan))
    }
}

enum SendError {
    Read(Unreadable),
    Write(std::io::Error),
}

impl From<Unreadable> for SendError {
    fn from(unreadable: Unreadable) -> SendError {
        SendError::Read(unreadable)
    }
}

pub fn send(context: &Context, arguments: &Send) -> Outcome {
    let stdout = std::io::stdout();
    if stdout.is_terminal() {
        return Err(
            "the stream is not for a terminal: redirect it into a file, or pipe it into a command".into()
        );
    }
    let failed = |error| format!("writing the stream: {}", shards::text::cause(&error));
    // The standard library's handle would search each byte for the end of a line.
    let out = std::fs::File::from(stdout.as_fd().try_clone_to_owned().map_err(failed)?);
    let site = Site::connect(&context.access()?, "snapshot send", TIMEOUT)?;
    let path = &arguments.of.path;
    let ends = Ends::find(&site, path, arguments.from.as_deref(), &arguments.name, Purpose::Stream)?;
    let (header, plan) = ends.plan(path)?;
    let (mut writer, bar) =
        (Writer::begin(BufWriter::new(&out), &header).map_err(failed)?, progress_bar(header.data_bytes));
    for step in &plan.steps {
        let sent = send_step(&site, step, 0, &mut |record, _| {
            bar.inc(record.data_bytes());
            writer.write(&record).map_err(SendError::Write)
        });
        sent.map_err(|error| match error {
            SendError::Read(Unreadable { error, .. }) => about(step.path())(error).to_string(),
            SendError::Write(error) => failed(error),
        })?;
    }
    writer.end().map_err(failed)?;
    // A backup that is reported done survives a power cut.
    if out.metadata().is_ok_and(|found| found.is_file()) {
        out.sync_all().map_err(failed)?;
    }
    if context.json {
        // Standard output holds the stream.
        let (Send { of, name, from, .. }, id) = (arguments, shards::text::hex(&header.snapshot.id));
        let facts =
            json!({ "path": of.path, "name": name, "id": id, "from": from, "data_bytes": header.data_bytes });
        eprintln!("{facts}");
    }
    Ok(())
}

pub fn diff(context: &Context, arguments: &Diff) -> Outcome {
    let Diff { of: Of { path, .. }, old, new, .. } = arguments;
    let site = Site::connect(&context.access()?, "snapshot diff", TIMEOUT)?;
    let ends = Ends::find(&site, path, Some(old), new, Purpose::Diff)?;
    let (header, plan) = ends.plan(path)?;
    let (mut files, mut lines) = (Vec::new(), Vec::new());
    for step in &plan.steps {
        let (name, change, mut facts) = match &step.record {
            Record::Remove { path } => (path, "removed", json!({})),
            Record::Make { path, node } => {
                let range = |change: &client::changes::Change| {
                    let (offset, length) = (change.range.start, change.range.end - change.range.start);
                    json!({ "offset": offset, "length": length, "hole": change.is_hole })
                };
                let ranges: Vec<Value> = step.changes().iter().map(range).collect();
                let facts = match node {
                    Node::File { size, from } => json!({ "size": size, "from": from, "ranges": ranges }),
                    Node::Encrypted { size, .. } => json!({ "size": size, "from": null, "ranges": ranges }),
                    _ => json!({}),
                };
                (path, if step.existed { "changed" } else { "added" }, facts)
            }
            _ => continue,
        };
        if header.is_directory {
            let from =
                facts["from"].as_str().filter(|from| from != name).map(|from| format!(" (from {from})"));
            let bytes = tables::human(step.data_bytes_from(0));
            lines.push(format!("{change:<8} {bytes:>8}  {name}{}", from.unwrap_or_default()));
        } else {
            lines.push(format!("{:>14} {:>14}  NOW", "OFFSET", "LENGTH"));
            lines.extend(step.changes().iter().map(|change| {
                let (offset, length) = (change.range.start, change.range.end - change.range.start);
                format!("{offset:>14} {length:>14}  {}", if change.is_hole { "hole" } else { "data" })
            }));
        }
        (facts["path"], facts["change"]) = (json!(name), json!(change));
        files.push(facts);
    }
    lines.push(format!("{} of new data.", tables::human(header.data_bytes)));
    let mut facts = json!({ "path": path, "old": old, "new": new, "data_bytes": header.data_bytes });
    match files.first_mut() {
        Some(file) if !header.is_directory => {
            (facts["size"], facts["ranges"]) = (file["size"].take(), file["ranges"].take())
        }
        _ => facts["files"] = json!(files),
    }
    context.tell_page(facts, &crate::page_of(&lines))
}
