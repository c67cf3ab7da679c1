//! Reads the journals that the handlers of all nodes and instances write, and adds their lines to the history.
//!
//! The lines of several nodes do not arrive in their order. So each has the time at which it was
//! written, by a clock that all processes share, and the history is sorted by it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidings_actors::telemetry::handler_journal::{HandlerStep, JournalEntry, JournalLine, parse};
use tidings_checker::history::{HandlerOutcome, HistoryEvent, Line};
use tidings_checker::program::{GroupSummary, ProgramSummary};
use tidings_types::name::{TopicName, service_of};
use tidings_types::timer::EXPIRY_TYPE;
use tokio::sync::watch;

use crate::harness::handlers::{Handler, Handlers};
use crate::harness::in_flight::{InFlight, Position, Subscription};
use crate::harness::load::Address;
use crate::harness::program_events::{LINE_EVENTS_MAX, ProgramEvents};
use crate::harness::recorder::Recorder;
use crate::harness::workload::Workload;

/// Most worker incarnations in one process.
const WORKERS_OF_PROCESS: u64 = 1 << 32;
/// An upper bound of the events by which the last batch can exceed the workload.
const EVENTS_BEYOND_END: u64 = 1_000;
/// How long the rest of a journal may take after the end of its process.
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of groups and topics; the history has their indexes, counted from 1.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) groups: Vec<String>,
    pub(super) topics: Vec<String>,
}

impl Names {
    pub(super) fn group(&self, name: &str) -> Option<u32> {
        (1..).zip(&self.groups).find(|(_, group)| *group == name).map(|(idx, _)| idx)
    }

    pub(super) fn topic(&self, name: &str) -> Option<u32> {
        (1..).zip(&self.topics).find(|(_, topic)| *topic == name).map(|(idx, _)| idx)
    }

    /// Tells a user what the numbers in a violation mean.
    pub(super) fn legend(&self) -> String {
        let list = |names: &[String]| {
            Vec::from_iter((1..).zip(names).map(|(idx, name)| format!("{idx} = {name}"))).join(", ")
        };
        format!(
            "violations refer to services ({}) and topics ({}) by number",
            list(&self.groups),
            list(&self.topics)
        )
    }
}

/// The index of a name, counted from 1. A new name is added.
fn intern(names: &mut Vec<String>, name: &str) -> u32 {
    let idx = names.iter().position(|known| known == name).unwrap_or_else(|| {
        names.push(name.to_owned());
        names.len() - 1
    });
    idx as u32 + 1
}

/// A subscription that exists when the load begins.
#[derive(Debug)]
pub(super) struct FirstSubscription {
    pub(super) group: String,
    pub(super) topic: String,
    /// Its ack floor at that time.
    pub(super) floor: u64,
}

/// The journals of all runs of all nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Journal {
    inner: Arc<Mutex<Inner>>,
    addresses: watch::Sender<Vec<Address>>,
}

#[derive(Debug)]
struct Inner {
    recorder: Recorder,
    workload: Arc<Workload>,
    names: Names,
    /// The journal of each process. Node 1 is the first.
    nodes: Vec<NodeJournal>,
    in_flight: InFlight,
    /// The handlers of each service, by its name.
    handlers: BTreeMap<String, Handlers>,
    /// The services whose programs are clients of the HTTP API.
    client_services: BTreeSet<String>,
    /// Group and stream of the events that the history has as ignorable.
    ignorable: BTreeSet<(u32, usize)>,
    /// Handlers that started on the events of each stream.
    n_started_by_stream: BTreeMap<usize, u64>,
    /// Handlers of each service, and how often they started on any event.
    services: BTreeMap<String, GroupSummary>,
    /// Recorded handlers that still run, by node, worker, topic and offset.
    running: BTreeMap<(u32, u64, u32, u64), Origin>,
    /// The events that the run does not publish itself, if the history has them.
    program_events: Option<ProgramEvents>,
    /// The entries that wait until the subscriptions are known, each with its node and its process.
    early_entries: Option<Vec<(u32, u64, JournalEntry)>>,
    n_handlers: u64,
    n_finished: u64,
    n_garbled: u64,
}

/// Who has published an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Run,
    Program,
}

