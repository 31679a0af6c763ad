//! `set-attr`, `get-attr`. Paths are those inside the cluster.

mod losses;

use super::encodings::{self, check_encoding, encoding_of, note_hot_data, warn_of_parity_tier};
use super::explain::states;
use super::properties;
use crate::{Context, Outcome, Paths};
use admin::coding;
use admin::mds_link::MdsLink;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use shards::plural_as;
use wire::FileId;
use wire::ask;
use wire::attribute::{Attribute, PER_DOMAIN, Policy};
use wire::coding::{CodingStat, Encoding};
use wire::encryption::ENCRYPTION_KEY;
use wire::mds_api::{ChunkCounts, CsStatus, FileAttr, FileKind};
use wire::property::{AUTO, ENCODING, PARITY_TIER};
use wire::schedule::SNAPSHOT_SCHEDULE;

/// Most directories in one request that changes everything below them.
const MOST_DIRECTORIES: usize = 256;

#[derive(clap::Args)]
#[command(after_help = crate::help::attributes())]
pub struct SetAttr {
    /// Also change everything that is below the directory now.
    #[arg(short = 'R', long)]
    recursive: bool,
    #[command(flatten)]
    pub paths: Paths,
    /// Only show what would change.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask about less redundancy or fewer snapshots, or about a retention without a unit or with M. Without a terminal nothing is asked either, but 'health' then shows replicas that were lowered to one.
    #[arg(short = 'y', long)]
    yes: bool,
    /// The file or directory.
    pub path: String,
    /// What to set, such as replicas=3:2 or encoding=4+2.
    #[arg(required = true, value_name = "NAME=VALUE")]
    assignments: Vec<String>,
}

