//! The [burst allowances](tidings_types::disk_quota) of groups: the bytes that they have emitted to full topics.
//!
//! When retention deletes events of a full topic, the groups that have settled them may emit these bytes again. So a
//! handler that emits as much as it handles gets through a backlog that is larger than the free space.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_types::disk_quota::{BurstAllowance, DiskQuotas, Holder};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::Records;
use tidings_types::name::GroupName;

use crate::state::StateMachine;
use crate::state::disk::queries::DiskQueries;
use crate::state::groups::table::group_mut;

/// Counts a section that a group has emitted towards its burst allowance, if the topic is full.
pub(crate) fn charge_burst_allowance(state: &mut StateMachine, group: GroupId, records: &Records) {
    if state.disk_quotas.check_topic(records.topic, records.timing()).is_ok() {
        return;
    }
    let Ok(group) = group_mut(&mut state.groups, group) else { return };
    // The store does not compress scheduled events.
    let n_bytes = if records.is_scheduled() { records.n_bytes() } else { records.stored_bytes() };
    let balance = group.balances.of(records.topic);
    *balance = balance.saturating_add_unsigned(n_bytes as u64);
}

/// Divides the bytes that a full topic has lost among those of its groups that use their burst allowance.
pub(crate) fn repay_burst_allowances(state: &mut StateMachine, topic: TopicId, freed_bytes: u64) {
    if !state.disk_quotas.used_up.contains(&Holder::Events(topic)) {
        return;
    }
    let is_debtor =
        |id: &GroupId| state.groups.get(id).is_some_and(|group| group.balances.n_bytes() > 0);
    let debtors: Vec<GroupId> = state.readers.of(topic).filter(is_debtor).collect();
    for &id in &debtors {
        let balances = &mut group_mut(&mut state.groups, id).expect("just listed").balances;
        let repaid_bytes = (freed_bytes / debtors.len() as u64).min(balances.n_bytes());
        let balance = balances.of(topic);
        *balance = balance.saturating_sub_unsigned(repaid_bytes);
    }
}

/// Takes the leader's decision, and ends the balances of the topics that have capacity again.
pub(crate) fn set_disk_quotas(state: &mut StateMachine, quotas: DiskQuotas) {
    for group in state.groups.values_mut().filter(|group| !group.balances.is_empty()) {
        Arc::make_mut(group).balances.retain_full(&quotas);
    }
    state.disk_quotas = quotas;
}

impl DiskQueries<'_> {
    /// The groups that have used at least half of a burst allowance of this size. A group that was stopped continues at
    /// seven eighths of its limit, so that the decision does not flap.
    pub(crate) fn due_burst_allowances(
        self,
        burst_allowance_bytes: u64,
    ) -> BTreeMap<GroupName, BurstAllowance> {
        let levels = [
            (BurstAllowance::UsedUp, burst_allowance_bytes),
            (BurstAllowance::HalfUsed, burst_allowance_bytes / 2),
        ];
        let mut due = BTreeMap::new();
        for group in self.state.groups.values().filter(|group| group.balances.n_bytes() > 0) {
            let current = self.state.disk_quotas.burst_allowances.get(&group.name).copied();
            let reached = levels.into_iter().find(|&(level, limit)| {
                let slack = if current >= Some(level) { limit / 8 } else { 0 };
                group.balances.n_bytes() >= limit - slack
            });
            due.extend(reached.map(|(level, _)| (group.name.clone(), level)));
        }
        due
    }
}
