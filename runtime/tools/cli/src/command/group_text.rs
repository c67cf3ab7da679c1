//! Formats the state, the backlog and the event types of a group for people.

use tidings::api::{
    BacklogInfo, EventTypeInfo, KeyedStateInfo, LargeStateInfo, ServiceInfo, UnreadableStateInfo,
    printable,
};
use tidings_command::output::{count, count_noun, table};
use tidings_config::quantity::show_size;

use crate::command::workflow_text;

/// Paragraphs on the patterns, the keyed state, the waiting events, the workers of each node and instance, and the event
/// types. Empty paragraphs are left out.
pub(crate) fn details(group: &ServiceInfo) -> Vec<String> {
    let mut paragraphs: Vec<_> =
        patterns(group).into_iter().chain(group.keyed_state.iter().map(keyed_state)).collect();
    paragraphs
        .extend(group.runs.map(|runs| format!("workflow runs: {}", workflow_text::counts(runs))));
    if group.open_tickets > 0 {
        paragraphs.push(format!("open tickets: {}", count(group.open_tickets)));
    }
    let is_explained = group.keyed_state.as_ref().is_some_and(|state| state.unreadable.is_some());
    let error = group.last_error.as_deref().filter(|_| !is_explained);
    paragraphs.extend(error.map(|error| format!("last error: {}", printable(error))));
    paragraphs.extend(group.backlog.iter().flat_map(backlog));
    let has_instances = group.workers_by_node.iter().any(|place| place.version.is_some());
    let nodes = group.workers_by_node.iter().map(|place| {
        let [workers, busy] = [place.workers, place.busy].map(|n| count(n.into()));
        let is_member = if group.members.contains(&place.node) { "yes" } else { "no" };
        let mut cells =
            vec![place.node.clone(), place.state.to_string(), is_member.to_owned(), workers, busy];
        cells
            .extend(has_instances.then(|| place.version.clone().unwrap_or_else(|| "-".to_owned())));
        cells
    });
    let header: &[_] = if has_instances {
        &["INSTANCE", "STATE", "JOINED", "WORKERS", "BUSY", "VERSION"]
    } else {
        &["NODE", "STATE", "JOINED", "WORKERS", "BUSY"]
    };
    paragraphs.extend(filled(header, nodes));
    let types = group.types.iter().map(|EventTypeInfo { topic, kind, handled_by, ignored_by }| {
        let list = |nodes: &[String]| if nodes.is_empty() { "-".into() } else { nodes.join(", ") };
        vec![printable(kind), list(handled_by), list(ignored_by), topic.clone()]
    });
    paragraphs.extend(filled(&["TYPE", "HANDLED-BY", "IGNORED-BY", "TOPIC"], types));
    paragraphs
}

pub(crate) fn state_limit(state: &KeyedStateInfo) -> String {
    state.bytes_max.map_or_else(|| "its disk quota".to_owned(), show_size)
}

fn patterns(group: &ServiceInfo) -> Option<String> {
    let scope = group.pattern_scope.as_ref()?;
    let mut text = format!("patterns: {}", group.patterns.join(", "));
    if !scope.credentials.is_empty() {
        let allowed =
            if scope.allowed.is_empty() { "nothing".into() } else { scope.allowed.join(", ") };
        text += &format!("\nallowed to {}: {allowed}", scope.credentials.join(" and "));
    } else if scope.allowed.is_empty() {
        text += "\nthey match no new topics until the service starts with a valid credential";
    }
    if let n_unread @ 1.. = scope.topics_without_capacity + scope.topics_disputed {
        text += &format!(
            "\nnot read: {}; `tidings status` says why",
            count_noun(n_unread, "matching topic")
        );
    }
    Some(text)
}

fn keyed_state(state: &KeyedStateInfo) -> String {
    let KeyedStateInfo { keys, bytes, timers, entries, unreadable, large, .. } = state;
    let mut text = format!(
        "state: {}, {}, {}; limit: {}",
        count_noun(*keys, "key"),
        count_noun(*bytes, "byte"),
        count_noun(*timers, "timer"),
        state_limit(state)
    );
    if *entries > 0 {
        text.push_str(&format!("\nentries in maps: {}", count(*entries)));
    }
    if state.ask_memory_bytes > 0 {
        text.push_str(&format!(
            "\nopen asks: {}   memory: {} of {} KiB",
            count(state.open_asks),
            count(state.ask_memory_bytes.div_ceil(1_024)),
            count(state.ask_memory_bytes_max / 1_024),
        ));
    }
    if let Some(LargeStateInfo { key, bytes, limit }) = large {
        let key = printable(key);
        text.push_str(&format!(
            "\nthe state of {key} has {} of at most {} bytes",
            count(*bytes),
            count(*limit)
        ));
    }
    if let Some(UnreadableStateInfo { keys, key, event, error }) = unreadable {
        let example = key.as_deref().unwrap_or(event);
        text.push_str(&format!(
            "\nthe state of at least {} cannot be read; {}: {}",
            count_noun(*keys, "key"),
            printable(example),
            printable(error)
        ));
    }
    text
}

fn backlog(backlog: &BacklogInfo) -> Vec<String> {
    let mut lines = Vec::new();
    if backlog.running > 0 {
        lines.push(format!("running: {}", count_noun(backlog.running, "event")));
    }
    let n_pending = backlog.events.saturating_sub(backlog.running);
    if n_pending + backlog.unread > 0 {
        lines.push(format!(
            "pending: {} in delivery (limit: {}), and {} more in the log   memory: {} of {} KiB",
            count_noun(n_pending, "event"),
            count(backlog.events_max),
            count(backlog.unread),
            count(backlog.payload_bytes.div_ceil(1_024)),
            count(backlog.payload_bytes_max / 1_024),
        ));
    }
    lines.extend(backlog.circuit_breakers.iter().map(|breaker| {
        let kind = printable(&breaker.kind);
        let error = printable(&breaker.last_error);
        format!("circuit breaker of {kind} is open since {}: {error}", breaker.since)
    }));
    let reasons = backlog.reasons.iter();
    let reasons =
        reasons.map(|it| vec![count(it.events), count(it.keys), it.waits_for.text.clone()]);
    let keys = backlog.keys.iter().map(|key| {
        let oldest =
            key.offset.map_or_else(|| key.topic.clone(), |at| format!("{}@{at}", key.topic));
        vec![key.key.clone(), count(key.events), oldest, key.waits_for.text.clone()]
    });
    let tenants = backlog.tenants.iter().map(|it| {
        let tenant = if it.tenant.is_empty() { "(no key)" } else { &it.tenant };
        vec![tenant.to_owned(), count(it.events), count(it.keys), count(it.running.into())]
    });
    let paragraphs = [
        (!lines.is_empty()).then(|| lines.join("\n")),
        filled(&["EVENTS", "KEYS", "WAIT-FOR"], reasons),
        filled(&["KEY", "EVENTS", "OLDEST", "WAITS-FOR"], keys),
        filled(&["TENANT-AT-LIMIT", "EVENTS", "KEYS", "RUNNING"], tenants),
    ];
    paragraphs.into_iter().flatten().collect()
}

fn filled(header: &[&str], rows: impl ExactSizeIterator<Item = Vec<String>>) -> Option<String> {
    (rows.len() > 0).then(|| table(header, rows))
}
