//! `volume import` and `volume export`: disks from and to other storage.

use crate::commands::explain_at_termination;
use crate::commands::mirror::parse_limit;
use crate::tables::human;
use crate::{Context, Outcome, Paths};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;
use shards::input::warn;
use std::path::PathBuf;
use transfer::disk::export::Target;
use transfer::disk::import::Source;
use transfer::disk::{self, DiskError, Format, Location, Options, Report};
use transfer::site::{Site, plain_path};
use wire::license::size_text;
use wire::mds_api::VOLUME_SECTOR_BYTES;

#[derive(Args)]
pub struct Import {
    #[command(flatten)]
    pub paths: Paths,
    /// A file, a block device, nbd://HOST[:PORT]/EXPORT, nbd+unix:///EXPORT?socket=PATH, or
    /// rbd:POOL/IMAGE[@SNAPSHOT][:id=USER][:conf=FILE].
    source: Location,
    /// The new volume: on a mount, or its path inside the cluster.
    pub path: String,
    /// Read the backing files, data files and extents that the image names, if they lie below this directory.
    #[arg(long, value_name = "DIR")]
    follow: Option<PathBuf>,
    /// Also create the directories above the volume.
    #[arg(long)]
    parents: bool,
    #[command(flatten)]
    how: How,
}

#[derive(Args)]
pub struct Export {
    #[command(flatten)]
    pub paths: Paths,
    /// The volume, PATH@SNAPSHOT, or DIRECTORY@SNAPSHOT/FILE: on a mount, or its path inside the cluster.
    pub path: String,
    /// A file, a block device, nbd://HOST[:PORT]/EXPORT, nbd+unix:///EXPORT?socket=PATH, or
    /// rbd:POOL/IMAGE[:id=USER][:conf=FILE].
    target: Location,
    /// Overwrite a target that exists, as a device or an NBD export always does.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: How,
}

#[derive(Args)]
struct How {
    /// The format of the file, which is never guessed. All but raw need qemu-nbd, and so does Ceph. [default: raw]
    #[arg(short = 'f', long, value_parser = PossibleValuesParser::new(Format::NAMES).try_map(|name| name.parse::<Format>()))]
    format: Option<Format>,
    /// Read at most this much data in a second, such as 200MB/s.
    #[arg(long, value_name = "SIZE", value_parser = parse_limit, allow_hyphen_values = true)]
    limit: Option<u64>,
    /// Do not read both sides again in the end. What an interrupted run has copied is compared all the same.
    #[arg(long)]
    no_compare: bool,
    /// Copy nothing, and exit with 1 unless both sides are equal.
    #[arg(long, conflicts_with_all = ["no_compare", "discard"])]
    compare_only: bool,
    /// Copy nothing, and remove what an interrupted run of this command has left.
    #[arg(long)]
    discard: bool,
}

impl How {
    fn options(&self) -> Options {
        Options { limit: self.limit, compares: !self.no_compare }
    }
}

/// With the host's keys, since a disk outside the cluster is plaintext.
fn connect(context: &Context, purpose: &str) -> Outcome<Site> {
    Ok(Site::connect_with(&context.access()?, purpose, disk::TIMEOUT, Some(context.keyring()?))?)
}

pub fn import(context: &Context, arguments: &Import) -> Outcome {
    let Import { source: location, follow, how, .. } = arguments;
    let path = &arguments.path;
    admin::operations::split(path)?;
    let path = &plain_path(path)?;
    if !how.compare_only {
        explain_at_termination(
            "what is copied stays in .import-… beside the volume: the same command goes on, and with --discard removes it",
        );
    }
    let site = connect(context, "volume import")?;
    if how.discard {
        let discarded = disk::import::discard(&site, path)?;
        return tell_discarded(context, json!({ "path": path }), &format!("import to {path}"), discarded);
    }
    let source = Source::open(location, how.format, follow.as_deref())?;
    let name = location.to_string();
    let facts = json!({ "path": path, "source": name });
    if how.compare_only {
        return tell_equal(
            context,
            facts,
            [&name, path],
            disk::import::compare(&site, source, path, how.limit),
        );
    }
    if arguments.parents {
        admin::operations::create_parents(&mut context.link()?, path)?;
    }
    let report = disk::import::import(&site, source, path, how.options())?;
    if report.size_bytes % VOLUME_SECTOR_BYTES != 0 {
        warn(&format!(
            "{path} ends within a sector: a guest needs a multiple of {VOLUME_SECTOR_BYTES} bytes"
        ));
    }
    tell(context, facts, [&name, path], &report, how)
}

pub fn export(context: &Context, arguments: &Export) -> Outcome {
    let Export { target: location, how, .. } = arguments;
    let path = &plain_path(&arguments.path)?;
    let name = location.to_string();
    if how.discard {
        let discarded = disk::export::discard(location)?;
        return tell_discarded(context, json!({ "target": name }), &format!("export to {name}"), discarded);
    }
    if !how.compare_only {
        explain_at_termination(&match disk::export::partial_of(location)? {
            Some(partial) => format!(
                "what is copied stays in {}: the same command goes on, and with --discard removes it",
                partial.display()
            ),
            None => format!("{name} is incomplete: the same command with --force goes on"),
        });
    }
    let site = connect(context, "volume export")?;
    let target = Target { location, format: how.format, overwrites: arguments.force };
    let facts = json!({ "path": path, "target": name });
    if how.compare_only {
        return tell_equal(
            context,
            facts,
            [path, &name],
            disk::export::compare(&site, path, &target, how.limit),
        );
    }
    let report = disk::export::export(&site, path, &target, how.options())?;
    tell(context, facts, [path, &name], &report, how)
}

fn tell_discarded(context: &Context, mut facts: serde_json::Value, work: &str, discarded: bool) -> Outcome {
    facts["discarded"] = discarded.into();
    match discarded {
        true => context.tell(facts, &format!("The unfinished {work} was removed.")),
        false => context.tell(facts, &format!("There is no unfinished {work}.")),
    }
}

fn tell_equal(
    context: &Context,
    mut facts: serde_json::Value,
    [from, to]: [&str; 2],
    compared: Result<u64, DiskError>,
) -> Outcome {
    facts["size_bytes"] = match compared {
        Err(why @ DiskError::Differ { .. }) => return Err(format!("{from} and {to}: {why}")),
        size_bytes => size_bytes?.into(),
    };
    facts["compared"] = true.into();
    context.tell(facts, &format!("{to} is equal to {from}."))
}

fn tell(
    context: &Context,
    mut facts: serde_json::Value,
    [from, to]: [&str; 2],
    report: &Report,
    how: &How,
) -> Outcome {
    let Report { size_bytes, written_bytes, resumed_at_bytes, changed_bytes } = *report;
    facts["size_bytes"] = size_bytes.into();
    facts["written_bytes"] = written_bytes.into();
    facts["resumed_at_bytes"] = resumed_at_bytes.into();
    facts["changed_bytes"] = changed_bytes.into();
    facts["compared"] = (!how.no_compare).into();
    if resumed_at_bytes > 0 {
        context.say(&format!("An interrupted run had copied the first {}.", human(resumed_at_bytes)));
    }
    if changed_bytes > 0 {
        context.say(&format!("{from} has changed since then: {} were copied again.", human(changed_bytes)));
    }
    let verdict = if how.no_compare { "not compared" } else { "compared and equal" };
    let size = size_text(size_bytes);
    context.tell(facts, &format!("{to} holds {from}: {size}, {} written, {verdict}.", human(written_bytes)))
}
