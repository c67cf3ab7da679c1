//! Durable consumers at NATS, one for each bridge, or for each group and partition.

use std::time::Duration;

use async_nats::jetstream::consumer::{
    AckPolicy, DeliverPolicy, PriorityPolicy, PullConsumer, pull,
};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::{ConsumerErrorKind, ConsumerLimits, Stream};
use async_nats::jetstream::{Context, ErrorCode};

use super::connection::unreachable;
use super::settings::check_source;
use super::streams::find_stream;
use super::{ACK_WAIT, PRIORITY_GROUP};
use crate::broker::BrokerError;

/// Which messages to read.
pub(super) struct Source {
    pub(super) stream: String,
    /// Name of the durable consumer.
    pub(super) consumer: String,
    /// The pattern of the subjects to read; `None` for all.
    pub(super) subjects: Option<String>,
    pub(super) starts_at_end: bool,
    /// The time without a reader after which the server deletes the consumer; zero for never.
    pub(super) inactive_max: Duration,
    pub(super) pin_timeout: Duration,
    pub(super) is_out_of_order: bool,
    /// The number of unacknowledged messages at which the server sends no further message.
    pub(super) unacked_max: usize,
}

/// Creates the consumer unless it exists, within the limits of the stream, the account and the server.
pub(super) async fn find_consumer(
    context: &Context,
    source: &Source,
) -> Result<(Stream, PullConsumer), BrokerError> {
    let Source { stream: read, consumer: name, subjects, .. } = source;
    let stream = find_stream(context, read).await?;
    check_source(&stream.cached_info().config)?;
    let last = stream.cached_info().state.last_sequence;
    let start = if source.starts_at_end {
        start_of(&stream, name, last).await?
    } else {
        DeliverPolicy::All
    };
    // Zero means no limit.
    let ConsumerLimits { inactive_threshold, max_ack_pending } =
        stream.cached_info().config.consumer_limits.clone().unwrap_or_default();
    let unacked_max = i64::try_from(source.unacked_max).unwrap_or(i64::MAX);
    let filter = subjects.clone().unwrap_or_default();
    let config = pull::Config {
        durable_name: Some(name.clone()),
        deliver_policy: start,
        inactive_threshold: if inactive_threshold.is_zero() {
            source.inactive_max
        } else {
            source.inactive_max.min(inactive_threshold)
        },
        filter_subject: filter.clone(),
        ack_policy: AckPolicy::Explicit,
        ack_wait: ACK_WAIT,
        max_ack_pending: match max_ack_pending {
            1.. => unacked_max.min(max_ack_pending),
            _ => unacked_max,
        },
        priority_policy: PriorityPolicy::PinnedClient,
        priority_groups: vec![PRIORITY_GROUP.to_owned()],
        priority_timeout: source.pin_timeout,
        ..pull::Config::default()
    };
    let mut found = stream.get_or_create_consumer(name, config.clone()).await;
    if let Err(ConsumerErrorKind::JetStream(error)) = found.as_ref().map_err(|error| error.kind())
        && error.error_code() == ErrorCode::CONSUMER_MAX_PENDING_ACK_EXCESS
    {
        // The account or the server has a lower limit. The server's default respects it.
        let config = pull::Config { max_ack_pending: 0, ..config };
        found = stream.get_or_create_consumer(name, config).await;
    }
    let consumer: PullConsumer = found.map_err(unreachable)?;
    let found = &consumer.cached_info().config;
    if found.ack_policy != AckPolicy::Explicit
        || found.priority_policy != PriorityPolicy::PinnedClient
        || found.headers_only
        || found.max_deliver > 0
    {
        let reason = format!("consumer {name} belongs to another program; set another group");
        return Err(BrokerError::Unreachable(reason));
    }
    if found.filter_subject != filter || !found.filter_subjects.is_empty() {
        return Err(unreachable(format!(
            "consumer {name} reads other subjects; set another group"
        )));
    }
    Ok((stream, consumer))
}

/// Where a new group starts that only wants new events: partitions that are added later start where
/// the first partition did.
async fn start_of(
    stream: &Stream,
    consumer: &str,
    last: u64,
) -> Result<DeliverPolicy, BrokerError> {
    let first = consumer.rsplit_once('-').map(|(group, _)| format!("{group}-0"));
    let found = stream.consumer_info(first.unwrap_or_default()).await;
    match found.map(|it| it.config.deliver_policy) {
        Ok(found @ DeliverPolicy::ByStartSequence { .. }) => Ok(found),
        // A guess would skip the events since that start.
        Err(error) if error.kind() != ConsumerInfoErrorKind::NotFound => Err(unreachable(error)),
        // The server resets no consumer that starts with `New`.
        _ => Ok(DeliverPolicy::ByStartSequence { start_sequence: last + 1 }),
    }
}