#[derive(Debug, Default)]
struct NodeJournal {
    incarnation: u64,
    is_running: bool,
    /// Processes that have connected so far.
    n_connections: u64,
    /// The processes that are connected now. An instance can consist of several processes, such as the workers of a web
    /// server.
    n_connected: u64,
    /// Handler calls of the current process.
    n_started: u64,
    /// The groups for which its processes have handlers.
    groups: BTreeSet<String>,
    /// Whether its program was replaced.
    has_new_version: bool,
}

impl Journal {
    /// Creates the journal of a run. The first `n_nodes` processes are nodes. The other processes are instances, which
    /// have no address.
    pub(super) fn new(
        n_nodes: usize,
        n_processes: usize,
        workload: Arc<Workload>,
        recorder: Recorder,
    ) -> Self {
        let nodes = (0..n_processes).map(|_| NodeJournal::default()).collect();
        let names = Names { groups: Vec::new(), topics: workload.topics() };
        let inner = Inner {
            recorder,
            workload,
            names,
            nodes,
            in_flight: InFlight::default(),
            handlers: BTreeMap::new(),
            client_services: BTreeSet::new(),
            ignorable: BTreeSet::new(),
            n_started_by_stream: BTreeMap::new(),
            services: BTreeMap::new(),
            running: BTreeMap::new(),
            program_events: None,
            early_entries: Some(Vec::new()),
            n_handlers: 0,
            n_finished: 0,
            n_garbled: 0,
        };
        let addresses = watch::Sender::new(vec![Address::default(); n_nodes]);
        Self { inner: Arc::new(Mutex::new(inner)), addresses }
    }

    /// Starts a thread that reads the journals of all processes of this node.
    pub(super) fn listen(&self, node: u32, socket: &Path) -> io::Result<()> {
        let listener = UnixListener::bind(socket)?;
        let journal = self.clone();
        let read = move || {
            while let Ok((stream, _)) = listener.accept() {
                let process = journal.lock(|inner| {
                    let of_node = inner.node(node);
                    of_node.n_connected += 1;
                    of_node.n_connections += 1;
                    of_node.n_connections
                });
                let journal = journal.clone();
                std::thread::spawn(move || {
                    journal.read(node, process, stream);
                    journal.lock(|inner| inner.node(node).n_connected -= 1);
                });
            }
        };
        std::thread::Builder::new().name("verify-journal".to_owned()).spawn(read)?;
        Ok(())
    }

    fn read(&self, node: u32, process: u64, stream: UnixStream) {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        // A line without an end was cut off by a crash.
        while stream.read_line(&mut line).is_ok() && line.ends_with('\n') {
            self.lock(|inner| match parse(&line) {
                Some(JournalLine::Entry(entry)) => match &mut inner.early_entries {
                    Some(early) => early.push((node, process, entry)),
                    None => inner.record(node, process, &entry),
                },
                Some(JournalLine::Replay { group }) => inner.service(&group).replays = true,
                // The author has not written this handler.
                Some(JournalLine::Handler { kind, .. }) if kind == EXPIRY_TYPE => {}
                Some(JournalLine::Handler { group, topic, kind }) => {
                    inner.add_handler(node, &group, Handler { topic, kind });
                }
                None => inner.n_garbled += 1,
            });
            line.clear();
        }
    }

    /// Lets the history also have the events that the run does not publish itself.
    pub(super) fn follow_program_events(&self) {
        self.lock(|inner| inner.program_events = Some(ProgramEvents::default()));
    }

    /// Calls `act` with the events of programs, if the journal follows them.
    pub(super) fn with_program_events(&self, act: impl FnOnce(&mut ProgramEvents)) {
        self.lock(|inner| inner.program_events.as_mut().map(act));
    }

    /// Adds the events of programs to the history. The logs must have been read, and the processes must have ended.
    pub(super) fn record_program_events(&self) {
        self.lock(Inner::record_program_events);
    }

    /// Starts to record the handlers of these subscriptions, as far as the history has their topics. Returns the
    /// groups of the history, each with its topics.
    pub(super) fn set_subscriptions(
        &self,
        subscriptions: Vec<FirstSubscription>,
    ) -> Vec<(u32, Vec<u32>)> {
        self.lock(|inner| {
            let mut groups = BTreeMap::<u32, Vec<u32>>::new();
            for FirstSubscription { group, topic, floor } in subscriptions {
                if inner.program_events.is_none() && inner.names.topic(&topic).is_none() {
                    continue;
                }
                let Subscription { group, topic } = inner.add_subscription(&group, &topic, floor);
                groups.entry(group).or_default().push(topic);
            }
            inner.record_ignorable();
            for (node, process, entry) in inner.early_entries.take().unwrap_or_default() {
                inner.record(node, process, &entry);
            }
            groups.into_iter().collect()
        })
    }

