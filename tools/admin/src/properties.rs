//! Reads and sets the properties of files ([`wire::property`]).

use crate::Result;
use crate::mds_link::MdsLink;
use wire::FileId;
use wire::ask;
use wire::attribute::Attribute;
use wire::mds_api::{FileAttr, FileKind};
use wire::property::{self, Known, Property};

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidChange {
    #[error("only a directory can have {name}")]
    NotDirectory { name: &'static str },
    #[error("{name} is not passed on to what lies below, so it takes no -R")]
    NotInherited { name: &'static str },
    /// `reason` comes from the property's parser.
    #[error("{reason}")]
    Value { name: &'static str, reason: String },
}

impl From<InvalidChange> for String {
    fn from(error: InvalidChange) -> String {
        error.to_string()
    }
}

/// A checked assignment.
pub struct Change {
    known: &'static Known,
    /// As it is stored; `None` removes the property.
    value: Option<String>,
}

impl Change {
    /// `None` if the name is not that of a property.
    pub fn parse(
        name: &str,
        typed: &str,
        of: &FileAttr,
        recursive: bool,
    ) -> Result<Option<Change>, InvalidChange> {
        let Some(known) = property::known(&Attribute::canonical(name, "").0) else { return Ok(None) };
        if known.directories_only && of.kind != FileKind::Directory {
            return Err(InvalidChange::NotDirectory { name: known.name });
        }
        let value =
            known.stored(typed).map_err(|reason| InvalidChange::Value { name: known.name, reason })?;
        if recursive && !known.is_inherited && value.is_some() {
            return Err(InvalidChange::NotInherited { name: known.name });
        }
        Ok(Some(Change { known, value }))
    }

    pub fn property(&self) -> &'static Known {
        self.known
    }

    pub fn value(&self) -> Option<&str> {
        self.value.as_deref()
    }

    /// The key and the value as `get-attr --json` has them; null if the property is removed.
    pub fn json(&self) -> (&'static str, serde_json::Value) {
        (self.known.name, self.value.as_deref().map(json).into())
    }

    /// The value, if the change is that of the encoding.
    pub fn encoding(&self) -> Option<&str> {
        self.value.as_deref().filter(|_| self.known.name == property::ENCODING)
    }

    pub fn make(self, link: &mut MdsLink, file: FileId, recursive: bool) -> Result<()> {
        link.ask(ask::SetProperty { file, name: self.known.name.into(), value: self.value, recursive })
    }
}

/// The properties that hold for a file.
pub fn of(link: &mut MdsLink, file: FileId) -> Result<Vec<Property>> {
    link.ask(ask::GetProperties { file })
}

/// That of `stat` with its `per-domain`, if this node may read that.
pub fn root_policy(link: &mut MdsLink, stat: &wire::mds_api::ClusterStat) -> wire::attribute::Policy {
    wire::attribute::Policy::of(stat.default_policy, &of(link, wire::ROOT).unwrap_or_default())
}

/// Counts, bytes and seconds are numbers.
pub fn json(stored: &str) -> serde_json::Value {
    stored.parse::<u64>().map_or_else(|_| stored.into(), Into::into)
}
