//! A workflow awaits ordinary handlers and child workflows, and sees their failures as errors.

use tidings::prelude::*;

use super::{Add, FLOWS, Fixture, Start, ann, outcome, start};

/// Sleeps for as many hours as its text says, or fails.
async fn child(start: Start, wf: &mut Workflow) -> Handled<String> {
    let hours: u64 = start.text.parse().map_err(|_| Failure::fatal(start.text))?;
    wf.sleep("work", hours.hours()).await?;
    Ok(start.key)
}

#[tokio::test]
async fn replies_keep_the_order_of_their_requests() {
    let it = Fixture::crashing(script!(|_, input, wf| {
        if input.key != "ann" {
            return child(input, wf).await;
        }
        let sum = wf.ask("own handler", FLOWS, Add { key: ann() }).await?;
        let none = wf.ask_all("none", FLOWS, Vec::<Add>::new()).await?;
        let all = wf.ask_all("all", FLOWS, [start("slow", "900"), start("fast", "1")]).await?;
        Ok(format!("{sum} {none:?} {all:?}"))
    }))
    .await;
    let run = it.start("").await;
    it.node.advance(901.hours()).await;
    assert_eq!(outcome(&run).await, r#"100 [] ["slow", "fast"]"#);
}

#[tokio::test]
async fn failures_list_all_results_and_late_answers_wake_nobody() {
    let it = Fixture::new(script!(|_, input, wf| {
        if input.key != "ann" {
            return child(input, wf).await;
        }
        let requests = [start("good", "1"), start("bad", "sold out")];
        let expected = [Ok("good".to_owned()), Err(NoAnswer::Failed("sold out".into()))];
        assert_eq!(wf.ask_all_settled("settled", FLOWS, requests.clone()).await?, expected);
        let failure = wf.ask_all("all", FLOWS, requests).await.unwrap_err();
        assert_eq!(failure.ask_failed().unwrap().results::<Start>(), expected);
        assert!(!failure.step_failed().unwrap().is_outcome_unknown);

        let late = wf.ask("late", FLOWS, start("late", "2")).timeout(1.hours()).await.unwrap_err();
        assert_eq!(late.ask_failed().unwrap().outcome, NoAnswer::Timeout);
        assert!(late.step_failed().unwrap().is_outcome_unknown);
        wf.ask("next", FLOWS, start("next", "3")).await
    }))
    .await;
    let run = it.start("").await;
    it.node.advance(7.hours()).await;
    assert_eq!(outcome(&run).await, "next");
}

#[tokio::test]
async fn an_unhandled_failed_ask_pauses_until_the_run_is_cancelled() {
    let it = Fixture::new(script!(|_, input, wf| {
        if input.key != "ann" {
            return child(input, wf).await;
        }
        wf.ask("book", FLOWS, start("hotel", "sold out")).await
    }))
    .await;
    let run = it.start("").await;
    it.assert_paused(&run, "sold out").await;
    assert!(run.result(0.secs()).await.unwrap_err().to_string().contains("sold out"));
    run.cancel().await.unwrap();
    assert_eq!(outcome(&run).await, "cancelled");
}

#[tokio::test]
async fn reordered_requests_pause_instead_of_swapping_their_replies() {
    let it = Fixture::new(script!(|world, input, wf| {
        if input.key != "ann" {
            return child(input, wf).await;
        }
        let keys = if world.version() == 0 { ["a", "b"] } else { ["b", "a"] };
        let replies = wf.ask_all("all", FLOWS, keys.map(|key| start(key, "1"))).await?;
        wf.sleep("later", 1.hours()).await?;
        Ok(replies.concat())
    }))
    .await;
    let run = it.start("").await;
    for _ask in ["open", "recorded"] {
        it.deploy(1);
        it.node.advance(61.mins()).await;
        it.assert_paused(&run, "sort the requests").await;
        it.deploy(0);
        it.resume(&run).await;
        it.idle().await;
    }
    assert_eq!(outcome(&run).await, "ab");
}
