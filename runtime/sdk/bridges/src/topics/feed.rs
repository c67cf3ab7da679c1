//! Copies a topic of the broker into the log, for one group.
//!
//! An event is acknowledged to the broker only after it was handled and the broker has stored the
//! events that its handler emitted, and its dead letter. So the data of this process can be lost at any time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::process::ProcessHandle;
use tidings_actors::service::{ServiceSpec, TaskSpec};
use tidings_core::supervision::Restart;
use tidings_node::handle::NodeHandle;
use tidings_node::replica::progress::Progress;
use tidings_node::service::node_task;
use tidings_types::id::NodeId;
use tidings_types::key::key_hash;
use tidings_types::layout::command::GroupStart;
use tidings_types::layout::headers::Origin;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EventPosition, Offset};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError, Reader};
use crate::inbound::failure::{Failure, interrupted};
use crate::inbound::publishing::first_request;
use crate::message::{Defaults, Message, Received};
use crate::record_ids::RecordIds;
use crate::topics::copies::Copies;
use crate::topics::dead_letter;
use crate::topics::hand_over::HandOver;
use crate::topics::partitions::{PartitionSession, Partitions};

/// How often the broker is told which events are handled.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Commit interval during a backlog: reading stops at a limit until settled events are committed.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(60);
/// Commit interval while another process waits.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(20);
/// The number of uncommitted events that count as a backlog.
const BACKLOG_EVENTS: usize = 5_000;
/// How often the feed says that it waits for another bridge.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the window must be used up before operators are told. Fast handlers empty it sooner.
const WINDOW_WARNING_AFTER: Duration = Duration::from_secs(5);
/// How often the feed looks at the read models of its process.
const READ_MODELS_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which a feed that has not run counts as suspended.
const SUSPENDED_AFTER: Duration = Duration::from_secs(3);
/// How long a service that waits for a read model keeps its partitions. A rebalance would outlast a shorter wait.
const KEEP_PARTITIONS_FOR: Duration = Duration::from_secs(5);

/// A reader whose broker can move the partitions of a topic between processes.
pub(crate) trait Rebalancing: Reader {
    /// Separates topic, group and `dead` in the name for dead letters.
    const SEPARATOR: char;

    /// Takes over partitions, copies their events and acknowledges the confirmed events, until the
    /// feed is [not wanted](Feed::is_wanted) any more. Then it hands its partitions over.
    fn run(copier: Copier<Self>) -> impl Future<Output = Result<(), BrokerError>> + Send;

    /// Waits until a consumer has acknowledged the messages that the topic of the bridge has now. The caller may drop
    /// the future.
    fn wait_for_backlog(
        bridge: &Bridge,
        consumer: &str,
    ) -> impl Future<Output = Result<(), BrokerError>> + Send;
}

/// As [`Rebalancing::wait_for_backlog`], however long the broker is away.
async fn wait_for_consumer<P: Rebalancing>(bridge: &Bridge, consumer: &str) {
    let mut backoff = Backoff::new();
    while let Err(error) = Box::pin(P::wait_for_backlog(bridge, consumer)).await {
        // The reader makes the same requests, and shows their failures to operators.
        debug!(bridge = bridge.name, %error, "cannot find the backlog at the broker; retrying");
        backoff.wait().await;
    }
}

/// The copy of one topic for one group, and the state of its partitions.
pub(crate) struct Feed<P: Rebalancing> {
    pub(crate) bridge: Bridge,
    /// Whether a new group starts at the newest event.
    pub(crate) starts_at_end: bool,
    /// Sends the dead letters to the broker. While it cannot, only these events stay unacknowledged.
    pub(crate) dead_letters: Arc<Bridge>,
    group: GroupName,
    pub(crate) is_broadcast: bool,
    uses_read_models: bool,
    /// Ends the name of the consumer, if each start of the service begins with the oldest event.
    pub(crate) replay: Option<AtomicU32>,
    /// Topic in the log that its events are copied to.
    pub(crate) copy: TopicName,
    /// The copies of the group, which its feeds share.
    copies: Arc<Copies>,
    /// Groups and topics through which events that handlers emit reach the broker.
    emitted: Vec<(GroupName, TopicName)>,
    partitions: Mutex<Partitions<P::Receipt>>,
    /// The setting `node.drain_timeout`, which limits each hand-over.
    drain_timeout: Duration,
    phase: watch::Sender<Phase>,
    /// Whether the group was left since the copier began. Even if it is joined again, only a new copier can go on.
    must_restart: AtomicBool,
    /// Whether reading has failed since the last look at the read models.
    was_interrupted: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The group is not joined.
    Waiting,
    Reading,
    /// The process is about to stop.
    Stopping,
    /// The feed can stop.
    HandedOver,
}

