//! Events with ids that are published again at another node, while leaders are killed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::*;

const KILLS: u64 = 5;
/// New ids in one request.
const REQUEST_IDS: u64 = 5;

/// The answer for one event of a request.
struct Answer {
    id: u64,
    offset: u64,
    is_duplicate: bool,
}

/// Publishes `n_ids` events, a multiple of 25, to the topic `t`. Each must be stored once, at the
/// offset that all its answers name.
pub(crate) fn assert_stored_once_while_leaders_are_killed(cluster: &Cluster, n_ids: u64) {
    let mut answers = Vec::new();
    let n_failed = AtomicU64::new(0);
    let n_per_kill = n_ids / KILLS;
    for first in (0..KILLS).map(|round| round * n_per_kill) {
        let leader = cluster.leader();
        let pid = cluster.pid(&leader);
        let ports = NODES.map(|node| cluster.port(node));
        let next = AtomicU64::new(0);
        let publisher = |(), _: &dyn Fn() -> bool| {
            let mut answers = Vec::new();
            loop {
                let request = next.fetch_add(1, Ordering::Relaxed);
                let start = first + request * REQUEST_IDS;
                if start >= first + n_per_kill {
                    return answers;
                }
                if request == n_per_kill / REQUEST_IDS / 2 {
                    signal(pid, Signal::KILL);
                }
                // In the second request, new events stand between duplicates.
                let mut port = ports[request as usize % ports.len()];
                for step in [2, 1, 1] {
                    let others = ports.into_iter().filter(|other| *other != port).collect();
                    let ids = (start..start + REQUEST_IDS).step_by(step);
                    port = publish(others, ids, &mut answers, &n_failed);
                }
            }
        };
        answers.extend(meanwhile([(); 8], publisher, || {}).into_iter().flatten());
        cluster.run(&format!("chaos revive {leader}"));
    }

    let mut n_new = BTreeMap::<u64, u32>::new();
    answers
        .iter()
        .filter(|it| !it.is_duplicate)
        .for_each(|it| *n_new.entry(it.id).or_default() += 1);
    assert!(n_new.values().all(|n| *n == 1), "two answers say that an event is new");
    for node in NODES {
        let events = cluster.at(&[node]).events("t");
        assert_eq!(events.len() as u64, n_ids, "at {node}");
        for Answer { id, offset, .. } in &answers {
            assert_eq!(events[*offset as usize]["id"], format!("e{id}"), "at {node}");
        }
    }
    let n_failed = n_failed.into_inner();
    assert!(n_failed >= KILLS, "the kills have met no request");
    println!(
        "{n_ids} ids, each stored once; {KILLS} leaders killed; {n_failed} requests failed; \
         {} answers said duplicate; {} ids were stored by a request that failed",
        answers.len() - n_new.len(),
        n_ids - n_new.len() as u64,
    );
}

/// Sends a request to these ports in turn until it succeeds, and returns that port.
fn publish(
    ports: Vec<u16>,
    ids: impl Iterator<Item = u64> + Clone,
    answers: &mut Vec<Answer>,
    n_failed: &AtomicU64,
) -> u16 {
    let event = |id| json!({ "id": format!("e{id}"), "type": "a.v1", "data": id });
    let mut turns = ports.into_iter().cycle();
    let (port, body) = eventually(secs(60), || {
        let port = turns.next().unwrap();
        let response = post_events(port, "t", ids.clone().map(event));
        n_failed.fetch_add(response.is_err().into(), Ordering::Relaxed);
        response.map(|response| (port, response.json::<Value>().unwrap()))
    });
    for (idx, id) in ids.enumerate() {
        let result = &body["events"][idx];
        let offset =
            result["offset"].as_u64().unwrap_or(number(&body["first_offset"]) + idx as u64);
        answers.push(Answer { id, offset, is_duplicate: result["duplicate"] == true });
    }
    port
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn repeated_ids_are_stored_once() {
        let cluster = Cluster::started(&[RELAXED]);
        assert_stored_once_while_leaders_are_killed(&cluster, 1_000);

        // All nodes forget whatever they have only in memory.
        cluster.run("down");
        cluster.run("up");
        let again = eventually(secs(30), || cluster.try_run("publish t 0 --type a.v1 --id e0"));
        assert_eq!(again["duplicate"], true);
        assert_eq!(cluster.events("t")[number(&again["offset"]) as usize]["id"], "e0");
    }
}
