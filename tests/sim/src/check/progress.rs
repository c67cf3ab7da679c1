//! I27: without faults, no worker of any member idles for 200 ms while an event could start there.
//! I32: while first attempts and retries both wait, both get their turn.
//!
//! An event *could start* if the earlier events of its key have succeeded, its back-off has ended, no
//! circuit breaker can hold it back, and neither a limit nor a pool is in its way. It need not start at a
//! member where it has failed or where many events fail, unless the other members idle too.
//!
//! Memory is an excuse only beyond the [`MemoryPromise`], however the scheduler divides its pools.

use std::collections::BTreeSet;

use tidings_core::declaration::Limit;
use tidings_types::limits::{BREAKER_PROBE_INTERVAL, PAYLOAD_BYTES_DEFAULT};

use crate::check::breakers::{REPORT_US, lets_pass, may_be_suspect};
use crate::check::group_model::{Failure, GroupModel, Stage, Unsettled, WorkerName};
use crate::plan::Plan;
use crate::stats::Stats;
use crate::workload::{Version, Workload, tenant};

const PATIENCE_US: u64 = 200_000;
/// Attempts of one kind that may start in a row while an attempt of the other kind waits.
const OVERTAKING_MAX: usize = 12;
/// An upper bound of the leader's bookkeeping and the record around a payload.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// The leader memory that a service can count on, whatever its own backlog or its neighbour's.
///
/// These numbers are the promise under "Scheduling" in `docs/reference/delivery.md`. Change them only with that page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryPromise {
    /// The size of the events that can run at once, with the largest event counted on top.
    running_bytes: usize,
    /// How many unsettled events the leader searches for one that can start.
    pub(crate) n_events: usize,
}

impl MemoryPromise {
    pub(crate) fn of(plan: &Plan) -> Self {
        let Workload { payload_bytes, tracked_events, .. } = plan.workload;
        let running_bytes = match plan.groups.len() {
            0 | 1 => payload_bytes / 4,
            2 => payload_bytes / 8,
            n => panic!("the book promises no memory to {n} services"),
        };
        Self { running_bytes, n_events: tracked_events / 4 }
    }
}

/// A worker that is up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkerStatus {
    pub(crate) name: WorkerName,
    pub(crate) version: Version,
    /// Whether it runs no handler.
    pub(crate) is_idle: bool,
}

/// A group at one moment.
pub(crate) struct Moment<'a> {
    pub(crate) model: &'a GroupModel,
    pub(crate) workload: &'a Workload,
    pub(crate) promise: MemoryPromise,
    /// All workers that are up.
    pub(crate) workers: &'a [WorkerStatus],
    pub(crate) has_several_members: bool,
    /// The largest payload of the run so far.
    pub(crate) largest_bytes: usize,
    /// Since when there has been one leader and no fault.
    pub(crate) from_us: u64,
    pub(crate) now_us: u64,
}

