//! An event pays only for its own faults, and not for an instance that is broken, silent or stopping.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use tidings::api::ProblemKind;
use tidings::testkit::TestInstance;
use tokio::time::timeout;

use super::instances::{Platform, until};
use super::*;

#[derive(Clone, Copy, Debug, Default)]
enum Symptom {
    #[default]
    Error,
    Panic,
    Hang,
}

/// The fault of one instance. It spares keys that start with `spared`.
#[derive(Default)]
pub(super) struct Defect {
    symptom: Symptom,
    is_present: AtomicBool,
    n_failed: AtomicUsize,
    n_passed: AtomicUsize,
}

impl Defect {
    pub(super) async fn strike(&self, key: &str) -> Handled {
        if !self.is_present.load(Relaxed) || key.starts_with("spared") {
            self.n_passed.fetch_add(1, Relaxed);
            return Ok(());
        }
        self.n_failed.fetch_add(1, Relaxed);
        match self.symptom {
            Symptom::Error => Err(Failure::retryable("wrong password")),
            Symptom::Panic => std::panic::resume_unwind(Box::new("wrong password")),
            Symptom::Hang => std::future::pending().await,
        }
    }
}

impl Platform {
    async fn start_broken<P: Version>(&self, symptom: Symptom) -> (TestInstance, Arc<Defect>) {
        let defect = Arc::new(Defect { symptom, is_present: true.into(), ..Defect::default() });
        let calls = Calls { state: Arc::clone(&self.calls.state), defect: Arc::clone(&defect) };
        let service = calls.service::<P>();
        let instance = self.cluster.start_instance(&self.credential, service).await;
        let instance = instance.expect("the credential is valid");
        until(|| instance.not_ready().is_none()).await;
        (instance, defect)
    }

    /// The members that problems of this kind name.
    async fn named_by(&self, kind: ProblemKind) -> Vec<String> {
        let problems =
            self.node().admin().health().status().await.expect("the node answers").problems;
        problems.into_iter().filter(|it| it.kind == kind).filter_map(|it| it.node).collect()
    }

    /// Waits until all events are settled.
    async fn n_dead_letters(&self) -> usize {
        self.cluster.wait_until_settled(GROUP).await;
        self.node().dead_letters().await.len()
    }
}

fn attempts(n_attempts: u32) -> Retry {
    Retry::exponential(1.millis()..=300.millis()).attempts(n_attempts)
}

version!(Hasty, |plan| plan.workers(8).on(Jobs::one::<Job>.timeout(1.secs()).retry(attempts(20))));
version!(Once, |plan| plan.workers(2).on(Jobs::one::<Job>.timeout(1.secs()).retry(attempts(1))));

/// Events of 200 to 400 ms.
fn jobs(prefix: &str, n_keys: u32) -> impl Iterator<Item = Task> {
    let tasks = keys(prefix, n_keys, 0, Ending::Done).zip(0..);
    tasks.map(|(task, number)| Task { sleep_ms: 200 + number * 37 % 200, ..task })
}

