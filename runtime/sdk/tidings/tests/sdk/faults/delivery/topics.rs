//! A handler runs only for the topic that its type declares, and internal topics are closed.

use tidings::api::DeadLetterReason;

use super::*;

version!(Single, |plan| {
    plan.workers(1).on(Jobs::one::<Job>).on_dead_letter(Jobs::react).on(Jobs::one::<NewTopic>)
});
version!(Batched, |plan| plan.workers(1).on(Jobs::batch).on(Jobs::one::<NewTopic>));
version!(Ignoring, |plan| {
    plan.on(Jobs::one::<Job>).on(Jobs::one::<NewTopic>).ignore_in("audits", Job::TYPE)
});

/// Gives an instance a backlog in which 50 right and 50 misplaced events alternate, so that they share
/// batches. Returns the reasons of the dead letters.
async fn dead_reasons<P: Version>() -> Vec<DeadLetterReason> {
    let cluster = TestNode::builder().start_cluster(1).await;
    let calls = Calls::default();
    for number in 0..50 {
        let task = |key: &str| Task { key: format!("{key}-{number}"), ..Task::default() };
        cluster.publish(Job::from(task("right"))).await;
        cluster.publish(Misplaced::from(task("wrong"))).await;
    }
    let credential = cluster.create_credential("jobs", &["jobs=jobs,audits"], &[]).await;
    let _instance = cluster.start_instance(&credential, calls.service::<P>()).await;
    cluster.wait_until_settled(GROUP).await;
    assert_eq!((calls.n_done("right"), calls.n_done("wrong")), (50, 0));
    assert_eq!(calls.state().reactions, [""; 0]);
    cluster.node(1).dead_letters().await.into_iter().map(|it| it.reason).collect()
}

#[tokio::test(start_paused = true)]
async fn a_type_in_another_topic_becomes_a_dead_letter() {
    assert_eq!(dead_reasons::<Single>().await, vec![DeadLetterReason::WrongTopic; 50]);
}

#[tokio::test(start_paused = true)]
async fn a_type_in_another_topic_joins_no_batch() {
    assert_eq!(dead_reasons::<Batched>().await, vec![DeadLetterReason::WrongTopic; 50]);
}

#[tokio::test(start_paused = true)]
async fn a_type_in_another_topic_can_be_ignored() {
    assert_eq!(dead_reasons::<Ignoring>().await, []);
}

/// The old instance gets the events of a topic that only the withdrawn version has named.
#[tokio::test(start_paused = true)]
async fn an_old_version_takes_its_type_from_no_new_topic() {
    let cluster = TestNode::builder().start_cluster(1).await;
    let calls = Calls::default();
    let credential = cluster.create_credential("jobs", &["jobs=jobs,audits"], &[]).await;
    let _old = cluster.start_instance(&credential, calls.service::<Plain>()).await.unwrap();
    cluster.wait_until_settled(GROUP).await;
    let new = cluster.start_instance(&credential, calls.service::<Single>()).await.unwrap();
    cluster.publish(NewTopic::from(Task::default())).await;
    calls.until_done("", 1).await;
    new.stop().await;
    cluster.publish(Misplaced::from(Task { key: "wrong".to_owned(), ..Task::default() })).await;
    cluster.wait_until_settled(GROUP).await;
    let message = &cluster.node(1).dead_letters().await[0].message;
    assert_eq!(
        message,
        "publish it to jobs: the handler of job.due.v1 does not take it from audits"
    );
}

#[tokio::test(start_paused = true)]
async fn nobody_publishes_to_an_internal_topic() {
    let node = TestNode::builder().start().await;
    let error = node.publisher().publish(&Internal::from(Task::default())).await.unwrap_err();
    assert!(error.to_string().contains("reserved for internal topics"), "{error}");
}
