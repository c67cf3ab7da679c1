//! The demand of a consumer: its waiting requests, the workers that they need, and the time to answer a request.
//!
//! The leader gives batches only to workers. They exist only while the client asks for events or has leased some, so no
//! event waits at a node for a client that is gone.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tidings_types::id::WorkerId;

use crate::http_consumers::error::WAITING_REQUESTS_MAX;
use crate::http_consumers::request::LeaseTerms;
use crate::http_consumers::resize::{Resize, SURPLUS_WAIT};
use crate::http_consumers::spare_workers::SpareWorkers;

/// The most workers of one consumer.
pub const WORKERS_MAX: usize = 1_024;
/// How long single events wait for further events that are probably on their way.
const FILL_WAIT: Duration = Duration::from_millis(5);
/// The shortest wait of a request. The leader needs a moment to deliver to new workers.
const WAIT_MIN: Duration = Duration::from_millis(100);
/// The workers that a client gets in place of those whose handlers do not end.
const OVERDUE_MAX: usize = 256;

/// The requests and workers of one consumer. `R` replies to a request.
#[derive(Debug)]
pub(super) struct Demand<R> {
    /// The workers of a client that takes runs. Other clients need a worker for each event.
    n_planned: Option<usize>,
    /// The workers without a batch.
    idle: BTreeSet<WorkerId>,
    /// The workers whose batch waits for a request, and since when. Oldest first.
    offers: VecDeque<(WorkerId, Duration)>,
    /// The workers whose batch is leased.
    busy: BTreeSet<WorkerId>,
    /// The busy workers whose handler goes on after its timeout. Other workers take their places.
    overdue: BTreeSet<WorkerId>,
    /// The requests that wait for events, oldest first.
    waiting: VecDeque<Waiting<R>>,
    /// The offers at the last grant. About as many keys will have an event again.
    n_expected: usize,
    /// Since when there are more workers than needed.
    surplus_since: Option<Duration>,
    pub(super) spares: SpareWorkers,
    /// Whether a subscription takes events.
    pub(super) is_subscribed: bool,
}

/// A request without a reply.
#[derive(Debug)]
pub(super) struct Waiting<R> {
    pub(super) reply: R,
    pub(super) terms: LeaseTerms,
    until: Duration,
}

impl<R> Demand<R> {
    pub(super) fn new(n_planned: Option<usize>) -> Self {
        Self {
            n_planned,
            idle: BTreeSet::new(),
            offers: VecDeque::new(),
            busy: BTreeSet::new(),
            overdue: BTreeSet::new(),
            waiting: VecDeque::new(),
            n_expected: usize::MAX,
            surplus_since: None,
            spares: SpareWorkers::default(),
            is_subscribed: false,
        }
    }

