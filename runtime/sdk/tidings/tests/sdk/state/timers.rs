//! Timers and expiry.

use std::time::Duration;

use tidings::prelude::*;
use tidings::publish::RawEvent;
use tidings_admin::NodeInternals;
use tidings_state_machine::StateTotals;
use tidings_types::layout::row::Row;
use tidings_types::store::Table;
use tidings_types::timer::FiredTimer;
use tokio::time::sleep;

use super::{Accounts, Step, accounts, group, lines, note, state_after, told, totals};

fn timer(name: &str, delay: Duration) -> Step {
    Step::SetTimer(name.to_owned(), delay)
}

fn cancel(name: &str) -> Step {
    Step::CancelTimer(name.to_owned())
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn timers_fire_once_at_their_time_despite_a_crash() {
    let node = accounts().start().await;
    let timers = [timer("late", 2.mins()), timer("early", 1.mins()), timer("never", 90.secs())];
    state_after::<Accounts>(node.publisher(), told("ann", timers)).await;
    sleep(1.mins() - 100.millis()).await;
    assert_eq!(node.state::<Accounts>("ann").await, None);
    sleep(150.millis()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["early"]));
    state_after::<Accounts>(
        node.publisher(),
        told("ann", [cancel("never"), timer("late", 3.mins())]),
    )
    .await;

    let node = accounts().start_on(node.crash().await).await;
    sleep(170.secs()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["early"]));
    sleep(2.mins()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["early", "late"]));
    assert_eq!(totals(&node).await.n_timers, 0);
}

/// The timers fire while a slow handler runs, so their events are in the log when it cancels or replaces them.
#[tokio::test(start_paused = true)]
async fn timer_that_has_fired_can_be_cancelled_and_replaced() {
    let node = accounts().start().await;
    node.publish(told(
        "ann",
        [timer("a", 1.secs()), timer("b", 1.secs()), Step::ExpireIn(1.secs())],
    ))
    .await;
    let undo = [
        Step::Sleep(5.secs()),
        cancel("a"),
        timer("b", 1.mins()),
        Step::CancelExpiry,
        note("kept"),
    ];
    state_after::<Accounts>(node.publisher(), told("ann", undo)).await;
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["kept"]));
    sleep(2.mins()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["kept", "b"]));
}

/// The payment is stored before the timeout, but its key is busy. The timeout must not overtake it.
#[tokio::test(start_paused = true)]
async fn timer_follows_the_events_that_were_stored_before_its_time() {
    let node = accounts().start().await;
    node.publish(told("ann", [timer("unpaid", 1.secs())])).await;
    node.publish(told("ann", [Step::Sleep(5.secs())])).await;
    node.publish(told("ann", [cancel("unpaid"), note("paid")])).await;
    sleep(1.mins()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["paid"]));
}

#[tokio::test(start_paused = true)]
async fn timer_can_set_itself_again_at_once() {
    let node = accounts().start().await;
    node.publish(told("ann", [timer("again", Duration::ZERO)])).await;
    node.publish(told("bob", [timer("skipped", Duration::ZERO)])).await;
    sleep(1.mins()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["again"; 3]));
    assert!(matches!(totals(&node).await, StateTotals { n_keys: 1, n_timers: 0, .. }));
}

#[tokio::test(start_paused = true)]
async fn expiry_deletes_state_and_timers() {
    let node = accounts().start().await;
    node.publish(told("ann", [note("a"), Step::ExpireIn(1.mins()), timer("after", 3.mins())]))
        .await;
    sleep(30.secs()).await;
    node.publish(told("ann", [Step::ExpireIn(2.mins())])).await;
    sleep(119.secs()).await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["a"]));
    sleep(2.mins()).await;
    assert_eq!((node.state::<Accounts>("ann").await, totals(&node).await), Default::default());
}

/// More timers are due in one millisecond than one read takes.
#[tokio::test(start_paused = true)]
async fn many_timers_with_the_same_time_all_fire() {
    let node = accounts().start().await;
    let set = |n: u32| told(&n.to_string(), [timer("due", 1.mins())]);
    node.publisher().publish_all(&(0..2_500).map(set).collect::<Vec<_>>()).await.unwrap();
    node.wait_until_settled("accounts").await;
    assert_eq!(totals(&node).await.n_timers, 2_500);
    sleep(62.secs()).await;
    assert!(matches!(totals(&node).await, StateTotals { n_keys: 2_500, n_timers: 0, .. }));
    assert_eq!((node.attempts(), node.dead_letters().await.len()), (5_000, 0));
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_timer_in_another_topic_does_not_fire_it() {
    let node = accounts().start().await;
    state_after::<Accounts>(
        node.publisher(),
        told("ann", [note("a"), timer("b", 1.mins()), Step::ExpireIn(2.mins())]),
    )
    .await;
    let id = node.handle().read_state(|state| state.group(&group()).map(|it| it.id)).await.unwrap();
    let rows = node.handle().store().get(Table::State(id.unwrap()), &["ann".into()]).unwrap().value;
    for pending in Row::parse(rows[0].clone().unwrap()).unwrap().timers {
        let copy = FiredTimer::new(pending, b"ann");
        let event_type = copy.event_type();
        let payload = &serde_json::to_vec(&copy).unwrap();
        let event = RawEvent { id: None, event_type, key: "ann", headers: &[], payload };
        node.publisher().publish_raw("commands", &event).await.unwrap();
        let message = crate::skip_paused_event(&node, "accounts").await;
        assert!(message.contains("does not take it from commands"), "{message}");
    }
    assert_eq!(state_after::<Accounts>(node.publisher(), told("ann", [])).await, lines(&["a"]));
    assert_eq!(totals(&node).await.n_timers, 2);
}
