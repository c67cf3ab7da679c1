//! The cancellations that wait for the rows of outboxes that are paused, failing or behind.
//!
//! Each outbox has its own list. A cancellation stays in it until the relay has published all rows that were committed
//! before that cancellation, however long that takes. So a full list refuses new cancellations, and drops none.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::Refused;
use tidings_types::erasure::KeyDigest;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::cancellation::{PendingAction, PendingCancellation, RowSelector};
use tidings_types::limits::PENDING_CANCELLATION_BYTES_MAX;
use tidings_types::name::CredentialName;
use tidings_types::offset::LogIndex;
use tidings_types::share::{Share, Usage};

/// The encoded size of a kept cancellation and its list besides their texts, rounded up.
const FIXED_BYTES: usize = 160;

/// A row that the relay of an outbox is about to store.
#[derive(Clone, Copy, Debug)]
pub struct OutboxRow<'a> {
    /// The topic that gets its event.
    pub topic: TopicId,
    /// Whether the event enters that topic at once, or at its time.
    pub timing: EventTiming,
    /// The event that it becomes.
    pub event: NewEvent<'a>,
    /// The time of its commit, in milliseconds since 1970 by the clock of the cluster.
    pub committed_ms: u64,
}

/// The pending cancellations, by the source of their outbox. No list is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingCancellations(BTreeMap<String, Arc<OutboxCancellations>>);

/// The pending cancellations of one outbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutboxCancellations {
    by_rows: BTreeMap<RowSelector, Vec<KeptCancellation>>,
    n_bytes: usize,
    /// The part of `n_bytes` that each credential holds.
    credential_bytes: BTreeMap<CredentialName, usize>,
}

/// A pending cancellation with the entry that has added it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptCancellation {
    pub(crate) index: LogIndex,
    /// Wall time of that entry, in milliseconds since 1970.
    pub(crate) cancelled_ms: u64,
    pub(crate) cancellation: PendingCancellation,
}

impl PendingCancellations {
    pub(crate) fn of(&self, outbox: &str) -> Option<&Arc<OutboxCancellations>> {
        self.0.get(outbox)
    }

    /// Adds a cancellation to the list of each outbox. No relay ends the list of an outbox that was removed from the
    /// settings, so the lists of other outboxes are dropped if their room is needed.
    ///
    /// # Errors
    /// If there is no room, or the credential has used up its share. Nothing is changed.
    pub(crate) fn add(
        &mut self,
        outboxes: &[String],
        kept: &KeptCancellation,
    ) -> Result<(), Refused> {
        let list_bytes = |outbox: &String| self.of(outbox).map_or(0, |list| list.n_bytes);
        let added_bytes: usize = outboxes.iter().map(|outbox| kept.n_bytes(outbox)).sum();
        let named_bytes: usize = outboxes.iter().map(list_bytes).sum();
        let all_bytes: usize = self.0.keys().map(list_bytes).sum();
        if named_bytes + added_bytes > PENDING_CANCELLATION_BYTES_MAX {
            return Err(Refused::TooManyPendingCancellations);
        }
        if let Some(name) = &kept.cancellation.by {
            let lists = outboxes.iter().filter_map(|outbox| self.of(outbox));
            let n_own: usize = lists.filter_map(|list| list.credential_bytes.get(name)).sum();
            let usage = Usage { n_own, n_others: named_bytes - n_own };
            Share::PendingCancellationBytes.check(
                PENDING_CANCELLATION_BYTES_MAX,
                usage,
                added_bytes,
            )?;
        }
        if all_bytes + added_bytes > PENDING_CANCELLATION_BYTES_MAX {
            self.0.retain(|outbox, _| outboxes.contains(outbox));
        }
        for outbox in outboxes {
            let list = Arc::make_mut(self.0.entry(outbox.clone()).or_default());
            let of_rows = list.by_rows.entry(kept.cancellation.rows).or_default();
            // A repeat covers all rows that the earlier cancellation covers.
            if let Some(earlier) =
                of_rows.iter_mut().find(|it| it.cancellation == kept.cancellation)
            {
                earlier.index = kept.index;
                earlier.cancelled_ms = earlier.cancelled_ms.max(kept.cancelled_ms);
            } else {
                of_rows.push(kept.clone());
                list.count(outbox, kept);
            }
        }
        Ok(())
    }