/// The retries must not go round among the idle broken instances while the healthy instance is busy.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn one_healthy_instance_of_five_handles_all_batches() {
    version!(Batched, |plan| plan
        .workers(4)
        .on(Jobs::batch.retry(attempts(4)))
        .batch(8, 5.millis()));
    let platform = Platform::new(&[]).await;
    let mut instances = vec![platform.start::<Batched>().await];
    for _ in 0..4 {
        instances.push(platform.start_broken::<Batched>(Symptom::Error).await.0);
    }
    publish::<Job>(platform.node(), jobs("key", 120)).await;
    assert_eq!(platform.n_dead_letters().await, 0);
    assert_eq!(platform.named_by(ProblemKind::MemberFailing).await.len(), 4);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn an_instance_that_is_broken_for_one_type_keeps_the_other_type() {
    version!(Two, |plan| plan
        .workers(4)
        .on(Jobs::one::<Job>.retry(attempts(2)))
        .on(Jobs::one::<NewType>));
    let platform = Platform::new(&[]).await;
    let _healthy = platform.start::<Two>().await;
    let (broken, defect) = platform.start_broken::<Two>(Symptom::Error).await;
    // With equal durations, each instance would keep getting the same type.
    for (job, other) in jobs("key", 60).zip(jobs("spared", 61).skip(1)) {
        platform.cluster.publish(Job::from(job)).await;
        platform.cluster.publish(NewType::from(other)).await;
    }
    assert_eq!(platform.n_dead_letters().await, 0);
    assert!(defect.n_passed.load(Relaxed) > 30);
    assert_eq!(platform.named_by(ProblemKind::MemberFailing).await, [broken.name()]);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn bad_events_become_dead_letters_and_healthy_instances_react() {
    version!(Reacts, |plan| plan
        .on(Jobs::one::<Job>.retry(attempts(3)))
        .on_dead_letter(Jobs::react));
    let platform = Platform::new(&[]).await;
    let _healthy = [platform.start::<Reacts>().await, platform.start::<Reacts>().await];
    publish::<Job>(platform.node(), keys("lone", 1, 0, Ending::Error)).await;
    assert_eq!((platform.n_dead_letters().await, platform.calls.of("lone").len()), (1, 3));

    let (broken, _) = platform.start_broken::<Reacts>(Symptom::Error).await;
    publish::<Job>(platform.node(), keys("bad", 30, 5, Ending::Error)).await;
    for task in keys("good", 200, 5, Ending::Done) {
        platform.cluster.publish(Job::from(task)).await;
        sleep(50.millis()).await;
    }
    assert_eq!(
        (platform.node().dead_letters().await.len(), platform.calls.n_done("good")),
        (31, 200)
    );
    assert_eq!(platform.calls.state().reactions.len(), 31);
    assert_eq!(platform.named_by(ProblemKind::MemberFailing).await, [broken.name()]);
}

/// The instance with one worker must not have to handle all events that have failed at the other instance.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn after_an_outage_all_instances_work_and_none_is_blamed() {
    version!(Small, |plan| plan.workers(1).on(Jobs::one::<Job>));
    version!(Large, |plan| plan.workers(64).on(Jobs::one::<Job>));
    let platform = Platform::new(&[]).await;
    let _instances = [platform.start::<Small>().await, platform.start::<Large>().await];
    platform.calls.state().is_down = true;
    publish::<Job>(platform.node(), jobs("key", 300)).await;
    sleep(10.secs()).await;
    platform.calls.state().is_down = false;
    assert!(platform.calls.until_done("key", 300).await < 10.secs());
    assert!(platform.named_by(ProblemKind::MemberFailing).await.is_empty());
}

/// The healthy instance is busy, so each new process is the first with a free worker.
#[tokio::test(start_paused = true)]
async fn an_instance_in_a_crash_loop_makes_no_dead_letter() {
    version!(Small, |plan| plan.workers(1).on(Jobs::one::<Job>));
    let platform = Platform::new(&[]).await;
    let _healthy = platform.start::<Small>().await;
    publish::<Job>(platform.node(), one_key("long", 1, 20_000).chain(jobs("key", 1))).await;
    for _ in 0..4 {
        let (instance, _) = platform.start_broken::<Small>(Symptom::Hang).await;
        sleep(500.millis()).await;
        instance.crash().await;
        sleep(2.secs()).await;
    }
    assert_eq!(platform.n_dead_letters().await, 0);
}

/// Silence blames no event. A connection that ends without a goodbye does, until the instance returns.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn an_instance_that_returns_again_and_again_keeps_its_job_and_is_named() {
    for cut in [TestInstance::isolate, TestInstance::disconnect] {
        let platform = Platform::new(&[]).await;
        let instance = platform.start::<Plain>().await;
        publish::<Job>(platform.node(), one_key("long", 1, 20_000)).await;
        for _ in 0..4 {
            sleep(3.secs()).await;
            assert_eq!(platform.n_blamed().await, 0);
            cut(&instance);
            sleep(2_500.millis()).await;
            instance.reconnect();
        }
        assert_eq!((platform.n_dead_letters().await, platform.calls.of("long").len()), (0, 1));
        assert_eq!(platform.named_by(ProblemKind::MemberFlapping).await, [instance.name()]);
    }
}

impl<P: Version> Jobs<P> {
    async fn in_step(&mut self, job: Job, cx: &mut Cx) -> Handled {
        cx.step("work", |_| self.0.run(vec![job.task.clone()])).attempts(3).await
    }
}

version!(Stepping, |plan| plan.on(Jobs::in_step));

