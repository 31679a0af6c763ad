//! Messages from other threads to a loop: a locked queue, and an eventfd that is only written when the loop sleeps.
//! The loop takes the lock only if there are messages.

use nix::sys::eventfd::{EfdFlags, EventFd};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};

pub struct Posts<T> {
    queue: Mutex<VecDeque<T>>,
    /// The queue is not empty. Changed only under its lock.
    has_posts: AtomicBool,
    /// The loop sleeps or is about to, so whoever posts must wake it.
    sleeps: AtomicBool,
    wake: EventFd,
}

impl<T> Posts<T> {
    pub fn new() -> io::Result<Self> {
        let wake = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        Ok(Posts { queue: Mutex::default(), has_posts: false.into(), sleeps: false.into(), wake })
    }

    pub fn post(&self, post: T) {
        let mut queue = self.queue();
        queue.push_back(post);
        self.has_posts.store(true, SeqCst);
        drop(queue);
        if self.sleeps.swap(false, SeqCst) {
            // This can't block, as the counter would first have to overflow.
            let _ = self.wake.write(1);
        }
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<T>> {
        self.queue.lock().expect("no panic under this lock")
    }

    /// Takes all posts, leaving `empty` in their place.
    pub fn take(&self, empty: VecDeque<T>) -> VecDeque<T> {
        if self.is_empty() {
            return empty;
        }
        let mut queue = self.queue();
        self.has_posts.store(false, SeqCst);
        std::mem::replace(&mut *queue, empty)
    }

    pub fn is_empty(&self) -> bool {
        !self.has_posts.load(SeqCst)
    }

    /// Announces that the loop is about to sleep; false if there are posts to handle first.
    pub fn sleep(&self) -> bool {
        self.sleeps.store(true, SeqCst);
        let empty = self.is_empty();
        if !empty {
            self.awake();
        }
        empty
    }

    pub fn awake(&self) {
        self.sleeps.store(false, SeqCst);
    }

    /// Resets the descriptor after it became readable.
    pub fn woke(&self) {
        let _ = self.wake.read();
    }
}

/// The descriptor is readable when the loop must wake up.
impl<T> AsFd for Posts<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, poll};

    #[test]
    fn no_post_is_left_behind_when_the_loop_sleeps() {
        const COUNT: u32 = 20_000;
        let posts = Posts::new().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| (0..COUNT).for_each(|number| posts.post(number)));
            let mut taken = Vec::new();
            while taken.len() < COUNT as usize {
                if posts.sleep() {
                    let woken = poll(&mut [PollFd::new(posts.as_fd(), PollFlags::POLLIN)], 20_000u16);
                    assert_eq!(woken, Ok(1), "post {} wakes nobody", taken.len());
                    posts.awake();
                    posts.woke();
                }
                taken.extend(posts.take(VecDeque::new()));
            }
            assert!(taken.into_iter().eq(0..COUNT));
        });
        assert!(posts.sleep(), "all posts are taken");
    }
}
