//! Another event loop on a node's thread, such as that of a gateway whose clients' requests go to this node. The two
//! can exchange messages without waking a thread.

use base::Timestamp;
use base::node::{Io, Node};
use base::numbers::ByNumber;
use std::any::Any;
use std::os::fd::RawFd;
use std::time::Duration;

/// The node waits during its turns, so they must be short and must never wait for the node.
pub trait Guest: Send {
    /// Becomes readable when something arrives while the thread sleeps.
    fn descriptor(&self) -> RawFd;
    /// Does all pending work without waiting. `is_called`: the descriptor was readable. False: the loop has ended.
    fn turn(&mut self, is_called: bool) -> bool;
    /// The loop's iteration is about to end. If `is_idle`, nothing waits to be handled or sent, and the guest may look
    /// for work for some microseconds. True: there was some.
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
    /// Tenants of other loops watch the same file, and each arrival is to call only one of those that take turns.
    fn takes_turns(&self) -> bool {
        false
    }
    /// Asked ten times a second. True: as after `sleep`, and no method is called until the descriptor is readable.
    fn rest(&mut self, _node: Option<&mut dyn Any>) -> bool {
        false
    }
}

/// The tenants that rest, by their descriptors. These are still polled.
#[derive(Default)]
pub(super) struct Resting {
    tenants: ByNumber<u64, Box<dyn Tenant>>,
    checked_at: Timestamp,
}

impl Resting {
    const CHECK_EVERY: Duration = Duration::from_millis(100);

    /// Takes those of the `active` tenants that are idle, if it is time to look.
    #[inline]
    pub fn collect(&mut self, active: &mut Vec<Box<dyn Tenant>>, node: &mut impl Node, now: Timestamp) {
        if !active.is_empty() && now.since(self.checked_at) >= Self::CHECK_EVERY {
            self.checked_at = now;
            let idle = active.extract_if(.., |tenant| tenant.rest(node.as_any()));
            self.tenants.extend(idle.map(|tenant| (tenant.descriptor() as u64, tenant)));
        }
    }

    /// Returns those with `readable` descriptors to the `active` ones.
    #[inline]
    pub fn wake(&mut self, readable: &[RawFd], active: &mut Vec<Box<dyn Tenant>>) {
        if !self.tenants.is_empty() {
            let called = readable.iter().filter_map(|fd| self.tenants.remove(&(*fd as u64)));
            active.extend(called.inspect(|tenant| tenant.awake()));
        }
    }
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
