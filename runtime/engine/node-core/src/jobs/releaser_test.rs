//! Runs the releaser against a real state machine and store, one read and one command at a time.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::{CommandFailure, CommandResult};
use tidings_log::{Identity, LogOptions, MemoryDisk};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{CANCELLED_BATCH_EVENTS, ENTRY_BYTES_MAX, SCHEDULED_BATCH_EVENTS};
use tidings_types::name::TopicName;
use tidings_types::offset::{EntryId, Term};
use tidings_types::seam::TurnTime;
use tidings_types::store::{KeyRange, Table};

use crate::dispatcher::Dispatcher;
use crate::jobs::job::{JobContext, JobOutput};
use crate::jobs::{JobId, JobRunner};
use crate::task::scheduled::{Found, ScheduledId};
use crate::task::{JobRead, Task};

const A: TopicId = TopicId::new(1);
const B: TopicId = TopicId::new(2);

type Replies = Vec<(Token, CommandResult)>;

struct Leader {
    state: StateMachine,
    store: Store,
    jobs: JobRunner,
    wall_ms: u64,
    /// The ids of the events in all topics, in log order.
    appended: Vec<String>,
}

impl Leader {
    fn new() -> Self {
        let (state, jobs, appended) = Default::default();
        let cluster = ClusterId::new([1; 16]);
        let node = NodeId::new(1);
        let identity = Identity { cluster, node, incarnation: Incarnation::default() };
        let opened =
            tidings_log::open(Arc::new(MemoryDisk::new()), LogOptions::small(64 << 10), identity);
        let store = Store::open(opened.unwrap().log.reader()).unwrap();
        let mut leader = Self { state, store, jobs, wall_ms: 0, appended };
        for name in ["a", "b"] {
            leader
                .apply(Command::CreateTopic { name: TopicName::new(name).unwrap(), creator: None })
                .unwrap();
        }
        leader
    }

    fn apply(&mut self, command: Command) -> CommandResult {
        let mut entry = EntryBuilder::with_capacity(0);
        let mut effects = Vec::new();
        entry.push(SectionKind::Command, &command.encode());
        assert!(entry.n_bytes() <= ENTRY_BYTES_MAX);
        let index = self.state.applied().next();
        self.state.apply(index, &entry.finish(NodeId::new(1), 0, 0), &mut effects).unwrap();
        let writes = effects.iter().filter_map(|effect| match effect {
            Effect::Write(write) => Some(write),
            _ => None,
        });
        self.store.apply(EntryId { index, term: Term::new(1) }, writes);
        self.jobs.apply_effects(&effects, &self.state);
        for effect in &effects {
            let Effect::Accepted(accepted) = effect else { continue };
            for event in accepted.records.events().flatten() {
                assert!(event.time_ms <= self.wall_ms, "{} is early", event.id());
                self.appended.push(event.id().to_owned());
            }
        }
        let Some(Effect::CommandApplied { reply, .. }) = effects.pop() else { panic!("no reply") };
        reply.map_err(CommandFailure::Refused)
    }

    fn schedule(&mut self, topic: TopicId, id: &str, time_ms: u64) {
        self.schedule_with(topic, id, time_ms, b"");
    }

    fn schedule_with(&mut self, topic: TopicId, id: &str, time_ms: u64, payload: &[u8]) {
        let mut records = RecordsBuilder::with_capacity(0);
        records.push(&NewEvent { id, kind: "t.v1", key: b"", time_ms, headers: b"", payload });
        records.mark_scheduled();
        let records = records.finish(topic, ProducerId::NONE, Sequence::new(0)).into();
        self.apply(Command::Schedule { records }).unwrap();
    }

    fn cancel(&mut self, token: u64, id: &str) {
        assert_eq!(
            self.jobs.releaser().cancel(Token::new(token), of_a(id), self.state.applied()),
            None
        );
    }

