//! Projections on a whole node: redelivery, a crash between commit and ack, and a corrupted file.

use std::fs::{create_dir_all, write};
use std::future::pending;
use std::path::Path;

use tidings::api::ServiceState;
use tidings::prelude::*;
use tidings::projection::Error;
use tidings::redb::{Database, ReadableTable, TableDefinition};
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;
use tokio::time::sleep;

use super::{Dose, dose};

const TAKEN: TableDefinition<'_, &str, u64> = TableDefinition::new("taken");

/// What the handler does after it has committed a batch that contains a first attempt.
#[derive(Clone, Copy)]
enum AfterCommit {
    Ack,
    Fail,
    Hang,
}

/// Counts doses.
struct Counter {
    projection: Projection,
    after_commit: AfterCommit,
}

impl Service for Counter {
    const NAME: &'static str = "counter";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.broadcast().workers(1).on(Self::dose.timeout(10.mins()))
    }
}

impl Counter {
    async fn dose(&mut self, batch: Batch<Dose>, _: &mut BatchCx) -> Handled {
        let is_first = batch.iter().any(|item| item.attempt() == 1);
        let write = self.projection.apply(batch, |tables, doses| {
            let mut taken = tables.open_table(TAKEN)?;
            for Dose { who, .. } in doses.into_iter().map(|item| item.event) {
                let before = taken.get(who.as_str())?.map_or(0, |row| row.value());
                taken.insert(who.as_str(), before + 1)?;
            }
            Ok(())
        });
        write.await?;
        match self.after_commit {
            AfterCommit::Fail if is_first => Err(Failure::retryable("ack lost")),
            AfterCommit::Hang => pending().await,
            _ => Ok(()),
        }
    }
}

fn at(dir: &Path) -> Projection {
    Projection::at(dir.join("services").join("counter.redb")).table(TAKEN)
}

fn counter(dir: &Path, after_commit: AfterCommit) -> impl Fn() -> Counter + Send + Sync + 'static {
    let projection = at(dir);
    move || Counter { projection: projection.clone(), after_commit }
}

fn taken(projection: &Projection, who: &str) -> Result<Option<u64>, Error> {
    projection.read(|tables| Ok(tables.open_table(TAKEN)?.get(who)?.map(|row| row.value())))
}

/// A redelivered event must change the projection once. Every first attempt fails after its commit.
#[tokio::test(start_paused = true)]
async fn redelivered_events_change_a_projection_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(counter(dir.path(), AfterCommit::Fail)).await;
    let names = (0..20).map(|n| format!("who-{n}")).collect::<Vec<_>>();
    let doses: Vec<_> = names.iter().map(|who| dose(who, 1)).collect();
    node.publisher().publish_all(&doses).await.unwrap();
    node.wait_until_settled("counter").await;
    assert_eq!(node.attempts(), 40);
    drop(node.stop().await);
    let projection = at(dir.path());
    assert!(names.iter().all(|who| taken(&projection, who).unwrap() == Some(1)));
}

/// A crash between commit and ack must lose nothing and apply nothing twice. The power fails while
/// the handler hangs after its commit; then a node starts with the same disk and file.
#[tokio::test(start_paused = true)]
async fn crash_between_commit_and_ack_changes_a_projection_once() {
    let dir = tempfile::tempdir().unwrap();
    let hanging = counter(dir.path(), AfterCommit::Hang);
    let projection = hanging().projection;
    let node = TestNode::start(hanging).await;
    node.publish(dose("ann", 1)).await;
    while taken(&projection, "ann").unwrap().is_none() {
        sleep(1.millis()).await;
    }
    drop(projection);
    let stopped = node.crash().await;

    let node = TestNode::builder().service(counter(dir.path(), AfterCommit::Ack));
    let node = node.start_on(stopped).await;
    node.publish(dose("ann", 2)).await;
    node.wait_until_settled("counter").await;
    assert_eq!(node.attempts(), 2, "the first event is redelivered");
    drop(node.stop().await);
    assert_eq!(taken(&at(dir.path()), "ann").unwrap(), Some(2));
}

