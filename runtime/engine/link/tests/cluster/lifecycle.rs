//! Links come up, keep the order of messages, and come back after crashes and suspensions.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tidings_link::cluster::certs;
use tidings_types::id::NodeId;

use crate::node::{self, Settings};
use crate::process::Cluster;

/// Each node sends to both other nodes at the same time: many small messages, and some of the
/// largest. The nodes check the order of the messages that they receive.
#[test]
fn three_nodes_exchange_messages_in_order() {
    // The child processes of all tests begin here.
    if let Some(settings) = Settings::from_args() {
        return node::run(settings);
    }
    let mut nodes = Cluster::new(3).start_all();
    let pairs = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    for (from, to) in pairs {
        nodes[from].command(&format!("send {} 3000 100", to + 1));
        nodes[from].command(&format!("send {} 5 2097152", to + 1));
    }
    for (from, to) in pairs {
        nodes[to].ask_until(&format!("received {}", from + 1), |n| n == "3005");
    }
}

/// The thread of its links still runs, and must not make the node look alive.
#[test]
#[ignore = "takes seconds"]
fn a_node_whose_actor_is_stuck_is_given_up() {
    let mut nodes = Cluster::new(2).start_all();
    nodes[0].command("block");
    nodes[1].wait_for("down n1");
}

/// Both roles: n1 is dialled, n2 dials. The next start has a higher incarnation.
#[test]
fn a_killed_node_is_linked_again_after_its_restart() {
    let cluster = Cluster::new(2);
    let mut nodes = cluster.start_all();
    for (killed, incarnation) in [(0, 2), (1, 2), (0, 3)] {
        let other = 1 - killed;
        nodes[killed].signal(Signal::KILL);
        let down = nodes[other].wait_for(&format!("down n{}", killed + 1));
        println!("figure noticed ms = {}", down.as_millis());
        nodes[killed] = cluster.start(killed as u32 + 1, incarnation);
        nodes[other].wait_for(&format!("up n{}", killed + 1));
        nodes[killed].wait_for(&format!("up n{}", other + 1));
        nodes[killed].command(&format!("send {} 10 100", other + 1));
        nodes[other].ask_until(&format!("received {}", killed + 1), |n| n == "10");
    }
}

mod alone {
    use super::*;

    /// The kernel of a suspended process still answers, so only its silence shows that it is suspended.
    #[test]
    #[ignore = "needs the default timeouts"]
    fn a_suspended_node_is_given_up_and_linked_again() {
        let mut nodes = Cluster::strict(3).start_all();
        for suspended in [0, 2] {
            nodes[suspended].signal(Signal::STOP);
            let stopped = Instant::now();
            for other in (0..3).filter(|other| *other != suspended) {
                nodes[other].wait_for(&format!("down n{}", suspended + 1));
                println!("figure noticed ms = {}", stopped.elapsed().as_millis());
            }
            nodes[1].is_quiet_for(Duration::from_secs(3).saturating_sub(stopped.elapsed()));
            nodes[suspended].signal(Signal::CONT);
            for other in (0..3).filter(|other| *other != suspended) {
                nodes[other].wait_for(&format!("up n{}", suspended + 1));
            }
        }
    }

    /// A machine that was suspended: afterwards no node may take its own suspension for the silence of the
    /// other nodes.
    #[test]
    #[ignore = "needs the default timeouts"]
    fn nodes_that_are_suspended_together_stay_linked() {
        let mut nodes = Cluster::strict(2).start_all();
        nodes.iter().for_each(|node| node.signal(Signal::STOP));
        nodes[0].is_quiet_for(Duration::from_secs(2));
        nodes.iter().for_each(|node| node.signal(Signal::CONT));
        nodes[0].is_quiet_for(Duration::from_millis(1_500));
        nodes[1].is_quiet_for(Duration::ZERO);
    }

    /// Both roles. The new files must be read because of the failed handshakes, before the timer of 10 s.
    #[test]
    #[ignore = "asserts wall time"]
    fn new_certificates_are_read_after_a_failed_handshake() {
        for wrong in [1, 2] {
            let cluster = Cluster::strict(2);
            let authority = cluster.dir.path();
            let other = cluster.dir.path().join("other");
            let dir = cluster.settings(wrong, 1).certs;
            certs::create_authority(&other, Some(certs::cluster_id(authority).unwrap())).unwrap();
            certs::issue(&other, NodeId::new(wrong), &dir).unwrap();
            let mut nodes = [cluster.start(1, 1), cluster.start(2, 1)];
            nodes[0].is_quiet_for(Duration::from_millis(200));
            certs::issue(authority, NodeId::new(wrong), &dir).unwrap();
            let waited = nodes[0].wait_for("up n2");
            assert!(waited < Duration::from_secs(7), "{waited:?}");
        }
    }
}
