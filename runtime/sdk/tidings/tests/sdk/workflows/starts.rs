//! Starts are idempotent, a key runs one workflow at a time, and finished runs expire.

use tidings::prelude::*;
use tidings::workflow::RunLookupError;
use tidings_types::workflow::{EXPIRY_MAP, FAILED_MAP, RUNS_MAP};

use super::{FLOWS, Fixture, Nap, Script, Start, ann, assert_failed, listen, outcome, start};

const LISTENER: Script = script!(|world, start, wf| {
    world.step(wf, &start.text).await?;
    listen(wf, "wait").await
});

/// Each repeat comes after the topic has forgotten the ID.
#[tokio::test]
async fn an_id_names_one_run_until_a_day_after_its_end() {
    let it = Fixture::new(LISTENER).await;
    let event = |text| start("ann", text).with_id("order-1");
    it.node.publish(event("first")).await;
    it.node.advance(1.hours()).await;
    let signal = async {
        tokio::time::sleep(1.secs()).await;
        it.say("go").await;
    };
    assert_eq!(tokio::join!(it.try_ask(event("while open")), signal).0.unwrap(), "go");
    it.node.advance(23.hours()).await;
    assert_eq!(it.try_ask(event("while kept")).await.unwrap(), "go");

    it.node.advance(2.hours()).await;
    let run = it.node.publisher().workflow_run::<Start>(FLOWS, "ann", "order-1");
    assert!(matches!(run.status().await, Err(RunError::Lookup(RunLookupError::NotFound { .. }))));
    it.node.publish(event("second")).await;
    assert!(matches!(
        run.result(1.secs()).await,
        Err(RunError::Timeout { status: RunStatus::Waiting, .. })
    ));
    assert_eq!(it.calls(), ["first", "second"]);

    it.node.advance(1.hours()).await;
    it.node.publish(Nap { key: ann() }.with_id("order-1")).await;
    assert!(it.dead_letter().await.contains("already belongs to run \"order-1\""));
}

#[tokio::test]
async fn further_starts_queue_in_order_or_are_skipped() {
    let it = Fixture::new(LISTENER).await;
    it.start("a").await;
    it.start("b").await;
    let last = it.start("c").await;
    assert_eq!(last.status().await.unwrap(), RunStatus::Queued);
    let nap = it.node.start_workflow(FLOWS, Nap { key: ann() }).await;
    assert_failed(it.try_ask(Nap { key: ann() }).await, "is queued");
    assert_eq!(it.calls(), ["a"]);
    it.node.advance(72.hours() + 30.mins()).await;
    assert_eq!(outcome(&last).await, "timeout");
    assert_eq!(
        nap.status().await.unwrap(),
        RunStatus::Waiting,
        "other workflows' runs don't skip it"
    );
    assert_failed(it.try_ask(Nap { key: ann() }).await, nap.id());
    assert_eq!(it.calls(), ["a", "b", "c"]);
}

#[tokio::test]
async fn invalid_events_become_dead_letters_and_spare_the_open_run() {
    let it = Fixture::new(LISTENER).await;
    let run = it.start("a").await;
    let publisher = it.node.publisher();
    for event_type in ["flow.start.v1", "flow.say.v1"] {
        let event = RawEvent { event_type, key: "ann", payload: b"7", ..RawEvent::default() };
        publisher.publish_raw(FLOWS, &event).await.unwrap();
    }
    it.node.publish(start("", "keyless")).await;
    assert_eq!(publisher.start_workflow(FLOWS, &start("", "")).await.unwrap_err(), RunError::NoKey);
    it.say("go").await;
    assert_eq!(outcome(&run).await, "go");
    assert_eq!(it.node.dead_letters().await.len(), 3);
}

