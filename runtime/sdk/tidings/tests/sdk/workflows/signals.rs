//! A signal reaches the run that it was meant for, or nobody.

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings_admin::{DeadLetterSelection, NodeInternals};

use super::{
    Chat, FLOWS, Fixture, Nap, Say, Script, Stop, ann, assert_failed, group, listen, outcome, say,
};

const LISTENER: Script = script!(|_, _, wf| listen(wf, "wait").await);

#[tokio::test]
async fn a_receive_takes_the_oldest_match_and_other_types_do_not_wake_it() {
    let it = Fixture::new(script!(|_, _, wf| {
        let mut texts =
            vec![wf.receive::<Say>("picky").filter(|it| it.text == "last").await?.event.text];
        while let Either::Left(said) =
            wf.receive::<Either<Say, Stop>>(texts.len().to_string()).await?
        {
            texts.push(said.event.text);
        }
        Ok(texts.join(" "))
    }))
    .await;
    it.say("early").await;
    let run = it.start("").await;
    it.node.advance(2.hours()).await;
    it.say("middle").await;
    it.node.publish(Stop { key: ann() }).await;
    it.say("last").await;
    assert_eq!(outcome(&run).await, "last early middle");
    assert_eq!(it.node.attempts(), 3);
}

#[tokio::test]
async fn a_finished_runs_signals_never_reach_a_receive_without_a_filter() {
    let it = Fixture::new(LISTENER).await;
    let first = it.start("").await;
    let second = it.start("").await;
    let third = it.start("").await;
    third.signal(say("addressed")).await.unwrap();
    it.node.publisher().publish_all(&[say("click"), say("double click")]).await.unwrap();
    assert_eq!(outcome(&first).await, "click");
    first.signal(say("late")).await.unwrap();
    assert!(matches!(
        first.signal(Stop { key: "bob".into() }).await,
        Err(RunError::WrongKey { .. })
    ));
    it.node.advance(25.hours()).await;
    assert_eq!([outcome(&second).await, outcome(&third).await], ["timeout", "addressed"]);
    it.node.advance(60.days()).await;
    assert_failed(it.try_ask(say("much later")).await, "too late");
    assert!(it.node.dead_letters().await.is_empty());

    it.node.publish(Nap { key: ann() }).await;
    it.say("for another workflow").await;
    assert!(it.dead_letter().await.contains("does not receive flow.say.v1"));
}

#[tokio::test]
async fn an_early_signal_without_a_run_becomes_a_redrivable_dead_letter() {
    let it = Fixture::new(LISTENER).await;
    it.say("early").await;
    it.node.advance(59.mins()).await;
    assert!(it.node.dead_letters().await.is_empty());
    it.node.advance(2.mins()).await;
    assert!(it.dead_letter().await.contains("no run started"));
    let run = it.start("").await;
    assert_eq!(run.status().await.unwrap(), RunStatus::Waiting);
    it.node.admin().dead_letters().redrive(&group(), DeadLetterSelection::All).await.unwrap();
    assert_eq!(outcome(&run).await, "early");
}

#[tokio::test]
async fn every_caller_of_a_signal_gets_an_answer() {
    let it = Fixture::new(script!(|_, _, wf| {
        let now = wf.receive::<Say>("now").await?;
        wf.reply(&now, "at once".into());
        let later = wf.receive::<Say>("later").filter(|it| it.text == "later").await?;
        wf.receive::<Say>("ignored").filter(|it| it.text == "ignored").await?;
        wf.sleep("think", 1.secs()).await?;
        wf.reply(&later, "after a wait".into());
        Ok(String::new())
    }))
    .await;
    it.start("").await;
    assert_eq!(it.node.ask(FLOWS, say("now")).await, "at once");
    let ask = |text| it.try_ask(say(text));
    let (unread, later, ignored) = tokio::join!(ask("unread"), ask("later"), ask("ignored"));
    assert_eq!(later.unwrap(), "after a wait");
    assert_failed(unread, "without receiving");
    assert_failed(ignored, "without replying");
}

