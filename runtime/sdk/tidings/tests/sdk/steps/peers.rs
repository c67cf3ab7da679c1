//! The situations in which other systems with durable steps surprise their users.

use std::sync::atomic::Ordering;

use serde_json::json;
use tidings::api::IncidentKind;
use tidings::prelude::*;
use tidings_admin::NodeInternals;

use super::{Settled, gives, gives_after};

/// After a deploy that swaps two calls, Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0 return the old
/// results in silence: Ann gets Bob's receipt. Here a result belongs to its name.
#[tokio::test(start_paused = true)]
async fn swapped_steps_keep_their_results() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let buyers = if world.is_first_run() { ["ann", "bob"] } else { ["bob", "ann"] };
            for buyer in buyers {
                let receipt = cx.step(format!("charge-{buyer}"), |_| gives_after(0, buyer)).await?;
                world.note(format!("{buyer} gets {receipt}"));
            }
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["ann gets ann", "bob gets bob", "bob gets bob", "ann gets ann"]).await;
    assert_eq!(settled.calls(), ["charge-ann 1", "charge-bob 1"]);
    assert!(unreached(&settled).await.is_empty());
}

/// After a deploy that changes the arguments of a step, Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0
/// return the old result in silence. Here the event becomes a dead letter.
#[tokio::test(start_paused = true)]
async fn another_input_makes_a_dead_letter() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let buyer = if world.is_first_run() { "bob" } else { "ann" };
            world.note(cx.step("charge", |_| gives_after(0, buyer)).input(buyer).await?);
            world.fail_once()
        })
    })
    .await;
    settled.assert_dead("the step \"charge\" was recorded with a different input", 2).await;
    assert_eq!(settled.world.notes(), ["bob"]);
}

/// Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0 tell two calls of one step apart by their order, which
/// a deploy can change. Here a repeated name is an error, even if the handler swallows it.
#[tokio::test(start_paused = true)]
async fn a_repeated_name_makes_a_dead_letter() {
    let settled = Settled::after(|_, _, cx| {
        Box::pin(async move {
            for name in ["charge", "charge", "ship"] {
                let _swallowed = cx.step(name, |_| gives(1)).await;
            }
            Ok(())
        })
    })
    .await;
    settled.assert_dead("the step \"charge\" is used twice", 1).await;
    assert_eq!(settled.calls(), ["charge 1"]);
}

/// With two concurrent branches of two steps each, DBOS 3.9.0 swapped the results in 2 of 4 recoveries, and Restate's
/// Python SDK 1.5.5 in 1 of 1. Its TypeScript SDK 1.17.2 raises an error and repeats the effects. Temporal's Python SDK
/// 1.38.0 is right. Here the first run starts `b2` before `a2`, and the second run starts `a2` first.
#[tokio::test(start_paused = true)]
async fn concurrent_branches_keep_their_results() {
    async fn branch(cx: &Cx, names: [&'static str; 2], n_secs: u64) -> Handled<String> {
        let first = cx.step(names[0], |_| gives_after(n_secs, names[0])).await?;
        let second = cx.step(names[1], |_| gives_after(n_secs, names[1])).await?;
        Ok(format!("{first} {second}"))
    }

    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let (a, b) = tokio::join!(branch(cx, ["a1", "a2"], 5), branch(cx, ["b1", "b2"], 1));
            world.note(format!("{}, {}", a?, b?));
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["a1 a2, b1 b2"; 2]).await;
    assert_eq!(settled.calls(), ["a1 1", "a2 1", "b1 1", "b2 1"]);
}

/// When two steps raced, DBOS 3.9.0 chose another winner on recovery. Here a step around the race records the winner.
#[tokio::test(start_paused = true)]
async fn a_race_keeps_its_winner() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let rail_secs = if world.is_first_run() { 1 } else { 9 };
            let race = cx.step("race", |_| async move {
                tokio::select! {
                    quote = cx.step("rail", |_| gives_after(rail_secs, "rail")) => quote,
                    quote = cx.step("road", |_| gives_after(5, "road")) => quote,
                }
            });
            world.note(race.await?);
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["rail", "rail"]).await;
    assert_eq!(settled.calls(), ["race 1", "rail 1", "road 1"]);
    let loser = settled.node.steps().into_iter().find(|step| step.name == "road").unwrap();
    assert_eq!(loser.result, None);
    assert!(unreached(&settled).await.is_empty(), "a nested step is not unreached");
}

/// After a step is renamed, Restate 1.8.1 retries with error 570, and DBOS 3.9.0 fails for good. Here the new step
/// runs, the event is acknowledged, and operators learn of the step that the code did not reach.
#[tokio::test(start_paused = true)]
async fn a_renamed_step_is_reported() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            cx.step(if world.is_first_run() { "old-name" } else { "new-name" }, |_| gives(1))
                .await?;
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&[]).await;
    assert_eq!(settled.calls(), ["new-name 1", "old-name 1"]);
    let reports = unreached(&settled).await;
    assert!(reports.len() == 1 && reports[0].contains("reaching 1 of its"), "{reports:?}");
    let is_new = settled.node.admin().node().condition().note_error(reports[0].clone());
    assert!(!is_new, "it is also the last error, which is all that an instance can show");
}

