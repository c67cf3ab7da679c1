//! Events and handlers that misbehave while nobody watches: all other events must go on.
//!
//! The services are in `test_node/main.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidings_types::seam::{Rng, SplitMix};

use crate::harness::*;

const DRAIN_TIMEOUT: Duration = secs(2);

fn services(node: &Node, services: &str) -> Command {
    let mut command = test_node(services, node.folder.path());
    if services == "payment" {
        command.env("TIDINGS_NODE__DRAIN_TIMEOUT", format!("{DRAIN_TIMEOUT:?}"));
    }
    command
}

fn node_with(name: &str) -> Node {
    let mut node = Node::new();
    node.start(services(&node, name));
    node
}

/// The numbers in a journal, in the order in which the handlers wrote them.
fn journal(folder: &Folder, name: &str) -> Vec<u64> {
    text_of(folder.join(name)).lines().map(|line| line.parse().unwrap()).collect()
}

fn handled(folder: &Folder) -> BTreeSet<u64> {
    journal(folder, "handled").into_iter().collect()
}

fn order(number: u64, harm: &str) -> Value {
    let data = json!({ "number": number, "harm": harm });
    json!({ "type": "order.placed.v1", "key": number.to_string(), "data": data })
}

fn publish(node: &Node, topic: &str, events: impl Iterator<Item = Value>) {
    for chunk in events.collect::<Vec<_>>().chunks(500) {
        node.post_events(topic, chunk).unwrap();
    }
}

/// The sorted numbers of the events in dead letters.
fn numbers_of(dead_letters: &[Value]) -> Vec<u64> {
    sorted(dead_letters.iter().map(|it| number(&it["event"]["data"]["number"])).collect())
}

fn sorted<T: Ord>(mut values: Vec<T>) -> Vec<T> {
    values.sort_unstable();
    values
}

/// A panic returns the events that had not started, and finished events are reported, so no event is
/// handled twice.
#[test]
fn events_that_panic_become_dead_letters_and_are_redriven_after_the_fix() {
    const N_KEYS: u64 = 50;
    let numbers = 0..sized(2_000, 10_000);
    let is_poison = |n: &u64| n % 1_000 == 500;
    let mut node = Node::new();
    node.start(relaxed(services(&node, "drinkers")));
    let dose = |n| {
        let key = format!("key-{}", n % N_KEYS);
        let data = json!({ "key": key, "number": n, "is_poison": is_poison(&n) });
        json!({ "type": "dose.given.v1", "key": key, "data": data })
    };
    publish(&node, "doses", numbers.clone().map(dose));
    node.wait_until_settled();

    let (poison, others): (Vec<_>, Vec<_>) = numbers.clone().partition(is_poison);
    let handled = journal(&node.folder, "handled");
    assert!((0..N_KEYS).all(|key| handled.iter().filter(|n| *n % N_KEYS == key).is_sorted()));
    assert_eq!(sorted(handled), others);
    let dead_letters = node.list("dead ls drinkers");
    assert_eq!(numbers_of(&dead_letters), poison);
    for dead_letter in dead_letters {
        assert_eq!(dead_letter["attempts"], 3);
        assert_contains(dead_letter["message"].as_str().unwrap(), "poison");
    }

    node.stop();
    node.start(relaxed(services(&node, "fixed-drinkers")));
    node.run("dead redrive drinkers --all");
    node.wait_until_settled();
    assert_eq!(sorted(journal(&node.folder, "handled")), numbers.collect::<Vec<_>>());
}

/// The space that the files of a folder take. The node can delete a file at any time.
fn disk_bytes(folder: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}

/// Restarts the node whenever it ends, as systemd would, until `n_orders` orders are handled or dead
/// letters. Returns the numbers of the new orders that the node accepted between its crashes.
fn supervise(node: &mut Node, n_orders: u64) -> std::ops::Range<u64> {
    /// A node without progress for this long is killed, as by an orchestrator whose probe fails.
    const STALL: Duration = secs(3);
    let began = Instant::now();
    let mut new = n_orders..n_orders;
    let mut n_settled = 0;
    let mut changed = Instant::now();
    while n_settled < n_orders as usize {
        assert!(began.elapsed() < secs(120), "only {n_settled} orders are settled");
        sleep(millis(50));
        if node.process().ended().is_some() {
            node.spawn(services(node, "payment"));
            changed = Instant::now();
            continue;
        }
        if node.post_events("orders", [order(new.end, "none")]).is_ok() {
            new.end += 1;
        }
        let page = node.get("/v1/services/payment/dead?limit=1000");
        let Ok(page) = page.and_then(|response| response.json::<Value>()) else { continue };
        let n_dead = page["dead_letters"].as_array().unwrap().len();
        let n_now = handled(&node.folder).range(..n_orders).count() + n_dead;
        if n_now != n_settled {
            n_settled = n_now;
            changed = Instant::now();
        } else if changed.elapsed() > STALL {
            node.kill();
            node.spawn(services(node, "payment"));
            changed = Instant::now();
        }
    }
    new
}

