//! The checks of keyed state and timers. A debug build runs small loads.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::Signal;
use tidings_client::{Connection, JSON};

use crate::harness::*;
use crate::release::lateness::assert_all_fired_and_none_early;
use crate::verify::{assert_bank_balances, n_faults};

#[test]
#[ignore = "release"]
fn the_bank_survives_all_faults_and_a_restore() {
    // A debug build is too slow for the default timeouts with eight processes.
    let (variables, n_accounts, load) = by_profile(
        (Some(RELAXED), 1_000, "--for 40s --rate 50 --fault replace:25s"),
        (None, 10_000, "--for 5m --rate 1000 --fault replace:100s"),
    );
    let faults = "--fault kill:10s --fault pause:25s --fault partition:12s --fault scale:30s";
    let bank = "bank --nodes 3 --instances 3 --retention 45s --restore";
    let words = format!("verify -o json {bank} --accounts {n_accounts} {load} {faults}");
    let report = tidings(&words).envs(variables).json();
    println!("{report}");
    assert_bank_balances(&report, n_accounts);
    for kind in ["kill", "cut", "scaling", "loss of the disk"] {
        assert!(n_faults(&report, &[kind]) > 0, "no fault `{kind}`");
    }
}

/// Each question starts a process, so it is asked seldom.
fn wait_until_settled(cluster: &Cluster, group: &str) {
    wait_until(secs(600), || {
        sleep(millis(500));
        cluster.try_run(&format!("service show {group}")).is_ok_and(|group| group["lag"] == 0)
    });
}

/// The figures of a cluster. The memory is taken before any node is killed.
struct Figures {
    /// Of the node that has the most.
    resident_mib: u64,
    /// From the kill of the leader until keys of every node have changed their state; the median.
    failover: Duration,
    /// From the start of a killed node until it is ready; the maximum.
    ready: Duration,
}

impl Figures {
    fn measure(cluster: &Cluster, name: &str) -> Self {
        let memory_mib = |field: &str| {
            NODES.map(|node| {
                let status = text_of(format!("/proc/{}/status", cluster.pid(node)));
                line_after(&status, field).trim_end_matches("kB").trim().parse::<u64>().unwrap()
                    >> 10
            })
        };
        let resident = memory_mib("VmRSS:");
        let peak = memory_mib("VmHWM:");
        println!("{name}: {resident:?} MiB are resident, and the peaks were {peak:?} MiB");
        let (mut failovers, starts): (Vec<_>, Vec<_>) =
            (0..by_profile(1, 7)).map(|_| kill_and_revive_leader(cluster)).unzip();
        println!("{name}: failovers took {failovers:.2?}, and starts {starts:.2?}");
        failovers.sort_unstable();
        Self {
            resident_mib: resident.into_iter().max().unwrap(),
            failover: failovers[failovers.len() / 2],
            ready: starts.into_iter().max().unwrap(),
        }
    }
}

/// Returns the time of the failover, and the time of the start.
fn kill_and_revive_leader(cluster: &Cluster) -> (Duration, Duration) {
    let leader = cluster.leader();
    let survivor = NODES.into_iter().find(|node| *node != leader).unwrap();
    let mut connection = Connection::local(cluster.port(survivor));
    // Among 16 keys, some belong to the workers of the leader.
    let mut visit_keys = || {
        for key in (0..16).map(|n| n * 1_000) {
            eventually(secs(60), || {
                RUNTIME.block_on(connection.post(&format!("/profiles/{key}"), JSON, ""))?.success()
            });
        }
    };
    visit_keys();
    let pid = cluster.pid(&leader);
    let killed = Instant::now();
    signal(pid, Signal::KILL);
    visit_keys();
    let failover = killed.elapsed();
    becomes(secs(60), 2, || cluster.n_running());
    let started = Instant::now();
    cluster.run(&format!("chaos revive {leader}"));
    wait_until(secs(60), || cluster.is_ready(&leader));
    (failover, started.elapsed())
}

