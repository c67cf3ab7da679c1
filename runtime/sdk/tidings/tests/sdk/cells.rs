//! Any node of any cell answers for any key, and operators see and erase all cells through one of them.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

mod broker;
mod catch_up;

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tidings::api::{
    AuditRecord, BridgeInfo, CredentialRole, EraseInfo, EraseRequest, IncidentKind, MovePhase,
    MoveRequest, ProblemKind,
};
use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode};
use tidings_actors::cluster::{CancelError, CancelOutcome};
use tidings_actors::status::bridge::BridgeStatus;
use tidings_admin::error::{EraseError, FindError, StateError};
use tidings_admin::{NodeInternals, SeekTo};
use tidings_cells::status::Part;
use tidings_cells::wire::{Envelope, Message, MoveMessage, MovePart};
use tidings_types::cell::{Cell, CellSettings, Partitioner};
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ticket;
use tokio::join;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use self::broker::MemoryBroker;

const JOBS: &str = "jobs";
/// Keys of cell 1 and of cell 2. With two partitions, the lowest bit of FNV-1a decides.
const OWN: &str = "a";
const FOREIGN: &str = "b";

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.requested.v1", key = key, reply = u32)]
struct Job {
    key: String,
    /// The handler takes this many seconds, and never ends for 99.
    seconds: u32,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.approved.v1", key = key)]
struct Approval {
    key: String,
    ticket: Ticket<u32>,
}

/// Asks for an endless job in each cell.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.split.v1", key = key, reply = bool)]
struct Split {
    key: String,
}

/// Starts a run that sleeps for a day.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.postponed.v1", key = key)]
struct Postponed {
    key: String,
}

struct Jobs;

impl Service for Jobs {
    const NAME: &'static str = JOBS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::job.cancellable().timeout(2.hours()))
            .on(Self::approve)
            .on(Self::split)
            .on(Self::joined)
            .workflow(Self::postponed)
    }
}

impl Stateful for Jobs {
    type State = Vec<u32>;
}

impl Jobs {
    async fn job(&mut self, done: &mut Vec<u32>, job: Job, _: &mut StateCx) -> Handled<u32> {
        if job.seconds == 99 {
            pending::<()>().await;
        }
        sleep(Duration::from_secs(job.seconds.into())).await;
        done.push(job.seconds);
        Ok(job.seconds)
    }

    async fn split(&mut self, _: &mut Vec<u32>, _: Split, cx: &mut StateCx) -> Handled<bool> {
        cx.ask_all(JOBS, [job("c", 99), job(FOREIGN, 99)], 1.hours());
        Ok(true)
    }

    async fn postponed(&mut self, _: Postponed, wf: &mut Workflow) -> Handled {
        wf.sleep("a day", 1.days()).await?;
        Ok(())
    }

    async fn joined(&mut self, _: &mut Vec<u32>, _: Answers<Job>, _: &mut StateCx) -> Handled {
        Ok(())
    }

    async fn approve(&mut self, _: &mut Vec<u32>, approval: Approval, cx: &mut StateCx) -> Handled {
        cx.reply_to(approval.ticket, 7);
        Ok(())
    }
}

fn job(key: &str, seconds: u32) -> Job {
    Job { key: key.to_owned(), seconds }
}

/// Cell 1 has three nodes, and cell 2 has one.
struct Cells {
    one: TestCluster,
    two: TestNode,
    leader: u16,
    broker: Arc<MemoryBroker>,
    links: Vec<JoinHandle<()>>,
}