pub fn set_attr(context: &Context, arguments: &SetAttr) -> Outcome {
    let path = &arguments.path;
    let mut link = context.link()?;
    let attr = link.resolve(path)?;
    // All are checked before the first is set: a mistake in one leaves everything as it was.
    let present = Policy::of(attr.replicas, &properties::of(&mut link, attr.file)?);
    let mut wanted = (present, attr.chunk_bytes);
    let mut attributes = Vec::new();
    let (mut changes, mut key) = (Vec::new(), None);
    let mut warnings = Vec::new();
    for assignment in &arguments.assignments {
        let (name, value) = assignment
            .split_once('=')
            .ok_or(format!("'{assignment}' is not NAME=VALUE, such as replicas=3:2. Nothing was changed"))?;
        let refused = |why| format!("{path}: {why}. Nothing was changed");
        if let Some(change) = properties::Change::parse(name, value, &attr, arguments.recursive)
            .map_err(|why| refused(why.to_string()))?
        {
            warnings.extend(crate::retention::of_property(change.property().name, value));
            changes.push(change);
            continue;
        }
        if let Some(change) =
            super::directory_key::Change::parse(context, (name, value), &attr).map_err(refused)?
        {
            key = Some(change);
            continue;
        }
        let (name, value) = Attribute::canonical(name, value);
        let value = match (&*name, value.parse::<u8>()) {
            // The metadata servers would keep the present minimum, which is 1 in a new cluster.
            ("replicas", Ok(normal)) => format!("{normal}:{}", crate::usual_minimum(normal)),
            _ => value,
        };
        let attribute =
            Attribute::parse(&name, &value).map_err(properties::name_them_too).map_err(refused)?;
        let before = wanted;
        wanted.0.set(attribute);
        if let Attribute::ChunkBytes(bytes) = attribute {
            wanted.1 = bytes;
        }
        attributes.push((name, value, wanted != before));
    }
    let has_data = |chunks: ChunkCounts| chunks.total > 0;
    if wanted.1 != attr.chunk_bytes && chunks_of(&mut link, &attr)?.is_some_and(has_data) {
        return Err(format!("{path}: the chunk size of a file with data can't change. Nothing was changed"));
    }
    let mut typed = changes.iter().rev().find_map(properties::Change::encoding).map(str::to_string);
    // A node that may not ask for `stat` leaves the choice to the master, which keeps to the file's per-domain.
    if typed.as_deref() == Some(AUTO)
        && let Ok(stat) = link.ask(ask::GetClusterStat)
    {
        let (encoding, per_domain) = encodings::choose(&wanted.0, &stat.cs)
            .map_err(|why| format!("{path}: {why}. Nothing was changed"))?;
        let differs = per_domain != wanted.0.per_domain;
        let mut chosen = encoding.to_string();
        changes.retain(|change| change.encoding().is_none());
        changes.extend(properties::Change::parse(ENCODING, &chosen, &attr, arguments.recursive)?);
        typed = Some(chosen.clone());
        // With -R the entries below need it too, even if the directory has it.
        if differs || arguments.recursive && wanted.0.most_per_domain() > 1 {
            wanted.0.per_domain = per_domain;
            attributes.push((PER_DOMAIN.into(), per_domain.to_string(), differs));
            chosen += &format!(" with {PER_DOMAIN}={per_domain}");
        }
        context.say(&format!("{ENCODING}={AUTO} is {chosen} in this cluster."));
    }
    let parity_tier = changes.iter().rev().find(|change| change.property().name == PARITY_TIER);
    let parity_tier = parity_tier.and_then(|change| change.value()?.parse().ok());
    let encoding = match &typed {
        Some(typed) => Encoding::parse(typed).ok(),
        None if wanted != (present, attr.chunk_bytes) => encoding_of(&mut link, attr.file)?,
        None => None,
    };
    // An encoding that is set alone is left to the master, which knows the servers better.
    let is_alone =
        typed.is_some() && arguments.assignments.len() == 1 && attributes.is_empty() && !arguments.dry_run;
    if let Some(encoding) = encoding.filter(|_| !is_alone) {
        check_encoding(&mut link, encoding, wanted, typed.is_some())
            .map_err(|why| format!("{path}: {why}. Nothing was changed"))?;
    }
    warnings.iter().for_each(|warning| shards::input::warn(warning));
    let placement = attributes.iter().filter_map(|(name, value, _)| Attribute::parse(name, value).ok());
    let assigned = losses::Assigned {
        placement: placement.collect(),
        encoding: typed.is_some().then_some(encoding),
        schedule: changes
            .iter()
            .rev()
            .find(|change| change.property().name == SNAPSHOT_SCHEDULE)
            .and_then(|change| change.value()),
    };
    let sets_replicas = attributes.iter().any(|(name, ..)| name == "replicas");
    let is_confirmed = arguments.yes || crate::is_asking(arguments.yes);
    let is_risky = sets_replicas && wanted.0.minimum == 1;
    let unconfirmed = match is_risky && !is_confirmed && !arguments.dry_run {
        true => assigned.lowers_to_one(&mut link, path, &attr, arguments.recursive)?,
        false => None,
    };
    if crate::is_asking(arguments.yes) && !arguments.dry_run {
        let questions = assigned.questions(&mut link, path, &attr, arguments.recursive)?;
        questions.iter().try_for_each(|question| crate::confirm(false, question))?;
        crate::confirm(warnings.is_empty() || !questions.is_empty(), &format!("Set this on {path}?"))?;
    }
    let policy = policy_json(wanted.0, wanted.1);
    let set = attributes.iter().map(|(name, ..)| (name.as_str(), policy[name].clone()));
    let set = set.chain(key.iter().map(|key| (ENCRYPTION_KEY, json!(key.name()))));
    let set: Value = set.chain(changes.iter().map(|change| change.json())).collect();
    let facts =
        json!({ "path": path, "set": set, "recursive": arguments.recursive, "dry_run": arguments.dry_run });
    if arguments.dry_run {
        let lines = |policy: Policy, chunk_bytes| {
            let most = format!("{PER_DOMAIN}={}", policy.per_domain_text());
            let is_shown = present.per_domain > 0 || wanted.0.per_domain > 0;
            attribute_lines(policy, chunk_bytes).into_iter().chain(is_shown.then_some(most))
        };
        for (now, then) in lines(present, attr.chunk_bytes).zip(lines(wanted.0, wanted.1)) {
            context.say(&format!(
                "{path}: {now}{}",
                if now == then { String::new() } else { format!(" -> {then}") }
            ));
        }
        properties::show_changes(context, &mut link, path, attr.file, &changes)?;
        key.iter().for_each(|key| {
            context.say(&format!("{path}: -> {ENCRYPTION_KEY}={}", key.name().unwrap_or("none")))
        });
        let below =
            if arguments.recursive { " Everything below it would get the same attributes." } else { "" };
        context.say(&format!("Dry run: nothing was changed.{below}"));
        warn_if_unmet(&mut link, &present, &wanted.0);
        warn_of_parity_tier(&mut link, parity_tier);
        note_hot_data(encoding, &wanted.0);
        return context.tell_json(facts);
    }
    // First, because they may be refused for the node's rights. But the master judges an encoding
    // by the failure domain and the chunk size that the file has then.
    let (encodings, changes): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|change| change.encoding().is_some());
    key.map_or(Ok(()), |key| key.make(&mut link, path, attr.file)).map_err(|e| format!("{path}: {e}"))?;
    for change in changes {
        change.make(&mut link, attr.file, arguments.recursive).map_err(|e| format!("{path}: {e}"))?;
    }
    let others_are_set = if encodings.len() < arguments.assignments.len() || !attributes.is_empty() {
        ". The other attributes are set"
    } else {
        ""
    };
    for (name, value, differs) in attributes {
        let (file, recursive) = (attr.file, false);
        link.ask(ask::SetPolicy { file, name: name.clone(), value: value.clone(), recursive })
            .map_err(|e| format!("{path}: {e}"))?;
        if let Some(change) = unconfirmed.as_ref().filter(|_| name == "replicas") {
            warn_of_one_copy(&mut link, path, &attr, &wanted.0, change)?;
        }
        if arguments.recursive && attr.kind == FileKind::Directory {
            let below = set_below(file, &name, &value, |request| Ok(link.ask(request)?))
                .map_err(|e| format!("{path}: {e}"))?;
            if !context.json {
                let changed = plural_as(below + u64::from(differs), "entry", "entries");
                println!("{name}={value} is set on {path} and everything below it ({changed} changed).");
            }
        }
    }
    // Without -R, the files in a directory keep their few replicas.
    let reaches_all = arguments.recursive || attr.kind != FileKind::Directory;
    if sets_replicas && if is_risky { is_confirmed } else { reaches_all } {
        losses::note_unconfirmed(&mut link, attr.file, None, arguments.recursive)?;
    }
    for change in encodings {
        change
            .make(&mut link, attr.file, arguments.recursive)
            .map_err(|e| format!("{path}: {e}{others_are_set}"))?;
    }
    if let Some(typed) =
        typed.filter(|_| arguments.recursive && attr.kind == FileKind::Directory && !context.json)
    {
        println!("{ENCODING}={typed} is set on {path} and everything below it.");
    }
    warn_if_unmet(&mut link, &present, &wanted.0);
    warn_of_parity_tier(&mut link, parity_tier);
    note_hot_data(encoding, &wanted.0);
    let spares_files = attr.kind == FileKind::Directory && !arguments.recursive;
    if encoding.is_some() && wanted.0.most_per_domain() > present.most_per_domain() && spares_files {
        eprintln!(
            "pstorage: note: the files that are below {path} now keep their {PER_DOMAIN}, and may not be coded: -R changes them too"
        );
    }
    context.tell_json(facts)
}

