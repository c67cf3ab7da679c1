//! Ends a run whose topics a broker stores.
//!
//! The topics cannot be read here, and killed processes have lost their data.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings::api::routes::{ListBridges, ReadEvents};
use tidings::api::{BridgeState, DeadLetterReason, EventInfo, PageQuery};
use tidings_checker::history::HistoryEvent;
use tidings_client::Connection;
use tidings_types::offset::{EventPosition, Offset};
use tokio::time::{Instant, sleep};

use crate::harness::NoAnswer;
use crate::harness::inspect::PAGE_EVENTS;
use crate::harness::journal::Journal;
use crate::harness::nemesis::NodeSetup;
use crate::harness::recorder::Recorder;
use crate::harness::workload::number_of;

/// The time of silence that ends the drain. After this time without a handler, all events are handled: a broker gives
/// the partitions of a process that has crashed to another process within 6 s, a process joins a group of Kafka within
/// 10 s or tries again, and no retry takes so long.
const QUIET: Duration = Duration::from_secs(20);
/// The same for copying dead letters.
const COPIED: Duration = Duration::from_secs(4);
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Topic of the process that copies the dead letters.
pub const DEAD_LETTERS: &str = "dead-letters";
/// The group whose handlers fail on purpose.
pub const FAILING_GROUP: &str = "verify-flaky";

/// Waits until no handler starts any more, or until no handler has finished an event for `timeout`.
pub(super) async fn wait_until_quiet(journal: &Journal, timeout: Duration) {
    let mut started_at = Instant::now();
    let mut n_started = journal.n_started();
    let mut finished_at = Instant::now();
    let mut n_finished = journal.n_finished();
    while started_at.elapsed() < QUIET && finished_at.elapsed() < timeout {
        sleep(POLL_INTERVAL).await;
        if n_started != journal.n_started() {
            started_at = Instant::now();
            n_started = journal.n_started();
        }
        if n_finished != journal.n_finished() {
            finished_at = Instant::now();
            n_finished = journal.n_finished();
        }
    }
}

/// Copies the dead letters from the broker, and records them.
pub(super) async fn read_dead_letters(
    NodeSetup { command, port, .. }: NodeSetup,
    journal: &Journal,
    recorder: &Recorder,
) -> Result<(), NoAnswer> {
    let _process = command.start()?;
    let mut client = Connection::local(port);
    let began = Instant::now();
    let mut since = Instant::now();
    let mut n_copied = 0;
    while since.elapsed() < COPIED {
        if began.elapsed() > COPY_TIMEOUT {
            return Err("the bridge that copies them does not end".into());
        }
        sleep(POLL_INTERVAL).await;
        let bridges = client.call(ListBridges::request()).await;
        let bridge = bridges.ok().and_then(|mut bridges| bridges.pop());
        let is_connected = bridge.as_ref().is_some_and(|it| it.state == BridgeState::Running);
        let n_now = bridge.map_or(0, |bridge| bridge.copied);
        if n_now != n_copied || !is_connected {
            since = Instant::now();
            n_copied = n_now;
        }
    }
    let Some(group) = journal.names().group(FAILING_GROUP) else { return Ok(()) };
    let mut next = 0;
    let mut listed = BTreeSet::new();
    while next < n_copied {
        let query = PageQuery::forwards(next, PAGE_EVENTS);
        let page = client.call(ReadEvents::request(DEAD_LETTERS, &query)).await?;
        // The bridge also counts the duplicates that the topic has dropped.
        if page.events.is_empty() {
            break;
        }
        for event in &page.events {
            let Some((offset, seen)) = dead_letter(group, event) else { continue };
            // Another process can have given it up again.
            if listed.insert(offset) {
                recorder.record(seen);
            }
        }
        next = page.next.ok_or("a page does not say where the next page begins")?;
    }
    Ok(())
}

fn dead_letter(group: u32, event: &EventInfo) -> Option<(u64, HistoryEvent)> {
    let header = |name: &str| {
        let found = event.headers.iter().find(|(own, _)| own == name);
        found.map(|(_, value)| value.as_str())
    };
    let (partition, offset) = header("deadletterposition")?.split_once(':')?;
    let offset = Offset::new(offset.parse().ok()?);
    let offset = EventPosition { partition: partition.parse().ok()?, offset }.number();
    let seen = HistoryEvent::DeadLetter {
        group,
        topic: 1,
        offset,
        event: number_of(&event.id)?,
        attempts: header("deadletterattempts")?.parse().ok()?,
        is_fatal: header("deadletterreason")? != DeadLetterReason::AttemptsExhausted.as_str(),
    };
    Some((offset, seen))
}
