//! The event that a timer becomes at its time.
//!
//! The leader appends it to the [timer topic](crate::name::GroupName::timer_topic) of its group, where it is
//! ordered and retried like any event of its key. It takes effect only if the row still has the timer, so
//! a timer can be cancelled or replaced until its handler starts.

use serde::{Deserialize, Serialize};

pub use crate::event::{EXPIRY_TYPE, TIMER_TYPE, is_timer_type};
use crate::layout::records::Event;
use crate::layout::row::RowTimer;
use crate::workflow::{WORKFLOW_TIMER_TYPE, is_reserved};

/// The payload of all timer events, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FiredTimer {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    pub name: String,
    /// Wall time in milliseconds since 1970.
    pub due_ms: u64,
    /// See [`RowTimer::token`].
    pub token: u64,
}

impl FiredTimer {
    pub fn new(timer: RowTimer, key: &[u8]) -> Self {
        let RowTimer { due_ms, token, name } = timer;
        Self { key: String::from_utf8_lossy(key).into_owned(), name, due_ms, token }
    }

    pub fn event_type(&self) -> &'static str {
        if self.name == RowTimer::EXPIRY {
            EXPIRY_TYPE
        } else if is_reserved(&self.name) {
            WORKFLOW_TIMER_TYPE
        } else {
            TIMER_TYPE
        }
    }
}

/// The timer that became this event, which must come from a timer topic.
pub fn timer_of(event: &Event) -> Option<RowTimer> {
    if !is_timer_type(event.kind()) && !event.is_kind(EXPIRY_TYPE) {
        return None;
    }
    serde_json::from_slice::<FiredTimer>(event.payload()).ok().map(RowTimer::from)
}

impl From<FiredTimer> for RowTimer {
    fn from(FiredTimer { due_ms, token, name, .. }: FiredTimer) -> Self {
        Self { due_ms, token, name }
    }
}