    /// The numbers of a group and a topic, if the history has this subscription.
    pub(super) fn subscription(&self, group: &str, topic: &str) -> Option<Subscription> {
        self.lock(|inner| inner.subscription(group, topic))
    }

    pub(super) fn add_client_service(&self, service: String) {
        self.lock(|inner| inner.client_services.insert(service));
    }

    pub(super) fn add_webhook(&self, name: &str) {
        self.update_group(&format!("bridge.{name}"), |summary| {
            summary.is_webhook = true;
            summary.is_unobserved = true;
        });
    }

    pub(super) fn is_of_webhook(&self, group: &str) -> bool {
        self.lock(|inner| inner.services.get(group).is_some_and(|it| it.is_webhook))
    }

    /// Whether the program of this group is a client of the HTTP API.
    pub(super) fn is_of_client(&self, group: &str) -> bool {
        self.lock(|inner| inner.client_services.contains(service_of(group).0))
    }

    /// The handlers that only the new version of a service has.
    pub(super) fn added_handlers(&self, service: &str) -> Vec<Handler> {
        self.lock(|inner| inner.handlers.get(service).map(Handlers::added).unwrap_or_default())
    }

    pub(super) fn names(&self) -> Names {
        self.lock(|inner| inner.names.clone())
    }

    /// A process of this node starts.
    pub(super) fn started(&self, node: u32) {
        let incarnation = self.lock(|inner| {
            inner.recorder.record(HistoryEvent::Up { node });
            let of_node = inner.node(node);
            of_node.incarnation += 1;
            of_node.is_running = true;
            of_node.n_started = 0;
            of_node.incarnation
        });
        self.set_address(node, Address { incarnation, port: None });
    }

    /// The next processes of this instance run the new version of its program.
    pub(super) fn deployed(&self, node: u32) {
        self.lock(|inner| {
            inner.node(node).has_new_version = true;
            for group in inner.node(node).groups.clone() {
                inner.service(&group).new_version.get_or_insert_default();
            }
        });
    }

    /// Records that the node is ready, at this HTTP port.
    pub(super) fn ready(&self, node: u32, port: u16) {
        // It may be the first process of a new version.
        self.lock(Inner::record_ignorable);
        self.set_address(node, Address { port: Some(port), ..self.address(node) });
    }

    /// Records a response of a node, unless its process has ended since it was asked.
    pub(super) fn tell(&self, node: u32, incarnation: u64, seen: HistoryEvent) {
        self.lock(|inner| {
            let of_node = inner.node(node);
            let is_current = of_node.incarnation == incarnation && of_node.is_running;
            if is_current {
                inner.recorder.record(seen);
            }
        });
    }

    /// Whether a process of this node still has its journal open.
    pub(super) fn is_connected(&self, node: u32) -> bool {
        self.lock(|inner| inner.node(node).n_connected > 0)
    }

    /// Waits for the rest of the journal of a node whose process has ended.
    #[expect(clippy::disallowed_methods, reason = "the thread that reads the journal ends at once")]
    pub(super) fn end(&self, node: u32) {
        let deadline = Instant::now() + REST_TIMEOUT;
        while self.is_connected(node) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.lock(|inner| inner.node(node).is_running = false);
        self.set_address(node, Address { port: None, ..self.address(node) });
    }

    /// As [`Journal::end`], after a shutdown. Nothing is in flight, except for the events of handlers
    /// that took longer than the node waits for them.
    pub(super) fn stopped(&self, node: u32) {
        self.end(node);
        self.lock(|inner| {
            let (_, in_flight) = inner.end_process(node);
            inner.recorder.record(HistoryEvent::Down { node, in_flight });
        });
    }

    /// As [`Journal::end`], after a crash. Commits at a broker cannot be seen from here, so there all
    /// events that the process has started count as in flight.
    pub(super) fn crashed(&self, node: u32, has_broker: bool) {
        self.end(node);
        self.lock(|inner| {
            let (n_unsettled, _) = inner.end_process(node);
            let in_flight = if has_broker { inner.node(node).n_started } else { n_unsettled };
            inner.recorder.record(HistoryEvent::Down { node, in_flight });
        });
    }

