//! Disks that run short of space, so that topics use up their quotas while the first group emits to them.
//!
//! I45: the groups work off their backlogs before the disks get their space back. Only a group that has used up capacity
//! of its own may wait for that space.

use std::time::Duration;

use bytes::Bytes;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::disk_quota::{DiskQuotas, Holder, QuotaLimits};
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::records::Records;

use crate::plan::{STATEFUL_GROUP, group_name, topic_id};
use crate::simulation::Simulation;

/// The free space of a disk without a shortage.
const AMPLE_BYTES: u64 = u64::MAX / 2;
/// The number of events per emit. The handlers of the first group emit for each event whose offset is a multiple of
/// this number.
const OFFSETS_PER_EMIT: u64 = 4;

/// The bytes of dead letters that a group may have, however small its quota is.
const DEAD_LETTER_BYTES_MIN: u64 = 256 << 10;

/// How far the shortage of a run has got.
#[derive(Debug, Default)]
pub(crate) struct DiskShortage {
    has_ended: bool,
    /// An upper bound for the bytes that the first group can have been charged.
    emitted_bytes: u64,
    has_emitted_at_quota: bool,
}

/// The real limits, scaled down to the kilobytes that a run stores.
pub(crate) fn scaled_limits(spare_bytes: u64) -> QuotaLimits {
    let limits = QuotaLimits::of_spare(spare_bytes);
    QuotaLimits {
        quota_bytes: limits.quota_bytes >> 21,
        burst_allowance_bytes: limits.burst_allowance_bytes >> 16,
        ..limits
    }
}

impl Simulation {
    /// The free space of a disk that has no fault now.
    pub(crate) fn free_bytes(&self) -> u64 {
        match self.plan.shortage {
            Some(shortage) if self.now_us >= shortage.start_us && !self.shortage.has_ended => {
                shortage.free_bytes
            }
            _ => AMPLE_BYTES,
        }
    }

    /// Lets another program take the space of all disks, and lets each node measure it, as its log thread would.
    pub(crate) fn measure_disks(&self) {
        if self.plan.shortage.is_none() {
            return;
        }
        for node in &self.nodes {
            let Some(disk) = node.disk.as_ref() else { continue };
            if disk.n_free_bytes() > self.free_bytes() {
                disk.memory().set_free_bytes(self.free_bytes());
            }
            if let Some(store) = node.store() {
                store.reader.measure_space();
            }
        }
    }

    /// The result of a handler that has succeeded. In a run with a shortage, the first group emits to all topics,
    /// also to its own. An event that emits does so in each attempt, and also after the faults have ended.
    pub(crate) fn succeed(
        &mut self,
        at: usize,
        group: GroupId,
        delivery: &Delivery,
    ) -> DeliveryResult {
        let emits = self.plan.shortage.is_some()
            && self.admin.groups().first() == Some(&group)
            && delivery.offset.get().is_multiple_of(OFFSETS_PER_EMIT);
        if !emits {
            return DeliveryResult::Done;
        }
        let number = delivery.offset.get() / OFFSETS_PER_EMIT % u64::from(self.plan.n_topics);
        let later_ms = (!self.is_calm && self.rng.percent(20)).then(|| self.later_ms());
        let (_, section) = self.unanswered_event_for(topic_id(number as u32), later_ms);
        self.emit(at, delivery, section)
    }

    /// The result of a handler of the first group that has emitted a section, as a real worker decides it.
    pub(crate) fn emit(&mut self, at: usize, cause: &Delivery, section: Bytes) -> DeliveryResult {
        let records = Records::parse(section.clone()).expect("the simulator has built it");
        let topic = records.topic;
        let quotas = self.known_quotas(at);
        let group = group_name(0);
        let emission = cause.emission(group.as_str(), records.n_bytes());
        if let Err(refused) = quotas.check_emission(topic, records.timing(), &emission) {
            self.stats.emits_without_capacity += 1;
            let after = Duration::from_millis(self.rng.between(200, 600));
            let message = refused.to_string();
            return DeliveryResult::Retry { after, class: FailureClass::RetryIn, message };
        }
        self.count_emitted(&section);
        if quotas.used_up.contains(&Holder::Events(topic)) {
            self.stats.emits_at_quota += 1;
            self.shortage.has_emitted_at_quota = true;
        }
        DeliveryResult::DoneEmitting(vec![section])
    }

    pub(crate) fn count_emitted(&mut self, section: &Bytes) {
        let records = Records::parse(section.clone()).expect("the simulator has built it");
        self.shortage.emitted_bytes += records.n_bytes().max(records.stored_bytes()) as u64;
    }

    /// Whether a replica lets the state of the stateful group grow no further.
    pub(crate) fn is_state_at_its_quota(&self) -> bool {
        let mut replicas = self.nodes.iter().filter_map(|node| node.replica());
        replicas.any(|it| {
            it.state().disk().disk_quotas().used_up.contains(&Holder::State(STATEFUL_GROUP))
        })
    }

    /// A node knows the decision that it has applied, and an instance knows that of a leader.
    fn known_quotas(&self, at: usize) -> DiskQuotas {
        let leader = || self.nodes.iter().find(|node| node.leads())?.replica();
        let replica = self.node(at).replica().or_else(leader);
        replica.map(|replica| replica.state().disk().disk_quotas().clone()).unwrap_or_default()
    }

    /// Describes the backlog that a shortage has left. Once there is none, the disks get their space back.
    pub(crate) fn unworked_backlog(&mut self, leader: usize) -> Option<String> {
        let shortage = self.plan.shortage.filter(|_| !self.shortage.has_ended)?;
        if let Some(lag) = self.undelivered(leader) {
            let quotas = self.known_quotas(leader);
            // A group is stopped at seven sixteenths of its burst allowance at the earliest.
            let is_overdrawn = !quotas.burst_allowances.is_empty()
                && self.shortage.emitted_bytes
                    >= scaled_limits(shortage.free_bytes).burst_allowance_bytes / 3;
            let has_full_state = quotas.used_up.contains(&Holder::State(STATEFUL_GROUP));
            let has_full_dead_letters = self.node(leader).replica().is_some_and(|replica| {
                replica
                    .state()
                    .groups()
                    .all()
                    .any(|it| it.dead_letter_bytes >= DEAD_LETTER_BYTES_MIN)
            });
            if !is_overdrawn && !has_full_state && !has_full_dead_letters {
                return Some(format!("I45: a backlog is not worked off with {quotas:?}: {lag}"));
            }
        } else if self.shortage.has_emitted_at_quota {
            self.stats.backlogs_at_quota += 1;
        }
        self.shortage.has_ended = true;
        for at in 0..self.nodes.len() {
            self.free_space(at);
        }
        Some("the disks have just got their space back".to_owned())
    }
}
