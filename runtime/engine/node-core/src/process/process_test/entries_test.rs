//! The entries of a key on their way from a worker through the dispatcher and the log into the store.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::declaration::Declaration;
use tidings_core::worker_batches::{BatchId, Delivery, DeliveryResult, WorkerBatches};
use tidings_core::{Input, Output, member};
use tidings_state_machine::StateTotals;
use tidings_types::effect::CommandReply;
use tidings_types::event::NewEvent;
use tidings_types::filter::EventFilter;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::{Command, DeadReason, GroupStart};
use tidings_types::layout::entries::{EntryWrites, MapEntry};
use tidings_types::layout::entry_change::EntryTotals;
use tidings_types::layout::row::{MapTotals, Row};
use tidings_types::leader_request::{CancelRuns, LeaderRequest};
use tidings_types::limits::ROW_READ_ENTRIES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::store::{KeyRange, Table};
use tidings_types::sync::ByteGate;
use tidings_types::timer::EXPIRY_TYPE;
use tidings_types::workflow::CANCEL_TIMER_PREFIX;

use super::{Node, TOPIC, WORKER, at};
use crate::input::{NodeInput, StateEdit};
use crate::output::NodeOutput;
use crate::task::{StoreQuery, StoreRead, Task};

const KEY: &[u8] = b"seller";

/// A lone node with a stateful group, whose events all have one key.
struct Subject {
    node: Node,
    group: GroupId,
    /// The batch that waits for the handler of the test.
    delivered: Option<(BatchId, Vec<Delivery>)>,
    /// The number of entries in each read of sizes since the last event.
    reads: Vec<usize>,
}

impl Subject {
    fn new() -> Self {
        let mut node = Node::lone();
        let name = GroupName::new("g").unwrap();
        let topics = vec![TopicName::new("t").unwrap(), name.timer_topic().unwrap()];
        let command = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        };
        node.turn(Input::Request { request: command.into(), reply: 1 });
        let Some((1, Ok(CommandReply::Group(group, _)))) = node.reply() else { panic!("no group") };
        let handled = ["t.v1", EXPIRY_TYPE].into_iter().map(EventFilter::of_type).collect();
        let declaration = Declaration { handled: Some(handled), ..Declaration::default() };
        node.turn(Input::JoinGroup { group, declaration: Box::new(declaration), reply: 2 });
        assert!(matches!(node.reply(), Some((2, Ok(_)))));
        node.turn(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
        let mut subject = Self { node, group, delivered: None, reads: Vec::new() };
        subject.run();
        subject
    }

    fn send(&mut self, input: NodeInput<u32>) {
        let mut out = Vec::new();
        self.node.process.turn(at(self.node.now), input, &mut out);
        self.node.outputs.extend(out);
        self.node.write();
    }

    /// Lets a few milliseconds pass, in which the node does all its work.
    fn run(&mut self) {
        for _ in 0..5 {
            self.node.now += Duration::from_millis(5);
            self.node.turn(Input::Wake);
            while self.node.deliver() || self.take_output() {}
        }
    }

    fn take_output(&mut self) -> bool {
        let Some(output) = self.node.outputs.pop_front() else { return false };
        match output {
            NodeOutput::Run(task) => {
                if let Task::ReadStore(StoreRead {
                    query: StoreQuery::Rows { entries, .. }, ..
                }) = &task
                    && !entries.is_empty()
                {
                    self.reads.push(entries.len());
                }
                let replica = self.node.process.replica();
                let reader = replica.reader();
                let result = task.run(reader.disk(), &reader, replica.store());
                self.send(NodeInput::TaskDone(result));
            }
            NodeOutput::Process(Output::Compress(job)) => {
                self.node.turn(Input::Compressed(job.run()))
            }
            NodeOutput::Process(Output::Deliver { batch, deliveries, .. }) => {
                self.delivered = Some((batch, deliveries));
            }
            _ => {}
        }
        true
    }

    /// Publishes an event whose handler reports these writes, and changes the row besides.
    fn handle_with(&mut self, writes: EntryWrites, change: impl FnOnce(&mut Row)) {
        self.publish();
        self.report(writes, change);
    }