    fn call<T>(
        &mut self,
        call: impl FnOnce(&mut JobRunner, &JobContext<'_>, &mut JobOutput) -> T,
    ) -> (T, JobOutput) {
        let now = TurnTime { mono: Duration::from_millis(self.wall_ms), wall_ms: self.wall_ms };
        let cx = JobContext {
            step_history: Default::default(),
            now,
            state: &self.state,
            dispatcher: &Dispatcher::new(Token::new(1)),
            append_bytes_max: usize::MAX,
        };
        let mut out = JobOutput::default();
        (call(&mut self.jobs, &cx, &mut out), out)
    }

    /// `None` if the releaser wants no read.
    fn read(&mut self) -> Option<Found> {
        let (_, out) = self.call(|jobs, cx, out| jobs.run(JobId::Releaser, cx, out));
        let Task::ReadScheduled(read) = out.read? else { panic!("another read") };
        Some(read.run(&self.store).unwrap())
    }

    fn end_read(&mut self, found: Option<Found>) -> JobOutput {
        self.call(|jobs, cx, out| jobs.end_read(JobRead::Scheduled(found), cx, out)).1
    }

    fn remove(&mut self, found: Found) -> Replies {
        let Some((work, request)) = self.end_read(Some(found)).proposals.pop() else {
            return Vec::new();
        };
        assert!(self.read().is_none(), "a read would miss the proposal in flight");
        let LeaderRequest::Propose(command) = request else { panic!("no command") };
        let failure = self.apply(command).err();
        self.call(|jobs, cx, out| jobs.end_proposal(work, failure, cx, out)).1.replies
    }

    fn turn(&mut self) -> Replies {
        let found = self.read().expect("there is work");
        self.remove(found)
    }

    /// Works at this time until the releaser wants no further read.
    fn run_at(&mut self, wall_ms: u64) -> Replies {
        self.wall_ms = wall_ms;
        let mut replies = Vec::new();
        for _ in 0..100 {
            let Some(found) = self.read() else { return replies };
            replies.extend(self.remove(found));
        }
        panic!("the releaser keeps reading");
    }

    fn assert_empty(&self) {
        assert_eq!(
            (self.state.scheduled().n_events(), self.state.scheduled().topics().len()),
            (0, 0)
        );
        for table in [A, B].map(Table::Scheduled).into_iter().chain([A, B].map(Table::ScheduledIds))
        {
            assert_eq!(self.store.scan(table, &KeyRange::ALL, 1, 1).unwrap().value.rows, []);
        }
    }
}

fn of_a(id: &str) -> ScheduledId {
    ScheduledId::new(A, id.to_owned(), None)
}

fn cancelled(token: u64, n_events: usize) -> (Token, CommandResult) {
    (Token::new(token), Ok(CommandReply::Discarded(n_events as u32)))
}

/// After downtime, events of several topics are overdue. Their times decide the order, and then the order in which
/// they were scheduled.
#[test]
fn overdue_events_keep_their_order_across_topics() {
    let mut leader = Leader::new();
    for (topic, id, at_ms) in [(A, "5", 40), (B, "3", 30), (A, "1", 10), (A, "4", 30), (A, "2", 20)]
    {
        leader.schedule(topic, id, at_ms);
    }
    leader.schedule(B, "6", 41);
    leader.jobs.restart(&leader.state);
    leader.run_at(40);
    assert_eq!(leader.appended, ["1", "2", "3", "4", "5"]);
    leader.run_at(41);
    assert_eq!(leader.appended.len(), 6);
    leader.assert_empty();
}

/// A new leader reads once to find the next event, and not at all if there is none.
#[test]
fn store_is_not_read_until_an_event_is_due() {
    let mut leader = Leader::new();
    leader.jobs.restart(&leader.state);
    assert!(leader.read().is_none());
    leader.schedule(A, "e", 1_000);
    assert!(leader.read().is_none());
    leader.jobs.restart(&leader.state);
    leader.turn();
    leader.wall_ms = 999;
    assert!(leader.read().is_none());
    assert_eq!(leader.call(|jobs, cx, _| jobs.next_work(cx)).0, Some(Duration::from_millis(1)));
}

#[test]
fn event_that_is_stored_during_a_read_is_not_overlooked() {
    let mut leader = Leader::new();
    leader.schedule(A, "first", 10);
    leader.schedule(A, "last", 1_000);
    leader.wall_ms = 10;
    let found = leader.read().unwrap();
    leader.schedule(A, "overdue", 5);
    leader.remove(found);
    leader.run_at(10);
    assert_eq!(leader.appended, ["first", "overdue"]);
}

#[test]
fn event_is_not_early_if_the_clock_goes_back_during_its_read() {
    let mut leader = Leader::new();
    leader.schedule(A, "e", 10);
    leader.wall_ms = 10;
    let found = leader.read().unwrap();
    leader.wall_ms = 9;
    leader.remove(found);
    leader.run_at(10);
    assert_eq!(leader.appended, ["e"]);
}

/// The first event is just below the limit of a command, and the second event must not join it.
#[test]
fn large_events_fit_into_entries() {
    let mut leader = Leader::new();
    for (id, n_bytes) in [("1", 900_000), ("2", 1_000_000), ("3", 0), ("4", 1_048_000)] {
        leader.schedule_with(A, id, 0, &vec![0; n_bytes]);
    }
    leader.run_at(0);
    assert_eq!(leader.appended, ["1", "2", "3", "4"]);
}

/// Both kinds of work are more than one command can do, and each command must do its full share of both.
#[test]
fn releases_and_cancellations_do_not_starve_each_other() {
    let mut leader = Leader::new();
    for number in 0..2 * SCHEDULED_BATCH_EVENTS {
        leader.schedule(A, &format!("due-{number}"), 0);
    }
    for number in 0..2 * CANCELLED_BATCH_EVENTS as u64 {
        leader.schedule(A, &format!("later-{number}"), 1_000);
        leader.cancel(number, &format!("later-{number}"));
    }
    let replies = leader.turn();
    assert_eq!(leader.appended.len(), SCHEDULED_BATCH_EVENTS);
    assert_eq!(replies.len(), CANCELLED_BATCH_EVENTS);
    let replies = replies.into_iter().chain(leader.run_at(0));
    assert!(replies.eq((0..2 * CANCELLED_BATCH_EVENTS as u64).map(|token| cancelled(token, 1))));
    leader.assert_empty();
}

/// The event is due and is cancelled twice, all in the same read.
#[test]
fn event_leaves_once() {
    let mut leader = Leader::new();
    leader.schedule(A, "e", 0);
    leader.schedule(A, "e2", 0);
    (0..2).for_each(|token| leader.cancel(token, "e"));
    assert_eq!(leader.run_at(0), [cancelled(0, 1), cancelled(1, 0)]);
    assert_eq!(leader.appended, ["e2"]);
    leader.assert_empty();
}

#[test]
fn cancellation_takes_all_events_of_its_id_and_none_of_another_topic() {
    let mut leader = Leader::new();
    let n_events = CANCELLED_BATCH_EVENTS + 3;
    let mut records = RecordsBuilder::with_capacity(0);
    let event =
        NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 9, headers: b"", payload: b"" };
    (0..n_events).for_each(|_| records.push(&event));
    records.mark_scheduled();
    leader
        .apply(Command::Schedule {
            records: records.finish(A, ProducerId::NONE, Sequence::new(0)).into(),
        })
        .unwrap();
    leader.schedule(B, "e", 9);
    leader.cancel(7, "e");
    assert_eq!(leader.run_at(0), [cancelled(7, n_events)]);
    leader.run_at(9);
    assert_eq!(leader.appended, ["e"]);
    leader.assert_empty();
}

