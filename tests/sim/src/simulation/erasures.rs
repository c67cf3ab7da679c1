//! The operator erases keys. I43: no read returns their events. I44: a wipe leaves none of their bytes.
//!
//! Only settled events are erased, so all checks of delivery apply. A run ends only when every wipe has ended.

use std::collections::{BTreeMap, BTreeSet};

use tidings_replica::Replica;
use tidings_types::effect::Accepted;
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::offset::{LogIndex, Offset};

use crate::check::group_model::Place;
use crate::payload;
use crate::remains::{self, Remains};
use crate::simulation::Simulation;
use crate::simulation::admin::AdminRequest;
use crate::workload::key_text;

/// The average number of the operator's turns between two erasures.
const TURNS_PER_ERASURE: u64 = 60;

#[derive(Default)]
pub(crate) struct Erasures {
    by_key: BTreeMap<KeyDigest, BTreeSet<StoredEvent>>,
    /// The topics and offsets of the events that the operator has asked to erase.
    pub(crate) requested: BTreeSet<Place>,
    /// The topics and offsets of dead letters. The simulated operator does not discard them, so their bytes stay.
    pub(crate) dead: BTreeSet<Place>,
    /// The start, the last entry with erased data and the last wipe of each node, when it was last checked.
    checked: BTreeMap<usize, (u32, LogIndex, LogIndex)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StoredEvent {
    index: LogIndex,
    topic: TopicId,
    offset: Offset,
    number: u64,
}

impl StoredEvent {
    fn place(&self) -> Place {
        Place::of(self.topic, self.offset)
    }
}

impl Erasures {
    pub(crate) fn remember(&mut self, accepted: &Accepted) {
        let index = accepted.index;
        let range = accepted.offset_range;
        for (n_before, event) in (0..).zip(accepted.records.events().flatten()) {
            let offset = range.first.plus(n_before);
            let number = payload::decode(event.payload()).event;
            let stored = StoredEvent { index, topic: range.topic, offset, number };
            self.by_key.entry(KeyDigest::of(event.key())).or_default().insert(stored);
        }
    }

    /// The events of a scope up to an entry. The events of each key are in log order.
    fn events(
        &self,
        scope: &ErasureScope,
        through: LogIndex,
    ) -> impl Iterator<Item = &StoredEvent> {
        let events = scope.keys.iter().filter_map(|key| self.by_key.get(key)).flatten();
        events.filter(move |event| event.index <= through && scope.has_topic(event.topic))
    }

    /// The events of the erasures that a replica has applied, up to the entry `last`.
    fn erased(&self, replica: &Replica, last: LogIndex) -> impl Iterator<Item = &StoredEvent> {
        let erasures = replica.state().erasures().after(LogIndex::ZERO);
        erasures
            .filter(move |it| it.index <= last)
            .flat_map(|it| self.events(&it.scope, it.through))
    }
}

impl Simulation {
    /// From time to time, erases the oldest events of a key in some topics, as far as all groups have settled them.
    pub(crate) fn operate_erasures(&mut self) {
        let may_erase = self.plan.erases && !self.is_calm && self.admin.is_idle();
        // This operator holds no keys, so a catch-up could unsettle an event that it is about to erase.
        if !may_erase || self.late_deploy.has_begun() || self.rng.below(TURNS_PER_ERASURE) != 0 {
            return;
        }
        let key = KeyDigest::of(key_text(self.rng.below(self.plan.n_keys)).as_bytes());
        let topics = self.admin.topics().iter().copied().filter(|_| self.rng.percent(70));
        let scope = ErasureScope { keys: [key].into(), topics: Some(topics.collect()) };
        let is_urgent = self.rng.percent(50);
        let Some(state) = self.leading_replica().map(Replica::state) else { return };
        let is_open = |event: &&StoredEvent| {
            let Place { topic, offset } = event.place();
            state
                .topics()
                .readers(event.topic)
                .any(|it| !self.settled.contains(&(it.get(), topic, offset)))
        };
        let first_open = self.erasures.events(&scope, state.applied()).find(is_open);
        let through = first_open.map_or(state.applied(), |it| LogIndex::new(it.index.get() - 1));
        let places: Vec<_> =
            self.erasures.events(&scope, through).map(StoredEvent::place).collect();
        self.stats.erased_events += places.len() as u64;
        self.erasures.requested.extend(places);
        self.admin.request(AdminRequest::Command(Command::Erase {
            scope,
            through,
            cut: ErasureCut::default(),
            is_urgent,
        }));
    }

