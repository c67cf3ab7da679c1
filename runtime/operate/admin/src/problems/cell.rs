//! The problems of a cell: old backlogs at the broker, its recovery, its moves, and its list of shared topics.

use std::time::Duration;

use tidings_actors::status::bridge::bridge_group;
use tidings_api::{
    BridgeInfo, CellInfo, CellState, MoveInfo, ProblemInfo, ProblemKind, Severity, printable,
    ranges_text, time_text,
};
use tidings_config::quantity::show_duration;
use tidings_state_machine::StateMachine;
use tidings_types::cell::{CellSettings, INGRESS_PREFIX};
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::RecoveryReport;
use tidings_types::name::TopicName;
use tidings_types::seam::millis;

use crate::cell_facts::{CellFacts, is_ingress, link_bridge};
use crate::problems::text::{count, problem};

/// The age from which a backlog between a cell and its broker is a problem.
const LAG_OLD_MS: u64 = 60_000;
/// How long it is a problem that a recovery has found other events than before.
const RECOVERY_SHOWN_FOR: Duration = Duration::from_secs(24 * 3_600);

/// The problems of the link between a cell and the others. Its errors and warnings are those of the bridge `cell`.
pub(crate) fn of_cell(
    facts: &CellFacts,
    cell: &CellInfo,
    bridges: &[BridgeInfo],
    wall_ms: u64,
) -> Vec<ProblemInfo> {
    let is_recent =
        |it: &&RecoveryReport| wall_ms < it.ended_ms.saturating_add(millis(RECOVERY_SHOWN_FOR));
    let report = facts.last_recovery.as_deref().filter(is_recent);
    let mut problems = old_lags(cell, bridges, wall_ms);
    problems.extend(recovering(cell.number, &facts.state));
    problems.extend((facts.state == CellState::Retired).then(|| retired(cell.number)));
    problems.extend(report.and_then(|report| recovery_differs(cell.number, report)));
    problems.extend(cell.moves.iter().filter_map(waiting_move));
    problems
}

fn old_lags(cell: &CellInfo, bridges: &[BridgeInfo], wall_ms: u64) -> Vec<ProblemInfo> {
    let lag = |title: &str, detail: String, bridge: &str| ProblemInfo {
        detail,
        command: format!("tidings bridge show {bridge}"),
        ..problem(Severity::Error, ProblemKind::CellLag, format!("Cell {} {title}", cell.number))
    };
    let old = |age_ms: Option<u64>| {
        let age_ms = age_ms.filter(|&it| it > LAG_OLD_MS)?;
        Some(show_duration(Duration::from_secs(age_ms / 60_000 * 60)))
    };
    let mut problems = Vec::new();
    if let Some(age) = old(cell.unsent_age_ms) {
        let detail = format!(
            "{} for the broker, the oldest for more than {age}. They are safe, but other cells cannot handle them.",
            count(cell.unsent, "event waits", "events wait")
        );
        problems.push(lag("has unsent events", detail, "cell"));
    }
    if let Some(age) = old(cell.unread_age_ms) {
        let is_oldest = |it: &&BridgeInfo| is_ingress(it) && it.lag_age_ms == cell.unread_age_ms;
        let bridge = bridges.iter().find(is_oldest).map_or("cell", |it| &it.name);
        let detail = format!(
            "The oldest has waited for more than {age}. The broker deletes messages when their retention period ends."
        );
        problems.push(lag("has unread messages at the broker", detail, bridge));
    }
    // A paused link cannot tell what waits for it. A new leader does not know when the pause began.
    let paused_since = link_bridge(bridges).and_then(|it| it.state_since.as_ref());
    let old_since = time_text(wall_ms.saturating_sub(LAG_OLD_MS));
    if cell.state == CellState::Paused && paused_since.is_none_or(|since| *since < old_since) {
        let detail = "Its link is paused, so everything that other cells send it waits at the broker, which deletes \
                      messages when their retention period ends.";
        problems.push(lag("does not read from the broker", detail.to_owned(), "cell"));
    }
    problems
}

fn recovering(number: u16, state: &CellState) -> Option<ProblemInfo> {
    let (severity, detail) = match state {
        CellState::Searching => (
            Severity::Critical,
            "It was restored, and is searching the broker for what it sent after its backup. Services that read \
             shared topics wait until the search finishes.",
        ),
        CellState::Recovering => (
            Severity::Warning,
            "It was restored, and its services are reprocessing the lost events. Recovery ends when all services that \
             read shared topics have caught up, so start any that are not running.",
        ),
        _ => return None,
    };
    Some(ProblemInfo {
        detail: detail.to_owned(),
        command: "tidings service ls".to_owned(),
        ..problem(severity, ProblemKind::CellRecovering, format!("Cell {number} is recovering"))
    })
}

