//! Disks whose syncs are slow or never return, on one node of a cluster, on all its nodes, and on a lone node.

use rustix::process::Signal;
use serde_json::{Value, json};
use tidings_client::Connection;

use crate::harness::*;

/// The code with which a node sends its clients to the other nodes.
const DISK_SLOW: &str = "T0331";

/// The problems of the kind `disk_slow`.
fn slow_disks(cli: &impl Cli) -> Vec<Value> {
    let status = cli.status();
    let problems = status["problems"].as_array().into_iter().flatten();
    problems.filter(|it| it["kind"] == "disk_slow").cloned().collect()
}

/// The time of a sync that a problem names, in milliseconds.
fn sync_ms(problem: &Value) -> u64 {
    let text = line_after(problem["detail"].as_str().unwrap(), "Syncing its log takes ");
    text.split(' ').next().unwrap().parse().unwrap()
}

/// Checks that the other nodes name this node, and that its clients go to them.
fn assert_only_its_clients_move(cluster: &Cluster, slow: &str, sync_ms_min: u64) {
    let others: Vec<_> = NODES.into_iter().filter(|node| *node != slow).collect();
    wait_until(secs(60), || {
        !cluster.is_ready(slow) && others.iter().all(|it| cluster.is_ready(it))
    });
    let problem = eventually(secs(30), || match slow_disks(&cluster.at(&others)).as_slice() {
        [problem] if problem["node"] == slow => Ok(problem.clone()),
        problems => Err(problems.to_vec()),
    });
    assert!(sync_ms(&problem) >= sync_ms_min, "{problem}");
    cluster.wait_for_metric(others[0], r#"tidings_problem_severity{kind="disk_slow""#);

    let event = json!({"type": "a.v1", "data": 1});
    let refusal = post_events(cluster.port(slow), "t", [&event]).unwrap_err();
    assert_contains(&format!("{refusal:?}"), DISK_SLOW);
    let read = RUNTIME.block_on(Connection::local(cluster.port(slow)).get("/v1/topics/t")).unwrap();
    assert_eq!(read.status, 503);
    cluster.at(&[slow, others[0]]).publish(1).unwrap();
    let verdict = cluster.at(&others).try_run(&format!("node safe-to-stop {}", others[0]));
    assert_contains(&verdict.unwrap_err(), &format!("{slow} has a slow disk"));
}

/// The cluster is idle while the disk recovers, so the node must find that out by itself.
#[test]
#[ignore = "acceptance"]
fn a_leader_with_a_slow_disk_hands_over_and_returns_as_a_follower() {
    let strace = Strace::new();
    let cluster = Cluster::of_test_nodes("orders", &[RELAXED]);
    cluster.run("topic create t");
    let n_members = || {
        let service = cluster.try_run("service show orders").unwrap_or_default();
        service["members"].as_array().map(Vec::len)
    };
    becomes(secs(60), Some(3), n_members);
    let old = cluster.leader();
    let mut tracer = strace.attach(cluster.pid(&old), "fdatasync:delay_enter=350000");
    wait_until(secs(60), || cluster.publish(0).is_ok() && cluster.leader() != old);
    assert_only_its_clients_move(&cluster, &old, 150);
    becomes(secs(60), Some(2), n_members);

    tracer.terminate();
    wait_until(secs(60), || cluster.is_ready(&old) && slow_disks(&cluster).is_empty());
    cluster.at(&[&old]).publish(2).unwrap();
    becomes(secs(60), Some(3), n_members);
}

#[test]
#[ignore = "acceptance"]
fn a_follower_whose_syncs_never_return_sends_its_clients_away_and_can_be_stopped() {
    let strace = Strace::new();
    let cluster = Cluster::started(&[RELAXED]);
    let leader = cluster.leader();
    let follower = cluster.with_role("follower");
    let pid = cluster.pid(&follower);
    let _tracer = strace.attach(pid, "fdatasync:delay_enter=600000000");
    wait_until(secs(60), || {
        cluster.at(&[&leader]).publish(0).is_ok() && !cluster.is_ready(&follower)
    });
    assert_only_its_clients_move(&cluster, &follower, 1_000);
    assert_eq!(cluster.leader(), leader);

    signal(pid, Signal::TERM);
    wait_until(secs(90), || text_of(cluster.file(&follower, "log.txt")).contains("node stopped"));
}

mod slow {
    use super::*;

    /// A sync takes longer than a leader lease lasts.
    #[test]
    #[ignore = "slow"]
    fn equally_slow_disks_cause_no_election_and_all_nodes_stay_ready() {
        let straces = NODES.map(|_| Strace::new());
        let cluster = Cluster::started(&[RELAXED]);
        let term = cluster.status()["term"].clone();
        let slow_down = |(node, strace): (&str, &Strace)| {
            strace.attach(cluster.pid(node), "fdatasync:delay_enter=1000000")
        };
        let _tracers: Vec<_> = NODES.into_iter().zip(&straces).map(slow_down).collect();
        let publish_at_each_node = || {
            for node in NODES {
                cluster.at(&[node]).publish(0).unwrap();
                assert!(cluster.is_ready(node), "{node}");
            }
        };
        wait_until(secs(90), || {
            publish_at_each_node();
            slow_disks(&cluster).len() == NODES.len()
        });
        publish_at_each_node();
        assert_eq!(cluster.status()["term"], term);
    }

    #[test]
    #[ignore = "slow"]
    fn a_lone_node_names_its_slow_disk_and_keeps_serving() {
        let strace = Strace::new();
        let mut node = Node::started(tidings("serve"));
        node.run("topic create t");
        let mut tracer = strace.attach(node.process().pid(), "fdatasync:delay_enter=350000");
        let problem = eventually(secs(60), || {
            node.publish(0).unwrap();
            slow_disks(&node).pop().ok_or("no problem is shown")
        });
        assert!(sync_ms(&problem) >= 250, "{problem}");
        let metrics = node.text("/metrics");
        let gauge =
            metrics.lines().find_map(|it| it.strip_prefix("tidings_fsync_current_seconds "));
        let seconds: f64 = gauge.unwrap().parse().unwrap();
        assert!(seconds >= 0.25, "{seconds}");
        assert_eq!(node.get("/readyz").unwrap().status, 200);
        node.publish(1).unwrap();

        tracer.terminate();
        wait_until(secs(60), || slow_disks(&node).is_empty());
    }
}
