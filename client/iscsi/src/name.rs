//! iSCSI names, in which letter case means nothing (RFC 7143, 4.2.7.1).

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

/// An initiator's name. It keeps its spelling, because stored reservations have it.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Name(String);

impl Name {
    fn folded(&self) -> impl Iterator<Item = u8> {
        self.0.bytes().map(|byte| byte.to_ascii_lowercase())
    }
}

impl<T: Into<String>> From<T> for Name {
    fn from(name: T) -> Name {
        Name(name.into())
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.0 == other.0 || self.0.eq_ignore_ascii_case(&other.0)
    }
}

impl Eq for Name {}

impl Ord for Name {
    fn cmp(&self, other: &Name) -> Ordering {
        self.folded().cmp(other.folded())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for part in self.0.as_bytes().chunks(64) {
            let mut folded = [0; 64];
            folded.iter_mut().zip(part).for_each(|(to, from)| *to = from.to_ascii_lowercase());
            state.write(&folded[..part.len()]);
        }
    }
}