impl Moment<'_> {
    /// Checks the next event of each key.
    pub(crate) fn check(&self, stats: &mut Stats) -> Result<(), String> {
        let mut blocked_keys = BTreeSet::new();
        for (&order, event) in self.model.unsettled.iter().take(self.promise.n_events) {
            if matches!(event.stage, Stage::Done { .. }) || !blocked_keys.insert(event.key) {
                continue;
            }
            let Some(due_us) = self.due_us(event) else { continue };
            stats.progress_checks += 1;
            self.check_idle_workers(event, due_us)?;
            self.check_turns(order, event, due_us, stats)?;
        }
        Ok(())
    }

    /// Since when only workers, limits and memory can be in the way of the next event of a key.
    fn due_us(&self, event: &Unsettled) -> Option<u64> {
        let Stage::Due { at_us } = event.stage else { return None };
        let key_free_us = self.model.key_ended_us.get(&event.key).copied().unwrap_or_default();
        let due_us = at_us.max(key_free_us).max(self.from_us).max(self.model.crowded_us);
        let due_us = due_us.max(self.model.throttled_us).max(self.paused_until_us(event));
        let results = self.model.results.get(&event.breaker());
        let failed_us = event.failures.last().filter(|it| !it.is_wanted).map(|it| it.at_us);
        let judged_us = self.now_us.saturating_sub(PATIENCE_US);
        let passes = |results| lets_pass(results, failed_us, self.from_us, judged_us);
        let is_held = failed_us.is_some() && !results.is_some_and(passes);
        (due_us <= self.now_us && !is_held).then_some(due_us)
    }

    /// The end of the pause after a failure at an ejected member that had no substitute, because the only worker of
    /// the other member was restarting.
    fn paused_until_us(&self, event: &Unsettled) -> u64 {
        let Some(&Failure { node, at_us, .. }) = event.failures.last() else { return 0 };
        let crashes = self.model.worker_crashes.iter().rev();
        let mut crashes = crashes.take_while(|(crashed_us, _)| at_us < crashed_us + REPORT_US);
        let is_paused = crashes
            .any(|&(crashed_us, of)| of != node && crashed_us < at_us + REPORT_US)
            && may_be_suspect(self.model, event, node, self.from_us, at_us);
        if is_paused { at_us + BREAKER_PROBE_INTERVAL.as_micros() as u64 } else { 0 }
    }

    /// Since when a limit has been no reason to wait. `None` if the limit is a reason to wait now.
    fn unlimited_us(&self, limit: Limit, of_tenant: Option<u64>) -> Option<u64> {
        if limit == Limit::default() {
            return Some(0);
        }
        let is_full = limit
            .concurrency
            .is_some_and(|max| self.model.n_calls(of_tenant) >= max.get() as usize);
        (!is_full).then(|| self.last_change_us(of_tenant))
    }

    /// When an attempt last started or ended. Older events may have taken each place that was free.
    fn last_change_us(&self, of_tenant: Option<u64>) -> u64 {
        let started_us = self.model.recent_of(of_tenant).next_back().map(|it| it.started_us);
        let ended = self.model.key_ended_us.iter();
        let ended = ended.filter(|(key, _)| of_tenant.is_none_or(|it| tenant(**key) == it));
        ended.map(|(_, at_us)| *at_us).chain(started_us).max().unwrap_or_default()
    }

    /// Since when the pool of payloads has been no reason to wait. `None` if the pool is a reason
    /// to wait now.
    fn memory_free_us(&self, event: &Unsettled) -> Option<u64> {
        let size = |n_bytes: usize| n_bytes + EVENT_OVERHEAD_BYTES;
        let n_bytes_max = self.promise.running_bytes.saturating_sub(size(self.largest_bytes));
        let n_running: usize = self.model.running.iter().map(|it| size(it.n_bytes)).sum();
        let n_unsettled: usize = self.model.unsettled.values().map(|it| size(it.n_bytes)).sum();
        if n_unsettled <= n_bytes_max && n_bytes_max > 1 << 20 {
            return Some(0);
        }
        let fits = n_running == 0 || n_running + size(event.n_bytes) <= n_bytes_max;
        fits.then(|| self.last_change_us(None))
    }

    fn check_idle_workers(&self, event: &Unsettled, due_us: u64) -> Result<(), String> {
        let wait_us = self.workload.batching.map_or(0, |it| it.wait.as_micros() as u64);
        let is_long = |since_us: u64| since_us + wait_us + PATIENCE_US < self.now_us;
        let is_idle = |worker: &&WorkerStatus| {
            let ended_us =
                self.model.worker_ended_us.get(&worker.name).copied().unwrap_or_default();
            worker.is_idle && worker.version.always_gets(event.event_type) && is_long(ended_us)
        };
        if !is_long(due_us) {
            return Ok(());
        }
        let are_all_idle = self.workers.iter().all(|worker| is_idle(&worker));
        let must_take = |worker: &&WorkerStatus| {
            are_all_idle
                || !(self.may_avoid(event, worker.name.node) || self.may_routes_fill_cache())
        };
        let Some(worker) = self.workers.iter().filter(is_idle).find(must_take) else {
            return Ok(());
        };
        // An event may have waited for a member whose only worker has just crashed.
        if are_all_idle && !is_long(self.last_change_us(None)) && self.has_routes() {
            return Ok(());
        }
        let free_since = [
            self.unlimited_us(self.workload.limit, None),
            self.unlimited_us(self.workload.tenant_limit, Some(tenant(event.key))),
            self.memory_free_us(event),
        ];
        if !free_since.into_iter().all(|since_us| since_us.is_some_and(is_long))
            || self.is_turn_of_tenant_held(event)
        {
            return Ok(());
        }
        let WorkerName { node, number } = worker.name;
        Err(format!(
            "I27: worker ({node}, {number}) idles, and {event:?} could start since {due_us} µs"
        ))
    }

    /// Whether another event of the same tenant may have its turn at the tenant's limit, and wait for a
    /// worker of the version that handles it. If it gave up that turn, it could wait for ever.
    fn is_turn_of_tenant_held(&self, event: &Unsettled) -> bool {
        let holds_turn = |other: &Unsettled| {
            other.key != event.key
                && tenant(other.key) == tenant(event.key)
                && match other.stage {
                    Stage::Due { at_us } => at_us <= self.now_us || self.is_routed(other),
                    stage => stage == Stage::GivenUp,
                }
                && !self.is_for_all(other)
        };
        self.workload.tenant_limit != Limit::default()
            && self.model.unsettled.values().any(holds_turn)
    }

    fn is_for_all(&self, event: &Unsettled) -> bool {
        self.workers.iter().all(|worker| worker.version.always_gets(event.event_type))
            && !self.is_routed(event)
    }

    /// Whether the leader may prefer other members to this member for an event.
    fn may_avoid(&self, event: &Unsettled, node: u32) -> bool {
        let judged_us = self.now_us.saturating_sub(PATIENCE_US);
        self.has_several_members
            && (event.failures.iter().any(|failure| failure.node == node && !failure.is_wanted)
                || may_be_suspect(self.model, event, node, self.from_us, judged_us))
    }

    fn is_routed(&self, event: &Unsettled) -> bool {
        // The only worker of a member may be restarting at this moment.
        let failed_at = event.failures.iter().map(|failure| failure.node);
        let nodes = self.workers.iter().map(|worker| worker.name.node);
        nodes.chain(failed_at).any(|node| self.may_avoid(event, node))
    }

    fn has_routes(&self) -> bool {
        self.model.unsettled.values().any(|event| self.is_routed(event))
    }

    /// Whether events that wait for a busy member may keep other events out of a small cache.
    fn may_routes_fill_cache(&self) -> bool {
        self.workload.payload_bytes < PAYLOAD_BYTES_DEFAULT && self.has_routes()
    }

    /// Whether events that are ready for one version may fill the cache, so that no other event is read.
    fn is_cache_held(&self) -> bool {
        self.workload.payload_bytes <= 16 * (self.largest_bytes + EVENT_OVERHEAD_BYTES)
            && self.model.unsettled.values().any(|event| !self.is_for_all(event))
    }

    fn check_turns(
        &self,
        order: u64,
        event: &Unsettled,
        due_us: u64,
        stats: &mut Stats,
    ) -> Result<(), String> {
        let is_retry = event.has_committed_failure;
        let is_for_all = self.is_for_all(event);
        let has_turn = self.model.running.iter().any(|attempt| attempt.is_retry() == is_retry);
        if !is_for_all || has_turn || self.workload.tenant_limit != Limit::default() {
            return Ok(());
        }
        let ended_us = self.model.turn_ended_us.get(usize::from(is_retry)).copied();
        let since_us = due_us.max(ended_us.unwrap_or_default());
        stats.turn_checks += u64::from(!self.model.running.is_empty());
        let later =
            self.model.recent.iter().filter(|it| it.started_us > since_us + PATIENCE_US / 2);
        // A new leader reads only as far as its cache has capacity. It finds an event that failed under
        // its predecessor when the earlier events of the log have left the cache.
        let may_be_unread = self.workload.payload_bytes < PAYLOAD_BYTES_DEFAULT
            && event.failures.last().is_some_and(|failure| failure.at_us < self.from_us);
        let later = later.filter(|attempt| !may_be_unread || attempt.order > order);
        let n_overtaking = later.filter(|attempt| attempt.is_retry() != is_retry).count();
        if n_overtaking <= OVERTAKING_MAX || self.is_cache_held() || self.may_routes_fill_cache() {
            return Ok(());
        }
        Err(format!(
            "I32: {n_overtaking} attempts of the other kind have overtaken {event:?} since {since_us} µs"
        ))
    }
}
