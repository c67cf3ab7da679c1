//! Notices that a group is part of a cycle of events, by the [rounds](tidings_types::rounds) of its emitted events.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_core::worker_batches::{DeliveryResult, Outcome};
use tidings_types::event::NewEvent;
use tidings_types::key::key_hash;
use tidings_types::layout::headers;
use tidings_types::layout::records::Records;
use tidings_types::rounds::{ROUNDS, n_rounds};

/// The fewest rounds that count as a cycle. It is low, because a cycle that multiplies its events needs ever more time
/// for each round.
const ROUNDS_MIN: u32 = 5;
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
    pub(crate) fn record(&mut self, outcomes: &[Outcome], now: Duration) {
        for Outcome { result, .. } in outcomes {
            if let DeliveryResult::DoneEmitting(sections) | DeliveryResult::Reacted(sections) =
                result
            {
                for records in sections.iter().cloned().flat_map(Records::parse) {
                    self.note_section(&records, now);
                }
            }
        }
    }

    fn note_section(&mut self, records: &Records, now: Duration) {
        if records.is_compressed() {
            if now < self.decompress_at {
                return;
            }
            self.decompress_at = now + DECOMPRESS_INTERVAL;
        }
        records.events().flatten().for_each(|event| self.note(&event.as_new(), now));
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
        if n_rounds < ROUNDS_MIN {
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
}
