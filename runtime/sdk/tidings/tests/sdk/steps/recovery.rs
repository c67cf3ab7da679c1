//! Steps across retries, crashes, redrives and edits.

use std::future::pending;
use std::sync::Arc;

use tidings::api::StepsChoice;
use tidings::prelude::*;
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use super::{Script, Settled, World, gives, order, shop};

#[tokio::test(start_paused = true)]
async fn the_test_kit_crashes_a_handler_after_each_step() {
    let settled = Settled::after_crashes(|world, _, cx| {
        Box::pin(async move {
            for name in ["a", "b", "c"] {
                let result = cx.step(name, |_| gives(())).await;
                world.note(format!("{name} {}", result.is_ok()));
            }
            Ok(())
        })
    })
    .await;
    settled.assert_done(&["a true", "a true", "b true", "a true", "b true", "c true"]).await;
    assert_eq!(settled.calls(), ["a 1", "b 1", "c 1"]);
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_failure_repeats_only_its_step() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            cx.step("charge", |_| gives(())).await?;
            cx.step("ship", |_| async move { world.fail_once() }).await
        })
    })
    .await;
    settled.assert_done(&[]).await;
    assert_eq!(settled.calls(), ["charge 1", "ship 2"]);
}

/// The policy allows two attempts. Each run fails after one new step, and the last run has no new step.
#[tokio::test(start_paused = true)]
async fn only_a_new_step_renews_the_attempts() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            world.note("run");
            for n in 0..world.notes().len().min(10) {
                cx.step(format!("page-{n}"), |_| gives(())).await?;
            }
            Err(Failure::retryable("no answer"))
        })
    })
    .await;
    settled.assert_dead("no answer", 11).await;
    assert_eq!(settled.calls().len(), 10);
}

/// Charges, and hangs in its first run.
const HANGING: Script = |world, _, cx| {
    Box::pin(async move {
        world.note(cx.step("charge", gives).await?);
        if world.is_first_run() {
            pending::<()>().await;
        }
        Ok(())
    })
};

pub(super) async fn until_charged(world: &World) {
    for _ in 0..10_000 {
        if !world.notes().is_empty() {
            return;
        }
        sleep(10.millis()).await;
    }
    panic!("no step was recorded");
}

#[tokio::test(start_paused = true)]
async fn a_step_outlasts_a_power_failure() {
    let world = Arc::default();
    let node = shop(&world, HANGING).start().await;
    node.publish(order("ann", 950)).await;
    until_charged(&world).await;

    let node = shop(&world, HANGING).start_on(node.crash().await).await;
    node.wait_until_settled("shop").await;
    let keys = world.notes();
    assert_eq!((keys.len(), &keys[0], node.step_calls("charge")), (2, &keys[1], 0));
}

/// Has twelve steps of 7 s, which exceed the minute that a test node has for its drain.
const PAGING: Script = |world, _, cx| {
    Box::pin(async move {
        for n in 0..12_u32 {
            cx.step(format!("page-{n}"), |_| async move {
                world.note(n.to_string());
                sleep(7.secs()).await;
                gives(()).await
            })
            .await?;
        }
        Ok(())
    })
};

#[tokio::test(start_paused = true)]
async fn a_stop_starts_no_step_that_it_would_interrupt() {
    let world = Arc::default();
    let node = shop(&world, PAGING).start().await;
    node.publish(order("ann", 950)).await;
    until_charged(&world).await;
    let stopped = node.stop().await;
    assert!((2..12).contains(&world.notes().len()), "{:?}", world.notes());

    let node = shop(&world, PAGING).start_on(stopped).await;
    sleep(60.secs()).await;
    node.wait_until_settled("shop").await;
    let pages: Vec<String> = (0..12_u32).map(|n| n.to_string()).collect();
    assert_eq!(world.notes(), pages);
}

