//! Queries about wipes: which erasures a node, a backup or an outbox must still remove from its data, and when.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::effect::Refused;
use tidings_types::erasure::{Erasure, ErasureScope};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;
use tidings_types::seam::millis;
use tidings_types::store::Table;

use crate::state::StateMachine;
use crate::state::erasures::erased_keys::{ErasedKeys, Reach};

/// Queries about erasures and wipes.
#[derive(Clone, Copy, Debug)]
pub struct ErasureQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn erasures(&self) -> ErasureQueries<'_> {
        ErasureQueries { state: self }
    }
}

impl<'a> ErasureQueries<'a> {
    /// The entry with the newest erasure, or with late data of an erasure.
    pub const fn last_erasure_entry(self) -> LogIndex {
        self.state.erasures.last_entry
    }

    /// The last entry that the reported wipes of a node have covered.
    pub fn wiped(self, node: NodeId) -> LogIndex {
        self.state.erasures.by_node.get(&node).copied().unwrap_or_default()
    }

    /// Whether a node has reported that its files have no bytes of this erasure.
    pub fn has_wiped(self, node: NodeId, erasure: &Erasure) -> bool {
        self.state.erasures.last_entry_of(erasure) <= self.wiped(node)
    }

    /// The last entry that has data of an erasure, or the erasure itself. Zero if nothing was ever erased.
    pub const fn last_erased_entry(self) -> LogIndex {
        self.state.erasures.last_entry
    }

    /// The erasures of later entries, pending or wiped. Some are missing if `index` is before
    /// [`Self::last_forgotten_erasure`].
    pub fn after(self, index: LogIndex) -> impl Iterator<Item = &'a Arc<Erasure>> {
        self.state.erasures.remembered().filter(move |erasure| erasure.index > index)
    }

    /// Whether keys may have been erased after this entry. `None` stands for the time before this cluster has begun.
    pub fn has_erased_after(self, index: Option<LogIndex>) -> bool {
        let index = self.reached(index);
        self.last_erased_entry() > index.unwrap_or_default()
            || (index.is_none() && !self.erased_keys().is_empty())
    }

    /// The keys of [`Self::after`] this entry. With `None`, these are all remembered keys, including
    /// the [keys of a lost cluster](Self::erased_keys).
    pub fn keys_erased_after(self, index: Option<LogIndex>) -> ErasedKeys {
        let index = self.reached(index);
        let mut keys = if index.is_none() { self.erased_keys() } else { ErasedKeys::default() };
        for erasure in self.after(index.unwrap_or_default()) {
            keys.insert(erasure, Reach::of(erasure, |topic| self.state.topic_name(topic).cloned()));
        }
        keys
    }

    /// The entry of the newest erasure whose keys are no longer known.
    pub const fn last_forgotten_erasure(self) -> LogIndex {
        self.state.erasures.last_forgotten
    }

    /// The cluster time in milliseconds for the next wipe of a node whose wipes have covered the entries up to
    /// `wiped`, or `u64::MAX`. An erasure that is not urgent waits for `delay`.
    pub fn wipe_due_ms(self, wiped: LogIndex, delay: Duration) -> u64 {
        let due_ms = |erasure: &Arc<Erasure>| {
            if erasure.is_urgent { 0 } else { erasure.ts_ms.saturating_add(millis(delay)) }
        };
        let open = self
            .state
            .erasures
            .remembered()
            .filter(|it| self.state.erasures.last_entry_of(it) > wiped);
        open.map(due_ms).min().unwrap_or(u64::MAX)
    }

    /// Whether a report with this progress of all members would change the state at this cluster time.
    pub fn is_wipe_report_due(self, wiped: &BTreeMap<NodeId, LogIndex>, now_ms: u64) -> bool {
        self.state.erasures.by_node != *wiped || self.state.erasures.n_expired(now_ms) > 0
    }

    /// The tables whose rows [`StateMachine::erase_row`] has to see.
    pub fn tables_with_keys(self) -> Vec<Table> {
        let of_groups = self.state.groups.keys().flat_map(|&group| {
            [Table::State(group), Table::DeadLetters(group), Table::Steps(group)]
        });
        let asking = self.state.groups.keys().filter(|&&group| self.state.asks().n_kept(group) > 0);
        let of_groups = of_groups.chain(asking.copied().map(Table::Asks));
        of_groups
            .chain(self.state.scheduled().topics().keys().copied().map(Table::Scheduled))
            .collect()
    }

    /// The keys whose old events the readers of sources must leave out. Only a restore or a recovery adds any.
    pub fn erased_keys(self) -> ErasedKeys {
        self.state.ancestry.as_ref().map(|it| it.erased_keys.clone()).unwrap_or_default()
    }

    /// The erasures whose bytes some node may still have, oldest first.
    pub fn pending(self) -> &'a [Arc<Erasure>] {
        &self.state.erasures.pending
    }

    /// Checks that the table of erasures has capacity for a further erasure.
    ///
    /// # Errors
    /// If the pending erasures leave no capacity for an erasure with this scope.
    pub fn check_capacity(self, scope: &ErasureScope) -> Result<(), Refused> {
        self.state.erasures.check_capacity(scope)
    }

    /// The same entry, or `None` if this history has not reached it. An entry beyond the last erasure is from a lost
    /// history, as after the data directories were put back from a snapshot. It says nothing about the erasures of this
    /// history.
    fn reached(self, index: Option<LogIndex>) -> Option<LogIndex> {
        index.filter(|&index| index <= self.last_erased_entry())
    }
}
