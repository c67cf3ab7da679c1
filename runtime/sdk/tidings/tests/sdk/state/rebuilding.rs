//! A reset builds the state again, and no service gets an emitted event a second time.

use tidings::api::{ResetInfo, ResetRequest};
use tidings_admin::error::SeekError;

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "transfers", type = "transfer.ordered.v1", key = from)]
struct Transfer {
    from: String,
    to: String,
    cents: i64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "credits", type = "account.credited.v1", key = to)]
struct Credit {
    to: String,
    cents: i64,
}

/// The account has had no credit for a minute.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "statements", type = "statement.issued.v1", key = account)]
struct Statement {
    account: String,
    cents: i64,
}

/// Its debits emit the credits that it handles itself.
struct Bank;

impl Service for Bank {
    const NAME: &'static str = "bank";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::debit).on(Self::credit).on(Self::timer)
    }
}

impl Stateful for Bank {
    type State = i64;
}

impl Bank {
    async fn debit(&mut self, balance: &mut i64, transfer: Transfer, cx: &mut StateCx) -> Handled {
        *balance -= transfer.cents;
        cx.emit(Credit { to: transfer.to, cents: transfer.cents });
        Ok(())
    }

    async fn credit(&mut self, balance: &mut i64, credit: Credit, cx: &mut StateCx) -> Handled {
        *balance += credit.cents;
        cx.set_timer("statement", 1.mins());
        Ok(())
    }

    /// A statement costs a tenth of the balance, so the state shows where the timer has fired among the events.
    async fn timer(&mut self, balance: &mut i64, timer: Timer, cx: &mut StateCx) -> Handled {
        *balance -= *balance / 10;
        cx.emit(Statement { account: timer.key().to_owned(), cents: *balance });
        Ok(())
    }
}

fn bank() -> GroupName {
    GroupName::new(Bank::NAME).expect("the name is valid")
}

async fn transfer(node: &TestNode, cents: i64) {
    node.publish(Transfer { from: "ann".to_owned(), to: "bob".to_owned(), cents }).await;
}

async fn reset(node: &TestNode, emit_again: bool) -> Result<ResetInfo, SeekError> {
    node.admin()
        .seeks()
        .reset_state(&bank(), ResetRequest { emit_again, ..ResetRequest::default() })
        .await
}

async fn balances(node: &TestNode) -> [Option<i64>; 2] {
    [node.state::<Bank>("ann").await, node.state::<Bank>("bob").await]
}

/// The unsettled transfers share their key with the replayed ones, so the leader delivers both kinds in one run.
#[tokio::test(start_paused = true)]
async fn each_credit_counts_once_after_a_reset_with_unsettled_transfers() {
    let node = TestNode::start(|| Bank).await;
    for cents in 1..=20 {
        transfer(&node, cents).await;
    }
    sleep(5.secs()).await;
    node.admin().groups().pause(&bank()).await.unwrap();
    for cents in 21..=40 {
        transfer(&node, cents).await;
    }
    let refused = reset(&node, true).await;
    assert!(matches!(refused, Err(SeekError::HandlesOwnEvents { .. })), "{refused:?}");
    let topics = reset(&node, false).await.unwrap().topics;
    let transfers = topics.iter().find(|it| it.topic == "transfers").unwrap();
    assert_eq!((transfers.delivers, transfers.silent), (40, 20));

    node.admin().groups().resume(&bank()).await.unwrap();
    sleep(5.secs()).await;
    assert_eq!(balances(&node).await, [Some(-820), Some(820)]);
    let credits = node.published::<Credit>().await;
    assert_eq!(Vec::from_iter(credits.iter().map(|it| it.cents)), Vec::from_iter(1..=40));
}

#[tokio::test(start_paused = true)]
async fn fired_timers_keep_their_place_and_only_a_pending_timer_emits() {
    let node = TestNode::start(|| Bank).await;
    let statements =
        async || Vec::from_iter(node.published::<Statement>().await.iter().map(|it| it.cents));
    transfer(&node, 1_000).await;
    sleep(2.mins()).await;
    transfer(&node, 100).await;
    sleep(5.secs()).await;

    reset(&node, false).await.unwrap();
    sleep(5.secs()).await;
    assert_eq!(balances(&node).await, [Some(-1_100), Some(1_000)]);
    assert_eq!(statements().await, [900]);
    sleep(2.mins()).await;
    assert_eq!(statements().await, [900, 900]);

    reset(&node, false).await.unwrap();
    sleep(2.mins()).await;
    assert_eq!(balances(&node).await, [Some(-1_100), Some(900)]);
    assert_eq!(statements().await, [900, 900]);
}
