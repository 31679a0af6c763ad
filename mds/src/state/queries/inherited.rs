//! Finds an inherited property for thousands of files. Usually a few directories have it, and a look at their list is ten times
//! cheaper than one into the table of all properties.

use crate::state::namespace::Namespace;
use wire::FileId;

const FEW_OWNERS: usize = 64;

pub(super) struct Inherited<'a> {
    namespace: &'a Namespace,
    name: &'a str,
    /// The files that have a value of their own, in order. `None` if they are many.
    few: Option<Vec<(FileId, &'a str)>>,
}

impl<'a> Inherited<'a> {
    pub fn of(namespace: &'a Namespace, name: &'a str) -> Inherited<'a> {
        let are_few = namespace.properties().files_from(name, FileId(0)).nth(FEW_OWNERS).is_none();
        Inherited { namespace, name, few: are_few.then(|| namespace.properties().files_with(name).collect()) }
    }

    /// All different values. `None` if they are not known.
    pub fn values(&self) -> Option<Vec<&'a str>> {
        let mut values = Vec::from_iter(self.few.as_ref()?.iter().map(|(_, value)| *value));
        values.sort_unstable();
        values.dedup();
        Some(values)
    }

    /// The value of the first of these files that has one.
    pub fn nearest(&self, mut files: impl Iterator<Item = FileId>) -> Option<&'a str> {
        files.find_map(|file| match &self.few {
            Some(few) => few.binary_search_by_key(&file, |(owner, _)| *owner).ok().map(|at| few[at].1),
            None => self.namespace.properties().own(file, self.name),
        })
    }
}
