//! A deploy never repeats a run's effect: the run pauses first, and resumes when fitting code returns.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::time::sleep;

use super::{FLOWS, Fixture, Flows, Script, Start, listen, outcome, start};

#[tokio::test]
async fn a_renamed_step_pauses_its_run_until_the_rollback() {
    let it = Fixture::new(script!(|world, _, wf| {
        world.step(wf, if world.version() == 0 { "charge" } else { "charge card" }).await?;
        listen(wf, "packed").await
    }))
    .await;
    let run = it.start("").await;
    it.deploy(1);
    it.say("go").await;
    it.assert_paused(
        &run,
        r#""charge card" would run, but the function has not reached the recorded "charge""#,
    )
    .await;
    it.node.advance(20.secs()).await;
    assert!(it.problem(ProblemKind::DivergedRuns).await.is_some());
    it.deploy(0);
    assert_eq!(outcome(&run).await, "go");
    assert_eq!(it.calls(), ["charge"]);
}

/// The first version stops after its steps, before any wait.
#[tokio::test(start_paused = true)]
async fn between_two_waits_a_step_may_be_removed_or_added_but_not_renamed() {
    let it = Fixture::new(script!(|world, input, wf| {
        let key = input.key.as_str();
        let wf = &*wf;
        let step = async |name: &'static str, seconds: u64| {
            let call = |_| async move {
                sleep(seconds.secs()).await;
                world.note(&format!("{key} {name}"));
                Handled::Ok(())
            };
            wf.step(name, call).await
        };
        match (world.version(), key) {
            (0, _) => {
                tokio::try_join!(step("charge", 1), step("pack", 2))?;
                return Err(Failure::retryable_in(1.mins(), "down"));
            }
            (_, "removed") => step("pack", 2).await?,
            (_, "renamed") => drop(tokio::try_join!(step("charge card", 1), step("pack", 2))?),
            _ => {
                wf.step("audit", |_| {
                    world.note("audit");
                    ready(Handled::Ok(()))
                })
                .added()
                .await?;
                step("charge card", 1).await?;
            }
        }
        step("ship", 0).await?;
        Ok("shipped".to_owned())
    }))
    .await;
    let mut runs = Vec::new();
    for key in ["removed", "renamed", "added"] {
        runs.push(it.start_for(key, "").await);
        sleep(3.secs()).await;
    }
    it.world.calls.lock().unwrap().clear();
    it.deploy(1);
    sleep(2.mins()).await;
    assert_eq!(outcome(&runs[0]).await, "shipped");
    for run in &runs[1..] {
        let error = it.show(run).await.run.error.unwrap();
        assert!(error.contains(r#"has not reached the recorded "charge""#), "{error}");
    }
    assert_eq!(it.calls(), ["removed ship", "audit"]);
}

#[tokio::test]
async fn old_code_leaves_a_patched_run_to_new_code_until_the_patch_is_deprecated() {
    let it = Fixture::new(script!(|world, _, wf| {
        let is_new = match world.version() {
            0 => false,
            1 => wf.patched("new bank").await?,
            2 => wf.deprecate_patch("new bank").await.is_ok(),
            _ => true,
        };
        listen(wf, "packed").await?;
        world.step(wf, if is_new { "charge card" } else { "charge" }).await?;
        Ok(is_new.to_string())
    }))
    .await;
    // Each run starts under the first version, pauses under the second, and finishes under the third.
    for (versions, error, result) in [
        ([1, 0, 1], "the patch \"new bank\", which this code has not reached", "true"),
        ([1, 3, 2], "`deprecate_patch`", "true"),
        ([0, 2, 1], "needs the old branch", "false"),
    ] {
        it.deploy(versions[0]);
        let run = it.start("").await;
        it.deploy(versions[1]);
        it.say("go").await;
        it.assert_paused(&run, error).await;
        it.deploy(versions[2]);
        assert_eq!(outcome(&run).await, result);
    }
    it.deploy(2);
    let run = it.start("").await;
    it.deploy(3);
    it.say("go").await;
    assert_eq!(outcome(&run).await, "true");
    assert_eq!(it.calls(), ["charge card", "charge card", "charge", "charge card"]);
}

/// The first call crashes after its effect, and the other version takes over.
#[tokio::test(start_paused = true)]
async fn a_crash_inside_either_branch_of_a_patch_keeps_that_branch() {
    for (first, expected) in [(0, "charge"), (1, "charge card")] {
        let it = Fixture::new(script!(|world, _, wf| {
            let is_new = world.version() == 1 && wf.patched("new bank").await?;
            let name = if is_new { "charge card" } else { "charge" };
            let call = |_| async {
                world.note(name);
                if world.calls.lock().unwrap().len() == 1 {
                    world.version.fetch_xor(1, Ordering::Relaxed);
                    panic!("the bank's client crashes");
                }
                Handled::Ok(String::new())
            };
            wf.step(name, call).await
        }))
        .await;
        it.deploy(first);
        let run = it.node.start_workflow(FLOWS, start("ann", "")).await;
        sleep(20.secs()).await;
        it.deploy(1);
        outcome(&run).await;
        assert_eq!(it.calls(), [expected, expected]);
    }
}

/// The node and its service die together, so no attempt is counted.
#[tokio::test(start_paused = true)]
async fn a_patch_answers_false_for_an_event_that_an_earlier_leader_may_have_delivered() {
    let script: Script = script!(|world, _, wf| {
        if world.version() == 0 {
            world.note("begun");
            sleep(1.hours()).await;
        }
        wf.uuid("order").await?;
        Ok(wf.patched("new bank").await?.to_string())
    });
    let Fixture { node, world } = Fixture::new(script).await;
    let id = node.start_workflow(FLOWS, start("ann", "")).await.id().to_owned();
    sleep(1.secs()).await;
    assert_eq!(*world.calls.lock().unwrap(), ["begun"]);
    let stopped = node.crash().await;
    world.version.store(1, Ordering::Relaxed);
    let flows = move || Flows { world: Arc::clone(&world), script };
    let node = TestNode::builder().service(flows).start_on(stopped).await;
    let run = node.publisher().workflow_run::<Start>(FLOWS, "ann", id);
    assert_eq!(outcome(&run).await, "false");
    assert_eq!(outcome(&node.start_workflow(FLOWS, start("bob", "")).await).await, "true");
}

#[tokio::test]
async fn a_result_that_waits_for_the_ack_survives_a_panic_and_a_failure() {
    let it = Fixture::new(script!(|world, input, wf| {
        world.step(wf, &input.key).await?;
        match (world.version(), input.key.as_str()) {
            (0, "panics") => panic!("a bug"),
            (0, _) => Err(Failure::retryable_in(1.mins(), "down")),
            _ => Ok(String::new()),
        }
    }))
    .await;
    let runs = [it.start_for("fails", "").await, it.start_for("panics", "").await];
    it.deploy(1);
    it.node.advance(2.mins()).await;
    for run in &runs {
        outcome(run).await;
    }
    assert_eq!(it.calls(), ["fails", "panics"]);
}
