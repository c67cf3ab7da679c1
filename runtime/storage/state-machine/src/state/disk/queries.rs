//! The disk space that topics and groups hold, and how much more they may take.

use std::collections::BTreeMap;

use tidings_types::disk_quota::{DiskQuotas, Holder, QuotaLimits, quota_bytes};
use tidings_types::id::GroupId;
use tidings_types::name::{CredentialName, GroupName};

use crate::state::StateMachine;

/// The approximate number of quotas that the topics which an outbox has created take together: each is also charged
/// this fraction of the others. With a single quota, one full topic would stop the whole outbox.
const OUTBOX_QUOTAS: u64 = 4;

/// The multiple of its quota up to which a shared topic takes events from other cells. The quota shrinks with the spare
/// space, so such a topic still leaves a fifth of a small disk to the others.
const OVERFLOW_QUOTAS: u64 = 4;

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
                (Holder::Steps(id), group.steps.result_bytes() as u64),
                (
                    Holder::DeadLetters(id),
                    group.dead_letters.held_bytes() + group.ended_journals.dead_letter_bytes(),
                ),
                (Holder::Replies(id), self.state.requests().reply_bytes(id)),
            ]
        });
        events.chain(scheduled).chain(of_groups).filter(|&(_, n_bytes)| n_bytes > 0)
    }

    /// The credential that has created the topic of this holder under its prefix. All such topics of a credential
    /// have one quota together, or it could take a further quota with each new topic.
    pub fn quota_owner(self, holder: Holder) -> Option<&'a CredentialName> {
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

    pub const fn disk_quotas(self) -> &'a DiskQuotas {
        &self.state.disk_quotas
    }

    /// The decision for a disk with these limits, if it differs from the current decision. A holder that was
    /// stopped continues at seven eighths of its quota, so that the decision does not flap.
    pub fn due_disk_quotas(self, limits: QuotaLimits) -> Option<DiskQuotas> {
        let QuotaLimits { quota_bytes, burst_allowance_bytes, is_disk_full } = limits;
        let current = &self.state.disk_quotas;
        let mut usage = self.charged_usage(quota_bytes);
        usage.retain(|(holder, _)| !matches!(holder, Holder::Replies(_)));
        let reply_limits = self.due_reply_limits(limits, &usage);
        let mut due = DiskQuotas {
            quota_bytes,
            burst_allowances: self.due_burst_allowances(burst_allowance_bytes),
            reply_limits,
            is_disk_full,
            ..DiskQuotas::default()
        };
        for (holder, n_bytes) in usage {
            let slack = if current.is_used_up_here(holder) { quota_bytes / 8 } else { 0 };
            if n_bytes < quota_bytes - slack {
                continue;
            }
            due.used_up.insert(holder);
            if let Holder::Events(topic) = holder
                && self.state.cells().is_shared(topic)
                && (is_disk_full || n_bytes / OVERFLOW_QUOTAS >= quota_bytes)
            {
                due.overflowing.insert(topic);
            }
        }
        for (&topic, &cell) in &self.state.link.full_elsewhere {
            if due.used_up.insert(Holder::Events(topic)) {
                due.full_elsewhere.insert(topic, cell);
            }
        }
        // Errors name the quota, so it must not be far from the truth.
        let has_moved = current.quota_bytes.abs_diff(quota_bytes) > current.quota_bytes / 4;
        let differs = due.used_up != current.used_up
            || due.burst_allowances != current.burst_allowances
            || !due.reply_limits.is_empty()
            || due.full_elsewhere != current.full_elsewhere
            || due.overflowing != current.overflowing
            || due.is_disk_full != current.is_disk_full;
        (differs || has_moved && !due.used_up.is_empty()).then_some(due)
    }

    /// The bytes by which the state of a group may grow, within its limit and its quota of a disk with these
    /// spare bytes. The rows of its asks count only towards the quota: they go when handlers succeed, which may need capacity.
    pub fn state_capacity_bytes(self, group: GroupId, spare_bytes: u64) -> u64 {
        let found = self.state.groups.get(&group);
        let Some(found) = found.filter(|_| self.state.disk_quotas.may_grow(Holder::State(group)))
        else {
            return 0;
        };
        let n_bytes = found.state.map_or(0, |totals| totals.n_bytes);
        let of_limit = found.state_bytes_max.map_or(u64::MAX, |it| it.saturating_sub(n_bytes));
        quota_bytes(spare_bytes)
            .saturating_sub(n_bytes + self.state.asks().n_bytes(group))
            .min(of_limit)
    }

    /// The limits of the groups whose replies exceed them. `usage` lists all other data.
    fn due_reply_limits(
        self,
        limits: QuotaLimits,
        usage: &[(Holder, u64)],
    ) -> BTreeMap<GroupId, u64> {
        let largest_bytes = usage.iter().map(|&(_, n_bytes)| n_bytes).max().unwrap_or(0);
        let usage: BTreeMap<_, _> = usage.iter().copied().collect();
        let mut due = BTreeMap::new();
        for &group in self.state.groups.keys() {
            let state_bytes = usage.get(&Holder::State(group)).copied().unwrap_or(0);
            let bytes_max = limits.reply_bytes_max(state_bytes, largest_bytes);
            if self.state.requests().reply_bytes(group) > bytes_max {
                due.insert(group, bytes_max);
            }
        }
        due
    }

    /// The outbox without a credential that has created the topic of this holder.
    fn creating_outbox(self, holder: Holder) -> Option<&'a GroupName> {
        let (Holder::Events(topic) | Holder::Scheduled(topic)) = holder else { return None };
        self.state.topics.get(topic)?.outbox.as_ref()
    }

    /// As [`Self::usage`], with the bytes that count against the quota of each holder.
    fn charged_usage(self, quota_bytes: u64) -> Vec<(Holder, u64)> {
        let usage: Vec<_> = self.usage().collect();
        let for_siblings = |n_bytes: u64| n_bytes.min(quota_bytes) / OUTBOX_QUOTAS;
        let mut of_credentials = BTreeMap::<_, u64>::new();
        let mut of_outboxes = BTreeMap::<_, u64>::new();
        for &(holder, n_bytes) in &usage {
            if let Some(owner) = self.quota_owner(holder) {
                *of_credentials.entry(owner).or_default() += n_bytes;
            } else if let Some(outbox) = self.creating_outbox(holder) {
                *of_outboxes.entry(outbox).or_default() += for_siblings(n_bytes);
            }
        }
        let charge = |(holder, n_bytes): (Holder, u64)| {
            let of_credential = self.quota_owner(holder).and_then(|it| of_credentials.get(it));
            let of_outbox = self.creating_outbox(holder).and_then(|it| of_outboxes.get(it));
            let of_siblings = of_outbox.map_or(0, |total| total - for_siblings(n_bytes));
            (holder, of_credential.copied().unwrap_or(n_bytes + of_siblings))
        };
        usage.into_iter().map(charge).collect()
    }
}
