//! `tidings serve --test`, used as the test kits of the libraries use it.

mod rust;

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Instant;

use serde_json::{Value, json};
use tidings_client::{Connection, JSON};

use crate::harness::*;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A node with the topic `t`. A drop closes its standard input, which ends it.
struct TestNode {
    child: Child,
    port: u16,
}

impl TestNode {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(variables: &[(&str, &str)]) -> Self {
        let mut command = tidings("serve --test --log-level error");
        command.envs(variables.iter().copied()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap();
        let port = line_after(ready["url"].as_str().unwrap(), "http://127.0.0.1:").parse().unwrap();
        let node = Self { child, port };
        node.post("/v1/topics", &json!({"name": "t"}));
        node
    }

    /// The body of the response, which may be a problem.
    fn post(&self, path: &str, body: &Value) -> Value {
        let mut connection = Connection::local(self.port);
        let response = RUNTIME.block_on(connection.post(path, JSON, body.to_string().into_bytes()));
        serde_json::from_slice(&response.unwrap().body).unwrap()
    }

    fn cli(&self) -> Servers {
        Servers(vec![format!("http://127.0.0.1:{}", self.port)])
    }

    fn publish(&self, id: &str) -> Value {
        self.post("/v1/topics/t/events", &json!({"type": "a.v1", "id": id, "key": id, "data": {}}))
    }

    #[track_caller]
    fn advance(&self, ms: u64) -> u64 {
        let answer = self.post("/v1/test/advance", &json!({"ms": ms}));
        answer["now_ms"].as_u64().unwrap_or_else(|| panic!("{answer}"))
    }

    fn lease(&self, plan: &Value, wait_ms: u64) -> Value {
        let mut plan = plan.clone();
        plan["workers"] = 4.into();
        let request = json!({"client": {"id": "c"}, "plan": plan, "wait_ms": wait_ms});
        let lease = self.post("/v1/services/g/lease", &request);
        assert!(lease["events"].is_array(), "{lease}");
        lease
    }