impl<P: Rebalancing> Feed<P> {
    pub(crate) fn new(
        bridge: Bridge,
        spec: &ServiceSpec,
        copy: TopicName,
        copies: Arc<Copies>,
        dead_letters: Arc<Bridge>,
        emitted: Vec<(GroupName, TopicName)>,
        drain_timeout: Duration,
    ) -> Self {
        // The id differs from the ids of other feeds, and from the id of this feed in another
        // process.
        let id = key_hash(format!("{copy} {}", wall_ms()).as_bytes(), "") as u32;
        Self {
            bridge,
            starts_at_end: spec.start == GroupStart::Now,
            dead_letters,
            group: spec.group.clone(),
            is_broadcast: spec.is_broadcast,
            uses_read_models: spec.uses_read_models(),
            replay: (spec.start == GroupStart::Replay).then(|| AtomicU32::new(id)),
            copy,
            copies,
            emitted,
            partitions: Mutex::new(Partitions::new(id)),
            drain_timeout,
            phase: watch::Sender::new(Phase::Waiting),
            must_restart: AtomicBool::new(false),
            was_interrupted: AtomicBool::new(false),
        }
    }

    /// The service that runs the feed. The service is shown like a bridge.
    pub(crate) fn spec(self: &Arc<Self>) -> ServiceSpec {
        let feed = Arc::clone(self);
        let run = node_task(move |node| {
            let feed = Arc::clone(&feed);
            async move {
                tokio::select! {
                    () = Arc::clone(&feed).run(node.clone()) => {}
                    never = feed.watch_read_models(&node) => match never {},
                }
            }
        });
        let task = TaskSpec { name: "copy", restart: Restart::Transient, run };
        let bridge = Some(Arc::clone(&self.bridge.status));
        ServiceSpec { bridge, ..ServiceSpec::of_task(self.bridge.group(), task) }
    }

    async fn run(self: Arc<Self>, node: NodeHandle) {
        let mut backoff = Backoff::new();
        // A new group that starts at the newest event gets its position when it first reads. If it waited for the
        // read models before that, it would miss the events of that time.
        let mut may_wait = !self.starts_at_end;
        loop {
            tokio::select! {
                biased;
                () = self.phase_is(Phase::Stopping) => break,
                () = async {
                    self.phase_is(Phase::Reading).await;
                    self.bridge.status.wait_until(false).await;
                    while may_wait && self.time_on_hold(&node).is_some() {
                        sleep(READ_MODELS_INTERVAL).await;
                    }
                } => {}
            }
            self.must_restart.store(false, Ordering::Relaxed);
            let copier =
                Copier { feed: Arc::clone(&self), node: node.clone(), ids: Default::default() };
            let ended = tokio::select! {
                ended = copier.copy() => ended,
                failure = self.follow_group(&node) => Err(failure),
            };
            self.partitions().lose_all();
            self.bridge.status.set_lag(None);
            self.bridge.status.set_warning("window", None);
            match ended {
                Ok(()) => {
                    backoff = Backoff::new();
                    may_wait = true;
                }
                Err(failure) => {
                    self.note_interruption();
                    tokio::select! {
                        () = interrupted(&self.bridge, &failure, &mut backoff) => {}
                        () = self.phase_is(Phase::Stopping) => {}
                    }
                }
            }
        }
        self.phase.send_replace(Phase::HandedOver);
    }

    /// Lets a read model catch up again after its feed was interrupted or suspended. Leaves the partitions of a
    /// service to other processes while that service waits for a read model.
    async fn watch_read_models(&self, node: &NodeHandle) -> Infallible {
        let group = group_on(&self.group, self.is_broadcast, node.id());
        let mut checked = Instant::now();
        loop {
            sleep(READ_MODELS_INTERVAL).await;
            let now = Instant::now();
            let was_suspended = now.duration_since(checked) > SUSPENDED_AFTER;
            checked = now;
            let was_interrupted = self.was_interrupted.swap(false, Ordering::Relaxed);
            if self.is_broadcast && (was_suspended || was_interrupted) {
                node.restart_catch_up(&group);
            }
            let is_late = self.time_on_hold(node).is_some_and(|time| time > KEEP_PARTITIONS_FOR);
            if is_late && self.partitions().owned().next().is_some() {
                self.restart();
            }
        }
    }