pub(super) async fn work(world: &World, name: &str, seconds: u64) -> Handled {
    world.note(name);
    sleep(seconds.secs()).await;
    Ok(())
}

/// Has a step of 40 s, so that a drain starts no further step. Beside the next step, it allows a second for the mail.
const IMPATIENT: Script = |world, _, cx| {
    Box::pin(async move {
        cx.step("export", |_| work(world, "export", 40)).await?;
        let upload = async { cx.step("upload", |_| work(world, "upload", 20)).await };
        let mail = async {
            sleep(10.secs()).await;
            let step = async { cx.step("mail", |_| work(world, "mail", 0)).await };
            timeout(1.secs(), step).await.unwrap_or_else(|_| Err(Failure::fatal("no mail")))
        };
        let (uploaded, mailed) = tokio::join!(upload, mail);
        uploaded.and(mailed)
    })
};

/// The step that a drain holds back must not fail its event, and the step beside it must still be recorded.
#[tokio::test(start_paused = true)]
async fn a_timeout_around_a_step_that_a_stop_holds_back_is_no_failure() {
    let world = Arc::default();
    let node = shop(&world, IMPATIENT).start().await;
    node.publish(order("ann", 950)).await;
    until_charged(&world).await;
    sleep(45.secs()).await;
    let stopped = node.stop().await;
    assert_eq!(world.notes(), ["export", "upload"]);

    let node = shop(&world, IMPATIENT).start_on(stopped).await;
    sleep(60.secs()).await;
    node.wait_until_settled("shop").await;
    Settled { node, world }.assert_done(&["export", "upload", "mail"]).await;
}

/// Charges, and makes the order a dead letter in the first run.
const GIVING_UP: Script = |world, order, cx| {
    Box::pin(async move {
        let cents = order.cents;
        world.note(cx.step("charge", |key| gives(format!("{cents} {key}"))).await?);
        world.fail_once().fatal()
    })
};

pub(super) async fn redrive(settled: &Settled) {
    let group = GroupName::new("shop").unwrap();
    assert_eq!(
        settled.node.admin().dead_letters().redrive(&group, DeadLetterSelection::All).await,
        Ok(1)
    );
    settled.node.wait_until_settled("shop").await;
}

#[tokio::test(start_paused = true)]
async fn a_redrive_does_not_charge_again() {
    let settled = Settled::after(GIVING_UP).await;
    settled.assert_dead("the first run ends", 1).await;
    redrive(&settled).await;
    let receipt = settled.world.notes().remove(0);
    settled.assert_done(&[receipt.as_str(); 2]).await;
    assert_eq!(settled.calls(), ["charge 1"]);
}

/// Gives the dead letter 5 cents, and returns whether the node has taken the edit.
async fn edit(settled: &Settled, steps: Option<StepsChoice>) -> bool {
    let group = GroupName::new("shop").unwrap();
    let topic = TopicName::new("orders").unwrap();
    let payload = br#"{"buyer":"ann","cents":5}"#;
    let position = Offset::ZERO.into();
    settled.node.admin().dead_letters().edit(&group, &topic, position, payload, steps).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn an_edit_must_say_whether_the_steps_stay() {
    let settled = Settled::after(GIVING_UP).await;
    assert!(!edit(&settled, None).await);
    assert!(edit(&settled, Some(StepsChoice::Keep)).await);
    redrive(&settled).await;
    let receipt = settled.world.notes().remove(0);
    settled.assert_done(&[receipt.as_str(); 2]).await;
}

/// With the old key, the bank would take the new charge for a repeat.
#[tokio::test(start_paused = true)]
async fn discarded_steps_run_again_with_new_keys() {
    let settled = Settled::after(GIVING_UP).await;
    assert!(edit(&settled, Some(StepsChoice::Discard)).await);
    redrive(&settled).await;
    let notes = settled.world.notes();
    assert_ne!(notes[0].strip_prefix("950 ").unwrap(), notes[1].strip_prefix("5 ").unwrap());
}
