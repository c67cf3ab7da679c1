//! Limits and batch settings of a plan must hold across all nodes.

use super::*;

/// The most calls that ran at the same time.
fn concurrency(calls: &[Call]) -> usize {
    let runs_at = |at, call: &Call| call.started <= at && call.ended.is_some_and(|end| at < end);
    let n_running = |at| calls.iter().filter(|call| runs_at(at, call)).count();
    calls.iter().map(|call| n_running(call.started)).max().unwrap_or_default()
}

/// The most calls that started within five seconds.
fn starts_in_five_seconds(calls: &[Call]) -> usize {
    let n_from = |at| calls.iter().filter(|it| (at..at + 5.secs()).contains(&it.started)).count();
    calls.iter().map(|call| n_from(call.started)).max().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn concurrency_holds_across_nodes_and_a_change_of_leader() {
    version!(Limited, |plan| plan.on(Jobs::one::<Job>).limit(Limit::concurrency(5)));
    let calls = Calls::default();
    let mut cluster = calls.service::<Limited>().start_cluster(3).await;
    publish::<Job>(cluster.node(1), keys("key", 40, 1_500, Ending::Done)).await;
    calls.until_done("key", 10).await;
    cluster.crash(cluster.leader().await).await;
    calls.until_done("key", 40).await;
    assert_eq!(concurrency(&calls.of("key")), 5);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_flooding_tenant_gets_its_rate_and_holds_up_no_other() {
    version!(Limited, |plan| plan
        .on(Jobs::one::<Job>)
        .limit_per_key_prefix(':', Limit::per_second(20)));
    let calls = Calls::default();
    let mut cluster = calls.service::<Limited>().start_cluster(3).await;
    publish::<Job>(cluster.node(1), keys("flood:", 400, 10, Ending::Done)).await;
    publish::<Job>(cluster.node(1), keys("quiet:", 5, 10, Ending::Done)).await;
    let waited = calls.until_done("quiet:", 5).await;
    assert!(waited < 1.secs(), "{waited:?}");
    calls.until_done("flood:", 150).await;
    cluster.crash(cluster.leader().await).await;
    calls.until_done("flood:", 400).await;
    let n_starts = starts_in_five_seconds(&calls.of("flood:"));
    assert!((95..=105).contains(&n_starts), "{n_starts}");
}

/// One node has a stricter version, and its two limits add up.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn the_strictest_limit_applies() {
    version!(Strict, |plan| plan
        .on(Jobs::one::<Job>)
        .limit(Limit::concurrency(20).per_second(40))
        .limit_per_key_prefix(':', Limit::concurrency(2)));
    let calls = Calls::default();
    let mut cluster = calls.service::<Plain>().start_cluster(3).await;
    cluster.deploy(2, calls.service::<Strict>()).await;
    cluster.leader().await;
    sleep(1.secs()).await;
    publish::<Job>(cluster.node(1), keys("slow:", 10, 500, Ending::Done)).await;
    publish::<Job>(cluster.node(1), keys("own", 300, 0, Ending::Done)).await;
    calls.until_done("", 310).await;
    let n_starts = starts_in_five_seconds(&calls.of(""));
    assert!((190..=210).contains(&n_starts), "{n_starts}");
    assert_eq!(concurrency(&calls.of("slow:")), 2);
}

#[tokio::test(start_paused = true)]
async fn a_batch_starts_when_it_is_full_or_has_waited() {
    version!(Batched, |plan| plan.on(Jobs::batch).batch(1_000, 2.secs()));
    let calls = Calls::default();
    let node = calls.service::<Batched>().start().await;
    publish::<Job>(&node, keys("key", 2_300, 0, Ending::Done)).await;
    let took = calls.until_done("key", 2_000).await;
    assert!(took < 200.millis(), "{took:?}");
    let took = took + calls.until_done("key", 2_300).await;
    assert!((1_800.millis()..2_200.millis()).contains(&took), "{took:?}");
    let sizes: Vec<_> = calls.of("key").iter().map(|call| call.tasks.len()).collect();
    assert_eq!(sizes, [1_000, 1_000, 300]);
}

/// The limit admits two keys at a time, so no batch can become full.
#[tokio::test(start_paused = true)]
async fn events_behind_a_limit_wait_only_once_for_a_full_batch() {
    version!(Batched, |plan| plan
        .on(Jobs::batch)
        .batch(50, 2.secs())
        .limit_per_key_prefix(':', Limit::concurrency(2)));
    let calls = Calls::default();
    let node = calls.service::<Batched>().start().await;
    publish::<Job>(&node, keys("acme:", 20, 0, Ending::Done)).await;
    let took = calls.until_done("acme:", 20).await;
    assert!((1_800.millis()..3.secs()).contains(&took), "{took:?}");
}

/// An older key keeps a handler of single events busy for ten seconds.
#[tokio::test(start_paused = true)]
async fn single_events_do_not_extend_the_wait_of_a_batch() {
    version!(Mixed, |plan| plan.on(Jobs::one::<NewType>).on(Jobs::batch).batch(500, 2.secs()));
    let calls = Calls::default();
    let node = calls.service::<Mixed>().start().await;
    publish::<NewType>(&node, one_key("busy", 100, 100)).await;
    publish::<Job>(&node, keys("batched", 1, 0, Ending::Done)).await;
    let took = calls.until_done("batched", 1).await;
    assert!(took < 3.secs(), "{took:?}");
}

#[test]
fn invalid_plans_name_the_setting_and_its_limit() {
    macro_rules! refused {
        (|$plan:ident| $body:expr, $message:literal) => {{
            version!(Invalid, |$plan| $body);
            let panic = std::panic::catch_unwind(|| drop(Calls::default().service::<Invalid>()));
            let message = *panic.unwrap_err().downcast::<String>().expect("it is formatted");
            assert!(message.contains($message), "{message}");
        }};
    }
    refused!(|it| Jobs::each(it).workers(4_097), "4097 workers; the range is 1 to 4096");
    refused!(|it| Jobs::each(it).ignore(Job::TYPE), "handles and ignores job.due.v1");
    refused!(|it| Jobs::each(it).ignore(""), "must have 1 to 255 bytes");
    refused!(|it| Jobs::each(it).limit(Limit::concurrency(0)), "limit has concurrency(0)");
    refused!(
        |it| Jobs::each(it).limit_per_key_prefix(':', Limit::concurrency(1).per_second(0)),
        "limit_per_key_prefix has per_second(0)"
    );
    refused!(
        |it| Jobs::each(it)
            .limit_per_key_prefix(':', Limit::concurrency(1))
            .limit_per_key_prefix('/', Limit::concurrency(1)),
        "end at ':' and at '/'"
    );
    refused!(|it| Jobs::each(it).batch(0, 1.secs()), "0 events; the range is 1 to 1024");
    refused!(|it| Jobs::each(it).batch(1_025, 1.secs()), "1025 events; the range is 1 to 1024");
    refused!(|it| Jobs::each(it).batch(10, 2.hours()), "7200s exceeds the limit of 3600s");
    refused!(|it| Jobs::each(it).batch(10, 1.secs()), "no batch handler");
    refused!(|it| Jobs::each(it).propagate("Source"), "the header Source is set by tidings");
    refused!(
        |it| it.on(Jobs::one::<NewType>).on_dead_letter(Jobs::react),
        "reacts to dead letters of job.due.v1, but has no handler"
    );
}

impl<P: Version> Jobs<P> {
    fn each(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Jobs::one::<Job>)
    }
}

