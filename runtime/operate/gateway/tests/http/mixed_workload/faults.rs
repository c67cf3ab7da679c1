//! Drains, crashes, isolation and leader changes, one after the other.

use std::cell::Cell;

use futures_util::future::join;

use super::cluster::{Cluster, NODES};

#[derive(Clone, Copy)]
enum Fault {
    Drain,
    Crash,
    Isolate,
    TransferLeadership,
    PowerFailure,
}

/// Injects faults until `load` has ended. All nodes are up and connected afterwards.
pub(super) async fn inject_during(cluster: &Cluster, load: impl Future) {
    use Fault::{Crash, Drain, Isolate, PowerFailure, TransferLeadership};

    let is_over = Cell::new(false);
    let load = async {
        load.await;
        is_over.set(true);
    };
    let faults = async {
        while !is_over.get() {
            // Every other fault is a drain, so that each run has hand-overs.
            let other =
                cluster.pick(&[Crash, Crash, Isolate, Isolate, TransferLeadership, PowerFailure]);
            for fault in [Drain, other] {
                cluster.pause(0..6_000).await;
                inject(cluster, fault).await;
            }
        }
    };
    join(load, faults).await;
}

async fn inject(cluster: &Cluster, fault: Fault) {
    let leader = cluster.leader().await;
    let node = cluster.pick(&[leader.id(), NODES[0], NODES[1], NODES[2]]);
    match fault {
        Fault::Drain => {
            cluster.drain(node).await;
            cluster.pause(0..2_000).await;
            cluster.start_node(node).await;
        }
        Fault::Crash => {
            cluster.crash(node).await;
            cluster.pause(0..5_000).await;
            cluster.start_node(node).await;
        }
        Fault::Isolate => {
            cluster.note(&format!("isolate {node}"));
            cluster.network.isolate(node);
            cluster.pause(100..7_000).await;
            cluster.note(&format!("reconnect {node}"));
            cluster.network.reconnect(node);
        }
        Fault::TransferLeadership => {
            cluster.note(&format!("transfer leadership to {node}"));
            leader.control().transfer_leadership(node);
        }
        Fault::PowerFailure => {
            for node in NODES {
                cluster.crash(node).await;
            }
            for node in NODES {
                cluster.start_node(node).await;
            }
        }
    }
}
