//! Each operation takes effect once, across waits, crashes and deploys.

use std::collections::BTreeSet;
use std::future::ready;

use tidings::prelude::*;
use tidings_types::workflow::JOURNAL_MAP;

use super::{Add, FLOWS, Fixture, Flows, Ping, Told, ann, increment, listen, outcome, start};

#[tokio::test]
async fn a_wait_commits_and_frees_the_key_despite_crashes() {
    let it = Fixture::crashing(script!(|world, _, wf| {
        world.step(wf, "welcome").await?;
        let before = increment(wf, "before").await?;
        wf.emit("tell", Told("begun".into()));
        wf.sleep("trial", 400.days()).await?;
        world.step(wf, "charge").await?;
        Ok(format!("{before} {}", increment(wf, "after").await?))
    }))
    .await;
    let run = it.start("").await;
    it.node.advance(399.days()).await;
    assert!(it.node.ask(FLOWS, Ping { key: ann() }).await);
    assert_eq!(it.node.ask(FLOWS, Add { key: ann() }).await, 101);
    assert_eq!(run.status().await.unwrap(), RunStatus::Waiting);
    it.node.advance(25.hours()).await;
    assert_eq!(outcome(&run).await, "1 102");
    assert_eq!(it.calls(), ["welcome", "charge"]);
    assert_eq!(it.told().await, ["begun"]);
    assert_eq!(it.node.attempts(), 2 + 2 * 3, "each activation crashes at its step and its ack");
    let timeline: Vec<_> = it.show(&run).await.timeline.into_iter().map(|it| it.name).collect();
    assert_eq!(timeline, ["welcome", "before", "tell", "trial", "charge", "after"]);
}

#[tokio::test]
async fn recorded_values_never_change() {
    let it = Fixture::crashing(script!(|world, _, wf| {
        let now = wf.now("now").await?;
        let random = wf.random("random").await?;
        let uuid = wf.uuid("uuid").await?;
        world.note(&format!("{now:?} {random} {uuid}"));
        wf.sleep_until("tomorrow", now + 1.days()).await?;
        let hours = wf.now("later").await?.duration_since(now)?.as_secs() / 3_600;
        Ok(format!("{hours} {} {}", (0.0..1.0).contains(&random), uuid != wf.uuid("other").await?))
    }))
    .await;
    let run = it.start("").await;
    it.node.advance(30.hours()).await;
    assert_eq!(outcome(&run).await, "24 true true");
    assert_eq!(BTreeSet::from_iter(it.calls()).len(), 1);
}

#[tokio::test]
async fn once_reads_maps_and_deleting_the_state_keeps_the_run() {
    const SEEN: Map<String, u64> = Map::new("seen");
    let it = Fixture::new(script!(|_, start, wf| {
        increment(wf, "first").await?;
        let insert = wf.once("insert", |cx| {
            cx.map(SEEN).insert(&start.text, &7);
            Ok(())
        });
        insert.await?;
        wf.sleep("commit", 0.secs()).await?;
        let seen = wf.once_async("take", async |cx| {
            let seen = cx.map(SEEN).get(&start.text).await?;
            cx.delete_state();
            Ok(seen)
        });
        let seen = seen.await?;
        increment(wf, "second").await?;
        wf.sleep("again", 0.secs()).await?;
        Ok(format!("{seen:?}"))
    }))
    .await;
    assert_eq!(outcome(&it.start("tea").await).await, "Some(7)");
    assert_eq!(it.node.state::<Flows>("ann").await, Some(1));
    assert_eq!(it.n_entries("seen").await, 0);
}

#[tokio::test]
async fn nothing_takes_effect_once_a_wait_has_suspended() {
    struct Guard<'a>(&'a mut Workflow);
    impl Drop for Guard<'_> {
        fn drop(&mut self) {
            self.0.emit("dropped", Told("dropped".into()));
        }
    }
    let it = Fixture::new(script!(|_, _, wf| {
        let guard = Guard(wf);
        guard.0.sleep("pause", 1.hours()).await?;
        Ok("done".into())
    }))
    .await;
    let run = it.start("").await;
    assert!(it.told().await.is_empty());
    it.node.advance(1.hours()).await;
    assert_eq!(outcome(&run).await, "done");
    assert_eq!(it.told().await, ["dropped"]);
}