    /// The demand of a client that takes runs on this many workers, and can claim events.
    pub(super) fn with_spares(n_planned: usize) -> Self {
        Self { spares: SpareWorkers::enabled(), ..Self::new(Some(n_planned)) }
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Queues a request. Returns its reply if too many requests wait.
    pub(super) fn wait(&mut self, reply: R, terms: LeaseTerms, now: Duration) -> Result<(), R> {
        if self.waiting.len() >= WAITING_REQUESTS_MAX {
            return Err(reply);
        }
        self.waiting.push_back(Waiting { reply, terms, until: now + terms.wait.max(WAIT_MIN) });
        Ok(())
    }

    /// Takes out the requests that have waited long enough, and the requests that `is_void` selects.
    pub(super) fn end_waits(&mut self, now: Duration, is_void: impl Fn(&R) -> bool) -> Vec<R> {
        let has_ended = |request: &Waiting<R>| request.until <= now || is_void(&request.reply);
        if !self.waiting.iter().any(has_ended) {
            return Vec::new();
        }
        let ended: VecDeque<_>;
        (ended, self.waiting) = self.waiting.drain(..).partition(has_ended);
        ended.into_iter().map(|request| request.reply).collect()
    }

    /// Notes that a worker has a batch.
    pub(super) fn offer(&mut self, worker: WorkerId, now: Duration) {
        if self.idle.remove(&worker) {
            self.offers.push_back((worker, now));
        }
    }

    /// Takes out the oldest request, if it is time to answer it.
    ///
    /// Single events arrive one by one, and the node cannot see the last one coming. So it waits briefly, but only for
    /// as many events as the request before has found.
    pub(super) fn next_request(&mut self, now: Duration) -> Option<Waiting<R>> {
        let idx = self.first_taker()?;
        let n_wanted = self.waiting.get(idx)?.terms.n_events_max;
        let &(_, since) = self.offers.front()?;
        let may_fill =
            self.n_planned.is_none() && self.offers.len() < n_wanted.min(self.n_expected);
        if may_fill && now < since + FILL_WAIT {
            return None;
        }
        self.n_expected = self.offers.len();
        self.waiting.remove(idx)
    }

    /// Lets a request continue to wait, because the workers had no event for it after all.
    pub(super) fn put_back(&mut self, request: Waiting<R>) {
        self.waiting.push_front(request);
    }

    /// The index of the oldest request that takes events.
    fn first_taker(&self) -> Option<usize> {
        self.waiting.iter().position(|request| request.terms.n_events_max > 0)
    }

    /// The next offer to take.
    pub(super) fn oldest_offer(&self) -> Option<WorkerId> {
        self.offers.front().map(|&(worker, _)| worker)
    }

    /// Since when the oldest offer has waited.
    pub(super) fn offered_at(&self) -> Option<Duration> {
        self.offers.front().map(|&(_, since)| since)
    }

    /// Takes the oldest offer. Its worker is busy until it is [freed](Self::free).
    pub(super) fn take_offer(&mut self) {
        self.busy.extend(self.offers.pop_front().map(|(worker, _)| worker));
    }

    pub(super) fn free(&mut self, worker: WorkerId) {
        if worker.is_spare() {
            self.spares.free(worker);
        }
        self.overdue.remove(&worker);
        self.idle.extend(self.busy.take(&worker));
    }

    /// Notes that the handler of a busy worker goes on after its timeout.
    pub(super) fn set_overdue(&mut self, worker: WorkerId) {
        if self.overdue.len() < OVERDUE_MAX {
            self.overdue.insert(worker);
        }
    }

    /// Adds missing workers at once, and removes surplus workers after [`SURPLUS_WAIT`].
    pub(super) fn resize(&mut self, now: Duration) -> Resize {
        let n_wanted: usize = self.waiting.iter().map(|request| request.terms.n_events_max).sum();
        let n_needed = self
            .n_planned
            .filter(|_| n_wanted > 0 || self.is_subscribed)
            .map(|n_planned| {
                (n_planned + self.overdue.len())
                    .saturating_sub(self.spares.n_busy())
                    .max(self.busy.len())
            })
            .unwrap_or(self.busy.len() + n_wanted)
            .min(WORKERS_MAX);
        let offering = self.offers.iter().map(|&(worker, _)| worker);
        let n_workers = self.idle.len() + offering.len() + self.busy.len();
        let mut resize = Resize::default();
        if n_workers < n_needed {
            let used: BTreeSet<_> =
                self.idle.iter().chain(&self.busy).copied().chain(offering.clone()).collect();
            let unused = (0..).map(WorkerId::new).filter(|worker| !used.contains(worker));
            resize.added = unused.take(n_needed - n_workers).collect();
            self.idle.extend(&resize.added);
            self.n_expected = usize::MAX;
        }
        if n_workers <= n_needed {
            self.surplus_since = None;
        } else if now >= *self.surplus_since.get_or_insert(now) + SURPLUS_WAIT {
            let next = || self.idle.pop_last().or_else(|| Some(self.offers.pop_back()?.0));
            resize.removed = std::iter::from_fn(next).take(n_workers - n_needed).collect();
            self.surplus_since = None;
        }
        self.spares.resize(&mut resize);
        resize
    }

    /// When something is due, unless an input comes first.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        let fill = self.first_taker().and(self.offered_at()).map(|since| since + FILL_WAIT);
        let surplus = self.surplus_since.map(|since| since + SURPLUS_WAIT);
        let waits = self.waiting.iter().map(|request| request.until);
        waits.chain(fill).chain(surplus).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const START: Duration = Duration::ZERO;
    const TERMS: LeaseTerms = LeaseTerms { n_events_max: 3, wait: SECOND, duration: SECOND };
    const WORKERS: [WorkerId; 3] = [WorkerId::new(0), WorkerId::new(1), WorkerId::new(2)];

    #[test]
    fn a_request_waits_only_for_as_many_events_as_the_request_before_has_found() {
        let mut demand = Demand::new(None);
        for (request, answered_at) in [(0, FILL_WAIT), (1, START)] {
            demand.wait(request, TERMS, START).unwrap();
            demand.resize(START);
            demand.offer(WORKERS[0], START);
            assert!(demand.next_request(START).is_none());
            demand.offer(WORKERS[1], START);
            let at = [START, FILL_WAIT].into_iter().find(|&now| demand.next_request(now).is_some());
            assert_eq!(at, Some(answered_at));
            for worker in &WORKERS[..2] {
                demand.take_offer();
                demand.free(*worker);
            }
        }
    }

    /// A busy worker must neither offer a second batch nor be stopped.
    #[test]
    fn workers_exist_only_for_requests_and_leases() {
        let mut demand = Demand::new(Some(2));
        demand.wait(0, TERMS, START).unwrap();
        assert_eq!(demand.resize(START).added, WORKERS[..2]);
        demand.offer(WORKERS[1], START);
        assert!(demand.next_request(START).is_some(), "a run waits for no other run");
        demand.take_offer();
        WORKERS.into_iter().for_each(|worker| demand.offer(worker, START));
        assert_eq!(demand.offers.len(), 1);
        assert_eq!(demand.resize(START), Resize::default());
        assert_eq!(demand.wake_at(), Some(SURPLUS_WAIT));
        assert_eq!(demand.resize(SURPLUS_WAIT).removed, [WORKERS[0]]);

        demand.free(WORKERS[1]);
        demand.resize(SECOND);
        assert_eq!(demand.resize(SECOND * 2).removed, [WORKERS[1]]);
        assert!(!demand.has_requests() && demand.wake_at().is_none());
    }

    #[test]
    fn a_reclaimed_job_occupies_a_planned_worker() {
        let mut demand = Demand::with_spares(2);
        demand.wait(0, LeaseTerms { n_events_max: 0, ..TERMS }, START).unwrap();
        assert_eq!(demand.resize(START).added, [WorkerId::FIRST_SPARE]);
        assert!(demand.spares.occupy(WorkerId::FIRST_SPARE));
        demand.resize(START);
        demand.is_subscribed = true;
        assert_eq!(demand.resize(START).added, [WORKERS[0]]);
        demand.offer(WORKERS[0], START);
        assert!(demand.next_request(START).is_none(), "the request takes no events");
        demand.free(WorkerId::FIRST_SPARE);
        assert_eq!(demand.resize(START).added, [WORKERS[1]]);
    }

    #[test]
    fn waiting_requests_are_bounded_in_number_and_time() {
        let mut demand = Demand::new(None);
        (0..WAITING_REQUESTS_MAX).for_each(|reply| demand.wait(reply, TERMS, START).unwrap());
        assert_eq!(demand.wait(999, TERMS, START), Err(999));
        assert_eq!(demand.end_waits(START, |&reply| reply == 5), [5]);
        assert_eq!(demand.end_waits(SECOND, |_| false).len(), WAITING_REQUESTS_MAX - 1);
    }
}
