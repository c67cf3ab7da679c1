//! What a handler sees of a failing step: only its final, recorded outcome.

use std::pin::pin;
use std::sync::Arc;

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::time::{Instant, sleep, timeout};

use super::recovery::{redrive, until_charged, work};
use super::{Script, Settled, World, gives, order, shop};

/// Settles one order after `prepare` has set up its faults.
async fn with_faults(script: Script, prepare: impl FnOnce(&TestNode)) -> Settled {
    let world = Arc::default();
    let node = shop(&world, script).start().await;
    prepare(&node);
    node.publish(order("ann", 950)).await;
    node.wait_until_settled("shop").await;
    Settled { node, world }
}

async fn refund_if_failed(world: &World, cx: &Cx, shipped: Handled) -> Handled {
    if let Err(failure) = &shipped {
        let is_unknown = failure.step_failed().unwrap().is_outcome_unknown;
        let note = if is_unknown { "recall and refund" } else { "refund" };
        cx.step("refund", |_| work(world, note, 0)).await?;
    }
    shipped
}

const SAGA: Script = |world, _, cx| {
    Box::pin(async move {
        cx.step("charge", |_| work(world, "charge", 0)).await?;
        let shipped = cx.step("ship", |_| work(world, "ship", 0)).await;
        refund_if_failed(world, cx, shipped).await
    })
};

