//! What a `set-attr` would lose, as questions for a terminal, or as a warning without one.

use super::super::properties;
use crate::Outcome;
use admin::mds_link::MdsLink;
use wire::FileId;
use wire::ask;
use wire::attribute::{Attribute, Policy};
use wire::coding::Encoding;
use wire::mds_api::{FileAttr, FileKind};
use wire::property::{ENCODING, Property};
use wire::schedule::{self, SNAPSHOT_SCHEDULE};

/// `-R` looks at so many entries, each of which takes a request. About a larger tree it asks in any case.
const MAX_EXAMINED: usize = 1000;

/// The assignments that can lose something.
pub struct Assigned<'a> {
    pub placement: Vec<Attribute>,
    /// `Some(None)` removes the encoding.
    pub encoding: Option<Option<Encoding>>,
    pub schedule: Option<&'a str>,
}

impl Assigned<'_> {
    pub fn questions(
        &self,
        link: &mut MdsLink,
        path: &str,
        attr: &FileAttr,
        is_recursive: bool,
    ) -> Outcome<Vec<String>> {
        let is_recursive = is_recursive && attr.kind == FileKind::Directory;
        let present = properties::of(link, attr.file)?;
        let loss = match self.lowers(attr, &present, Redundancy::lowered_by) {
            None if is_recursive && self.is_about_redundancy() => {
                match self.lowers_below(link, path, attr.file, Redundancy::lowered_by)? {
                    Below::Loss { path, loss } => Some(format!("{path}: {loss}")),
                    Below::TooMany => Some("if any of its many files has more".into()),
                    Below::Nothing => None,
                }
            }
            loss => loss,
        };
        let below = if is_recursive { " and everything below it" } else { "" };
        let redundancy = loss.map(|loss| format!("Lower the redundancy of {path}{below} ({loss})?"));
        let schedules = value_of(&present, SNAPSHOT_SCHEDULE)
            .zip(self.schedule)
            .filter(|(old, new)| keeps_fewer(old, new));
        let snapshots = schedules.map(|(old, new)| {
            format!("Keep fewer snapshots of {path} ({old} -> {new})? The older ones are deleted.")
        });
        Ok(redundancy.into_iter().chain(snapshots).collect())
    }

    /// The change, if it takes the replicas or their minimum down to one.
    pub fn lowers_to_one(
        &self,
        link: &mut MdsLink,
        path: &str,
        attr: &FileAttr,
        is_recursive: bool,
    ) -> Outcome<Option<String>> {
        let own = self.lowers(attr, &properties::of(link, attr.file)?, Redundancy::lowered_to_one_by);
        if own.is_some() || !is_recursive || attr.kind != FileKind::Directory {
            return Ok(own);
        }
        Ok(match self.lowers_below(link, path, attr.file, Redundancy::lowered_to_one_by)? {
            Below::Loss { loss, .. } => Some(loss),
            // A script that sets what a large tree has already must not raise a warning.
            Below::TooMany | Below::Nothing => None,
        })
    }

    fn is_about_redundancy(&self) -> bool {
        let counts =
            |attribute: &Attribute| !matches!(attribute, Attribute::Tier(_) | Attribute::ChunkBytes(_));
        self.encoding.is_some() || self.placement.iter().any(counts)
    }

    fn lowers(&self, attr: &FileAttr, present: &[Property], judge: Judge) -> Option<String> {
        let encoding = value_of(present, ENCODING).and_then(|text| Encoding::parse(text).ok());
        let old = Redundancy { policy: Policy::of(attr.replicas, present), encoding };
        let mut new = Redundancy { policy: old.policy, encoding: self.encoding.unwrap_or(encoding) };
        self.placement.iter().for_each(|attribute| new.policy.set(*attribute));
        judge(&old, &new)
    }

    /// The first loss in a tree, whose files may have more than their directory has.
    fn lowers_below(&self, link: &mut MdsLink, path: &str, top: FileId, judge: Judge) -> Outcome<Below> {
        let mut directories = vec![(top, path.trim_end_matches('/').to_string())];
        let mut examined = 0;
        while let Some((directory, path)) = directories.pop() {
            let request = ask::ReadDir { directory, after: String::new(), limit: MAX_EXAMINED as u32 };
            let (entries, more) = link.ask(request)?;
            examined += entries.len();
            if more || examined > MAX_EXAMINED {
                return Ok(Below::TooMany);
            }
            for entry in
                entries.iter().filter(|entry| matches!(entry.attr.kind, FileKind::File | FileKind::Directory))
            {
                let path = format!("{path}/{}", entry.name);
                // A file that was deleted meanwhile loses nothing.
                let Ok(present) = properties::of(link, entry.attr.file) else { continue };
                if let Some(loss) = self.lowers(&entry.attr, &present, judge) {
                    return Ok(Below::Loss { path, loss });
                }
                directories
                    .extend((entry.attr.kind == FileKind::Directory).then_some((entry.attr.file, path)));
            }
        }
        Ok(Below::Nothing)
    }
}

