//! The load of a run: streams of events, each decided by its number alone.
//!
//! So every reader can tell from an event's id which event it is and what it must contain.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use serde::Deserialize;
use tidings::api::EventInfo;
use tidings_checker::history::Key;
use tidings_checker::program::TypeSummary;
use tidings_types::seam::{Rng, SplitMix};

use crate::harness::handler_script::dead_every;
use crate::harness::key_class;
use crate::harness::payload::make;

/// Topic of the run's own services.
pub const TOPIC: &str = "verify";
/// Type of its events.
pub const KIND: &str = "verify.event.v1";

/// All streams, mixed by their rates.
#[derive(Clone, Debug)]
pub struct Workload {
    pub seed: u64,
    pub wall: Duration,
    pub streams: Vec<Stream>,
}

/// Events of one type, as described in a file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stream {
    pub topic: String,
    /// Type of the events.
    #[serde(rename = "type")]
    pub kind: String,
    /// Events per second.
    #[serde(default = "default_number")]
    pub rate: u64,
    /// Number of different keys.
    #[serde(default = "default_number")]
    pub keys: u64,
    /// Template of the key.
    #[serde(default = "default_key")]
    pub key: String,
    /// Template of the payload.
    pub data: String,
    /// The size to which the payload is filled up, for the run's own services.
    #[serde(skip)]
    pub size: Option<u64>,
}

const fn default_number() -> u64 {
    100
}

fn default_key() -> String {
    "{key}".to_owned()
}

/// One event of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlannedEvent {
    /// Index of its stream.
    pub(super) stream: usize,
    /// The number of the key, which is equal for equal `key_text`.
    pub(super) key: Key,
    pub(super) key_text: String,
    pub(super) data: String,
}

impl Stream {
    /// The stream for the run's own services, whose payloads have a checksum. Some of its events get a hot, slow or
    /// failing key instead of one of `keys`.
    pub fn of_own(rate: u64, keys: u64, size: u64) -> Self {
        let topic = TOPIC.to_owned();
        let kind = KIND.to_owned();
        Self { topic, kind, rate, keys, key: default_key(), data: String::new(), size: Some(size) }
    }

    /// The payload of a first event, to check the template before a run.
    pub fn sample_data(&self) -> String {
        fill(&self.data, 0, 0)
    }
}

impl Workload {
    /// Events per second, of all streams.
    pub fn rate(&self) -> u64 {
        self.streams.iter().map(|stream| stream.rate).sum()
    }

    /// Number of events in the whole run.
    pub fn n_events(&self) -> u64 {
        (self.wall.as_secs_f64() * self.rate() as f64) as u64
    }

    /// The topics of all streams, each once.
    pub(super) fn topics(&self) -> Vec<String> {
        let mut topics: Vec<_> = self.streams.iter().map(|stream| stream.topic.clone()).collect();
        topics.sort();
        topics.dedup();
        topics
    }

    /// Each published type once, with the sum of the handlers that started on its streams.
    pub(super) fn types(&self, n_started_by_stream: &BTreeMap<usize, u64>) -> Vec<TypeSummary> {
        let mut sums = BTreeMap::<_, u64>::new();
        for (idx, stream) in self.streams.iter().enumerate().filter(|(_, stream)| stream.rate > 0) {
            let sum = sums.entry((stream.topic.clone(), stream.kind.clone())).or_default();
            *sum += n_started_by_stream.get(&idx).copied().unwrap_or_default();
        }
        sums.into_iter()
            .map(|((topic, kind), n_started)| TypeSummary { topic, kind, n_started })
            .collect()
    }

    /// The number of the event with this id. `None` for events that other publishers have published.
    pub(super) fn number_of(&self, id: &str) -> Option<u64> {
        number_of(id).filter(|_| self.rate() > 0)
    }

    /// The key of an event in the history.
    pub(super) fn key(&self, event: u64) -> Key {
        key_of(&self.key_text(event))
    }

    fn key_text(&self, event: u64) -> String {
        let (idx, key) = self.place(event);
        let stream = self.streams.get(idx).expect("a workload has streams");
        let troublesome = stream.size.and_then(|size| {
            let mut rng = SplitMix::new(!self.seed ^ event.wrapping_mul(0xD134_2543_DE82_EF95));
            key_class::pick(&mut rng, stream.rate, dead_every(self.n_events(), size))
        });
        troublesome.unwrap_or_else(|| fill(&stream.key, event, key))
    }

