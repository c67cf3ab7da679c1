//! Failing keys must hold up no other key, and an outage must not turn a backlog into dead letters.

use tidings::api::DeadLetterReason;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;

use super::*;

#[tokio::test(start_paused = true)]
async fn keys_that_always_fail_hold_up_no_other_key() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    publish::<Job>(&node, keys("bad", 200, 10, Ending::Error)).await;
    sleep(5.secs()).await;
    publish::<Job>(&node, keys("good", 100, 0, Ending::Done)).await;
    let took = calls.until_done("good", 100).await;
    assert!(took < 200.millis(), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiting_key_with_a_long_queue_holds_up_no_other_key() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    publish::<Job>(&node, keys("stuck", 1, 0, Ending::Wait(3_600_000))).await;
    publish::<Job>(&node, one_key("stuck0", 10_500, 0)).await;
    sleep(1.secs()).await;
    publish::<Job>(&node, keys("good", 100, 0, Ending::Done)).await;
    let took = calls.until_done("good", 100).await;
    assert!(took < 200.millis(), "{took:?}");
    assert_eq!(calls.of("stuck").len(), 1);
}

/// Beyond the quota, events stay unsettled. Healthy keys must go on, and no fatal event may run again.
#[tokio::test(start_paused = true)]
async fn a_full_quota_of_dead_letters_blocks_only_failing_keys() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    let quota = Command::SetDeadLetterQuota { group: GroupId::new(1), n_bytes: 700_000 };
    node.handle().run(quota).await.expect("the group exists");
    publish::<Job>(&node, keys("bad", 1_100, 0, Ending::Fatal)).await;
    sleep(10.secs()).await;
    publish::<Job>(&node, keys("good", 100, 0, Ending::Done)).await;
    let took = calls.until_done("good", 100).await;
    assert!(took < 200.millis(), "{took:?}");
    // The acks of the healthy events are committed meanwhile.
    sleep(1.secs()).await;
    let group = node.admin().groups().list().await.expect("the node answers").remove(0);
    assert!((699_000..=700_000).contains(&group.dead_letter_bytes), "{group:?}");
    assert_eq!((group.dead_letters + group.lag, calls.of("bad").len()), (1_100, 1_100));
}

/// Each event would use up its attempts before the next one arrives. Only the events before the circuit
/// breaker opens may do so.
#[tokio::test(start_paused = true)]
async fn a_long_outage_makes_only_four_dead_letters() {
    version!(Impatient, |plan| impatient(plan, DeadLetter));
    let calls = Calls::default();
    let node = calls.service::<Impatient>().start().await;
    calls.state().is_down = true;
    for task in keys("key", 24, 0, Ending::Done) {
        node.publish(Job::from(task)).await;
        sleep(5.secs()).await;
    }
    calls.state().is_down = false;
    node.wait_until_settled(GROUP).await;
    assert_eq!((node.dead_letters().await.len(), calls.n_done("key")), (4, 20));
}

version!(Wide, |plan| plan.workers(50).on(Jobs::one::<Job>.retry(twice())));

/// No success follows the last events of a batch, whether they fail slowly or at once.
#[tokio::test(start_paused = true)]
async fn bad_events_at_the_end_of_a_batch_become_dead_letters() {
    for sleep_ms in [0, 5_000] {
        let calls = Calls::default();
        let node = calls.service::<Wide>().start().await;
        let bad = keys("bad", 10, sleep_ms, Ending::Error);
        publish::<Job>(&node, keys("good", 390, 10, Ending::Done).chain(bad)).await;
        sleep(15.secs()).await;
        assert_eq!(node.dead_letters().await.len(), 10);
    }
}