    /// How long the service has been waiting for the read models of its process; `None` if it takes events.
    fn time_on_hold(&self, node: &NodeHandle) -> Option<Duration> {
        node.read_models_behind_for().filter(|_| self.uses_read_models)
    }

    /// Notes that the feed has lost partitions without handing them over, so events may gather at the broker.
    pub(crate) fn note_interruption(&self) {
        self.was_interrupted.store(true, Ordering::Relaxed);
    }

    async fn phase_is(&self, wanted: Phase) {
        let mut phase = self.phase.subscribe();
        phase.wait_for(|phase| *phase == wanted).await.expect("it sends as long as it lives");
    }

    /// Begins to read, because the group can take new copies.
    pub(super) fn start(&self) {
        self.change_phase(Phase::Waiting, Phase::Reading);
    }

    /// Gives up all partitions at once, because the group handles no copies now.
    pub(super) fn stop(&self) {
        if let Some(id) = &self.replay {
            id.fetch_add(1, Ordering::Relaxed);
        }
        self.restart();
        self.partitions().lose_all();
        self.change_phase(Phase::Reading, Phase::Waiting);
    }

    fn change_phase(&self, from: Phase, to: Phase) {
        self.phase.send_if_modified(|phase| {
            let applies = *phase == from;
            if applies {
                *phase = to;
            }
            applies
        });
    }

    /// Finishes the events that have started, and then stops for good.
    pub(super) fn begin_hand_over(&self) {
        self.phase.send_replace(Phase::Stopping);
    }

    pub(super) async fn handed_over(&self) {
        self.phase_is(Phase::HandedOver).await;
    }

    /// Name of the consumer at the broker. Each process reads all events of a broadcast service.
    fn consumer(&self, node: &ProcessHandle) -> String {
        let Self { group, is_broadcast, replay, .. } = self;
        let replay = replay.as_ref().map(|id| format!("-{:08x}", id.load(Ordering::Relaxed)));
        let replay = replay.unwrap_or_default();
        if *is_broadcast {
            format!("tidings-{group}-{}{replay}", node.cluster_id())
        } else {
            format!("tidings-{group}")
        }
    }

    /// Waits until the group has handled the events that the broker has now, however long the broker is away.
    pub(super) async fn wait_for_backlog(&self, node: &ProcessHandle) {
        wait_for_consumer::<P>(&self.bridge, &self.consumer(node)).await;
    }

    /// Whether the feed should read, or go on reading.
    pub(crate) fn is_wanted(&self) -> bool {
        let is_reading = *self.phase.borrow() == Phase::Reading;
        is_reading && !self.must_restart.load(Ordering::Relaxed) && !self.bridge.status.is_paused()
    }

    /// Hands over all partitions, and begins again.
    pub(crate) fn restart(&self) {
        self.must_restart.store(true, Ordering::Relaxed);
    }

    /// Takes over a partition, and returns the new session. `None` if the feed is not wanted any more.
    pub(crate) fn gain(&self, partition: u32, expires: Instant) -> Option<u64> {
        let mut partitions = self.partitions();
        // While a group joins, its copies are skipped: events that are copied then would count as handled.
        self.is_wanted().then(|| partitions.gain(partition, wall_ms(), expires))
    }

    /// Starts no newer events of these partitions, because another process should get them.
    pub(crate) fn leave(&self, partitions: &[u32]) -> HandOver {
        partitions.iter().for_each(|&partition| self.partitions().leave(partition));
        HandOver::begin(Instant::now(), self.drain_timeout)
    }

    /// The number of events that these partitions must finish, so that the next owner repeats no event.
    pub(crate) fn n_unfinished(&self, partitions: &[u32]) -> usize {
        partitions.iter().map(|&partition| self.partitions().n_unfinished(partition)).sum()
    }

    /// Logs that the next owner of these partitions will repeat events, if it will.
    pub(crate) fn warn_of_repeats(&self, partitions: &[u32]) {
        let n_unfinished = self.n_unfinished(partitions);
        if n_unfinished > 0 {
            warn!(
                service = %self.group,
                ?partitions,
                n_unfinished,
                "partitions are handed over with unfinished events, so their next owner repeats later \
                 events; a longer node.drain_timeout gives a backlog more time"
            );
        }
    }

