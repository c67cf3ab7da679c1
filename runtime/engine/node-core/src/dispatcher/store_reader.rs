//! Store reader: one read of the store at a time, with a pause and a notice after a failure.

use std::mem;

use bytes::Bytes;

use crate::dispatcher::log_scan::PAUSE_AFTER_FAILURE_MS;
use crate::dispatcher::step::StepContext;
use crate::output::PauseReason;
use crate::task::{StoreQuery, StoreResult};

/// The reads of the rows, or of the timers, of one group.
#[derive(Debug, Default)]
pub(super) struct StoreReader {
    /// The id of the current read.
    current: Option<u64>,
    /// The time before which no read starts.
    read_after_ms: u64,
    /// Whether the last read failed, and the pause was reported.
    is_failing: bool,
}

impl StoreReader {
    /// Whether a read may start.
    pub(super) const fn is_free(&self, step: &StepContext<'_>) -> bool {
        self.current.is_none() && step.now_ms >= self.read_after_ms
    }

    pub(super) fn read(&mut self, query: StoreQuery, step: &mut StepContext<'_>) {
        self.current = Some(step.out.read_store(step.group, query));
    }

    pub(super) fn awaits(&self, result: &StoreResult) -> bool {
        self.current == Some(result.id)
    }

    /// The keys and values of a result, and none after a failure. `None` if it is not the result of the
    /// current read: a read from before a seek or of an earlier term may be outdated.
    pub(super) fn end_read(
        &mut self,
        result: StoreResult,
        step: &mut StepContext<'_>,
    ) -> Option<Vec<(Bytes, Bytes)>> {
        self.current.take_if(|id| *id == result.id)?;
        match (mem::replace(&mut self.is_failing, result.rows.is_err()), &result.rows) {
            (false, Err(message)) => {
                step.report_pause(PauseReason::StoreFailed { message: message.clone() });
            }
            (true, Ok(_)) => {
                step.report_resume(PauseReason::StoreFailed { message: String::new() })
            }
            _ => {}
        }
        if self.is_failing {
            self.pause(PAUSE_AFTER_FAILURE_MS, step.now_ms);
        }
        Some(result.rows.unwrap_or_default())
    }

    /// Abandons the current read, whose result will be ignored. Returns whether there is such a read.
    pub(super) const fn abandon(&mut self) -> bool {
        self.current.take().is_some()
    }

    pub(super) const fn pause(&mut self, for_ms: u64, now_ms: u64) {
        self.read_after_ms = now_ms + for_ms;
    }

    pub(super) const fn read_after_ms(&self) -> u64 {
        self.read_after_ms
    }
}
