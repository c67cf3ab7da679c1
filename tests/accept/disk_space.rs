//! One service takes all the disk space that it can get, and then another program takes the rest.
//!
//! At first the other services must go on. Afterwards the node must start again, and the command that its status
//! names must lead out.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tidings_types::limits::BALLAST_BYTES;

use crate::harness::*;

/// A lone node with the services `hoard` and `profiles`, and with the topic `t`.
struct SmallNode {
    node: Node,
    disk: SmallDisk,
    size_mib: u64,
}

impl SmallNode {
    fn of_each_size() -> impl Iterator<Item = Self> {
        sized(&[150][..], &[150, 230, 400, 1_000]).iter().map(|&size_mib| {
            let disk = SmallDisk::with_mib(size_mib);
            let mut node = Node::new();
            node.data = disk.join("data");
            node.start(test_node("hoard", node.folder.path()));
            node.run("topic create t");
            node.run("credential create hog --publish t");
            Self { node, disk, size_mib }
        })
    }

    fn problem(&self, kind: &str) -> Option<String> {
        let status: Value = self.node.get("/v1/status").ok()?.json().ok()?;
        status["problems"].as_array()?.iter().find(|it| it["kind"] == kind).map(Value::to_string)
    }

    /// Repeats a step, each time with the next number, until a holder has used up its quota. The other service
    /// must work after each step.
    fn grow(&self, holder: &str, step: impl Fn(u64)) {
        let mut numbers = 0..;
        let problem = eventually(secs(300), || {
            let number = numbers.next().unwrap();
            step(number);
            self.visit(number).unwrap();
            self.problem("disk_quota_used_up").filter(|it| it.contains(holder)).ok_or(number)
        });
        println!("{} MiB: {problem}", self.size_mib);
        self.visit(u64::MAX).unwrap();
    }

    /// Publishes an event, and waits until it has changed a state.
    fn visit(&self, user: u64) -> Result<(), String> {
        let response = self.node.post(&format!("/profiles/{user}"), "application/json", "");
        let response = response.map_err(|error| error.to_string())?;
        (response.status == 200)
            .then_some(())
            .ok_or_else(|| String::from_utf8_lossy(&response.body).into())
    }

    /// Starts the node without `hoard` and without a free byte.
    fn assert_way_out(mut self, holder: &str, command: &str) {
        self.node.kill();
        self.disk.fill(0);
        self.node.spawn(test_node("profiles", self.node.folder.path()));
        let problem = eventually(secs(60), || {
            // The start may finish a purge of the log. The other program takes that space too.
            self.disk.fill(BALLAST_BYTES);
            self.problem("disk_full").ok_or("it is not full")
        });
        assert_contains(&problem, holder);
        for words in [
            "credential revoke hog",
            "service pause hoard",
            &format!("{command} --dry-run"),
            command,
        ] {
            eventually(secs(60), || self.node.try_run(words));
        }
        eventually(secs(60), || self.visit(u64::MAX - 1));
    }
}

fn load(number: u64, text_bytes: usize) -> Value {
    let data = json!({ "number": number, "text": noise(text_bytes) });
    json!({ "type": "load.added.v1", "key": number.to_string(), "data": data })
}

#[test]
#[ignore = "acceptance"]
fn state_waits_at_the_limit_of_its_group_until_there_is_capacity() {
    let mut node = Node::new();
    node.start(test_node("hoard", node.folder.path()));
    let group = || node.json("/v1/services/hoard");
    assert_eq!(
        node.run("service set hoard --state-bytes 1MiB")["keyed_state"]["bytes_max"],
        1 << 20
    );
    node.post_events("loads", (0..20).map(|n| load(n, 0))).unwrap();
    let expected = "hoard has reached its limit of 1 MiB. 9 keys wait";
    eventually(secs(30), || {
        let problems = node.status()["problems"].to_string();
        problems.contains(expected).then_some(()).ok_or(problems)
    });

    // A state that keeps its size needs no capacity, and a deletion makes room for one other key.
    let key = node.list("state ls hoard")[0]["key"].as_str().unwrap().parse().unwrap();
    node.post_events("loads", [load(key, 0)]).unwrap();
    becomes(secs(30), 9, || number(&group()["lag"]));
    node.run(&format!("state rm hoard {key}"));
    becomes(secs(30), 8, || number(&group()["lag"]));

    node.run("service set hoard --state-bytes default");
    node.wait_until_settled();
    assert_eq!(
        (number(&group()["keyed_state"]["keys"]), number(&group()["dead_letters"])),
        (19, 0)
    );
}

