//! A cancellation is raised once, wherever the run is, and never interrupts a compensation.

use std::future::pending;

use tidings::prelude::*;

use super::{FLOWS, Fixture, Nap, Say, Script, Told, ann, listen, outcome, start};

/// Charges, gets stuck where its text says, and refunds after any failure.
const SAGA: Script = script!(|world, input, wf| {
    let booked = async {
        world.step(wf, "charge").await?;
        match input.text.as_str() {
            "sleep" => wf.sleep("stuck", 1.days()).await?,
            "receive" => drop(listen(wf, "stuck").await?),
            "running" => wf.step("stuck", |_| pending::<Handled>()).await?,
            "children" => drop(wf.ask_all("stuck", FLOWS, vec![start("kid", "sleep"); 20]).await?),
            "stubborn child" => wf.ask("stuck", FLOWS, Nap { key: "kid".into() }).await?,
            step => drop(world.step(wf, step).await?),
        }
        wf.now("values are never cancelled").await.unwrap();
        wf.ask("unsent", FLOWS, start("never", "")).await
    };
    let failure = booked.await.unwrap_err();
    world.step(wf, &format!("refund {}", input.key)).await?;
    wf.sleep("settle", 1.secs()).await?;
    wf.emit("tell", Told(failure.step_failed().unwrap().name.clone()));
    Err(failure)
});

#[tokio::test]
async fn a_cancelled_run_compensates_wherever_it_is() {
    for place in ["sleep", "receive", "running", "stuck"] {
        let it = Fixture::crashing(SAGA).await;
        if place == "stuck" {
            it.node.fail_step("stuck").during(1.days());
        }
        let run = it.start(place).await;
        it.node.advance(5.secs()).await;
        assert_eq!(run.cancel().await.unwrap().outcome, CancelOutcome::Cancelling);
        assert_eq!(outcome(&run).await, "cancelled", "{place}");
        assert_eq!(it.calls(), ["charge", "refund ann"], "{place}");
        assert_eq!(it.told().await, ["stuck"], "{place}");
        assert_eq!(run.cancel().await.unwrap().outcome, CancelOutcome::TooLate);
    }
}

/// All children share a key, so one is open and the others are queued.
#[tokio::test]
async fn a_parent_compensates_after_its_children() {
    let it = Fixture::new(SAGA).await;
    let run = it.start("children").await;
    run.cancel().await.unwrap();
    assert_eq!(outcome(&run).await, "cancelled");
    assert_eq!(it.calls(), ["charge", "charge", "refund kid", "refund ann"]);
}

#[tokio::test]
async fn a_parent_waits_for_a_child_that_it_cannot_cancel() {
    let it = Fixture::new(SAGA).await;
    let run = it.start("stubborn child").await;
    run.cancel().await.unwrap();
    it.node.advance(59.mins()).await;
    assert_eq!(it.calls(), ["charge"]);
    it.node.advance(2.mins()).await;
    assert_eq!(outcome(&run).await, "cancelled");
    assert_eq!(it.calls(), ["charge", "refund ann"]);
    assert_eq!(it.told().await, ["unsent"]);
}

#[tokio::test]
async fn a_running_compensation_is_shielded_until_its_next_sleep() {
    let it = Fixture::new(SAGA).await;
    it.node.fail_step("ship").fatal().times(1);
    it.node.fail_step("refund ann").during(10.secs());
    let run = it.start("ship").await;
    run.cancel().await.unwrap();
    assert_eq!(outcome(&run).await, "cancelled");
    assert_eq!(it.calls(), ["charge", "refund ann"]);
    assert!(it.told().await.is_empty());
}

#[tokio::test]
async fn a_failed_compensation_pauses_instead_of_ending_as_cancelled() {
    let it = Fixture::new(SAGA).await;
    it.node.fail_step("refund ann").fatal().times(1);
    let run = it.start("sleep").await;
    run.cancel().await.unwrap();
    it.assert_paused(&run, "refund ann").await;
    it.resume(&run).await;
    assert_eq!(outcome(&run).await, "cancelled");
    assert_eq!(it.calls(), ["charge", "refund ann"]);
}

#[tokio::test]
async fn queued_and_forced_cancellations_run_no_code() {
    let it = Fixture::new(SAGA).await;
    let open = it.start("sleep").await;
    let queued = it.start("sleep").await;
    let running = it.start("running").await;
    queued.cancel().await.unwrap();
    assert_eq!(outcome(&queued).await, "cancelled");
    for run in [&open, &running] {
        it.idle().await;
        run.force_cancel().await.unwrap();
        assert_eq!(outcome(run).await, "cancelled");
    }
    assert_eq!(it.calls(), ["charge", "charge"]);
    assert_eq!(it.show(&running).await.timeline.len(), 1, "operators must see the charge");

    let nap = it.node.start_workflow(FLOWS, Nap { key: ann() }).await;
    assert!(matches!(
        nap.cancel().await,
        Err(RunError::Cancel(CancelError::NotCancellable { .. }))
    ));
}

#[tokio::test]
async fn a_loop_that_swallows_its_cancellation_still_ends() {
    let it = Fixture::new(script!(|_, input, wf| {
        wf.sleep("month", 30.days()).await.ok();
        wf.continue_as_new(input).await
    }))
    .await;
    let run = it.start("").await;
    run.cancel().await.unwrap();
    assert_eq!(outcome(&run).await, "cancelled");
}

/// The signal's event is retrying when the cancellation arrives, so it sees the cancellation first.
#[tokio::test]
async fn a_compensation_never_runs_in_a_signal_that_becomes_a_dead_letter() {
    let it = Fixture::new(script!(|world, _, wf| {
        if world.version() == 1 {
            return Err(Failure::retryable_in(1.hours(), "down"));
        }
        let failure = wf.receive::<Say>("picky").filter(|_| false).await.unwrap_err();
        world.step(wf, "refund").await?;
        wf.sleep("settle", 1.secs()).await?;
        Err(failure)
    }))
    .await;
    let run = it.start("").await;
    it.deploy(1);
    it.say(&"x".repeat(250_000)).await;
    it.deploy(0);
    run.cancel().await.unwrap();
    assert_eq!(outcome(&run).await, "cancelled");
    assert_eq!(it.calls(), ["refund"]);
    assert!(it.dead_letter().await.contains("a buffered signal may have"));
}
