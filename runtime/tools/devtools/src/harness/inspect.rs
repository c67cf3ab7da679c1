//! Queries the nodes: ack floors during the run, and everything that they hold after the drain.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings::api::routes::{
    ListNodes, ListRetrying, ListServiceDeadLetters, ListServices, ReadEvents, Retry, ShowStatus,
    ShowTopic,
};
use tidings::api::{
    DeadLetterInfo, DeadLetterList, DeadLetterQuery, DeadLetterReason, EventInfo, EventRef,
    Membership, NodeRole, PageQuery, Request, RetryRequest, RetryingEventInfo, ServiceInfo,
    StatusInfo,
};
use tidings::failure::FinalError;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_checker::history::HistoryEvent;
use tidings_client::Connection;
use tidings_types::layout::catch_up::MOVED_ON;
use tidings_types::name::{GroupOwner, service_of};
use tokio::time::{Instant, sleep};

use crate::harness::NoAnswer;
use crate::harness::in_flight::{Position, Subscription};
use crate::harness::journal::Journal;
use crate::harness::recorder::Recorder;
use crate::harness::workload::Workload;

/// Interval of the queries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The extra time for which the drain waits for the events that timers cause. Repeating timers never end. So the drain
/// does not wait for events that are stored this long after its last progress, unless they fail.
const FOLLOW_UP: Duration = Duration::from_secs(5);
pub(super) const PAGE_EVENTS: usize = 5_000;

/// Queries one node and records the responses.
pub(super) struct Inspector {
    pub(super) node: u32,
    client: Connection,
    journal: Journal,
    recorder: Recorder,
    workload: Arc<Workload>,
    /// The last recorded ack floor of each subscription.
    floors: BTreeMap<Subscription, u64>,
}

impl Inspector {
    pub(super) fn new(
        node: u32,
        workload: Arc<Workload>,
        journal: Journal,
        recorder: Recorder,
    ) -> Self {
        let client = Connection::local(0);
        let floors = BTreeMap::new();
        Self { node, client, journal, recorder, workload, floors }
    }

