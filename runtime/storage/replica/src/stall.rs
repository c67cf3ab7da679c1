//! Stall: why a node gets nothing committed, and the way out.
//!
//! The status, the readiness probe, the log lines and the errors of requests all show these texts.

use std::fmt;

use tidings_types::id::NodeId;

/// Why a node has got nothing committed for seconds. Its text is the reason, without a full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    pub cause: StallCause,
    /// The nodes of which the cause speaks, in ascending order.
    pub nodes: Vec<NodeId>,
}

/// The kinds of [`Stall`]. The numbers are those of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StallCause {
    /// This node knows no voters, and no leader has added it.
    NotJoined = 1,
    /// The nodes lead others, but not this node.
    CutOff = 2,
    /// The nodes have halted for good, and the other voters are no majority.
    Halted = 3,
    /// The nodes do not answer, and the other voters are no majority.
    Unreachable = 4,
    /// The nodes were created with different first voters.
    FirstVoters = 5,
    /// The nodes do not answer, and the first election needs all voters.
    FirstElection = 6,
    /// The nodes have committed different entries.
    Forked = 7,
    /// The nodes do not answer, and a voter that has cut off the end of its log waits for them.
    Awaited = 8,
    /// The logs of the nodes have no capacity for entries.
    DiskFull = 9,
    /// The disks of the nodes complete no write.
    DiskStalls = 10,
    /// The stores of the nodes cannot flush, so they take no entries.
    StoreFull = 11,
    /// The nodes are behind and come closer, and a commit needs them.
    CatchingUp = 12,
    /// The nodes lead, and cannot read the data that a follower needs to catch up.
    Unreadable = 13,
    /// The nodes answer their leader, but store no entries.
    NoEntries = 14,
    /// A majority answers this node, but no candidate wins.
    NoElection = 15,
    /// The only voter has lost entries that it may have committed alone. The nodes are its learners.
    LoneVoterLost = 16,
}

impl StallCause {
    pub(crate) const ALL: [Self; 16] = [
        Self::NotJoined,
        Self::CutOff,
        Self::Halted,
        Self::Unreachable,
        Self::FirstVoters,
        Self::FirstElection,
        Self::Forked,
        Self::Awaited,
        Self::DiskFull,
        Self::DiskStalls,
        Self::StoreFull,
        Self::CatchingUp,
        Self::Unreadable,
        Self::NoEntries,
        Self::NoElection,
        Self::LoneVoterLost,
    ];
}

impl Stall {
    pub fn new(cause: StallCause, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        Self { cause, nodes }
    }

    /// The reason and the remedy, in full sentences.
    pub fn explanation(&self) -> String {
        format!("Nothing can be committed: {self}. {}", self.remedy())
    }

    /// What an operator can do, in full sentences.
    pub(crate) fn remedy(&self) -> String {
        const RECOVER: &str = "stop all nodes, and build a new cluster from one node's data: compare them with \
                               `tidings node recover DIR --dry-run`";
        let nodes = self.names(" and ");
        match self.cause {
            StallCause::NotJoined => {
                "Check that cluster.nodes lists nodes that are running and have a leader.".to_owned()
            }
            StallCause::CutOff => format!(
                "Use another node, and check the network between this node and {nodes}. If the network works, check \
                 the logs on both sides."
            ),
            StallCause::Halted => format!(
                "No node can be replaced without a majority. Keep all data directories, {RECOVER}."
            ),
            StallCause::Unreachable => format!(
                "Start {nodes}. The logs there show whether a setting, a certificate, corruption or an outdated \
                 binary is the cause. As a last resort, if no majority can ever run again, {RECOVER}."
            ),
            StallCause::FirstVoters => {
                "Give all initial nodes the same cluster.nodes, and restart the ones you changed."
                    .to_owned()
            }
            StallCause::FirstElection => {
                format!("Start {nodes}, or correct cluster.nodes on all nodes and restart them.")
            }
            StallCause::Forked => format!(
                "Start all nodes that are down: if a majority shares one history, it continues, and the other nodes \
                 halt. Otherwise keep all data directories, {RECOVER}."
            ),
            StallCause::Awaited => format!(
                "Start {nodes}. As a last resort, if that is impossible, give up the events that no other node has: \
                 see `tidings node continue-without {} --help`.",
                self.names(" ")
            ),
            StallCause::LoneVoterLost => format!(
                "The lost events may still be on {nodes}. Keep all data directories, {RECOVER}. To \
                 give these events up instead, see `tidings node continue-without {} --help`.",
                self.names(" ")
            ),
            StallCause::DiskFull => {
                format!("Free some disk space on {nodes}, or start a voting node that is down.")
            }
            StallCause::DiskStalls => {
                format!("Check the disk of {nodes}, or start a voting node that is down.")
            }
            StallCause::StoreFull => format!(
                "Free some disk space on {nodes} and check the store directory there, or start a voting node that is \
                 down."
            ),
            StallCause::CatchingUp => "Wait, or start a voting node that is down.".to_owned(),
            StallCause::Unreadable => format!(
                "Start the nodes that are down, which may have good copies. If they are lost for good, {RECOVER}. If \
                 it rejects a directory because events are missing, try another one, or restore a backup."
            ),
            StallCause::NoEntries => format!(
                "Check the logs and the disk on {nodes}, or start a voting node that is down."
            ),
            StallCause::NoElection => {
                "Check that all nodes can reach each other. If the network or the disks are slow, set \
                 replica.timeouts = \"relaxed\" on all nodes."
                    .to_owned()
            }
        }
    }

    fn names(&self, separator: &str) -> String {
        self.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.names(" and ");
        match self.cause {
            StallCause::NotJoined => write!(f, "no leader has added this node to its cluster"),
            StallCause::CutOff => {
                write!(f, "the other nodes follow {nodes}, but this node does not")
            }
            StallCause::Halted => write!(
                f,
                "no majority is left after the halt of {nodes}, whose data contradicts the cluster"
            ),
            StallCause::Unreachable => {
                write!(f, "there is no majority without {nodes}, which cannot be reached")
            }
            StallCause::FirstVoters => {
                write!(f, "{nodes} were started with different nodes in cluster.nodes")
            }
            StallCause::FirstElection => {
                write!(f, "the first election needs all nodes, and there is no answer from {nodes}")
            }
            StallCause::Forked => write!(
                f,
                "the logs of {nodes} have different histories, for example after a restore from old copies"
            ),
            StallCause::Awaited => write!(
                f,
                "a node has lost the end of its log, and waits for {nodes} before it votes"
            ),
            StallCause::LoneVoterLost => {
                write!(f, "the only voter has lost the end of its log, and {nodes} cannot vote")
            }
            StallCause::DiskFull => write!(f, "there is no disk space for the log of {nodes}"),
            StallCause::DiskStalls => write!(f, "writes on {nodes} are not reaching the disk"),
            StallCause::StoreFull => write!(f, "rows on {nodes} are not reaching the disk"),
            StallCause::CatchingUp => write!(f, "{nodes} must catch up with the leader first"),
            StallCause::Unreadable => write!(
                f,
                "the leader {nodes} is corrupted, and cannot send the data that a follower needs"
            ),
            StallCause::NoEntries => {
                write!(f, "the leader gets answers from {nodes}, but no entry is stored there")
            }
            StallCause::NoElection => {
                write!(f, "a majority of the nodes responds, but cannot elect a leader")
            }
        }
    }
}