/// For a change that nobody could be asked about. `health` shows it only if there is data: scripts and drivers set up new
/// files and directories this way.
fn warn_of_one_copy(
    link: &mut MdsLink,
    path: &str,
    attr: &FileAttr,
    policy: &Policy,
    change: &str,
) -> Outcome {
    let risk = match policy.normal {
        1 => "the loss of one disk now loses data",
        _ => "a write may now be stored in one failure domain only",
    };
    shards::input::warn(&format!(
        "{path}: {change}, so {risk}. If that is a mistake, set the replicas again. If not, confirm it with --yes"
    ));
    let has_data = match chunks_of(link, attr)? {
        Some(chunks) => chunks.total > 0,
        None if attr.kind != FileKind::Directory => false,
        None => {
            !link.ask(ask::ReadDir { directory: attr.file, after: String::new(), limit: 1 })?.0.is_empty()
        }
    };
    if has_data { losses::note_unconfirmed(link, attr.file, Some(change.into()), false) } else { Ok(()) }
}

/// It is no error: servers may be added afterwards, and are when a cluster is set up.
fn warn_if_unmet(link: &mut MdsLink, before: &Policy, policy: &Policy) {
    let Some(stat) = (before != policy).then(|| link.ask(ask::GetClusterStat).ok()).flatten() else {
        return;
    };
    let Some(why) = health::why_unmet(policy, &stat.cs, &health::Facts::default()) else { return };
    let servers = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && !cs.draining).count();
    let effect = match servers < usize::from(policy.minimum) {
        true => "No new data can be stored there",
        false => "Data there is not placed as requested",
    };
    if servers > 0 {
        eprintln!("pstorage: warning: {why}. {effect} until you add chunk servers");
    }
}

/// Sets an attribute of everything below a directory, in small steps, so that requests of others are served in between.
/// Returns how many files and directories were changed.
fn set_below(
    top: FileId,
    name: &str,
    value: &str,
    mut send: impl FnMut(ask::SetPolicyBelow) -> Outcome<ask::SetBelow>,
) -> Outcome<u64> {
    let bar = ProgressBar::new_spinner();
    bar.set_style(ProgressStyle::with_template("{spinner} {pos} changed").expect("a valid template"));
    let (mut left, mut after) = (vec![top], String::new());
    while !left.is_empty() {
        // `after` belongs to the last one.
        let directories = left.split_off(left.len().saturating_sub(MOST_DIRECTORIES));
        let request = ask::SetPolicyBelow { name: name.into(), value: value.into(), directories, after };
        let ask::SetBelow { changed, directories, after: last } = send(request).map_err(|why| {
            let changed = plural_as(bar.position(), "entry", "entries");
            format!("{changed} changed before an error; repeat the command for the rest: {why}")
        })?;
        left.extend(directories);
        after = last;
        bar.inc(changed);
    }
    bar.finish_and_clear();
    Ok(bar.position())
}