#[tokio::test]
async fn a_long_buffer_drains_in_several_commits_without_timing_out() {
    let it = Fixture::new(script!(|_, _, wf| {
        wf.receive::<Stop>("gate").await?;
        let mut texts = Vec::new();
        for n in 0..70 {
            texts.push(listen(wf, &n.to_string()).await?);
        }
        Ok(texts.join(" "))
    }))
    .await;
    let run = it.start("").await;
    let texts: Vec<_> = (0..70).map(|n| n.to_string()).collect();
    let signals: Vec<_> = texts.iter().map(|text| say(text)).collect();
    it.say(&"x".repeat(250_000)).await;
    assert!(it.dead_letter().await.contains(run.id()));
    it.node.publisher().publish_all(&signals).await.unwrap();
    it.node.publish(Stop { key: ann() }).await;
    assert_eq!(outcome(&run).await, texts.join(" "));
    assert_eq!(it.node.attempts(), 1 + 3);
}

/// The service fails from the first bid until after the auction's end, so all bids wait in its backlog.
#[tokio::test]
async fn a_deadline_over_a_loop_takes_only_timely_signals_after_an_outage() {
    let it = Fixture::new(script!(|world, _, wf| {
        if world.version() == 1 {
            return Err(Failure::retryable_in(2.hours(), "down"));
        }
        let end = wf.now("start").await? + 1.hours();
        let mut bids = Vec::new();
        while let Some(bid) = wf.receive::<Say>(bids.len().to_string()).until(end).await? {
            bids.push(bid.event.text);
        }
        Ok(bids.join(" "))
    }))
    .await;
    let run = it.start("").await;
    it.deploy(1);
    it.say("5").await;
    it.say("6").await;
    it.node.advance(70.mins()).await;
    it.say("99").await;
    it.deploy(0);
    it.node.advance(1.hours()).await;
    assert_eq!(outcome(&run).await, "5 6");
}

#[tokio::test]
async fn a_leftover_passes_to_the_queued_run_that_wants_it_and_the_others_are_counted() {
    let it = Fixture::new(script!(|_, order, wf| {
        let paid = wf.receive::<Say>("paid").filter(|it| it.text == order.text).timeout(1.hours());
        Ok(if paid.await?.is_some() { "shipped" } else { "cancelled" }.to_owned())
    }))
    .await;
    let orders = [it.start("1").await, it.start("2").await, it.start("3").await];
    for payment in ["3", "4", "1"] {
        it.say(payment).await;
    }
    it.node.advance(1.secs()).await;
    let later = it.start("4").await;
    it.say("2").await;
    for order in &orders {
        assert_eq!(outcome(order).await, "shipped");
    }
    assert_eq!(it.show(&orders[2]).await.unreceived_signals, 1);
    it.node.advance(61.mins()).await;
    assert_eq!(outcome(&later).await, "cancelled");
    it.node.publisher().publish_all(&[say("too"), say("late")]).await.unwrap();
    it.idle().await;
    let problem = it.problem(ProblemKind::UnreceivedSignals).await.unwrap();
    assert_eq!(problem.title, "flows: 3 signals reached no run recently");
    assert_eq!(problem.command, "tidings event show flows@9");
    it.node.advance(25.hours()).await;
    assert!(it.problem(ProblemKind::UnreceivedSignals).await.is_none());
}

#[tokio::test]
async fn a_run_takes_a_redelivered_signal_once() {
    let it = Fixture::new(script!(|_, input, wf| {
        wf.sleep("busy", 1.hours()).await?;
        let text = input.text + &listen(wf, "instalment").await?;
        if text.len() == 2 {
            return Ok(text);
        }
        wf.sleep("check", 1.hours()).await?;
        wf.continue_as_new(super::start("ann", &text)).await
    }))
    .await;
    let run = it.start("").await;
    for _while_buffered_received_and_continued in 0..12 {
        it.node.publish(say("1").with_id("payment-1")).await;
        it.node.advance(20.mins()).await;
    }
    it.node.publish(say("2").with_id("payment-2")).await;
    assert_eq!(outcome(&run).await, "12");
}

#[tokio::test]
async fn a_message_signals_the_open_chat_or_starts_the_next() {
    let it = Fixture::new(LISTENER).await;
    // The chat stops listening before c, and ends after d.
    for (id, pause) in [("a", 30), ("b", 70), ("c", 10), ("d", 600), ("e", 0)] {
        it.node.publish(Chat { key: ann(), text: id.to_owned() }.with_id(id)).await;
        it.node.advance(pause.secs()).await;
    }
    assert_eq!(it.told().await, ["a: a", "a: b", "c: c", "c: d", "e: e"]);
    assert!(it.problem(ProblemKind::UnreceivedSignals).await.is_none());
}
