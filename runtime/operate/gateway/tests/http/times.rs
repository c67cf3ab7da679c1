//! Times: the times that publishers choose, the times at which events are stored, and their forms.

use serde_json::{Value, json};
use tidings_api::time_text;
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::name::{GroupName, TopicName};

use crate::EVENTS;
use crate::common::Served;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// A node with the topic `users`, and the group `readers`, which handles nothing.
fn with_idle_group() -> Served {
    let served = Served::start_in_memory();
    let name = GroupName::new("readers").unwrap();
    let topics = vec![TopicName::new("users").unwrap()];
    let create = Command::CreateGroup {
        name,
        topics,
        start: GroupStart::Earliest,
        types: Default::default(),
        credential: None,
    };
    served.services_runtime.block_on(served.core.as_ref().unwrap().command(create)).unwrap();
    served
}

fn now_ms(served: &Served) -> u64 {
    served.core.as_ref().unwrap().handle.wall_ms()
}

/// Publishes an event with these fields, and returns the response.
#[track_caller]
fn publish(served: &Served, mut event: Value) -> Value {
    event["type"] = json!("a.v1");
    event["data"] = json!(1);
    let stored = served.post(EVENTS, &event.to_string());
    assert_eq!(stored.status, 201, "{}", stored.text());
    stored.json()
}

fn try_seek(served: &Served, to: &str) -> Value {
    let seek = json!({"topic": "users", "to": to, "dry_run": true});
    served.post("/v1/services/readers/seek", &seek.to_string()).json()
}

/// Events with old times must not make a seek skip the fresh events before them.
#[test]
fn seek_ignores_the_times_of_publishers() {
    let served = with_idle_group();
    let now = now_ms(&served);
    let yesterday = now_ms(&served) - 24 * HOUR_MS;
    for time_ms in [now, now, now, yesterday, yesterday, yesterday, yesterday, now] {
        publish(&served, json!({"time": time_text(time_ms)}));
    }
    assert_eq!(try_seek(&served, "1h")["skips"], 0);
    publish(&served, json!({"time": time_text(now + 2 * HOUR_MS)}));
    assert_eq!(try_seek(&served, &time_text(now + HOUR_MS))["to"], 9);
}

/// Every stored event must be found, whatever its time and the time within its id.
#[test]
fn lookup_ignores_the_times_of_publishers() {
    let served = with_idle_group();
    let now = now_ms(&served);
    let id_at = |ms: u64| format!("{:08x}-{:04x}-7000-8000-000000000001", ms >> 16, ms & 0xffff);
    let events = [
        json!({"time": time_text(now + 2 * HOUR_MS)}),
        json!({}),
        json!({"time": time_text(now - 24 * HOUR_MS)}),
        json!({"id": id_at(now), "time": time_text(now - 3 * MINUTE_MS)}),
        json!({"id": id_at(now - 5 * HOUR_MS)}),
        json!({"id": id_at(now + 5 * HOUR_MS)}),
    ];
    let ids = events.map(|event| publish(&served, event)["id"].as_str().unwrap().to_owned());
    let status_of = |id: &String| served.get(&format!("/v1/events/{id}")).status;
    assert_eq!(ids.each_ref().map(status_of), [200; 6]);
    assert_eq!(status_of(&id_at(now + 1)), 404);

    let third = served.get("/v1/topics/users/events/2").json();
    assert_eq!(third["event"]["id"], ids[2]);
    assert!(third["stored_at"].as_str().unwrap() >= time_text(now).as_str(), "{third}");
    assert_eq!(served.get("/v1/topics/users/events/6").status, 404);
}

/// An imported event has not waited since its `time`. Alerts depend on this age.
#[test]
fn waiting_time_counts_from_storing() {
    let served = with_idle_group();
    publish(&served, json!({"time": time_text(now_ms(&served) - 24 * HOUR_MS)}));
    let waited_ms = served.get("/v1/services/readers").json()["oldest_unsettled_ms"].as_u64();
    assert!(waited_ms.unwrap() < HOUR_MS, "{waited_ms:?}");
}

/// Delays, seeks and filters must accept and refuse the same forms.
#[test]
fn every_field_takes_the_same_forms() {
    let served = with_idle_group();
    let statuses = |text: &str| {
        let event = json!({"type": "a.v1", "data": 1, "deliver_at": text});
        let seek = json!({"topic": "users", "to": text, "dry_run": true});
        let discard = json!({"where": {"until": text}, "dry_run": true});
        let escaped: String = text.bytes().map(|byte| format!("%{byte:02x}")).collect();
        [
            served.post(EVENTS, &event.to_string()).status,
            served.post("/v1/services/readers/seek", &seek.to_string()).status,
            served.post("/v1/services/readers/dead/discard", &discard.to_string()).status,
            served.get(&format!("/v1/dead?since={escaped}")).status,
        ]
    };
    let zoned = "2027-01-02T03:04:05+02:00[GMT+02:00]";
    for good in ["1d", "P1D", "2w", "1d 12h", "PT48H", "9999-12-31T23:59:59Z", zoned] {
        assert_eq!(statuses(good), [201, 200, 200, 200], "{good}");
    }
    for bad in ["10:30:00", "1 month", "-1d", "2027-01-02T03:04:05"] {
        assert_eq!(statuses(bad), [422, 422, 422, 400], "{bad}");
    }
}

/// The last day of RFC 3339 is a common way to say "never". It must come back as it was sent.
#[test]
fn times_up_to_the_year_9999_are_kept() {
    let served = with_idle_group();
    let last = "9999-12-31T23:59:59.999Z";
    publish(&served, json!({"time": last}));
    assert_eq!(served.get(EVENTS).json()["events"][0]["time"], last);
    assert_eq!(publish(&served, json!({"deliver_at": last}))["deliver_at"], last);
    let later = json!({"type": "a.v1", "data": 1, "deliver_at": "3000000d"});
    assert_eq!(served.post(EVENTS, &later.to_string()).status, 422);
}

/// A delay must count from the right time, also on the node whose clock is wrong.
#[test]
fn delay_ignores_the_wrong_clock_of_the_node_that_takes_it() {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    for (node, by_ms) in nodes.iter().zip([3_600_000, -3_600_000, 3_600_000]) {
        let now = now_ms(node);
        node.core.as_ref().unwrap().set_wall_clock(by_ms);
        let scheduled = publish(node, json!({"deliver_at": "30m"}));
        let deliver_at = scheduled["deliver_at"].as_str().unwrap().to_owned();
        let expected = time_text(now + 29 * MINUTE_MS)..time_text(now + 31 * MINUTE_MS);
        assert!(expected.contains(&deliver_at), "{deliver_at} is not in {expected:?}");
        node.core.as_ref().unwrap().set_wall_clock(-by_ms);
    }
}