#[tokio::test]
async fn a_deploy_may_reorder_steps_and_patch_waits_but_keeps_deadlines() {
    let it = Fixture::new(script!(|world, _, wf| {
        let is_new = world.version() == 1;
        for name in if is_new { ["b", "new", "a"] } else { ["a", "b", "old"] } {
            let step = wf.step(name, |_| {
                world.note(name);
                ready(Handled::Ok(()))
            });
            if name == "new" { step.added() } else { step }.await?;
        }
        if is_new && wf.patched("before").await? {
            return listen(wf, "added").await;
        }
        let timeout = if is_new { 9.days() } else { 1.hours() };
        wf.receive::<super::Say>("wait").filter(|_| false).timeout(timeout).await?;
        Ok(wf.patched("after").await?.to_string())
    }))
    .await;
    let old = it.start("").await;
    it.deploy(1);
    it.say("wakes the run").await;
    it.node.advance(1.hours()).await;
    assert_eq!(outcome(&old).await, "true");
    assert_eq!(it.calls(), ["a", "b", "old", "new"]);
    let new = it.start("").await;
    it.say("patched").await;
    assert_eq!(outcome(&new).await, "patched");
}

/// The first version fails after its step, the second one skips that step, and the third one has it again.
#[tokio::test]
async fn an_unreached_step_survives_for_a_rollback() {
    let it = Fixture::new(script!(|world, _, wf| {
        if world.version() != 1 {
            world.step(wf, "charge").await?;
        }
        if world.version() == 0 {
            return Err(Failure::retryable_in(1.mins(), "down"));
        }
        listen(wf, "wait").await
    }))
    .await;
    let run = it.start("").await;
    it.deploy(1);
    it.node.advance(2.mins()).await;
    it.deploy(2);
    it.say("go").await;
    assert_eq!(outcome(&run).await, "go");
    assert_eq!(it.calls(), ["charge"]);
}

#[tokio::test]
async fn values_that_exceed_one_ack_are_stored_and_expire() {
    let it = Fixture::new(script!(|_, start, wf| {
        let mut n_bytes = start.text.len();
        for (name, n) in [("a", 9_000), ("é", 450_000), ("b", 20_000)] {
            let text = wf.step(name, |_| ready(Handled::Ok(name.repeat(n)))).await?;
            assert!(text == name.repeat(n));
            n_bytes += text.len();
        }
        wf.emit("tell", Told("once".into()));
        wf.sleep("pause", 0.secs()).await?;
        Ok(n_bytes.to_string())
    }))
    .await;
    assert_eq!(outcome(&it.start(&"x".repeat(71_000)).await).await, "1000000");
    assert_eq!(it.node.step_calls("é"), 1);
    assert_eq!(it.told().await, ["once"]);
    assert_eq!(it.n_entries(JOURNAL_MAP).await, 13, "twelve chunks and a page");
    it.node.advance(25.hours()).await;
    assert_eq!(it.n_entries(JOURNAL_MAP).await, 0);
}

#[tokio::test]
async fn continue_as_new_keeps_callers_and_signals_and_frees_the_journal() {
    let it = Fixture::crashing(script!(|world, input, wf| {
        let text = input.text + &world.step(wf, "poll").await? + " ";
        if text.split_whitespace().count() == 3 {
            return Ok(text + &listen(wf, "last").await?);
        }
        wf.once("page", |_| Ok("x".repeat(5_000))).await?;
        wf.sleep("pause", 0.secs()).await?;
        wf.continue_as_new(start("ann", &text)).await
    }))
    .await;
    it.say("kept").await;
    let reply = it.node.ask(FLOWS, start("ann", "")).await;
    let words: BTreeSet<_> = reply.split(' ').collect();
    assert!(
        words.len() == 4 && words.contains("kept"),
        "each generation has its own keys: {reply}"
    );
    it.idle().await;
    assert_eq!(it.n_entries(JOURNAL_MAP).await, 0);
}