    pub(crate) fn partitions(&self) -> MutexGuard<'_, Partitions<P::Receipt>> {
        self.partitions.lock()
    }

    fn commit_interval(&self) -> Duration {
        let partitions = self.partitions();
        let n_open: usize = partitions.owned().map(|it| partitions.n_open(it)).sum();
        if partitions.is_leaving() {
            HAND_OVER_INTERVAL
        } else if n_open >= BACKLOG_EVENTS {
            BACKLOG_INTERVAL
        } else {
            COMMIT_INTERVAL
        }
    }

    /// Warns while reading stops at the window. A reader goes on when half of the window is free, so the
    /// warning stays until then.
    fn warn_of_window(&self, full_since: &mut Option<Instant>) {
        let used = self.partitions().window_used(if full_since.is_some() { 50 } else { 100 });
        *full_since = used.is_some().then(|| full_since.unwrap_or_else(Instant::now));
        let has_lasted = full_since.is_some_and(|since| since.elapsed() >= WINDOW_WARNING_AFTER);
        let warning = used.filter(|_| has_lasted).map(|limit| {
            format!(
                "The service {0} has reached its window of {limit}. Later events stay at the broker, \
                 even if their keys are free. `tidings service show {0}` says what the events wait for.",
                self.group
            )
        });
        self.bridge.status.set_warning("window", warning);
    }

    /// Finds out which events the group has settled, and when the broker has the events that their
    /// handlers emitted, and their dead letters.
    async fn follow_group(&self, node: &NodeHandle) -> Failure {
        let group = group_on(&self.group, self.is_broadcast, node.id());
        let sender = (self.dead_letters.group(), self.dead_letters.topic());
        let mut subscriptions = vec![(group, self.copy.clone()), sender];
        subscriptions.extend(self.emitted.iter().cloned());
        let mut full_since = None;
        let mut unsent = None;
        loop {
            let began = Instant::now();
            while began.elapsed() < self.commit_interval() {
                sleep(HAND_OVER_INTERVAL).await;
            }
            let refused = self.partitions().take_refused();
            // These are in their topic already, so they are below the end that is found next.
            let dead = unsent.is_none().then(|| self.partitions().take_dead_letters());
            let mut progress = match find_progress(node, &subscriptions).await {
                Ok(progress) => progress.into_iter(),
                Err(failure) => return failure,
            };
            self.warn_of_window(&mut full_since);
            let settled = self.partitions().settle(&progress.next().unwrap_or_default());
            let sent = progress.next().unwrap_or_default();
            if let Some(events) = dead {
                unsent = Some(UnsentDeadLetters { events, end: sent.end });
            }
            let ends: Vec<_> = progress.map(|progress| progress.end).collect();
            let mut reported = Instant::now();
            let mut has_waited = false;
            loop {
                let emitted = match find_progress(node, &self.emitted).await {
                    Ok(emitted) => emitted,
                    Err(failure) => return failure,
                };
                let reached =
                    emitted.iter().zip(&ends).map(|(emitted, end)| emitted.has_reached(*end));
                let late = self.emitted.iter().zip(reached).find(|(_, is_reached)| !is_reached);
                let Some(((group, _), _)) = late else { break };
                if reported.elapsed() >= REPORT_INTERVAL {
                    // Until then, nothing is committed, and after some time nothing more is read.
                    let reason =
                        format!("waits for {group} to send the events that handlers have emitted");
                    self.bridge.status.failed(&reason, wall_ms());
                    reported = Instant::now();
                    has_waited = true;
                }
                sleep(HAND_OVER_INTERVAL).await;
            }
            if has_waited {
                self.bridge.status.connected(wall_ms());
            }
            let mut partitions = self.partitions();
            partitions.confirm(refused);
            partitions.confirm(settled);
            if let Some(stored) = unsent.take_if(|unsent| sent.has_reached(unsent.end)) {
                partitions.confirm_dead_letters(stored.events);
            }
        }
    }
}

/// Events whose dead letters are on their way to the broker.
struct UnsentDeadLetters {
    events: Vec<Origin>,
    /// The broker has all of them once their sender has reached this offset.
    end: Offset,
}

/// The progress of groups that have just been created, or will be in a moment.
async fn find_progress(
    node: &NodeHandle,
    subscriptions: &[(GroupName, TopicName)],
) -> Result<Vec<Progress>, Failure> {
    loop {
        let found = node.progress(subscriptions.to_vec()).await;
        let found = found.map_err(|error| Failure::Topic(error.into()))?;
        match found.into_iter().collect() {
            Some(progress) => return Ok(progress),
            None => sleep(HAND_OVER_INTERVAL).await,
        }
    }
}

