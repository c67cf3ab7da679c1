//! A replacement for `VecDeque::pop_front_if`, which std only has since Rust 1.93.

use std::collections::VecDeque;

/// Removes the first element if `test` accepts it.
pub(crate) fn pop_front_if<T>(queue: &mut VecDeque<T>, test: impl FnOnce(&T) -> bool) -> Option<T> {
    if test(queue.front()?) { queue.pop_front() } else { None }
}
