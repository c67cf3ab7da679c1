//! The lease table of one group: it grants and expires leases, and says how many workers the node needs.
//!
//! A worker holds one event at a time, and the leader gives events only to free workers. So the node has one
//! worker for each leased event, and one for each event that a waiting request could take.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tidings_types::id::WorkerId;

use crate::http_consumers::request::{Holder, LeaseTerms, WAITING_REQUESTS_MAX};

/// The most workers of one group on one node, and so the most leased events.
const WORKERS_MAX: usize = 1_024;
/// How long an event waits for more events, if the request could take more.
const FILL_WAIT: Duration = Duration::from_millis(5);
/// How long workers are kept without a request. A client that asks again at once finds its next events here.
const SURPLUS_WAIT: Duration = Duration::from_millis(50);
/// The shortest wait of a request. The leader needs a moment to deliver to new workers.
const WAIT_MIN: Duration = Duration::from_millis(100);

/// The requests, leases and workers of one group. `R` replies to a request, and `E` is a leased event.
#[derive(Debug)]
pub(super) struct LeaseTable<R, E> {
    workers: BTreeSet<WorkerId>,
    /// The workers whose event is leased.
    busy: BTreeSet<WorkerId>,
    /// The workers whose event waits for a request, oldest first.
    offers: VecDeque<Offer>,
    /// Oldest first.
    waiting: VecDeque<Waiting<R>>,
    leases: BTreeMap<u128, OpenLease<E>>,
    /// Since when there are more workers than needed.
    surplus_since: Option<Duration>,
}

#[derive(Debug)]
struct Offer {
    worker: WorkerId,
    is_retry: bool,
    since: Duration,
}

/// A request without a reply.
#[derive(Debug)]
pub(super) struct Waiting<R> {
    pub(super) reply: R,
    pub(super) terms: LeaseTerms,
    until: Duration,
}

#[derive(Debug)]
pub(super) struct OpenLease<E> {
    /// The events without an outcome.
    pub(super) events: BTreeMap<WorkerId, E>,
    pub(super) duration: Duration,
    pub(super) holder: Holder,
    expires_at: Duration,
}

/// The workers that the node has to start and to stop.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Resize {
    pub(super) added: Vec<WorkerId>,
    pub(super) removed: Vec<WorkerId>,
}

impl<R, E> LeaseTable<R, E> {
    pub(super) const fn new() -> Self {
        Self {
            workers: BTreeSet::new(),
            busy: BTreeSet::new(),
            offers: VecDeque::new(),
            waiting: VecDeque::new(),
            leases: BTreeMap::new(),
            surplus_since: None,
        }
    }

