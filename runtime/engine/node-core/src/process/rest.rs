//! Lets a lone node sleep through the ticks that would do nothing.
//!
//! A tick that is due still runs with the next input. Only the wake-up for it is put off, and never beyond the next
//! check of the instances. So a periodic check that this module knows nothing of is late by half a second at most.

use std::time::Duration;

use tidings_core::session::ToLeader;
use tidings_core::{Input, Message};

use crate::input::NodeInput;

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
