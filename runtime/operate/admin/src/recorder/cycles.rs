//! Notices that a group is part of a cycle of events, by the [rounds](tidings_types::rounds) of its emitted events.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_core::worker_batches::Outcomes;
use tidings_types::event::NewEvent;
use tidings_types::key::key_hash;
use tidings_types::layout::headers;
use tidings_types::layout::records::Records;
use tidings_types::rounds::{ROUNDS, n_rounds};

/// The fewest rounds that count as a cycle. A shorter loop, such as the turns of an agent, is probably intended.
const ROUNDS_MIN: u32 = 100;
/// The fewest rounds of a cycle that multiplies its events. It is low, because each round needs more time than the last.
const MULTIPLYING_ROUNDS_MIN: u32 = 5;
/// A cycle multiplies its events if a round has this many, and [`GROWTH_MIN`] times as many as an early round. Loops that
/// end never have more events in a later round, however many of them run.
const MULTIPLIED_EVENTS_MIN: u64 = 256;
const GROWTH_MIN: u64 = 16;
/// The shortest time for which a cycle must last. A loop that ends sooner is no problem.
const DURATION_MIN: Duration = Duration::from_secs(10);
/// The silence after which a cycle has ended.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The least time between two compressed sections that are read. The PubSub thread records the outcomes, so it only
/// samples compressed sections. A cycle lasts long enough for that.
const DECOMPRESS_INTERVAL: Duration = Duration::from_millis(10);

/// The cycles of emitted events in one group. The times are monotonic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cycles {
    /// The recent emitted event with the most rounds.
    longest: Option<Cycle>,
    first_seen: Duration,
    last_seen: Duration,
    /// When `longest` was seen. Its cycle may end while another cycle goes on.
    longest_seen: Duration,
    /// Compressed sections are ignored until this time.
    decompress_at: Duration,
    /// The number of events in each round below [`ROUNDS_MIN`], since the last silence.
    n_events_by_round: BTreeMap<u32, u64>,
    counted_at: Duration,
}

/// An event that was emitted in a cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cycle {
    pub(crate) id: String,
    pub(crate) kind: String,
    /// The key of the event; empty if the event has no key.
    pub(crate) key: String,
    pub(crate) n_rounds: u32,
}

impl Cycles {
    pub(crate) fn record(&mut self, outcomes: &Outcomes, now: Duration) {
        let mut emitted = outcomes.emitted();
        // The leader has decompressed the joined events anyway, and a sample would miss how they multiply.
        if outcomes.successes().joined().is_some()
            && let Some(joined) = emitted.next()
        {
            self.note_events(&joined, now);
        }
        for records in emitted {
            self.note_section(&records, now);
        }
    }

    fn note_section(&mut self, records: &Records, now: Duration) {
        if records.is_compressed() {
            if now < self.decompress_at {
                return;
            }
            self.decompress_at = now + DECOMPRESS_INTERVAL;
        }
        self.note_events(records, now);
    }

    fn note_events(&mut self, records: &Records, now: Duration) {
        for event in records.events().flatten() {
            if headers::find(event.headers(), ROUNDS).is_some() {
                self.note(&event.as_new(), now);
            }
        }
    }

    pub(crate) fn forget(&mut self, is_erased: impl Fn(u64) -> bool) {
        self.longest.take_if(|it| is_erased(key_hash(it.key.as_bytes(), &it.id)));
    }

    pub(crate) fn summary(&self, now: Duration) -> Option<Cycle> {
        let lasts =
            self.last_seen >= self.first_seen + DURATION_MIN && now < self.last_seen + SILENCE_MAX;
        self.longest.clone().filter(|_| lasts)
    }

    pub(crate) fn note(&mut self, event: &NewEvent<'_>, now: Duration) {
        let headers = headers::parse(event.headers).unwrap_or_default();
        let n_rounds = headers.iter().find(|it| it.0 == ROUNDS).map_or(0, |it| n_rounds(it.1));
        if n_rounds < ROUNDS_MIN && !self.count_round(n_rounds, now) {
            return;
        }
        if self.longest.is_none() || now >= self.last_seen + SILENCE_MAX {
            self.first_seen = now;
        }
        self.last_seen = now;
        let is_longer = self.longest.as_ref().is_none_or(|longest| n_rounds > longest.n_rounds);
        if is_longer || now >= self.longest_seen + DURATION_MIN {
            let id = event.id.to_owned();
            let kind = event.kind.to_owned();
            let key = String::from_utf8_lossy(event.key).into_owned();
            self.longest = Some(Cycle { id, kind, key, n_rounds });
            self.longest_seen = now;
        }
    }

    /// Counts an event of an early round. Returns whether its cycle multiplies its events.
    fn count_round(&mut self, n_rounds: u32, now: Duration) -> bool {
        if n_rounds < MULTIPLYING_ROUNDS_MIN {
            return false;
        }
        if now >= self.counted_at + SILENCE_MAX {
            self.n_events_by_round.clear();
        }
        self.counted_at = now;
        let n_events = self.n_events_by_round.entry(n_rounds).or_default();
        *n_events += 1;
        let n_events = *n_events;
        let n_early = self.n_events_by_round.values().next().copied().unwrap_or_default();
        n_events >= MULTIPLIED_EVENTS_MIN.max(GROWTH_MIN * n_early)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a cycle is reported after rounds of 20 s each, with these numbers of events.
    fn is_reported(n_rounds: u32, n_events_in: fn(u32) -> u32) -> bool {
        let mut cycles = Cycles::default();
        let mut now = Duration::ZERO;
        for round in 1..=n_rounds {
            now += Duration::from_secs(20);
            let count = format!("1:{round}");
            let headers = headers::encode([(ROUNDS, count.as_str())].into_iter()).unwrap();
            let event = NewEvent {
                id: "e",
                kind: "a.v1",
                key: b"",
                time_ms: 0,
                headers: &headers,
                payload: b"",
            };
            (0..n_events_in(round)).for_each(|_| cycles.note(&event, now));
        }
        cycles.summary(now).is_some()
    }

    #[test]
    fn a_loop_is_a_cycle_only_if_it_goes_on_or_multiplies() {
        assert!(!is_reported(30, |_| 1), "one agent");
        assert!(!is_reported(30, |_| 300), "many agents");
        assert!(is_reported(101, |_| 1));
        assert!(is_reported(10, |round| 1 << round));
    }
}
