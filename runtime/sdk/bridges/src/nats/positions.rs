//! Starts a consumer of NATS at the source offset of its bridge.

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::stream::{Info, RetentionPolicy, Stream};
use serde_json::json;
use tracing::debug;

use super::PRIORITY_GROUP;
use super::connection::unreachable;
use super::settings::has_no_gaps;
use super::unreadable::get;
use crate::broker::BrokerError;
use crate::source_offsets::{Extent, SourceOffsets};

pub(super) fn extent_of(Info { config, state, .. }: &Info) -> Extent {
    let oldest = state.first_sequence.max(1);
    let end = state.last_sequence + 1;
    Extent { oldest, end, has_gaps: !has_no_gaps(config), ..Extent::default() }
}

/// Moves the consumer to the source offset, and takes it from the previous leader. Returns its new ack floor.
pub(super) async fn resume(
    context: &Context,
    stream: &Stream,
    consumer: &mut PullConsumer,
    source_offsets: &mut SourceOffsets,
) -> Result<u64, BrokerError> {
    let info = stream.cached_info();
    let floor = consumer.cached_info().ack_floor.stream_sequence;
    if let Some(sequence) = source_offsets.last_offset(0)
        && let Some((last, _)) = get(context, &info.config.name, json!({ "seq": sequence })).await?
    {
        source_offsets.check_history(&last);
    }
    let next = source_offsets.resume(extent_of(info), (floor > 0).then_some(floor + 1));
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
