//! The problems of a cell whose list of shared topics lacks a topic.

use tidings_actors::status::bridge::bridge_group;
use tidings_api::{BridgeInfo, ProblemInfo, ProblemKind};
use tidings_state_machine::StateMachine;
use tidings_types::cell::{CellSettings, READER_PREFIX};

use crate::problems::text::problem;

/// Shared topics that the settings of the leader no longer list.
pub(crate) fn unlisted_topics(
    settings: &CellSettings,
    leader: &str,
    bridges: &[BridgeInfo],
) -> Vec<ProblemInfo> {
    let is_read = |topic: &str| {
        bridges.iter().any(|it| bridge_group(&it.name).strip_prefix(READER_PREFIX) == Some(topic))
    };
    let describe = |topic| ProblemInfo {
        detail: format!(
            "The leader {leader} does not have it in cell.topics, so its events wait here and at the broker. List it \
             again on every node. If it is not needed, remove the topic from all cells."
        ),
        command: format!("tidings topic show {topic}"),
        ..problem(
            3,
            ProblemKind::NotRunning,
            format!("The shared topic {topic} is cut off from the other cells"),
        )
    };
    settings.topics.iter().filter(|topic| !is_read(topic.as_str())).map(describe).collect()
}

/// Stateful groups that read a shared topic and an ordinary topic.
pub(crate) fn divided_states(state: &StateMachine) -> Vec<ProblemInfo> {
    let describe = |id| {
        let (group, topics) = state.group_topics(id)?;
        let unshared = topics.filter(|&it| state.lineage(it).is_none());
        let unshared: Vec<_> = unshared.filter_map(|it| state.topic_name(it)).collect();
        let topic = unshared.iter().find(|it| !group.is_own_topic(it))?;
        unshared.iter().any(|it| group.is_timer_topic(it)).then(|| ProblemInfo {
            detail: format!(
                "It also reads {topic}, which is not in cell.topics. An event of that topic changes the state in the \
                 cell where it is published, whichever cell owns its key."
            ),
            group: Some(group.to_string()),
            command: format!("tidings service show {group}"),
            ..problem(2, ProblemKind::DividedState, format!("A key of {group} can get a state in several cells"))
        })
    };
    state.group_ids().filter(|&id| state.reads_shared_topic(id)).filter_map(describe).collect()
}
