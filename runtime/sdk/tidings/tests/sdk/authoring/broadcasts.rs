//! A broadcast that would resume after a restart must say so, because a cache in memory would be empty.

use tidings::api::ProblemKind;
use tidings::service::PlanError;
use tidings::{Error, Node};

use super::*;

const UNSTATED: u8 = 0;
const REPLAYS: u8 = 1;
const RESUMES: u8 = 2;

struct Cache<const CHOICE: u8>(Notes);

impl<const CHOICE: u8> Service for Cache<CHOICE> {
    const NAME: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        match CHOICE {
            REPLAYS => plan.replay_on_start(),
            RESUMES => plan.resume_on_start(),
            _ => plan.broadcast(),
        }
        .on(Self::placed)
    }
}

impl<const CHOICE: u8> Cache<CHOICE> {
    async fn placed(&mut self, order: Placed, _: &mut Cx) -> Handled {
        self.0.add(order.id);
        Ok(())
    }
}

/// The events that the service receives after a restart, if it has handled one before.
async fn after_restart<const CHOICE: u8>() -> Vec<String> {
    let node = TestNode::start(|| Cache::<CHOICE>(Notes::default())).await;
    node.publish(placed("before")).await;
    node.wait_until_settled("cache").await;
    let notes = Notes::default();
    let cache = notes.clone();
    let builder = TestNode::builder().service(move || Cache::<CHOICE>(cache.clone()));
    let node = builder.start_on(node.stop().await).await;
    node.wait_until_settled("cache").await;
    notes.all()
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_replays_as_it_says() {
    assert_eq!(after_restart::<REPLAYS>().await, ["before"]);
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_resumes_as_it_says() {
    assert!(after_restart::<RESUMES>().await.is_empty());
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "`.replay_on_start()`")]
async fn a_test_node_rejects_a_broadcast_that_says_neither() {
    after_restart::<UNSTATED>().await;
}

#[tokio::test]
async fn a_node_and_an_instance_with_a_data_directory_reject_it_too() {
    let dir = tempfile::tempdir().unwrap();
    for connect in ["", "127.0.0.1:1"] {
        let mut config = tidings::config::Config::default();
        config.node.data_dir = dir.path().to_owned();
        config.connect = connect.to_owned();
        let node = Node::with(config).service(|| Cache::<UNSTATED>(Notes::default()));
        let error = node.start().await.unwrap_err();
        assert!(matches!(error, Error::Plan(PlanError::ReplayOrResume { .. })), "{error}");
        assert!(error.to_string().contains("`.resume_on_start()`"), "{error}");
    }
}

/// Its handler takes batches, but passes none to a projection.
struct BatchedCache<const CHOICE: u8>(Notes);

impl<const CHOICE: u8> Service for BatchedCache<CHOICE> {
    const NAME: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        if CHOICE == RESUMES { plan.resume_on_start() } else { plan.broadcast() }.on(Self::placed)
    }
}

impl<const CHOICE: u8> BatchedCache<CHOICE> {
    async fn placed(&mut self, orders: Batch<Placed>, _: &mut BatchCx) -> Handled {
        for order in orders {
            self.0.add(order.event.id);
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_handler_without_a_projection_keeps_its_events_until_it_chooses() {
    let notes = Notes::default();
    let cache = notes.clone();
    let node = TestNode::start(move || BatchedCache::<UNSTATED>(cache.clone())).await;
    node.publisher().publish_all(&[placed("a"), placed("b")]).await.unwrap();
    sleep(1.mins()).await;
    assert_eq!(notes.all().len(), 2, "retries do not call the handler");
    let problems = node.admin().health().status().await.unwrap().problems;
    let failing = problems.iter().find(|problem| problem.kind == ProblemKind::Failing).unwrap();
    assert!(failing.error.as_ref().unwrap().contains("`.replay_on_start()`"), "{failing:?}");

    let cache = notes.clone();
    let builder = TestNode::builder().service(move || BatchedCache::<RESUMES>(cache.clone()));
    let node = builder.start_on(node.stop().await).await;
    node.wait_until_settled("cache").await;
    assert_eq!(notes.all().len(), 4, "no event was acknowledged");
}

/// Nothing would notice the events of its other handler.
#[tokio::test]
async fn one_batch_handler_does_not_make_a_projection() {
    struct Mixed;

    #[derive(Event, Serialize, Deserialize)]
    #[event(topic = "orders", type = "order.viewed.v1", key = id)]
    struct Viewed {
        id: String,
    }

    impl Mixed {
        async fn placed(&mut self, _: Batch<Placed>, _: &mut BatchCx) -> Handled {
            Ok(())
        }

        async fn viewed(&mut self, _: Viewed, _: &mut Cx) -> Handled {
            Ok(())
        }
    }

    impl Service for Mixed {
        const NAME: &'static str = "cache";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan.broadcast().on(Self::placed).on(Self::viewed)
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let mut config = tidings::config::Config::default();
    config.node.data_dir = dir.path().to_owned();
    let error = Node::with(config).service(|| Mixed).start().await.unwrap_err();
    assert!(matches!(error, Error::Plan(PlanError::ReplayOrResume { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_service_that_opens_a_projection_may_leave_batches_out_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let projection = Projection::at(dir.path().join("cache.redb"));
    let builder = TestNode::builder().service_with(move |_| {
        let projection = projection.clone();
        async move {
            projection.open()?;
            Ok(BatchedCache::<UNSTATED>(Notes::default()))
        }
    });
    let node = builder.start().await;
    node.publish(placed("a")).await;
    node.wait_until_settled("cache").await;
    assert_eq!(node.attempts(), 1);
}
