//! Every node must report each event's outcome, also after a failover and after a full restart.

use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode};
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

/// Says what its handlers do with it.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.v1", key = number)]
struct Job {
    number: u64,
    outcome: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "other.v1", unordered)]
struct Other;

impl Job {
    fn run(&self) -> Handled {
        match self.outcome.as_str() {
            "handled" => Ok(()),
            "skipped" => Err(Failure::skip("not today")),
            "cancelled" => Err(Failure::retryable_in(1.hours(), "later")),
            _ => Err(Failure::fatal("broken")),
        }
    }
}

struct Plain;

impl Service for Plain {
    const NAME: &'static str = "plain";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::job)
    }
}

impl Plain {
    async fn job(&mut self, job: Job, _: &mut Cx) -> Handled {
        job.run()
    }
}

struct Keyed;

impl Service for Keyed {
    const NAME: &'static str = "keyed";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::job)
    }
}

impl Stateful for Keyed {
    type State = u64;
}

impl Keyed {
    async fn job(&mut self, count: &mut u64, job: Job, _: &mut Cx) -> Handled {
        *count += 1;
        job.run()
    }
}

const SERVICES: [&str; 2] = ["keyed", "plain"];
const MIX: [&str; 7] =
    ["handled", "ignored", "skipped", "handled", "dead", "cancelled", "dead_lettered"];
/// The key of all jobs that are cancelled.
const CANCELLED_KEY: u64 = u64::MAX;

/// Publishes and settles this many events, and returns the outcome of each.
async fn settle_mixed(node: &TestNode, n_events: usize) -> Vec<&'static str> {
    let expected: Vec<_> = MIX.into_iter().cycle().take(n_events).collect();
    let mut receipts = Vec::new();
    let mut discarded = Vec::new();
    for (number, &outcome) in (0..).zip(&expected) {
        let key = if outcome == "cancelled" { CANCELLED_KEY } else { number };
        let receipt = match outcome {
            "ignored" => node.publisher().submit(&Other).await,
            _ => node.publisher().submit(&Job { number: key, outcome: outcome.to_owned() }).await,
        };
        receipts.push(receipt.expect("there is capacity"));
        if outcome == "dead_lettered" {
            discarded
                .push((TopicName::new("jobs").expect("a valid name"), Offset::new(number).into()));
        }
    }
    for receipt in receipts {
        receipt.await.expect("it is stored");
    }
    for service in SERVICES {
        node.cancel_key(service, CANCELLED_KEY).await;
        node.wait_until_settled(service).await;
        let selection = DeadLetterSelection::These(discarded.clone());
        let name = GroupName::new(service).expect("a valid name");
        node.admin().dead_letters().discard(&name, selection).await.expect("they are dead letters");
    }
    expected
}

/// Asserts the outcomes in both services, on each running node. A service `late` must have got none of the events.
async fn assert_outcomes(cluster: &TestCluster, expected: &[&str]) {
    cluster.leader().await;
    let topic = TopicName::new("jobs").expect("a valid name");
    for node in cluster.running() {
        node.handle().catch_up().await.expect("there is a leader");
        let offsets = (0..expected.len() as u64).map(Offset::new).collect();
        let results =
            node.admin().deliveries().results(&topic, offsets).await.expect("the topic exists");
        assert_eq!(results.len(), expected.len());
        for (event, &expected) in results.iter().zip(expected) {
            assert_eq!(event.services.len(), 3);
            for result in &event.services {
                let outcome =
                    result.settled_as.as_ref().map_or(result.state.as_str(), |how| how.as_str());
                let expected =
                    if result.base_service == "late" { "never_delivered" } else { expected };
                assert_eq!(outcome, expected, "{} at {}", result.base_service, event.offset);
            }
        }
    }
}

async fn check_failover_and_restart(n_events: usize) {
    let mut cluster =
        TestNode::builder().service(|| Plain).service(|| Keyed).start_cluster(3).await;
    let leader = cluster.leader().await;
    let expected = settle_mixed(cluster.node(leader), n_events).await;
    let late = Command::CreateGroup {
        name: GroupName::new("late").expect("a valid name"),
        topics: vec![TopicName::new("jobs").expect("a valid name")],
        start: GroupStart::Now,
        types: DeclaredTypes::Add(Default::default()),
        credential: None,
    };
    cluster.node(leader).core().command(late).await.expect("the name is free");
    assert_outcomes(&cluster, &expected).await;

    cluster.crash(leader).await;
    assert_outcomes(&cluster, &expected).await;

    for node in (1..=3).filter(|&node| node != leader) {
        cluster.crash(node).await;
    }
    for node in 1..=3 {
        cluster.restart(node).await;
    }
    assert_outcomes(&cluster, &expected).await;
}

#[tokio::test(start_paused = true)]
async fn outcomes_survive_a_failover_and_a_restart() {
    check_failover_and_restart(2 * MIX.len()).await;
}

/// This is more cancellations than a service keeps records of.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn ten_thousand_outcomes_survive_a_failover_and_a_restart() {
    check_failover_and_restart(10_000).await;
}
