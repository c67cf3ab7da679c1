//! One key in a hundred fails for a while, under load and with default retries, and then a deploy fixes the bug.
//!
//! These variables set the size. `benches/README.md` has the command for a million keys and ten minutes.
//!
//! | variable | meaning | debug | release |
//! |---|---|---|---|
//! | `OUTAGE_KEYS` | keys with a state | 2,000 | 100,000 |
//! | `OUTAGE_SECONDS` | how long the keys fail | 4 | 60 |
//! | `OUTAGE_RATE` | events per second, for all keys in turn | 200 | 2,000 |
//! | `OUTAGE_WORK_US` | how long each attempt takes | 0 | 0 |

use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use serde_json::json;
use tidings_client::{Connection, NDJSON};

use crate::harness::*;

const MEMORY_MIB: u64 = 512;
/// One of this many keys fails.
const KEYS_PER_FAILING_KEY: u64 = 100;
const PUBLISHES_PER_SECOND: u64 = 100;
/// The failing keys that join with each publish, so that their events are scattered in the log.
const FAILING_KEYS_PER_PUBLISH: usize = 10;
const FILL_EVENTS: u64 = 2_000;
/// A prime, so that successive events have distant keys.
const KEY_STRIDE: u64 = 7_919;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("the setting is a number"))
}

/// The publisher of the readings.
struct Load {
    connection: Connection,
    n_keys: u64,
    rate: u64,
    work_us: u64,
    n_events: u64,
}

impl Load {
    fn reading(&mut self, key: u64, is_affected: bool, due: Option<SystemTime>) -> String {
        self.n_events += 1;
        let key = key.to_string();
        let due_us =
            due.map(|due| due.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros() as u64);
        let data = json!({
            "key": key,
            "number": self.n_events,
            "is_affected": is_affected,
            "work_us": if due.is_some() || is_affected { self.work_us } else { 0 },
            "due_us": due_us,
        });
        json!({"type": "reading.taken.v1", "key": key, "data": data}).to_string()
    }

    fn publish(&mut self, lines: &[String]) {
        let body = lines.join("\n").into_bytes();
        let response = self.connection.post("/v1/topics/readings/events", NDJSON, body);
        RUNTIME.block_on(response).unwrap().success().unwrap();
    }

    /// Gives each key a state.
    fn fill(&mut self, node: &Node) {
        for first in (0..self.n_keys).step_by(FILL_EVENTS as usize) {
            let keys = first..self.n_keys.min(first + FILL_EVENTS);
            let lines: Vec<_> = keys.map(|key| self.reading(key, false, None)).collect();
            self.publish(&lines);
            wait_until(secs(60), || count(node, "lag") < 10 * FILL_EVENTS);
        }
        becomes(secs(60), 0, || count(node, "lag"));
    }

    /// Publishes at the rate for this time, and returns the healthy keys' p99 from the time at which an event was due
    /// to the end of its handler. In the first publishes, each key in `failing` also gets an event that fails.
    fn measure(&mut self, node: &Node, n_seconds: u64, failing: &[u64]) -> Duration {
        let latencies = || text_of(node.folder.join("handled"));
        let n_before = latencies().lines().count();
        let mut n_measured = 0;
        let mut failing = failing.chunks(FAILING_KEYS_PER_PUBLISH);
        let began = SystemTime::now();
        let n_publishes = n_seconds * PUBLISHES_PER_SECOND;
        let due_of = |idx: u64| began + millis(idx * 1_000 / PUBLISHES_PER_SECOND);
        let mut lines = Vec::new();
        for idx in 0..n_publishes {
            let due = due_of(idx);
            for &key in failing.next().unwrap_or_default() {
                lines.push(self.reading(key, true, None));
            }
            for _ in 0..self.rate.div_ceil(PUBLISHES_PER_SECOND) {
                let key = self.n_events * KEY_STRIDE % self.n_keys;
                let is_healthy = !key.is_multiple_of(KEYS_PER_FAILING_KEY);
                n_measured += usize::from(is_healthy);
                lines.push(self.reading(key, false, is_healthy.then_some(due)));
            }
            sleep(due.duration_since(SystemTime::now()).unwrap_or_default());
            // After a slow publish, all events that are due go together, so the delays don't add up.
            let is_next_due = idx + 1 < n_publishes && due_of(idx + 1) <= SystemTime::now();
            if !is_next_due || lines.len() as u64 >= FILL_EVENTS {
                self.publish(&lines);
                lines.clear();
            }
        }
        assert_eq!(failing.len(), 0, "the time is too short for so many keys");
        wait_until(secs(60), || latencies().matches('\n').count() >= n_before + n_measured);
        let mut all_us: Vec<u64> =
            latencies().lines().skip(n_before).map(|line| line.parse().unwrap()).collect();
        all_us.sort_unstable();
        Duration::from_micros(all_us[all_us.len() * 99 / 100])
    }
}

fn count(node: &Node, field: &str) -> u64 {
    number(&node.json("/v1/services/counters")[field])
}

fn start(node: &mut Node, services: &str) {
    let mut command = test_node(services, node.folder.path());
    command.env("TIDINGS_NODE__MEMORY", format!("{MEMORY_MIB}MiB"));
    node.start(command);
}

fn peak_mib(node: &mut Node) -> u64 {
    let status = text_of(format!("/proc/{}/status", node.process().pid()));
    line_after(&status, "VmHWM:").trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}

#[test]
#[ignore = "release"]
fn failing_keys_spare_the_healthy_ones_and_a_deploy_repairs_them() {
    let n_keys = setting("OUTAGE_KEYS", by_profile(2_000, 100_000));
    let n_seconds = setting("OUTAGE_SECONDS", by_profile(4, 60));
    let mut node = Node::new();
    start(&mut node, "counters");
    let mut load = Load {
        connection: Connection::local(node.port),
        n_keys,
        rate: setting("OUTAGE_RATE", by_profile(200, 2_000)),
        work_us: setting("OUTAGE_WORK_US", 0),
        n_events: 0,
    };
    load.fill(&node);
    // The store is still busy with the fill, which must not flatter the comparison.
    load.measure(&node, n_seconds.div_ceil(20), &[]);
    let before = load.measure(&node, n_seconds.div_ceil(2), &[]);

    let failing: Vec<_> = (0..n_keys).step_by(KEYS_PER_FAILING_KEY as usize).collect();
    let during = load.measure(&node, n_seconds, &failing);
    becomes(secs(60), failing.len() as u64, || count(&node, "retrying"));
    let n_waiting = count(&node, "lag");
    println!(
        "{} of {n_keys} keys failed for {n_seconds} s, with {n_waiting} events",
        failing.len()
    );
    print_figure("p99 before ms", before.as_secs_f64() * 1e3);
    print_figure("p99 during ms", during.as_secs_f64() * 1e3);
    print_figure("p99 ratio", during.div_duration_f64(before));
    let broken_mib = peak_mib(&mut node);

    node.stop();
    let deployed = Instant::now();
    start(&mut node, "fixed-counters");
    becomes(secs(180), 0, || count(&node, "lag"));
    print_figure("repair ms", deployed.elapsed().as_millis());
    assert_eq!(count(&node, "dead_letters"), 0, "every event is handled, in its key's order");
    let peak_mib = broken_mib.max(peak_mib(&mut node));
    print_figure("peak MiB", peak_mib);
    assert!(peak_mib <= MEMORY_MIB);
}
