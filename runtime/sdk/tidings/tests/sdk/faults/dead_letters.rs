//! Dead letters on a whole node: edit, redrive, find, discard, seek, and the quota.

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_admin::error::{EditError, FindError};
use tidings_admin::{BulkAction, DeadLetterFilter, DeadLetterPage, DeadLetterSelection, SeekTo};
use tidings_types::event::BadEvent;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::limits::{EVENT_BYTES_MAX, GROUP_REDRIVEN_EVENTS_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use super::{Dose, Journal, dose};

/// Accepts only small doses.
struct Strict {
    journal: Journal,
}

impl Service for Strict {
    const NAME: &'static str = "strict";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::dose)
    }
}

impl Strict {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        match dose.number {
            0..100 => Ok(()),
            100..200 => Err(Failure::fatal("too large")),
            _ => Err(Failure::fatal("far too large")),
        }
    }
}

fn payload(who: &str, number: u32) -> Vec<u8> {
    format!(r#"{{"who":"{who}","number":{number}}}"#).into_bytes()
}

/// A redriven dead letter must be handled with the edited payload, and must show the original
/// payload until it is settled, also after a restart and after it was dead-lettered again. Invalid
/// payloads and unknown dead letters must be refused without a change.
#[tokio::test(start_paused = true)]
async fn edited_dead_letter_is_redriven_with_the_new_payload_and_keeps_the_original() {
    let journal = Journal::default();
    let strict = |journal: &Journal| {
        let journal = journal.clone();
        move || Strict { journal: journal.clone() }
    };
    let node = TestNode::start(strict(&journal)).await;
    node.publish(dose("ann", 250)).await;
    node.wait_until_settled("strict").await;
    let group = GroupName::new("strict").unwrap();
    let doses = TopicName::new("doses").unwrap();
    let first = Offset::new(0);

    for (topic, at, bytes) in [("doses", 7, 9), ("nothing", 0, 9), ("doses", 0, EVENT_BYTES_MAX)] {
        let topic = TopicName::new(topic).unwrap();
        let at = Offset::new(at).into();
        match node.admin().dead_letters().edit(&group, &topic, at, &vec![b' '; bytes], None).await {
            Err(EditError::Find(FindError::NotFound { what })) => {
                assert_eq!(what, format!("dead letter {topic}@{at} of service strict"));
            }
            Err(EditError::Bad(BadEvent::TooLarge { .. })) => assert_eq!(bytes, EVENT_BYTES_MAX),
            other => panic!("{other:?}"),
        }
    }
    let shown = node.admin().dead_letters().get(&group, &doses, first.into()).await.unwrap();
    assert!(shown.original.is_none());
    assert_eq!(shown.attempt_history.len(), 1, "{shown:?}");

    let edited = node
        .admin()
        .dead_letters()
        .edit(&group, &doses, first.into(), &payload("ann", 150), None)
        .await
        .unwrap();
    assert_eq!(edited.event.data.as_ref().unwrap().get(), r#"{"who":"ann","number":150}"#);
    let node = TestNode::builder().service(strict(&journal)).start_on(node.crash().await).await;
    let redriven = node.admin().dead_letters().redrive(&group, DeadLetterSelection::All).await;
    assert_eq!(redriven, Ok(1));
    node.wait_until_settled("strict").await;
    let again = node.admin().dead_letters().get(&group, &doses, first.into()).await.unwrap();
    assert_eq!((again.message.as_str(), again.event.id), ("too large", edited.event.id));
    let original = again.original.unwrap();
    assert_eq!(original.data.unwrap().get(), r#"{"who":"ann","number":250}"#);

    node.admin()
        .dead_letters()
        .edit(&group, &doses, first.into(), &payload("ann", 3), None)
        .await
        .unwrap();
    assert_eq!(node.admin().dead_letters().redrive(&group, DeadLetterSelection::All).await, Ok(1));
    node.wait_until_settled("strict").await;
    assert!(node.dead_letters().await.is_empty());
    let numbers: Vec<_> = journal.all().into_iter().map(|seen| seen.1).collect();
    assert_eq!(numbers, [250, 150, 3]);
}

/// Filters must find the matching dead letters, page by page. Counting must change nothing, and a
/// discard with a filter must delete only the matching ones.
#[tokio::test(start_paused = true)]
async fn dead_letters_are_found_by_filters() {
    let journal = Journal::default();
    let for_workers = journal.clone();
    let node = TestNode::start(move || Strict { journal: for_workers.clone() }).await;
    for n in 0..10 {
        node.publish(dose(&format!("who-{n}"), if n % 2 == 0 { 150 } else { 250 })).await;
    }
    node.wait_until_settled("strict").await;
    let group = GroupName::new("strict").unwrap();
    let far = DeadLetterFilter { error: Some("far too".to_owned()), ..DeadLetterFilter::default() };
    let mut behind = None;
    let mut found = Vec::new();
    loop {
        let page = node.admin().dead_letters().search(Some(&group), far.clone(), behind, 2).await;
        let DeadLetterPage { dead_letters, n_more, .. } = page.unwrap();
        assert_eq!(n_more, 5 - found.len() - dead_letters.len());
        found.extend(dead_letters.iter().map(|dead_letter| dead_letter.event.offset));
        let Some(last) = dead_letters.last().filter(|_| n_more > 0) else { break };
        behind = Some((TopicName::new("doses").unwrap(), last.event.position()));
    }
    assert_eq!(found, [1, 3, 5, 7, 9]);

    let later = node.handle().cluster_ms() + 60_000;
    for (filter, n_expected) in [
        (far.clone(), 5),
        (DeadLetterFilter { kind: Some("dose.given.v1".to_owned()), ..far.clone() }, 5),
        (DeadLetterFilter { kind: Some("dose.given.v2".to_owned()), ..far.clone() }, 0),
        (DeadLetterFilter { since_ms: Some(later), ..DeadLetterFilter::default() }, 0),
        (DeadLetterFilter { until_ms: Some(later), ..DeadLetterFilter::default() }, 10),
    ] {
        let counted =
            node.admin().dead_letters().count(&group, DeadLetterSelection::Where(filter)).await;
        assert_eq!(counted, Ok(n_expected));
    }
    assert_eq!(node.dead_letters().await.len(), 10, "counting changed nothing");
    assert_eq!(
        node.admin().dead_letters().discard(&group, DeadLetterSelection::Where(far)).await,
        Ok(5)
    );
    let remaining = node.dead_letters().await;
    assert!(
        remaining.len() == 5
            && remaining.iter().all(|dead_letter| dead_letter.message == "too large")
    );
}

/// A node whose first events are dead letters, each of its own key.
async fn with_dead_letters(n_events: usize) -> (TestNode, Journal) {
    let journal = Journal::default();
    let for_workers = journal.clone();
    let node = TestNode::start(move || Strict { journal: for_workers.clone() }).await;
    let events: Vec<_> = (0..n_events).map(|n| dose(&format!("who-{n}"), 150)).collect();
    node.publisher().publish_all(&events).await.expect("the node runs");
    node.wait_until_settled("strict").await;
    (node, journal)
}

fn strict_group() -> GroupName {
    GroupName::new("strict").expect("the name is valid")
}

/// A redrive of more than the window must wait for capacity, and must take each dead letter once, although
/// each fails again and new dead letters arrive. Pages must cross the chunks in which rows are read.
#[tokio::test(start_paused = true)]
async fn redrive_of_more_than_the_window_takes_each_dead_letter_once() {
    const N_DEAD: usize = GROUP_REDRIVEN_EVENTS_MAX + 100;
    let (node, journal) = with_dead_letters(N_DEAD).await;
    let group = strict_group();
    let admin = node.admin();
    let doses = TopicName::new("doses").unwrap();
    for (behind, first) in [(None, 0), (Some((doses, Offset::new(49).into())), 50)] {
        let page = admin
            .dead_letters()
            .search(Some(&group), Default::default(), behind, 10)
            .await
            .unwrap();
        assert_eq!(page.dead_letters[0].event.offset, first as u64);
        assert_eq!((page.n_more, page.has_uncounted), (N_DEAD - first - 10, false));
    }

    let step = async |cursor| {
        let all = DeadLetterSelection::All;
        admin
            .dead_letters()
            .bulk_step(BulkAction::Redrive, &group, all, cursor, u32::MAX)
            .await
            .unwrap()
    };
    admin.groups().pause(&group).await.unwrap();
    let first = step(None).await;
    assert_eq!(first.n_done as usize, GROUP_REDRIVEN_EVENTS_MAX);
    let waited = step(first.next).await;
    assert_eq!((waited.n_done, waited.next), (0, first.next));

    admin.groups().resume(&group).await.unwrap();
    node.publish(dose("late", 150)).await;
    node.wait_until_settled("strict").await;
    let last = step(first.next).await;
    assert_eq!((last.n_done, last.next), (100, None));
    node.wait_until_settled("strict").await;
    assert_eq!(step(first.next).await.n_done, 0, "a step can be repeated");
    assert_eq!(
        (journal.all().len(), node.dead_letters().await.len()),
        (2 * N_DEAD + 1, N_DEAD + 1)
    );
}

/// Operators who act on the same dead letters at the same time must share them.
#[tokio::test(start_paused = true)]
async fn each_dead_letter_goes_to_one_of_several_operators() {
    let (node, _) = with_dead_letters(20).await;
    let group = strict_group();
    let admin = node.admin();
    let all = || DeadLetterSelection::All;
    admin.groups().pause(&group).await.unwrap();
    let some = |action, n_max| admin.dead_letters().bulk_step(action, &group, all(), None, n_max);
    let steps = tokio::join!(
        some(BulkAction::Redrive, 3),
        some(BulkAction::Discard, 5),
        some(BulkAction::Redrive, 7),
    );
    assert_eq!([steps.0, steps.1, steps.2].map(|step| step.unwrap().n_done), [3, 5, 7]);
    let info = admin.groups().get(&group).await.unwrap();
    assert_eq!((info.redriven, info.dead_letters, node.dead_letters().await.len()), (10, 5, 5));
}

/// A seek must delete the dead letters from its offset on, and free exactly their quota.
#[tokio::test(start_paused = true)]
async fn seek_deletes_later_dead_letters() {
    let (node, _) = with_dead_letters(8).await;
    let group = strict_group();
    let admin = node.admin();
    let doses = TopicName::new("doses").unwrap();
    let bytes_before = admin.groups().pause(&group).await.unwrap().dead_letter_bytes;
    let seek =
        admin.seeks().seek(&group, &doses, SeekTo::Offset(Offset::new(2)), false).await.unwrap();
    assert_eq!((seek.discards_dead_letters, node.dead_letters().await.len()), (6, 2));
    let info = admin.groups().resume(&group).await.unwrap();
    assert_eq!((info.dead_letters, info.dead_letter_bytes), (2, bytes_before / 4));
    node.wait_until_settled("strict").await;
    assert_eq!(admin.groups().get(&group).await.unwrap().dead_letter_bytes, bytes_before);
}

/// At the quota, only the key of a failing event may wait, the status must say so, and a discard must end it.
#[tokio::test(start_paused = true)]
async fn full_quota_blocks_only_failing_keys_and_shows_in_the_status() {
    let (node, journal) = with_dead_letters(2).await;
    let group = strict_group();
    let admin = node.admin();
    let n_bytes = admin.groups().get(&group).await.unwrap().dead_letter_bytes;
    node.handle()
        .run(Command::SetDeadLetterQuota { group: GroupId::new(1), n_bytes })
        .await
        .unwrap();
    for (who, number) in [("ann", 150), ("ann", 1), ("bob", 2)] {
        node.publish(dose(who, number)).await;
    }
    tokio::time::sleep(60.secs()).await;
    assert_eq!((journal.attempts("ann", 1).len(), journal.attempts("bob", 2).len()), (0, 1));
    let problems = admin.health().status().await.unwrap().problems;
    let full =
        problems.iter().find(|problem| problem.kind == ProblemKind::DeadLettersFull).unwrap();
    assert!(full.detail.contains("with 2 dead letters. 1 key waits"), "{full:?}");

    assert_eq!(admin.dead_letters().discard(&group, DeadLetterSelection::All).await, Ok(2));
    node.wait_until_settled("strict").await;
    assert_eq!((journal.attempts("ann", 1).len(), node.dead_letters().await.len()), (1, 1));
}
