//! Gives the files of a copy the quotas and I/O limits that they have at the source, so that these hold after a failover.
//!
//! Each round compares the live files of both sides, so the next one completes what an interrupted one has left.

use super::base::Pair;
use crate::Result;
use crate::site::{Site, about};
use crate::tree::{self, Tree, join};
use std::collections::HashMap;
use wire::FileId;
use wire::ask;
use wire::property::{KNOWN, QUOTA};

/// The values of a file's own properties, by their names.
type Values = HashMap<String, String>;

/// `sent`: the source's snapshot that the copy has published. Returns a sentence for each value that the copy refuses.
pub fn copy(pair: &Pair, sent: &Tree) -> Result<Vec<String>> {
    let [source, target] = &pair.sides;
    let names = tree::names(target.site, target.directory).map_err(about(target.path))?;
    let files: Vec<_> = names.iter().filter_map(|(path, attr)| Some((sent.get(path)?, attr.file))).collect();
    let wanted =
        own_values(source.site, files.iter().map(|(entry, _)| entry.origin)).map_err(about(source.path))?;
    let found = own_values(target.site, files.iter().map(|(_, file)| *file)).map_err(about(target.path))?;
    let mut problems = Vec::new();
    for ((entry, file), values) in files.into_iter().zip(wanted.into_iter().zip(found)) {
        // The origin of a doubtful file is not known.
        let ((Some(wanted), Some(found)), None) = (values, &entry.refusal) else { continue };
        for name in KNOWN.iter().filter(|known| known.restrains).map(|known| known.name) {
            // The quota of the copy's directory limits the rounds, so it is the second site's to set.
            if wanted.get(name) == found.get(name) || name == QUOTA && entry.path.is_empty() {
                continue;
            }
            let set = ask::SetProperty {
                file,
                name: name.into(),
                value: wanted.get(name).cloned(),
                recursive: false,
            };
            match target.site.ask(set) {
                Ok(()) => {}
                Err(why) if why.status().is_none() => return Err(about(target.path)(why)),
                Err(why) => {
                    problems.push(format!("{} has not got its {name}: {why}", join(target.path, &entry.path)))
                }
            }
        }
    }
    Ok(problems)
}

/// `None` for a file that was removed, or has left the directory that this node sees.
fn own_values(site: &Site, files: impl Iterator<Item = FileId>) -> client::Result<Vec<Option<Values>>> {
    let values = |all: Vec<wire::property::Property>| {
        all.into_iter()
            .filter(|property| !property.inherited)
            .map(|property| (property.name, property.value))
            .collect()
    };
    let replies = site.all(files.map(|file| ask::GetProperties { file }))?;
    Ok(replies.into_iter().map(|reply| reply.ok().map(values)).collect())
}
