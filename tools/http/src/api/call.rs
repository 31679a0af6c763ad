//! The connection of one request, and the checks that its handlers share.

use super::input::InputError;
use super::problem::Problem;
use super::requests::{MAX_PROPERTY_BYTES, key_of};
use admin::mds_link::MdsLink;
use admin::operations::{listing, resolve, resolve_file};
use admin::properties::Change;
use wire::mds_api::{FileAttr, FileKind};
use wire::property::NONE;
use wire::rights::Rights;
use wire::token::TokenId;
use wire::{FileId, ROOT};

/// `link` has the `rights` of the `token`.
pub struct Call {
    pub link: MdsLink,
    pub rights: Rights,
    pub token: TokenId,
}

impl Call {
    /// Refuses what would copy or change a file that also has a name outside the token's subtree.
    pub fn check_links(&mut self, path: &str, file: FileId) -> Result<(), Problem> {
        if self.rights.root == ROOT {
            return Ok(());
        }
        match listing::linked_outside(&mut self.link, file)? {
            None => Ok(()),
            Some(below) => Err(Problem::LinkedOutside { path: path.into(), below }),
        }
    }

    /// A regular file that the token may copy or change.
    pub fn own_file(&mut self, path: &str) -> Result<FileAttr, Problem> {
        let attr = resolve_file(&mut self.link, path)?;
        self.check_links(path, attr.file).map(|()| attr)
    }

    /// What can have snapshots and limits.
    pub fn file_or_directory(&mut self, path: &str) -> Result<FileAttr, Problem> {
        match resolve(&mut self.link, path)? {
            attr if matches!(attr.kind, FileKind::File | FileKind::Directory) => Ok(attr),
            _ => Err(Problem::NotFileOrDirectory { path: path.into() }),
        }
    }

    pub fn directory(&mut self, path: &str) -> Result<FileAttr, Problem> {
        match resolve(&mut self.link, path)? {
            attr if attr.kind == FileKind::Directory => Ok(attr),
            _ => Err(Problem::NotDirectory { path: path.into() }),
        }
    }

    /// Checks all values before it sets the first. `None` removes a property.
    pub fn set_properties(
        &mut self,
        of: &FileAttr,
        values: &[(&'static str, Option<u64>)],
    ) -> Result<(), Problem> {
        let mut changes = Vec::new();
        for (name, value) in values {
            let invalid = |why: String| InputError::Value { key: key_of(name).into(), why };
            if value.is_some_and(|value| value > MAX_PROPERTY_BYTES) {
                return Err(invalid(format!("at most {MAX_PROPERTY_BYTES}")).into());
            }
            let typed = value.map_or(NONE.into(), |value| value.to_string());
            changes.extend(Change::parse(name, &typed, of, false).map_err(|why| invalid(why.into()))?);
        }
        for change in changes {
            change.make(&mut self.link, of.file, false)?;
        }
        Ok(())
    }
}
