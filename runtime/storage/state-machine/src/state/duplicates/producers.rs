//! Producers and their batch sequences, so that a resent batch is stored only once.
//!
//! ```text
//!   sequence    … 4 │ 5  6  7  8  9  10  11  12 │ 13 │ 14 …
//!               dropped      stored results      next  gap
//! ```
//!
//! Only the next sequence is accepted, so a lost batch can never be reported as stored, as it could
//! be with a high-water mark. Every result consumes its sequence, except for a sequence gap and an
//! expired producer.
//!
//! Producers are sharded by the first byte of their id. Clones of the state share a shard until one
//! of its producers changes. So cloning for a checkpoint is fast with any number of producers; the
//! cost of copying is spread over later changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::de::Deserializer;
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Serialize};
use tidings_types::effect::{OffsetRange, Refused};
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::limits::{PRODUCER_IDLE_MAX, PRODUCER_RESULTS_KEPT, PRODUCERS_MAX};
use tidings_types::seam::millis;

/// The number of shards: one for each value of the first byte, so that their order is the order of ids.
const SHARDS: usize = 256;

/// The result of a batch.
pub(crate) type AppendResult = Result<OffsetRange, Refused>;

/// The next step for a batch, depending on its sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// The batch is the producer's next batch: apply it, then call [`Producers::record`].
    Next,
    /// The batch's result is already known, for example because the batch was resent.
    Known(AppendResult),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Producers {
    shards: Vec<Arc<Shard>>,
    n_producers: usize,
    /// The longest idle producer of each shard.
    idle: BTreeSet<IdleSince>,
}

