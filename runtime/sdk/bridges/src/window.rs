//! How many bytes may be on their way over the link to a broker. No I/O.
//!
//! Clients and servers send all that they may at once, and give up on what then takes too long to arrive. So the amount
//! follows the speed of the link: it doubles while a window crosses quickly, and halves when that is slow.

use std::time::Duration;

const BYTES_MIN: usize = 128 << 10;
const BYTES_MAX: usize = 8 << 20;
/// A link can be idle for one round trip after each window. This keeps that a small part of the time.
const QUICK: Duration = Duration::from_millis(400);
/// Well below the shortest deadline of a request.
const SLOW: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Window {
    n_bytes: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self { n_bytes: BYTES_MIN }
    }
}

impl Window {
    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// Notes the end of a transfer of at most `n_reserved` bytes, of which `n_crossed` are known to have arrived.
    pub(crate) fn adapt(&mut self, n_reserved: usize, n_crossed: usize, elapsed: Duration) {
        if elapsed < QUICK {
            self.n_bytes = BYTES_MAX.min(self.n_bytes + n_crossed);
        } else if elapsed > SLOW {
            self.n_bytes = BYTES_MIN.max(self.n_bytes.saturating_sub(n_reserved / 2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after it has settled on a link, with this many transfers at a time.
    fn settled(window: &mut Window, bytes_per_second: f64, n_transfers: usize) -> usize {
        for _ in 0..20 {
            let elapsed = Duration::from_secs_f64(window.n_bytes() as f64 / bytes_per_second);
            let n_bytes = window.n_bytes() / n_transfers;
            (0..n_transfers).for_each(|_| window.adapt(n_bytes, n_bytes, elapsed));
        }
        window.n_bytes()
    }

    #[test]
    fn it_holds_about_half_a_second_of_the_link_within_its_bounds() {
        for n_transfers in [1, 64] {
            let mut window = Window::default();
            assert_eq!(settled(&mut window, 2.5e6, n_transfers), 1 << 20);
            assert_eq!(settled(&mut window, 1e9, n_transfers), BYTES_MAX);
            assert_eq!(settled(&mut window, 1e3, n_transfers), BYTES_MIN);
        }
    }

    #[test]
    fn a_quick_failure_says_nothing_about_the_link() {
        let mut window = Window::default();
        window.adapt(BYTES_MIN, 0, Duration::ZERO);
        assert_eq!(window.n_bytes(), BYTES_MIN);
    }
}