    /// A node reported the position of a group on a topic.
    pub(super) fn report(&self, subscription: Subscription, position: Position) {
        self.lock(|inner| inner.in_flight.report(subscription, position));
    }

    /// Changes the summary of a group of the program.
    pub(super) fn update_group(&self, group: &str, update: impl FnOnce(&mut GroupSummary)) {
        self.lock(|inner| update(inner.service(group)));
    }

    /// A summary of the program's services so far. It contains no allowances yet.
    pub(super) fn summary(&self) -> ProgramSummary {
        self.lock(|inner| ProgramSummary {
            types: inner.workload.types(&inner.n_started_by_stream),
            groups: inner.services.clone(),
            ..ProgramSummary::default()
        })
    }

    /// How often a group has handled, ignored or given up an event of the run.
    pub(super) fn n_finished(&self) -> u64 {
        self.lock(|inner| inner.n_finished)
    }

    /// Number of handlers that have started.
    pub(super) fn n_started(&self) -> u64 {
        self.lock(|inner| inner.n_handlers)
    }

    /// Number of unreadable lines. With any, the run is inconclusive.
    pub(super) fn n_garbled(&self) -> u64 {
        self.lock(|inner| inner.n_garbled)
    }

    /// Follows the processes of all nodes and their ports. Node 1 is the first.
    pub(super) fn addresses(&self) -> watch::Receiver<Vec<Address>> {
        self.addresses.subscribe()
    }

    pub(super) fn address(&self, node: u32) -> Address {
        self.addresses.borrow().get(node as usize - 1).copied().unwrap_or_default()
    }

    fn set_address(&self, node: u32, address: Address) {
        self.addresses.send_modify(|addresses| {
            if let Some(known) = addresses.get_mut(node as usize - 1) {
                *known = address;
            }
        });
    }

    fn lock<T>(&self, act: impl FnOnce(&mut Inner) -> T) -> T {
        act(&mut self.inner.lock())
    }
}

impl Inner {
    fn node(&mut self, node: u32) -> &mut NodeJournal {
        self.nodes.get_mut(node as usize - 1).expect("nodes are numbered from 1")
    }

    fn service(&mut self, group: &str) -> &mut GroupSummary {
        self.services.entry(service_of(group).0.to_owned()).or_default()
    }

    fn add_handler(&mut self, node: u32, group: &str, handler: Handler) {
        self.node(node).groups.insert(group.to_owned());
        let is_new = self.node(node).has_new_version;
        self.handlers.entry(group.to_owned()).or_default().add(handler.clone(), is_new);
        let service = self.service(group);
        if is_new {
            service.new_version.get_or_insert_default();
        }
        let handler = (handler.topic, handler.kind);
        if !service.handlers.contains(&handler) {
            service.handlers.push(handler);
        }
    }

    fn add_subscription(&mut self, group: &str, topic: &str, floor: u64) -> Subscription {
        let subscription = Subscription {
            group: intern(&mut self.names.groups, group),
            topic: intern(&mut self.names.topics, topic),
        };
        if let Some(events) = &mut self.program_events {
            events.add_subscription(subscription, floor);
        }
        subscription
    }

    /// The numbers of a group and a topic, if the history has this subscription. The history has the subscriptions of
    /// its groups to the topics of the workload. If it follows the events of programs, it also has all other
    /// subscriptions of the first version, even to topics that are created later.
    fn subscription(&mut self, group: &str, topic: &str) -> Option<Subscription> {
        let group_number = self.names.group(group)?;
        let known =
            self.names.topic(topic).map(|topic| Subscription { group: group_number, topic });
        let Some(events) = &self.program_events else { return known };
        if known.is_some_and(|it| events.has_subscription(it)) {
            return known;
        }
        let is_read = self.handlers.get(service_of(group).0).is_some_and(|it| it.reads(topic));
        let is_published = self.workload.streams.iter().any(|stream| stream.topic == topic);
        (is_read || is_published).then(|| self.add_subscription(group, topic, 0))
    }

