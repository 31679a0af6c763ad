//! `DIR/attachments.json`: the disks that the daemon serves after each start (docs/formats.md).

use crate::Outcome;
use serde::{Deserialize, Serialize};
use shards::text::{at, read_if_there};
use std::fmt;
use std::path::{Path, PathBuf};
use wire::FileId;
use wire::mds_api::{MAX_ATTACHMENTS, VolumeFrontend};

const FORMAT: u32 = 1;

/// Where a guest reaches its disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Endpoint {
    VhostUser(PathBuf),
    Nbd(PathBuf),
    Ublk,
}

impl Endpoint {
    pub fn socket(&self) -> Option<&Path> {
        match self {
            Endpoint::VhostUser(socket) | Endpoint::Nbd(socket) => Some(socket),
            Endpoint::Ublk => None,
        }
    }

    pub fn frontend(&self) -> VolumeFrontend {
        match self {
            Endpoint::VhostUser(_) => VolumeFrontend::VhostUser,
            Endpoint::Nbd(_) => VolumeFrontend::Nbd,
            Endpoint::Ublk => VolumeFrontend::Ublk,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by {}", self.frontend())?;
        self.socket().map_or(Ok(()), |socket| write!(f, " at {}", socket.display()))
    }
}

/// What the administrator has asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    pub endpoint: Endpoint,
    pub read_only: bool,
    /// The user who gets the socket or the device.
    pub owner: Option<u32>,
    pub queues: Option<u16>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// A guest must never get another file that has taken its disk's name, so this counts and the path does not.
    pub file: u64,
    /// When it was attached.
    pub path: String,
    #[serde(flatten)]
    pub options: Options,
}

impl Attachment {
    pub fn file(&self) -> FileId {
        FileId(self.file)
    }
}

#[derive(Serialize, Deserialize)]
struct Contents {
    format: u32,
    cluster: String,
    attachments: Vec<Attachment>,
}

pub struct Store {
    path: PathBuf,
    cluster: String,
}

impl Store {
    pub fn new(dir: &Path, cluster: &str) -> Store {
        Store { path: dir.join("attachments.json"), cluster: cluster.into() }
    }

    pub fn load(&self) -> Outcome<Vec<Attachment>> {
        let Some(text) = read_if_there(&self.path)? else { return Ok(Vec::new()) };
        self.parse(&text).map_err(|why| format!("{}: {why}", self.path.display()))
    }

    pub fn parse(&self, text: &str) -> Outcome<Vec<Attachment>> {
        let damaged =
            |why: &dyn fmt::Display| format!("{why}: correct it, or remove it and attach the disks again");
        let value: serde_json::Value = serde_json::from_str(text).map_err(|why| damaged(&why))?;
        if let Some(format) = value["format"].as_u64().filter(|format| *format != u64::from(FORMAT)) {
            return Err(format!("it has format {format}, and this program reads format {FORMAT}"));
        }
        let Contents { cluster, attachments, .. } =
            serde_json::from_value(value).map_err(|why| damaged(&why))?;
        if cluster != self.cluster {
            return Err(format!("these are disks of cluster '{cluster}': specify another directory with -r"));
        }
        if attachments.len() > MAX_ATTACHMENTS {
            return Err(damaged(&format_args!("it has more than {MAX_ATTACHMENTS} attachments")));
        }
        // Two front ends in one client would share the lease.
        for (index, one) in attachments.iter().enumerate() {
            if attachments[..index].iter().any(|other| one.conflicts_with(other)) {
                return Err(damaged(&format_args!("the file or the socket of {} is there twice", one.path)));
            }
        }
        Ok(attachments)
    }

    /// Durable when it returns.
    pub fn save(&self, attachments: Vec<Attachment>) -> Outcome {
        let contents = Contents { format: FORMAT, cluster: self.cluster.clone(), attachments };
        let text = serde_json::to_string_pretty(&contents).map_err(|why| why.to_string())? + "\n";
        shards::ring::replace_file(&self.path, text.as_bytes()).map_err(at(&self.path))
    }
}

impl Attachment {
    /// Whether one daemon can't serve both. Only readers share a file.
    pub fn conflicts_with(&self, other: &Attachment) -> bool {
        let (own, others) = (&self.options, &other.options);
        let shares_socket =
            own.endpoint.socket().is_some() && own.endpoint.socket() == others.endpoint.socket();
        let may_share_file = own.read_only && others.read_only && own.endpoint != others.endpoint;
        shares_socket || self.file == other.file && !may_share_file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FORMAT_1: &str = r#"{"format":1,"cluster":"pcs1","attachments":[
        {"file":7,"path":"/a","endpoint":{"vhost-user":"/run/a"},"read_only":false,"owner":107,"queues":2},
        {"file":8,"path":"/b","endpoint":{"nbd":"/run/b"},"read_only":true,"owner":null,"queues":null},
        {"file":8,"path":"/b","endpoint":"ublk","read_only":true,"owner":null,"queues":null}]}"#;

    fn parse(text: &str) -> Outcome<Vec<Attachment>> {
        Store::new(Path::new("/"), "pcs1").parse(text)
    }

    #[test]
    fn format_1_is_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path(), "pcs1");
        assert_eq!(store.load(), Ok(Vec::new()));
        store.save(parse(FORMAT_1).unwrap()).unwrap();
        let written = std::fs::read_to_string(&store.path).unwrap();
        assert_eq!(
            written.split_whitespace().collect::<String>(),
            FORMAT_1.split_whitespace().collect::<String>()
        );
    }

    #[test]
    fn what_this_daemon_must_not_serve_is_refused() {
        for (from, to, why) in [
            (r#""format":1"#, r#""format":2"#, "has format 2"),
            ("pcs1", "pcs2", "cluster 'pcs2'"),
            ("/run/b", "/run/a", "twice"),
            (r#""file":7"#, r#""file":8"#, "twice"),
            ("]}", "", "correct it"),
        ] {
            assert!(parse(&FORMAT_1.replace(from, to)).is_err_and(|said| said.contains(why)), "{to}");
        }
    }

    proptest! {
        #[test]
        fn damage_never_brings_two_writers(at in 0..FORMAT_1.len(), byte in 0x20u8..0x7f) {
            let mut bytes = FORMAT_1.as_bytes().to_vec();
            bytes[at] = byte;
            let all = parse(&String::from_utf8_lossy(&bytes)).unwrap_or_default();
            for writer in all.iter().filter(|one| !one.options.read_only) {
                prop_assert_eq!(all.iter().filter(|other| other.file == writer.file).count(), 1);
            }
        }
    }
}
