//! The newest handler attempts in this process, for the delivery history of an event.
//!
//! A bounded ring in memory, which is lost on restart. A plain mutex is enough, because it is taken
//! once per report of up to 64 outcomes.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::limits::RECENT_ATTEMPTS_MAX;
use tidings_types::offset::Offset;

use crate::lock::lock;

/// One attempt to handle an event.
#[derive(Clone, Debug)]
pub(crate) struct AttemptRecord {
    pub(crate) group: GroupId,
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
    pub(crate) attempt: u32,
    pub(crate) node: NodeId,
    pub(crate) worker: WorkerId,
    /// Wall time at which the attempt ended, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) duration: Duration,
    /// `done`, `skipped`, `ignored`, `failed` or `dead`.
    pub(crate) outcome: &'static str,
    /// The error text. Only failures have a text, so successful attempts allocate nothing.
    pub(crate) message: Option<Box<str>>,
}

/// A ring buffer of attempts, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentAttempts {
    ring: Mutex<VecDeque<AttemptRecord>>,
}

impl RecentAttempts {
    pub(crate) fn record(&self, attempts: impl Iterator<Item = AttemptRecord>) {
        let mut ring = lock(&self.ring);
        for attempt in attempts {
            if ring.len() == RECENT_ATTEMPTS_MAX {
                ring.pop_front();
            }
            ring.push_back(attempt);
        }
    }

    /// The attempts on one event since this wall time, oldest first. Later times are found sooner.
    pub(crate) fn of(&self, topic: TopicId, offset: Offset, since_ms: u64) -> Vec<AttemptRecord> {
        let is_of_event =
            |attempt: &&AttemptRecord| (attempt.topic, attempt.offset) == (topic, offset);
        let ring = lock(&self.ring);
        let recent = ring.iter().rev().take_while(|attempt| since_ms <= attempt.at_ms);
        let mut found: Vec<_> = recent.filter(is_of_event).cloned().collect();
        found.reverse();
        found
    }
}
