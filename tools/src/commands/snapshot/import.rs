//! `snapshot receive`: a stream becomes a snapshot of a path, and the path's contents.

use super::export::TIMEOUT;
use crate::commands::host_paths::TO_FILE;
use crate::{Context, Outcome, Paths, tables};
use admin::operations::split;
use clap::Args;
use std::io::{BufReader, IsTerminal};
use std::os::fd::AsFd;
use std::path::PathBuf;
use transfer::site::{Site, about, if_found, plain_path};
use transfer::stream::Header;
use transfer::{progress_bar, to_cluster, to_file};

#[derive(Args)]
pub struct Receive {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster. A full stream creates it.
    #[arg(required_unless_present = "to_file")]
    pub path: Option<String>,
    /// Write a plain sparse file, without any cluster. FILE.snapshot records which snapshot it holds.
    #[arg(long, value_name = "FILE", conflicts_with = "path")]
    pub to_file: Option<PathBuf>,
    /// Replace contents that are in no snapshot. With --to-file: let a full stream replace FILE.
    #[arg(long)]
    force: bool,
}

pub fn receive(context: &Context, arguments: &Receive) -> Outcome {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Err(
            "the stream comes from standard input: redirect a file, or pipe 'snapshot send' into it".into()
        );
    }
    let input = stdin.as_fd().try_clone_to_owned().map_err(|error| format!("reading the stream: {error}"))?;
    let input = BufReader::new(std::fs::File::from(input));
    let (place, header) = match (&arguments.to_file, &arguments.path) {
        (Some(file), _) => {
            (file.display().to_string(), to_file::receive(file, input, arguments.force, &progress_bar(0))?)
        }
        (None, path) => {
            let path = plain_path(path.as_deref().ok_or("specify a path, or --to-file")?)?;
            let site = Site::connect(&context.access()?, "snapshot receive", TIMEOUT)?;
            if let Ok((above, _)) = split(&path)
                && if_found(site.resolve(above)).map_err(about(above))?.is_none()
            {
                return Err(format!("{above}: no such file or directory in the cluster. {TO_FILE}"));
            }
            let header = to_cluster::receive(&site, &path, input, arguments.force)?;
            (path, header)
        }
    };
    let Header { snapshot, base, data_bytes, .. } = header;
    let sentence =
        format!("{place} holds snapshot '{}': {} received.", snapshot.name, tables::human(data_bytes));
    let (id, from) = (shards::text::hex(&snapshot.id), base.map(|base| base.name));
    let facts = serde_json::json!({ "path": place, "name": snapshot.name, "id": id, "from": from, "data_bytes": data_bytes });
    context.tell(facts, &sentence)
}
