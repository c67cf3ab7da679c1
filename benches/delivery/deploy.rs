//! A rolling deploy that adds an event type and a topic, under load and with kills.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_benches::Result;
use tidings_client::{Connection, PublishOutcome};
use tokio::time::sleep;

use crate::Figure;
use crate::cluster::{Cluster, publish};
use crate::service::{Job, Ordered, Refunded, Shipped};

const N_KEYS: u64 = 100;
const PUBLISH_EVENTS: u64 = 10;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
/// How long each stage lasts. It is longer than the leader waits for a silent node.
const STAGE: Duration = Duration::from_secs(2);
/// With fewer acknowledged events, a run shows nothing.
const EVENTS_MIN: usize = 1_000;

pub(crate) async fn run() -> Result<Figure> {
    let mut cluster = Cluster::start(3, "old").await?;
    cluster.stop(1).await?;
    cluster.revive(1, "new").await?;
    let has_joined = |group: tidings::api::ServiceInfo| {
        group.members.len() == 3 && group.subscriptions.len() == 2
    };
    cluster.wait_for_group("the new version", has_joined).await?;

    let is_over = Cell::new(false);
    let (acked, deployed) = tokio::join!(load(cluster.http_ports(), &is_over), async {
        let deployed = deploy(&mut cluster).await;
        is_over.set(true);
        deployed
    });
    deployed?;
    cluster.wait_until_settled().await?;

    // A kill may repeat events, so only the first success of each event has to be in order.
    let mut skipped = acked.clone();
    let mut newest = BTreeMap::new();
    let mut n_late = 0;
    for success in cluster.successes("")? {
        if skipped.remove(&success.number) {
            let newest = newest.entry(success.key).or_insert(success.number);
            n_late += u64::from(success.number < *newest);
            *newest = success.number.max(*newest);
        }
    }
    Ok(Figure {
        seen: format!("{} of {} skipped, {n_late} out of order", skipped.len(), acked.len()),
        target: "none skipped, none out of order".to_owned(),
        is_met: skipped.is_empty() && n_late == 0 && acked.len() >= EVENTS_MIN,
    })
}

/// Kills the only node with the new version, then a node with the old version, and then upgrades
/// the old nodes.
async fn deploy(cluster: &mut Cluster) -> Result<()> {
    for (id, version) in [(1, "new"), (2, "old"), (3, "new"), (2, "new")] {
        sleep(STAGE).await;
        cluster.kill(id);
        sleep(STAGE).await;
        cluster.revive(id, version).await?;
    }
    sleep(STAGE).await;
    Ok(())
}

/// Publishes the three types in turn, one request at a time, so that the numbers of the acknowledged
/// events are in the order of the log. Returns these numbers.
async fn load(ports: Vec<u16>, is_over: &Cell<bool>) -> BTreeSet<u64> {
    let mut clients: Vec<_> = ports.into_iter().map(Connection::local).collect();
    let mut acked = BTreeSet::new();
    for round in (0..).take_while(|_| !is_over.get()) {
        let numbers = round * PUBLISH_EVENTS..(round + 1) * PUBLISH_EVENTS;
        let jobs = numbers.clone().map(|number| Job { number, ..Job::new(number % N_KEYS, 5) });
        let client = clients.first_mut().expect("there are nodes");
        let outcome = match round % 3 {
            0 => publish::<Ordered>(client, jobs).await,
            1 => publish::<Refunded>(client, jobs).await,
            _ => publish::<Shipped>(client, jobs).await,
        };
        match outcome {
            PublishOutcome::Stored { .. } => acked.extend(numbers),
            _ => clients.rotate_left(1),
        }
        sleep(PUBLISH_INTERVAL).await;
    }
    acked
}
