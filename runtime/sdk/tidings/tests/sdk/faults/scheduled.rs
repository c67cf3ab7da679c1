//! Events that are published later, on a whole node in memory.

use std::time::Duration;

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_types::layout::command::Command;
use tokio::time::{Instant, sleep};

use super::{Dose, Journal, dose};

/// Takes one more dose ten minutes after the first one.
struct Patient {
    journal: Journal,
}

impl Service for Patient {
    const NAME: &'static str = "patients";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::dose)
    }
}

impl Patient {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        if dose.number == 1 {
            cx.emit_in(10.mins(), Dose { number: 2, ..dose });
        }
        Ok(())
    }
}

fn patients(journal: &Journal) -> impl Fn() -> Patient + Send + Sync + 'static {
    let journal = journal.clone();
    move || Patient { journal: journal.clone() }
}

/// A scheduled event must outlive the entry that has stored it, and a crash after that.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn scheduled_event_outlives_a_purge() {
    let node = TestNode::start(patients(&Journal::default())).await;
    let wall = std::time::SystemTime::UNIX_EPOCH + Duration::from_millis(node.handle().wall_ms());
    node.publisher().publish_at(wall + 10.mins(), &dose("cid", 3)).await.unwrap();
    node.core().command(Command::Checkpoint).await.unwrap();
    let index = *node.core().checkpoints().await.last().unwrap();
    node.core().command(Command::Purge { index }).await.unwrap();
    sleep(1.mins()).await;
    let crashed = node.crash().await;
    let node = TestNode::builder().service(patients(&Journal::default())).start_on(crashed).await;
    sleep(9.mins() + 1.secs()).await;
    assert_eq!(node.published::<Dose>().await, [dose("cid", 3)]);
}

mod slow {
    use super::*;

    /// An event that a handler emits for later must come at its time, once, also if the node loses its
    /// power twice meanwhile.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn emitted_event_comes_at_its_time_despite_crashes() {
        let journal = Journal::default();
        let mut node = TestNode::start(patients(&journal)).await;
        let started = Instant::now();
        node.publish(dose("ann", 1)).await;
        node.wait_until_settled("patients").await;
        for _ in 0..2 {
            sleep(3.mins()).await;
            let crashed = node.crash().await;
            node = TestNode::builder().service(patients(&journal)).start_on(crashed).await;
        }
        sleep(started + 10.mins() - Instant::now() - 1.secs()).await;
        assert_eq!(journal.attempts("ann", 2), [0; 0], "it is early");
        sleep(1.secs() + 100.millis()).await;
        assert_eq!(journal.attempts("ann", 2), [1]);
        sleep(60.mins()).await;
        assert_eq!(journal.attempts("ann", 2), [1], "it came again");
        assert_eq!(node.published::<Dose>().await, [dose("ann", 1), dose("ann", 2)]);
    }

    /// Events must be published in the order of their times, and cancelled ones never. One whose time has
    /// passed comes at once.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn scheduled_events_can_be_listed_and_cancelled() {
        let node = TestNode::start(patients(&Journal::default())).await;
        let wall =
            std::time::SystemTime::UNIX_EPOCH + Duration::from_millis(node.handle().wall_ms());
        let mut ids = Vec::new();
        for minutes in [30, 10, 20] {
            let time = wall + minutes.mins();
            ids.push(
                node.publisher().publish_at(time, &dose("bob", minutes as u32)).await.unwrap().id,
            );
        }
        node.publisher().publish_at(wall - 5.mins(), &dose("bob", 5)).await.unwrap();
        sleep(100.millis()).await;

        let (events, n_all) = node.admin().events().scheduled(None, 2).await.unwrap();
        let shown: Vec<_> = events.iter().map(|event| event.id.as_str()).collect();
        assert_eq!((shown, n_all), (vec![ids[1].as_str(), ids[2].as_str()], 3));
        assert_eq!((events[0].topic.as_str(), events[0].key.as_deref()), ("doses", Some("bob")));

        let cancel = async |id: &str| {
            node.admin().events().cancel_scheduled(id, None, None).await.map(|it| it.count)
        };
        assert_eq!(cancel(ids[2].as_str()).await, Ok(1));
        assert_eq!(cancel(ids[2].as_str()).await, Ok(0));
        sleep(60.mins()).await;
        assert_eq!(
            node.published::<Dose>().await,
            [dose("bob", 5), dose("bob", 10), dose("bob", 30)]
        );
        assert_eq!(node.admin().events().scheduled(None, 9).await.unwrap().1, 0);
    }
}