    fn record_program_events(&mut self) {
        let Some(events) = self.program_events.take() else { return };
        let name = |names: &[String], number: u32| {
            names.get(number as usize - 1).expect("names are numbered from 1").clone()
        };
        let finished = events.finish(|Subscription { group, topic }, kind| {
            let group = name(&self.names.groups, group);
            let topic = name(&self.names.topics, topic);
            // A node passes over cancelled timers, and no client gets a type for which it has no handler.
            TopicName::new(topic.as_str()).is_ok_and(|topic| topic.is_internal())
                || self.client_services.contains(&group)
                    && self.handlers.get(&group).is_some_and(|it| it.may_ignore(&topic, kind))
        });
        for Line { at_us, seen } in finished.lines {
            self.recorder.record_at(at_us, seen);
        }
        for (group, n_deliveries) in finished.n_left_out {
            let group = name(&self.names.groups, group);
            self.service(&group).n_unrecorded += n_deliveries;
        }
    }

    /// Names the events of the run for which a client has no handler, because no journal will have them.
    fn record_ignorable(&mut self) {
        let Self { names, client_services, handlers, workload, ignorable, recorder, .. } = self;
        for (group, name) in (1..).zip(&names.groups) {
            let Some(handlers) = handlers.get(name).filter(|_| client_services.contains(name))
            else {
                continue;
            };
            for (idx, stream) in workload.streams.iter().enumerate() {
                if handlers.may_ignore(&stream.topic, &stream.kind)
                    && ignorable.insert((group, idx))
                {
                    let all = 0..workload.n_events() + EVENTS_BEYOND_END;
                    let events: Vec<_> =
                        all.filter(|event| workload.place(*event).0 == idx).collect();
                    for part in events.chunks(LINE_EVENTS_MAX) {
                        recorder.record(HistoryEvent::Ignorable { group, events: part.to_vec() });
                    }
                }
            }
        }
    }

    /// Returns how many events of the ended process may be unsettled, and how many handlers still ran.
    fn end_process(&mut self, node: u32) -> (u64, u64) {
        let n_before = self.running.len();
        self.running.retain(|(of_node, ..), _| *of_node != node);
        (self.in_flight.end_process(node), (n_before - self.running.len()) as u64)
    }

    /// Counts a step in the summary of its service.
    fn count(
        &mut self,
        node: u32,
        JournalEntry { group, topic, step, .. }: &JournalEntry,
        is_subscribed: bool,
    ) {
        let is_new = self.node(node).has_new_version;
        let workload = Arc::clone(&self.workload);
        let has_program_events = self.program_events.is_some();
        let service = self.service(group);
        let n_succeeded = u64::from(*step == HandlerStep::Done);
        service.n_succeeded += n_succeeded;
        if is_new {
            let version = service.new_version.get_or_insert_default();
            version.n_delivered +=
                u64::from(matches!(step, HandlerStep::Start { .. } | HandlerStep::Ignored { .. }));
            version.n_succeeded += n_succeeded;
        }
        let HandlerStep::Start { id, .. } = step else { return };
        service.n_started += 1;
        service.topics_started.insert(topic.clone());
        let event = workload.number_of(id);
        if !is_subscribed || event.is_none() && !has_program_events {
            service.topics_unrecorded.insert(topic.clone());
        }
        if let Some(event) = event {
            *self.n_started_by_stream.entry(workload.place(event).0).or_default() += 1;
        }
    }

