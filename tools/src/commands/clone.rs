//! `clone`: a new file with the data of another one, without copying. Paths are those inside the cluster.

use super::volume::with_advice_on_parents;
use crate::{Context, Outcome};
use admin::operations::{clones, create_parents, snapshots, split, volumes};
use wire::mds_api::FileKind;

pub fn clone(context: &Context, from: &str, to: &str, key: Option<&str>, parents: bool) -> Outcome {
    let (directory, _) = split(to).map_err(|why| format!("{why} of the clone"))?;
    let mut link = context.link()?;
    // First, so that a mistyped original leaves no directories.
    let original = link.resolve(from)?;
    if parents {
        create_parents(&mut link, to)?;
    }
    link.resolve(directory).map_err(with_advice_on_parents)?;
    if let Some(key) = key {
        return copy_with_key(context, from, to, key);
    }
    if original.kind == FileKind::Directory
        && matches!(snapshots::origin(&mut link, original.file), Ok(Some(_)))
    {
        super::snapshot::with_cluster(context, directory, |cluster| Ok(clone_tree(cluster, from, to)))?
            .map_err(|why| format!("{to} from {from}: {why}"))?;
        let made = serde_json::json!({ "path": to, "size": original.size_bytes });
        return context.tell(made, &format!("{to} is a clone of {from}."));
    }
    let create = || clones::create(&mut link, original.file, to);
    let attr = client::absent_writer::retry(create, admin::Error::status, super::snapshot::tell_of_wait)
        .map_err(|why| format!("{to} from {from}: {why}"))?;
    volumes::protect(&mut link, attr.file, to, attr.size_bytes)?;
    let made = serde_json::json!({ "path": to, "size": attr.size_bytes });
    context.tell(made, &format!("{to} is a clone of {from}."))
}

fn copy_with_key(context: &Context, from: &str, to: &str, key: &str) -> Outcome {
    let size = transfer::reencrypt::copy_with_key(&context.access()?, from, to, key)?;
    let made = serde_json::json!({ "path": to, "size": size, "key": key });
    context.tell(made, &format!("{to} is a copy of {from}, encrypted with the key '{key}'."))
}

/// The new directory is empty, and then whole.
fn clone_tree(cluster: &client::Cluster, from: &str, to: &str) -> client::Result<()> {
    cluster.mkdir(to, 0o700)?;
    cluster.restore(to, from).inspect_err(|_| drop(cluster.rmdir(to)))
}