/// The failing events are too many for a tail, have too few successes before them, or arrive after the last success.
#[tokio::test(start_paused = true)]
async fn an_outage_that_follows_successes_makes_no_dead_letters() {
    for (n_good, n_queued, n_later) in [(200, 40, 0), (5, 10, 0), (200, 0, 10)] {
        let calls = Calls::default();
        let node = calls.service::<Wide>().start().await;
        let queued = keys("queued", n_queued, 2_000, Ending::Error);
        publish::<Job>(&node, keys("good", n_good, 10, Ending::Done).chain(queued)).await;
        sleep(1.secs()).await;
        for task in keys("later", n_later, 2_000, Ending::Error) {
            node.publish(Job::from(task)).await;
        }
        sleep(10.secs()).await;
        assert_eq!(node.dead_letters().await.len(), 0, "{n_queued} after {n_good} successes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_failing_event_blocks_its_key_for_a_day_and_then_becomes_a_dead_letter() {
    version!(Reacts, |plan| {
        let backoff = Retry::exponential(30.mins()..=30.mins());
        plan.on(Jobs::one::<Job>.retry(backoff)).on_dead_letter(Jobs::react)
    });
    let calls = Calls::default();
    let node = calls.service::<Reacts>().start().await;
    publish::<Job>(&node, keys("bad", 1, 0, Ending::Error).chain(one_key("bad0", 1, 0))).await;
    node.advance(23.hours()).await;
    assert_eq!((node.dead_letters().await.len(), calls.n_done("bad")), (0, 0));
    node.advance(2.hours()).await;
    assert_eq!((node.dead_letters().await.len(), calls.n_done("bad")), (1, 1));
    assert_eq!(calls.state().reactions, ["attempts_exhausted"]);
}

/// A failing read model holds up the other services of its process.
#[tokio::test(start_paused = true)]
async fn a_broadcast_service_gives_up_after_twenty_attempts() {
    version!(Cache, |plan| plan.replay_on_start().on(Jobs::one::<Job>));
    let calls = Calls::default();
    let node = calls.service::<Cache>().start().await;
    publish::<Job>(&node, keys("bad", 1, 0, Ending::Error)).await;
    node.advance(6.mins()).await;
    assert_eq!((calls.of("bad").len(), node.dead_letters().await.len()), (20, 1));
}

/// The failures must not cost a commit each, because every healthy event would wait for their syncs.
#[tokio::test(start_paused = true)]
async fn events_that_keep_failing_share_their_commits() {
    version!(Eager, |plan| plan
        .on(Jobs::one::<Job>.retry(Retry::exponential(1.secs()..=1.secs()))));
    let calls = Calls::default();
    let node = calls.service::<Eager>().start().await;
    publish::<Job>(&node, keys("bad", 100, 0, Ending::Error)).await;
    let counts = async || {
        let applied = node.handle().read_state(|state| state.applied().get()).await.unwrap();
        (applied, calls.of("bad").len() as u64)
    };
    // Each success lets the retries pass the circuit breaker.
    let run_healthy_keys = async |n_seconds| {
        for _ in 0..4 * n_seconds {
            publish::<Job>(&node, keys("good", 1, 0, Ending::Done)).await;
            sleep(250.millis()).await;
        }
    };
    run_healthy_keys(5).await;
    let before = counts().await;
    run_healthy_keys(3).await;
    let after = counts().await;
    let n_entries = after.0 - before.0;
    let n_failures = after.1 - before.1;
    assert!(n_failures > 400 && n_entries < n_failures / 3, "{n_entries} for {n_failures}");
}

fn impatient<P: Version>(plan: Plan<Jobs<P>>, fate: OnMaxAttempts) -> Plan<Jobs<P>> {
    let handler = Jobs::one::<Job>.retry(twice()).wait_limit(55.secs()).on_max_attempts(fate);
    plan.on(handler).on_dead_letter(Jobs::react)
}

fn twice() -> Retry {
    Retry::exponential(1.secs()..=1.secs()).attempts(2)
}

/// The wait limit counts from the first failure, also across a restart.
#[tokio::test(start_paused = true)]
async fn waiting_uses_no_attempt_until_the_wait_limit() {
    version!(Waits, |plan| impatient(plan, DeadLetter));
    let calls = Calls::default();
    let node = calls.service::<Waits>().start().await;
    publish::<Job>(&node, keys("key", 1, 0, Ending::Wait(10_000))).await;
    sleep(35.secs()).await;
    let node = calls.service::<Waits>().start_on(node.stop().await).await;
    node.wait_until_settled(GROUP).await;
    assert_eq!(calls.of("key").len(), 7);
    assert_eq!(calls.state().reactions, ["waited_too_long"]);
    assert_eq!(node.dead_letters().await[0].reason, DeadLetterReason::WaitedTooLong);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn the_wait_limit_pauses_a_key_and_no_delay_spins() {
    version!(Pauses, |plan| impatient(plan, PauseKey));
    let calls = Calls::default();
    let node = calls.service::<Pauses>().start().await;
    publish::<Job>(&node, keys("key", 1, 0, Ending::Wait(0))).await;
    sleep(70.secs()).await;
    let n_calls = calls.of("key").len();
    assert!((300..=620).contains(&n_calls), "{n_calls} calls in 55 s");
    let group = node.admin().groups().list().await.expect("the node answers").remove(0);
    assert_eq!((group.paused_events, group.dead_letters), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_asks_to_wait_keeps_the_delay_and_uses_no_attempt() {
    version!(Batched, |plan| {
        let handler = Jobs::batch.retry(twice()).wait_limit(55.secs());
        plan.workers(1).on(handler).on_dead_letter(Jobs::react).batch(3, 1.secs())
    });
    let calls = Calls::default();
    let node = calls.service::<Batched>().start().await;
    publish::<Job>(&node, keys("key", 3, 0, Ending::Wait(10_000))).await;
    sleep(8.secs()).await;
    assert_eq!(calls.of("key").iter().map(|it| it.tasks.len()).collect::<Vec<_>>(), [3]);
    sleep(30.secs()).await;
    assert_eq!(node.dead_letters().await.len(), 0);
}

mod slow {
    use super::*;

    /// With default retries. Fewer than five events open no circuit breaker, so they outlast only a short outage.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn all_events_are_handled_within_35_s_after_an_outage() {
        for (outage, n_events) in [(10, 1), (10, 4), (10, 500), (60, 4), (600, 5), (600, 500)] {
            let calls = Calls::default();
            let node = calls.service::<Plain>().start().await;
            calls.state().is_down = true;
            for task in keys("key", n_events, 10, Ending::Done) {
                node.publish(Job::from(task)).await;
                sleep(outage.secs() / 500).await;
            }
            sleep(outage.secs() / 500 * (500 - n_events)).await;
            calls.state().is_down = false;
            let took = calls.until_done("key", n_events as usize).await;
            println!("outage of {outage} s: {n_events} events are handled {took:?} after its end");
            assert!(took <= 35.secs());
        }
    }
}
