//! `clone`: a new file with the data of another one, without copying. Paths are those inside the cluster.

use crate::{Context, Outcome, unexpected_answer};
use wire::ClientId;
use wire::mds_api::{MdsReply, MdsRequest};

pub fn clone(context: &Context, from: &str, to: &str) -> Outcome {
    let (directory, name) = split(to)?;
    let mut link = context.link()?;
    let file = link.resolve(from)?.file;
    let parent = link.resolve(directory)?.file;
    let request = MdsRequest::Clone { client: ClientId(0), file, parent, name: name.into() };
    let MdsReply::Attr(attr) = link.ask(&request).map_err(|why| format!("{to} from {from}: {why}"))? else {
        return unexpected_answer();
    };
    let made = serde_json::json!({ "path": to, "size": attr.size_bytes });
    context.tell(made, &format!("{to} is a clone of {from}."))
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
