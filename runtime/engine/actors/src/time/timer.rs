//! A timer of an actor, which sends one message at the earliest requested time.

use std::time::Duration;

use ractor::{ActorRef, Message};

/// Sends the actor a message when the earliest requested time has come.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    fires_at: Option<Duration>,
}

impl Timer {
    /// Makes sure that the actor receives `msg` at `at` or soon after.
    pub(crate) fn fire_at<M: Message>(
        &mut self,
        at: Duration,
        now: Duration,
        myself: &ActorRef<M>,
        msg: impl FnOnce() -> M + Send + 'static,
    ) {
        // An earlier timer is kept, because an extra message costs less than cancelling a timer. A
        // timer that is already due does not count: its message may be in the mailbox behind the
        // current message, and it was sent for an earlier request.
        if self.fires_at.is_some_and(|fires_at| now < fires_at && fires_at <= at) {
            return;
        }
        self.fires_at = Some(at);
        myself.send_after(at.saturating_sub(now), msg);
    }

    /// Notes that the timer has fired. It must be called for each message of the timer. A message of a superseded timer
    /// does not reset the current timer; otherwise each message would start another timer, for ever.
    pub(crate) fn fired(&mut self, now: Duration) {
        self.fires_at = self.fires_at.filter(|&fires_at| now < fires_at);
    }
}
