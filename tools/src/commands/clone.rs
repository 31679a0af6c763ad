//! `clone`: a new file with the data of another one, without copying. Paths are those inside the cluster.

use crate::mds_link::MdsLink;
use crate::{Context, Outcome, unexpected_answer};
use wire::mds_api::{FileKind, MdsReply, MdsRequest, SnapshotReply, SnapshotRequest};
use wire::{ClientId, FileId};

pub fn clone(context: &Context, from: &str, to: &str) -> Outcome {
    let (directory, name) = split(to)?;
    let mut link = context.link()?;
    let original = link.resolve(from)?;
    let file = original.file;
    let parent = link.resolve(directory)?.file;
    if original.kind == FileKind::Directory && is_in_snapshot(&mut link, file) {
        super::snapshot::with_cluster(context, directory, |cluster| Ok(clone_tree(cluster, from, to)))?
            .map_err(|why| format!("{to} from {from}: {why}"))?;
        let made = serde_json::json!({ "path": to, "size": original.size_bytes });
        return context.tell(made, &format!("{to} is a clone of {from}."));
    }
    let request = MdsRequest::Clone { client: ClientId(0), file, parent, name: name.into() };
    let MdsReply::Attr(attr) = link.ask(&request).map_err(|why| format!("{to} from {from}: {why}"))? else {
        return unexpected_answer();
    };
    let made = serde_json::json!({ "path": to, "size": attr.size_bytes });
    context.tell(made, &format!("{to} is a clone of {from}."))
}

fn is_in_snapshot(link: &mut MdsLink, file: FileId) -> bool {
    let request = MdsRequest::Snapshot(Box::new(SnapshotRequest::Origins { files: vec![file] }));
    let Ok(MdsReply::Snapshot(reply)) = link.ask(&request) else { return false };
    matches!(*reply, SnapshotReply::Origins(origins) if origins.iter().any(Option::is_some))
}

/// The new directory is empty, and then whole.
fn clone_tree(cluster: &client::Cluster, from: &str, to: &str) -> client::Result<()> {
    cluster.mkdir(to, 0o700)?;
    cluster.restore(to, from).inspect_err(|_| drop(cluster.rmdir(to)))
}

/// Directory and name of a path.
fn split(path: &str) -> Outcome<(&str, &str)> {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    match name {
        "" | "." | ".." => Err(format!("'{path}' is not a file name: specify the full path of the clone")),
        _ => Ok((if directory.is_empty() { "/" } else { directory }, name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_directories_and_names() {
        assert_eq!(split("/vm/a.raw"), Ok(("/vm", "a.raw")));
        assert_eq!(split("a"), Ok(("/", "a")));
        assert_eq!(split("/a"), Ok(("/", "a")));
        assert!(split("/vm/").is_err() && split("..").is_err());
    }
}