    /// Runs the group `g` during `test`, and returns the node's time at each attempt.
    fn serve(
        &self,
        plan: &Value,
        outcome_of: impl Fn(&Value) -> Value + Sync,
        test: impl FnOnce(),
    ) -> Vec<u64> {
        self.lease(plan, 0);
        let consume = |(), is_running: &dyn Fn() -> bool| {
            let mut times = Vec::new();
            while is_running() {
                let lease = self.lease(plan, 50);
                for event in lease["events"].as_array().unwrap() {
                    times.push(number(&lease["now_ms"]));
                    let mut outcome = outcome_of(event);
                    outcome["token"] = event["token"].clone();
                    let answer =
                        self.post("/v1/services/g/report", &json!({"outcomes": [outcome]}));
                    assert!(answer["now_ms"].is_number(), "{answer}");
                }
            }
            times
        };
        let [times] = meanwhile([()], consume, test);
        times
    }
}

fn stateful() -> Value {
    json!({"handlers": [{"topic": "t"}, {"type": "tidings.timer.v1"}], "state_version": 1})
}

/// The whole hours between neighbours. Real time passes too, but far less than an hour.
fn hours_between(times: &[u64]) -> Vec<u64> {
    times.windows(2).map(|pair| (pair[1] - pair[0] + MINUTE_MS) / HOUR_MS).collect()
}

#[test]
fn the_node_ignores_settings_and_ends_with_its_input_without_a_trace() {
    let folder = Folder::new();
    let token = ("TIDINGS_HTTP__TOKEN", "the-token-of-the-production-cluster");
    let temporary = ("TMPDIR", folder.path().to_str().unwrap());
    let mut node = TestNode::start_with(&[temporary, token, ("TIDINGS_BIN", "tidings")]);
    assert_eq!(node.publish("a")["offset"], 0);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2, "the data and the clock");
    drop(node.child.stdin.take());
    let status = eventually(secs(60), || node.child.try_wait().unwrap().ok_or("it runs"));
    assert!(status.success(), "{status}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn another_node_refuses_to_advance() {
    let node = Node::started(tidings("serve"));
    let response = node.post("/v1/test/advance", JSON, r#"{"ms": 1}"#).unwrap();
    assert_eq!(response.status, 409);
    assert_contains(&String::from_utf8_lossy(&response.body), "tidings serve --test");
}

#[test]
fn skipping_months_raises_no_problem() {
    let node = TestNode::start();
    // Each timer writes a row, so later jumps overlap with a flush.
    let set_timer =
        |_: &Value| json!({"outcome": "ack", "state": 1, "timers": {"next": 3 * DAY_MS}});
    node.serve(&stateful(), set_timer, || {
        node.publish("a");
        node.publish("b");
        node.advance(0);
        node.cli().printed("erase --topic * --key b");
        for _ in 0..12 {
            node.advance(10 * DAY_MS);
            assert_eq!(node.cli().status()["problems"], json!([]));
        }
    });
}

#[test]
fn a_daily_timer_fires_thirty_times_in_thirty_days() {
    let node = TestNode::start();
    let set_timer = |_: &Value| json!({"outcome": "ack", "state": 1, "timers": {"daily": DAY_MS}});
    let times = node.serve(&stateful(), set_timer, || {
        node.publish("a");
        let began = Instant::now();
        // On a busy machine, a single request for the whole month would time out.
        for _ in 0..15 {
            node.advance(2 * DAY_MS);
        }
        println!("30 days took {:?}", began.elapsed());
    });
    assert_eq!(hours_between(&times), [24; 30]);
    assert_eq!(node.publish("b")["offset"], 1);
    assert_eq!(node.cli().events("t").len(), 2);
}

#[test]
fn state_expires_by_the_clock() {
    let node = TestNode::start();
    let expire = |_: &Value| json!({"outcome": "ack", "state": 1, "expire_in_ms": DAY_MS});
    node.serve(&stateful(), expire, || {
        node.publish("a");
        node.advance(23 * HOUR_MS);
        assert_eq!(node.cli().list("state ls g").len(), 1);
        node.advance(HOUR_MS);
        assert_eq!(node.cli().list("state ls g").len(), 0);
    });
}

#[test]
fn retries_follow_the_clock() {
    let node = TestNode::start();
    let retry = json!({"first_ms": 4 * HOUR_MS, "last_ms": 4 * HOUR_MS, "attempts": 3});
    let plan = json!({"handlers": [{"topic": "t"}], "retry": retry});
    let fail = |_: &Value| json!({"outcome": "retry", "error": "down"});
    let times = node.serve(&plan, fail, || {
        node.publish("a");
        node.advance(DAY_MS);
        assert_eq!(node.cli().list("dead ls g").len(), 1);
    });
    // Each back-off is random, from zero up to its limit.
    assert!(matches!(hours_between(&times)[..], [0..=4, 0..=4]), "{times:?}");

    let wait = |_: &Value| json!({"outcome": "retry", "delay_ms": HOUR_MS});
    let times = node.serve(&plan, wait, || {
        node.publish("b");
        node.advance(3 * HOUR_MS + MINUTE_MS);
    });
    assert_eq!(hours_between(&times), [1; 3]);
}

/// In real time, these events would take longer than a request may wait.
#[test]
fn a_rate_limit_follows_the_clock() {
    let node = TestNode::start();
    let plan = json!({"handlers": [{"topic": "t"}], "limit": {"per_second": 1}});
    let ack = |_: &Value| json!({"outcome": "ack"});
    let began_ms = node.advance(0);
    let times = node.serve(&plan, ack, || {
        post_events(node.port, "t", (0..30).map(|n| json!({"type": "a.v1", "data": n}))).unwrap();
        node.advance(MINUTE_MS);
    });
    assert_eq!(times.len(), 30);
    assert!(times[29] - began_ms > 28_000, "{times:?}");
}

#[test]
fn scheduled_events_and_the_window_of_ids_follow_the_clock() {
    let node = TestNode::start();
    node.post("/v1/topics/t/events", &json!({"type": "a.v1", "data": {}, "deliver_at": "7d"}));
    node.advance(6 * DAY_MS);
    assert_eq!(node.publish("a")["offset"], 0);
    node.advance(5 * MINUTE_MS);
    assert_eq!(node.publish("a")["duplicate"], true);
    node.advance(DAY_MS);
    assert_eq!(node.publish("a")["offset"], 2);
}

#[test]
fn a_handler_that_does_not_end_stops_the_clock_and_is_named() {
    let node = TestNode::start();
    node.publish("a");
    let plan = json!({"handlers": [{"topic": "t"}]});
    wait_until(secs(60), || node.lease(&plan, 1_000)["events"][0].is_object());
    let problem = node.post("/v1/test/advance", &json!({"ms": DAY_MS, "wait_ms": 50}));
    let detail = problem["detail"].as_str().unwrap();
    assert_contains(detail, "advanced by 0 ms: service g waits for the outcome of t@0");
    assert_eq!(node.post("/v1/test/advance", &json!({"ms": u64::MAX}))["status"], 422);
}
