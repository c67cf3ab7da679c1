//! `select` and `join`, races of steps, and the children of a run that ends.

use tidings::api::OperationState;
use tidings::prelude::*;
use tokio::time::sleep;

use super::{FLOWS, Fixture, Say, Start, Stop, World, ann, listen, outcome, start};

/// Works for as many hours as its text says, and takes an hour to undo that if it is cancelled.
async fn child(world: &World, start: Start, wf: &Workflow) -> Handled<String> {
    if let Err(cancelled) = wf.sleep("work", start.text.parse::<u64>()?.hours()).await {
        wf.sleep("undo", 1.hours()).await?;
        world.step(wf, &format!("undo {}", start.key)).await?;
        return Err(cancelled);
    }
    world.step(wf, &format!("ship {}", start.key)).await?;
    Ok(start.key)
}

#[tokio::test]
async fn a_replay_keeps_the_winner_and_losers_can_be_awaited_again() {
    let it = Fixture::crashing(script!(|world, input, wf| {
        if input.key != "ann" {
            return child(world, input, wf).await;
        }
        let quote = wf.ask("quote", FLOWS, start("post", "2"));
        let deadline = wf.sleep("deadline", 5.hours());
        let said = wf.receive::<Say>("said");
        let first =
            wf.select("first", (&quote, &deadline, &said, wf.receive::<Stop>("stop"))).await?;
        assert!(matches!(first, Winner::Fourth(_)));
        let began = wf.now("began").await?;
        let text = listen(wf, "other").await?;
        let quote = quote.await?;
        deadline.await?;
        let hours = wf.now("ended").await?.duration_since(began)?.as_secs_f64() / 3_600.0;
        Ok(format!("{text} {quote} {} {hours:.0}", said.await?.text))
    }))
    .await;
    let run = it.start("").await;
    assert_eq!(it.show(&run).await.run.other_waits.len(), 3);
    it.node.advance(1.hours()).await;
    it.node.publish(Stop { key: ann() }).await;
    it.node.advance(2.hours()).await;
    let timeline = it.show(&run).await.timeline;
    let quote = timeline.iter().find(|it| it.name == "quote").unwrap();
    assert_eq!(quote.state, OperationState::Succeeded, "it is recorded without waking the run");
    it.say("one").await;
    it.say("two").await;
    it.node.advance(3.hours()).await;
    assert_eq!(outcome(&run).await, "one post two 4");
}

#[tokio::test]
async fn one_deadline_ends_a_loop_although_signals_are_always_ready() {
    let it = Fixture::new(script!(|_, _, wf| {
        let deadline = wf.sleep("deadline", 150.mins());
        let mut bids = String::new();
        for n in 0.. {
            let bid = wf.receive::<Say>(format!("bid {n}"));
            let Winner::Second(bid) = wf.select(format!("next {n}"), (&deadline, bid)).await?
            else {
                break;
            };
            bids += &bid.text;
            wf.sleep(format!("check {n}"), 1.hours()).await?;
        }
        Ok(bids)
    }))
    .await;
    for bid in ["1", "2", "3", "4", "5"] {
        it.say(bid).await;
    }
    let run = it.start("").await;
    it.node.advance(6.hours()).await;
    assert_eq!(outcome(&run).await, "123");
}

#[tokio::test]
async fn a_loop_may_leave_any_number_of_losing_sleeps() {
    let it = Fixture::new(script!(|_, _, wf| {
        for n in 0..100 {
            let branches =
                (wf.receive::<Say>(format!("said {n}")), wf.sleep(format!("idle {n}"), 1.days()));
            wf.select(format!("next {n}"), branches).await?;
        }
        Ok("done".to_owned())
    }))
    .await;
    let run = it.start("").await;
    it.node.publisher().publish_all(&[(); 100].map(|()| super::say(""))).await.unwrap();
    assert_eq!(outcome(&run).await, "done");
}

#[tokio::test]
async fn join_runs_steps_first_and_raises_the_first_listed_failure_at_the_end() {
    let it = Fixture::crashing(script!(|world, input, wf| {
        if input.key != "ann" {
            return child(world, input, wf).await;
        }
        let mail = wf.step("mail", |_| async {
            world.note("mail");
            Handled::Ok(())
        });
        let (post, (), said) = wf
            .join((wf.ask("post", FLOWS, start("post", "1")), mail, wf.receive::<Say>("said")))
            .await?;
        let late =
            |key: &str, hours: u64| wf.ask(key, FLOWS, start(key, "9")).timeout(hours.hours());
        let failure = wf.join(vec![late("a", 2), late("b", 1)]).await.unwrap_err();
        Ok(format!("{post} {} {}", said.text, failure.step_failed().unwrap().name))
    }))
    .await;
    let run = it.start("").await;
    it.say("hello").await;
    it.node.advance(4.hours()).await;
    assert_eq!(outcome(&run).await, "post hello a");
    it.node.advance(9.hours()).await;
    assert_eq!(it.calls().len(), 4, "a run that returns leaves its children running");
}

