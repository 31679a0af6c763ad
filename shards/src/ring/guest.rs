//! Another event loop on a node's thread, such as that of a gateway whose clients' requests go to this node. The two
//! can exchange messages without waking a thread.

use base::node::Io;
use std::any::Any;
use std::os::fd::RawFd;

/// The node waits during its turns, so they must be short and must never wait for the node.
pub trait Guest: Send {
    /// Becomes readable when something arrives while the thread sleeps.
    fn descriptor(&self) -> RawFd;
    /// Does all pending work without waiting. `is_called`: the descriptor was readable. False: the loop has ended.
    fn turn(&mut self, is_called: bool) -> bool;
    /// The turn is about to end. If `is_idle`, nothing waits to be handled or sent, and the guest may look for work for
    /// some microseconds. True: there was some.
    fn linger(&mut self, _is_idle: bool) -> bool {
        false
    }
    /// The thread is about to sleep: from now on, whatever arrives makes the descriptor readable. False: something has
    /// arrived already.
    fn sleep(&self) -> bool;
    /// The thread is awake and will call `turn` in any case.
    fn awake(&self);
}

/// Like a [`Guest`], but it calls the node directly: each method gets what [`base::node::Node::as_any`] returns.
pub trait Tenant: Send {
    fn descriptor(&self) -> RawFd;
    fn turn(&mut self, node: Option<&mut dyn Any>, io: &mut dyn Io, is_called: bool) -> bool;
    fn linger(&mut self, node: Option<&mut dyn Any>, io: &mut dyn Io, is_idle: bool) -> bool;
    fn sleep(&self, node: Option<&mut dyn Any>) -> bool;
    fn awake(&self);
}

impl Tenant for Box<dyn Guest> {
    fn descriptor(&self) -> RawFd {
        (**self).descriptor()
    }

    fn turn(&mut self, _: Option<&mut dyn Any>, _: &mut dyn Io, is_called: bool) -> bool {
        (**self).turn(is_called)
    }

    fn linger(&mut self, _: Option<&mut dyn Any>, _: &mut dyn Io, is_idle: bool) -> bool {
        (**self).linger(is_idle)
    }

    fn sleep(&self, _: Option<&mut dyn Any>) -> bool {
        (**self).sleep()
    }

    fn awake(&self) {
        (**self).awake();
    }
}
