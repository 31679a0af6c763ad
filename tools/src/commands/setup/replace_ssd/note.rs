//! `ETC/clusters/NAME/replace-ssd.json`: the SSDs whose replacement is unfinished, and their servers as they were.
//!
//! A server that has moved no longer names the old SSD, and one that is created anew has no control file for a moment. The
//! note only supplies these facts: what is left to do follows from the host and the cluster.

use crate::Outcome;
use crate::commands::setup::Setup;
use engine::control::CsControl;
use serde::{Deserialize, Serialize};
use shards::text::{at, none_if_missing};
use std::path::PathBuf;

#[derive(Clone, Serialize, Deserialize)]
pub struct User {
    pub dir: PathBuf,
    pub control: CsControl,
    /// With it, a repeated command gets the same number for a successor.
    pub nonce: [u8; 16],
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Note {
    /// The directory of the old SSD.
    pub ssd: PathBuf,
    pub users: Vec<User>,
}

impl Note {
    pub fn load_all(setup: &Setup) -> Outcome<Vec<Note>> {
        let path = path(setup)?;
        let Some(text) = shards::text::read_if_there(&path)? else { return Ok(Vec::new()) };
        serde_json::from_str(&text).map_err(|error| at(&path)(std::io::Error::from(error)))
    }

    pub fn of_server(setup: &Setup, cs: wire::CsId) -> Outcome<Option<Note>> {
        Ok(Note::load_all(setup)?
            .into_iter()
            .find(|note| note.users.iter().any(|user| user.control.id == cs)))
    }

    pub fn store(&self, setup: &Setup) -> Outcome {
        self.replace_by(setup, Some(self.clone()))
    }

    pub fn delete(&self, setup: &Setup) -> Outcome {
        self.replace_by(setup, None)
    }

    fn replace_by(&self, setup: &Setup, new: Option<Note>) -> Outcome {
        if setup.steps.is_dry_run() {
            return Ok(());
        }
        let path = path(setup)?;
        let all: Vec<Note> =
            Note::load_all(setup)?.into_iter().filter(|other| other.ssd != self.ssd).chain(new).collect();
        if all.is_empty() {
            return none_if_missing(std::fs::remove_file(&path)).map(drop).map_err(at(&path));
        }
        let text = serde_json::to_vec(&all).map_err(std::io::Error::from);
        text.and_then(|text| shards::ring::replace_file(&path, &text)).map_err(at(&path))
    }
}

fn path(setup: &Setup) -> Outcome<PathBuf> {
    Ok(setup.context.cluster_dir()?.join("replace-ssd.json"))
}