    /// Adds a line to the history, unless its subscription or its event is not in the history.
    fn record(&mut self, node: u32, process: u64, entry: &JournalEntry) {
        let JournalEntry { at_us, worker: number, offset, .. } = *entry;
        let subscription = self.subscription(&entry.group, &entry.topic);
        self.count(node, entry, subscription.is_some());
        let Some(subscription) = subscription else { return };
        let Subscription { group, topic } = subscription;
        if let Some(events) = &mut self.program_events {
            events.note_cause(entry);
        }
        let worker = process * WORKERS_OF_PROCESS + number;
        let handler = (node, worker, topic, offset);
        let outcome = match &entry.step {
            HandlerStep::Start { id, attempt, fence } => {
                let (origin, event, key) =
                    match (self.workload.number_of(id), &mut self.program_events) {
                        (Some(event), _) => (Origin::Run, event, self.workload.key(event)),
                        // Only the log has its key.
                        (None, Some(events)) => {
                            (Origin::Program, events.number(topic, offset, id), 0)
                        }
                        (None, None) => return,
                    };
                self.running.insert(handler, origin);
                self.n_handlers += u64::from(origin == Origin::Run);
                self.node(node).n_started += 1;
                self.in_flight.start(node, subscription, offset);
                let attempt = *attempt;
                let epoch = Some(*fence);
                let is_whole = true;
                let seen = HistoryEvent::Started {
                    group,
                    node,
                    worker,
                    topic,
                    offset,
                    event,
                    key,
                    is_whole,
                    attempt,
                    epoch,
                };
                return self.add_line(origin, at_us, seen);
            }
            HandlerStep::Ignored { id } => {
                let origin = if self.workload.number_of(id).is_some() {
                    Origin::Run
                } else {
                    Origin::Program
                };
                self.n_finished += u64::from(origin == Origin::Run);
                return self.add_line(
                    origin,
                    at_us,
                    HistoryEvent::Ignored { group, topic, offset },
                );
            }
            HandlerStep::Done => HandlerOutcome::Done,
            HandlerStep::Again => HandlerOutcome::Again,
            HandlerStep::Dead => HandlerOutcome::Dead,
            HandlerStep::Void => HandlerOutcome::Lost,
        };
        if let Some(origin) = self.running.remove(&handler) {
            let is_finished = matches!(outcome, HandlerOutcome::Done | HandlerOutcome::Dead);
            self.n_finished += u64::from(is_finished && origin == Origin::Run);
            self.add_line(
                origin,
                at_us,
                HistoryEvent::Ended { group, node, worker, topic, offset, outcome },
            );
        }
    }

    fn add_line(&mut self, origin: Origin, at_us: u64, seen: HistoryEvent) {
        match (origin, &mut self.program_events) {
            (Origin::Run, _) => self.recorder.record_at(at_us, seen),
            (Origin::Program, Some(events)) => events.hold(at_us, seen),
            (Origin::Program, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use crate::harness::workload::Stream;
    use tidings_actors::telemetry::handler_journal::now_us;
    use tidings_checker::history::jsonl;

    use super::*;

    /// After a crash in the middle of a line, all complete lines are in the history before the
    /// crash, the incomplete line is not, and events that may be redelivered are counted.
    #[test]
    fn a_journal_is_read_to_its_last_whole_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let socket = dir.path().join("n2.sock");
        let (recorder, writing) = Recorder::begin(&path).unwrap();
        let streams = vec![Stream::of_own(100, 10, 200)];
        let workload = Workload { seed: 1, wall: Duration::from_secs(1), streams };
        let journal = Journal::new(2, 2, Arc::new(workload), recorder);
        let group = "mail".to_owned();
        let topic = "verify".to_owned();
        journal.set_subscriptions(vec![FirstSubscription { group, topic, floor: 0 }]);
        journal.listen(2, &socket).unwrap();
        journal.started(2);
        journal.ready(2, 4_711);
        assert_eq!(journal.address(2), Address { incarnation: 1, port: Some(4_711) });
        let mut stream = UnixStream::connect(&socket).unwrap();
        let at = now_us();
        let text = format!(
            "start {at} mail 1 verify 5 v9 1 1\nend {at} mail 1 verify 5 done\nnonsense\n\
             start {at} mail 1 verify 6 v10 1 1\nstart {at} other 2 verify 6 v10 1 1\n\
             start {at} mail 1 verify 7 v1"
        );
        stream.write_all(text.as_bytes()).unwrap();
        while journal.n_garbled() == 0 {
            std::thread::yield_now();
        }
        journal.report(Subscription { group: 1, topic: 1 }, Position { floor: 6, end: 8, lag: 2 });
        drop(stream);
        journal.crashed(2, false);
        assert_eq!(journal.address(2), Address { incarnation: 1, port: None });
        writing.end().unwrap();

        let history = jsonl::load(BufReader::new(File::open(&path).unwrap())).unwrap();
        let seen: Vec<_> = history.lines.into_iter().map(|line| line.seen).collect();
        assert_eq!(seen.len(), 5, "{seen:?}");
        assert_eq!(seen[0], HistoryEvent::Up { node: 2 });
        assert!(matches!(seen[1], HistoryEvent::Started { offset: 5, event: 9, attempt: 1, .. }));
        assert!(matches!(
            seen[2],
            HistoryEvent::Ended { offset: 5, outcome: HandlerOutcome::Done, .. }
        ));
        assert_eq!(seen[4], HistoryEvent::Down { node: 2, in_flight: 1 });
    }
}