#[tokio::test(start_paused = true)]
async fn a_transient_error_triggers_no_compensation() {
    let settled = with_faults(SAGA, |node| node.fail_step("ship").times(1)).await;
    settled.assert_done(&["charge", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_events_policy_triggers_no_compensation() {
    let settled = with_faults(SAGA, |node| node.fail_step("ship").times(2)).await;
    settled.assert_dead("the test fails the step", 2).await;
    redrive(&settled).await;
    settled.assert_done(&["charge", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_redrive_retries_a_failure_that_was_not_handled() {
    let settled = with_faults(SAGA, |node| node.fail_step("charge").fatal().times(1)).await;
    redrive(&settled).await;
    settled.assert_done(&["charge", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_redrive_continues_a_compensation_and_never_reverses_it() {
    let settled = with_faults(SAGA, |node| {
        node.fail_step("ship").fatal().times(1);
        node.fail_step("refund").fatal().times(1);
    })
    .await;
    redrive(&settled).await;
    redrive(&settled).await;
    settled.assert_dead("the step \"ship\" failed", 3).await;
    assert_eq!(settled.world.notes(), ["charge", "refund"]);
}

/// The event's policy allows only two attempts.
#[tokio::test(start_paused = true)]
async fn a_steps_own_attempts_include_crashes() {
    let script: Script = |world, _, cx| {
        Box::pin(async move {
            let ship = cx.step("ship", |_| async {
                assert!(!world.is_first_run(), "the crash during the call");
                Err(Failure::retryable("503"))
            });
            refund_if_failed(world, cx, ship.attempts(4).await).await
        })
    };
    let settled = Settled::after(script).await;
    assert_eq!(settled.calls(), ["refund 1", "ship 4"]);
    assert_eq!(settled.world.notes(), ["recall and refund"]);
}

#[tokio::test(start_paused = true)]
async fn a_total_time_ends_an_outage() {
    let script: Script = |world, _, cx| {
        Box::pin(async move {
            let ship = cx.step("ship", |_| work(world, "ship", 0)).retry_for(30.secs());
            refund_if_failed(world, cx, ship.await).await
        })
    };
    for (outage, effect) in [(20.secs(), "ship"), (10.mins(), "refund")] {
        let start = Instant::now();
        let settled =
            with_faults(script, |node| node.fail_step("ship").unavailable().during(outage)).await;
        assert_eq!(settled.world.notes(), [effect]);
        assert!((20.secs()..1.mins()).contains(&start.elapsed()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_leaves_the_outcome_unknown() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let ship = cx.step("ship", |_| work(world, "ship", 9)).timeout(1.secs()).attempts(2);
            refund_if_failed(world, cx, ship.await).await
        })
    })
    .await;
    assert_eq!(settled.world.notes(), ["ship", "ship", "recall and refund"]);
}

/// Settles one order whose first call outlasts the minute that a test node has for its drain.
async fn after_a_deploy(script: Script) -> Settled {
    let world = Arc::default();
    let node = shop(&world, script).start().await;
    node.publish(order("ann", 950)).await;
    until_charged(&world).await;
    let node = shop(&world, script).start_on(node.stop().await).await;
    node.wait_until_settled("shop").await;
    Settled { node, world }
}

#[tokio::test(start_paused = true)]
async fn after_a_deploy_only_an_operator_repeats_a_steps_only_attempt() {
    let settled = after_a_deploy(|world, _, cx| {
        Box::pin(async move {
            let ship = cx.step("ship", |_| work(world, "ship", 90)).attempts(1);
            refund_if_failed(world, cx, ship.await).await
        })
    })
    .await;
    settled.assert_dead("\"ship\" was interrupted in its last attempt", 1).await;
    assert_eq!(settled.world.notes(), ["ship"]);
    redrive(&settled).await;
    settled.assert_done(&["ship", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_deploy_uses_one_of_a_steps_attempts() {
    let settled = after_a_deploy(|world, _, cx| {
        Box::pin(async move {
            let seconds = if world.is_first_run() { 90 } else { 0 };
            let ship = cx.step("ship", |_| async move {
                work(world, "ship", seconds).await?;
                Err(Failure::retryable("503"))
            });
            refund_if_failed(world, cx, ship.attempts(2).await).await
        })
    })
    .await;
    assert_eq!(settled.world.notes(), ["ship", "ship", "recall and refund"]);
}

#[tokio::test(start_paused = true)]
async fn a_crash_in_a_steps_last_attempt_triggers_no_compensation() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let ship = cx.step("ship", |_| async {
                assert!(!world.is_first_run(), "the crash during the call");
                work(world, "ship", 0).await
            });
            refund_if_failed(world, cx, ship.attempts(1).await).await
        })
    })
    .await;
    settled.assert_dead("\"ship\" was interrupted in its last attempt", 2).await;
    assert_eq!(settled.world.notes(), [""; 0]);
}

const WITH_SIBLING: Script = |world, _, cx| {
    Box::pin(async move {
        let mail = cx.step("mail", |_| async {
            sleep(5.secs()).await;
            work(world, "mail", 0).await
        });
        let both = tokio::try_join!(cx.step("ship", |_| work(world, "ship", 0)), mail);
        refund_if_failed(world, cx, both.map(drop)).await
    })
};

#[tokio::test(start_paused = true)]
async fn siblings_finish_before_a_retry_or_a_compensation() {
    let retried = with_faults(WITH_SIBLING, |node| node.fail_step("ship").times(1)).await;
    retried.assert_done(&["mail", "ship"]).await;
    assert_eq!(retried.calls(), ["mail 1", "ship 2"]);

    let failed = with_faults(WITH_SIBLING, |node| {
        node.fail_step("ship").fatal().times(1);
        node.fail_step("mail").times(1);
    })
    .await;
    assert_eq!(failed.world.notes(), ["mail", "refund"]);
}

#[tokio::test(start_paused = true)]
async fn a_siblings_retry_does_not_shorten_a_backoff() {
    let script: Script = |world, _, cx| {
        Box::pin(async move {
            let slow = cx.step("slow", |_| work(world, "slow", 0)).backoff(20.secs(), 20.secs());
            let fast = cx.step("fast", |_| work(world, "fast", 0)).backoff(1.secs(), 1.secs());
            tokio::try_join!(fast, slow).map(drop)
        })
    };
    let settled = with_faults(script, |node| {
        node.fail_step("slow").times(1);
        node.fail_step("fast").times(3);
    })
    .await;
    settled.assert_done(&["fast", "slow"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_does_not_wait_for_a_sibling_that_nobody_polls() {
    let script: Script = |world, _, cx| {
        Box::pin(async move {
            let mut upload = pin!(cx.step("upload", |_| work(world, "upload", 5)));
            assert!(timeout(1.secs(), &mut upload).await.is_err());
            assert!(cx.step("notify", |_| gives(())).await.is_err());
            upload.await
        })
    };
    let settled = with_faults(script, |node| node.fail_step("notify").fatal().times(1)).await;
    settled.assert_done(&["upload"]).await;
}

/// The retry's call would be fast enough, and ship what was refunded.
#[tokio::test(start_paused = true)]
async fn a_step_that_the_handlers_own_timeout_has_dropped_is_never_called_again() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let seconds = if world.is_first_run() { 9 } else { 0 };
            match timeout(1.secs(), cx.step("ship", |_| work(world, "ship", seconds))).await {
                Ok(shipped) => shipped,
                Err(_) => {
                    cx.step("refund", |_| work(world, "refund", 0)).await?;
                    world.fail_once()
                }
            }
        })
    })
    .await;
    settled.assert_done(&["ship", "refund"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_timeout_that_only_fails_the_attempt_lets_the_retry_call_the_step() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let seconds = if world.is_first_run() { 9 } else { 0 };
            timeout(1.secs(), cx.step("ship", |_| work(world, "ship", seconds))).await?
        })
    })
    .await;
    settled.assert_done(&["ship", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_sees_concurrent_steps_finish_in_the_same_order() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let cx = &*cx;
            let quote = async |name, seconds: u64| {
                cx.step(name, |_| async move {
                    sleep(seconds.secs()).await;
                    Handled::Ok(())
                })
                .await?;
                world.note(name);
                Handled::Ok(())
            };
            tokio::try_join!(quote("a", 3), quote("b", 2), quote("c", 1))?;
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["c", "b", "a", "c", "b", "a"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_steps_timeout_postpones_that_of_its_handler() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(
            async move { cx.step("ask", |_| work(world, "ask", 40)).timeout(120.secs()).await },
        )
    })
    .await;
    settled.assert_done(&["ask"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_sees_the_same_one_of_two_failures() {
    async fn fail_after(seconds: u64) -> Handled {
        sleep(seconds.secs()).await;
        Err(Failure::fatal("sold out"))
    }

    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            let flight = cx.step("flight", |_| fail_after(1));
            let hotel = cx.step("hotel", |_| fail_after(2));
            let failure = tokio::try_join!(flight, hotel).unwrap_err();
            world.note(failure.step_failed().unwrap().name.as_str());
            world.fail_once()
        })
    })
    .await;
    settled.assert_done(&["flight", "flight"]).await;
}

/// The slow sibling keeps the suspended attempt alive beyond the outer step's timeout.
#[tokio::test(start_paused = true)]
async fn an_inner_outage_neither_fails_nor_times_out_the_outer_step() {
    let script: Script = |world, _, cx| {
        Box::pin(async move {
            let outer = cx.step("outer", |_| cx.step("ship", |_| work(world, "ship", 0)));
            let mail = cx.step("mail", |_| work(world, "mail", 9));
            let both = tokio::try_join!(outer.attempts(1).timeout(5.secs()), mail);
            refund_if_failed(world, cx, both.map(drop)).await
        })
    };
    let settled = with_faults(script, |node| node.fail_step("ship").unavailable().times(3)).await;
    settled.assert_done(&["mail", "ship"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_rejects_a_result_whose_field_was_renamed() {
    #[derive(Serialize, Deserialize)]
    struct Charge {
        #[serde(skip_serializing_if = "Option::is_none")]
        cents: Option<u64>,
    }

    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            if world.is_first_run() {
                cx.step("charge", |_| gives(serde_json::json!({"total": 950}))).await?;
            } else {
                cx.step("charge", |_| gives(Charge { cents: Some(950) })).await?;
            }
            world.fail_once()
        })
    })
    .await;
    settled.assert_dead("total would be lost, and cents is missing", 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_result_never_turns_from_some_into_none() {
    let settled = Settled::after(|_, _, cx| {
        Box::pin(async move { cx.step("reserve", |_| gives(Some(()))).await.map(drop) })
    })
    .await;
    settled.assert_dead("would arrive as `None`", 1).await;
}

/// In the second run, the handler's own timeout ends before the journal has arrived.
#[tokio::test(start_paused = true)]
async fn a_timeout_during_a_slow_replay_cannot_start_a_compensation() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = cx.step("ship", |_| work(world, "ship", 0)) => world.fail_once(),
                () = async {}, if !world.is_first_run() => {
                    cx.step("refund", |_| work(world, "refund", 0)).await
                }
            }
        })
    })
    .await;
    settled.assert_dead("dropped the step \"ship\"", 2).await;
    assert_eq!(settled.world.notes(), ["ship"]);
}
