//! Outcomes on their way into the log.

pub(super) mod gaps;
#[cfg(test)]
mod gaps_test;
pub(super) mod outcome_queue;
pub(super) mod pending_proposals;
