//! The disk space that topics and groups hold, and how much more they may take.

use std::collections::BTreeMap;

use tidings_types::disk_share::{DiskShares, Holder, ShareLimits, share_bytes};
use tidings_types::id::GroupId;
use tidings_types::name::{CredentialName, GroupName};

use crate::state::StateMachine;

/// The approximate number of shares that the topics which an outbox has created take together: each is also charged
/// this fraction of the others. With a single share, one full topic would stop the whole outbox.
const OUTBOX_SHARES: u64 = 4;

/// Queries about disk usage and its limits.
#[derive(Clone, Copy, Debug)]
pub struct DiskQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn disk(&self) -> DiskQueries<'_> {
        DiskQueries { state: self }
    }
}

impl<'a> DiskQueries<'a> {
    /// Each holder that has data, with its bytes. Files take more space, because of indexes and garbage.
    pub fn usage(self) -> impl Iterator<Item = (Holder, u64)> {
        let events =
            self.state.topics.iter().map(|(id, it)| (Holder::Events(id), it.spans.n_bytes()));
        let scheduled = self
            .state
            .scheduled()
            .topics()
            .iter()
            .map(|(&id, it)| (Holder::Scheduled(id), it.n_bytes));
        let of_groups = self.state.groups.iter().flat_map(|(&id, group)| {
            [
                (
                    Holder::State(id),
                    self.state.groups().state_totals(id).map_or(0, |totals| totals.n_bytes),
                ),
                (Holder::DeadLetters(id), group.dead_letters.held_bytes()),
            ]
        });
        events.chain(scheduled).chain(of_groups).filter(|&(_, n_bytes)| n_bytes > 0)
    }

    /// The credential that has created the topic of this holder under its prefix. All such topics of a credential
    /// have one share together, or it could take a further share with each new topic.
    pub fn share_owner(self, holder: Holder) -> Option<&'a CredentialName> {
        let (Holder::Events(topic) | Holder::Scheduled(topic)) = holder else { return None };
        let topic = self.state.topics.get(topic)?;
        let creator = topic.creator.as_ref()?;
        self.state
            .credentials
            .get(creator)?
            .permissions
            .may_publish_by_prefix(&topic.name)
            .then_some(creator)
    }

    pub const fn disk_shares(self) -> &'a DiskShares {
        &self.state.disk_shares
    }

    /// The decision for a disk with these limits, if it differs from the current decision. A holder that was
    /// stopped continues at seven eighths of its share, so that the decision does not flap.
    pub fn due_disk_shares(self, limits: ShareLimits) -> Option<DiskShares> {
        let ShareLimits { share_bytes, overdraft_bytes, is_disk_full } = limits;
        let current = &self.state.disk_shares;
        let used_up =
            self.charged_usage(share_bytes).into_iter().filter_map(|(holder, n_bytes)| {
                let slack = if current.used_up.contains(&holder) { share_bytes / 8 } else { 0 };
                (n_bytes >= share_bytes - slack).then_some(holder)
            });
        let due = DiskShares {
            share_bytes,
            used_up: used_up.collect(),
            overdrafts: self.due_overdrafts(overdraft_bytes),
            is_disk_full,
        };
        // Errors name the share, so it must not be far from the truth.
        let has_moved = current.share_bytes.abs_diff(share_bytes) > current.share_bytes / 4;
        let differs = due.used_up != current.used_up
            || due.overdrafts != current.overdrafts
            || due.is_disk_full != current.is_disk_full;
        (differs || has_moved && !due.used_up.is_empty()).then_some(due)
    }

    /// The bytes by which the state of a group may grow, within its limit and its share of a disk with these
    /// spare bytes. The rows of its asks count only towards the share: they go when handlers succeed, which may need room.
    pub fn state_room_bytes(self, group: GroupId, spare_bytes: u64) -> u64 {
        let found = self.state.groups.get(&group);
        let Some(found) = found.filter(|_| self.state.disk_shares.may_grow(Holder::State(group)))
        else {
            return 0;
        };
        let n_bytes = found.state.map_or(0, |totals| totals.n_bytes);
        let of_limit = found.state_bytes_max.map_or(u64::MAX, |it| it.saturating_sub(n_bytes));
        share_bytes(spare_bytes)
            .saturating_sub(n_bytes + self.state.asks().n_bytes(group))
            .min(of_limit)
    }

    /// The outbox without a credential that has created the topic of this holder.
    fn creating_outbox(self, holder: Holder) -> Option<&'a GroupName> {
        let (Holder::Events(topic) | Holder::Scheduled(topic)) = holder else { return None };
        self.state.topics.get(topic)?.outbox.as_ref()
    }

    /// As [`Self::usage`], with the bytes that count against the share of each holder.
    fn charged_usage(self, share_bytes: u64) -> Vec<(Holder, u64)> {
        let usage: Vec<_> = self.usage().collect();
        let for_siblings = |n_bytes: u64| n_bytes.min(share_bytes) / OUTBOX_SHARES;
        let mut of_credentials = BTreeMap::<_, u64>::new();
        let mut of_outboxes = BTreeMap::<_, u64>::new();
        for &(holder, n_bytes) in &usage {
            if let Some(owner) = self.share_owner(holder) {
                *of_credentials.entry(owner).or_default() += n_bytes;
            } else if let Some(outbox) = self.creating_outbox(holder) {
                *of_outboxes.entry(outbox).or_default() += for_siblings(n_bytes);
            }
        }
        let charge = |(holder, n_bytes): (Holder, u64)| {
            let of_credential = self.share_owner(holder).and_then(|it| of_credentials.get(it));
            let of_outbox = self.creating_outbox(holder).and_then(|it| of_outboxes.get(it));
            let of_siblings = of_outbox.map_or(0, |total| total - for_siblings(n_bytes));
            (holder, of_credential.copied().unwrap_or(n_bytes + of_siblings))
        };
        usage.into_iter().map(charge).collect()
    }
}
