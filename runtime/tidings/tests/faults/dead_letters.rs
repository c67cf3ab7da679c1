//! Dead letters on a whole node: edit, redrive, find and discard.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_admin::error::{EditError, FindError};
use tidings_admin::{DeadLetterFilter, DeadLetterSelection};
use tidings_types::event::BadEvent;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use crate::{Dose, Journal, dose};

/// Accepts only small doses.
struct Strict {
    journal: Journal,
}

impl Service for Strict {
    const GROUP: &'static str = "strict";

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
    let (group, doses) = (GroupName::new("strict").unwrap(), TopicName::new("doses").unwrap());
    let first = Offset::new(0);

    for (topic, at, bytes) in [("doses", 7, 9), ("nothing", 0, 9), ("doses", 0, EVENT_BYTES_MAX)] {
        let (topic, at) = (TopicName::new(topic).unwrap(), Offset::new(at).into());
        match node.admin().edit_dead_letter(&group, &topic, at, &vec![b' '; bytes]).await {
            Err(EditError::Find(FindError::NotFound { what })) => {
                assert_eq!(what, format!("dead letter {topic}@{at} of group strict"));
            }
            Err(EditError::Bad(BadEvent::TooLarge { .. })) => assert_eq!(bytes, EVENT_BYTES_MAX),
            other => panic!("{other:?}"),
        }
    }
    let shown = node.admin().dead_letter(&group, &doses, first.into()).await.unwrap();
    assert!(shown.original.is_none());
    assert_eq!(shown.attempt_history.len(), 1, "{shown:?}");

    let edited = node
        .admin()
        .edit_dead_letter(&group, &doses, first.into(), &payload("ann", 150))
        .await
        .unwrap();
    assert_eq!(edited.event.data.as_ref().unwrap().get(), r#"{"who":"ann","number":150}"#);
    let node = TestNode::builder().service(strict(&journal)).start_on(node.crash().await).await;
    let redriven = node.admin().redrive(&group, DeadLetterSelection::All).await;
    assert_eq!(redriven, Ok(1));
    node.wait_until_settled("strict").await;
    let again = node.admin().dead_letter(&group, &doses, first.into()).await.unwrap();
    assert_eq!((again.message.as_str(), again.event.id), ("too large", edited.event.id));
    let original = again.original.unwrap();
    assert_eq!(original.data.unwrap().get(), r#"{"who":"ann","number":250}"#);

    node.admin().edit_dead_letter(&group, &doses, first.into(), &payload("ann", 3)).await.unwrap();
    assert_eq!(node.admin().redrive(&group, DeadLetterSelection::All).await, Ok(1));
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
        let page = node.admin().find_dead_letters(Some(&group), far.clone(), behind, 2).await;
        let (dead_letters, n_more) = page.unwrap();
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
            node.admin().count_dead_letters(&group, DeadLetterSelection::Where(filter)).await;
        assert_eq!(counted, Ok(n_expected));
    }
    assert_eq!(node.dead_letters().await.len(), 10, "counting changed nothing");
    assert_eq!(node.admin().discard(&group, DeadLetterSelection::Where(far)).await, Ok(5));
    let remaining = node.dead_letters().await;
    assert!(
        remaining.len() == 5
            && remaining.iter().all(|dead_letter| dead_letter.message == "too large")
    );
}