enum Below {
    Nothing,
    Loss { path: String, loss: String },
    TooMany,
}

/// Describes the loss from the first redundancy to the second, if it counts.
type Judge = fn(&Redundancy, &Redundancy) -> Option<String>;

/// Has `health` show a change of replicas until it is undone or confirmed. `None` ends that.
pub fn note_unconfirmed(
    link: &mut MdsLink,
    file: FileId,
    change: Option<String>,
    recursive: bool,
) -> Outcome {
    let name = health::UNCONFIRMED_REPLICAS.into();
    match link.ask(ask::SetProperty { file, name, value: change, recursive }) {
        // It is refused below level 10, and for a tenant.
        Err(error) if error.status().is_none() => Err(error.into()),
        _ => Ok(()),
    }
}

fn value_of<'a>(properties: &'a [Property], name: &str) -> Option<&'a str> {
    properties.iter().find(|property| property.name == name).map(|property| &*property.value)
}

/// The snapshots of a rule that is removed stay.
fn keeps_fewer(old: &str, new: &str) -> bool {
    let [old, new] = [old, new].map(|text| schedule::rules(text).unwrap_or_default());
    new.iter().any(|new| old.iter().any(|old| old.every_s == new.every_s && new.keep < old.keep))
}

struct Redundancy {
    policy: Policy,
    encoding: Option<Encoding>,
}

impl Redundancy {
    /// How many failure domains the data at rest can lose.
    fn domains_survived(&self) -> u8 {
        let spare = self.policy.normal.saturating_sub(1);
        let of_replicas = spare / self.policy.most_per_domain() as u8;
        self.encoding.map_or(of_replicas, |encoding| self.policy.domains_survived(encoding.parity))
    }

    fn lowered_to_one_by(&self, new: &Redundancy) -> Option<String> {
        let [from, to] = [self.policy, new.policy];
        let is_down_to_one = to.normal == 1 && from.normal > 1 || to.minimum == 1 && from.minimum > 1;
        self.lowered_by(new).filter(|_| is_down_to_one)
    }

    /// In what way the new one is lower, for people.
    fn lowered_by(&self, new: &Redundancy) -> Option<String> {
        let [from, to] = [self.policy, new.policy];
        if to.normal < from.normal || to.minimum < from.minimum {
            Some(format!("replicas {}:{} -> {}:{}", from.normal, from.minimum, to.normal, to.minimum))
        } else if to.domain < from.domain && from.normal > 1 {
            Some(format!("failure-domain {} -> {}", from.domain, to.domain))
        } else {
            let [from, to] = [self, new].map(Redundancy::domains_survived);
            (to < from).then(|| format!("it survives {} in place of {from}", shards::plural(to, "failure")))
        }
    }
}
