//! How many bytes a reader asks the server for at a time. No I/O.
//!
//! The server sends all that a request allows at once, and drops a client that takes long to receive it. So the amount
//! follows the speed of the link: it grows while requests are quick, and shrinks when one is slow.

use std::time::Duration;

const BYTES_MIN: usize = 64 << 10;
/// The most bytes in flight on one connection, unless it has many readers.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// The least limit of one reader, which is enough for the largest event.
const READER_BYTES_MIN: usize = 5 << 18;
/// More than the largest message that a server can accept.
pub(super) const MESSAGE_BYTES_MAX: usize = 65 << 20;
/// The link is idle for one round trip after each request. This keeps that a small part of the time.
const QUICK: Duration = Duration::from_millis(400);
const SLOW: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Window {
    n_bytes: usize,
    bytes_max: usize,
}

impl Window {
    /// The window of one of several readers that share a connection.
    pub(super) fn new(n_readers: usize) -> Self {
        let bytes_max = (CONNECTION_BYTES_MAX / n_readers.max(1)).max(READER_BYTES_MIN);
        Self { n_bytes: BYTES_MIN, bytes_max }
    }

    pub(super) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// Notes that a request has brought all that it allowed in this time.
    pub(super) fn filled(&mut self, elapsed: Duration) {
        let n_bytes = if elapsed < QUICK {
            self.n_bytes * 2
        } else if elapsed > SLOW {
            self.n_bytes / 2
        } else {
            self.n_bytes
        };
        self.n_bytes = n_bytes.clamp(BYTES_MIN, self.bytes_max);
    }

    /// Notes that the next message is larger than the whole window.
    pub(super) fn exceeded(&mut self) {
        self.n_bytes = MESSAGE_BYTES_MAX.min(self.n_bytes * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after it has settled on a link.
    fn settled(window: &mut Window, bytes_per_second: f64) -> usize {
        for _ in 0..20 {
            window.filled(Duration::from_secs_f64(window.n_bytes() as f64 / bytes_per_second));
        }
        window.n_bytes()
    }

    #[test]
    fn it_holds_about_half_a_second_of_the_link_within_its_bounds() {
        let mut window = Window::new(1);
        assert_eq!(settled(&mut window, 2.5e6), 1 << 20);
        assert_eq!(settled(&mut window, 1e9), CONNECTION_BYTES_MAX);
        assert_eq!(settled(&mut window, 1e3), BYTES_MIN);
        assert_eq!(settled(&mut Window::new(64), 1e9), READER_BYTES_MIN);
    }

    #[test]
    fn it_exceeds_its_bound_only_for_one_large_message() {
        let mut window = Window::new(1);
        (0..20).for_each(|_| window.exceeded());
        assert_eq!(window.n_bytes(), MESSAGE_BYTES_MAX);
        window.filled(Duration::ZERO);
        assert_eq!(window.n_bytes(), CONNECTION_BYTES_MAX);
    }
}
