//! `revoke`: takes the leases of files away from clients.

use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use std::time::Duration;
use wire::FileId;
use wire::ask;
use wire::mds_api::FileKind;

/// How often `revoke` looks whether the holders have stopped.
const CHECK_EVERY: Duration = Duration::from_millis(100);

pub fn revoke(context: &Context, path: &str, recursive: bool, consent: crate::Consent) -> Outcome {
    let mut link = context.link()?;
    let attr = link.resolve(path)?;
    let files = match attr.kind {
        FileKind::File => vec![attr.file],
        FileKind::Directory if recursive => files_below(&mut link, attr.file)?,
        FileKind::Directory => {
            return Err(format!(
                "{path} is a directory: -R --force revokes the leases of all files below it"
            ));
        }
        _ => return Err(format!("{path} is not a regular file: only regular files have leases")),
    };
    // -R needs --force, which confirms it.
    if !recursive {
        consent.ask(&format!("Revoke the leases of {path}? Programs that have it open get I/O errors."))?;
    }
    // Revoke all first: their timeouts then run at the same time.
    let mut waiting = Vec::new();
    for file in files {
        waiting.push((file, link.ask(ask::Revoke { file })?));
    }
    for (file, mut leases) in waiting {
        // Ask only about these leases: somebody else may have opened the file meanwhile.
        while !leases.is_empty() {
            std::thread::sleep(CHECK_EVERY);
            leases = link.ask(ask::RevokeStat { file, leases })?;
        }
    }
    let sentence = format!("The leases of {path} are revoked, and their holders have stopped.");
    context.tell(serde_json::json!({ "path": path, "revoked": true }), &sentence)
}

/// All regular files below a directory.
fn files_below(link: &mut MdsLink, top: FileId) -> Outcome<Vec<FileId>> {
    let (mut files, mut directories) = (Vec::new(), vec![(top, String::new())]);
    while let Some((directory, after)) = directories.pop() {
        let (entries, more) = link.ask(ask::ReadDir { directory, after, limit: 1000 })?;
        if let Some(last) = entries.last().filter(|_| more) {
            directories.push((directory, last.name.clone()));
        }
        for entry in entries {
            match entry.attr.kind {
                FileKind::Directory => directories.push((entry.attr.file, String::new())),
                FileKind::File => files.push(entry.attr.file),
                _ => {}
            }
        }
    }
    Ok(files)
}
