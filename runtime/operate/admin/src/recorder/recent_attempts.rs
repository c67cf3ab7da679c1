//! The newest handler attempts in this process, for the delivery history of an event.
//!
//! A bounded ring in memory, which is lost on restart. A plain mutex is enough, because it is taken
//! once per report of up to 64 outcomes.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_api::AttemptOutcome;
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::limits::RECENT_ATTEMPTS_MAX;
use tidings_types::offset::{Offset, TopicOffset};

/// The error texts of all records. With longer texts, the ring has fewer records.
const MESSAGES_BYTES_MAX: usize = 8 << 20;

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
    pub(crate) outcome: AttemptOutcome,
    /// The error text. Only failures have a text, so successful attempts allocate nothing.
    pub(crate) message: Option<Box<str>>,
}

impl AttemptRecord {
    pub(crate) const fn event(&self) -> TopicOffset {
        TopicOffset::new(self.topic, self.offset)
    }

    fn message_bytes(&self) -> usize {
        self.message.as_deref().map_or(0, str::len)
    }
}

/// A ring buffer of attempts, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentAttempts {
    ring: Mutex<Ring>,
}

#[derive(Debug, Default)]
struct Ring {
    records: VecDeque<AttemptRecord>,
    messages_bytes: usize,
}

impl RecentAttempts {
    pub(crate) fn record(&self, attempts: impl Iterator<Item = AttemptRecord>) {
        let Ring { records, messages_bytes } = &mut *self.ring.lock();
        for attempt in attempts {
            *messages_bytes += attempt.message_bytes();
            while (records.len() == RECENT_ATTEMPTS_MAX || *messages_bytes > MESSAGES_BYTES_MAX)
                && let Some(oldest) = records.pop_front()
            {
                *messages_bytes -= oldest.message_bytes();
            }
            records.push_back(attempt);
        }
    }

    /// The newest attempts that are wanted, at most `limit`, the newest first.
    pub(crate) fn newest(
        &self,
        limit: usize,
        mut is_wanted: impl FnMut(&AttemptRecord) -> bool,
    ) -> Vec<AttemptRecord> {
        let ring = self.ring.lock();
        ring.records.iter().rev().filter(|it| is_wanted(it)).take(limit).cloned().collect()
    }

    /// The attempts on one event since this wall time, oldest first. Later times are found sooner.
    pub(crate) fn of(&self, topic: TopicId, offset: Offset, since_ms: u64) -> Vec<AttemptRecord> {
        let is_of_event =
            |attempt: &&AttemptRecord| (attempt.topic, attempt.offset) == (topic, offset);
        let ring = self.ring.lock();
        let recent = ring.records.iter().rev().take_while(|attempt| attempt.at_ms >= since_ms);
        let mut found: Vec<_> = recent.filter(is_of_event).cloned().collect();
        found.reverse();
        found
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::limits::MESSAGE_BYTES_MAX;

    use super::*;

    #[test]
    fn long_error_texts_displace_the_oldest_attempts() {
        let attempts = RecentAttempts::default();
        let topic = TopicId::new(1);
        let n_fitting = (MESSAGES_BYTES_MAX / MESSAGE_BYTES_MAX) as u64;
        attempts.record((0..=n_fitting).map(|offset| AttemptRecord {
            group: GroupId::new(1),
            topic,
            offset: Offset::new(offset),
            attempt: 1,
            node: NodeId::new(1),
            worker: WorkerId::new(1),
            at_ms: 0,
            duration: Duration::ZERO,
            outcome: AttemptOutcome::Failed,
            message: Some("x".repeat(MESSAGE_BYTES_MAX).into()),
        }));
        let n_found = |offset| attempts.of(topic, Offset::new(offset), 0).len();
        assert_eq!([0, 1, n_fitting].map(n_found), [0, 1, 1]);
    }
}
