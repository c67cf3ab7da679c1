//! Lets a lone node sleep through the ticks that would do nothing.
//!
//! A tick that is due still runs with the next input. Only the wake-up for it is put off, and never beyond the next
//! check of the instances. So a periodic check that this module knows nothing of is late by half a second at most.

use std::time::Duration;

use tidings_core::session::ToLeader;
use tidings_core::{Input, Message};
use tidings_types::seam::StepTime;

use crate::input::NodeInput;
use crate::process::NodeProcess;

/// How quiet a node has been.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rest {
    /// An input has come since the last tick. It may have left work for the next tick.
    Busy,
    /// No input has come since the last tick, and no tick is needed before this time.
    Until(Duration),
}

impl Rest {
    /// Ends the rest, unless the input only shows that time passes.
    pub(super) fn note_input<R>(&mut self, input: &NodeInput<R>) {
        match input {
            NodeInput::Process(
                Input::Wake
                | Input::Message {
                    message: Message::ToLeader { message: ToLeader::Ping { .. }, .. },
                    ..
                },
            ) => {}
            _ => *self = Self::Busy,
        }
    }

    /// When the node must be woken for the tick that is due at this time.
    pub(super) fn put_off(self, tick_at: Duration) -> Duration {
        match self {
            Self::Busy => tick_at,
            Self::Until(end) => tick_at.max(end),
        }
    }
}

impl<R> NodeProcess<R> {
    /// Decides after a tick when the next one is needed. A busy node does not search for its deadlines.
    pub(super) fn plan_rest(&mut self, now: StepTime) {
        let may_rest = matches!(self.rest, Rest::Until(_)) && !self.needs_ticks();
        self.rest = Rest::Until(if may_rest { self.next_deadline(now) } else { now.mono });
    }

    fn needs_ticks(&self) -> bool {
        self.replica.needs_ticks()
            || !self.cluster.joining.is_empty()
            || !self.publish_rates.is_empty()
            || self.delivery.dispatcher.waiting_for_room().next().is_some()
    }

    /// When a schedule, a scheduled event, a ticket or the check of the instances is due.
    fn next_deadline(&self, now: StepTime) -> Duration {
        let schedules = &self.schedules;
        let until = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(now.wall_ms));
        let idle_times = [
            schedules.ticker.idle_time(now, self.replica.state(), &self.delivery.dispatcher),
            schedules.releaser.next_ms().map(until),
            schedules.answerer.idle_time(now),
        ];
        let deadlines = idle_times.into_iter().flatten().map(|it| now.mono.saturating_add(it));
        deadlines.fold(self.instances.monitor.check_at(), Duration::min)
    }
}
