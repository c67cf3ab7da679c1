//! A timer of an actor, which sends a message at the earliest requested time.

use std::time::Duration;

use ractor::{ActorRef, Message};
use tokio::time::Instant;

/// The gain of the actor's clock on the runtime's clock that counts as a jump.
const JUMP_MIN: Duration = Duration::from_millis(1);

/// Sends the actor a message when the earliest requested time has come.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    /// The times of the messages that are yet to be sent, the earliest last. No message is cancelled, because an extra
    /// message costs less. So a distant message serves again when the earlier ones have been sent.
    pending: Vec<Duration>,
    last_reading: Option<Reading>,
}

/// One moment on the actor's clock, and on the clock of the runtime, which sends the messages.
#[derive(Clone, Copy, Debug)]
struct Reading {
    actor: Duration,
    runtime: Instant,
}

impl Timer {
    /// Makes sure that the actor receives `msg` at `at` or soon after, or else earlier. The actor must ask again after
    /// each message.
    pub(crate) fn fire_at<M: Message>(
        &mut self,
        at: Duration,
        now: Duration,
        myself: &ActorRef<M>,
        msg: impl FnOnce() -> M + Send + 'static,
    ) {
        self.forget_after_jump(Reading { actor: now, runtime: Instant::now() });
        if self.add(at, now) {
            myself.send_after(at.saturating_sub(now), msg);
        }
    }

    /// Forgets the pending messages if the actor's clock has jumped, in test mode or in a suspend of the machine. They
    /// would come too late by that jump.
    fn forget_after_jump(&mut self, now: Reading) {
        let Some(last) = self.last_reading.replace(now) else { return };
        if now.actor >= last.actor + now.runtime.duration_since(last.runtime) + JUMP_MIN {
            self.pending.clear();
        }
    }

    /// Notes a requested time, and returns whether it needs a message of its own.
    fn add(&mut self, at: Duration, now: Duration) -> bool {
        // A message that is due does not count: it may be the current message.
        self.pending.retain(|&pending| now < pending);
        let is_earliest = self.pending.last().is_none_or(|&earliest| at < earliest);
        if is_earliest {
            self.pending.push(at);
        }
        is_earliest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise each brief wait of a busy actor would leave another distant message behind.
    #[test]
    fn a_distant_message_serves_again_after_an_earlier_one() {
        let mut timer = Timer::default();
        let mut add = |at, now| timer.add(Duration::from_millis(at), Duration::from_millis(now));
        assert!(add(1_000, 0));
        assert!(add(20, 10));
        assert!(!add(30, 15));
        assert!(!add(1_020, 20));
        assert!(add(2_000, 1_000));
    }

    #[test]
    fn a_message_from_before_a_jump_of_the_clock_does_not_serve() {
        let mut timer = Timer::default();
        let start = Instant::now();
        let mut add = |at, actor, runtime| {
            let actor = Duration::from_millis(actor);
            let runtime = start + Duration::from_millis(runtime);
            timer.forget_after_jump(Reading { actor, runtime });
            timer.add(Duration::from_millis(at), actor)
        };
        assert!(add(10_000, 0, 0));
        assert!(!add(10_000, 100, 100));
        assert!(add(10_100, 9_900, 101));
        assert!(!add(10_100, 9_950, 151));
    }
}