/// Publishes orders of which every thousandth aborts the process of its handler, and revives nodes
/// until all orders are settled. Returns the lowest number of nodes that ran meanwhile.
fn settle_on_three_nodes(
    cluster: &Cluster,
    numbers: std::ops::Range<u64>,
    until: Instant,
) -> usize {
    let n_poison = numbers.end as usize / 1_000;
    let expected = (numbers.end as usize - n_poison, n_poison, 3);
    let orders = numbers.map(|n| order(n, if n % 1_000 == 499 { "abort" } else { "none" }));
    // A crash during the publish would leave its outcome unknown.
    cluster.run("service pause payment");
    cluster.publish_all("orders", orders).unwrap();
    // The node can crash before it answers.
    let _ = cluster.try_run("service resume payment");
    let mut n_running_min = 3;
    loop {
        let stopped = cluster.stopped();
        n_running_min = n_running_min.min(3 - stopped.len());
        if !stopped.is_empty() {
            // The next crash can come before the revived node is ready.
            let _ = cluster.try_run(&format!("chaos revive {}", stopped.join(" ")));
        }
        let dead_letters = cluster.try_list("dead ls payment").unwrap_or_default();
        let n_dead = dead_letters.iter().filter(|it| it["reason"] == "process_crashed").count();
        let found = (handled(&cluster.folder).len(), n_dead, cluster.n_running());
        if found == expected {
            return n_running_min;
        }
        assert!(Instant::now() < until, "handled, dead letters, nodes: {found:?} of {expected:?}");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "acceptance"]
    fn a_poison_event_crashes_the_node_at_most_three_times_and_other_events_go_on() {
        const N_ORDERS: u64 = 5_000;
        let aborts = (0..10).map(|n| (n * 500 + 250, "abort"));
        let harms: BTreeMap<_, _> = aborts.chain([(1_000, "overflow"), (3_000, "loop")]).collect();
        let mut node = node_with("payment");
        // All orders are there before the first order is handled.
        node.run("service pause payment");
        publish(&node, "orders", (0..N_ORDERS).map(|n| order(n, harms.get(&n).unwrap_or(&"none"))));
        // The node can crash before it answers.
        let _ = node.post("/v1/services/payment/resume", "application/json", "{}");
        let new_orders = supervise(&mut node, N_ORDERS);
        node.wait_until_ready();
        node.wait_until_settled();

        assert!(!new_orders.is_empty());
        let handled = handled(&node.folder);
        assert!((0..new_orders.end).all(|n| handled.contains(&n) || harms.contains_key(&n)));
        let dead_letters = node.list("dead ls payment");
        assert_eq!(numbers_of(&dead_letters), harms.into_keys().collect::<Vec<_>>());
        assert!(
            dead_letters.iter().all(|it| it["reason"] == "process_crashed"),
            "{dead_letters:?}"
        );
        let starts = sorted(journal(&node.folder, "starts"));
        assert!(starts.chunk_by(u64::eq).all(|of_order| of_order.len() <= 3), "{starts:?}");
    }

    #[test]
    #[ignore = "acceptance"]
    fn events_of_an_unknown_version_block_no_other_keys() {
        let node = node_with("payment");
        let orders = (0..1_000).map(|number| order(number, "none"));
        let of_version_2 = |mut order: Value| {
            order["type"] = "order.placed.v2".into();
            order["key"] = format!("newer-{}", order["key"]).into();
            order
        };
        publish(&node, "orders", orders.clone().map(of_version_2));
        publish(&node, "orders", orders);
        let took = wait_until(secs(30), || handled(&node.folder).len() == 1_000);
        print_figure("handled ms", took.as_millis());
        becomes(secs(60), json!(1_000), || node.json("/v1/services/payment")["lag"].take());
        assert_eq!(node.json("/v1/services/payment")["dead_letters"], 0);
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn scheduled_events_come_and_are_never_early_although_the_node_is_killed() {
        const N_EVENTS: usize = 10_000;
        let mut node = node_with("reminders");
        let mut rng = SplitMix::new(7);
        let began = Instant::now();
        let reminder = |number| {
            let delay = format!("{}ms", rng.below(60_000));
            json!({ "type": "reminder.due.v1", "deliver_at": delay, "data": { "number": number } })
        };
        publish(&node, "reminders", (0..N_EVENTS).map(reminder));
        for kill_at in sorted((0..5).map(|_| secs(1 + rng.below(58))).collect()) {
            sleep(kill_at.saturating_sub(began.elapsed()));
            node.kill();
            node.start(services(&node, "reminders"));
        }
        sleep(secs(59).saturating_sub(began.elapsed()));

        // In reverse, so that the first line of each event stays.
        let lateness_ms = || -> BTreeMap<u64, i64> {
            let journal = text_of(node.folder.join("handled"));
            let lines = journal.lines().rev().map(|line| line.split_once(' ').unwrap());
            lines.map(|(number, late)| (number.parse().unwrap(), late.parse().unwrap())).collect()
        };
        becomes(secs(31), N_EVENTS, || lateness_ms().len());
        node.wait_until_settled();
        let late_ms = sorted(lateness_ms().into_values().collect());
        let [least, median, p99, most] =
            [0, 50, 99, 100].map(|it| late_ms[(N_EVENTS - 1) * it / 100]);
        println!("late by {least} ms at least, {median} (median), {p99} (p99), and {most} at most");
        assert!(least >= 0);
    }

    mod alone {
        use super::*;

        /// Two poison events can start on two nodes at once. Nothing may be lost then.
        #[test]
        #[ignore = "slow"]
        fn one_poison_event_never_has_two_nodes_down() {
            let cluster = Cluster::new(&[RELAXED]);
            let deadline = Instant::now() + secs(150);
            let node = test_node("payment", cluster.folder.path());
            let mut up = cluster.up("-n 3 --");
            up.env("TIDINGS_NODE__DRAIN_TIMEOUT", format!("{DRAIN_TIMEOUT:?}"));
            through(up, &node).text();
            let n_running_min = settle_on_three_nodes(&cluster, 0..1_000, deadline);
            settle_on_three_nodes(&cluster, 1_000..3_000, deadline);
            assert_eq!(n_running_min, 2);
        }

        #[test]
        #[ignore = "slow"]
        fn endless_loops_make_the_node_unready_and_do_not_keep_it_from_stopping() {
            let mut node = node_with("payment");
            node.post_events("orders", [order(1, "loop"), order(2, "loop")]).unwrap();
            let began = Instant::now();
            let unready = eventually(secs(60), || {
                Some(node.get("/readyz").unwrap())
                    .filter(|it| it.status == 503)
                    .ok_or("it is ready")
            });
            print_figure("unready ms", began.elapsed().as_millis());
            let detail = String::from_utf8_lossy(&unready.body);
            assert_contains(&detail, "blocked for 5 s by payment worker");
            let began = Instant::now();
            node.stop();
            print_figure(
                "stop after drain ms",
                began.elapsed().saturating_sub(DRAIN_TIMEOUT).as_millis(),
            );
        }

        #[test]
        #[ignore = "slow"]
        fn retention_waits_for_a_slow_group_and_for_a_stopped_one_until_it_is_removed() {
            // The current segment, and two prepared segments.
            const NEWEST_SEGMENTS_BYTES: u64 = 3 * (128 << 20);
            let (published_bytes, limit_bytes) =
                sized((1_u64 << 30, 256_u64 << 20), (6 << 30, 1 << 30));
            let mut node = Node::new();
            let [first, second] = ["archive-and-former", "archive"].map(|name| {
                let mut command = services(&node, name);
                command.arg(limit_bytes.to_string());
                command
            });
            node.start(first);
            node.stop();
            node.start(second);

            let images = noise(60 * (16 << 10));
            let n_requests = published_bytes / (60 * (16 << 10));
            let scan = |number: u64| {
                let image = &images[number as usize % 60 * (16 << 10)..][..16 << 10];
                let data = format!(r#"{{"number":{number},"image":"{image}"}}"#);
                format!(r#"{{"type":"scan.stored.v1","key":"{number}","data":{data}}}"#)
            };
            for first in (0..n_requests).map(|request| request * 60) {
                node.post_events("scans", (first..first + 60).map(scan)).unwrap();
            }
            println!("{} MiB on disk while the group is behind", disk_bytes(&node.data) >> 20);
            let is_small = || disk_bytes(&node.data) <= limit_bytes * 3 / 2 + NEWEST_SEGMENTS_BYTES;
            wait_until(secs(300), || handled(&node.folder).len() as u64 == n_requests * 60);
            let removal = "tidings service rm former --dry-run";
            wait_until(secs(60), || node.status().to_string().contains(removal));
            assert_eq!(node.run("topic show scans")["start"], 0);

            node.run("service rm former");
            wait_until(secs(300), is_small);
        }
    }
}