    fn publish(&mut self) {
        self.reads.clear();
        let event =
            NewEvent { id: "e", kind: "t.v1", key: KEY, time_ms: 0, headers: b"", payload: b"" };
        let permit = ByteGate::new(1 << 20).try_acquire(1).unwrap();
        self.node.batches.of(TOPIC).push_all(&[event], &[], permit, self.node.now);
        self.node.turn(Input::BatchReady(TOPIC));
        self.run();
    }

    /// Reports a success for the delivered event.
    fn report(&mut self, writes: EntryWrites, change: impl FnOnce(&mut Row)) {
        let (batch, deliveries) = self.delivered.take().expect("the event is delivered");
        let now = self.node.now;
        let mut batches = WorkerBatches::new();
        batches.deliver(batch, deliveries);
        let seen = batches.next(now, true).unwrap().row.unwrap();
        let mut row = Row::parse(Bytes::clone(&seen)).unwrap();
        row.revision = Some(row.revision.unwrap_or_default().after(&writes));
        batches.change_row(row.encode(), writes);
        batches.finish(DeliveryResult::Done, now);
        let mut report = batches.take_report(now).unwrap();
        change(&mut row);
        let mut outcomes = report.outcomes.into_vec();
        Arc::make_mut(outcomes[0].change.as_mut().unwrap()).row = Some(row.encode());
        report.outcomes = outcomes.into_iter().collect();
        let group = self.group;
        self.node.turn(Input::Member(member::Input::Report { group, worker: WORKER, report }));
        self.run();
    }

    fn handle(&mut self, writes: EntryWrites) {
        self.handle_with(writes, |_| {});
        assert_eq!(self.delivered, None, "the outcome is committed");
    }

    fn edit(&mut self, state: Option<&'static str>) {
        let edit = StateEdit {
            key: KEY.into(),
            state: state.map(|json| (1, json.into())),
            is_erasure: false,
        };
        self.send(NodeInput::EditState { group: self.group, edit, reply: 3 });
        self.run();
    }

    fn totals(&self) -> StateTotals {
        self.node.process.replica().state().groups().all().next().unwrap().state.unwrap()
    }

    /// The number of entries in the store. Checks that the row and the totals of the group agree with them.
    #[track_caller]
    fn n_entries(&self) -> u64 {
        let store = self.node.process.replica().store();
        let scan =
            |table| store.scan(table, &KeyRange::ALL, usize::MAX, usize::MAX).unwrap().value.rows;
        let n_bytes = |rows: &[(Bytes, Bytes)]| -> u64 {
            rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
        };
        let rows = scan(Table::State(self.group));
        let entries = scan(Table::Entries(self.group));
        let counted = EntryTotals {
            n_entries: entries.len() as u64,
            n_bytes: n_bytes(&entries),
            ..EntryTotals::default()
        };
        let row = rows.first().map(|(_, row)| row.clone()).unwrap_or_default();
        assert_eq!(EntryTotals::of(&Row::maps_in(row).unwrap()), counted);
        assert_eq!(self.totals().n_entries, counted.n_entries);
        assert_eq!(self.totals().n_bytes, n_bytes(&rows) + counted.n_bytes);
        counted.n_entries
    }
}

/// Sets the entries with these numbers to this value, or removes them.
fn writes(map: &str, names: Range<usize>, json: Option<&'static str>) -> EntryWrites {
    let mut writes = EntryWrites::default();
    for name in names {
        writes.set(
            map,
            name.to_string(),
            json.map(|json| MapEntry { version: 1, json: json.into() }),
        );
    }
    writes
}

#[test]
fn leader_reads_only_the_entries_that_a_run_may_replace() {
    let mut subject = Subject::new();
    subject.handle(writes("open", 0..100, Some("1")));
    assert_eq!((subject.n_entries(), subject.reads.len()), (100, 0));

    let mut mixed = writes("open", 99..101, Some("longer"));
    mixed.append(writes("open", 0..1, None));
    mixed.append(writes("open", 500..501, None));
    mixed.append(writes("new", 0..5, Some("1")));
    subject.handle(mixed);
    assert_eq!(subject.n_entries(), 105);
    assert_eq!(subject.reads, [4]);

    let mut cleared = EntryWrites::default();
    cleared.clear("open");
    cleared.append(writes("open", 0..2, Some("1")));
    subject.handle(cleared);
    assert_eq!((subject.n_entries(), subject.reads.len()), (7, 0));
}