impl Cells {
    async fn start() -> Self {
        let one = TestNode::builder().service(|| Jobs).start_cluster(3).await;
        let two = TestNode::start(|| Jobs).await;
        let leader = one.leader().await;
        let clock = two.handle().clone();
        let broker = Arc::new(MemoryBroker::new(settings(1).cell, move || clock.wall_ms()));
        one.running()
            .for_each(|node| drop(node.handle().catalog().cell.send_replace(Some(settings(1)))));
        two.handle().catalog().cell.send_replace(Some(settings(2)));
        let mut cells = Self { one, two, leader, broker, links: Vec::new() };
        for (number, node) in [(1, cells.leader()), (2, &cells.two)] {
            let join = CellCommand::Join { settings: settings(number), seed: number.into() };
            node.core().command(Command::Cell(join)).await.unwrap();
        }
        cells.links = vec![cells.link(cells.leader()), cells.link(&cells.two)];
        assert_eq!([OWN, FOREIGN].map(|key| settings(1).cell.partition_of(key.as_bytes())), [0, 1]);
        // The replies show that both cells run.
        assert_eq!(cells.follower().ask(JOBS, job(FOREIGN, 0)).await, 0);
        assert_eq!(cells.two.ask(JOBS, job(OWN, 0)).await, 0);
        cells
    }

    fn link(&self, leader: &TestNode) -> JoinHandle<()> {
        spawn_link(leader, Arc::clone(&self.broker))
    }

    fn cut_off_second(&mut self) {
        self.links.pop().unwrap().abort();
    }

    fn connect_second(&mut self) {
        let link = self.link(&self.two);
        self.links.push(link);
    }

    /// Begins to move the partition of cell 2 to cell 1, and waits until the broker has refused a message.
    async fn stall_move(&self, is_refused: fn(&Envelope) -> bool) {
        self.broker.refuse(is_refused);
        assert!(!self.has_moved().await);
        self.until_refused().await;
    }

    /// Begins that move unless it has begun, and returns whether it has ended.
    async fn has_moved(&self) -> bool {
        let request = MoveRequest { to: 1, partitions: Some(vec![1]), ..MoveRequest::default() };
        self.leader().admin().cells().move_partitions(request, None).await.unwrap().moves.is_empty()
    }

    async fn until_refused(&self) {
        let mut n_refused = self.broker.n_refused.subscribe();
        timeout(1.mins(), n_refused.wait_for(|&n| n > 0)).await.unwrap().unwrap();
    }

    fn leader(&self) -> &TestNode {
        self.one.node(self.leader)
    }

    fn follower(&self) -> &TestNode {
        self.one.node(self.leader % 3 + 1)
    }

    async fn erase(&self, key: &str) -> Result<EraseInfo, EraseError> {
        let keys = vec![key.to_owned()];
        let mut request = EraseRequest {
            keys,
            topics: Some(vec!["*".to_owned()]),
            discard_unhandled: true,
            ..EraseRequest::default()
        };
        loop {
            match self.leader().admin().erasures().erase(request.clone(), None).await? {
                EraseInfo { cursor: cursor @ Some(_), .. } => request.cursor = cursor,
                erased => return Ok(erased),
            }
        }
    }
}

fn spawn_link(leader: &TestNode, broker: Arc<MemoryBroker>) -> JoinHandle<()> {
    let node = leader.handle().clone();
    let status = Arc::new(BridgeStatus::new(BridgeInfo::default()));
    tokio::runtime::Handle::current().spawn(async move { node.run_cell_link(broker, status).await })
}

/// Turns two lone nodes into cells that share a topic. Each owns the partition with its index.
pub(crate) async fn join_as_cells(nodes: [&TestNode; 2], topic: &str) -> Cell {
    let clock = nodes[0].handle().clone();
    let broker = Arc::new(MemoryBroker::new(settings(1).cell, move || clock.wall_ms()));
    for (number, node) in (1..).zip(nodes) {
        let topics = [TopicName::new(topic).unwrap()].into();
        let settings = CellSettings { topics, ..settings(number) };
        node.handle().catalog().cell.send_replace(Some(settings.clone()));
        let join = CellCommand::Join { settings, seed: number.into() };
        node.core().command(Command::Cell(join)).await.unwrap();
        spawn_link(node, Arc::clone(&broker));
    }
    settings(1).cell
}

fn settings(number: u16) -> CellSettings {
    let cell = Cell { number, n_founders: 2, n_partitions: 2, partitioner: Partitioner::Fnv1a };
    CellSettings { cell, topics: [TopicName::new(JOBS).unwrap()].into() }
}

