//! Starts a consumer of NATS at the bookmark of its bridge, and chooses the consumer of a cell.

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::stream::{Info, RetentionPolicy, Stream};
use futures_util::TryStreamExt;
use serde_json::json;
use tidings_cloudevents::percent;
use tracing::debug;

use super::PRIORITY_GROUP;
use super::connection::unreachable;
use super::consumer::Source;
use super::settings::has_no_gaps;
use super::streams::{count_partitions, create_stream, stream_of, subjects_of};
use super::unreadable::get;
use crate::bookmarks::{Bookmarks, Extent};
use crate::broker::{Bridge, BrokerError};
use crate::claim::Claim;
use crate::message::Message;

pub(super) fn extent_of(Info { config, state, .. }: &Info) -> Extent {
    let oldest = state.first_sequence.max(1);
    let end = state.last_sequence + 1;
    Extent { partition: 0, oldest, end, has_gaps: !has_no_gaps(config), is_drained: false }
}

/// Moves the consumer to the bookmark, and takes it from the previous leader. Returns its new ack floor.
pub(super) async fn resume(
    context: &Context,
    stream: &Stream,
    consumer: &mut PullConsumer,
    bookmarks: &mut Bookmarks,
) -> Result<u64, BrokerError> {
    let info = stream.cached_info();
    let floor = consumer.cached_info().ack_floor.stream_sequence;
    if let Some(sequence) = bookmarks.last_offset(0)
        && let Some((last, _)) = get(context, &info.config.name, json!({ "seq": sequence })).await?
    {
        bookmarks.check_history(&last);
    }
    let next = bookmarks.resume(extent_of(info), (floor > 0).then_some(floor + 1));
    if let Err(error) = stream.unpin_consumer(&consumer.cached_info().name, PRIORITY_GROUP).await {
        debug!(%error, "the previous reader keeps its pin until it expires");
    }
    // Other streams delete a message when it is acknowledged, but not when a reset skips it.
    let may_skip = info.config.retention == RetentionPolicy::Limits;
    if next <= floor || (may_skip && next > floor + 1) {
        consumer.reset(Some(next)).await.map_err(unreachable)?;
        return Ok(next - 1);
    }
    Ok(floor)
}

/// Narrows a source to the partitions of a cell, if the stream and its other readers agree with the cell.
pub(super) async fn source_of_cell(
    context: &Context,
    bridge: &Bridge,
    claim: Claim,
    bookmarks: &Bookmarks,
    whole: Source,
) -> Result<Source, BrokerError> {
    let topic = &bridge.config.read;
    let stream = stream_of(&bridge.config.read);
    let found = create_stream(context, topic, bridge).await?;
    bridge.check_partitions(count_partitions(found.cached_info(), topic).into()).map_err(
        |error| {
            let [first, last] = [0, claim.cell.n_partitions - 1].map(|it| subjects_of(topic, it));
            unreachable(format!(
                "{error}. The stream must have exactly the subjects {first} to {last}"
            ))
        },
    )?;
    if bookmarks.is_first_read() {
        let mut names = found.consumer_names();
        while let Some(name) = names.try_next().await.map_err(unreachable)? {
            if let Some(conflict) = claim.conflict_with(&name) {
                return Err(unreachable(format!(
                    "{conflict}; check cell.number and cell.count. Only if that cluster is gone for good, delete its consumer \
                     {name} of the stream {stream}"
                )));
            }
        }
    }
    let subjects = claim.cell.partitions().map(|partition| subjects_of(topic, partition)).collect();
    Ok(Source { stream, consumer: claim.to_string(), subjects, ..whole })
}

/// Takes the partition and the key of a message from its subject, `TOPIC.PARTITION.KEY`.
pub(super) fn split_subject(message: &mut Message, topic: &str) {
    let rest = message.key.get(topic.len() + 1..).and_then(|rest| rest.split_once('.'));
    let Some((partition, key)) = rest else { return };
    message.partition = partition.parse().ok();
    message.key = match key {
        "none" => String::new(),
        key => percent::decode(key).unwrap_or_else(|| key.to_owned()),
    };
}
