//! Applier: applies committed entries to the state machine, the store, the event index and cluster time.
//!
//! The same code replays the log at the start, and applies new entries afterwards. Only the use of
//! the effects differs.

use bytes::Bytes;
use tidings_log::{Log, TopicStarts};
use tidings_state_machine::{ApplyError, StateMachine};
use tidings_store::Store;
use tidings_types::effect::Effect;
use tidings_types::layout::entry::stored_ms;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::store::StoreWrite;

use crate::interface::Corruption;

/// The state machine, and the effects of the current turn.
pub(crate) struct Applier {
    state: StateMachine,
    /// The term of the last applied entry.
    term: Term,
    /// The last applied entry that did more than request a checkpoint.
    changed: LogIndex,
    store: Store,
    /// The last applied entry that has written to the store.
    last_write: LogIndex,
    effects: Vec<Effect>,
}

impl Applier {
    /// Continues from the state of a checkpoint, or from an empty one. The store must have the writes up to
    /// `last_write`.
    pub(crate) fn new(state: StateMachine, term: Term, last_write: LogIndex, store: Store) -> Self {
        let changed = state.applied();
        store.apply(EntryId { index: changed, term }, []);
        Self { state, term, changed, store, last_write, effects: Vec::new() }
    }

    /// Applies an entry and returns its effects. A membership change has no data.
    pub(crate) fn apply(
        &mut self,
        entry: EntryId,
        data: &Bytes,
        log: &mut Log,
    ) -> Result<&[Effect], Corruption> {
        let EntryId { index, term } = entry;
        assert_eq!(index, self.state.applied().next(), "entries are applied without gaps");
        let newest = self.store.newest();
        if index == newest.index && term != newest.term {
            return Err(Corruption::StoreAhead { index });
        }
        let n_before = self.effects.len();
        self.state.apply(index, data, &mut self.effects).map_err(|error| match error {
            ApplyError::Malformed(_) => Corruption::BadEntry { index },
            ApplyError::Version(unknown) => Corruption::Version(unknown),
        })?;
        self.term = term;
        let mut has_changed = !data.is_empty();
        let effects = self.effects.get(n_before..).unwrap_or_default();
        for effect in effects {
            match effect {
                Effect::Accepted(accepted) => log.accepted(accepted, stored_ms(data)),
                // A checkpoint command is normally alone in its entry. If it is not, one checkpoint
                // may be late.
                Effect::Checkpoint => has_changed = effects.len() > 2,
                Effect::Erased(erasure) => log.erase(erasure),
                Effect::Write(_) => self.last_write = index,
                _ => {}
            }
        }
        self.store.apply(entry, effects.iter().filter_map(as_write));
        if has_changed {
            self.changed = index;
        }
        log.applied(index);
        Ok(effects)
    }

    /// Lets the readers of a log hide the events of all erasures after the entry `wiped`.
    pub(crate) fn filter_reads(&self, log: &Log, wiped: LogIndex) {
        log.set_erasures(self.state.erasures().after(wiped).collect());
    }

    /// Takes all effects since the last call, in log order.
    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub(crate) const fn state(&self) -> &StateMachine {
        &self.state
    }

    /// Index and term of the last applied entry.
    pub(crate) const fn applied(&self) -> EntryId {
        EntryId { index: self.state.applied(), term: self.term }
    }

    /// The last applied entry that has written to the store.
    pub(crate) const fn last_write(&self) -> LogIndex {
        self.last_write
    }

    /// The last entry that makes a new checkpoint useful.
    pub(crate) const fn changed(&self) -> LogIndex {
        self.changed
    }
}

/// The events that the archive must keep for a state.
pub(crate) fn topic_starts(state: &StateMachine) -> TopicStarts {
    let starts =
        state.retention().retained().map(|(topic, events)| (topic, events.start)).collect();
    TopicStarts { starts, last_topic: state.topics().last_id() }
}

const fn as_write(effect: &Effect) -> Option<&StoreWrite> {
    match effect {
        Effect::Write(write) => Some(write),
        _ => None,
    }
}
