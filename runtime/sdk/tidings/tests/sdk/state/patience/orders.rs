//! An outage lets no later event or timer pass an earlier one, with default settings.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::{NodeInternals, RetrySelection};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = id)]
struct Placed {
    id: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "payments", type = "order.paid.v1", key = id)]
struct Paid {
    id: u64,
    bank: Bank,
}

/// How the bank answers during an outage.
#[derive(Serialize, Deserialize, Clone, Copy)]
enum Bank {
    Works,
    Fails,
    Hangs,
    /// It fails 30 times, and then hangs once.
    RecoversSlowly,
    AsksToWait,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "payments", type = "order.paid.v1", key = id)]
struct Garbled {
    id: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "payments", type = "order.paid.v2", key = id)]
struct NewPaid {
    id: u64,
}

#[derive(Default, Serialize, Deserialize, Debug, PartialEq)]
enum Status {
    #[default]
    New,
    Unpaid,
    Paid,
    Cancelled,
}

/// Cancels the orders that are not paid within ten minutes. A long backoff makes a day of retries cheap to test.
struct Orders<const HAS_LONG_BACKOFF: bool> {
    is_down: Arc<AtomicBool>,
}

impl<const HAS_LONG_BACKOFF: bool> Stateful for Orders<HAS_LONG_BACKOFF> {
    type State = Status;
}

impl<const HAS_LONG_BACKOFF: bool> Service for Orders<HAS_LONG_BACKOFF> {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::placed).on(Self::timer);
        if HAS_LONG_BACKOFF {
            plan.on(Self::paid.retry(Retry::exponential(50.mins()..=50.mins())))
        } else {
            plan.on(Self::paid)
        }
    }
}

impl<const HAS_LONG_BACKOFF: bool> Orders<HAS_LONG_BACKOFF> {
    async fn placed(&mut self, status: &mut Status, _: Placed, cx: &mut StateCx) -> Handled {
        *status = Status::Unpaid;
        cx.set_timer("unpaid", 10.mins());
        Ok(())
    }

    async fn paid(&mut self, status: &mut Status, paid: Paid, cx: &mut StateCx) -> Handled {
        let bank = if self.is_down.load(Relaxed) { paid.bank } else { Bank::Works };
        match (bank, cx.attempt()) {
            (Bank::Fails, _) | (Bank::RecoversSlowly, ..=30) => Err("the bank is down")?,
            (Bank::Hangs, _) | (Bank::RecoversSlowly, 31) => sleep(1.hours()).await,
            (Bank::AsksToWait, _) => Err("the bank is busy").retry_in(5.hours())?,
            (Bank::Works | Bank::RecoversSlowly, _) => {}
        }
        if *status == Status::Unpaid {
            *status = Status::Paid;
            cx.cancel_timer("unpaid");
        }
        Ok(())
    }

    async fn timer(&mut self, status: &mut Status, _: Timer, _: &mut StateCx) -> Handled {
        *status = Status::Cancelled;
        Ok(())
    }
}

/// The outage of the bank, which has begun.
struct Outage(Arc<AtomicBool>);

impl Outage {
    fn begin() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    fn orders<const HAS_LONG_BACKOFF: bool>(&self) -> TestNodeBuilder {
        let is_down = Arc::clone(&self.0);
        TestNode::builder()
            .service(move || Orders::<HAS_LONG_BACKOFF> { is_down: Arc::clone(&is_down) })
    }

    fn end(&self) {
        self.0.store(false, Relaxed);
    }
}

fn group() -> GroupName {
    GroupName::new("orders").expect("the name is valid")
}

async fn status(node: &TestNode, id: u64) -> Status {
    node.state::<Orders<false>>(id).await.expect("the order was placed")
}

async fn n_paused(node: &TestNode) -> u64 {
    node.admin().groups().get(&group()).await.expect("the service exists").paused_events
}

async fn pay(node: &TestNode, id: u64, bank: Bank) {
    node.publish(Placed { id }).await;
    node.publish(Paid { id, bank }).await;
}

async fn retry_all(node: &TestNode) -> u32 {
    let retried = node.admin().groups().retry_now(&group(), RetrySelection::All).await;
    node.wait_until_settled("orders").await;
    retried.expect("the service exists")
}

