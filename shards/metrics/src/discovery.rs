//! The programs of a cluster, as the HTTP service discovery of Prometheus wants them.

use serde_json::{Value, json};
use std::fmt;
use std::net::SocketAddr;
use web::Answer;

/// The programs of a host use this many ports, from the one in the cluster's setting on.
pub const PORTS: u16 = 100;
/// The first of those ports are for metadata servers, so that Prometheus can be told where to ask.
pub const MDS_PORTS: u16 = 10;
/// The parameter with which a scrape names the program that it means. After a restart, another one may have its port.
pub(crate) const MEANT: &str = "of";

/// A program, by its number in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Program {
    Mds(u64),
    Cs(u32),
    /// A mount or a disk daemon, by its session.
    Client(u64),
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Program::Mds(id) => write!(f, "mds{id}"),
            Program::Cs(id) => write!(f, "cs{id}"),
            Program::Client(id) => write!(f, "client{id}"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    pub program: Program,
    pub addr: SocketAddr,
    /// The label `instance`. It does not have the port, so a restart does not begin new series.
    pub instance: String,
}

/// What a metadata server answers to `GET /targets`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Discovery {
    Targets(Vec<Target>),
    /// The master has the list, and serves it at this address.
    AskMaster(SocketAddr),
    /// After an error Prometheus keeps its last list, which is better than an incomplete one.
    NotKnown,
}

impl Discovery {
    pub(crate) fn answer(self) -> Answer {
        match self {
            Discovery::Targets(targets) => {
                let groups: Value = targets.iter().map(group).collect();
                Answer::new(200, "application/json", groups.to_string().into_bytes())
            }
            Discovery::AskMaster(addr) => Answer::plain(307, "the master has the list\n")
                .with("Location", format!("http://{addr}/targets")),
            Discovery::NotKnown => Answer::plain(503, "there is no master, or it is new: try again\n"),
        }
    }
}

fn group(target: &Target) -> Value {
    let mut labels = json!({ "instance": host::output::printable(&target.instance) });
    labels[format!("__param_{MEANT}")] = target.program.to_string().into();
    json!({ "targets": [target.addr.to_string()], "labels": labels })
}