#[test]
fn large_run_is_measured_in_several_reads_and_the_last_removal_deletes_the_row() {
    let mut subject = Subject::new();
    subject.handle(writes("open", 0..ROW_READ_ENTRIES_MAX + 5, Some("1")));
    subject.handle(writes("open", 0..ROW_READ_ENTRIES_MAX + 5, None));
    assert_eq!(subject.reads, [ROW_READ_ENTRIES_MAX, 5]);
    assert_eq!((subject.n_entries(), subject.totals()), (0, StateTotals::default()));
}

#[test]
fn operator_keeps_the_entries_with_a_new_state_and_removes_them_with_the_row() {
    let mut subject = Subject::new();
    subject.handle(writes("open", 0..3, Some("1")));
    let before = subject.totals().n_bytes;
    subject.edit(Some("{}"));
    assert_eq!((subject.n_entries(), subject.totals().n_bytes), (3, before + 2));
    subject.edit(None);
    assert_eq!((subject.n_entries(), subject.totals()), (0, StateTotals::default()));
}

#[test]
fn worker_can_neither_forge_totals_nor_write_entries_that_no_row_counts() {
    let mut subject = Subject::new();
    subject.handle(writes("open", 0..3, Some("1")));
    let forge = |row: &mut Row| {
        row.maps = vec![MapTotals { name: "other".to_owned(), n_entries: u64::MAX, n_bytes: 0 }];
    };
    subject.handle_with(writes("open", 2..4, Some("1")), forge);
    subject.handle_with(EntryWrites::default(), forge);
    assert_eq!(subject.n_entries(), 4);

    subject.handle_with(writes("open", 7..9, Some("1")), |row| row.revision = None);
    assert!(subject.delivered.is_some(), "the event is delivered again");
    assert_eq!(subject.n_entries(), 4);
}

#[test]
fn the_member_decides_what_becomes_of_an_event_whose_result_is_rejected() {
    let mut subject = Subject::new();
    subject.handle_with(writes("open", 0..1, Some("1")), |row| row.revision = None);
    subject.report(writes("open", 0..1, Some("1")), |row| row.revision = None);
    let (_, deliveries) = subject.delivered.take().expect("it is not a dead letter yet");
    assert_eq!(deliveries[0].given_up.as_ref().unwrap().reason, DeadReason::Unstorable);
    assert!(deliveries[0].row.is_some());
}

/// The failure is already on its way when the leader interrupts the handler.
#[test]
fn a_failure_that_has_missed_its_runs_cancellation_does_not_pause_the_key() {
    let mut subject = Subject::new();
    subject.publish();
    let (batch, deliveries) = subject.delivered.take().unwrap();
    let group = subject.group;
    let timer = format!("{CANCEL_TIMER_PREFIX}a");
    let interrupts = vec![deliveries[0].event.type_hash()];
    let cancel = CancelRuns { group, key: KEY.into(), timers: vec![timer.clone()], interrupts };
    subject
        .node
        .turn(Input::Request { request: LeaderRequest::CancelRuns(Box::new(cancel)), reply: 3 });
    subject.run();

    let now = subject.node.now;
    let mut batches = WorkerBatches::new();
    batches.deliver(batch, deliveries);
    batches.next(now, true).unwrap();
    let class = FailureClass::Error;
    batches
        .finish(DeliveryResult::Retry { after: Duration::MAX, class, message: "down".into() }, now);
    let report = batches.take_report(now).unwrap();
    subject.node.turn(Input::Member(member::Input::Report { group, worker: WORKER, report }));
    subject.run();

    let again = subject.delivered.unwrap().1.remove(0);
    assert_eq!((again.event.kind(), again.attempt), ("t.v1", 1));
    assert_eq!(Row::timers_in(Bytes::clone(&again.row.unwrap())).unwrap()[0].name, timer);
}
