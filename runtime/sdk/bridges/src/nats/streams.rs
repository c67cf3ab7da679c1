//! The streams that tidings finds or creates at NATS, and their names.
//!
//! A new stream must not make one server of a cluster indispensable. So it has several replicas unless the operator
//! asks for one. Its durable consumers inherit them.

use async_nats::jetstream::context::{
    CreateStreamError, CreateStreamErrorKind, GetStreamErrorKind,
};
use async_nats::jetstream::stream::{Config, Info, Stream};
use async_nats::jetstream::{Context, ErrorCode};

use super::connection::unreachable;
use crate::broker::{Bridge, BrokerError, REPLICAS_FOR_MAJORITY};

/// The name of the stream for a topic. Names of streams have no dots.
pub(super) fn stream_of(name: &str) -> String {
    name.replace('.', "-")
}

/// The subjects of one partition of a topic.
pub(super) fn subjects_of(topic: &str, partition: u16) -> String {
    format!("{topic}.{partition}.>")
}

/// Names the stream in an error, unless the error names it already.
pub(super) fn stream_error(stream: &str, error: impl ToString) -> BrokerError {
    let reason = error.to_string();
    let subject = format!("stream {stream}");
    if reason.contains(&subject) {
        return BrokerError::Unreachable(reason);
    }
    unreachable(format!("{subject}: {reason}"))
}

/// The stream of a topic.
pub(super) async fn find_stream(context: &Context, topic: &str) -> Result<Stream, BrokerError> {
    let name = stream_of(topic);
    context.get_stream(&name).await.map_err(|error| stream_error(&name, error))
}

/// The number of partitions of a topic; 0 if its stream has other subjects.
pub(super) fn count_partitions(stream: &Info, topic: &str) -> u16 {
    let subjects = &stream.config.subjects;
    let n_subjects = u16::try_from(subjects.len()).unwrap_or_default();
    let is_partitioned = (0..n_subjects).all(|it| subjects.contains(&subjects_of(topic, it)));
    if is_partitioned { n_subjects } else { 0 }
}

/// Finds or creates the stream that a bridge reads from, or the one for the subjects that it writes to.
pub(super) async fn create_stream(
    context: &Context,
    topic: &str,
    bridge: &Bridge,
) -> Result<Stream, BrokerError> {
    let subjects = match bridge.n_partitions {
        0 if bridge.config.subjects.is_empty() => vec![format!("{topic}.>")],
        0 => bridge.config.subjects.clone(),
        n => (0..n).map(|partition| subjects_of(topic, partition)).collect(),
    };
    create_stream_for(context, topic, subjects, bridge).await
}

/// Finds the stream of a topic, or creates it with these subjects.
pub(super) async fn create_stream_for(
    context: &Context,
    topic: &str,
    subjects: Vec<String>,
    bridge: &Bridge,
) -> Result<Stream, BrokerError> {
    let name = stream_of(topic);
    match context.get_stream(&name).await {
        Ok(stream) => return Ok(stream),
        Err(error) if is_missing(&error.kind()) => {}
        Err(error) => return Err(stream_error(&name, error)),
    }
    let chosen = match &bridge.dead_letters_of {
        Some(topic) => find_stream(context, topic).await?.cached_info().config.num_replicas,
        None => bridge.config.replicas.into(),
    };
    let mut config = Config {
        name,
        subjects,
        num_replicas: if chosen == 0 { REPLICAS_FOR_MAJORITY } else { chosen },
        max_age: bridge.retention.unwrap_or_default(),
        allow_atomic_publish: bridge.config.atomic,
        ..Config::default()
    };
    let mut created = context.create_stream(&config).await;
    // Only the answer tells whether JetStream is a cluster, because the client may be connected to a leaf node.
    // A cluster that lacks servers gets no fewer replicas: they may just be starting.
    let refusal = created.as_ref().err().and_then(code_of);
    if chosen == 0 && refusal == Some(ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED) {
        config.num_replicas = 1;
        created = context.create_stream(&config).await;
    }
    created.map_err(|error| creation_error(&config, bridge, &error))
}

fn is_missing(error: &GetStreamErrorKind) -> bool {
    matches!(error, GetStreamErrorKind::JetStream(it) if it.error_code() == ErrorCode::STREAM_NOT_FOUND)
}

fn code_of(error: &CreateStreamError) -> Option<ErrorCode> {
    match error.kind() {
        CreateStreamErrorKind::JetStream(error) => Some(error.error_code()),
        _ => None,
    }
}

fn creation_error(config: &Config, bridge: &Bridge, error: &CreateStreamError) -> BrokerError {
    let Config { name, num_replicas, .. } = config;
    let mut reason =
        format!("stream {name} cannot be created with replicas = {num_replicas}: {error}");
    if let Some(ErrorCode::CLUSTER_NO_PEERS | ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED) =
        code_of(error)
    {
        reason += match bridge.dead_letters_of {
            Some(_) => "; start the missing servers, or create the stream yourself",
            None => "; start the missing servers, or lower the replicas setting",
        };
    }
    BrokerError::Unreachable(reason)
}
