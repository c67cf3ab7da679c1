//! Outages are retried, handled failures end a run, and mistakes pause it with nothing committed.

use std::future::ready;

use tidings::prelude::*;

use super::{
    Add, FLOWS, Fixture, Flows, Say, Told, World, assert_failed, increment, listen, outcome, start,
};

#[tokio::test]
async fn an_outage_never_lets_a_timeout_overtake_a_signal() {
    let it = Fixture::new(script!(|world, _, wf| {
        if wf.receive::<Say>("approval").timeout(1.mins()).await?.is_none() {
            return world.step(wf, "deny").await;
        }
        world.step(wf, "pay").await?;
        world.step(wf, "confirm").await?;
        listen(wf, "feedback").await
    }))
    .await;
    it.node.fail_step("confirm").during(10.mins());
    let run = it.start("").await;
    it.say("yes").await;
    it.node.advance(15.mins()).await;
    assert_eq!(it.calls(), ["pay", "confirm"]);
    assert_eq!(run.status().await.unwrap(), RunStatus::Waiting);
}

#[tokio::test]
async fn only_an_unhandled_step_failure_pauses() {
    let it = Fixture::new(script!(|world, input, wf| {
        let shipped = world.step(wf, "ship").await;
        match input.text.as_str() {
            "emit" => wf.emit("undo", Told("undone".into())),
            "sleep" => wf.sleep("undo", 1.secs()).await?,
            "fatal" => return Err(Failure::fatal("no ship")),
            "skip" => wf.step("undo", |_| ready(Handled::Err(Failure::skip("no ship")))).await?,
            _ => drop(wf.now("a value compensates nothing").await?),
        }
        shipped
    }))
    .await;
    it.node.fail_step("ship").fatal().times(5);
    for text in ["emit", "sleep", "fatal", "skip"] {
        assert_failed(it.try_ask(start("ann", text)).await, "ship");
    }
    assert_eq!(it.told().await, ["undone"]);
    let run = it.start("unhandled").await;
    it.assert_paused(&run, "the step \"ship\" failed").await;
    it.resume(&run).await;
    run.result(1.mins()).await.unwrap();
    assert!(it.node.dead_letters().await.is_empty());
}

async fn number(_: String) -> Handled<u64> {
    Ok(7)
}

/// The second version of the workflow below. It ignores every error, which must not hide its mistake.
async fn make_mistake(mistake: &str, world: &World, wf: &mut Workflow) -> Handled<String> {
    match mistake {
        "early emit" => wf.emit("early", Told("early".into())),
        "renamed wait" => drop(wf.sleep("other", 1.secs()).await),
        "removed wait" => return Ok(String::new()),
        "early restart" => return wf.continue_as_new(start(mistake, "")).await,
        "step kind" => drop(wf.step("wait", number).await),
        "wait kind" => drop(wf.sleep("outer", 1.secs()).await),
        "step type" => drop(world.step(wf, "outer").await),
        "step input" => drop(wf.step("outer", number).input(&2).await),
        "once type" => drop(wf.once("flag", |_| Ok(7)).await),
        _ => wf.sleep("wait", 1.hours()).await?,
    }
    increment(wf, "uncommitted").await?;
    wf.emit("unsent", Told("unsent".into()));
    match mistake {
        "timer" => drop(tokio::time::timeout(1.secs(), wf.receive::<Say>("x")).await),
        "two waits" => drop(tokio::join!(wf.sleep("x", 1.secs()), wf.sleep("y", 1.secs()))),
        "step and wait" => {
            drop(wf.select("x", (wf.step("y", number), wf.sleep("z", 1.secs()))).await)
        }
        "repeated" => wf.emit("wait", Told(String::new())),
        "repeated inner" => drop(wf.step("again", |_| wf.step("inner", number)).await),
        "undeclared" => drop(wf.receive::<Add>("add").await),
        "deadlock" => drop(wf.ask("self", FLOWS, start(mistake, "")).await),
        "other key" => return wf.continue_as_new(start("bob", "")).await,
        "large result" => return Ok("x".repeat(70_000)),
        "fatal once" => drop(wf.once("x", |_| Handled::<()>::Err(Failure::fatal("no"))).await),
        "step in once" => drop(wf.once_async("x", async |cx| cx.step("y", number).await).await),
        "reserved timer" => {
            let cancelling = wf.once("x", |cx| {
                cx.cancel_timer("tidings.wake");
                Ok(String::new())
            });
            return cancelling.await;
        }
        "endless" => {
            for n in 0..10_000 {
                wf.once(n.to_string(), |_| Ok(())).await?;
            }
            wf.sleep("more", 1.secs()).await?;
        }
        _ => {}
    }
    world.step(wf, "never").await
}

#[tokio::test]
async fn a_mistake_pauses_its_run_until_it_is_fixed() {
    let it = Fixture::new(script!(|world, input, wf| {
        if world.version() == 1 {
            return make_mistake(&input.key, world, wf).await;
        }
        wf.step("outer", |_| wf.step("inner", number)).input(&1).await?;
        wf.once("flag", |_| Ok(true)).await?;
        wf.sleep("wait", 1.hours()).await?;
        Ok("fixed".into())
    }))
    .await;
    let mut runs = Vec::new();
    for (mistake, error) in [
        ("early emit", "the new \"early\" would run"),
        ("timer", "the wait's own `timeout`"),
        ("two waits", "`wf.join`"),
        ("step and wait", "races a step against a wait"),
        ("renamed wait", "the new wait \"other\""),
        ("removed wait", "`patched`"),
        ("early restart", "reached `continue_as_new`"),
        ("step kind", "recorded as a sleep"),
        ("wait kind", "recorded as a step"),
        ("step type", "does not match"),
        ("step input", "different input"),
        ("once type", "does not match"),
        ("repeated", "used twice"),
        ("repeated inner", "used twice"),
        ("undeclared", "add it with `receives`"),
        ("deadlock", "deadlock"),
        ("other key", "own key"),
        ("large result", "70002 bytes"),
        ("fatal once", "cannot end the run"),
        ("step in once", "inside a `once`"),
        ("reserved timer", "reserved"),
        ("endless", "continue as new"),
    ] {
        runs.push((it.start_for(mistake, "").await, error));
    }
    it.deploy(1);
    it.node.advance(61.mins()).await;
    for (run, error) in &runs {
        it.assert_paused(run, error).await;
    }
    it.deploy(0);
    for (run, _) in &runs {
        it.resume(run).await;
        assert_eq!(outcome(run).await, "fixed");
        assert_eq!(it.node.state::<Flows>(run.key()).await, None);
    }
    assert!(it.calls().is_empty() && it.told().await.is_empty());
}
