//! Messages from other threads to a loop, and the loop's state as other threads see it.

use crate::posts::Posts;
use crate::ring::{Guest, Tenant};
use base::Buf;
use base::node::OpId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(super) enum Post<M> {
    Message(M),
    Host(Box<dyn Tenant>),
    Shutdown,
    Blob { op: OpId, result: io::Result<Buf> },
}

pub(super) struct Shared<M> {
    pub posts: Posts<Post<M>>,
    /// Where the node's clock begins.
    pub started_ns: u64,
    /// Written by the loop only.
    iterations: AtomicU64,
    serves: AtomicBool,
}

/// Progress of a loop, as other threads see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pulse {
    /// Increases at least once a second.
    pub iterations: u64,
    /// The loop listens for connections.
    pub serves: bool,
}

impl<M> Shared<M> {
    pub fn new(started_ns: u64) -> io::Result<Self> {
        Ok(Shared {
            posts: Posts::new()?,
            started_ns,
            iterations: AtomicU64::new(0),
            serves: AtomicBool::new(false),
        })
    }

    pub fn turned(&self, serves: bool) {
        self.iterations.store(self.iterations.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        self.serves.store(serves, Ordering::Relaxed);
    }

    pub fn pulse(&self) -> Pulse {
        Pulse {
            iterations: self.iterations.load(Ordering::Relaxed),
            serves: self.serves.load(Ordering::Relaxed),
        }
    }
}

/// Sends messages to a node from any thread.
pub struct Mailbox<M> {
    shared: Arc<Shared<M>>,
}

impl<M> Clone for Mailbox<M> {
    fn clone(&self) -> Self {
        Mailbox { shared: self.shared.clone() }
    }
}

impl<M> Mailbox<M> {
    pub(super) fn new(shared: Arc<Shared<M>>) -> Self {
        Mailbox { shared }
    }

    /// Queues a message. If the node has ended, the message is dropped together with the last mailbox.
    pub fn send(&self, message: M) {
        self.shared.posts.post(Post::Message(message));
    }

    /// Runs another loop on the node's thread until one of them ends.
    pub fn host(&self, guest: Box<dyn Guest>) {
        self.lodge(Box::new(guest));
    }

    /// The same for a loop that calls the node.
    pub fn lodge(&self, tenant: Box<dyn Tenant>) {
        self.shared.posts.post(Post::Host(tenant));
    }

    pub(super) fn started_ns(&self) -> u64 {
        self.shared.started_ns
    }

    pub fn shutdown(&self) {
        self.shared.posts.post(Post::Shutdown);
    }

    pub fn pulse(&self) -> Pulse {
        self.shared.pulse()
    }
}
