//! A compacted topic on a whole node: its size, its readers, and the groups that replay it.

use tidings::api::{ProblemKind, ResetRequest};
use tidings_admin::SeekTo;
use tidings_types::name::GroupName;

use super::*;

/// Its state has the numbers of a key.
struct Lister;

impl Service for Lister {
    const NAME: &'static str = "lister";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::dose)
    }
}

impl Stateful for Lister {
    type State = Vec<u32>;
}

impl Lister {
    async fn dose(&mut self, numbers: &mut Vec<u32>, dose: Dose, _: &mut Cx) -> Handled {
        numbers.push(dose.number);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn replay_of_a_compacted_topic_gets_the_newest_event_of_each_key() {
    let node = TestNode::start(drinkers(&Journal::default())).await;
    let topic = TopicName::new("doses").unwrap();
    for who in ["ann", "bob"] {
        let versions: Vec<_> = (100..200).map(|number| dose(who, number)).collect();
        node.publisher().publish_all(&versions).await.unwrap();
    }
    node.wait_until_settled("drinkers").await;
    let changed =
        node.admin().topics().change_retention(&topic, |it| it.compacts = true, false).await;
    let before = changed.unwrap().topic;
    purge(&node).await;
    sleep(15.secs()).await;
    let after = node.admin().topics().get(&topic).await.unwrap();
    assert_eq!((after.start, after.end, after.events), (0, 200, 2));
    assert!(after.uncompressed_bytes < before.uncompressed_bytes / 50, "{after:?}");
    assert!(after.bytes < before.bytes / 4, "{after:?}");
    assert_eq!(node.published::<Dose>().await, [dose("ann", 199), dose("bob", 199)]);
    let removed = node.admin().deliveries().history_at(&topic, Offset::new(5), false).await;
    assert!(removed.unwrap_err().to_string().contains("compacted"));

    let stopped = node.crash().await;
    let journal = Journal::default();
    let for_workers = journal.clone();
    let services = TestNode::builder()
        .service(|| Lister)
        .service(move || Fixed { journal: for_workers.clone() });
    let node = services.start_on(stopped).await;
    node.wait_until_settled("broken").await;
    node.wait_until_settled("lister").await;
    assert_eq!(journal.all().iter().map(|seen| seen.1).collect::<Vec<_>>(), [199, 199]);
    assert_eq!(node.state::<Lister>("bob").await, Some(vec![199]));
    let problems = node.admin().health().overview().await.unwrap().problems;
    let missed = problems
        .iter()
        .filter(|it| matches!(it.kind, ProblemKind::EventsLost | ProblemKind::EventsMissed));
    // A group without state wants only the newest event of each key.
    assert_eq!(Vec::from_iter(missed.map(|it| it.service.as_deref())), [Some("lister")]);

    // The status of a group, a reset and a seek must all count the gaps.
    let lister = GroupName::new("lister").unwrap();
    let broken = GroupName::new("broken").unwrap();
    let n_missing = async |group: &GroupName| {
        let subscriptions = node.admin().groups().get(group).await.unwrap().subscriptions;
        subscriptions.iter().map(|it| it.missing).sum::<u64>()
    };
    assert_eq!((n_missing(&lister).await, n_missing(&broken).await), (198, 198));
    for dry_run in [true, false] {
        let request = ResetRequest { dry_run, accept_gap: true, ..ResetRequest::default() };
        let reset = node.admin().seeks().reset_state(&lister, request).await.unwrap();
        assert_eq!((reset.topics[0].delivers, reset.topics[0].missing), (2, 198));
        let to = SeekTo::Offset(Offset::new(150));
        let seek = node.admin().seeks().seek(&broken, &topic, to, dry_run).await.unwrap();
        assert_eq!((seek.redelivers, seek.missing), (1, 49));
    }
    node.wait_until_settled("lister").await;
    assert_eq!(n_missing(&lister).await, 198);
}
