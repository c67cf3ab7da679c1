//! The bridge that reads an ingress topic, through which other publishers reach a cell's shared topic.
//!
//! A cell reads the partitions that it owns at present. Each has its own source offset, which moves with the partition. A move
//! also raises the position of the source, so the log refuses every batch that was read for the earlier partitions.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_actors::service::ServiceSpec;
use tidings_node::handle::NodeHandle;
use tidings_state_machine::StateMachine;
use tidings_types::event::EventTiming;
use tidings_types::id::TopicId;
use tidings_types::ownership::Role;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, Reader, Resume};
use crate::inbound::appender::Appender;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::Decoder;
use crate::inbound::failure::Failure;
use crate::inbound::task::{copy_task, prepare_retry};
use crate::turns::take_turn;

/// The shortest time between two looks at the owned partitions. Each event of a shared topic announces a change.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// How often an ingress topic without partitions says so. Its last client can report a lag for a moment longer.
const EMPTY_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The task that reads an ingress topic on the leader.
pub(crate) fn spec<R: Reader>(bridge: Arc<Bridge>) -> ServiceSpec {
    copy_task(bridge, R::BINDING, |bridge, node| async move {
        loop {
            let copying = Box::pin(copy_for_ever::<R>(&bridge, &node));
            take_turn(&bridge.status, &node, copying).await;
        }
    })
}

async fn copy_for_ever<R: Reader>(bridge: &Bridge, node: &NodeHandle) {
    let mut backoff = Backoff::new();
    // Only the services that wait for a read model could make room for the rest of the backlog.
    let release_services = || {
        if is_full(bridge, node) {
            bridge.status.set_caught_up();
        }
    };
    loop {
        let ended = Box::pin(copy::<R>(bridge, node, &mut backoff)).await;
        prepare_retry(bridge, ended, &mut backoff, release_services).await;
    }
}

/// Copies the messages of the owned partitions. Returns without an error if it has to begin anew.
async fn copy<R: Reader>(
    bridge: &Bridge,
    node: &NodeHandle,
    backoff: &mut Backoff,
) -> Result<(), Failure> {
    let status = &bridge.status;
    node.catch_up().await?;
    let topic = node.publisher().topic(&bridge.topic()).await?;
    node.publisher().add_publisher(topic, bridge.group().as_str());
    let name = bridge.source();
    let found = node
        .read_state(move |state| (state.sources().get_or_default(&name), readable(state, topic)));
    let (source, partitions) = found.await.map_err(CommandError::from)?;
    let mut changed = pin!(wait_for_change(node, topic, partitions.clone()));
    let Some(partitions) = partitions else { return changed.await };
    if partitions.is_empty() {
        return report_empty_until(bridge, changed).await;
    }

    let types = CopiedTypes::default();
    let mut appender = Appender::open::<R>(bridge, node, topic, &types, source).await?;
    let mut decoder = Decoder::new(bridge, R::BINDING, R::HOLD_TIME)?;
    let resume = Resume { partitions: Some(&partitions), ..appender.resume() };
    let mut reader = Box::pin(R::connect(bridge, Some(resume), backoff.has_failed())).await?;
    appender.broker_keeps_messages = reader.keeps_messages();
    appender.append(&[], &mut decoder, Vec::new()).await?;
    info!(bridge = bridge.name, from = bridge.config.read, ?partitions, "bridge connected");
    status.connected(wall_ms());
    let mut has_caught_up = false;
    loop {
        if !has_caught_up && !appender.has_backlog() {
            has_caught_up = true;
            status.set_caught_up();
        } else if has_caught_up && !status.has_caught_up() {
            // The client has reported a failure. Only a new connection finds out what has gathered meanwhile.
            return Ok(());
        }
        let read = tokio::select! {
            biased;
            changed = &mut changed => return changed,
            read = reader.read() => read?,
        };
        let (messages, receipts): (Vec<_>, Vec<_>) = read.into_iter().unzip();
        if let Some(oldest_ms) = messages.iter().map(|message| message.time_ms).min() {
            status.set_oldest_unread(oldest_ms);
        }
        appender.append(&messages, &mut decoder, reader.extents().await?).await?;
        if !messages.is_empty() {
            reader.acknowledge(receipts).await?;
            *backoff = Backoff::new();
        }
    }
}

/// The ingress partitions that this cell must read. `None` while it may not read the topic at all.
fn readable(state: &StateMachine, topic: TopicId) -> Option<Vec<u16>> {
    let ownership = state
        .cells()
        .ownership()
        .filter(|_| state.cells().is_running() && state.cells().is_shared(topic))?;
    Some(ownership.with_role(Role::Owned).collect())
}

/// Waits until the result of [`readable`] is no longer `known`.
async fn wait_for_change(
    node: &NodeHandle,
    topic: TopicId,
    known: Option<Vec<u16>>,
) -> Result<(), Failure> {
    let mut changes = node.cell_changes();
    loop {
        changes.mark_unchanged();
        let found = node.read_state(move |state| readable(state, topic)).await;
        if found.map_err(CommandError::from)? != known {
            return Ok(());
        }
        sleep(LOOK_INTERVAL).await;
        // It fails only if the node stops, and then the next look fails too.
        let _ = changes.changed().await;
    }
}

async fn report_empty_until<F: Future + Unpin>(bridge: &Bridge, mut changed: F) -> F::Output {
    loop {
        bridge.status.connected(wall_ms());
        bridge.status.set_lag(Some(0));
        bridge.status.set_caught_up();
        if let Ok(result) = timeout(EMPTY_REPORT_INTERVAL, &mut changed).await {
            return result;
        }
    }
}

/// Whether the topic of a bridge has used up its disk quota.
fn is_full(bridge: &Bridge, node: &NodeHandle) -> bool {
    let publisher = node.publisher();
    let topic = publisher.known_topic(&bridge.topic());
    topic.is_some_and(|it| publisher.check_capacity(it, EventTiming::Immediate).is_err())
}
