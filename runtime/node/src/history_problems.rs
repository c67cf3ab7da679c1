//! Problems of the log's history: a tail that was cut off, and peers with other committed entries.

use tidings_replica::Replica;
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::api::ProblemInfo;
use crate::problems::problem;

/// The replica's findings about the history of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HistoryFindings {
    /// See [`Replica::awaited`].
    awaited: Option<Vec<NodeId>>,
    /// See [`Replica::forks`]. Nodes that were removed are left out.
    forks: Vec<(NodeId, LogIndex)>,
}

impl HistoryFindings {
    pub(crate) fn of(replica: &Replica) -> Self {
        let is_current = |(peer, _): &(NodeId, _)| replica.removed().all(|it| it != *peer);
        Self { awaited: replica.awaited(), forks: replica.forks().filter(is_current).collect() }
    }

    /// Whether the replica waits for one of these nodes.
    pub(crate) fn awaits(&self, nodes: &[NodeId]) -> bool {
        self.awaited.iter().flatten().any(|node| nodes.contains(node))
    }

    /// The problems of the node with this name. A peer that has halted has a problem of its own.
    pub(crate) fn problems(&self, name: &str, halted: &[NodeId]) -> Vec<ProblemInfo> {
        let tail_cut = self.awaited.as_deref().map(|awaited| tail_cut(name, awaited));
        let forks = self.forks.iter().filter(|(peer, _)| !halted.contains(peer));
        tail_cut.into_iter().chain(forks.map(|&(peer, index)| fork(name, peer, index))).collect()
    }
}

fn tail_cut(name: &str, awaited: &[NodeId]) -> ProblemInfo {
    let cause = format!(
        "At its start, {name} cut off the end of its log, which was an unfinished write or damaged."
    );
    let names: Vec<_> = awaited.iter().map(ToString::to_string).collect();
    if names.is_empty() {
        return ProblemInfo {
            detail: format!("{cause} It votes again when it has caught up from a leader."),
            command: "tidings node ls".to_owned(),
            ..problem(3, "tail_cut", format!("{name} waits for a leader"))
        };
    }
    let nodes = names.join(" and ");
    ProblemInfo {
        detail: format!(
            "{cause} Acknowledged events may now be only on {nodes}, so {name} votes again when it \
             has caught up from a leader or has heard from all voters. Start {nodes}. Go on without \
             a node only if it is lost for good: events that only that node has are then lost."
        ),
        command: format!("tidings node continue-without {}", names.join(" ")),
        ..problem(3, "tail_cut", format!("{name} waits for {nodes} before it votes"))
    }
}

fn fork(name: &str, peer: NodeId, index: LogIndex) -> ProblemInfo {
    if index == LogIndex::ZERO {
        return ProblemInfo {
            detail:
                "They were started with different nodes in cluster.nodes, so they do not elect \
                 each other. Correct the setting and restart the node. A node that joins a \
                 running cluster must not name itself there."
                    .to_owned(),
            command: "tidings config show".to_owned(),
            ..problem(4, "history_forked", format!("{name} and {peer} have different first voters"))
        };
    }
    ProblemInfo {
        detail: format!(
            "{peer} has committed entry {index}, and the log of {name} does not have that entry: \
             data directories were restored from old copies, or nodes have lost data. The two do \
             not work together, and a node halts if its history is not the leader's. Keep the data \
             directory of a halted node: it may hold acknowledged events that the others lack. \
             Then replace the node."
        ),
        command: "tidings node ls".to_owned(),
        ..problem(4, "history_forked", format!("{peer} has another history than {name}"))
    }
}
