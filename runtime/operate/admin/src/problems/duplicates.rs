//! Problems with duplicates: more ids or answers than the cluster remembers, and emitted events that were dropped.

use std::time::Duration;

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity, show_event_command};
use tidings_types::limits::{
    DUPLICATE_WINDOW, DUPLICATE_WINDOW_IDS_PER_SECOND, KEPT_ANSWERS_PER_SECOND,
    RECENTLY_SCHEDULED_IDS_MAX, WAITING_IDS_MAX,
};

use crate::problems::text::{count, problem, quoted};
use crate::recorder::emitted_duplicates::EmittedDuplicate;

/// The problem of a shortened duplicate window. `window` is how far back `topic` still recognizes duplicates. It is the
/// shortest window of `n_topics`.
pub(crate) fn shortened_window(topic: &str, window: Duration, n_topics: usize) -> ProblemInfo {
    let window_s = window.as_secs();
    let whole_s = DUPLICATE_WINDOW.as_secs();
    let title =
        format!("Duplicates in {} are recognized for a shorter time", topics(topic, n_topics));
    ProblemInfo {
        detail: format!(
            "The cluster can track about {DUPLICATE_WINDOW_IDS_PER_SECOND} IDs a second from publishers and bridges, \
             plus {RECENTLY_SCHEDULED_IDS_MAX} IDs of newly scheduled events. The deduplication window for {topic} \
             covers {window_s} s instead of {whole_s} s. An event that is republished after that time is stored \
             twice. Generated IDs do not count."
        ),
        command: "tidings topic ls".to_owned(),
        ..problem(Severity::Notice, ProblemKind::DuplicateWindow, title)
    }
}

/// The problem that replies are kept for a shorter time. `window` is how long the largest caller of `group` can still
/// get an answer again.
pub(crate) fn shortened_reply_window(group: &str, window: Duration) -> ProblemInfo {
    let window_s = window.as_secs();
    let whole_s = DUPLICATE_WINDOW.as_secs();
    ProblemInfo {
        detail: format!(
            "Replies to its busiest caller are kept for {window_s} s instead of {whole_s} s, so a later retry does \
             not get the original answer. Either they exceed the service's disk quota, or the cluster answers more \
             than about {KEPT_ANSWERS_PER_SECOND} requests a second. Add disk space, or send fewer or smaller \
             replies."
        ),
        command: format!("tidings service show {group}"),
        ..problem(
            Severity::Notice,
            ProblemKind::ReplyWindow,
            format!("Replies of {group} are kept for a shorter time"),
        )
    }
}

/// The problem that events can be scheduled twice. `topic` is one of `n_topics` in which ids of scheduled events are
/// forgotten.
pub(crate) fn forgotten_ids(topic: &str, n_topics: usize) -> ProblemInfo {
    let title = format!("Events of {} can be scheduled twice", topics(topic, n_topics));
    ProblemInfo {
        detail: format!(
            "The cluster remembers the publisher-assigned IDs of {WAITING_IDS_MAX} scheduled events, and {topic} has \
             exceeded its quota. All its events are still delivered on time, but the oldest IDs are no longer \
             deduplicated."
        ),
        command: format!("tidings event scheduled --topic {topic}"),
        ..problem(Severity::Notice, ProblemKind::DuplicateWindow, title)
    }
}

/// The problem of a group that has emitted an id again. `newest` was emitted to `topic`.
pub(crate) fn emitted(group: &ServiceInfo, newest: &EmittedDuplicate, topic: &str) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "It emitted the ID {} to {topic} again, so that event was not stored. If it was a new event, give it a \
             different ID, or none.",
            quoted(&newest.id)
        ),
        base_service: Some(group.base_service.clone()),
        service: Some(group.name.clone()),
        command: show_event_command(&newest.cause),
        ..problem(
            Severity::Notice,
            ProblemKind::EmittedDuplicate,
            format!("{} has emitted a duplicate", group.name),
        )
    }
}

fn topics(first: &str, n_topics: usize) -> String {
    match n_topics as u64 {
        ..2 => first.to_owned(),
        n_topics => format!("{first} and {}", count(n_topics - 1, "other topic", "other topics")),
    }
}
