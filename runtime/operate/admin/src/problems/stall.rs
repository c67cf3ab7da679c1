//! Gives the problem that publishing is unavailable its cause, once the replica of this node has found one.

use tidings_api::{NodeInfo, ProblemInfo, ProblemKind};
use tidings_replica::{Stall, StallCause};

use crate::problems::{Majority, unavailable};

/// Replaces the problem that has only seen the links and the roles of the nodes.
pub(crate) fn explain(problems: &mut Vec<ProblemInfo>, nodes: &[NodeInfo], stall: &Stall) {
    // The problem of a lost majority says the same, and knows how the nodes are started.
    if stall.cause == StallCause::Unreachable && Majority::of(nodes).is_lost() {
        return;
    }
    let command = match stall.cause {
        StallCause::NotJoined | StallCause::FirstVoters => "tidings config show",
        StallCause::Halted => "tidings node recover --help",
        _ => "tidings node ls",
    };
    problems.retain(|problem| problem.kind != ProblemKind::Unavailable);
    problems.insert(0, unavailable(stall.explanation(), command.to_owned()));
}
