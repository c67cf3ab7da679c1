//! The checks that a release must pass at full length, with the default timeouts.
//!
//! They need a release build, and take 45 minutes on a machine that does nothing else.

mod keyed_state;
mod lateness;
mod outage;
mod rolling_update;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::Signal;
use serde_json::json;
use tidings::api::time_text;

use crate::duplicates::assert_stored_once_while_leaders_are_killed;
use crate::harness::*;
use crate::release::lateness::assert_all_fired_and_none_early;
use crate::verify::{WelcomeProject, assert_demo_settles, n_faults, verify};

#[test]
#[ignore = "release"]
fn three_nodes_start_and_restart() {
    let cluster = Cluster::new(&[]);
    // The second start finds existing data.
    for figure in ["start ms", "restart ms"] {
        let began = Instant::now();
        cluster.run("up -n 3 --port 0");
        print_figure(figure, began.elapsed().as_millis());
        cluster.run("down");
    }
}

/// Nearly all the time of an idle node goes into wake-ups, whose cost depends on the machine. So the test limits their
/// number, and only reports their time.
#[test]
#[ignore = "release"]
fn an_idle_node_wakes_rarely() {
    let cluster = Cluster::new(&[]);
    cluster.run("up -n 3 --port 0");
    let pids = NODES.map(|node| cluster.pid(node));
    sleep(secs(30));
    let before = pids.map(Activity::of_process);
    sleep(secs(60));
    for (before, after) in before.into_iter().zip(pids.map(Activity::of_process)) {
        let share = (after.cpu_time - before.cpu_time).div_duration_f64(secs(60));
        let wake_ups_per_second = (after.n_wake_ups - before.n_wake_ups) / 60;
        println!("{wake_ups_per_second} wake-ups per second");
        assert!((1..250).contains(&wake_ups_per_second));
        print_figure("idle CPU %", 100.0 * share);
    }
}

/// What the threads of a process have done since their start.
#[derive(Default)]
struct Activity {
    cpu_time: Duration,
    n_wake_ups: u64,
}

impl Activity {
    fn of_process(pid: u64) -> Self {
        let mut activity = Self::default();
        for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            let text = text_of(thread.unwrap().path().join("schedstat"));
            let numbers: Vec<u64> = text.split_whitespace().map(|it| it.parse().unwrap()).collect();
            // The file of a thread that has just ended is empty.
            let [running_ns, _waiting_ns, n_runs] = numbers[..] else { continue };
            activity.cpu_time += Duration::from_nanos(running_ns);
            activity.n_wake_ups += n_runs;
        }
        activity
    }
}

#[test]
#[ignore = "release"]
fn a_service_on_three_nodes_handles_an_event_once() {
    const USER: &str = "7d444840-9dc0-11d1-b245-5ffdce74fad2";
    let cluster = Cluster::new(&[]);
    cluster.command("up -n 3 --port 0 --").arg(example("welcome")).text();
    let user = json!({ "user_id": USER, "email": "ada@example.org" });
    cluster.run(&format!("publish users {user} --type user.signed_up.v1 --key {USER}"));
    let logs = || NODES.map(|node| text_of(cluster.file(node, "log.txt"))).concat();
    becomes(secs(60), 1, || logs().matches("welcome ada@example.org").count());
}

#[test]
#[ignore = "release"]
fn the_demo_settles_on_three_nodes_that_are_killed() {
    assert_demo_settles(&mut tidings("demo --nodes 3 --port 0 --for 60s --kill-every 10s"));
}

#[test]
#[ignore = "release"]
fn the_cluster_recovers_from_leader_crashes() {
    let report = verify(
        "cluster --nodes 3 --rate 1000 --keys 200 --for 300s --fault kill:15s --target leader",
    );
    for field in ["publish_p50_ms", "publish_max_ms", "delivery_p50_ms", "delivery_max_ms"] {
        print_figure(field, &report["outages"][field]);
    }
}

#[test]
#[ignore = "release"]
fn guarantees_hold_when_leaders_crash_often() {
    verify("cluster --nodes 3 --rate 1000 --for 120s --fault kill:2s --target leader");
}