    /// Checks a node after each start, erasure and wipe.
    pub(crate) fn check_erasures(&mut self, at: usize) {
        let Some(replica) = self.node(at).replica().filter(|_| self.plan.erases) else { return };
        let start = self.node(at).start;
        let wiped = replica.wiped();
        let now = (start, replica.state().erasures().last_erased_entry(), wiped);
        let before = self.erasures.checked.insert(at, now).unwrap_or_default();
        if before != now {
            self.require(self.check_reads(at));
        }
        if (before.0, before.2) != (start, wiped) {
            self.stats.wipes += u64::from(wiped > before.2);
            // Later entries may repeat erased events, and need another wipe.
            // After a corrupted frame, the entries of the bytes are unknown.
            let has_bit_rot = self.node(at).has_bit_rot;
            let is_unknown =
                |it: &Remains| has_bit_rot && it.entry.is_none() && it.is_among_entries();
            self.require(self.check_files(at, |it| it.entry <= Some(wiped) && !is_unknown(it)));
        }
    }

    /// Checks a node when no erasure is pending.
    pub(crate) fn check_all_wiped(&mut self, at: usize) {
        self.require(self.check_reads(at));
        self.require(self.check_files(at, |remains| !remains.is_replaced));
    }

    /// Names a node whose wipe has not ended, or is not reported.
    pub(crate) fn unwiped(&self) -> Option<String> {
        self.stores().into_iter().find_map(|at| {
            let replica = self.node(at).replica()?;
            let state = replica.state();
            let wiped = replica.wiped();
            let last = state.erasures().last_erased_entry();
            let n_pending = state.erasures().pending().len();
            (wiped < last || n_pending > 0).then(|| {
                format!(
                    "I44: {} has wiped {wiped} of {last}, and {n_pending} erasures are pending",
                    self.id(at)
                )
            })
        })
    }

    fn check_reads(&self, at: usize) -> Result<(), String> {
        let Some(replica) = self.node(at).replica() else { return Ok(()) };
        let reader = replica.reader();
        for erased in self.erasures.erased(replica, replica.state().applied()) {
            let StoredEvent { topic, offset, .. } = *erased;
            let reads = [reader.read(topic, offset, 1), reader.read_disk(topic, offset, 1)];
            if reads.iter().flatten().flatten().any(|block| block.event(offset).is_some()) {
                return Err(format!("I43: {} returns the erased {erased:?}", self.id(at)));
            }
        }
        Ok(())
    }

    fn check_files(&self, at: usize, counts: impl Fn(&Remains) -> bool) -> Result<(), String> {
        let node = self.node(at);
        let (Some(replica), Some(disk)) = (node.replica(), &node.disk) else { return Ok(()) };
        let erased = self.erasures.erased(replica, replica.wiped());
        let gone: BTreeSet<_> = erased
            .filter(|it| !self.erasures.dead.contains(&it.place()))
            .map(|it| it.number)
            .filter(|&event| !self.asking.model.is_spared(event))
            .collect();
        if gone.is_empty() {
            return Ok(());
        }
        for Remains { path, entry, events, .. } in remains::find(disk.memory()).filter(counts) {
            if let Some(event) = events.iter().find(|event| gone.contains(event)) {
                let id = node.id;
                return Err(format!(
                    "I44: {id} has wiped event {event}, but it is in {path}, entry {entry:?}"
                ));
            }
        }
        Ok(())
    }
}