/// A corrupted file must keep the service down, with the file's name as the reason. Its events must queue
/// up instead of becoming dead letters.
#[tokio::test(start_paused = true)]
async fn corrupted_projection_keeps_its_events_waiting() {
    let dir = tempfile::tempdir().unwrap();
    create_dir_all(dir.path().join("services")).unwrap();
    write(dir.path().join("services").join("counter.redb"), b"no tables").unwrap();
    let new_counter = counter(dir.path(), AfterCommit::Ack);
    let node = TestNode::builder().service_with(move |_| {
        let counter = new_counter();
        async move {
            counter.projection.open()?;
            Ok(counter)
        }
    });
    let node = node.start().await;
    node.publish(dose("ann", 1)).await;
    sleep(1.mins()).await;
    let group = GroupName::new("counter").expect("the name is valid");
    let group = node.admin().groups().get(&group).await.unwrap();
    assert_eq!((group.state, group.lag, group.dead_letters), (ServiceState::Restarting, 1, 0));
    let reason = group.reason.unwrap();
    assert!(reason.contains("counter.redb is corrupted: "), "{reason}");
}

/// The file is outside of the data directory, so a restore leaves it in place.
#[tokio::test(start_paused = true)]
async fn a_projection_of_another_cluster_takes_no_events() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(counter(dir.path(), AfterCommit::Ack)).await;
    node.publish(dose("ada", 1)).await;
    node.wait_until_settled("counter").await;
    let cluster = node.publisher().cluster_id();
    drop(node.stop().await);
    {
        let database = Database::open(dir.path().join("services/counter.redb")).unwrap();
        let transaction = database.begin_write().unwrap();
        let mut table =
            transaction.open_table(TableDefinition::<(), &str>::new("seen_in")).unwrap();
        assert_eq!(table.insert((), "lost").unwrap().unwrap().value(), cluster);
        drop(table);
        transaction.commit().unwrap();
    }
    let node = TestNode::start(counter(dir.path(), AfterCommit::Ack)).await;
    node.publish(dose("ada", 2)).await;
    sleep(5.secs()).await;
    let problems = format!("{:?}", node.admin().health().status().await.unwrap().problems);
    assert!(problems.contains("another cluster, lost"), "{problems}");
}

mod slow {
    use super::*;

    /// Programs choose their ids independently of each other. Only the same id from the same source is a repeat.
    /// It comes after the log has forgotten the id, so the projection must recognize it.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn equal_ids_from_two_sources_both_change_a_projection() {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start(counter(dir.path(), AfterCommit::Ack)).await;
        for source in ["/ward", "/pharmacy", "/ward"] {
            let event = RawEvent {
                id: Some("1"),
                event_type: "dose.given.v1",
                key: "ada",
                headers: &[("source", source)],
                payload: br#"{"who":"ada","number":1}"#,
            };
            assert!(!node.publisher().publish_raw("doses", &event).await.unwrap().is_duplicate);
            sleep(6.mins()).await;
        }
        sleep(6.mins()).await;
        node.publish(dose("bob", 1).with_id("1").with_header("source", "/ward")).await;
        for record in ["a", "b", "b"] {
            let bridged = dose("cy", 1).with_id("2").with_header("tidings-record", record);
            node.publish(bridged).await;
            sleep(12.mins()).await;
        }
        node.wait_until_settled("counter").await;
        drop(node.stop().await);
        assert_eq!(taken(&at(dir.path()), "cy").unwrap(), Some(2), "another record is no repeat");
        assert_eq!(taken(&at(dir.path()), "ada").unwrap(), Some(2));
        assert_eq!(taken(&at(dir.path()), "bob").unwrap(), Some(1), "another key is no repeat");
    }
}
