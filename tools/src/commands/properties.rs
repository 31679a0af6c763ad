//! The part of `set-attr` and `get-attr` that deals with properties ([`wire::property`]).

use crate::mds_link::MdsLink;
use crate::{Context, Outcome, unexpected_answer};
use wire::attribute::Attribute;
use wire::mds_api::{FileAttr, FileKind, MdsReply, MdsRequest};
use wire::property::{self, KNOWN, Known, NONE, Property, PropertyRequest};
use wire::{Feature, FileId};

/// A checked assignment.
pub struct Change {
    known: &'static Known,
    /// As it is stored; `None` removes the property.
    value: Option<String>,
    /// Warnings of retentions that may be far shorter than was meant.
    pub warnings: Vec<String>,
}

impl Change {
    /// `None` if the name is not that of a property.
    pub fn parse(name: &str, typed: &str, of: &FileAttr, recursive: bool) -> Outcome<Option<Change>> {
        let Some(known) = property::known(&Attribute::canonical(name, "").0) else { return Ok(None) };
        if known.directories_only && of.kind != FileKind::Directory {
            return Err(format!("only a directory can have {}", known.name));
        }
        let value = known.stored(typed)?;
        if recursive && !known.is_inherited && value.is_some() {
            return Err(format!("{} is not passed on to what lies below, so it takes no -R", known.name));
        }
        Ok(Some(Change { known, value, warnings: crate::retention::of_property(known.name, typed) }))
    }

    /// The key and the value as `get-attr --json` has them; null if the property is removed.
    pub fn json(&self) -> (&'static str, serde_json::Value) {
        (self.known.name, self.value.as_deref().map(json).into())
    }

    /// The value, if the change is that of the encoding.
    pub fn encoding(&self) -> Option<&str> {
        self.value.as_deref().filter(|_| self.known.name == property::ENCODING)
    }

    pub fn make(self, link: &mut MdsLink, file: FileId, recursive: bool) -> Outcome {
        self.check_level(link)?;
        let set = PropertyRequest::Set { file, name: self.known.name.into(), value: self.value, recursive };
        link.ask(&MdsRequest::Properties(Box::new(set))).map(drop)
    }

    fn check_level(&self, link: &MdsLink) -> Outcome {
        match link.has_answered_below(self.known.level()) {
            true => Err(wire::level::needs_level(self.known.name, self.known.level(), link.stamp().level)),
            false => Ok(()),
        }
    }
}

/// Completes the complaint about an unknown attribute.
pub fn name_them_too(why: String) -> String {
    let names: Vec<&str> =
        KNOWN.iter().map(|known| known.name).chain([wire::encryption::ENCRYPTION_KEY]).collect();
    if why.contains(": attributes are ") { format!("{why}; also {}", names.join(", ")) } else { why }
}

/// The lines of a dry run.
pub fn show_changes(
    context: &Context,
    link: &mut MdsLink,
    path: &str,
    file: FileId,
    changes: &[Change],
) -> Outcome {
    for change in changes {
        change.check_level(link)?;
        let Change { known: Known { name, show, .. }, value, .. } = change;
        let now = of(link, file)?.into_iter().find(|property| property.name == *name);
        let now = now.map_or(format!("{name}={NONE}"), |property| line(&property));
        let then = format!("{name}={}", value.as_deref().map_or(NONE.into(), show));
        context.say(&format!(
            "{path}: {now}{}",
            if now == then { String::new() } else { format!(" -> {then}") }
        ));
    }
    Ok(())
}

/// The properties that hold for a file.
pub fn of(link: &mut MdsLink, file: FileId) -> Outcome<Vec<Property>> {
    if link.has_answered_below(Feature::Properties.level()) {
        return Ok(Vec::new());
    }
    match link.ask(&MdsRequest::Properties(Box::new(PropertyRequest::Get { file })))? {
        MdsReply::Properties(properties) => Ok(properties),
        _ => unexpected_answer(),
    }
}

pub fn line(Property { name, value, inherited }: &Property) -> String {
    let shown = property::known(name).map_or_else(|| value.clone(), |known| (known.show)(value));
    format!("{name}={shown}{}", if *inherited { " (inherited)" } else { "" })
}

/// Counts, bytes and seconds are numbers.
pub fn json(stored: &str) -> serde_json::Value {
    stored.parse::<u64>().map_or_else(|_| stored.into(), Into::into)
}