/// The group of a service on this node.
fn group_on(group: &GroupName, is_broadcast: bool, node: NodeId) -> GroupName {
    if is_broadcast {
        group.owned_by(node).expect("checked when the node starts")
    } else {
        group.clone()
    }
}

/// A message that was read from a partition, with the receipt that acknowledges it at the broker.
pub(crate) struct ReadMessage<R> {
    pub(crate) offset: Offset,
    pub(crate) message: Message,
    pub(crate) receipt: R,
}

/// Puts the events of a feed into the log.
pub(crate) struct Copier<P: Rebalancing> {
    pub(crate) feed: Arc<Feed<P>>,
    node: NodeHandle,
    /// Its first use reads the log, so the lock is held across a wait.
    ids: tokio::sync::Mutex<RecordIds>,
}

impl<P: Rebalancing> Copier<P> {
    async fn copy(self) -> Result<(), Failure> {
        // These topics must exist before the first event can become a dead letter.
        for (_, topic) in &self.feed.emitted {
            self.node.publisher().topic(topic).await?;
        }
        self.node.publisher().topic(&self.feed.dead_letters.topic()).await?;
        P::run(self).await?;
        Ok(())
    }

    /// Name of the consumer at the broker.
    pub(crate) fn consumer(&self) -> String {
        self.feed.consumer(&self.node)
    }

    /// Copies messages of a partition in order. Does nothing if the session in which they were read is over.
    pub(crate) async fn store(
        &self,
        session: PartitionSession,
        messages: Vec<ReadMessage<P::Receipt>>,
    ) -> Result<(), BrokerError> {
        let feed = &self.feed;
        let publisher = &self.node.publisher();
        let split =
            |ReadMessage { offset, message, receipt }| ((offset, receipt), (offset, message));
        let (read, received): (Vec<_>, BTreeMap<_, _>) = messages.into_iter().map(split).unzip();
        let since_ms = feed.partitions().read(session, read.into_iter());
        let Some(fence) = since_ms else { return Ok(()) };
        let PartitionSession { partition, session } = session;
        let kind = format!("{}.v1", feed.copy.shown());
        let defaults = Defaults { kind: &kind, source: feed.copy.shown() };
        let mut copies = Vec::new();
        let mut from = Vec::new();
        for (offset, message) in received {
            let origin = Origin { session, position: EventPosition { partition, offset }, fence };
            if message.is_instruction {
                feed.partitions().refuse(origin);
                continue;
            }
            let mut received = Received::one(&message, &P::BINDING, defaults);
            received.fields.headers = origin.before(&received.fields.headers);
            match received.check() {
                Ok(()) => {
                    copies.push(received);
                    from.push(origin);
                }
                Err(reason) => {
                    let topic = feed.dead_letters.topic();
                    let refused =
                        dead_letter::report(&feed.bridge, publisher, &topic, &reason, &received);
                    refused.await.map_err(unstored)?;
                    feed.partitions().await_dead_letter(origin);
                }
            }
        }
        let topic = publisher.topic(&feed.copy).await.map_err(unstored)?;
        let mut ids = self.ids.lock().await;
        for copy in &mut copies {
            ids.distinguish(&self.node, topic, Some(partition), copy).await.map_err(unstored)?;
        }
        drop(ids);
        let mut n_stored = 0;
        while n_stored < copies.len() {
            let request = first_request(copies.iter().skip(n_stored).map(Received::event));
            let from = from.get(n_stored..n_stored + request.len()).unwrap_or_default();
            let stored = feed.copies.append(&self.node, topic, &request, from).await;
            let stored = stored.map_err(unstored)?;
            let mut partitions = feed.partitions();
            for ((stored, from), copy) in stored.iter().zip(from).zip(&request) {
                partitions.copied(stored.offset, *from, copy.encoded_bytes());
            }
            n_stored += stored.len();
        }
        let at = from.last().map(|last| format!("{partition}:{}", last.position.offset));
        feed.bridge.status.copied(n_stored as u64, at, None, wall_ms());
        Ok(())
    }
}

fn unstored(failure: impl Into<Failure>) -> BrokerError {
    BrokerError::Unreachable(failure.into().to_string())
}