#[test]
#[ignore = "release"]
fn two_million_keys_cost_little_memory_and_survive_failovers() {
    let n_keys = by_profile(16_000, 2_000_000);
    // By default, the store would take more on a large machine.
    let cluster = Cluster::of_test_nodes("profiles", &[("TIDINGS_NODE__STORE_MEMORY", "160MiB")]);
    let empty = Figures::measure(&cluster, "empty");

    let began = Instant::now();
    let visit =
        |key| format!(r#"{{"type":"profile.visited.v1","key":"{key}","data":{{"user":{key}}}}}"#);
    cluster.publish_all("visits", (0..n_keys).map(visit)).unwrap();
    wait_until_settled(&cluster, "profiles");
    let on_disk = Command::new("du").arg("-sm").arg(cluster.file("n1", "data")).try_text();
    let on_disk = on_disk.as_deref().unwrap_or("?").split('\t').next().unwrap();
    println!("{n_keys} keys of 1 KiB after {:.2?}; n1 has {on_disk} MiB on disk", began.elapsed());
    let full = Figures::measure(&cluster, "full");

    let more_mib = full.resident_mib.saturating_sub(empty.resident_mib);
    let ratio = full.failover.div_duration_f64(empty.failover);
    println!("memory: {more_mib} MiB more than an empty node (target: 512)");
    print_figure("failover ratio", ratio);
    print_figure("restart ms", full.ready.as_millis());
    let mut connection = Connection::local(cluster.port("n1"));
    for key in (1..n_keys).step_by(997).filter(|key| key % 1_000 != 0) {
        let visited = RUNTIME.block_on(connection.post(&format!("/profiles/{key}"), JSON, ""));
        assert_eq!(visited.unwrap().json::<u64>().unwrap(), 2, "the visits of key {key}");
    }
    assert!(more_mib <= 512);
}

/// A million timers stay pending on three nodes, while 5,000 further timers a second become due. The lateness is
/// measured in the handler.
#[test]
#[ignore = "release"]
fn timers_fire_among_a_million_pending_timers() {
    const HOUR_MS: u64 = 3_600_000;
    let (n_pending, rate, seconds) = by_profile((5_000, 200, 5), (1_000_000, 5_000, 30));
    let n_due = rate * seconds;
    let cluster = Cluster::of_test_nodes("alarms", &[]);
    let wall_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let alarm = |number: u64, at_ms: u64| {
        let data = format!(r#"{{"number":{number},"at_ms":{at_ms}}}"#);
        format!(r#"{{"type":"alarm.set.v1","key":"{number}","data":{data}}}"#)
    };

    let began = Instant::now();
    let later_ms = wall_ms() + HOUR_MS;
    // The times are in no order, as the times of real timers.
    let pending = (0..n_pending).map(|n| alarm(n_due + n, later_ms + n * 7_919 % HOUR_MS));
    cluster.publish_all("alarms", pending).unwrap();
    wait_until_settled(&cluster, "alarms");
    println!("{n_pending} timers are set after {:?}", began.elapsed());
    let first_ms = wall_ms() + 5_000 + 2 * began.elapsed().as_millis() as u64 * n_due / n_pending;
    cluster
        .publish_all("alarms", (0..n_due).map(|n| alarm(n, first_ms + n * 1_000 / rate)))
        .unwrap();
    wait_until_settled(&cluster, "alarms");
    assert!(wall_ms() < first_ms, "timers were due before all of them were set");

    // Reading the journal earlier would take time from the nodes.
    sleep(millis(first_ms.saturating_sub(wall_ms())) + secs(seconds));
    let journal = || text_of(cluster.folder.join("handled"));
    wait_until(secs(120), || journal().lines().count() as u64 >= n_due);
    assert_all_fired_and_none_early(&journal(), n_due);
}

/// A publisher at each node sends single events to another topic, while the stores flush as fast as they can.
#[test]
#[ignore = "release"]
fn building_much_state_does_not_block_other_publishers() {
    let n_keys = by_profile(4_000, 400_000);
    let cluster = Cluster::of_test_nodes("profiles", &[]);
    cluster.run("topic create t");
    cluster.run("service pause profiles");
    // Scattered keys make each flush copy many pages.
    let visits = (0..n_keys).map(|n: u64| n * 7_919 % n_keys).map(|key| {
        format!(r#"{{"type":"profile.visited.v1","key":"{key}","data":{{"user":{key}}}}}"#)
    });
    cluster.publish_all("visits", visits).unwrap();

    let publish = |port, is_building: &dyn Fn() -> bool| {
        let mut connection = Connection::local(port);
        let mut waits = Vec::new();
        let mut n_failed = 0;
        while is_building() {
            let began = Instant::now();
            let event = r#"{"type":"a.v1","data":1}"#;
            let response = RUNTIME.block_on(connection.post("/v1/topics/t/events", JSON, event));
            n_failed += u64::from(!response.is_ok_and(|it| it.status == 201));
            waits.push(began.elapsed());
            sleep(millis(10));
        }
        (waits, n_failed)
    };
    let ports = NODES.map(|node| cluster.port(node));
    let began = Instant::now();
    let results = meanwhile(ports, publish, || {
        cluster.run("service resume profiles");
        wait_until_settled(&cluster, "profiles");
    });
    let duration = began.elapsed();
    println!("{n_keys} rows of 1 KiB after {duration:.2?}");
    for (waits, n_failed) in results {
        let blocked: Duration = waits.iter().filter(|&&wait| wait > millis(250)).sum();
        let percent = 100.0 * blocked.div_duration_f64(duration);
        print_figure("blocked %", percent);
        assert_eq!(n_failed, 0, "of {} publishes", waits.len());
    }
    assert_eq!(cluster.run("service show profiles")["keyed_state"]["keys"], n_keys);
}
