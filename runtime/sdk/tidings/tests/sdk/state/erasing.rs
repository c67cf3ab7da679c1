//! An erasure leaves nothing of its keys, whatever handlers, operators and leaders do meanwhile.

use std::sync::Arc;

use tidings::api::{EraseInfo, EraseRequest};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::error::{EraseError, FindError};
use tidings_admin::{Admin, DeadLetterSelection, NodeInternals};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest, REPORT_TYPE};
use tidings_types::layout::command::Command;
use tokio::time::sleep;

use super::{
    Accounts, Counted, Step, Told, accounts, group, lines, note, state_after, told, totals,
};

fn of_ann() -> EraseRequest {
    let topics = Some(vec!["*".to_owned()]);
    EraseRequest { keys: vec!["ann".to_owned()], topics, ..EraseRequest::default() }
}

fn discarding() -> EraseRequest {
    EraseRequest { discard_unhandled: true, ..of_ann() }
}

fn scope() -> ErasureScope {
    ErasureScope { keys: [KeyDigest::of(b"ann")].into(), topics: None }
}

async fn erase(admin: &Arc<Admin>, mut request: EraseRequest) -> Result<EraseInfo, EraseError> {
    loop {
        match admin.erasures().erase(request.clone(), None).await? {
            EraseInfo { cursor: cursor @ Some(_), .. } => request.cursor = cursor,
            erased => return Ok(erased),
        }
    }
}

/// The result of a dry run.
async fn found(leader: &TestNode, key: &str) -> Vec<String> {
    let request = EraseRequest { keys: vec![key.to_owned()], dry_run: true, ..of_ann() };
    let found = erase(leader.admin(), request).await.expect("the node leads").found.into_iter();
    found
        .map(|it| {
            format!("{} {} {}", it.count, it.kind, it.topic.or(it.service).unwrap_or_default())
        })
        .collect()
}

/// The data that [`fill`] gives a key.
const FILLED: [&str; 7] = [
    "2 events commands",
    "1 events counts",
    "1 timer_events tidings.timers.accounts",
    "1 scheduled_events commands",
    "1 dead_letters commands",
    "1 states accounts",
    "1 timers accounts",
];
const NOTHING: [&str; 0] = [];

async fn fill(node: &TestNode, key: &str) {
    let timer = |name: &str, delay| Step::SetTimer(name.to_owned(), delay);
    let steps = [
        note("old"),
        Step::Emit,
        Step::TellIn(60.mins()),
        timer("now", 0.secs()),
        timer("later", 60.mins()),
    ];
    node.publish(told(key, steps)).await;
    node.publish(told(key, [Step::Fatal])).await;
    sleep(200.millis()).await;
    node.wait_until_settled("accounts").await;
}

#[tokio::test(start_paused = true)]
async fn only_the_chosen_key_is_erased_in_the_chosen_places() {
    let node = accounts().start().await;
    fill(&node, "ann").await;
    fill(&node, "bob").await;
    assert_eq!(found(&node, "ann").await, FILLED);
    let misspelled =
        EraseRequest { topics: Some(vec!["commands".into(), "cuonts".into()]), ..of_ann() };
    let refused = erase(node.admin(), misspelled).await;
    assert!(matches!(refused, Err(EraseError::Find(FindError::NotFound { .. }))), "{refused:?}");

    let of_service = EraseRequest { services: Some(vec!["acc*".into()]), topics: None, ..of_ann() };
    let erased = erase(node.admin(), of_service).await;
    assert_eq!(erased.unwrap().searched, 4, "it reads the rows of both keys, and no settled event");
    assert_eq!(found(&node, "ann").await, ["1 events counts"]);
    assert_eq!((totals(&node).await.n_timers, node.dead_letters().await.len()), (1, 1));
    assert_eq!(
        state_after::<Accounts>(node.publisher(), told("ann", [note("new")])).await,
        lines(&["new"])
    );

    erase(node.admin(), EraseRequest { topics: Some(vec!["cou*".into()]), ..of_ann() })
        .await
        .unwrap();
    assert_eq!(found(&node, "ann").await, ["1 events commands", "1 states accounts"]);
    erase(node.admin(), EraseRequest { topics: Some(vec!["commands".into()]), ..of_ann() })
        .await
        .unwrap();
    assert_eq!(found(&node, "ann").await, NOTHING);
    assert_eq!(found(&node, "bob").await, FILLED);
}

