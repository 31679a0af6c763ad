//! `SOCKET.guests`: the processes that use a socket, for its next server (docs/formats.md). QEMU reconnects to a restarted
//! server only when it needs to, and NBD can't tell that from a new machine.
//!
//! The file is not durable, because the processes don't outlast a crash of the host either.

use crate::error::{Result, at};
use client::owner::{Generation, OwnershipState};
use shards::process::Process;
use shards::text::none_if_missing;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// No file has this generation.
const FENCED: u64 = u64::MAX;

pub(crate) fn ownership_text(ownership: OwnershipState) -> String {
    match ownership {
        OwnershipState::New => "new".into(),
        OwnershipState::Incoming => "incoming".into(),
        OwnershipState::Target(Generation(since)) => format!("target:{since}"),
        OwnershipState::Owner(Generation(generation)) => generation.to_string(),
        OwnershipState::Offered(Generation(generation)) => format!("offered:{generation}"),
        OwnershipState::Fenced => FENCED.to_string(),
    }
}

/// A guest whose ownership state can't be read must not pass for a new one, so it is fenced.
pub(crate) fn parse_ownership(text: &str) -> OwnershipState {
    let (kind, number) = text.split_once(':').unwrap_or(("", text));
    let generation = number.parse().ok().filter(|number| *number != FENCED).map(Generation);
    match (text, kind, generation) {
        ("new", ..) => OwnershipState::New,
        ("incoming", ..) => OwnershipState::Incoming,
        (_, "", Some(generation)) => OwnershipState::Owner(generation),
        (_, "offered", Some(generation)) => OwnershipState::Offered(generation),
        (_, "target", Some(since)) => OwnershipState::Target(since),
        _ => OwnershipState::Fenced,
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct GuestFile {
    /// Until this Unix time, the next guest is the target of a migration.
    pub announced_until_s: Option<u64>,
    /// Those of the present guest come last.
    pub processes: Vec<(Process, OwnershipState)>,
}

impl fmt::Display for GuestFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(until_s) = self.announced_until_s {
            writeln!(f, "announced {until_s}")?;
        }
        self.processes
            .iter()
            .try_for_each(|(process, ownership)| writeln!(f, "{process} {}", ownership_text(*ownership)))
    }
}

/// The path that stands for a TCP port as its `SOCKET`. Each network namespace has ports of its own.
pub(crate) fn name_of_port(port: SocketAddr) -> Result<PathBuf> {
    let of_user = std::env::var_os("XDG_RUNTIME_DIR").filter(|_| !nix::unistd::geteuid().is_root());
    let dir = of_user.map_or_else(|| "/run".into(), PathBuf::from).join("pstorage/nbd");
    shards::host::create_public_dir(&dir)?;
    let network = Path::new("/proc/self/ns/net");
    Ok(dir.join(format!("{port}@{}", network.metadata().map_err(at(network))?.ino())))
}

fn path_of(socket: &Path) -> PathBuf {
    socket.with_added_extension("guests")
}

impl GuestFile {
    pub fn parse(text: &str) -> GuestFile {
        let mut file = GuestFile::default();
        for (subject, value) in text.lines().filter_map(|line| line.rsplit_once(' ')) {
            match subject {
                "announced" => file.announced_until_s = value.parse().ok(),
                _ => file
                    .processes
                    .extend(Process::parse(subject).map(|process| (process, parse_ownership(value)))),
            }
        }
        file
    }

    /// Without the processes that have ended.
    pub(crate) fn load(socket: &Path) -> Result<GuestFile> {
        let path = path_of(socket);
        let bytes = none_if_missing(fs::read(&path)).map_err(at(&path))?.unwrap_or_default();
        let mut file = GuestFile::parse(&String::from_utf8_lossy(&bytes));
        file.processes.retain(|(process, _)| process.is_running());
        Ok(file)
    }

    pub(crate) fn save(&self, socket: &Path) -> Result {
        let path = path_of(socket);
        if *self == GuestFile::default() {
            return none_if_missing(fs::remove_file(&path)).map(drop).map_err(at(&path));
        }
        let new = path.with_extension("guests-new");
        let _ = fs::remove_file(&new); // A killed server may have left it.
        fs::File::create_new(&new)
            .and_then(|mut file| io::Write::write_all(&mut file, self.to_string().as_bytes()))
            .and_then(|()| fs::rename(&new, &path))
            .map_err(at(&path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SAMPLE: &str =
        "announced 9\n1 2 18446744073709551615\n3 4 new\n3 5 incoming\n3 6 target:7\n3 9 offered:7\n5 6 7\n";

    #[test]
    fn each_ownership_state_keeps_its_text() {
        let file = GuestFile::parse(SAMPLE);
        assert_eq!(file.to_string(), SAMPLE);
        assert_eq!(
            [0, 5].map(|line| file.processes[line].1),
            [OwnershipState::Fenced, OwnershipState::Owner(Generation(7))]
        );
    }

    proptest! {
        #[test]
        fn damage_makes_no_new_guest_and_is_read_alike_again(at in 0..SAMPLE.len(), byte: u8) {
            let mut bytes = SAMPLE.as_bytes().to_vec();
            bytes[at] = byte;
            let file = GuestFile::parse(&String::from_utf8_lossy(&bytes));
            prop_assert!(file.processes.iter().filter(|(_, ownership)| *ownership == OwnershipState::New).count() <= 1);
            prop_assert_eq!(GuestFile::parse(&file.to_string()), file);
        }
    }
}