    /// The index of an event's stream, and the value of `{key}` for it.
    pub(super) fn place(&self, event: u64) -> (usize, u64) {
        let mut rng = SplitMix::new(self.seed ^ event.wrapping_mul(0xA24B_AED4_963E_E407));
        let mut pick = rng.below(self.rate().max(1));
        let is_it = |stream: &Stream| match pick.checked_sub(stream.rate) {
            Some(rest) => {
                pick = rest;
                false
            }
            None => true,
        };
        let stream = self.streams.iter().position(is_it).unwrap_or_default();
        let n_keys = self.streams.get(stream).map_or(1, |stream| stream.keys.max(1));
        (stream, rng.below(n_keys))
    }

    pub(super) fn event(&self, event: u64) -> PlannedEvent {
        let (idx, key) = self.place(event);
        let stream = self.streams.get(idx).expect("a workload has streams");
        let data = match stream.size {
            Some(size) => make(event, size as usize),
            None => fill(&stream.data, event, key),
        };
        let key_text = self.key_text(event);
        PlannedEvent { stream: idx, key: key_of(&key_text), key_text, data }
    }

    /// The number of a stored event, and whether it is as it was published. `None` for events that
    /// other publishers have published.
    pub(super) fn recognise(&self, info: &EventInfo) -> Option<(u64, bool)> {
        let number = self.number_of(&info.id)?;
        let PlannedEvent { stream, key_text, data, .. } = self.event(number);
        let stream = self.streams.get(stream)?;
        let is_whole = info.kind == stream.kind
            && info.key.as_deref() == Some(&key_text)
            && info.data.as_ref().is_some_and(|found| found.get() == data);
        Some((number, is_whole))
    }
}

fn fill(template: &str, event: u64, key: u64) -> String {
    // A UUID for types that need one; the version and variant bits are valid.
    let uuid = format!("00000000-0000-4000-8000-{key:012x}");
    let filled = template.replace("{n}", &event.to_string());
    filled.replace("{key}", &key.to_string()).replace("{uuid}", &uuid)
}

/// The number that stands for a key in the history. Order is promised for equal texts, whichever templates made them. A
/// plain number stands for itself.
pub(super) fn key_of(text: &str) -> Key {
    let number = text.parse().ok().filter(|number: &Key| number.to_string() == text);
    number.unwrap_or_else(|| {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        hasher.finish()
    })
}

/// The id of an event with this number.
pub(super) fn id_of(event: u64) -> String {
    format!("v{event}")
}

/// The number in an event's id.
pub fn number_of(id: &str) -> Option<u64> {
    id.strip_prefix('v')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn stream(rate: u64) -> Stream {
        let data = r#"{"user":"{uuid}","n":{n}}"#.to_owned();
        Stream { key: "{uuid}".to_owned(), data, size: None, ..Stream::of_own(rate, 10, 0) }
    }

    #[test]
    fn streams_are_mixed_by_their_rates() {
        let streams = vec![stream(300), stream(100)];
        let workload = Workload { seed: 7, wall: Duration::from_secs(10), streams };
        assert_eq!(workload.n_events(), 4_000);
        let places: Vec<_> = (0..4_000).map(|event| workload.place(event)).collect();
        let n_second = places.iter().filter(|(stream, _)| *stream == 1).count();
        assert!((900..1_100).contains(&n_second), "{n_second}");
        let keys: BTreeSet<_> = places.iter().map(|(_, key)| *key).collect();
        assert_eq!(keys, (0..10).collect());
    }

    #[test]
    fn templates_are_filled() {
        let workload =
            Workload { seed: 7, wall: Duration::from_secs(1), streams: vec![stream(100)] };
        let event = workload.event(5);
        let uuid = format!("00000000-0000-4000-8000-{:012x}", workload.place(5).1);
        assert_eq!(event.key_text, uuid);
        assert_eq!(event.data, format!(r#"{{"user":"{uuid}","n":5}}"#));
        assert_eq!(number_of(&id_of(5)), Some(5));
        assert_eq!(number_of("01a2"), None);
    }
}
