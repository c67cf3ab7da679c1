//! Store reader: one read of the store at a time, with a pause and a notice after a failure.

use std::mem;

use bytes::Bytes;

use crate::dispatcher::events::log_scan::PAUSE_AFTER_FAILURE_MS;
use crate::dispatcher::turn::TurnContext;
use crate::output::PauseReason;
use crate::task::{StoreQuery, StoreResult};

/// The reads of the rows, or of the timers, of one group.
#[derive(Debug, Default)]
pub(crate) struct StoreReader {
    /// The id of the current read.
    current: Option<u64>,
    /// The time before which no read starts.
    read_after_ms: u64,
    /// Whether the last read failed, and the pause was reported.
    is_failing: bool,
}

impl StoreReader {
    /// Whether a read may start.
    pub(crate) const fn is_free(&self, turn: &TurnContext<'_>) -> bool {
        self.current.is_none() && turn.now_ms >= self.read_after_ms
    }

    pub(crate) fn read(&mut self, query: StoreQuery, turn: &mut TurnContext<'_>) {
        self.current = Some(turn.out.read_store(turn.group, query));
    }

    pub(crate) fn awaits(&self, result: &StoreResult) -> bool {
        self.current == Some(result.id)
    }

    /// The keys and values of a result, and none after a failure. `None` if it is not the result of the
    /// current read: a read from before a seek or of an earlier term may be outdated.
    pub(crate) fn end_read(
        &mut self,
        result: StoreResult,
        turn: &mut TurnContext<'_>,
    ) -> Option<Vec<(Bytes, Bytes)>> {
        self.current.take_if(|id| *id == result.id)?;
        match (mem::replace(&mut self.is_failing, result.rows.is_err()), &result.rows) {
            (false, Err(message)) => {
                turn.report_pause(PauseReason::StoreFailed { message: message.clone() });
            }
            (true, Ok(_)) => {
                turn.report_resume(PauseReason::StoreFailed { message: String::new() })
            }
            _ => {}
        }
        if self.is_failing {
            self.pause(PAUSE_AFTER_FAILURE_MS, turn.now_ms);
        }
        Some(result.rows.unwrap_or_default())
    }

    /// Abandons the current read, whose result will be ignored. Returns whether there is such a read.
    pub(crate) const fn abandon(&mut self) -> bool {
        self.current.take().is_some()
    }

    pub(crate) const fn pause(&mut self, for_ms: u64, now_ms: u64) {
        self.read_after_ms = now_ms + for_ms;
    }

    pub(crate) const fn read_after_ms(&self) -> u64 {
        self.read_after_ms
    }
}
