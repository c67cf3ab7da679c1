//! The routing keys that lead to a full queue. No I/O.
//!
//! RabbitMQ rejects such a message, but all other queues that are bound to its routing key store it. So each retry
//! gives them a copy. After a rejection, only one message of that routing key is sent for each pause.

use std::collections::HashMap;
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(120);
const ROUTING_KEYS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct FullQueues {
    pauses: HashMap<String, Pause>,
}

#[derive(Debug)]
struct Pause {
    length: Duration,
    ends_at: Instant,
}

impl FullQueues {
    /// Whether a message may be sent. If it is the first after a pause, the next pause begins.
    pub(crate) fn admit(&mut self, routing_key: &str, now: Instant) -> bool {
        let Some(pause) = self.pauses.get_mut(routing_key) else { return true };
        if now < pause.ends_at {
            return false;
        }
        pause.length = PAUSE_MAX.min(2 * pause.length);
        pause.ends_at = now + pause.length;
        true
    }

    pub(crate) fn rejected(&mut self, routing_key: &str, now: Instant) {
        if self.pauses.len() >= ROUTING_KEYS_MAX {
            self.pauses.retain(|_, pause| now < pause.ends_at);
        }
        if self.pauses.len() < ROUTING_KEYS_MAX {
            let first = Pause { length: PAUSE_MIN, ends_at: now + PAUSE_MIN };
            self.pauses.entry(routing_key.to_owned()).or_insert(first);
        }
    }

    pub(crate) fn accepted(&mut self, routing_key: &str) {
        self.pauses.remove(routing_key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_routing_key_gets_one_message_for_each_pause_until_one_is_accepted() {
        let mut queues = FullQueues::default();
        let began = Instant::now();
        queues.rejected("placed", began);
        assert!(queues.admit("paid", began));
        let mut sent_at = Vec::new();
        for second in (0..400).flat_map(|second| [second; 3]) {
            let now = began + Duration::from_secs(second);
            if queues.admit("placed", now) {
                sent_at.push(second);
                queues.rejected("placed", now);
            }
        }
        assert_eq!(sent_at, [10, 30, 70, 150, 270, 390]);
        queues.accepted("placed");
        assert!(queues.admit("placed", began));
    }
}
