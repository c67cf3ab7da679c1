//! Events that a service has passed over follow their partition, and the owner at the time of the deploy catches up.

use std::sync::Mutex;

use tidings::testkit::TestNodeBuilder;

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.opened.v1", key = key)]
struct Opened {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.paid.v1", key = key)]
struct Paid {
    key: String,
    number: u32,
}

/// Only its new version handles [`Paid`], and records the numbers.
struct Receipts<const IS_NEW: bool>(Arc<Mutex<Vec<u32>>>);

impl<const IS_NEW: bool> Service for Receipts<IS_NEW> {
    const NAME: &'static str = JOBS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::opened);
        if IS_NEW { plan.on(Self::paid) } else { plan }
    }
}

impl<const IS_NEW: bool> Receipts<IS_NEW> {
    async fn opened(&mut self, _: Opened, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn paid(&mut self, paid: Paid, _: &mut Cx) -> Handled {
        self.0.lock().unwrap().push(paid.number);
        Ok(())
    }
}

async fn start_cells(old: impl Fn() -> TestNodeBuilder) -> [TestCluster; 2] {
    let cells = [old().start_cluster(1).await, old().start_cluster(1).await];
    join_as_cells(cells.each_ref().map(|cell| cell.node(1)), JOBS).await;
    cells
}

async fn move_partition(node: &TestNode, partition: u16, to: u16) {
    let request = MoveRequest { to, partitions: Some(vec![partition]), ..MoveRequest::default() };
    let cells = node.admin().cells();
    let moved = async {
        while !cells.move_partitions(request.clone(), None).await.unwrap().moves.is_empty() {
            sleep(1.secs()).await;
        }
    };
    timeout(5.mins(), moved).await.unwrap();
    sleep(2.secs()).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_last_owner_of_a_key_catches_up_and_only_once() {
    // Each move is a partition and its new cell. In the last case, cell 1 has two copies of the events of `OWN`.
    for (moves, expected, n_dead) in [
        (&[][..], [vec![1], vec![3]], [0, 1]),
        (&[(1, 1)], [vec![1, 3], vec![]], [1, 0]),
        (&[(0, 2), (0, 1)], [vec![1], vec![3]], [0, 1]),
    ] {
        let old = || TestNode::builder().service(|| Receipts::<false>(Arc::default()));
        let cells = start_cells(old).await;
        let node = cells[0].node(1);
        node.publish(Paid { key: OWN.to_owned(), number: 1 }).await;
        node.publish(Paid { key: FOREIGN.to_owned(), number: 2 }).await;
        node.publish(Opened { key: FOREIGN.to_owned() }).await;
        node.publish(Paid { key: FOREIGN.to_owned(), number: 3 }).await;
        sleep(5.secs()).await;
        for &(partition, to) in moves {
            move_partition(node, partition, to).await;
        }

        for ((cell, expected), n_dead) in cells.iter().zip(expected).zip(n_dead) {
            let numbers = Arc::<Mutex<Vec<u32>>>::default();
            let recorded = Arc::clone(&numbers);
            let new = TestNode::builder().service(move || Receipts::<true>(Arc::clone(&recorded)));
            let credential = cell.create_credential("new", &["jobs=jobs"], &[]).await;
            let _instance = cell.start_instance(&credential, new).await.unwrap();
            sleep(3.secs()).await;
            numbers.lock().unwrap().sort_unstable();
            assert_eq!(*numbers.lock().unwrap(), expected, "after {moves:?}");
            assert_eq!(cell.node(1).dead_letters().await.len(), n_dead, "after {moves:?}");
            let problems = cell.node(1).admin().health().status().await.unwrap().problems;
            assert!(problems.iter().all(|problem| problem.kind != ProblemKind::EventsMissed));
        }
    }
}

/// An order that expires unless it is paid. Only its new version handles [`Paid`].
struct Orders<const IS_NEW: bool>;

impl<const IS_NEW: bool> Service for Orders<IS_NEW> {
    const NAME: &'static str = JOBS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::opened).on(Self::expired);
        if IS_NEW { plan.on(Self::paid) } else { plan }
    }
}

impl<const IS_NEW: bool> Stateful for Orders<IS_NEW> {
    type State = Vec<String>;
}

impl<const IS_NEW: bool> Orders<IS_NEW> {
    async fn opened(&mut self, _: &mut Vec<String>, _: Opened, cx: &mut StateCx) -> Handled {
        cx.set_timer("unpaid", 2.secs());
        Ok(())
    }

    async fn paid(&mut self, seen: &mut Vec<String>, _: Paid, _: &mut StateCx) -> Handled {
        seen.push("paid".to_owned());
        Ok(())
    }

    async fn expired(&mut self, seen: &mut Vec<String>, _: Timer, _: &mut StateCx) -> Handled {
        seen.push("expired".to_owned());
        Ok(())
    }
}

/// The event of a fired timer stays in the old cell.
#[tokio::test(start_paused = true)]
async fn a_timer_that_fired_before_a_move_has_moved_its_key_on() {
    let cells = start_cells(|| TestNode::builder().service(|| Orders::<false>)).await;
    let node = cells[0].node(1);
    node.publish(Opened { key: FOREIGN.to_owned() }).await;
    node.publish(Paid { key: FOREIGN.to_owned(), number: 1 }).await;
    sleep(5.secs()).await;
    move_partition(node, 1, 1).await;

    let credential = cells[0].create_credential("new", &["jobs=jobs"], &[]).await;
    let new = TestNode::builder().service(|| Orders::<true>);
    let _instance = cells[0].start_instance(&credential, new).await.unwrap();
    sleep(3.secs()).await;
    assert_eq!(node.state::<Orders<true>>(FOREIGN).await.unwrap(), ["expired"]);
    assert_eq!(node.dead_letters().await.len(), 1);
}