    /// Queries status and floors repeatedly. Never returns.
    pub(super) async fn watch(mut self) {
        loop {
            // A killed node does not respond; the restarted node will.
            let _ = self.status().await;
            let _ = self.groups().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the ack floors on the run's topics, and returns the groups of all services.
    pub(super) async fn groups(&mut self) -> Result<Vec<ServiceInfo>, NoAnswer> {
        let incarnation = self.journal.address(self.node).incarnation;
        let mut groups = self.call(ListServices::request()).await?;
        // The other bridges copy events that a broker stores.
        groups.retain(|group| {
            !group.name.starts_with("bridge.") || self.journal.is_of_webhook(&group.name)
        });
        // The group of a broadcast service ends with its instance, and the next instance starts again.
        for group in groups.extract_if(.., |group| self.is_of_one_instance(&group.name)) {
            self.journal.update_group(&group.name, |summary| {
                summary.replays = true;
                if group.dead_letters > summary.n_dead_letters {
                    summary.n_dead_letters = group.dead_letters;
                    summary.first_dead_letter.get_or_insert_with(|| format!("in {}", group.name));
                }
            });
        }
        for group in &groups {
            if let Some(state) = &group.keyed_state {
                self.journal.update_group(&group.name, |summary| summary.n_timers = state.timers);
            }
            for subscription in &group.subscriptions {
                let place = self.journal.subscription(&group.name, &subscription.topic);
                let Some(place) = place else { continue };
                let Some((floor, end)) = subscription.ack_floor.zip(subscription.end) else {
                    continue;
                };
                self.tell_floor(place, floor, incarnation);
                self.journal.report(place, Position { floor, end, lag: subscription.lag });
            }
        }
        Ok(groups)
    }

    /// Records term, commit and applied index of the replica, and returns the applied index.
    pub(super) async fn status(&mut self) -> Result<u64, NoAnswer> {
        let incarnation = self.journal.address(self.node).incarnation;
        let status = self.call(ShowStatus::request()).await?;
        let StatusInfo { term, commit_index: commit, applied_index: applied, .. } = status;
        let leads = status.role == NodeRole::Leader;
        // The status has no last index; it is at least the commit index.
        let last = commit;
        let node = self.node;
        let seen = HistoryEvent::Status { node, term, leads, commit, applied, last };
        self.journal.tell(node, incarnation, seen);
        Ok(applied)
    }

    /// The nodes that vote.
    pub(super) async fn voters(&mut self) -> Result<BTreeSet<String>, NoAnswer> {
        let nodes = self.call(ListNodes::request()).await?;
        Ok(nodes
            .into_iter()
            .filter(|node| node.member == Membership::Voter)
            .map(|node| node.name)
            .collect())
    }

    /// Waits until every group has settled all events, as long as they make progress: slow handlers
    /// may need much longer than the load. Returns the groups that have events left after `timeout`
    /// without progress.
    pub(super) async fn drain(
        &mut self,
        timeout: Duration,
        show: impl Fn(u64),
    ) -> Result<Vec<ServiceInfo>, NoAnswer> {
        let mut progress_at = Instant::now();
        let mut n_before = u64::MAX;
        let mut n_finished = 0;
        let mut backlog = Backlog::default();
        loop {
            let mut groups = self.groups().await?;
            if backlog.has_shrunk(&groups) {
                progress_at = Instant::now();
            }
            groups.retain(|group| group.lag > 0);
            for group in groups.iter().filter(|group| group.paused_events > 0) {
                self.retry_crashed(&group.name).await?;
            }
            let n_unsettled = groups.iter().map(|group| group.lag).sum();
            show(n_unsettled);
            // The lag alone does not show the progress of handlers that emit events.
            if n_unsettled < n_before || self.journal.n_finished() > n_finished {
                n_before = n_unsettled;
                n_finished = self.journal.n_finished();
                progress_at = Instant::now();
            }
            let keeps_up = |group: &ServiceInfo| {
                let oldest = Duration::from_millis(group.oldest_unsettled_ms);
                group.retrying == 0 && progress_at.elapsed() > oldest + FOLLOW_UP
            };
            groups.retain(|group| !keeps_up(group));
            if groups.is_empty() || progress_at.elapsed() > timeout {
                groups.iter().for_each(|group| self.tell_backlog(group));
                return Ok(groups);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Retries the events that paused their keys because the run killed three processes during their handlers. A process
    /// that crashes by itself fails the run anyway.
    async fn retry_crashed(&mut self, group: &str) -> Result<(), NoAnswer> {
        let mut events = Vec::new();
        for event in self.call(ListRetrying::request(group)).await?.events {
            if is_paused_by_crashes(&event) {
                events.push(EventRef::new(&event.topic, event.partition, event.offset));
            }
        }
        if !events.is_empty() {
            self.call(Retry::request(group, &RetryRequest { events, all: false })).await?;
        }
        Ok(())
    }

    /// Reads all topics, after the drain.
    pub(super) async fn read(&mut self) -> Result<(), NoAnswer> {
        self.journal.with_program_events(|events| {
            for (&Subscription { topic, .. }, &floor) in &self.floors {
                events.end_topic_at(topic, floor);
            }
        });
        for (number, name) in (1..).zip(self.journal.names().topics) {
            let topic = self.call(ShowTopic::request(&name)).await?;
            let start = topic.start;
            let end = topic.end;
            let mut next = start;
            while next < end {
                let query = PageQuery::forwards(next, PAGE_EVENTS);
                let page = self.call(ReadEvents::request(&name, &query)).await?;
                if page.events.is_empty() {
                    break;
                }
                next = page.next.ok_or("a page does not say where the next page begins")?;
                page.events.iter().for_each(|event| self.tell_read(number, event));
            }
            self.journal.with_program_events(|events| {
                events.read_through(number, start, topic.retention.compact)
            });
            let node = self.node;
            let topic = number;
            self.recorder.record(HistoryEvent::ReadThrough { node, topic, start, end });
        }
        Ok(())
    }

    /// Records the dead letters of every group.
    pub(super) async fn dead_letters(&mut self) -> Result<(), NoAnswer> {
        for group in self.groups().await? {
            let listed = self.list_dead_letters(&group.name).await?;
            let places: BTreeSet<_> =
                listed.iter().map(|it| (&it.topic, it.event.offset)).collect();
            if places.len() as u64 != group.dead_letters {
                let name = group.name;
                let n_dead = group.dead_letters;
                let n_listed = places.len();
                return Err(format!("{name} lists {n_listed} of {n_dead} dead letters").into());
            }
            for dead_letter in &listed {
                if let Some(Subscription { group, topic }) =
                    self.journal.subscription(&group.name, &dead_letter.topic)
                {
                    self.tell_dead(group, topic, dead_letter);
                }
                self.count_dead(dead_letter);
            }
        }
        Ok(())
    }

    async fn list_dead_letters(&mut self, group: &str) -> Result<Vec<DeadLetterInfo>, NoAnswer> {
        let mut listed: Vec<DeadLetterInfo> = Vec::new();
        loop {
            let after = listed.last().map(|it| format!("{}@{}", it.topic, it.event.offset));
            let query = DeadLetterQuery { after, ..DeadLetterQuery::default() };
            let DeadLetterList { dead_letters, next, .. } =
                self.call(ListServiceDeadLetters::request(group, &query)).await?;
            let is_last = next.is_none() || dead_letters.is_empty();
            listed.extend(dead_letters);
            if is_last {
                return Ok(listed);
            }
        }
    }

    /// Counts a dead letter against its service.
    fn count_dead(
        &self,
        DeadLetterInfo { service: group, reason, message, event, .. }: &DeadLetterInfo,
    ) {
        if is_caused_by_run(reason, message) {
            return;
        }
        self.journal.update_group(group, |summary| {
            summary.n_dead_letters += 1;
            let text = || format!("a {} ({reason}): {message}", event.kind);
            summary.first_dead_letter.get_or_insert_with(text);
        });
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        request: Request<T>,
    ) -> Result<T, NoAnswer> {
        let port = self.journal.address(self.node).port;
        self.client.switch_to(port.ok_or("the node is not accepting work")?);
        Ok(self.client.call(request).await?)
    }

    fn tell_backlog(&self, info: &ServiceInfo) {
        for subscription in &info.subscriptions {
            let place = self.journal.subscription(&info.name, &subscription.topic);
            if let Some((Subscription { group, topic }, end)) = place.zip(subscription.end) {
                let n_unsettled = subscription.lag;
                self.recorder.record(HistoryEvent::Backlog { group, topic, end, n_unsettled });
            }
        }
    }

    fn tell_floor(&mut self, subscription: Subscription, floor: u64, incarnation: u64) {
        if self.floors.insert(subscription, floor) != Some(floor) {
            let Subscription { group, topic } = subscription;
            let node = self.node;
            let seen = HistoryEvent::Floor { node, group, topic, floor };
            self.journal.tell(node, incarnation, seen);
        }
    }

    fn tell_read(&self, topic: u32, info: &EventInfo) {
        let node = self.node;
        let offset = info.offset;
        match self.workload.recognise(info) {
            Some((event, is_whole)) => {
                self.recorder.record(HistoryEvent::Read { node, topic, offset, event, is_whole });
            }
            None => {
                self.journal.with_program_events(|events| events.read(now_us(), node, topic, info))
            }
        }
    }

    fn tell_dead(&self, group: u32, topic: u32, dead_letter: &DeadLetterInfo) {
        let EventInfo { offset, ref id, .. } = dead_letter.event;
        let line = |event| HistoryEvent::DeadLetter {
            group,
            topic,
            offset,
            event,
            attempts: dead_letter.attempts,
            is_fatal: dead_letter.reason != DeadLetterReason::AttemptsExhausted,
        };
        match self.workload.number_of(id) {
            Some(event) => self.recorder.record(line(event)),
            None => self.journal.with_program_events(|events| {
                let event = events.number(topic, offset, id);
                events.hold(now_us(), line(event));
            }),
        }
    }

    fn is_of_one_instance(&self, group: &str) -> bool {
        match service_of(group).1.and_then(GroupOwner::parse) {
            Some(GroupOwner::Process(process)) => process.is_instance(),
            Some(GroupOwner::Directory(_)) => self.journal.is_of_client(group),
            None => false,
        }
    }
}

/// Whether the run's own faults explain a dead letter, so that it does not count against its service.
fn is_caused_by_run(reason: &DeadLetterReason, message: &str) -> bool {
    match reason {
        // The run has killed three processes during a slow handler. A process that crashes by itself fails the run anyway.
        DeadLetterReason::ProcessCrashed => true,
        // The run has published a type before it deployed the handler.
        DeadLetterReason::WaitedTooLong => message == MOVED_ON,
        _ => false,
    }
}

fn is_paused_by_crashes(event: &RetryingEventInfo) -> bool {
    let count = event.message.strip_suffix(FinalError::PROCESSES_CRASHED);
    event.next_attempt_at.is_none()
        && count.is_some_and(|count| count.trim_end().parse::<u32>().is_ok())
}

/// The events that were stored when a drain began. Working them off is progress, even if the lag grows meanwhile.
#[derive(Default)]
struct Backlog {
    /// The offsets that are left, by group and topic.
    left: BTreeMap<(String, String), Range<u64>>,
}

impl Backlog {
    /// Whether an ack floor has passed one of these events since the last call.
    fn has_shrunk(&mut self, groups: &[ServiceInfo]) -> bool {
        let mut has_shrunk = false;
        for group in groups {
            for subscription in &group.subscriptions {
                let Some((floor, end)) = subscription.ack_floor.zip(subscription.end) else {
                    continue;
                };
                let names = (group.name.clone(), subscription.topic.clone());
                let left = self.left.entry(names).or_insert(floor..end);
                has_shrunk |= !left.is_empty() && floor > left.start;
                left.start = floor;
            }
        }
        has_shrunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kills_and_late_deploys_excuse_a_dead_letter() {
        assert!(is_caused_by_run(&DeadLetterReason::ProcessCrashed, ""));
        assert!(is_caused_by_run(&DeadLetterReason::WaitedTooLong, MOVED_ON));
        assert!(!is_caused_by_run(&DeadLetterReason::WaitedTooLong, "not in stock"));
        for reason in [
            DeadLetterReason::Fatal,
            DeadLetterReason::AttemptsExhausted,
            DeadLetterReason::Undecodable,
        ] {
            for message in ["not in stock", MOVED_ON, FinalError::PROCESSES_CRASHED] {
                assert!(!is_caused_by_run(&reason, message), "{reason}: {message}");
            }
        }
    }

    /// Any other paused event stays in the backlog, which fails the run.
    #[test]
    fn only_a_key_that_crashes_have_paused_is_retried() {
        let is_retried = |message: &str, next_attempt_at: Option<&str>| {
            is_paused_by_crashes(&RetryingEventInfo {
                topic: "orders".to_owned(),
                partition: 0,
                offset: 7,
                id: None,
                failed_attempts: 3,
                uncounted_attempts: 0,
                next_attempt_at: next_attempt_at.map(str::to_owned),
                message: message.to_owned(),
            })
        };
        let crashed = format!("3 {}", FinalError::PROCESSES_CRASHED);
        assert!(is_retried(&crashed, None));
        assert!(!is_retried(&crashed, Some("2026-01-02T03:04:05Z")));
        for failure in ["no server", "2 renderer processes crashed", &format!("ask: {crashed}")] {
            assert!(!is_retried(failure, None), "{failure}");
        }
    }
}
