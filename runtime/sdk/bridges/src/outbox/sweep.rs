//! The sweep, which deletes the [erased](super::erased) rows from the database, whether they are published or not.
//!
//! The cluster knows only the digests of erased keys, and a schema can take a key from the payload. So a sweep reads
//! all rows, and serves all erasures so far. It has its own connection, and does not depend on the relay: rows can
//! wait for longer than the cluster remembers an erasure.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_node::handle::NodeHandle;
use tidings_types::name::TopicName;
use tidings_types::offset::LogIndex;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::outbox::database::{Database, Table};
use crate::outbox::erased::Erased;
use crate::outbox::failure::Failure;
use crate::outbox::relay::connect;
use crate::outbox::row::Row;
use crate::outbox::settings::Outbox;

/// How often the leader looks for new erasures.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader looks whether the database has fallen back to a copy from before the last sweep.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after each step of a sweep, as a multiple of the time that the step has taken.
const PAUSE_FACTOR: u32 = 4;
const FAILED_WARNING: &str = "sweep";
pub(super) const FORGOTTEN_WARNING: &str = "forgotten";

/// Sweeps after each erasure while this node leads, also if an operator has paused the outbox.
pub(super) async fn sweep_for_ever(outbox: &Outbox, node: &NodeHandle) {
    let mut swept = None;
    let mut recheck_at = Instant::now();
    loop {
        sleep(LOOK_INTERVAL).await;
        let Some(through) = last_erased_entry(node).await else {
            outbox.status.set_warning(FAILED_WARNING, None);
            continue;
        };
        if swept == Some(through) && Instant::now() < recheck_at {
            continue;
        }
        let result = Box::pin(sweep(outbox, node, through)).await;
        swept = result.is_ok().then_some(through);
        recheck_at = Instant::now() + RECHECK_INTERVAL;
        let warning = result.err().map(|failure| {
            format!("The database may still have rows of erased keys, and the leader keeps trying: {failure}")
        });
        outbox.status.set_warning(FAILED_WARNING, warning);
    }
}

/// The entry that a sweep has to reach. `None` if this node does not lead, or no key was ever erased.
async fn last_erased_entry(node: &NodeHandle) -> Option<LogIndex> {
    if !node.is_leader() {
        return None;
    }
    let last = node.read_state(|state| {
        state.erasures().has_erased_after(None).then_some(state.erasures().last_erased_entry())
    });
    last.await.ok().flatten()
}

/// Deletes the rows of the erasures up to the entry `through`, unless the database notes that this is done.
async fn sweep(outbox: &Outbox, node: &NodeHandle, through: LogIndex) -> Result<(), Failure> {
    let database = connect(outbox, node).await?;
    let erased_through = database.erased_through().await?;
    if erased_through == Some(through) {
        return Ok(());
    }
    let erased = Erased::after(erased_through, node, &database).await?;
    let forgotten = node.read_state(|state| state.erasures().last_forgotten_erasure());
    let forgotten = forgotten.await.map_err(CommandError::from)?;
    if let Some(reached) = erased_through.filter(|&reached| reached < forgotten) {
        let warning = format!(
            "The cluster forgot the erasures with IDs {} to {} before their rows were deleted from the \
             database. Repeat these erasures. Afterwards, pause and resume the outbox.",
            reached.next().get(),
            forgotten.get()
        );
        outbox.status.set_warning(FORGOTTEN_WARNING, Some(warning));
    }
    let mut n_deleted = 0;
    if !erased.is_empty() {
        // In this order, a row cannot escape by moving to the log.
        for table in [Table::Outbox, Table::Log] {
            n_deleted += sweep_table(node, &database, table, &erased).await?;
        }
    }
    database.note_erased_through(through).await?;
    info!(outbox = outbox.name, through = through.get(), n_deleted, "erased rows were deleted");
    Ok(())
}

/// Deletes the erased rows among those that a table has now, and returns their number.
async fn sweep_table(
    node: &NodeHandle,
    database: &Database<'_>,
    table: Table,
    erased: &Erased,
) -> Result<usize, Failure> {
    let end = database.last_position(table).await?;
    let mut after = 0;
    let mut n_deleted = 0;
    while after < end {
        let began = Instant::now();
        let mut rows = database.read(table, after).await?;
        let Some(last) = rows.last() else { break };
        after = last.position;
        fill_in_keys(node, &mut rows).await?;
        rows.retain(|row| erased.covers(row));
        database.delete(table, &rows).await?;
        n_deleted += rows.len();
        sleep(PAUSE_FACTOR * began.elapsed()).await;
    }
    Ok(n_deleted)
}

/// Gives the rows the keys that their schemas take from the payloads.
async fn fill_in_keys(node: &NodeHandle, rows: &mut [Row]) -> Result<(), Failure> {
    let mut by_topic = BTreeMap::<String, Vec<&mut Row>>::new();
    for row in rows {
        by_topic.entry(row.topic.clone()).or_default().push(row);
    }
    for (name, mut rows) in by_topic {
        let topic = TopicName::new(name).ok().and_then(|name| node.publisher().known_topic(&name));
        let Some(topic) = topic else { continue };
        let events: Vec<_> = rows.iter().map(|row| row.event()).collect();
        let keys = node.keys_from_payloads(topic, &events).await?;
        for (idx, key) in keys {
            rows.get_mut(idx).expect("it was checked").fields.key = key;
        }
    }
    Ok(())
}
