//! Problems of nodes that agree to different cluster versions.

use tidings_api::{NodeInfo, NodeState, ProblemInfo, ProblemKind, Severity};
use tidings_types::version::ClusterVersion;

use crate::problems::text::problem;

/// An upgrade that waits for some nodes, or nodes that a finished upgrade has left behind.
pub(super) fn of_versions(nodes: &[NodeInfo]) -> Option<ProblemInfo> {
    of_versions_up_to(ClusterVersion::NEWEST, nodes)
}

/// [`of_versions`] for a program that knows the versions up to `known`.
fn of_versions_up_to(known: ClusterVersion, nodes: &[NodeInfo]) -> Option<ProblemInfo> {
    let current = nodes.iter().map(|node| node.cluster_version).max()?;
    let running =
        nodes.iter().filter(|node| node.state == NodeState::Up && node.cluster_version > 0);
    let newest = running.clone().map(|node| node.cluster_version_max).max()?;
    // If all nodes are held, none of them reports the version that this program knows.
    let newest = newest.max(known.get());
    let command = "tidings node ls".to_owned();
    if let Some(too_old) = names(running.filter(|node| node.cluster_version_max < current)) {
        let detail = format!(
            "Such a node cannot join the cluster. Start a newer tidings on {too_old}, or remove the \
             cluster.version_max setting there."
        );
        let title = format!("Cluster version {current} is too new for {too_old}");
        return Some(ProblemInfo {
            detail,
            command,
            ..problem(Severity::Error, ProblemKind::NodeTooOld, title)
        });
    }
    let awaited = nodes
        .iter()
        .filter(|node| node.state != NodeState::Up || node.cluster_version_max < newest);
    let awaited = names(awaited).filter(|_| current < newest)?;
    let detail = format!(
        "Until all nodes run the newer tidings without cluster.version_max, the cluster keeps version {current}, and \
         each node can be rolled back."
    );
    let title = format!("The upgrade to cluster version {newest} waits for {awaited}");
    Some(ProblemInfo {
        detail,
        command,
        ..problem(Severity::Notice, ProblemKind::UpgradeUnfinished, title)
    })
}

/// The names of the nodes, separated by commas; `None` if there is no node.
fn names<'a>(nodes: impl Iterator<Item = &'a NodeInfo>) -> Option<String> {
    nodes.map(|node| node.name.clone()).reduce(|all, name| format!("{all}, {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn title(known: u16, nodes: &[(&str, u16, u16)]) -> Option<String> {
        let nodes =
            nodes.iter().zip(1..).map(|(&(state, cluster_version, cluster_version_max), id)| {
                NodeInfo {
                    name: format!("n{id}"),
                    state: state.into(),
                    cluster_version,
                    cluster_version_max,
                    ..NodeInfo::default()
                }
            });
        of_versions_up_to(ClusterVersion::new(known), &nodes.collect::<Vec<_>>())
            .map(|problem| problem.title)
    }

    #[test]
    fn the_nodes_that_need_an_upgrade_are_named() {
        assert_eq!(title(1, &[("up", 1, 1), ("unreachable", 1, 2), ("up", 0, 0)]), None);
        let waiting = title(1, &[("up", 1, 2), ("up", 1, 1), ("unreachable", 1, 2)]);
        assert_eq!(waiting.unwrap(), "The upgrade to cluster version 2 waits for n2, n3");
        let too_old = title(1, &[("up", 2, 2), ("up", 1, 1), ("up", 1, 2)]);
        assert_eq!(too_old.unwrap(), "Cluster version 2 is too new for n2");
    }

    #[test]
    fn a_hold_on_all_nodes_is_not_forgotten() {
        let expected = "The upgrade to cluster version 2 waits for n1, n2";
        assert_eq!(title(2, &[("up", 1, 1); 2]).unwrap(), expected);
    }
}