fn group() -> GroupName {
    GroupName::new(JOBS).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_follower_waits_for_the_owner_and_reads_its_state() {
    let cells = Cells::start().await;
    let node = cells.follower();
    let began = Instant::now();
    let published = node.publish(job(FOREIGN, 7)).await;
    node.publisher().wait_for(JOBS, &published, 1.mins()).await.unwrap();
    assert!(began.elapsed() >= 7.secs(), "the wait has ended before the handler");
    assert_eq!(node.state::<Jobs>(FOREIGN).await, Some(vec![0, 7]));
    assert_eq!(cells.two.state::<Jobs>(OWN).await, Some(vec![0]));
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_comes_after_its_event_by_key_position_or_id() {
    let cells = Cells::start().await;
    let publisher = cells.follower().publisher();
    for _ in 0..2 {
        cells.follower().publish(job(FOREIGN, 99)).await;
    }
    assert_eq!(publisher.cancel_key(JOBS, FOREIGN).await.unwrap().count, 2);

    let published = cells.follower().publish(job(FOREIGN, 99)).await;
    assert_eq!(publisher.cancel_event(JOBS, &published).await.unwrap().count, 1);

    // Cell 1 has never seen this event.
    let id = cells.two.publish(job(FOREIGN, 99)).await.id.to_string();
    let done = publisher.cancel_event_by_id(JOBS, JOBS, &id).await.unwrap();
    assert_eq!(done.outcome, CancelOutcome::Cancelled);
    let unknown = publisher.cancel_event_by_id(JOBS, JOBS, "unknown").await;
    assert!(matches!(unknown, Err(CancelError::NotFound { .. })), "{unknown:?}");

    assert_eq!(cells.follower().ask(JOBS, job(FOREIGN, 1)).await, 1);
    assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, Some(vec![0, 1]));
}

#[tokio::test(start_paused = true)]
async fn a_run_is_private_to_the_instance_that_started_it_in_either_cell() {
    let cells = Cells::start().await;
    let start_instance = async |name| {
        let credential = cells.one.create_credential(name, &[], &[JOBS]).await;
        cells.one.start_instance(&credential, TestNode::builder()).await.unwrap()
    };
    let [ada, bob] = [start_instance("ada").await, start_instance("bob").await];
    for key in [OWN, FOREIGN] {
        let start = Postponed { key: key.to_owned() };
        let run = ada.publisher().start_workflow(JOBS, &start).await.unwrap();
        sleep(1.mins()).await;
        assert_eq!(run.status().await.unwrap(), RunStatus::Waiting);
        let error = bob.publisher().workflow_run::<Postponed>(JOBS, key, run.id()).status().await;
        assert!(error.unwrap_err().to_string().contains("bob has not started this run"));
    }
}

#[tokio::test(start_paused = true)]
async fn runs_are_cancelled_through_another_cell_even_if_they_need_several_batches() {
    let cells = Cells::start().await;
    let publisher = cells.follower().publisher();
    let start = Postponed { key: FOREIGN.to_owned() };
    let mut runs = Vec::new();
    for _ in 0..20 {
        runs.push(publisher.start_workflow(JOBS, &start).await.unwrap());
    }
    assert_eq!(runs[0].cancel().await.unwrap().outcome, CancelOutcome::Cancelling);
    runs[0].result(1.mins()).await.unwrap_err();
    assert_eq!(runs[0].cancel().await.unwrap().outcome, CancelOutcome::TooLate);

    assert_eq!(publisher.cancel_key(JOBS, FOREIGN).await.unwrap().count, 19);
    for run in runs {
        run.result(1.mins()).await.unwrap_err();
        assert_eq!(run.status().await.unwrap(), RunStatus::Cancelled);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_counts_the_requests_that_it_does_not_follow_into_other_cells() {
    let cells = Cells::start().await;
    cells.leader().ask(JOBS, Split { key: OWN.to_owned() }).await;
    let done = cells.two.cancel_key(JOBS, OWN).await;
    assert_eq!((done.count, done.refused, done.in_other_cells), (1, 1, 1));
    assert_eq!(cells.leader().cancel_key(JOBS, FOREIGN).await.count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_event_is_cancelled_through_another_cell() {
    let cells = Cells::start().await;
    let due = UNIX_EPOCH + Duration::from_millis(cells.two.handle().wall_ms()) + 1.hours();
    let scheduled = cells.two.publisher().publish_at(due, &job(OWN, 1)).await.unwrap();
    let id = scheduled.id.to_string();
    assert_eq!(cells.follower().publisher().cancel::<Job>(&id).await.unwrap().count, 1);
    assert_eq!(cells.two.publisher().cancel::<Job>(&id).await.unwrap().count, 0);
}

#[tokio::test(start_paused = true)]
async fn the_owner_carries_out_an_edit_and_records_its_operator() {
    let cells = Cells::start().await;
    let admin = cells.leader().admin();
    let record = AuditRecord {
        request: "1".to_owned(),
        time: tidings::api::time_text(cells.two.handle().wall_ms()),
        by: Some("ann".to_owned()),
        role: CredentialRole::Admin,
        node: "n1 of cell 1".to_owned(),
        action: "set state".to_owned(),
        target: JOBS.to_owned(),
        arguments: [].into(),
        status: None,
    };
    assert!(
        admin
            .keyed_states()
            .set(&group(), FOREIGN, "[5]", None, Some(record))
            .await
            .unwrap()
            .existed
    );
    assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, Some(vec![5]));
    let incidents = cells.two.admin().health().incidents().await;
    let change = incidents.iter().find(|it| it.kind == IncidentKind::Change).unwrap();
    assert_eq!(change.message, "ann: set state jobs");

    admin.keyed_states().remove(&group(), FOREIGN, None).await.unwrap();
    let missing = admin.keyed_states().get(&group(), FOREIGN, None, true).await;
    assert!(matches!(missing, Err(StateError::Find(FindError::NotFound { .. }))), "{missing:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cell_that_does_not_answer_is_named_and_its_unsent_events_become_a_problem() {
    let mut cells = Cells::start().await;
    let list = cells.leader().admin().cells().list().await.unwrap();
    let owned: Vec<_> = list.cells.iter().map(|it| it.cell.clone().unwrap().partitions).collect();
    assert_eq!((owned, list.unowned), (vec![vec![0], vec![1]], Vec::new()));

    cells.cut_off_second();
    let error = cells.follower().publisher().state::<Jobs>(FOREIGN).await.unwrap_err();
    assert!(format!("{error:?}").contains("OwnerUnavailable { partition: 1"), "{error:?}");
    let list = cells.leader().admin().cells().list().await.unwrap();
    assert_eq!(list.unowned, [1]);
    assert!(list.cells[1].error.as_ref().unwrap().starts_with("cell 2 does not answer"));

    cells.two.publish(job(OWN, 1)).await;
    sleep(2.mins()).await;
    let problems = cells.two.admin().health().status().await.unwrap().problems;
    let kinds: Vec<_> = problems.iter().map(|it| &it.kind).collect();
    assert!(kinds.contains(&&ProblemKind::CellLag), "{problems:?}");
    assert!(problems.iter().all(|it| it.service.as_deref() != Some("bridge.cell")), "{problems:?}");
}

#[tokio::test(start_paused = true)]
async fn an_erasure_names_a_silent_cell_and_its_repeat_leaves_nothing_of_events_on_their_way() {
    let mut cells = Cells::start().await;
    cells.cut_off_second();
    cells.follower().publish(job(FOREIGN, 1)).await;
    let error = cells.erase(FOREIGN).await.unwrap_err().to_string();
    assert!(error.contains("cell 2 does not answer"), "{error}");

    cells.follower().publish(job(FOREIGN, 2)).await;
    cells.connect_second();
    let erased = cells.erase(FOREIGN).await.unwrap();
    assert_eq!(erased.cells.iter().map(|it| it.cell).collect::<Vec<_>>(), [1, 2]);
    sleep(1.mins()).await;
    assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, None);
    assert_eq!(cells.two.state::<Jobs>(OWN).await, Some(vec![0]));
    for node in [cells.leader(), &cells.two] {
        assert!(node.published::<Job>().await.iter().all(|it| it.key == OWN));
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_its_receiver_is_asked_for_takes_a_waiting_caller_along() {
    let cells = Cells::start().await;
    let admin = cells.leader().admin();
    let published = cells.two.publish(job(FOREIGN, 30)).await;
    let request = MoveRequest { to: 1, partitions: Some(vec![0, 1]), ..MoveRequest::default() };
    let plan =
        admin.cells().move_partitions(MoveRequest { dry_run: true, ..request.clone() }, None).await;
    let plan = plan.unwrap();
    assert_eq!((&plan.arrived, plan.moves[0].from), (&vec![0], 2));
    assert!(plan.moves[0].notes[0].contains("jobs has 1 key"), "{plan:?}");
    assert_eq!(admin.cells().abort_moves(None).await, Ok(Vec::new()), "a dry run has begun a move");

    let moving = async {
        while !admin.cells().move_partitions(request.clone(), None).await.unwrap().moves.is_empty()
        {
            sleep(1.secs()).await;
        }
    };
    let waiting = async {
        cells.two.publisher().wait_for(JOBS, &published, 5.mins()).await.unwrap();
        assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, Some(vec![0, 30]));
    };
    timeout(10.mins(), async { join!(moving, waiting) }).await.unwrap();
    assert_eq!(admin.health().status().await.unwrap().cell.unwrap().partitions, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_repeat_gets_its_stored_reply_through_another_cell_and_after_a_move() {
    async fn ask(node: &TestNode, id: &str, seconds: u32) -> u32 {
        node.publisher().ask(JOBS, &job(FOREIGN, seconds).with_id(id), 1.mins()).await.unwrap()
    }
    let cells = Cells::start().await;
    assert_eq!(ask(&cells.two, "forwarded", 1).await, 1);
    assert_eq!(ask(cells.follower(), "forwarded", 9).await, 1);

    // A settled event moves as history. One that another service has yet to settle is taken at the freeze.
    assert_eq!(ask(&cells.two, "history", 2).await, 2);
    for node in [cells.leader(), &cells.two] {
        let idle = Command::CreateGroup {
            name: GroupName::new("idle").unwrap(),
            topics: vec![TopicName::new(JOBS).unwrap()],
            start: GroupStart::Now,
            types: DeclaredTypes::default(),
            credential: None,
        };
        node.core().command(idle).await.unwrap();
    }
    assert_eq!(ask(&cells.two, "taken", 3).await, 3);
    let moved = async {
        while !cells.has_moved().await {
            sleep(1.secs()).await;
        }
    };
    timeout(5.mins(), moved).await.unwrap();
    assert_eq!(ask(cells.follower(), "history", 9).await, 2);
    assert_eq!(ask(cells.follower(), "taken", 9).await, 3);
    assert_eq!(cells.leader().state::<Jobs>(FOREIGN).await, Some(vec![0, 1, 2, 3]));
}

fn is_last_part(envelope: &Envelope) -> bool {
    let Message::Move { body, .. } = &envelope.message else { return false };
    matches!(**body, MoveMessage::Part { part: MovePart::Complete, .. })
}

fn is_mark(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Released(_))
}

fn is_end_of_sender(envelope: &Envelope) -> bool {
    let Message::Move { body, .. } = &envelope.message else { return false };
    envelope.from == 2 && matches!(**body, MoveMessage::End(_))
}

fn is_notes(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Notes(_))
}

/// The sender is gone before its last part, before its marks, or after them. In the end it returns nevertheless.
#[tokio::test(start_paused = true)]
async fn a_receiver_ends_a_move_without_its_sender_and_takes_only_released_partitions() {
    for (is_refused, phase, partitions) in [
        (is_last_part as fn(&Envelope) -> bool, MovePhase::Aborted, vec![0]),
        (is_mark, MovePhase::Aborted, vec![0]),
        (is_end_of_sender, MovePhase::HandingOver, vec![0, 1]),
    ] {
        let mut cells = Cells::start().await;
        cells.stall_move(is_refused).await;
        cells.cut_off_second();
        let admin = cells.leader().admin();
        assert_eq!(admin.cells().abort_moves(None).await.unwrap()[0].phase, phase);
        sleep(10.secs()).await;
        assert_eq!(admin.health().status().await.unwrap().cell.unwrap().partitions, partitions);
        admin
            .seeks()
            .seek(&group(), &TopicName::new(JOBS).unwrap(), SeekTo::End, false)
            .await
            .unwrap();

        cells.broker.refuse(|_| false);
        cells.connect_second();
        assert_eq!(cells.two.ask(JOBS, job(FOREIGN, 1)).await, 1);
        assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, Some(vec![0, 1]));
        assert!(cells.has_moved().await);
    }
}

#[tokio::test(start_paused = true)]
async fn an_erasure_waits_for_the_end_of_a_move() {
    let cells = Cells::start().await;
    cells.stall_move(is_last_part).await;
    let fixing = async {
        sleep(20.secs()).await;
        cells.broker.refuse(|_| false);
    };
    join!(cells.erase(FOREIGN), fixing).0.unwrap();
    assert!(cells.has_moved().await);
    assert_eq!(cells.two.state::<Jobs>(FOREIGN).await, None);
}

/// Cell 1 cannot know that the ticket is that of the erased key.
#[tokio::test(start_paused = true)]
async fn an_undelivered_answer_to_a_ticket_stays_a_failure_and_no_erasure_passes_it() {
    let cells = Cells::start().await;
    cells.broker.refuse(is_notes);
    let position = TopicOffset::new(TopicId::new(1), Offset::ZERO);
    let ticket = ticket::Ticket { position, identity: 1, cell: 2, deadline_ms: None };
    let ticket = ticket.to_string().parse().unwrap();
    cells.leader().publish(Approval { key: OWN.to_owned(), ticket }).await;
    cells.until_refused().await;
    let status = cells.leader().handle().cell_link().unwrap().status();
    for _ in 0..20 {
        sleep(1.secs()).await;
        assert!(status.borrow().failures.contains_key(&Part::Notes));
    }
    let error = cells.erase(FOREIGN).await.unwrap_err().to_string();
    assert!(error.contains("cell 1 could not deliver its answers to tickets"), "{error}");

    cells.broker.refuse(|_| false);
    sleep(2.mins()).await;
    assert!(status.borrow().failures.is_empty());
    cells.erase(FOREIGN).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_list_of_states_covers_all_cells_or_fails() {
    let mut cells = Cells::start().await;
    for key in ["c", "d", "e"] {
        cells.two.ask(JOBS, job(key, 0)).await;
    }
    let list = cells.follower().publisher().states::<Jobs>("");
    let keys: Vec<_> = list.await.unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["a", "b", "c", "d", "e"]);
    let page = cells.two.publisher().states::<Jobs>("").after("a").limit(2).await.unwrap();
    assert_eq!(page.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ["b", "c"]);

    cells.cut_off_second();
    let error = cells.follower().publisher().states::<Jobs>("").await.unwrap_err();
    assert!(format!("{error:?}").contains("cell 2 does not answer"), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn cells_together_keep_a_rate_limit() {
    struct Limited;

    impl Service for Limited {
        const NAME: &'static str = "limited";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan.on(Self::job).limit(Limit::per_second(2))
        }
    }

    impl Limited {
        async fn job(&mut self, job: Job, _: &mut Cx) -> Handled<u32> {
            Ok(job.seconds)
        }
    }

    let nodes = [TestNode::start(|| Limited).await, TestNode::start(|| Limited).await];
    join_as_cells(nodes.each_ref(), JOBS).await;
    for number in 0..100 {
        nodes[0].publish(job(&number.to_string(), 0)).await;
    }
    let n_attempts = || nodes.iter().map(TestNode::attempts).sum::<u64>();
    sleep(5.secs()).await;
    let n_before = n_attempts();
    sleep(20.secs()).await;
    assert!((n_attempts() - n_before).abs_diff(40) <= 2, "{}", n_attempts() - n_before);
}