/// Only the requests that the follower was serving have no answer.
#[test]
#[ignore = "release"]
fn the_crash_of_a_follower_refuses_no_publish() {
    let report =
        verify("cluster --nodes 3 --rate 1000 --for 60s --fault kill:5s --target follower");
    let history = Path::new(env!("CARGO_TARGET_TMPDIR")).join(report["history"].as_str().unwrap());
    // The report also counts a request as refused if it could not be sent to the follower.
    for refusal in text_of(history).lines().filter(|line| line.contains(r#""seen":"refused""#)) {
        assert!(refusal.contains("cannot reach a node"), "{refusal}");
    }
    print_figure("publish_max_ms", &report["outages"]["publish_max_ms"]);
}

#[test]
#[ignore = "release"]
fn guarantees_hold_when_nodes_are_suspended() {
    verify("cluster --nodes 3 --rate 1000 --for 120s --fault pause:7s");
}

#[test]
#[ignore = "release"]
fn guarantees_hold_when_all_nodes_are_killed_at_once() {
    verify("cluster --nodes 3 --rate 500 --for 130s --fault kill-all:6s");
}

#[test]
#[ignore = "release"]
fn growth_repeats_no_event() {
    assert_eq!(verify("cluster --nodes 1 --grow-to 3 --rate 1000 --for 120s")["duplicates"], 0);
}

#[test]
#[ignore = "release"]
fn rolling_restarts_repeat_no_event() {
    assert_eq!(
        verify("cluster --nodes 3 --rate 1000 --for 120s --fault restart:10s")["duplicates"],
        0
    );
}

#[test]
#[ignore = "release"]
fn guarantees_hold_while_nodes_are_replaced() {
    verify("cluster --nodes 3 --rate 5000 --for 120s --fault replace:30s");
}

#[test]
#[ignore = "release"]
fn guarantees_hold_while_nodes_are_replaced_and_suspended() {
    verify("cluster --nodes 3 --rate 300 --for 100s --fault replace:20s --fault pause:9s");
}

#[test]
#[ignore = "release"]
fn guarantees_hold_when_links_between_nodes_are_cut_and_delayed() {
    verify("cluster --nodes 3 --rate 1000 --for 90s --fault partition:6s");
}

/// The checks of services that run as instances.
mod instances {
    use super::*;

    #[test]
    #[ignore = "release"]
    fn a_project_survives_kills_partitions_scaling_and_a_deploy() {
        let project = WelcomeProject::new();
        let faults = "--for 5m --fault kill:10s --fault partition:12s --fault scale:20s";
        let report = verify(&format!("{} {} {faults}", project.words(), project.deploy_flag()));
        assert_eq!((number(&report["missing"]), number(&report["out_of_order"])), (0, 0));
        assert!(project.has_run_second_version());
    }

    #[test]
    #[ignore = "release"]
    fn slow_and_failing_handlers_survive_kills_pauses_partitions_and_scaling() {
        let faults = "--fault kill:10s --fault pause:15s --fault partition:10s --fault scale:20s";
        verify(&format!("cluster --nodes 3 --instances 3 --for 2m {faults}"));
    }

    #[test]
    #[ignore = "release"]
    fn a_hundred_graceful_restarts_repeat_no_event() {
        let report = verify(
            "cluster --nodes 3 --instances 3 --for 110s --fault restart:1s --target instance",
        );
        assert!(n_faults(&report, &["restart", "instance"]) >= 100);
        assert_eq!(report["duplicates"], 0);
    }

    /// Scaling to zero stops all instances gracefully, and the fault `kill-all` does it with SIGKILL.
    #[test]
    #[ignore = "release"]
    fn stopping_every_instance_does_not_disturb_publishing() {
        let project = WelcomeProject::new();
        let faults = "--seed 1 --for 60s --target instance --fault kill-all:8s --fault scale:3s";
        let report = verify(&format!("{} {faults}", project.words()));
        assert!(n_faults(&report, &["kill of all"]) > 0 && n_faults(&report, &["to zero"]) > 0);
        assert_eq!((number(&report["refused"]), number(&report["unknown"])), (0, 0));
        print_figure("publish_max_ms", &report["outages"]["publish_max_ms"]);
    }
}

#[test]
#[ignore = "release"]
fn a_leader_that_was_suspended_does_not_answer_as_if_it_still_led() {
    let cluster = Cluster::started(&[]);
    let mut numbers = 0_u64..;
    let mut acknowledged = BTreeSet::new();
    let mut publish =
        || acknowledged.extend(numbers.next().filter(|n| cluster.publish(*n).is_ok()));
    for duration in [millis(300), secs(2), secs(30)] {
        let pid = cluster.pid(&cluster.leader());
        let began = Instant::now();
        signal(pid, Signal::STOP);
        while began.elapsed() < duration {
            publish();
        }
        signal(pid, Signal::CONT);
        (0..20).for_each(|_| publish());
    }
    assert!(!acknowledged.is_empty());
    for node in NODES {
        let events = cluster.at(&[node]).events("t");
        let stored: Vec<_> = events.iter().map(|event| number(&event["data"])).collect();
        assert!(stored.is_sorted_by(|a, b| a < b), "out of order or twice on {node}: {stored:?}");
        assert!(acknowledged.is_subset(&stored.into_iter().collect()), "{node} misses events");
    }
}

/// A million events stay pending on three nodes, while 5,000 further events a second become due. The lateness is
/// measured in the handler. A debug build runs a small load.
#[test]
#[ignore = "release"]
fn scheduled_events_fire_among_a_million_pending_events() {
    const HOUR_MS: u64 = 3_600_000;
    let (n_pending, rate, seconds) = by_profile((5_000, 200, 5), (1_000_000, 5_000, 30));
    let n_due = rate * seconds;
    let cluster = Cluster::of_test_nodes("reminders", &[]);
    let wall_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let reminder = |number: u64, at_ms| {
        let data = json!({ "number": number });
        json!({ "type": "reminder.due.v1", "deliver_at": time_text(at_ms), "data": data })
    };

    let began = Instant::now();
    let later_ms = wall_ms() + HOUR_MS;
    // The times are in no order, as the times of real reminders.
    let pending = (0..n_pending).map(|n| reminder(n_due + n, later_ms + n * 7_919 % HOUR_MS));
    cluster.publish_all("reminders", pending).unwrap();
    println!("{n_pending} events are scheduled after {:?}", began.elapsed());
    let first_ms = wall_ms() + 5_000 + 2 * began.elapsed().as_millis() as u64 * n_due / n_pending;
    let due = (0..n_due).map(|n| reminder(n, first_ms + n * 1_000 / rate));
    cluster.publish_all("reminders", due).unwrap();
    assert!(wall_ms() < first_ms, "events were due before all of them were scheduled");

    // Reading the journal earlier would take time from the nodes.
    sleep(millis(first_ms - wall_ms()) + secs(seconds));
    let journal = || text_of(cluster.folder.join("handled"));
    becomes(secs(30), n_due, || journal().lines().count() as u64);
    assert_all_fired_and_none_early(&journal(), n_due);
    assert_eq!(cluster.list("event scheduled --limit 1")[0]["deliver_at"], time_text(later_ms));
}

#[test]
#[ignore = "release"]
fn twenty_thousand_repeated_ids_are_stored_once() {
    assert_stored_once_while_leaders_are_killed(&Cluster::started(&[]), 20_000);
}

/// 2 GiB were published, 1 GiB is retained, and 5,000 events a second are added while the node joins.
#[test]
#[ignore = "release"]
fn a_node_joins_a_large_log_under_load() {
    let cluster = Cluster::started(&[("TIDINGS_RETENTION__BYTES", "1GiB")]);
    cluster.publish_megabytes(2_200).unwrap();
    let new = cluster.add_node();
    let servers = cluster.at(&NODES);
    let publish = |(), goes_on: &dyn Fn() -> bool| {
        while goes_on() {
            sleep(secs(1));
            // A publish may fail while the voters change.
            let _ = servers.publish_all("t", [r#"{"type":"a.v1","data":{}}"#; 5_000]);
        }
    };
    meanwhile([()], publish, || {
        let began = Instant::now();
        cluster.run(&format!("chaos revive {new}"));
        servers.run(&format!("node replace n3 --with {new} --timeout 60s"));
        println!("the new node is a voter after {:?}", began.elapsed());
    });
}

/// Every eleventh order is healthy, and all other orders become dead letters.
#[test]
#[ignore = "release"]
fn many_dead_letters_stop_no_healthy_key_and_are_listed() {
    let n_dead: u64 = by_profile(4_000, 200_000);
    let mut node = Node::new();
    node.start(test_node("payment", node.folder.path()));
    let order = |number: u64| {
        let harm = if number.is_multiple_of(11) { "none" } else { "fatal" };
        let data = json!({ "number": number, "harm": harm, "note": "x".repeat(200) });
        json!({ "type": "order.placed.v1", "key": (number % 10_000).to_string(), "data": data })
    };
    let n_orders = n_dead / 10 * 11;
    let n_lines = |journal| text_of(node.folder.join(journal)).lines().count() as u64;
    let began = Instant::now();
    for first in (0..n_orders).step_by(1_100) {
        node.post_events("orders", (first..first + 1_100).map(order)).unwrap();
    }
    node.wait_until_settled();
    println!("{n_dead} dead letters after {:?}", began.elapsed());
    assert_eq!(node.json("/v1/services/payment")["dead_letters"], n_dead);
    assert_eq!(n_lines("handled"), n_dead / 10);

    for (page, after) in
        [("first", None), ("middle", Some(n_orders / 2)), ("last", Some(n_orders - 111))]
    {
        let after = after.map(|offset| format!("&after=orders@{offset}")).unwrap_or_default();
        let began = Instant::now();
        let list = node.json(&format!("/v1/services/payment/dead?limit=100{after}"));
        print_figure("page ms", began.elapsed().as_millis());
        assert_eq!(list["dead_letters"].as_array().unwrap().len(), 100);
        assert_eq!(list["next"].is_null(), page == "last");
    }

    // Each event fails again, and a healthy order must not wait for the end of the redrive.
    let began = Instant::now();
    let mut redrive = node.command("-o json dead redrive payment --all");
    let redrive = std::thread::spawn(move || redrive.json());
    wait_until(secs(60), || n_lines("starts") > n_dead);
    node.post_events("orders", [order(n_orders)]).unwrap();
    let waited = wait_until(secs(60), || n_lines("handled") > n_dead / 10);
    assert_eq!(redrive.join().unwrap()["redriven"], n_dead);
    node.wait_until_settled();
    println!("all are redriven after {:?}", began.elapsed());
    print_figure("healthy event ms", waited.as_millis());
    assert_eq!(n_lines("starts"), 2 * n_dead);
    assert_eq!(node.command("dead export payment").text().lines().count() as u64, n_dead);
}
