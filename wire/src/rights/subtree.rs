//! A directory that stands in for the root. The master uses this for confined nodes, and a client for a mount of a
//! subdirectory: requests that name [`ROOT`] go to the directory, and replies call the directory [`ROOT`].

use super::rules::Permission;
use crate::mds_api::{MdsReply, MdsRequest};
use crate::{FileId, ROOT};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subtree(FileId);

impl Subtree {
    /// `None` for the whole cluster, where nothing needs to be translated.
    pub fn at(directory: FileId) -> Option<Subtree> {
        (directory != ROOT).then_some(Subtree(directory))
    }

    /// Makes a request mean the subtree. A second call changes nothing.
    pub fn translate_request(self, request: &mut MdsRequest) {
        let Permission { files, released, .. } = request.permission();
        for file in files.into_iter().chain(released).filter(|file| **file == ROOT) {
            *file = self.0;
        }
        match request {
            MdsRequest::Resolve { path } => {
                *request = MdsRequest::ResolveFrom { directory: self.0, path: std::mem::take(path) };
            }
            MdsRequest::Lookup { parent, name } if *parent == self.0 && name == ".." => {
                *request = MdsRequest::GetAttr { file: self.0 };
            }
            _ => {}
        }
    }

    pub fn translate_reply(self, reply: &mut MdsReply) {
        match reply {
            MdsReply::Attr(attr) | MdsReply::Opened { attr, .. } => self.hide(&mut attr.file),
            MdsReply::Created { directory: Some(directory), .. }
            | MdsReply::Removed(directory)
            | MdsReply::Entered { directory, .. } => self.hide(&mut directory.attr.file),
            MdsReply::Renamed { from, to } => {
                to.iter_mut().chain([from]).for_each(|directory| self.hide(&mut directory.attr.file));
            }
            MdsReply::Delegated(delegated) => self.hide(&mut delegated.directory.file),
            MdsReply::SetBelow { directories, .. } => directories.iter_mut().for_each(|file| self.hide(file)),
            _ => {}
        }
    }

    /// The id by which the subtree knows a file.
    pub fn shown(self, file: FileId) -> FileId {
        if file == self.0 { ROOT } else { file }
    }

    fn hide(self, file: &mut FileId) {
        *file = self.shown(*file);
    }
}
