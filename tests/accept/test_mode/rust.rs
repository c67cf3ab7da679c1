//! `TestServer`, with which a thin service in Rust is tested.

use std::time::Duration;

use tidings::prelude::*;
use tidings::testkit::TestServer;
use tokio::time::{sleep, timeout};

use crate::harness::binary;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "loans", type = "loan.due.v1", key = book)]
struct Due {
    book: String,
    n_reminders: u32,
}

/// Reminds of a book once a day, three times in all. Each first attempt fails.
struct Library;

impl Service for Library {
    const NAME: &'static str = "library";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::remind)
    }
}

impl Library {
    async fn remind(&mut self, due: Due, cx: &mut Cx) -> Handled {
        if due.book.is_empty() {
            return Err(Failure::fatal("no such book"));
        }
        if cx.attempt() == 1 {
            return Err(Failure::retryable("no answer"));
        }
        if due.n_reminders < 3 {
            cx.emit_in(24.hours(), Due { n_reminders: due.n_reminders + 1, ..due });
        }
        Ok(())
    }
}

fn due(book: &str) -> Due {
    Due { book: book.to_owned(), n_reminders: 1 }
}

/// The instance must see each jump of the node's clock. With a clock of its own, it would schedule the third reminder
/// for the day of the second.
#[tokio::test]
async fn services_follow_the_clock_of_the_node_also_after_a_deploy() {
    let services = || TestServer::builder().service(|| Library);
    let node = services().start_with_binary(binary()).await;
    assert_eq!(node.published::<Due>().await.len(), 0);

    node.publish(due("dune")).await;
    node.wait_until_settled("library").await;
    assert_eq!(node.attempts(), 2);
    node.advance(25.hours()).await;
    assert_eq!(node.published::<Due>().await.len(), 2);

    let node = services().start_on(node).await;
    node.advance(24.hours()).await;
    let reminders = node.published::<Due>().await;
    assert_eq!(reminders.iter().map(|due| due.n_reminders).collect::<Vec<_>>(), [1, 2, 3]);

    node.publish(due("")).await;
    node.wait_until_settled("library").await;
    assert_eq!(node.dead_letters().await[0].message, "no such book");
}

/// Takes a while for each event.
struct Archive;

impl Service for Archive {
    const NAME: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::file)
    }
}

impl Archive {
    async fn file(&mut self, _: Due, _: &mut Cx) -> Handled {
        sleep(Duration::from_millis(300)).await;
        Ok(())
    }
}

#[tokio::test]
async fn a_deploy_waits_for_running_handlers() {
    let services = || TestServer::builder().service(|| Archive);
    let node = services().start_with_binary(binary()).await;
    node.publish(due("dune")).await;
    let started = async {
        while node.attempts() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(25), started).await.unwrap();

    let node = services().start_on(node).await;
    node.wait_until_settled("archive").await;
    assert_eq!(node.attempts(), 0, "the new version has got the event again");
}