/// With a slow disk, the leader applies an entry after its followers, where a caller can already see the event.
#[test]
fn cancellation_waits_for_the_entries_that_were_committed_before() {
    let mut leader = Leader::new();
    let commit = leader.state.applied().next();
    assert_eq!(leader.jobs.releaser().cancel(Token::new(7), of_a("e"), commit), None);
    assert_eq!(leader.run_at(0), []);
    leader.schedule(A, "e", 9);
    assert_eq!(leader.run_at(0), [cancelled(7, 1)]);
}

/// The removal of a topic makes the read outdated. No event of the other topic and no cancellation may be lost.
#[test]
fn refused_command_is_repeated_after_another_read() {
    let mut leader = Leader::new();
    for (topic, id, at_ms) in [(A, "due", 0), (A, "cancelled", 9), (B, "removed", 9)] {
        leader.schedule(topic, id, at_ms);
    }
    leader.cancel(7, "cancelled");
    let found = leader.read().unwrap();
    leader.apply(Command::RemoveTopic { topic: B }).unwrap();
    assert_eq!((leader.remove(found), leader.appended.len()), (Vec::new(), 0));
    assert_eq!(leader.run_at(1_000), [cancelled(7, 1)]);
    assert_eq!(leader.appended, ["due"]);
    leader.assert_empty();
}

/// The read belongs to cancellations that were answered when the term ended.
#[test]
fn read_of_an_earlier_term_is_ignored() {
    let mut leader = Leader::new();
    leader.schedule(A, "e", 0);
    leader.cancel(7, "e");
    let found = leader.read().unwrap();
    leader.jobs.restart(&leader.state);
    assert!(leader.read().is_none(), "two reads would run at once");
    assert!(leader.end_read(Some(found)).proposals.is_empty());
    assert_eq!(leader.run_at(0), []);
    assert_eq!(leader.appended, ["e"]);
}

#[test]
fn failed_read_fails_cancellations_and_is_repeated_after_a_pause() {
    let mut leader = Leader::new();
    leader.schedule(A, "e", 0);
    leader.cancel(7, "other");
    leader.read().unwrap();
    let replies = leader.end_read(None).replies;
    assert_eq!(replies, [(Token::new(7), Err(CommandFailure::NotProposed))]);
    assert!(leader.read().is_none());
    leader.run_at(1_000);
    assert_eq!(leader.appended, ["e"]);
}

mod slow {
    use super::*;

    /// The backlog is due earlier, and needs five commands. An event that fills a command comes with the second one.
    #[test]
    #[ignore = "slow"]
    fn due_events_take_turns_between_topics() {
        let small = (5 * SCHEDULED_BATCH_EVENTS, 0);
        let large = (5, 1_000_000);
        for ((n_events, n_bytes), other_bytes, n_steps) in
            [(small, 0, 1), (small, 1_040_000, 2), (large, 1_000_000, 2)]
        {
            let mut leader = Leader::new();
            let backlog: Vec<_> = (0..n_events).map(|number| number.to_string()).collect();
            backlog.iter().for_each(|id| leader.schedule_with(A, id, 0, &vec![0; n_bytes]));
            leader.schedule_with(B, "other", 1, &vec![0; other_bytes]);
            leader.wall_ms = 1;
            (0..n_steps).for_each(|_| drop(leader.turn()));
            assert_eq!(leader.appended.pop().unwrap(), "other");
            leader.run_at(1);
            assert_eq!(leader.appended, backlog);
            leader.assert_empty();
        }
    }
}