fn retired(number: u16) -> ProblemInfo {
    ProblemInfo {
        detail: "The other cells ignore it, even for erasures. Point its clients at them, stop it, and delete its data."
            .to_owned(),
        command: "tidings cell ls".to_owned(),
        ..problem(Severity::Warning, ProblemKind::CellRetired, format!("Cell {number} is retired"))
    }
}

fn recovery_differs(number: u16, report: &RecoveryReport) -> Option<ProblemInfo> {
    let RecoveryReport { ended_ms, n_changed, n_missing, examples, .. } = report;
    let examples: Vec<_> = examples.iter().map(|it| printable(it).replace('`', "'")).collect();
    let title = format!("Cell {number} emitted different events after its restore");
    (n_changed + n_missing > 0).then(|| ProblemInfo {
        detail: format!(
            "{} with different content, and {} at all. Receivers keep what they got before the restore, so compare \
             that with this cell's state. Examples: {}.",
            count(*n_changed, "event was re-emitted", "events were re-emitted"),
            count(*n_missing, "event was not re-emitted", "events were not re-emitted"),
            examples.join(", ")
        ),
        since: Some(time_text(*ended_ms)),
        command: "tidings cell ls".to_owned(),
        ..problem(Severity::Warning, ProblemKind::RecoveryDiffers, title)
    })
}

fn waiting_move(info: &MoveInfo) -> Option<ProblemInfo> {
    let MoveInfo { from, to, partitions, waits_for, .. } = info;
    let title = format!("The move from cell {from} to cell {to} is waiting");
    Some(ProblemInfo {
        detail: format!(
            "It covers partitions {}, and resumes automatically. To abandon it, run `tidings cell move --abort`.",
            ranges_text(partitions)
        ),
        error: Some(waits_for.clone()?),
        command: "tidings cell ls".to_owned(),
        ..problem(Severity::Warning, ProblemKind::MoveWaiting, title)
    })
}

/// Shared topics that the settings of the leader no longer list.
pub(crate) fn unlisted_topics(
    settings: &CellSettings,
    leader: &str,
    bridges: &[BridgeInfo],
) -> Vec<ProblemInfo> {
    let is_read = |topic: &str| {
        bridges.iter().any(|it| bridge_group(&it.name).strip_prefix(INGRESS_PREFIX) == Some(topic))
    };
    let describe = |topic| ProblemInfo {
        detail: format!(
            "The leader {leader} does not list it in cell.topics, so its events wait here and at the broker. List it \
             again on every node. If it is not needed, remove the topic from all cells."
        ),
        command: format!("tidings topic show {topic}"),
        ..problem(
            Severity::Error,
            ProblemKind::NotRunning,
            format!("The shared topic {topic} is cut off from the other cells"),
        )
    };
    let listable = settings.topics.iter().filter(|topic| !topic.is_keyed_topic());
    listable.filter(|topic| !is_read(topic.as_str())).map(describe).collect()
}

/// Keyed copies from other cells that no service reads here.
pub(crate) fn waiting_copies(state: &StateMachine) -> Vec<ProblemInfo> {
    let describe = |(id, topic): (TopicId, &TopicName)| {
        let service = topic.owning_group()?;
        let n_copies = state.topic(id)?.n_events;
        let mut read = state.group(&service).into_iter().flat_map(|group| group.subscriptions);
        if n_copies == 0 || state.cells().is_abandoned(id) || read.any(|read| read.topic == id) {
            return None;
        }
        Some(ProblemInfo {
            detail: "It runs with key_by in another cell, which has sent them for this cell's keys. Deploy that version \
                     here before retention deletes them."
                .to_owned(),
            command: format!("tidings topic show {topic}"),
            ..problem(
                Severity::Warning,
                ProblemKind::NotRunning,
                format!("Events for {service} wait in this cell"),
            )
        })
    };
    state.cells().shared_topics().filter_map(describe).collect()
}

/// Stateful groups that read an ordinary topic, although the cells divide their keys.
pub(crate) fn divided_states(state: &StateMachine) -> Vec<ProblemInfo> {
    let describe = |id| {
        let (group, topics) = state.groups().topics_of(id)?;
        let unshared = topics.filter(|&it| !state.cells().is_shared(it));
        let unshared: Vec<_> = unshared.filter_map(|it| state.topic_name(it)).collect();
        let topic = unshared.iter().find(|it| !group.is_own_topic(it))?;
        unshared.iter().any(|it| group.is_timer_topic(it)).then(|| ProblemInfo {
            detail: format!(
                "It also reads {topic}, which is not in cell.topics. An event in that topic changes state in the cell \
                 where it is published, regardless of which cell owns its key."
            ),
            service: Some(group.to_string()),
            command: format!("tidings service show {group}"),
            ..problem(Severity::Warning, ProblemKind::DividedState, format!("A key of {group} can have state in several cells"))
        })
    };
    state.groups().ids().filter(|&id| state.cells().is_divided(id)).filter_map(describe).collect()
}