/// Three services were down until their topic had used up its quota. One of them returns with a loop that emits
/// without end. It must not fill the disk, nor take the capacity that the other two need for their backlogs.
#[test]
#[ignore = "acceptance"]
fn services_work_off_a_full_topic_to_which_they_emit() {
    let disk = SmallDisk::with_mib(150);
    let mut node = Node::new();
    node.data = disk.join("data");
    node.start(test_node("pages", node.folder.path()));
    let small = SmallNode { node, disk, size_mib: 150 };
    let node = &small.node;
    let group = |name: &str| node.json(&format!("/v1/services/{name}"));
    for name in ["indexer", "copier"] {
        eventually(secs(60), || node.try_run(&format!("service pause {name}")));
    }
    let text = noise(700_000);
    let page = |number: u64| json!({ "type": "page.scanned.v1", "key": number.to_string(), "data": { "number": number, "text": text } });
    let is_refused = |number| {
        let error = node.post_events("pages", [page(number)]).err();
        error.is_some_and(|error| format!("{error:?}").contains("T0135"))
    };
    small.disk.fill(60 << 20);
    (0..1_000).find(|&number| is_refused(number)).unwrap();
    let n_pages = number(&node.json("/v1/topics/pages")["end"]);

    node.run("service resume copier");
    eventually(secs(120), || {
        let problem = small.problem("disk_quota_used_up");
        let error = group("copier")["last_error"].to_string();
        let is_named = problem.as_ref().is_some_and(|it| it.contains("to full topics: copier"));
        (is_named && error.contains("its disk quota")).then_some(()).ok_or((problem, error))
    });

    node.run("service resume indexer");
    becomes(secs(120), 0, || number(&group("indexer")["lag"]));

    // The libraries for Python and TypeScript emit like this consumer.
    let post = |path: &str, body: Value| -> Value {
        let response = node.post(path, "application/json", body.to_string()).unwrap();
        response.json().unwrap()
    };
    let mut unhandled: BTreeSet<_> = (0..n_pages).collect();
    eventually(secs(120), || {
        let request = json!({ "topics": ["pages"], "types": ["page.scanned.v1"], "max_events": 16, "wait_ms": 100, "plan": { "from": "earliest" } });
        let lease = post("/v1/services/counter/lease", request);
        let mut outcomes = Vec::new();
        for event in lease["events"].as_array().into_iter().flatten() {
            unhandled.remove(&number(&event["offset"]));
            let emit = json!([{ "topic": "pages", "type": "page.counted.v1", "data": 1 }]);
            outcomes.push(json!({ "token": event["token"], "outcome": "ack", "emit": emit }));
        }
        if !outcomes.is_empty() {
            post("/v1/services/counter/report", json!({ "outcomes": outcomes }));
        }
        unhandled.is_empty().then_some(()).ok_or(unhandled.len())
    });

    wait_until(secs(60), || is_refused(0));
    assert_eq!(
        (group("copier")["dead_letters"].take(), small.problem("disk_full")),
        (json!(0), None)
    );
    node.run("topic create t");
    node.publish("neighbour").unwrap();
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn state_stops_at_its_quota_and_can_be_deleted() {
        for has_backlog in sized(&[true][..], &[true, false]) {
            for small in SmallNode::of_each_size() {
                let n_events = if *has_backlog { sized(5, 10) * small.size_mib } else { 50 };
                // More events would not fit into one request.
                let n_events = n_events.min(8_000);
                small.grow("the state of the service hoard", |step| {
                    if small.node.json("/v1/services/hoard")["lag"] == 0 {
                        small
                            .node
                            .post_events(
                                "loads",
                                (0..n_events).map(|n| load(step * n_events + n, 0)),
                            )
                            .unwrap();
                    }
                });
                assert_eq!(small.node.run("service show hoard")["dead_letters"], 0);
                small.assert_way_out(
                    "`tidings service rm hoard --delete-state --dry-run`",
                    "service rm hoard --delete-state",
                );
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn events_and_scheduled_events_stop_at_their_quota_and_can_be_deleted() {
        for (holder, time, command) in [
            ("the scheduled events of the topic t", r#""deliver_at":"7d","#, "topic rm t"),
            ("the events of the topic t", "", "topic set t --bytes 1MiB"),
        ] {
            let event = format!(r#"{{"type":"a.v1",{time}"data":"{}"}}"#, noise(1_000_000));
            for small in SmallNode::of_each_size() {
                small.grow(holder, |_| drop(small.node.post_events("t", [&event])));
                let refused =
                    eventually(secs(60), || small.node.publish_all("t", [&event]).err().ok_or(()));
                assert_contains(&refused, "T0135");
                // The handler schedules an event for the full topic.
                small.node.post_events("loads", [load(0, 0)]).unwrap();
                becomes(secs(60), 0, || number(&small.node.json("/v1/services/hoard")["lag"]));
                assert_eq!(small.node.json("/v1/services/hoard")["dead_letters"], 0);
                small.assert_way_out(holder, command);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn dead_letters_stop_at_their_quota_and_can_be_deleted() {
        for small in SmallNode::of_each_size() {
            small.node.run("topic set loads --bytes 1MiB");
            let holder = "the dead letters of the service hoard";
            small.grow(holder, |step| drop(small.node.post_events("loads", [load(step, 900_000)])));
            small.assert_way_out(holder, "dead discard hoard --all");
        }
    }
}
