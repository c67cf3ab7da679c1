//! Settings of a stream with which a bridge would lose or repeat messages. No I/O.
//!
//! A bridge never changes a stream. It refuses a setting with which it would do harm itself, and
//! warns of other risky settings.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, Info, PersistenceMode, RetentionPolicy, StorageType};

use super::connection::unreachable;
use crate::broker::BrokerError;

/// Fails if reading the stream would destroy something.
pub(super) fn check_source(stream: &Config) -> Result<(), BrokerError> {
    if stream.allow_message_schedules && stream.retention != RetentionPolicy::Limits {
        return Err(unreachable(format!(
            "stream {} has allow_msg_schedules and deletes acknowledged messages, so reading it would \
             cancel its schedules; schedules need a stream with the retention \"limits\"",
            stream.name
        )));
    }
    Ok(())
}

/// Whether a gap in the sequences means that messages were lost. Other streams delete messages on purpose.
pub(super) fn has_no_gaps(stream: &Config) -> bool {
    stream.retention == RetentionPolicy::Limits
        && stream.max_messages_per_subject <= 0
        && stream.mirror.is_none()
        && !(stream.allow_rollup || stream.allow_message_ttl)
}

/// A warning if the server forgets a consumer sooner than `wanted`. Zero means never.
pub(super) fn inactivity_warning(
    stream: &str,
    found: Duration,
    wanted: Duration,
) -> Option<String> {
    (!found.is_zero() && (wanted.is_zero() || found < wanted)).then(|| {
        format!(
            "NATS forgets the position in the stream {stream} if nobody reads for {found:?}. Messages are \
             then read again or missed. Remove consumer_limits.inactive_threshold from the stream, and \
             inactive_threshold from the consumer."
        )
    })
}

/// A warning if one server of a cluster has the only replica of the stream.
pub(super) fn replicas_warning(Info { config, cluster, .. }: &Info) -> Option<String> {
    // A single server that is a leaf node counts as a cluster with its own name.
    let is_in_cluster =
        cluster.as_ref().is_some_and(|it| it.name.is_some() && it.name != it.leader);
    (is_in_cluster && config.num_replicas <= 1).then(|| {
        format!(
            "The stream {0} has one replica in a cluster. It stops while that server is down, and is lost \
             with its disk. Run `nats stream edit {0} --replicas 3`.",
            config.name
        )
    })
}

/// A warning if the setting `subjects` has had no effect, because the stream already existed with other subjects.
pub(super) fn subjects_warning(stream: &Config, wanted: &[String]) -> Option<String> {
    let Config { name, subjects, .. } = stream;
    if wanted.is_empty() || BTreeSet::from_iter(subjects) == BTreeSet::from_iter(wanted) {
        return None;
    }
    let found = subjects.join(",");
    let wanted = wanted.join(",");
    Some(format!(
        "The stream {name} captures {found} instead of {wanted}, and a bridge never changes an existing \
         stream. Run `nats stream edit {name} --subjects '{wanted}'`."
    ))
}

/// Fails if no event could ever be confirmed.
pub(super) fn check_target(stream: &Config) -> Result<(), BrokerError> {
    if stream.no_ack {
        Err(unreachable(format!(
            "stream {} has no_ack and confirms nothing, so each event would be stored again and again",
            stream.name
        )))
    } else {
        Ok(())
    }
}

/// A warning for each way in which the stream loses or repeats messages that it has confirmed.
pub(super) fn target_warnings(Info { config, state, .. }: &Info) -> impl Iterator<Item = String> {
    let warn_if =
        |applies: bool, text: &str| applies.then(|| format!("The stream {} {text}", config.name));
    let repeats = warn_if(
        config.duplicate_window.is_zero(),
        "stores an event twice if it is sent twice. Give it a duplicate_window: a stream with \
         sources has none by default.",
    );
    let unread = warn_if(
        config.retention == RetentionPolicy::Interest && state.consumer_count == 0,
        "has the retention \"interest\" and no consumer, so it confirms events and drops them.",
    );
    let is_volatile = config.storage == StorageType::Memory
        || config.persist_mode == Some(PersistenceMode::Async);
    let volatile = warn_if(
        is_volatile && config.num_replicas <= 1,
        "confirms events that are only in the memory of one server. See its storage and persist_mode.",
    );
    [repeats, unread, volatile].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_stream_with_other_subjects_causes_a_warning() {
        let stream = Config { subjects: vec!["a".to_owned(), "b".to_owned()], ..Config::default() };
        assert_eq!(subjects_warning(&stream, &[]), None);
        assert_eq!(subjects_warning(&stream, &["b".to_owned(), "a".to_owned()]), None);
        let warning = subjects_warning(&stream, &["a".to_owned()]).unwrap();
        assert!(warning.contains("captures a,b instead of a,"), "{warning}");
    }
}