/// A producer with the cluster time of its last batch. The longest idle producer is the smallest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IdleSince {
    heard_ms: u64,
    producer: ProducerId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Shard {
    by_id: BTreeMap<ProducerId, Arc<ProducerState>>,
    /// The same producers, longest idle first.
    by_idle_time: BTreeSet<IdleSince>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ProducerState {
    next: Sequence,
    heard_ms: u64,
    /// Results of the sequences directly below `next`, oldest first.
    answers: VecDeque<AppendResult>,
}

impl ProducerState {
    fn check(&self, sequence: Sequence) -> SequenceCheck {
        let expected = self.next;
        if sequence == expected {
            return SequenceCheck::Next;
        }
        if sequence > expected {
            return SequenceCheck::Known(Err(Refused::SequenceGap { sequence, expected }));
        }
        let n_back = usize::try_from(expected.get() - sequence.get()).ok();
        let answer_idx = n_back.and_then(|n_back| self.answers.len().checked_sub(n_back));
        let answer = answer_idx.and_then(|idx| self.answers.get(idx));
        SequenceCheck::Known(answer.cloned().unwrap_or(Err(Refused::ResultExpired { sequence })))
    }
    /// Stores the result of the next batch.
    fn record(&mut self, sequence: Sequence, answer: AppendResult) {
        assert_eq!(self.next, sequence, "the sequence was checked");
        if self.answers.len() == PRODUCER_RESULTS_KEPT {
            self.answers.pop_front();
        }
        self.answers.push_back(answer);
        self.next = sequence.next();
    }
}

impl Producers {
    /// Removes producers that were idle for too long.
    pub(crate) fn expire(&mut self, ts_ms: u64) {
        let idle_ms = millis(PRODUCER_IDLE_MAX);
        while let Some(&longest) = self.idle.first() {
            if ts_ms <= longest.heard_ms.saturating_add(idle_ms) {
                return;
            }
            self.forget(longest);
        }
    }

    /// Checks the sequence of a batch.
    pub(crate) fn check(
        &mut self,
        producer: ProducerId,
        sequence: Sequence,
        ts_ms: u64,
    ) -> SequenceCheck {
        let Some(producer_state) = self.shard(producer).by_id.get(&producer) else {
            let is_first = sequence == Sequence::new(0);
            let expired = SequenceCheck::Known(Err(Refused::ProducerExpired));
            return if is_first { SequenceCheck::Next } else { expired };
        };
        let check = producer_state.check(sequence);
        let heard_ms = producer_state.heard_ms;
        if heard_ms != ts_ms {
            self.change(producer, |shard| {
                shard.by_idle_time.remove(&IdleSince { heard_ms, producer });
                shard.by_idle_time.insert(IdleSince { heard_ms: ts_ms, producer });
                let producer_state = shard.by_id.get_mut(&producer).expect("just found");
                Arc::make_mut(producer_state).heard_ms = ts_ms;
            });
        }
        check
    }

    /// Stores the result of a batch for which [`Producers::check`] returned
    /// [`SequenceCheck::Next`].
    pub(crate) fn record(
        &mut self,
        producer: ProducerId,
        sequence: Sequence,
        answer: AppendResult,
        ts_ms: u64,
    ) {
        let shard = Arc::make_mut(self.shard_mut(producer));
        if let Some(producer_state) = shard.by_id.get_mut(&producer) {
            return Arc::make_mut(producer_state).record(sequence, answer);
        }
        assert_eq!(sequence, Sequence::new(0), "a producer begins with its first batch");
        if self.n_producers >= PRODUCERS_MAX {
            let &longest = self.idle.first().expect("the limit is positive");
            self.forget(longest);
        }
        let answers = VecDeque::from([answer]);
        let producer_state = ProducerState { next: sequence.next(), heard_ms: ts_ms, answers };
        self.change(producer, |shard| {
            shard.by_id.insert(producer, Arc::new(producer_state));
            shard.by_idle_time.insert(IdleSince { heard_ms: ts_ms, producer });
        });
        self.n_producers += 1;
        assert!(
            self.n_producers <= PRODUCERS_MAX,
            "a new producer displaces an idle one at the limit"
        );
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded producers are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        let is_sound = |producer: &ProducerState| {
            let n_answers = producer.answers.len();
            n_answers <= PRODUCER_RESULTS_KEPT && n_answers as u64 <= producer.next.get()
        };
        for shard in &mut self.shards {
            let shard = Arc::make_mut(shard);
            let idle_since = shard
                .by_id
                .iter()
                .map(|(&producer, it)| IdleSince { heard_ms: it.heard_ms, producer });
            shard.by_idle_time = idle_since.collect();
            self.idle.extend(shard.by_idle_time.first());
        }
        self.n_producers <= PRODUCERS_MAX && self.iter().all(|(_, found)| is_sound(found))
    }

    /// All producers, by id.
    fn iter(&self) -> impl Iterator<Item = (&ProducerId, &Arc<ProducerState>)> {
        self.shards.iter().flat_map(|shard| &shard.by_id)
    }

    fn shard(&self, producer: ProducerId) -> &Shard {
        self.shards.get(shard_idx(producer)).expect("there is a shard for every byte")
    }

    fn shard_mut(&mut self, producer: ProducerId) -> &mut Arc<Shard> {
        self.shards.get_mut(shard_idx(producer)).expect("there is a shard for every byte")
    }

    /// Changes a producer's shard and updates the index of idle producers.
    fn change(&mut self, producer: ProducerId, change: impl FnOnce(&mut Shard)) {
        let shard = Arc::make_mut(self.shard_mut(producer));
        let before = shard.by_idle_time.first().copied();
        change(shard);
        assert_eq!(shard.by_id.len(), shard.by_idle_time.len(), "each producer has one idle time");
        let after = shard.by_idle_time.first().copied();
        if before != after {
            before.map(|longest| self.idle.remove(&longest));
            self.idle.extend(after);
        }
    }

    fn forget(&mut self, idle: IdleSince) {
        self.change(idle.producer, |shard| {
            shard.by_idle_time.remove(&idle);
            shard.by_id.remove(&idle.producer);
        });
        self.n_producers -= 1;
    }
}

impl Default for Producers {
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| Arc::default()).collect();
        Self { shards, n_producers: 0, idle: BTreeSet::new() }
    }
}

fn shard_idx(producer: ProducerId) -> usize {
    let [first, ..] = producer.get();
    usize::from(first)
}

// Encoded as one map, so that the sharding does not affect checkpoints.
impl Serialize for Producers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.n_producers))?;
        for (producer, producer_state) in self.iter() {
            map.serialize_entry(producer, producer_state)?;
        }
        map.end()
    }
}

/// Decodes the producers. The result is incomplete until [`Producers::restore`] is called.
impl<'de> Deserialize<'de> for Producers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_id = BTreeMap::<ProducerId, Arc<ProducerState>>::deserialize(deserializer)?;
        let mut producers = Self { n_producers: by_id.len(), ..Self::default() };
        for (producer, producer_state) in by_id {
            let shard = Arc::make_mut(producers.shard_mut(producer));
            shard.by_id.insert(producer, producer_state);
        }
        Ok(producers)
    }
}
