//! A restart begins a new run with a finished run's first records, and a restore repeats a run's IDs.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::FutureExt;
use tidings::api::{ProblemKind, RestartRunRequest, RestartedRunInfo, RunDetail};
use tidings::prelude::*;
use tidings::workflow::RunHandle;
use tidings_admin::NodeInternals;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::workflow::JOURNAL_MAP;

use super::{FLOWS, Fixture, Start, Told, ann, group, listen, outcome, start};

async fn restart(
    it: &Fixture,
    run: &RunHandle<String>,
    request: RestartRunRequest,
) -> Result<RestartedRunInfo, String> {
    let request = RestartRunRequest { key: ann(), id: Some(run.id().to_owned()), ..request };
    let restarted = it.node.admin().runs().restart(&group(), request, None).await;
    restarted.map_err(|error| error.to_string())
}

fn from(name: &str) -> RestartRunRequest {
    RestartRunRequest { from: Some(name.to_owned()), ..RestartRunRequest::default() }
}

fn new_run(it: &Fixture, restarted: Result<RestartedRunInfo, String>) -> RunHandle<String> {
    it.node.publisher().workflow_run::<Start>(FLOWS, ann(), restarted.unwrap().new_id.unwrap())
}

#[tokio::test]
async fn a_restart_replays_earlier_operations_and_runs_the_rest_again() {
    let it = Fixture::new(script!(|world, _, wf| {
        let large = wf.step("large", |_| ready(Handled::Ok("x".repeat(700_000)))).await?;
        for n in 0..60 {
            wf.once(n.to_string(), |_| Ok(())).await?;
        }
        let charged = world.step(wf, "charge").await?;
        wf.sleep("pause", 0.secs()).await?;
        let labelled = world.step(wf, "label").await?;
        let address = listen(wf, "address").await?;
        wf.emit("tell", Told(format!("{charged} {labelled}")));
        match world.version() {
            0 => Err(Failure::fatal("a bug")),
            _ => Ok(format!("{} {address}", large.len())),
        }
    }))
    .await;
    let old = it.start("").await;
    assert!(restart(&it, &old, from("label")).await.unwrap_err().contains("still waiting"));
    it.say("Baker Street").await;
    it.deploy(1);
    assert!(restart(&it, &old, from("lable")).await.unwrap_err().contains("no operation"));
    let dry =
        restart(&it, &old, RestartRunRequest { dry_run: true, ..from("label") }).await.unwrap();
    let repeated: Vec<_> = dry.repeated.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(
        (dry.kept, dry.new_id.is_some(), repeated),
        (63, false, vec!["label", "address", "tell"])
    );

    let new = new_run(&it, restart(&it, &old, from("label")).await);
    assert_eq!(outcome(&new).await, "700000 Baker Street");
    assert_eq!(outcome(&old).await, "failed: a bug");
    assert_eq!(it.calls(), ["charge", "label", "label"]);
    let told = it.told().await;
    let keys: BTreeSet<_> = told.iter().flat_map(|keys| keys.split(' ')).collect();
    assert_eq!(keys.len(), 3, "only the label has a new key: {told:?}");
    it.node.advance(8.days()).await;
    assert_eq!(it.n_entries(JOURNAL_MAP).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_restart_after_a_compensation_needs_force_and_keeps_the_key_of_an_unknown_outcome() {
    let it = Fixture::new(script!(|world, _, wf| {
        world.step(wf, "charge").await?;
        let ship = |key: String| async move {
            world.note(&key);
            tokio::time::sleep(if world.version() == 0 { 9.secs() } else { 0.secs() }).await;
            Handled::Ok(String::new())
        };
        let shipped = wf.step("ship", ship).timeout(1.secs()).attempts(1).await;
        if shipped.is_err() {
            world.step(wf, "refund").await?;
        }
        shipped
    }))
    .await;
    let old = it.start("").await;
    assert!(outcome(&old).await.starts_with("failed"));
    it.deploy(1);
    let refusal = restart(&it, &old, from("ship")).await.unwrap_err();
    assert!(refusal.contains(r#"it ran "refund" after "ship""#), "{refusal}");
    let forced = RestartRunRequest { force: true, ..from("ship") };
    assert_eq!(outcome(&new_run(&it, restart(&it, &old, forced).await)).await, "");
    let calls = it.calls();
    let key = calls[1].as_str();
    assert_eq!(calls, ["charge", key, "refund", key]);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_restart_repeats_no_effect() {
    let it = Fixture::new(script!(|world, _, wf| {
        wf.emit("tell", Told(String::new()));
        wf.step("label", |_| tokio::time::sleep(3.secs()).map(Handled::Ok)).await?;
        if world.version() == 0 {
            return Err(Failure::fatal("a bug"));
        }
        world.step(wf, "ship").await.map(|_| String::new())
    }))
    .await;
    let old = it.start("").await;
    assert_eq!(outcome(&old).await, "failed: a bug");
    let RunDetail { run, timeline, .. } = it.show(&old).await;
    assert_eq!(timeline.iter().map(|it| &it.name).collect::<Vec<_>>(), ["tell", "label"]);
    assert_eq!(run.started_ms, timeline[0].started_ms);
    assert!(it.problem(ProblemKind::FailedRuns).await.is_some());

    it.deploy(1);
    let runs = it.node.admin().runs();
    let latest = RestartRunRequest { key: ann(), ..from("label") };
    let new_id = runs.restart(&group(), latest.clone(), None).await.unwrap().new_id.unwrap();
    for _ in 0..2 {
        let forced = RestartRunRequest { force: true, ..from("label") };
        assert!(restart(&it, &old, forced).await.unwrap_err().contains(&new_id));
        it.node.advance(1.mins()).await;
    }
    let refusal = runs.restart(&group(), latest, None).await.unwrap_err().to_string();
    assert!(refusal.contains(&new_id) && refusal.contains("has completed"), "{refusal}");
    assert_eq!(it.calls(), ["ship"]);
    assert_eq!(it.show(&old).await.restarted_as, Some(new_id));
    assert!(it.problem(ProblemKind::FailedRuns).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_restart_from_an_outer_step_replays_its_inner_steps() {
    let it = Fixture::new(script!(|world, _, wf| {
        let wf = &*wf;
        let pack = |_| async {
            world.note("pack");
            world.step(wf, "pick").await
        };
        wf.step("pack", pack).await?;
        world.step(wf, "ship").await.map(|_| String::new())
    }))
    .await;
    let old = it.start("").await;
    assert_eq!(outcome(&new_run(&it, restart(&it, &old, from("pack")).await)).await, "");
    assert_eq!(it.calls(), ["pack", "pick", "ship", "pack", "ship"]);
}

#[tokio::test]
async fn a_queued_restart_that_is_cancelled_undoes_what_it_has_kept() {
    let it = Fixture::new(script!(|world, input, wf| {
        if input.text == "blocks" {
            return listen(wf, "go").await;
        }
        world.step(wf, "charge").await?;
        if world.version() == 0 {
            return Err(Failure::fatal("a bug"));
        }
        let shipped = world.step(wf, "ship").await;
        world.step(wf, "refund").await?;
        shipped
    }))
    .await;
    let old = it.start("").await;
    it.deploy(1);
    it.start("blocks").await;
    let new = new_run(
        &it,
        restart(&it, &old, RestartRunRequest { from_end: true, ..RestartRunRequest::default() })
            .await,
    );
    it.idle().await;
    new.cancel().await.unwrap();
    it.idle().await;
    it.say("").await;
    assert_eq!(outcome(&new).await, "cancelled");
    assert_eq!(it.calls(), ["charge", "refund"]);
}

/// As after a restore, the same start is handled twice, and a different event wakes it for its last turn.
#[tokio::test]
async fn children_and_emitted_events_get_ids_from_their_run_and_operation() {
    async fn ids(text: &str, decision_after_hours: u64) -> Vec<String> {
        let it = Fixture::new(script!(|world, input, wf| {
            if input.key != "ann" {
                return world.step(wf, "pay").await;
            }
            wf.sleep("pause", 1.hours()).await?;
            listen(wf, "decision").await?;
            wf.emit("first", Told(String::new()));
            wf.emit("second", Told(String::new()));
            Ok(wf.ask_all("pay", FLOWS, [start("bob", ""), start("bob", "")]).await?.join(" "))
        }))
        .await;
        let run = it.node.start_workflow(FLOWS, start("ann", text).with_id("order-1")).await;
        it.node.advance(decision_after_hours.hours()).await;
        it.say("yes").await;
        it.node.advance(2.hours()).await;
        let mut ids: Vec<_> = outcome(&run).await.split(' ').map(str::to_owned).collect();
        let results = TopicName::new("results").unwrap();
        let told = it.node.admin().events().read(&results, Offset::ZERO, 10).await.unwrap();
        ids.extend(told.iter().map(|(_, event)| event.id().to_owned()));
        ids
    }

    let first = ids("tea", 0).await;
    assert_eq!(ids("tea", 2).await, first);
    let with_reused_id = BTreeSet::from_iter([first, ids("coffee", 0).await].concat());
    assert_eq!(with_reused_id.len(), 8);
}
