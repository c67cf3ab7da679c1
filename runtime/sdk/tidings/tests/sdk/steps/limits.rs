//! The limits of steps, and the handlers that have none.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_types::limits::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX, STEP_RESULT_BYTES_MAX};

use super::{Order, Settled, gives, order};

#[tokio::test(start_paused = true)]
async fn a_bad_name_is_refused_before_the_call() {
    let empty = Settled::after(|_, _, cx| Box::pin(cx.step("", |_| gives(())))).await;
    empty.assert_dead("the name of a step has 0 bytes", 1).await;
    assert!(empty.calls().is_empty());

    let long = Settled::after(|_, _, cx| {
        Box::pin(async move {
            cx.step("x".repeat(STEP_NAME_BYTES_MAX), |_| gives(())).await?;
            cx.step("x".repeat(STEP_NAME_BYTES_MAX + 1), |_| gives(())).await
        })
    })
    .await;
    long.assert_dead("the name of a step has 129 bytes", 1).await;
    assert_eq!(long.calls().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_handler_never_sees_a_broken_rule() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            if cx.step("", |_| gives(7_u8)).await.is_err() {
                world.note("refund");
            }
            Ok(())
        })
    })
    .await;
    settled.assert_dead("the name of a step has 0 bytes", 1).await;
    assert!(settled.world.notes().is_empty());
}

/// The steps of earlier attempts count too.
#[tokio::test(start_paused = true)]
async fn one_step_too_many_is_refused_before_its_call() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            for n in 0..=EVENT_STEPS_MAX {
                if n == EVENT_STEPS_MAX / 2 {
                    world.fail_once()?;
                }
                cx.step(format!("page-{n}"), |_| gives(())).await?;
            }
            Ok(())
        })
    })
    .await;
    settled.assert_dead("the step \"page-1000\" was not run", 2).await;
    assert_eq!(settled.calls().len(), EVENT_STEPS_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_result_that_is_too_large_makes_a_dead_letter() {
    let settled = Settled::after(|_, _, cx| {
        Box::pin(async move {
            // The quotes count.
            cx.step("largest", |_| gives("x".repeat(STEP_RESULT_BYTES_MAX - 2))).await?;
            cx.step("larger", |_| gives("x".repeat(STEP_RESULT_BYTES_MAX - 1))).await?;
            Ok(())
        })
    })
    .await;
    settled.assert_dead("the step \"larger\" ran and took effect", 1).await;
}

#[tokio::test(start_paused = true)]
async fn results_that_need_several_pages_are_replayed() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            for n in 1..=3 {
                let part = n.to_string().repeat(STEP_RESULT_BYTES_MAX / 2);
                assert!(cx.step(format!("part-{n}"), |_| gives(part.clone())).await? == part);
            }
            world.fail_once()
        })
    })
    .await;
    assert_eq!(settled.calls(), ["part-1 1", "part-2 1", "part-3 1"]);
}

#[tokio::test(start_paused = true)]
async fn an_input_that_cannot_be_encoded_is_refused_before_the_call() {
    let settled =
        Settled::after(|_, _, cx| Box::pin(cx.step("charge", |_| gives(())).input(&f64::NAN)))
            .await;
    settled.assert_dead("the input of the step \"charge\"", 1).await;
    assert!(settled.calls().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_recorded_result_of_another_type_makes_a_dead_letter() {
    let settled = Settled::after(|world, _, cx| {
        Box::pin(async move {
            if world.is_first_run() {
                cx.step("charge", |_| gives(true)).await?;
            } else {
                cx.step("charge", |_| gives(7_u8)).await?;
            }
            world.fail_once()
        })
    })
    .await;
    settled
        .assert_dead("the recorded result of the step \"charge\" does not match its type", 2)
        .await;
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "alarms", type = "alarm.raised.v1", key = text)]
struct Alarm {
    text: String,
}

struct Reacting;

impl Service for Reacting {
    const NAME: &'static str = "reacting";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed).on_dead_letter(Self::given_up)
    }
}

impl Reacting {
    async fn placed(&mut self, _: Order, _: &mut Cx) -> Handled {
        Err(Failure::fatal("sold out"))
    }

    async fn given_up(&mut self, _: Order, _: &FinalError, cx: &mut Cx) -> Handled {
        let refused = cx.step("refund", |_| gives(())).await.unwrap_err();
        cx.emit(Alarm { text: refused.to_string() });
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_reaction_has_no_steps() {
    let node = TestNode::start(|| Reacting).await;
    node.publish(order("ann", 1)).await;
    node.wait_until_settled("reacting").await;
    assert!(
        node.published::<Alarm>().await[0]
            .text
            .starts_with("a dead-letter handler cannot run steps")
    );
    assert_eq!(node.step_calls("refund"), 0);
}
