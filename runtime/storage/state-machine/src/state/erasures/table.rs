//! The bounded table of erasures, and how far each node has wiped them from its files.
//!
//! ```text
//!   pending ── every member has reported ──▶ wiped ── after a week, or to make room ──▶ forgotten
//!      ▲                                       │
//!      └──── its data reaches the log again ───┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::Refused;
use tidings_types::erasure::{ALL_ERASURES_BYTES_MAX, Erasure, ErasureScope};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

/// The time for which an erasure is remembered. For so long, copies from before it can be cleaned: backups, and
/// directories that were put back.
pub(crate) const REMEMBERED_MS: u64 = 7 * 24 * 3_600_000;
/// The number of the newest pending and wiped erasures with which late data is compared, which bounds the cost.
const WATCHED_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Erasures {
    /// The erasures whose bytes some node may still have, oldest first.
    pub(crate) pending: Arc<Vec<Arc<Erasure>>>,
    /// The erasures that every member has wiped, oldest first.
    wiped: Arc<Vec<Arc<Erasure>>>,
    /// The last entry with late data, by the index of its pending erasure.
    late: Arc<BTreeMap<LogIndex, LogIndex>>,
    /// The last entry with an erasure or with late data.
    pub(crate) last_entry: LogIndex,
    /// The cluster time of the newest erasure.
    pub(crate) newest_ms: u64,
    /// The newest erasure that has left the table.
    pub(crate) last_forgotten: LogIndex,
    /// The last entry that the wipes of each member have covered.
    pub(crate) by_node: BTreeMap<NodeId, LogIndex>,
}

fn n_bytes(erasures: &[Arc<Erasure>]) -> usize {
    erasures.iter().map(|erasure| erasure.scope.n_bytes()).sum()
}

/// Moves the chosen erasures to another list, which stays in order.
fn transfer(
    from: &mut Arc<Vec<Arc<Erasure>>>,
    to: &mut Arc<Vec<Arc<Erasure>>>,
    is_chosen: impl Fn(&Erasure) -> bool,
) {
    let to = Arc::make_mut(to);
    to.extend(Arc::make_mut(from).extract_if(.., |erasure| is_chosen(erasure)));
    to.sort_by_key(|erasure| erasure.index);
}

impl Erasures {
    pub(crate) fn check_capacity(&self, scope: &ErasureScope) -> Result<(), Refused> {
        let has_capacity = n_bytes(&self.pending) + scope.n_bytes() <= ALL_ERASURES_BYTES_MAX;
        has_capacity.then_some(()).ok_or(Refused::TooManyErasures)
    }

    /// Adds an erasure, after [`Self::check_capacity`].
    pub(crate) fn add(&mut self, erasure: Arc<Erasure>) {
        self.last_entry = erasure.index;
        self.newest_ms = erasure.ts_ms;
        Arc::make_mut(&mut self.pending).push(erasure);
        let mut used_bytes = n_bytes(&self.pending) + n_bytes(&self.wiped);
        let in_the_way = self.wiped.iter().take_while(|erasure| {
            let is_full = used_bytes > ALL_ERASURES_BYTES_MAX;
            used_bytes -= erasure.scope.n_bytes();
            is_full
        });
        self.forget(in_the_way.count());
    }

    pub(crate) fn remembered(&self) -> impl Iterator<Item = &Arc<Erasure>> {
        self.wiped.iter().chain(self.pending.iter())
    }

    /// The last entry that a wipe of this erasure must cover.
    pub(crate) fn last_entry_of(&self, erasure: &Erasure) -> LogIndex {
        self.late.get(&erasure.index).copied().unwrap_or(erasure.index)
    }

    /// Notes that the entry `index` has data of the recent erasures that `is_concerned` chooses. They need another
    /// wipe.
    pub(crate) fn note_late_data(
        &mut self,
        index: LogIndex,
        is_concerned: impl Fn(&Erasure) -> bool,
    ) {
        let lists = [&self.pending, &self.wiped].into_iter();
        let watched = lists.flat_map(|list| list.iter().rev().take(WATCHED_MAX));
        let late: Vec<_> =
            watched.filter(|it| is_concerned(it)).map(|it| (it.index, index)).collect();
        if !late.is_empty() {
            self.last_entry = index;
            Arc::make_mut(&mut self.late).extend(late);
            transfer(&mut self.wiped, &mut self.pending, |it| self.late.contains_key(&it.index));
        }
    }

    /// Takes the progress of all members.
    pub(crate) fn report(&mut self, by_node: BTreeMap<NodeId, LogIndex>, now_ms: u64) {
        let everywhere = by_node.values().copied().min().unwrap_or_default();
        self.by_node = by_node;
        Arc::make_mut(&mut self.late).retain(|_, last| *last > everywhere);
        transfer(&mut self.pending, &mut self.wiped, |erasure| {
            erasure.index <= everywhere && !self.late.contains_key(&erasure.index)
        });
        self.forget(self.n_expired(now_ms));
    }

    /// How many wiped erasures the next report forgets.
    pub(crate) fn n_expired(&self, now_ms: u64) -> usize {
        self.wiped.partition_point(|it| it.ts_ms.saturating_add(REMEMBERED_MS) <= now_ms)
    }

    fn forget(&mut self, n_oldest: usize) {
        for erasure in Arc::make_mut(&mut self.wiped).drain(..n_oldest) {
            self.last_forgotten = self.last_forgotten.max(erasure.index);
        }
    }
}