/// The job is inside a step, so each gap is first recorded as a failed attempt.
#[tokio::test(start_paused = true)]
async fn the_only_instance_keeps_its_job_through_gaps_and_a_leader_change() {
    let mut platform = Platform::new(&[]).await;
    let instance = platform.start::<Stepping>().await;
    publish::<Job>(platform.node(), one_key("long", 1, 25_000)).await;
    until(|| !platform.calls.of("long").is_empty()).await;
    for loses_leader in [false, true] {
        instance.disconnect();
        sleep(4.secs()).await;
        assert_eq!(platform.n_blamed().await, 1);
        if loses_leader {
            platform.cluster.crash(platform.cluster.leader().await).await;
            sleep(3.secs()).await;
        }
        instance.reconnect();
        sleep(5.secs()).await;
        assert_eq!(platform.n_blamed().await, 0);
    }
    assert_eq!((platform.n_dead_letters().await, platform.calls.of("long").len()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn the_only_instance_keeps_its_job_when_it_returns_to_another_leader() {
    let mut platform = Platform::new(&[]).await;
    let instance = platform.start::<Plain>().await;
    publish::<Job>(platform.node(), one_key("long", 1, 10_000)).await;
    sleep(1.secs()).await;
    platform.start::<Plain>().await.stop().await;
    instance.isolate();
    platform.cluster.crash(platform.cluster.leader().await).await;
    sleep(5.secs()).await;
    instance.reconnect();
    assert_eq!((platform.n_dead_letters().await, platform.calls.of("long").len()), (0, 1));
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn an_instance_that_is_killed_while_it_stops_blames_no_event() {
    let platform = Platform::new(&[]).await;
    publish::<Job>(platform.node(), one_key("long", 1, 15_000)).await;
    for n_starts in 1..=3 {
        let instance = platform.start::<Plain>().await;
        until(|| platform.calls.of("long").len() == n_starts).await;
        timeout(3.secs(), instance.stop()).await.expect_err("the grace period ends first");
    }
    let _last = platform.start::<Plain>().await;
    assert_eq!((platform.n_dead_letters().await, platform.calls.of("long").len()), (0, 4));
}

mod slow {
    use super::*;

    /// First the events come one by one, so that little is known of the members, and then all at once.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_single_attempt_survives_two_broken_instances_and_a_new_leader() {
        for symptom in [Symptom::Error, Symptom::Panic, Symptom::Hang] {
            let mut platform = Platform::new(&[]).await;
            let _first = platform.start_broken::<Once>(symptom).await;
            let _second = platform.start_broken::<Once>(symptom).await;
            let _healthy = platform.start::<Once>().await;
            for task in jobs("single", 3) {
                platform.cluster.publish(Job::from(task)).await;
                assert_eq!(platform.n_dead_letters().await, 0, "{symptom:?}");
            }
            publish::<Job>(platform.node(), jobs("many", 40)).await;
            sleep(2.secs()).await;
            platform.cluster.crash(platform.cluster.leader().await).await;
            assert_eq!(platform.n_dead_letters().await, 0, "{symptom:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn one_broken_instance_of_three_makes_no_dead_letter_and_recovers() {
        let platform = Platform::new(&[]).await;
        let _healthy = [platform.start::<Hasty>().await, platform.start::<Hasty>().await];
        let run = async |prefix, n_keys| {
            let began = Instant::now();
            publish::<Job>(platform.node(), jobs(prefix, n_keys)).await;
            (platform.n_dead_letters().await, began.elapsed().as_secs_f64())
        };
        let (_, two_took) = run("two", 800).await;
        let (broken, defect) = platform.start_broken::<Hasty>(Symptom::Error).await;
        let (n_dead, took) = run("three", 800).await;
        let ratio = two_took / took;
        println!(
            "one broken instance of three: {n_dead} dead letters, {ratio:.3} times the rate of two"
        );
        assert!(n_dead == 0 && ratio >= 0.9);
        assert_eq!(platform.named_by(ProblemKind::MemberFailing).await, [broken.name()]);

        defect.n_failed.store(0, Relaxed);
        let (_, took) = run("probes", 160).await;
        assert!((1..=1 + took as usize).contains(&defect.n_failed.load(Relaxed)));
        defect.is_present.store(false, Relaxed);
        run("fixed", 240).await;
        assert!(defect.n_passed.load(Relaxed) > 40, "it gets its share again");
        assert!(platform.named_by(ProblemKind::MemberFailing).await.is_empty());
    }
}