/// The timer is due during the outage, and the node restarts.
#[tokio::test(start_paused = true)]
async fn a_five_minute_outage_does_not_cancel_a_paid_order() {
    let outage = Outage::begin();
    let node = outage.orders::<false>().start().await;
    node.publish(Placed { id: 7 }).await;
    node.publish(Placed { id: 8 }).await;
    node.advance(8.mins()).await;
    node.publish(Paid { id: 7, bank: Bank::Fails }).await;
    node.advance(3.mins()).await;
    let node = outage.orders::<false>().start_on(node.stop().await).await;
    node.advance(2.mins()).await;
    assert_eq!(
        [status(&node, 7).await, status(&node, 8).await],
        [Status::Unpaid, Status::Cancelled]
    );
    outage.end();
    node.wait_until_settled("orders").await;
    assert_eq!(status(&node, 7).await, Status::Paid);
    assert!(node.dead_letters().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_bad_event_is_reported_within_minutes_with_the_command_that_skips_it() {
    let node = Outage::begin().orders::<false>().start().await;
    pay(&node, 6, Bank::Works).await;
    pay(&node, 7, Bank::Fails).await;
    node.advance(4.mins()).await;
    let problems = node.admin().health().status().await.unwrap().problems;
    let stuck = problems.iter().find(|problem| problem.kind == ProblemKind::StuckWork).unwrap();
    assert_eq!(stuck.error.as_deref(), Some("the bank is down"));
    let command = "`tidings service dead-letter orders payments@1 --reason skipped`";
    assert!(stuck.detail.contains(command), "{stuck:?}");

    let topic = TopicName::new("payments").unwrap();
    node.admin()
        .dead_letters()
        .add(&group(), &topic, Offset::new(1).into(), "skipped")
        .await
        .unwrap();
    node.advance(7.mins()).await;
    assert_eq!(status(&node, 7).await, Status::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_cannot_be_decoded_pauses_its_key() {
    let node = Outage::begin().orders::<false>().start().await;
    node.publisher().publish_all(&[7, 8].map(|id| Placed { id })).await.unwrap();
    node.publish(Garbled { id: 7 }).await;
    node.publish(NewPaid { id: 8 }).await;
    node.advance(11.mins()).await;
    assert_eq!(n_paused(&node).await, 1, "the newer version is still retried");
    assert_eq!([status(&node, 7).await, status(&node, 8).await], [Status::Unpaid, Status::Unpaid]);
}

#[tokio::test(start_paused = true)]
async fn the_wait_limit_pauses_the_key() {
    let outage = Outage::begin();
    let node = outage.orders::<false>().start().await;
    pay(&node, 7, Bank::AsksToWait).await;
    node.advance(26.hours()).await;
    assert_eq!(n_paused(&node).await, 1);
    outage.end();
    retry_all(&node).await;
    assert_eq!(status(&node, 7).await, Status::Paid);
}

#[tokio::test(start_paused = true)]
async fn twenty_timeouts_pause_the_key_but_one_timeout_after_many_errors_does_not() {
    let node = Outage::begin().orders::<false>().start().await;
    pay(&node, 7, Bank::Hangs).await;
    pay(&node, 8, Bank::RecoversSlowly).await;
    sleep(18.mins()).await;
    assert_eq!(status(&node, 8).await, Status::Paid);
    let (retrying, _) = node.admin().groups().retrying(&group(), 10).await.unwrap();
    let fates = retrying.iter().map(|event| (event.failed_attempts, &event.next_attempt_at));
    assert_eq!(fates.collect::<Vec<_>>(), [(20, &None)]);
}

/// Other orders succeed meanwhile, so the circuit breaker sees no outage, and the failures count. The day does not begin
/// again with a restart.
async fn one_command_repairs_keys_that_failed_for_25_hours<const HAS_LONG_BACKOFF: bool>() {
    const N_KEYS: u64 = 100;
    let outage = Outage::begin();
    let mut node = outage.orders::<HAS_LONG_BACKOFF>().start().await;
    for id in 0..N_KEYS {
        pay(&node, id, Bank::Fails).await;
    }
    for n_minutes in (0..25 * 60).step_by(5) {
        if n_minutes == 12 * 60 {
            node = outage.orders::<HAS_LONG_BACKOFF>().start_on(node.stop().await).await;
        }
        if n_minutes == 23 * 60 {
            assert_eq!(n_paused(&node).await, 0);
        }
        node.publish(Paid { id: N_KEYS, bank: Bank::Works }).await;
        node.advance(5.mins()).await;
    }
    let n_paused = n_paused(&node).await;
    assert!(n_paused > 0, "no key is paused after {} attempts", node.attempts());
    outage.end();
    assert!(u64::from(retry_all(&node).await) >= n_paused);
    for id in 0..N_KEYS {
        assert_eq!(status(&node, id).await, Status::Paid, "order {id}");
    }
    assert!(node.dead_letters().await.is_empty());
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn one_command_repairs_a_hundred_keys_after_25_hours() {
        one_command_repairs_keys_that_failed_for_25_hours::<true>().await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn one_command_repairs_a_hundred_keys_after_25_hours_of_default_backoff() {
        one_command_repairs_keys_that_failed_for_25_hours::<false>().await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn an_outage_with_a_failover_does_not_cancel_a_paid_order() {
        let outage = Outage::begin();
        let mut cluster = outage.orders::<false>().start_cluster(3).await;
        cluster.publish(Placed { id: 7 }).await;
        cluster.publish(Paid { id: 7, bank: Bank::Fails }).await;
        sleep(5.mins()).await;
        cluster.crash(cluster.leader().await).await;
        sleep(6.mins()).await;
        outage.end();
        cluster.wait_until_settled("orders").await;
        assert_eq!(cluster.state::<Orders<false>>(7).await, Some(Status::Paid));
    }
}
