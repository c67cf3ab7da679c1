//! The history of a run, for the checker.

use tidings_checker::history::{HandlerOutcome, HistoryEvent, Line};

/// Lines of the history, with the current time.
#[derive(Debug, Default)]
pub(crate) struct Record {
    now_us: u64,
    lines: Vec<Line>,
}

impl Record {
    /// Sets the current time.
    pub(crate) const fn set_time(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    pub(crate) fn add(&mut self, seen: HistoryEvent) {
        self.lines.push(Line { at_us: self.now_us, seen });
    }

    pub(crate) fn n_lines(&self) -> usize {
        self.lines.len()
    }

    /// Gives the first end of a handler after `n_lines` lines the outcome that the leader has made of it.
    pub(crate) fn correct_outcome(&mut self, n_lines: usize, corrected: HandlerOutcome) {
        for line in self.lines.iter_mut().skip(n_lines) {
            if let HistoryEvent::Ended { outcome, .. } = &mut line.seen {
                *outcome = corrected;
                return;
            }
        }
    }

    pub(crate) fn into_lines(self) -> Vec<Line> {
        self.lines
    }
}