    /// Limits a cancellation of scheduled rows to one source.
    pub(crate) fn bind_source(
        &mut self,
        outbox: &str,
        cancellation: &PendingCancellation,
        source: KeyDigest,
    ) {
        let Some(list) = self.0.get_mut(outbox).map(Arc::make_mut) else { return };
        let of_rows = list.by_rows.get_mut(&cancellation.rows).into_iter().flatten();
        for kept in of_rows.filter(|it| it.cancellation == *cancellation) {
            kept.cancellation.action = PendingAction::DropScheduled { source: Some(source) };
        }
    }

    /// The sources of the outboxes for which cancellations wait.
    pub(crate) fn outboxes(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Drops the cancellations of an outbox, except those that are still needed.
    pub(crate) fn retain(&mut self, outbox: &str, is_needed: impl Fn(&KeptCancellation) -> bool) {
        let Some(list) = self.0.remove(outbox) else { return };
        let mut rest = OutboxCancellations::default();
        for kept in list.by_rows.values().flatten() {
            if is_needed(kept) {
                rest.by_rows.entry(kept.cancellation.rows).or_default().push(kept.clone());
                rest.count(outbox, kept);
            }
        }
        if !rest.by_rows.is_empty() {
            self.0.insert(outbox.to_owned(), Arc::new(rest));
        }
    }
}

impl OutboxCancellations {
    pub(crate) fn cancellations(&self) -> impl Iterator<Item = &PendingCancellation> {
        self.by_rows.values().flatten().map(|it| &it.cancellation)
    }

    fn count(&mut self, outbox: &str, kept: &KeptCancellation) {
        let n_bytes = kept.n_bytes(outbox);
        self.n_bytes += n_bytes;
        if let Some(name) = &kept.cancellation.by {
            *self.credential_bytes.entry(name.clone()).or_default() += n_bytes;
        }
    }

    /// Whether a cancellation names this key.
    pub(crate) fn has_key(&self, key: KeyDigest) -> bool {
        self.by_rows.contains_key(&RowSelector::Key(key))
    }

    /// The cancellations that name the key or the id of a row, and that came after its commit.
    ///
    /// A key stands for the events that its service would have had without a delay in the outbox. So it leaves out a
    /// scheduled row that was not due yet.
    pub(crate) fn covering(&self, row: &OutboxRow<'_>) -> Vec<&PendingCancellation> {
        let due_ms = if row.timing == EventTiming::Scheduled { row.event.time_ms } else { 0 };
        let since = |rows: RowSelector, wall_ms: u64| {
            let named = self.by_rows.get(&rows).into_iter().flatten();
            named.filter(move |it| it.cancelled_ms >= wall_ms).map(|it| &it.cancellation)
        };
        let key = RowSelector::Key(KeyDigest::of(row.event.key));
        let id = RowSelector::Id(KeyDigest::of(row.event.id.as_bytes()));
        since(key, row.committed_ms.max(due_ms)).chain(since(id, row.committed_ms)).collect()
    }
}

impl KeptCancellation {
    /// Its size in the list of this outbox.
    fn n_bytes(&self, outbox: &str) -> usize {
        let PendingCancellation { topic, by, .. } = &self.cancellation;
        let topic_bytes = topic.as_ref().map_or(0, |name| name.as_str().len());
        let credential_bytes = by.as_ref().map_or(0, |name| name.as_str().len());
        FIXED_BYTES + outbox.len() + topic_bytes + credential_bytes
    }
}
