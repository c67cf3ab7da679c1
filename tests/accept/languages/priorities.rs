//! The cases about priorities and rates. `mails` and `chores` each have one worker, which needs 20 ms for an event.

use std::time::Instant;

use serde_json::json;

use super::deployment::{Deployment, PATIENCE, event};
use crate::harness::*;

const N_BACKLOG: usize = 1_000;
/// The most events of a backlog that may start before the event that overtakes it. Most of it is for slow machines.
const N_AHEAD_MAX: usize = 150;

/// Publishes events with the ids and keys `PREFIX-NUMBER`.
fn publish_many(it: &Deployment, topic: &str, event_type: &str, prefix: &str, n_events: usize) {
    let ids = (0..n_events).map(|n| format!("{prefix}-{n}"));
    it.publish(topic, ids.map(|id| event(event_type, &id, &id)));
}

/// Waits until an event has started, and returns how many events with this prefix have started before it. It pauses the
/// service, whose backlog would slow down the next cases.
#[track_caller]
fn n_ahead_of(it: &Deployment, id: &str, prefix: &str, service: &str) -> usize {
    it.wait_for_step(id, "start");
    it.cluster.run(&format!("service pause {service}"));
    it.journal(prefix).iter().take_while(|line| line.id != id).count()
}

pub(super) fn an_urgent_event_overtakes_a_backlog(it: &Deployment) {
    publish_many(it, "mails", "newsletter.v1", "mail", N_BACKLOG);
    it.wait_for_step("mail-0", "start");
    it.publish("mails", [event("reset.v1", "mail-urgent", "ann")]);
    let n_ahead = n_ahead_of(it, "mail-urgent", "mail-", "mails");
    assert!(n_ahead <= N_AHEAD_MAX, "{n_ahead} newsletters have started first");
}

/// The handler of journeys is urgent, and `hotels` has no priorities. Its backlog is longer than the leader reads ahead.
pub(super) fn a_request_keeps_the_priority_of_the_asking_event(it: &Deployment) {
    let stay = |n| {
        let hotel = format!("busy-{n}");
        json!({"type": "stay.v1", "key": hotel, "data": {"hotel": hotel}})
    };
    it.cluster.run("service pause hotels");
    for first in (0..6 * N_BACKLOG).step_by(N_BACKLOG) {
        it.publish("hotels", (first..first + N_BACKLOG).map(stay));
    }
    let mut journey = event("journey.v1", "top-priority", "top-priority");
    journey["data"] =
        json!({"key": "top-priority", "hotels": ["busy-urgent"], "timeout_ms": 600_000});
    it.handle("trips", [journey]);
    it.cluster.run("service resume hotels");
    let n_ahead = n_ahead_of(it, "busy-urgent", "busy-", "hotels");
    it.cluster.run("service seek hotels --topic hotels --to end");
    it.cluster.run("service resume hotels");
    assert!(n_ahead <= N_BACKLOG, "{n_ahead} stays have started first");
}

/// The first chore sets a timer of 200 ms, which so becomes due behind the whole backlog. The service has no priorities.
pub(super) fn a_due_timer_overtakes_a_backlog(it: &Deployment) {
    publish_many(it, "chores", "chore.v1", "chore", N_BACKLOG);
    let n_ahead = n_ahead_of(it, "chore-alarm", "chore-", "chores");
    assert!(n_ahead <= N_AHEAD_MAX, "{n_ahead} chores have started first");
}

/// The service may start 40 events in a minute. With as many in a second, eight would start during the pause.
pub(super) fn a_rate_can_be_given_for_a_minute(it: &Deployment) {
    let began = Instant::now();
    publish_many(it, "metered", "call.v1", "meter", 40);
    it.wait_for_step("meter-0", "end");
    std::thread::sleep(millis(200));
    let n_started = it.journal("meter-").iter().filter(|line| line.step == "start 1").count();
    let n_allowed = 2 + began.elapsed().as_millis() / 1_500;
    assert!(n_started as u128 <= n_allowed, "{n_started} events have started");
    let reason = || {
        let mut work = it.get("/v1/services/metered/work?state=waiting");
        work["items"][0]["waits_for"]["reason"].take()
    };
    becomes(PATIENCE, "service_limit".into(), reason);
}