/// Two tenants can use all workers. They have many keys, or long queues and more events than the leader reads
/// ahead, or a limit that they never reach.
#[tokio::test(start_paused = true)]
async fn a_tenant_gets_one_of_the_next_workers_beside_two_busy_tenants() {
    async fn n_overtaking<P: Version>(n_keys: u32, n_rounds: u32) -> usize {
        let calls = Calls::default();
        let node = calls.service::<P>().start().await;
        for tenant in ["busy1:", "busy2:"] {
            publish::<Job>(
                &node,
                (0..n_rounds).flat_map(|_| keys(tenant, n_keys, 100, Ending::Done)),
            )
            .await;
        }
        sleep(1.secs()).await;
        let n_before = calls.of("").len();
        publish::<Job>(&node, keys("quiet:", 1, 0, Ending::Done)).await;
        calls.until_done("quiet", 1).await;
        calls
            .of("")
            .iter()
            .skip(n_before)
            .take_while(|call| call.tasks.iter().all(|it| it.key != "quiet:0"))
            .count()
    }
    fn limited<P: Version>(plan: Plan<Jobs<P>>, n_keys: u32) -> Plan<Jobs<P>> {
        plan.workers(8).on(Jobs::one::<Job>).limit_per_key_prefix(':', Limit::concurrency(n_keys))
    }
    version!(Narrow, |plan| limited(plan, 4));
    version!(Wide, |plan| limited(plan, 4_000));
    let counts = [
        n_overtaking::<Narrow>(600, 1).await,
        n_overtaking::<Wide>(10, 300).await,
        n_overtaking::<Wide>(3_000, 1).await,
    ];
    println!("events that start before the event of the third tenant: {counts:?}");
    assert!(counts.iter().all(|&count| count <= 16));
}
