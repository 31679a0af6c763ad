//! The data path: lanes, which are the only parts of a client that talk to chunk servers.
//!
//! | file | subject |
//! |---|---|
//! | [`request`] | what front ends ask of a lane, and the messages between lanes and the control node |
//! | [`lane`] | the state machine: the way of a request, and where it leaves for the control node |
//! | [`admission`] | which requests a lane serves by itself |
//! | [`flight`], [`slots`] | the one record of a request, and the table in which it stays |
//! | [`chunks`] | what the lane has learnt of each chunk |
//! | [`table`] | how files, servers and connections are found |
//! | [`ports`] | completions that wait for their front ends |
//! | [`budget`] | what all queues of a disk may have in flight |
//! | [`cached_lease`] | what lanes and control node share: the gate of a file, and claims on its blocks |
//! | [`replaced`] | the maps that lanes must drop |
//! | [`lane_set`] | which lanes host the queues of a disk |
//! | [`meter`] | the token buckets of limited files; the load of each file |
//! | [`volume_meter`] | a lane's counters, and the slowest request of each volume |
//! | [`attempt`] | one frame to one shard, and the check of its answer |
//! | [`route`], [`nearest`] | which replica gets an attempt; hedged reads |
//! | [`overdue`] | the requests and servers that the master is told of |
//! | [`bases`] | which reads go straight to a fragment of a coded chunk |
//! | [`links`], [`detours`] | connections to shards, direct or through another one |
//! | [`front`], [`polling`] | front ends on a lane's thread, and the node that runs a lane |
//!
//! The control node ([`crate::ClientCore`]) owns lane 0; every other lane has a thread and a ring of its own.
//! docs/internals/client.md explains why lanes stay coherent.

mod admission;
pub(crate) mod attempt;
pub(crate) mod bases;
mod budget;
pub(crate) mod cached_lease;
mod chunks;
mod detours;
mod flight;
mod front;
mod lane;
mod lane_set;
mod links;
pub(crate) mod meter;
mod nearest;
mod overdue;
mod polling;
mod ports;
mod replaced;
pub(crate) mod request;
mod route;
mod slots;
mod table;
mod volume_meter;

pub use budget::{Budget, BudgetShare};
pub(crate) use front::LaneMailbox;
pub use front::{DRAIN_TIMEOUT, FrontEnd, LaneHandle, LaneHost, LaneNode, Queue};
pub use lane::Lane;
pub use lane_set::LaneSet;
pub(crate) use links::Identity;
pub use polling::Polling;
pub use ports::Port;
pub use request::{Completion, LaneCall, LaneMessage, Outcome, Post, Request};
pub use volume_meter::VolumeCounts;

/// Most lanes of one client, with that of the control node.
pub const MAX_LANES: usize = 16;