/// There are more runs than one slice deletes.
#[tokio::test]
async fn a_key_keeps_nothing_of_its_runs_in_the_end() {
    let it = Fixture::new(script!(|_, _, _| Err(Failure::fatal("no")))).await;
    it.node.publisher().publish_all(&vec![start("ann", ""); 200]).await.unwrap();
    let sizes = async || {
        [
            it.n_entries(RUNS_MAP).await,
            it.n_entries(FAILED_MAP).await,
            it.n_entries(EXPIRY_MAP).await,
        ]
    };
    it.node.advance(167.hours()).await;
    assert_eq!(sizes().await, [200; 3]);
    it.node.advance(2.hours()).await;
    assert_eq!(sizes().await, [0, 0, 1], "only the tombstone is left");
    it.start("").await;
    assert_eq!(sizes().await, [1; 3], "a run replaces the tombstone");
    it.node.advance(98.days()).await;
    assert_eq!(sizes().await, [0; 3]);
}

/// The failed run has more journal entries than one checkpoint deletes, and the new run uses the same names.
#[tokio::test]
async fn a_failed_run_stays_visible_for_a_week_unless_its_id_is_reused() {
    let it = Fixture::new(script!(|_, start, wf| {
        for n in 0..600 {
            wf.once(n.to_string(), |_| Ok(format!("{n} {}", start.text.repeat(100)))).await?;
        }
        if start.text == "fail" {
            return Err(Failure::fatal("no"));
        }
        wf.sleep("nap", 10.days()).await?;
        wf.once("599 again", |_| Ok(start.text)).await
    }))
    .await;
    let kept = it.node.start_workflow(FLOWS, start("bob", "fail").with_id("order-0")).await;
    let reused = it.node.start_workflow(FLOWS, start("ann", "fail").with_id("order-1")).await;
    it.node.advance(23.hours()).await;
    assert_failed(it.try_ask(start("ann", "early").with_id("order-1")).await, "no");
    it.node.advance(2.hours()).await;
    assert_eq!(reused.status().await.unwrap(), RunStatus::Failed);
    it.node.publish(start("ann", "second").with_id("order-1")).await;
    it.node.advance(5.days()).await;
    assert_eq!(kept.status().await.unwrap(), RunStatus::Failed);
    assert_eq!(it.n_entries(FAILED_MAP).await, 0);
    it.node.advance(4.days()).await;
    assert!(matches!(kept.status().await, Err(RunError::Lookup(RunLookupError::NotFound { .. }))));
    assert_eq!(reused.status().await.unwrap(), RunStatus::Waiting);
    it.node.advance(25.hours()).await;
    assert_eq!(outcome(&reused).await, "second");
}

#[tokio::test]
async fn a_workflow_chooses_how_long_its_runs_are_kept() {
    let it = Fixture::new(LISTENER).await;
    let run = it.node.start_workflow(FLOWS, Nap { key: ann() }).await;
    it.node.advance(3.days()).await;
    assert_eq!(run.status().await.unwrap(), RunStatus::Completed);
    it.node.advance(2.hours()).await;
    assert!(matches!(run.status().await, Err(RunError::Lookup(RunLookupError::NotFound { .. }))));
}

/// The second node stands for a restored cluster, which gets the same start at a later time.
#[tokio::test]
async fn idempotency_keys_do_not_depend_on_the_time_of_the_start() {
    let mut keys = Vec::new();
    for delay in [1.secs(), 1.hours()] {
        let it = Fixture::new(script!(|world, _, wf| world.step(wf, "charge").await)).await;
        it.node.advance(delay).await;
        keys.push(it.node.ask(FLOWS, start("ann", "").with_id("order-1")).await);
    }
    assert_eq!(keys[0], keys[1]);
}

#[tokio::test]
async fn a_start_fails_if_another_key_has_just_used_its_id() {
    let it = Fixture::new(LISTENER).await;
    for _ in 0..2 {
        it.node.start_workflow(FLOWS, start("ann", "a").with_id("order-1")).await;
    }
    let other = start("bob", "b").with_id("order-1");
    let started = it.node.publisher().start_workflow(FLOWS, &other).await;
    assert_eq!(started.unwrap_err(), RunError::IdInUse { id: "order-1".into() });
}