    /// Whether it has no request, no lease and no worker.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.workers.is_empty()
    }

    /// Queues a request. Returns its reply if too many requests wait.
    pub(super) fn wait(&mut self, reply: R, terms: LeaseTerms, now: Duration) -> Result<(), R> {
        if WAITING_REQUESTS_MAX <= self.waiting.len() {
            return Err(reply);
        }
        self.waiting.push_back(Waiting { reply, terms, until: now + terms.wait.max(WAIT_MIN) });
        Ok(())
    }

    /// Takes out the requests that have waited long enough, and the requests that `is_void` selects.
    pub(super) fn end_waits(&mut self, now: Duration, is_void: impl Fn(&R) -> bool) -> Vec<R> {
        let has_ended = |request: &Waiting<R>| request.until <= now || is_void(&request.reply);
        let ended: VecDeque<_>;
        (ended, self.waiting) = self.waiting.drain(..).partition(has_ended);
        ended.into_iter().map(|request| request.reply).collect()
    }

    /// A worker has an event that it could start.
    pub(super) fn offer(&mut self, worker: WorkerId, is_retry: bool, now: Duration) {
        let is_free = self.workers.contains(&worker) && !self.busy.contains(&worker);
        if is_free && !self.has_offer(worker) {
            self.offers.push_back(Offer { worker, is_retry, since: now });
        }
    }

    /// Takes out the oldest request together with the workers whose events it gets.
    ///
    /// An event that has failed before is leased alone: it may have killed its client, and other events must
    /// not lose their attempts because of it.
    pub(super) fn next_grant(&mut self, now: Duration) -> Option<(Waiting<R>, Vec<WorkerId>)> {
        let (n_wanted, oldest) = (self.waiting.front()?.terms.n_events_max, self.offers.front()?);
        let n_first_attempts = self.offers.iter().take_while(|offer| !offer.is_retry).count();
        let n_events = n_first_attempts.clamp(1, n_wanted);
        let may_fill = n_events < n_wanted && n_first_attempts == self.offers.len();
        if may_fill && now < oldest.since + FILL_WAIT {
            return None;
        }
        let workers = self.offers.drain(..n_events).map(|offer| offer.worker).collect();
        Some((self.waiting.pop_front()?, workers))
    }

    /// The workers of a grant had no event any more, so its request continues to wait.
    pub(super) fn put_back(&mut self, request: Waiting<R>) {
        self.waiting.push_front(request);
    }

    pub(super) fn open(
        &mut self,
        (number, duration, holder): (u128, Duration, Holder),
        events: BTreeMap<WorkerId, E>,
        now: Duration,
    ) {
        self.busy.extend(events.keys());
        self.leases
            .insert(number, OpenLease { events, duration, holder, expires_at: now + duration });
    }

    pub(super) fn lease(&self, number: u128) -> Option<&OpenLease<E>> {
        self.leases.get(&number)
    }

    /// Extends a lease, and takes out the events of these workers. A lease ends with its last event.
    pub(super) fn report(&mut self, number: u128, workers: &[WorkerId], now: Duration) -> Vec<E> {
        let Some(lease) = self.leases.get_mut(&number) else { return Vec::new() };
        lease.expires_at = now + lease.duration;
        let mut events = Vec::new();
        for worker in workers {
            if let Some(event) = lease.events.remove(worker) {
                self.busy.remove(worker);
                events.push(event);
            }
        }
        if lease.events.is_empty() {
            self.leases.remove(&number);
        }
        events
    }

    /// Takes out a lease that has expired.
    pub(super) fn next_expired(&mut self, now: Duration) -> Option<OpenLease<E>> {
        let (&number, _) = self.leases.iter().find(|(_, lease)| lease.expires_at <= now)?;
        self.remove(number)
    }

    /// Takes out the leases that `is_void` selects.
    pub(super) fn end_leases(
        &mut self,
        is_void: impl Fn(&OpenLease<E>) -> bool,
    ) -> Vec<OpenLease<E>> {
        let void = self.leases.iter().filter(|(_, lease)| is_void(lease));
        let numbers: Vec<_> = void.map(|(&number, _)| number).collect();
        numbers.into_iter().filter_map(|number| self.remove(number)).collect()
    }

    /// A lease follows its client to a new secret.
    pub(super) fn set_holder(&mut self, number: u128, holder: Holder) {
        self.leases.entry(number).and_modify(|lease| lease.holder = holder);
    }

    fn remove(&mut self, number: u128) -> Option<OpenLease<E>> {
        let lease = self.leases.remove(&number)?;
        self.busy.retain(|worker| !lease.events.contains_key(worker));
        Some(lease)
    }

    /// Adds missing workers at once, and removes surplus workers after [`SURPLUS_WAIT`].
    pub(super) fn resize(&mut self, now: Duration) -> Resize {
        let n_wanted: usize = self.waiting.iter().map(|request| request.terms.n_events_max).sum();
        let (n_needed, n_workers) =
            (WORKERS_MAX.min(self.busy.len() + n_wanted), self.workers.len());
        let mut resize = Resize::default();
        if n_workers <= n_needed {
            let unused = (0..).map(WorkerId::new).filter(|worker| !self.workers.contains(worker));
            resize.added = unused.take(n_needed - n_workers).collect();
            self.workers.extend(&resize.added);
            self.surplus_since = None;
        } else if *self.surplus_since.get_or_insert(now) + SURPLUS_WAIT <= now {
            resize.removed = self.workers.difference(&self.busy).copied().collect();
            resize.removed.reverse();
            resize.removed.sort_by_cached_key(|&worker| self.has_offer(worker));
            resize.removed.truncate(n_workers - n_needed);
            self.workers.retain(|worker| !resize.removed.contains(worker));
            self.offers.retain(|offer| self.workers.contains(&offer.worker));
            self.surplus_since = None;
        }
        resize
    }

    /// When something is due, unless an input comes first.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        let fill = self.waiting.front().and(self.offers.front()).map(|it| it.since + FILL_WAIT);
        let surplus = self.surplus_since.map(|since| since + SURPLUS_WAIT);
        let waits = self.waiting.iter().map(|request| request.until);
        waits.chain(self.leases.values().map(|it| it.expires_at)).chain(fill).chain(surplus).min()
    }

    fn has_offer(&self, worker: WorkerId) -> bool {
        self.offers.iter().any(|offer| offer.worker == worker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const START: Duration = Duration::ZERO;

    fn ids<const N: usize>(numbers: [u32; N]) -> Vec<WorkerId> {
        numbers.map(WorkerId::new).to_vec()
    }

    /// A table with requests for these numbers of events, and with their workers.
    fn waiting_for(sizes: &[usize]) -> LeaseTable<usize, ()> {
        let mut table = LeaseTable::new();
        for (reply, &n_events_max) in sizes.iter().enumerate() {
            let terms = LeaseTerms { n_events_max, wait: SECOND, duration: SECOND };
            table.wait(reply, terms, START).unwrap();
        }
        assert_eq!(table.resize(START).added.len(), sizes.iter().sum::<usize>());
        table
    }

    #[test]
    fn a_retry_is_leased_alone_and_first_attempts_wait_briefly_for_more() {
        let mut table = waiting_for(&[3, 3, 3]);
        for (worker, is_retry) in [(0, false), (1, false), (2, true), (3, false)] {
            table.offer(WorkerId::new(worker), is_retry, START);
        }
        let mut grant = |now| table.next_grant(now).map(|(it, workers)| (it.reply, workers));
        assert_eq!(grant(START), Some((0, ids([0, 1]))));
        assert_eq!(grant(START), Some((1, ids([2]))));
        assert_eq!(grant(START), None);
        assert_eq!(grant(FILL_WAIT), Some((2, ids([3]))));
    }

    /// A leased worker must neither start a second event nor be stopped, and a heartbeat must keep its lease.
    #[test]
    fn workers_exist_only_for_requests_and_leases() {
        let mut table = waiting_for(&[2]);
        table.offer(WorkerId::new(1), true, START);
        let (_, workers) = table.next_grant(START).unwrap();
        table.open((7, SECOND, None), [(workers[0], ())].into(), START);
        ids([0, 1]).into_iter().for_each(|worker| table.offer(worker, false, START));
        assert_eq!(table.offers.len(), 1);
        assert_eq!(table.resize(START), Resize::default());
        assert_eq!(table.wake_at(), Some(SURPLUS_WAIT));
        assert_eq!(table.resize(SURPLUS_WAIT).removed, ids([0]));
        assert!(table.offers.is_empty());

        table.report(7, &[], SECOND / 2);
        assert!(table.next_expired(SECOND).is_none());
        assert_eq!(table.next_expired(SECOND * 3 / 2).unwrap().events.len(), 1);
        table.resize(SECOND * 2);
        assert_eq!(table.resize(SECOND * 3).removed, ids([1]));
        assert!(table.is_empty() && table.wake_at().is_none());
    }

    #[test]
    fn waiting_requests_are_bounded_in_number_and_time() {
        let mut table = waiting_for(&[1; WAITING_REQUESTS_MAX]);
        let terms = LeaseTerms { n_events_max: 1, wait: SECOND, duration: SECOND };
        assert_eq!(table.wait(999, terms, START), Err(999));
        assert_eq!(table.end_waits(START, |&reply| reply == 5), [5]);
        assert_eq!(table.end_waits(SECOND, |_| false).len(), WAITING_REQUESTS_MAX - 1);
    }
}