fn attribute_lines(replicas: Policy, chunk_bytes: u32) -> [String; 4] {
    [
        format!("replicas={}:{}", replicas.normal, replicas.minimum),
        format!("failure-domain={}", replicas.domain),
        format!("tier={}", replicas.tier),
        format!("chunk-size={chunk_bytes}"),
    ]
}

fn policy_json(replicas: Policy, chunk_bytes: u32) -> Value {
    let mut attributes = json!({
        "replicas": format!("{}:{}", replicas.normal, replicas.minimum),
        "tier": replicas.tier, "failure-domain": replicas.domain, "chunk-size": chunk_bytes,
    });
    if replicas.per_domain > 0 {
        attributes[PER_DOMAIN] = replicas.per_domain.into();
    }
    attributes
}

pub fn get_attr(context: &Context, path: &str) -> Outcome {
    let mut link = context.link()?;
    let a = link.resolve(path)?;
    let chunks = chunks_of(&mut link, &a)?;
    let properties = properties::of(&mut link, a.file)?;
    let coded = coded_of(&mut link, &a)?;
    if context.json {
        let mut attributes = policy_json(a.replicas.into(), a.chunk_bytes);
        attributes["path"] = path.into();
        if let Some(counts) = chunks {
            attributes["chunks"] = serde_json::to_value(counts).map_err(|e| e.to_string())?;
        }
        if let Some(coded) = coded {
            attributes["coding"] = json!(coded);
        }
        for property in &properties {
            // The name of a key may be all digits.
            let is_name = property.name == ENCRYPTION_KEY;
            attributes[&property.name] =
                if is_name { json!(property.value) } else { properties::json(&property.value) };
        }
        crate::print_json(&attributes)?;
    } else {
        attribute_lines(a.replicas.into(), a.chunk_bytes).iter().for_each(|line| println!("{line}"));
        properties.iter().for_each(|property| println!("{}", properties::line(property)));
        if let Some(counts) = chunks {
            println!("chunks={} ({})", counts.total, states(&counts));
        }
        if let Some(coded) = coded {
            println!("coding={}", coding::line(&coded));
        }
    }
    Ok(())
}

/// `None` unless it is a regular file with coded chunks.
fn coded_of(link: &mut MdsLink, attr: &FileAttr) -> Outcome<Option<CodingStat>> {
    if attr.kind != FileKind::File {
        return Ok(None);
    }
    let space = link.ask(ask::CodingProgress { file: attr.file })?.space;
    Ok(Some(space).filter(|space| !space.is_empty()))
}

/// States of the chunks of a regular file.
fn chunks_of(link: &mut MdsLink, attr: &FileAttr) -> Outcome<Option<ChunkCounts>> {
    if attr.kind != FileKind::File {
        return Ok(None);
    }
    Ok(Some(link.ask(ask::FileChunks { file: attr.file })?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mds::state::{Command, Reply, State};
    use wire::ask::Request;
    use wire::mds_api::MdsRequest;
    use wire::{ClientId, ROOT};

    #[test]
    fn all_below_a_directory_is_reached_however_many_directories_there_are() {
        let (mut state, mut index) = (State::new(), 0);
        let mut apply = |request: MdsRequest| {
            index += 1;
            let command = Command::from_request(0, 1, &request).expect("it changes something");
            match state.apply(index, &command).reply {
                Reply::Wire(reply) => reply,
                other => panic!("{other:?}"),
            }
        };
        let mut make = |parent: FileId, name: String| {
            let request = ask::Create {
                client: ClientId(0),
                parent,
                name,
                kind: FileKind::Directory,
                mode: 0o755,
                uid: 0,
                gid: 0,
                symlink_target: String::new(),
                exclusive: true,
                open: false,
            };
            ask::Create::reply(apply(request.into_message())).unwrap().attr.file
        };
        let wide: Vec<FileId> = (0..600).map(|n| make(ROOT, n.to_string())).collect();
        for parent in wide {
            for name in ["a", "b", "c"] {
                make(parent, name.into());
            }
        }
        let mut send = |request: ask::SetPolicyBelow| {
            Ok(ask::SetPolicyBelow::reply(apply(request.into_message())).unwrap())
        };
        assert_eq!(set_below(ROOT, "tier", "2", &mut send), Ok(2400));
        assert_eq!(set_below(ROOT, "tier", "2", &mut send), Ok(0));
    }
}
