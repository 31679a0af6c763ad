//! Appends a large value to a list without a copy on the stack.
//!
//! `Vec::push` must drop its value if growing panics, so the compiler builds the value on the stack and then copies it.
//! Here the list grows first, and such a panic would leak the value.

use std::collections::VecDeque;
use std::mem::ManuallyDrop;

pub trait PushInPlace<T> {
    fn push_in_place(&mut self, value: T);
}

impl<T> PushInPlace<T> for Vec<T> {
    #[inline(always)]
    fn push_in_place(&mut self, value: T) {
        let value = ManuallyDrop::new(value);
        // A loop, so that the compiler knows that there is room after it.
        while self.len() == self.capacity() {
            self.reserve(1);
        }
        self.push(ManuallyDrop::into_inner(value));
    }
}

impl<T> PushInPlace<T> for VecDeque<T> {
    #[inline(always)]
    fn push_in_place(&mut self, value: T) {
        let value = ManuallyDrop::new(value);
        while self.len() == self.capacity() {
            grow(self);
        }
        self.push_back(ManuallyDrop::into_inner(value));
    }
}

#[cold]
fn grow<T>(queue: &mut VecDeque<T>) {
    queue.reserve(1);
}
