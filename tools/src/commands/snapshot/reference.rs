//! `PATH@SNAPSHOT` in the place of a path and a snapshot's name. A file's name may hold an `@`; a snapshot's can't.

use super::export::TIMEOUT;
use crate::{Context, Outcome};
use std::path::Path;
use transfer::site::{Site, about, if_found};
use wire::mds_api::check_snapshot_name;

/// [`split`] or [`split_within`].
type Split = fn(&str) -> Option<(String, String)>;

/// The path and the name in `PATH@SNAPSHOT`.
pub fn split(text: &str) -> Option<(String, String)> {
    let (path, name) = text.trim_end_matches('/').rsplit_once('@')?;
    // An empty path is more likely a script's unset variable than the root.
    (!path.is_empty() && !name.is_empty() && !name.contains('/')).then(|| (path.into(), name.into()))
}

/// Also takes `DIR@SNAPSHOT/FILE`, for commands that find a file in the snapshot of a directory.
pub fn split_within(text: &str) -> Option<(String, String)> {
    split(text).or_else(|| {
        let at = text.rfind('@')?;
        let (snapshot, below) = text.split_at(at + text[at..].find('/')?);
        split(snapshot).map(|(directory, name)| (directory + below, name))
    })
}

/// The name in `SNAPSHOT`, `@SNAPSHOT` or `PATH@SNAPSHOT`, where PATH must be `path`.
pub fn name_for(path: &str, typed: &str, split: Split) -> Outcome<String> {
    match split(typed) {
        None => Ok(typed.strip_prefix('@').unwrap_or(typed).into()),
        Some((of, name)) if Path::new(&of) == Path::new(path) => Ok(name),
        Some(_) => Err(format!("{typed} is not a snapshot of {path}")),
    }
}

/// Reads `PATH SNAPSHOT` or `PATH@SNAPSHOT`.
pub fn path_and_name(path: &str, name: Option<&str>, split: Split) -> Outcome<(String, String)> {
    match name {
        Some(name) => Ok((path.into(), name_for(path, name, split)?)),
        None => split(path)
            .ok_or_else(|| format!("{path}: a snapshot is missing: PATH SNAPSHOT, or PATH@SNAPSHOT")),
    }
}

/// Whether a file or directory has this very path.
pub fn is_entry(context: &Context, path: &str) -> Outcome<bool> {
    let site = Site::connect(&context.access()?, "snapshot", TIMEOUT)?;
    let exists = if_found(site.resolve(path)).map_err(about(path))?.is_some();
    Ok(exists && !site.cluster.is_in_snapshot(path).map_err(about(path))?)
}

/// Reads `PATH[@SNAPSHOT]`. A file that has the whole text as its path comes first, as in every lookup.
pub fn resolve(context: &Context, text: String) -> Outcome<(String, Option<String>)> {
    match split(&text) {
        Some((path, name)) if !is_entry(context, &text)? => {
            check_snapshot_name(&name)?;
            Ok((path, Some(name)))
        }
        _ => Ok((text, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_named_in_one_word_or_in_two() {
        for (path, name, meant) in [
            ("/vm@s", None, "/vm"),
            ("/vm@s/", None, "/vm"),
            ("/@s", None, "/"),
            ("/a@b@s", None, "/a@b"),
            ("/a@b", Some("s"), "/a@b"),
            ("/vm", Some("@s"), "/vm"),
            ("/vm/", Some("/vm@s"), "/vm/"),
        ] {
            assert_eq!(path_and_name(path, name, split), Ok((meant.into(), "s".into())), "{path}");
        }
        for bad in ["/vm", "/vm@", "@s", "/vm@s/disk"] {
            assert!(path_and_name(bad, None, split).is_err(), "{bad}");
        }
        assert!(name_for("/vm", "/other@s", split).is_err());
        assert_eq!(split_within("/vm@s/a/disk"), Some(("/vm/a/disk".into(), "s".into())));
    }
}
