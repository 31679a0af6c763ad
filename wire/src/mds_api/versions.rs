//! Which programs run in a cluster, as `pstorage upgrade` shows it.

use crate::FeatureLevel;
use crate::level::ClusterInfo;
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Versions {
    pub cluster_info: ClusterInfo,
    /// All metadata servers, chunk servers and client sessions, whether they are connected or not.
    pub programs: Vec<Program>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgramRole {
    Mds,
    Cs,
    Client,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Program {
    pub role: ProgramRole,
    pub id: u64,
    /// Address, host or mount point, for people.
    pub place: String,
    /// `None`: it is not connected, so it may come back as any version.
    pub release: Option<Release>,
}

/// The version of a program, as its handshake shows it.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Release {
    pub version: String,
    /// The newest protocol version that it speaks.
    pub protocol: u16,
    /// The highest feature level that it supports.
    pub level: FeatureLevel,
}

impl Release {
    pub fn of_this_program() -> Release {
        let version = crate::identity::PROGRAM_VERSION.into();
        Release { version, protocol: crate::frame::VERSION, level: FeatureLevel::NEWEST }
    }
}

impl Program {
    pub fn name(&self) -> String {
        match self.role {
            ProgramRole::Mds => format!("MDS#{}", self.id),
            ProgramRole::Cs => format!("CS#{}", self.id),
            ProgramRole::Client => format!("client {}", self.id),
        }
    }

    /// Whether it is known to support this level.
    pub fn supports(&self, level: FeatureLevel) -> bool {
        self.release.as_ref().is_some_and(|release| release.level >= level)
    }
}

/// A refusal names at most so many programs.
const MAX_NAMED: usize = 20;

impl Versions {
    /// Why the cluster can't be raised to this level, if anything is in the way.
    pub fn obstacles(&self, level: FeatureLevel) -> Option<String> {
        let behind: Vec<&Program> = self.programs.iter().filter(|p| !p.supports(level)).collect();
        let line = |p: &&Program| match &p.release {
            Some(release) => format!("{} ({}) runs {}", p.name(), p.place, release.version),
            None => format!("{} ({}) is not connected, or its version is unknown", p.name(), p.place),
        };
        let mut named: Vec<String> = behind.iter().take(MAX_NAMED).map(line).collect();
        if behind.len() > MAX_NAMED {
            named.push(format!("and {} more", behind.len() - MAX_NAMED));
        }
        (!behind.is_empty()).then(|| {
            format!(
                "can't raise the feature level to {level}: {}. Upgrade and start them, or remove them (rm-mds, rm-cs, \
                 umount). Nothing was changed",
                named.join("; ")
            )
        })
    }
}
