//! A handler that uses a read model of its process must never see that model while it is behind.

use tidings::api::ProblemKind;
use tidings::testkit::TestNodeBuilder;
use tidings_admin::SeekTo;
use tidings_types::name::GroupName;

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "prices", type = "price.changed.v1", key = product)]
struct PriceChanged {
    product: String,
    cents: u32,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = order)]
struct OrderPlaced {
    order: u32,
}

/// The memory of one process.
#[derive(Clone, Default)]
struct Shop {
    cents: Arc<AtomicU32>,
    charged: Arc<Mutex<Vec<u32>>>,
    is_stuck: Arc<AtomicBool>,
}

impl Shop {
    fn services(&self) -> TestNodeBuilder {
        let for_prices = self.clone();
        let for_carts = self.clone();
        TestNode::builder()
            .service(move || Carts(for_carts.clone()))
            .service(move || Prices(for_prices.clone()))
    }

    fn charged(&self) -> Vec<u32> {
        self.charged.lock().expect(LOCK).clone()
    }
}

struct Prices(Shop);

impl Service for Prices {
    const NAME: &'static str = "prices";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::changed)
    }
}

impl Prices {
    async fn changed(&mut self, price: PriceChanged, _: &mut Cx) -> Handled {
        if self.0.is_stuck.load(Ordering::Relaxed) {
            return Err(Failure::retryable_in(1.secs(), "the exchange rates are missing"));
        }
        sleep(100.millis()).await;
        self.0.cents.store(price.cents, Ordering::Relaxed);
        Ok(())
    }
}

struct Carts(Shop);

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Carts {
    async fn placed(&mut self, _: OrderPlaced, _: &mut Cx) -> Handled {
        self.0.charged.lock().expect(LOCK).push(self.0.cents.load(Ordering::Relaxed));
        Ok(())
    }
}

async fn raise_price(node: &TestNode, to: u32) {
    for cents in to - 9..=to {
        node.publish(PriceChanged { product: "tea".to_owned(), cents }).await;
    }
}

async fn place_orders(node: &TestNode) {
    for order in 0..32 {
        node.publish(OrderPlaced { order }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn orders_wait_for_the_replay_at_a_start_and_after_a_restart_of_its_service() {
    let node = TestNode::builder().start().await;
    raise_price(&node, 10).await;
    place_orders(&node).await;
    let shop = Shop::default();
    let node = shop.services().start_on(node.stop().await).await;
    node.wait_until_settled("carts").await;
    assert_eq!(shop.charged(), [10; 32]);

    node.admin().services().restart(&GroupName::new("prices").unwrap()).await.unwrap();
    while shop.cents.load(Ordering::Relaxed) == 10 {
        sleep(10.millis()).await;
    }
    place_orders(&node).await;
    node.wait_until_settled("carts").await;
    assert_eq!(shop.charged(), [10; 64]);
}

#[tokio::test(start_paused = true)]
async fn orders_wait_for_the_prices_that_an_instance_has_missed_while_it_was_cut_off() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("shop", &["prices=prices", "carts=orders"], &[]).await;
    let shop = Shop::default();
    let instance = cluster.start_instance(&credential, shop.services()).await.unwrap();
    while instance.not_ready().is_some() {
        sleep(10.millis()).await;
    }
    instance.isolate();
    sleep(3.secs()).await;
    raise_price(cluster.node(1), 10).await;
    place_orders(cluster.node(1)).await;
    instance.reconnect();
    cluster.wait_until_settled("carts").await;
    assert_eq!(shop.charged(), [10; 32]);
}

/// An instance has no log in which it could see the seek.
#[tokio::test(start_paused = true)]
async fn orders_wait_after_a_seek_has_moved_the_read_model_back() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("shop", &["prices=prices", "carts=orders"], &[]).await;
    let leader = cluster.node(cluster.leader().await);
    raise_price(leader, 10).await;
    let shop = Shop::default();
    let instance = cluster.start_instance(&credential, shop.services()).await.unwrap();
    while instance.not_ready().is_some() {
        sleep(10.millis()).await;
    }
    assert_eq!(shop.cents.load(Ordering::Relaxed), 10);

    let group = GroupName::new("prices").unwrap();
    let topic = TopicName::new("prices").unwrap();
    leader.admin().seeks().seek(&group, &topic, SeekTo::Start, false).await.unwrap();
    while shop.cents.load(Ordering::Relaxed) == 10 {
        sleep(10.millis()).await;
    }
    place_orders(leader).await;
    cluster.wait_until_settled("carts").await;
    assert_eq!(shop.charged(), [10; 32]);
}

#[tokio::test(start_paused = true)]
async fn a_replay_that_cannot_finish_is_a_problem() {
    let node = TestNode::builder().start().await;
    raise_price(&node, 10).await;
    place_orders(&node).await;
    let shop = Shop::default();
    shop.is_stuck.store(true, Ordering::Relaxed);
    let node = shop.services().start_on(node.stop().await).await;
    let problem = async || {
        let problems = node.admin().health().overview().await.unwrap().problems;
        problems.into_iter().find(|it| it.kind == ProblemKind::ReadModelBehind)
    };
    sleep(15.secs()).await;
    let shown = problem().await.expect("the replay is stuck");
    assert_eq!(shown.title, "prices has not caught up on n1");
    assert_eq!(shown.error.as_deref(), Some("the exchange rates are missing"));
    assert!(shop.charged().is_empty());

    shop.is_stuck.store(false, Ordering::Relaxed);
    node.wait_until_settled("carts").await;
    assert_eq!(shop.charged(), [10; 32]);
    assert!(problem().await.is_none());
}
