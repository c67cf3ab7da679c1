//! Keeps the schemas that were used last, within a bound in bytes.
//!
//! The schema of an id never changes, so it does not expire. A failure does, because the schema may be registered later.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lru::LruCache;

use crate::error::Undecodable;
use crate::frame::SchemaId;
use crate::schema::Schema;

/// How long the registry is not asked again for a schema that is unknown or invalid.
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);
/// What an entry takes beside its schema.
const ENTRY_BYTES: usize = 512;

/// The answer of the registry for one id.
pub(super) type Answer = Result<Arc<Schema>, Undecodable>;

/// The keys and the values of a topic may have their schemas in different contexts, where one id means two things.
pub(super) type SchemaKey = (SchemaId, Part);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Part {
    Key,
    Value,
}

pub(super) struct Cache {
    entries: LruCache<SchemaKey, CacheEntry>,
    n_bytes: usize,
    bytes_max: usize,
}

struct CacheEntry {
    answer: Answer,
    fetched_at: Instant,
    n_bytes: usize,
}

impl Cache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: LruCache::unbounded(), n_bytes: 0, bytes_max }
    }

    /// Only a failure needs the time, so the clock is not read for each record.
    pub(super) fn get(&mut self, key: SchemaKey, now: impl FnOnce() -> Instant) -> Option<Answer> {
        let entry = self.entries.get(&key)?;
        if entry.answer.is_err() && now() >= entry.fetched_at + FAILURE_LIFETIME {
            return None;
        }
        Some(entry.answer.clone())
    }

    /// The newest entry stays even if it alone exceeds the bound. Otherwise each of its records would fetch it again.
    pub(super) fn insert(&mut self, key: SchemaKey, answer: Answer, now: Instant) {
        self.n_bytes -= self.entries.pop(&key).map_or(0, |replaced| replaced.n_bytes);
        let n_bytes = match &answer {
            Ok(schema) => ENTRY_BYTES + schema.n_memory_bytes(),
            Err(failure) => ENTRY_BYTES + failure.reason.len(),
        };
        while self.n_bytes + n_bytes > self.bytes_max
            && let Some((_, oldest)) = self.entries.pop_lru()
        {
            self.n_bytes -= oldest.n_bytes;
        }
        self.n_bytes += n_bytes;
        self.entries.put(key, CacheEntry { answer, fetched_at: now, n_bytes });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decoded::Format;
    use crate::source::Source;

    fn schema((id, _): SchemaKey) -> Answer {
        let source = Source { format: Format::JsonSchema, text: "{}".into(), imports: Vec::new() };
        Schema::compile(id, &source).map(Arc::new)
    }

    #[test]
    fn the_schema_that_was_used_least_recently_makes_room() {
        let now = Instant::now();
        let [first, second, third] = [1, 2, 3].map(|id| (SchemaId::Number(id), Part::Value));
        let mut cache = Cache::new(2 * ENTRY_BYTES);
        cache.insert(first, schema(first), now);
        cache.insert(second, schema(second), now);
        cache.get(first, || now);
        cache.insert(third, schema(third), now);

        let is_kept = [first, second, third].map(|id| cache.get(id, || now).is_some());
        assert_eq!(is_kept, [true, false, true]);
    }

    #[test]
    fn only_a_failure_expires() {
        let now = Instant::now();
        let [known, unknown] = [1, 2].map(|id| (SchemaId::Number(id), Part::Value));
        let failure = Undecodable { format: None, id: Some(unknown.0), reason: String::new() };
        let mut cache = Cache::new(usize::MAX);
        cache.insert(known, schema(known), now);
        cache.insert(unknown, Err(failure), now);

        assert!(cache.get(unknown, || now + FAILURE_LIFETIME / 2).is_some());
        assert!(cache.get(unknown, || now + FAILURE_LIFETIME).is_none());
        assert!(cache.get(known, || now + FAILURE_LIFETIME).is_some());
    }
}