#[tokio::test(start_paused = true)]
async fn a_missing_or_empty_list_of_places_is_refused() {
    let node = accounts().start().await;
    fill(&node, "ann").await;
    let unscoped = erase(node.admin(), EraseRequest { topics: None, ..of_ann() }).await;
    let topics = "commands, counts".to_owned();
    let services = "accounts".to_owned();
    assert_eq!(unscoped.unwrap_err(), EraseError::NoScope { topics, services });
    for (body, field) in [
        (r#"{"keys": ["ann"], "topics": []}"#, "topics"),
        (r#"{"keys": ["ann"], "services": []}"#, "services"),
        (r#"{"keys": ["ann"], "topics": [], "services": ["accounts"]}"#, "topics"),
        (r#"{"keys": ["ann"], "topics": ["commands"], "services": []}"#, "services"),
    ] {
        let refused = erase(node.admin(), serde_json::from_str(body).unwrap()).await;
        assert_eq!(refused.unwrap_err(), EraseError::EmptyList { field: field.to_owned() });
    }
    assert_eq!(found(&node, "ann").await, FILLED);
}

/// The first unhandled event blocks its key, or is in a handler that ends after the erasure.
#[tokio::test(start_paused = true)]
async fn unhandled_events_need_the_flag_and_bring_nothing_back() {
    let node = accounts().start().await;
    let slow = || Step::Sleep(3.secs());
    let succeeds = vec![slow(), note("old"), Step::Emit, Step::TellIn(60.mins())];
    for steps in [vec![Step::FailBefore(u32::MAX)], succeeds, vec![slow(), Step::Fatal]] {
        fill(&node, "ann").await;
        node.publisher()
            .publish_all(&[told("ann", steps), told("ann", [note("old")])])
            .await
            .unwrap();
        let before = found(&node, "ann").await;
        let places = "2 of commands by accounts".to_owned();
        assert_eq!(
            erase(node.admin(), of_ann()).await.err(),
            Some(EraseError::Unhandled { places })
        );
        assert_eq!(found(&node, "ann").await, before);

        erase(node.admin(), discarding()).await.unwrap();
        assert_eq!(
            state_after::<Accounts>(node.publisher(), told("ann", [note("new")])).await,
            lines(&["new"])
        );
        assert_eq!(found(&node, "ann").await, ["1 events commands", "1 states accounts"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_stops_the_events_and_timers_of_its_key_only() {
    let node = accounts().start().await;
    for key in ["ann", "bob"] {
        let steps = [Step::SetTimer("timer".to_owned(), 1.secs()), Step::TellIn(1.secs())];
        state_after::<Accounts>(node.publisher(), told(key, steps)).await;
    }
    let hold = node.handle().control().hold_keys(scope());
    node.publish(told("ann", [note("new")])).await;
    sleep(2.secs()).await;
    let held = [
        "2 events commands",
        "1 unhandled_events commands",
        "1 scheduled_events commands",
        "1 timers accounts",
    ];
    assert_eq!(found(&node, "ann").await, held);
    assert_eq!(node.state::<Accounts>("bob").await.unwrap().len(), 2);
    drop(hold);
    sleep(1.secs()).await;
    assert_eq!(node.state::<Accounts>("ann").await.unwrap().len(), 3);
}

/// The leader has these events in memory, and nobody has skipped them: as after a seek or a redrive during an erasure.
#[tokio::test(start_paused = true)]
async fn the_leader_delivers_no_copy_of_an_erased_event() {
    let node = accounts().start().await;
    node.publish(told("ann", [Step::Fatal])).await;
    node.wait_until_settled("accounts").await;
    node.admin().groups().pause(&group()).await.unwrap();
    node.admin().dead_letters().redrive(&group(), DeadLetterSelection::All).await.unwrap();
    node.publisher()
        .publish_all(&["ann", "bob", "ann"].map(|key| told(key, [note("old")])))
        .await
        .unwrap();
    let through = node.handle().read_state(|state| state.applied()).await.unwrap();
    node.publish(told("ann", [note("new")])).await;
    node.handle()
        .run(Command::Erase {
            scope: scope(),
            through,
            cut: ErasureCut::default(),
            is_urgent: false,
        })
        .await
        .unwrap();
    node.admin().groups().resume(&group()).await.unwrap();
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Accounts>("ann").await, lines(&["new"]));
    assert_eq!(node.state::<Accounts>("bob").await, lines(&["old"]));
    assert!(node.dead_letters().await.is_empty());
}

/// A publisher and an operator who redrives never rest. The events that remain must be exactly the events in the state.
#[tokio::test(start_paused = true)]
async fn a_busy_key_is_cut_at_one_point() {
    let node = accounts().start().await;
    fill(&node, "ann").await;
    node.publish(told("bob", [Step::Fatal])).await;
    let publish = async {
        for number in 0..60 {
            node.publish(told("ann", [note(number), Step::Emit])).await;
        }
    };
    let redrive = async {
        for _ in 0..60 {
            node.admin().dead_letters().redrive(&group(), DeadLetterSelection::All).await.unwrap();
        }
    };
    tokio::join!(publish, redrive, erase(node.admin(), discarding())).2.unwrap();
    node.wait_until_settled("accounts").await;

    let kept = node.published::<Told>().await.into_iter().filter(|it| it.account == "ann");
    let kept: Vec<_> = kept.map(|mut it| it.steps.remove(0)).collect();
    assert!((1..60).contains(&kept.len()), "the erasure has missed the load: {kept:?}");
    assert_eq!(Vec::from_iter(node.state::<Accounts>("ann").await.unwrap().iter().map(note)), kept);
    assert!(node.published::<Counted>().await.iter().map(|it| it.n_lines).eq(1..=kept.len()));
    assert_eq!(node.dead_letters().await.len(), 1);
}

/// The outbox `shop` has rejected rows for two topics.
#[tokio::test(start_paused = true)]
async fn only_the_reports_for_the_chosen_topics_are_erased() {
    const REPORTS: &str = "bridge.shop.refused";
    let node = accounts().start().await;
    fill(&node, "someone").await;
    for (key, topic) in [
        ("own", "counts"),
        ("early", "countries"),
        ("other", "orders"),
        ("both", "counts"),
        ("both", "orders"),
    ] {
        let payload = format!(r#"{{"topic":"{topic}"}}"#);
        let payload = payload.as_bytes();
        let report = RawEvent { event_type: REPORT_TYPE, key, payload, ..RawEvent::default() };
        node.publisher().publish_raw(REPORTS, &report).await.unwrap();
    }
    let erase_in = |topic: &str, key: &str| {
        let topics = Some(vec![topic.to_owned()]);
        erase(node.admin(), EraseRequest { keys: vec![key.to_owned()], topics, ..of_ann() })
    };
    erase_in("counts", "own").await.unwrap();
    assert_eq!(found(&node, "own").await, NOTHING);
    erase_in("count*", "early").await.unwrap();
    assert_eq!(found(&node, "early").await, NOTHING, "its topic does not exist yet");
    erase_in("counts", "other").await.unwrap();
    assert_eq!(found(&node, "other").await, ["1 refusal_reports bridge.shop.refused"]);

    let error = erase_in("counts", "both").await.unwrap_err().to_string();
    assert!(error.contains("with only --topic bridge.shop.refused"), "{error}");
    assert_eq!(found(&node, "both").await, ["2 refusal_reports bridge.shop.refused"]);
    erase_in(REPORTS, "both").await.unwrap();
    erase_in("counts", "both").await.unwrap();
    assert_eq!(found(&node, "both").await, NOTHING);
}

mod slow {
    use super::*;

    /// The leader is cut off a little later each time, while a handler of the key runs.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_repeat_completes_an_interrupted_erasure() {
        let cluster = accounts().start_cluster(3).await;
        let mut n_interrupted = 0;
        for n_turns in 0..8 {
            let first = cluster.leader().await;
            let leader = cluster.node(first);
            fill(leader, "ann").await;
            leader.publish(told("ann", [Step::Sleep(1.secs()), note("old"), Step::Emit])).await;
            let interrupt = async {
                for _ in 0..n_turns {
                    tokio::task::yield_now().await;
                }
                cluster.isolate(first);
            };
            let (result, ()) = tokio::join!(erase(leader.admin(), discarding()), interrupt);
            n_interrupted += u32::from(matches!(result, Err(EraseError::Interrupted { .. })));
            cluster.reconnect(first);
            sleep(2.secs()).await;

            let leader = cluster.node(cluster.leader().await);
            erase(leader.admin(), discarding()).await.unwrap();
            sleep(1.secs()).await;
            assert_eq!(found(leader, "ann").await, NOTHING);
            assert_eq!(totals(leader).await.n_bytes, 0);
        }
        assert!(n_interrupted > 0);
    }

    /// The text of a panic stands for a quoted event. The instance keeps its own copy, and reports it every second.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn no_node_shows_an_earlier_error_text() {
        for is_instance in [false, true] {
            let cluster =
                if is_instance { TestNode::builder() } else { accounts() }.start_cluster(3).await;
            let credential =
                cluster.create_credential("accounts", &["accounts=commands"], &[]).await;
            let _instance = if is_instance {
                Some(cluster.start_instance(&credential, accounts()).await.unwrap())
            } else {
                None
            };
            let is_shown = async || {
                let mut shown = String::new();
                for admin in cluster.running().map(NodeInternals::admin) {
                    shown += &format!("{:?}", admin.health().overview().await);
                    shown += &format!("{:?}", admin.health().incidents().await);
                    shown += &format!("{:?}", admin.services().supervision_tree(None).await);
                }
                shown.contains("not yet")
            };
            cluster.publish(told("ann", [Step::PanicBefore(2)])).await;
            cluster.wait_until_settled("accounts").await;
            sleep(2.secs()).await;
            if !is_instance {
                let of_bob = EraseRequest { keys: vec!["bob".to_owned()], ..of_ann() };
                erase(cluster.node(cluster.leader().await).admin(), of_bob).await.unwrap();
            }
            assert!(is_shown().await);
            erase(cluster.node(cluster.leader().await).admin(), of_ann()).await.unwrap();
            assert!(!is_shown().await);
            sleep(3.secs()).await;
            assert!(!is_shown().await);
        }
    }
}