#[tokio::test]
async fn cancel_waits_for_the_childs_compensation() {
    for is_signal_early in [false, true] {
        let it = Fixture::crashing(script!(|world, input, wf| {
            if input.key != "ann" {
                return child(world, input, wf).await;
            }
            let parcel = wf.ask("parcel", FLOWS, start("parcel", "8"));
            wf.select("outcome", (&parcel, wf.receive::<Say>("withdrawn"))).await?;
            parcel.cancel().await;
            world.step(wf, "refund").await?;
            Ok(parcel.await.unwrap_err().ask_failed().unwrap().outcome.to_string())
        }))
        .await;
        if is_signal_early {
            it.say("").await;
        }
        let run = it.start("").await;
        if !is_signal_early {
            it.say("").await;
        }
        it.node.advance(10.hours()).await;
        assert_eq!(outcome(&run).await, NoAnswer::Cancelled.to_string());
        assert!(
            it.calls() == ["undo parcel", "refund"]
                || (is_signal_early && it.calls() == ["refund"])
        );
    }
}

#[tokio::test]
async fn an_ask_that_is_cancelled_before_it_begins_is_never_sent() {
    let it = Fixture::new(script!(|world, input, wf| {
        if input.key != "ann" {
            return world.step(wf, "ship").await;
        }
        let parcel = wf.ask("parcel", FLOWS, start("parcel", ""));
        parcel.cancel().await;
        Ok(parcel.await.unwrap_err().ask_failed().unwrap().outcome.to_string())
    }))
    .await;
    assert_eq!(outcome(&it.start("").await).await, NoAnswer::Cancelled.to_string());
    assert!(it.calls().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_replayed_timers_of_abandoned_steps_do_not_use_up_the_timeout() {
    let it = Fixture::new(script!(|_, _, wf| {
        for n in 0..5 {
            let poll = wf.step(format!("poll {n}"), |_| std::future::pending::<Handled>());
            assert!(tokio::time::timeout(10.secs(), poll).await.is_err());
            wf.sleep(format!("pause {n}"), 1.secs()).await?;
        }
        Ok("done".to_owned())
    }))
    .await;
    let run = it.node.start_workflow(FLOWS, start("ann", "")).await;
    assert_eq!(run.result(1.hours()).await.unwrap(), "done");
}

/// A step that notes its name, and takes some seconds.
async fn slow(world: &World, wf: &Workflow, name: &str, seconds: u64) -> Handled {
    let call = |_| async {
        world.note(name);
        sleep(seconds.secs()).await;
        Handled::Ok(())
    };
    wf.step(name, call).await
}

#[tokio::test(start_paused = true)]
async fn a_timer_beside_a_running_step_keeps_its_order() {
    let it = Fixture::new(script!(|world, _, wf| {
        let order = std::sync::Mutex::new(String::new());
        let limited = async {
            _ = tokio::time::timeout(1.secs(), slow(world, wf, "hanging", 600)).await;
            order.lock().unwrap().push_str(" hanging");
        };
        let patient = async {
            _ = slow(world, wf, "patient", 2).await;
            order.lock().unwrap().push_str(" patient");
        };
        tokio::join!(limited, patient);
        let order = order.into_inner()?;
        world.step(wf, &format!("ship{order}")).await?;
        wf.sleep("nap", 1.secs()).await.map(|()| order)
    }))
    .await;
    assert_eq!(outcome(&it.start("").await).await, " patient hanging");
    assert_eq!(it.calls()[2..], ["hanging", "ship patient hanging"]);
}

#[tokio::test(start_paused = true)]
async fn the_steps_inside_an_abandoned_one_never_pause_a_retry() {
    let it = Fixture::new(script!(|world, _, wf| {
        let wf = &*wf;
        let outer = |_| async {
            world.step(wf, "inner").await?;
            std::future::pending::<Handled>().await
        };
        _ = tokio::time::timeout(1.secs(), wf.step("outer", outer)).await;
        wf.now("now").await?;
        if world.version() == 0 {
            world.version.store(1, std::sync::atomic::Ordering::Relaxed);
            return Err(Failure::retryable("down"));
        }
        world.step(wf, "late").await.map(|_| String::new())
    }))
    .await;
    assert_eq!(outcome(&it.start("").await).await, "");
    assert_eq!(it.calls(), ["inner", "late"]);
}

#[tokio::test(start_paused = true)]
async fn a_step_that_a_failure_has_held_back_never_pauses_a_retry() {
    let it = Fixture::new(script!(|world, _, wf| {
        let wf = &*wf;
        let outer = |_| async {
            sleep(2.secs()).await;
            world.step(wf, "inner").await
        };
        let branch = async {
            slow(world, wf, "first", 1).await?;
            world.step(wf, "second").await
        };
        let flaky = |_| async {
            match world.version.swap(1, std::sync::atomic::Ordering::Relaxed) {
                0 => Err(Failure::retryable("down")),
                _ => Ok(()),
            }
        };
        let outer = wf.step("outer", outer);
        let flaky = wf.step("flaky", flaky);
        tokio::try_join!(outer.into_future(), branch, flaky.into_future())?;
        Ok(String::new())
    }))
    .await;
    assert_eq!(outcome(&it.start("").await).await, "");
    assert_eq!(it.calls(), ["first", "inner", "second"]);
}

#[tokio::test]
async fn a_run_that_fails_or_is_terminated_cancels_its_children() {
    let it = Fixture::new(script!(|world, input, wf| {
        match input.key.as_str() {
            "timed out" => drop(wf.ask("parcel", FLOWS, start("a", "8")).timeout(1.hours()).await),
            "lost" => {
                let parcels =
                    wf.ask_all("parcels", FLOWS, (0..300).map(|n| start(&format!("b{n}"), "8")));
                wf.select("outcome", (parcels, wf.sleep("deadline", 1.hours()))).await?;
            }
            "terminated" => drop(wf.ask("parcel", FLOWS, start("c", "8")).await),
            _ => return child(world, input, wf).await,
        }
        Err(Failure::fatal("refunded"))
    }))
    .await;
    it.start_for("timed out", "").await;
    it.start_for("lost", "").await;
    it.start_for("terminated", "").await.force_cancel().await.unwrap();
    it.node.advance(10.hours()).await;
    let calls = it.calls();
    assert!(calls.len() == 302 && calls.iter().all(|call| call.starts_with("undo")), "{calls:?}");
}

#[tokio::test]
async fn a_cancelled_select_or_join_waits_for_all_its_children_first() {
    for text in ["select", "join"] {
        let it = Fixture::new(script!(|world, input, wf| {
            if input.key != "ann" {
                return child(world, input, wf).await;
            }
            let [a, b] = ["a", "b"].map(|key| wf.ask(key, FLOWS, start(key, "8")));
            let branches = (wf.sleep("deadline", 1.days()), a, b);
            let ended = match input.text.as_str() {
                "select" => wf.select("outcome", branches).await.map(drop),
                _ => wf.join(branches).await.map(drop),
            };
            world.step(wf, "refund").await?;
            wf.sleep("afterwards", 1.mins()).await?;
            Err(ended.unwrap_err())
        }))
        .await;
        let run = it.start(text).await;
        run.cancel().await.unwrap();
        it.node.advance(2.hours()).await;
        assert_eq!(outcome(&run).await, "cancelled");
        assert_eq!(it.calls()[2..], ["refund"]);
    }
}

#[tokio::test]
async fn a_deploy_may_add_a_branch_but_not_remove_the_winner() {
    let it = Fixture::new(script!(|world, _, wf| {
        let late = wf.sleep("late", 5.hours());
        let said = wf.receive::<Say>("said").filter(|_| false);
        if world.version() == 1 {
            wf.select("first", (late, said, wf.sleep("added", 1.hours()))).await?;
        } else {
            wf.select("first", (late, said)).await?;
        }
        wf.sleep("afterwards", 1.hours()).await?;
        Ok("done".to_owned())
    }))
    .await;
    let run = it.start("").await;
    it.deploy(1);
    it.say("wakes the run").await;
    it.node.advance(90.mins()).await;
    it.deploy(2);
    it.node.advance(31.mins()).await;
    it.assert_paused(&run, r#""added" has won the `select` "first""#).await;
    it.deploy(1);
    assert_eq!(outcome(&run).await, "done");
}

#[tokio::test(start_paused = true)]
async fn every_replay_of_a_race_of_steps_books_the_same_winner() {
    for text in ["tokio", "select"] {
        let it = Fixture::new(script!(|world, input, wf| {
            let quote = |name: &'static str, seconds: u64| {
                wf.step(name, move |_| async move {
                    world.note(name);
                    sleep(seconds.secs()).await;
                    Handled::Ok(name.to_owned())
                })
            };
            let mut slow = quote("slow", 2);
            let mut fast = quote("fast", 1);
            let winner = match input.text.as_str() {
                "select" => wf.select("race", vec![slow, fast]).await?.1,
                _ => {
                    tokio::select! { biased; name = &mut slow => name?, name = &mut fast => name? }
                }
            };
            world.step(wf, &format!("book {winner}")).await?;
            wf.sleep("pause", 1.secs()).await?;
            Ok(winner)
        }))
        .await;
        let run = it.start(text).await;
        assert_eq!(outcome(&run).await, "fast");
        assert_eq!(it.calls(), ["slow", "fast", "book fast"]);
        let timeline = it.show(&run).await.timeline;
        assert!(timeline.iter().any(|it| it.name == "slow" && it.outcome_unknown), "{timeline:?}");
    }
}