#[tokio::test(start_paused = true)]
async fn an_inner_step_of_an_earlier_attempt_is_not_reported() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let outer = cx.step("outer", |_| async move {
                cx.step("inner", |_| gives(1)).await?;
                world.fail_once()
            });
            outer.await?;
            if world.n_runs.load(Ordering::Relaxed) == 2 {
                return Err(Failure::retryable("the second run ends"));
            }
            Ok(())
        })
    })
    .await;
    settled.assert_done(&[]).await;
    assert_eq!(settled.calls(), ["inner 1", "outer 2"]);
    assert!(unreached(&settled).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_outer_step_records_no_fallback_for_a_broken_rule() {
    let settled = Settled::after(|_, _, cx| {
        Box::pin(async move {
            let outer = cx.step("outer", |_| async move {
                Handled::Ok(cx.step("", |_| gives(1_u8)).await.unwrap_or(0))
            });
            outer.await.map(drop)
        })
    })
    .await;
    settled.assert_dead("the name of a step has 0 bytes", 1).await;
    assert_eq!(settled.node.steps()[0].result, None);
}

/// A deploy that removes the last step never opens the steps, and is reported too.
#[tokio::test(start_paused = true)]
async fn removed_steps_are_reported() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            if world.is_first_run() {
                cx.step("charge", |_| gives(1)).await?;
            }
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&[]).await;
    assert_eq!(unreached(&settled).await.len(), 1);
}

/// The texts of the incidents about steps that the code did not reach.
async fn unreached(settled: &Settled) -> Vec<String> {
    let incidents = settled.node.admin().health().incidents().await.into_iter();
    incidents.filter(|it| it.kind == IncidentKind::StepsUnreached).map(|it| it.message).collect()
}

/// If a result cannot be encoded, Restate 1.8.1 repeats the effect despite `maxRetryAttempts: 1`, and DBOS 3.9.0
/// repeats it on recovery. Here the event becomes a dead letter at once.
#[tokio::test(start_paused = true)]
async fn a_result_that_cannot_be_encoded_makes_a_dead_letter() {
    let settled = Settled::after(|_, _, cx| {
        Box::pin(async move {
            let _swallowed = cx.step("charge", |_| gives(f64::NAN)).await;
            Ok(())
        })
    })
    .await;
    settled.assert_dead("took effect", 1).await;
    assert_eq!(settled.calls(), ["charge 1"]);
}

/// If a result changes in JSON, Restate 1.8.1 returns the decoded copy on the first run too. So does tidings.
#[tokio::test(start_paused = true)]
async fn the_first_run_gets_the_decoded_result() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Receipt {
        cents: u64,
        #[serde(skip)]
        is_fresh: bool,
    }

    let settled = Settled::after(|world, order, cx| {
        Box::pin(async move {
            let fresh = || Receipt { cents: order.cents, is_fresh: true };
            let receipt = cx.step("charge", |_| gives(fresh())).await?;
            world.note(format!("{} {}", receipt.cents, receipt.is_fresh));
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["950 false"; 2]).await;
    assert_eq!(settled.node.steps()[0].result, Some(Ok(json!({"cents": 950}))));
}

/// DBOS 3.9.0 replayed a custom exception of a step as `TypeError`, and took another branch. Here each run gets the
/// same failure, which is fatal unless the handler goes on.
#[tokio::test(start_paused = true)]
async fn a_final_failure_is_the_same_in_each_run() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let declined =
                cx.step("charge", |_| async { "x".parse::<u8>().fatal() }).await.unwrap_err();
            let failed = declined.step_failed().unwrap();
            world.note(format!("{}: {}", failed.name, failed.text));
            world.fail_once()?;
            Err(declined)
        })
    })
    .await;
    settled.assert_dead("the step \"charge\" failed: invalid digit found in string", 2).await;
    assert_eq!(settled.world.notes(), ["charge: invalid digit found in string"; 2]);
    assert_eq!(settled.calls(), ["charge 1"]);
}

/// If a crash comes before the record, Restate 1.8.1 runs the step again. So does tidings, with the same idempotency
/// key. Other steps and other events have other keys.
#[tokio::test(start_paused = true)]
async fn a_repeated_call_has_the_same_key() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            for name in ["charge", "ship"] {
                let call = |key: String| async move {
                    world.note(key);
                    assert!(!world.is_first_run(), "the crash before the record");
                    Handled::Ok(())
                };
                cx.step(name, call).await?;
            }
            Ok(())
        })
    })
    .await;
    settled.node.publish(super::order("ann", 950)).await;
    settled.node.wait_until_settled("shop").await;
    let mut keys = settled.world.notes();
    assert_eq!((keys.len(), keys[0].len()), (5, 32));
    assert_eq!(keys[0], keys[1]);
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 4);
}
