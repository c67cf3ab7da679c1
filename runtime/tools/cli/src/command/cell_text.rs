//! Cells and their moves, as text for people.

use std::time::Duration;

use tidings::api::{CellInfo, CellList, CellStatusInfo, MoveInfo, RecoveryInfo, ranges_text};
use tidings_command::output::{Output, count, count_noun, table};
use tidings_config::quantity::{show_duration, show_rounded_size};

const HEADER: [&str; 8] =
    ["CELL", "STATE", "NODES", "PARTITIONS", "LAG", "UNSENT", "UNREAD", "PROBLEMS"];

/// Names the cells that a change has covered, if the cluster is a cell.
pub(super) fn tell_cells(output: &Output, cells: &[u16]) {
    match cells {
        [] => {}
        [cell] => output.hint(&format!("this covers only cell {cell}")),
        cells => output.hint(&format!("this covers the cells {}", ranges_text(cells))),
    }
}

/// The table of all cells, and below it their moves and what is missing.
pub(super) fn cells_text(list: &CellList) -> String {
    let mut lines = vec![table(&HEADER, list.cells.iter().map(columns))];
    for cell in list.cells.iter().flat_map(|it| &it.cell) {
        // Both cells of a move report it, and the sender knows more.
        let has_sender = |info: &MoveInfo| moves_of(list, info.from).any(|it| it.to == info.to);
        let moves = cell.moves.iter().filter(|it| it.from == cell.number || !has_sender(it));
        lines.extend(moves.map(move_line));
    }
    lines.extend(list.cells.iter().filter_map(|it| it.error.clone()));
    lines.extend(list.error.clone());
    lines.dedup();
    if !list.unowned.is_empty() {
        let unowned = ranges_text(&list.unowned);
        lines.push(format!("no answering cell owns the partitions {unowned}; their events wait"));
    }
    lines.join("\n")
}

/// The moves that a cell reports.
pub(super) fn moves_of(list: &CellList, number: u16) -> impl Iterator<Item = &MoveInfo> {
    let cell = list.cells.iter().filter(move |it| it.number == number).flat_map(|it| &it.cell);
    cell.flat_map(|it| &it.moves)
}

fn columns(status: &CellStatusInfo) -> Vec<String> {
    let number = status.number.to_string();
    let Some(cell) = &status.cell else {
        let unknown = std::iter::repeat_n("-".to_owned(), HEADER.len() - 2);
        return [number, "does not answer".to_owned()].into_iter().chain(unknown).collect();
    };
    vec![
        number,
        cell.state.to_string(),
        format!("{}/{}", status.nodes_up, status.nodes),
        partitions_text(&cell.partitions),
        count(status.lag),
        backlog(Some(cell.unsent), cell.unsent_age_ms),
        backlog(cell.unread, cell.unread_age_ms),
        status.problems.len().to_string(),
    ]
}

/// The lines of a cell in the status of its cluster.
pub(super) fn cell_lines(cell: &CellInfo) -> Vec<String> {
    let CellInfo { number, state, n_partitions, .. } = cell;
    let mut lines = vec![format!(
        "  cell {number:<3} {state}   partitions {} of {n_partitions}   unsent {}   unread at the broker {}",
        partitions_text(&cell.partitions),
        backlog(Some(cell.unsent), cell.unsent_age_ms),
        backlog(cell.unread, cell.unread_age_ms),
    )];
    lines.extend(cell.moves.iter().map(|info| format!("  {}", move_line(info))));
    if let Some(RecoveryInfo { ended_at, left_out, changed, missing }) = &cell.last_recovery {
        lines.push(format!(
            "  recovered at {ended_at}; {} not sent again, {} changed, {} missing",
            count_noun(*left_out, "event"),
            count(*changed),
            count(*missing)
        ));
    }
    lines
}

pub(super) fn move_line(info: &MoveInfo) -> String {
    let MoveInfo { from, to, partitions, phase, copied_bytes, .. } = info;
    let phase = phase.as_str().replace('_', " ");
    let mut line =
        format!("move of {} from cell {from} to cell {to}: {phase}", ranges_text(partitions));
    if *copied_bytes > 0 {
        line += &format!(", {} copied", show_rounded_size(*copied_bytes));
    }
    if let Some(reason) = &info.waits_for {
        line += &format!("; waits: {reason}");
    }
    line
}

fn partitions_text(partitions: &[u16]) -> String {
    if partitions.is_empty() { "none".to_owned() } else { ranges_text(partitions) }
}

/// The size of a backlog, with the age of its oldest part from a second on.
fn backlog(size: Option<u64>, age_ms: Option<u64>) -> String {
    let size = size.map_or_else(|| "unknown".to_owned(), count);
    match age_ms.unwrap_or(0) / 1_000 {
        0 => size,
        seconds => format!("{size} ({})", show_duration(Duration::from_secs(seconds))),
    }
}

#[cfg(test)]
mod tests {
    use tidings::api::{CellState, MovePhase};

    use super::*;

    #[test]
    fn a_move_shows_once_and_a_silent_cell_shows_with_its_partitions() {
        let moving = MoveInfo {
            from: 1,
            to: 2,
            partitions: vec![0, 1],
            phase: MovePhase::Copying,
            ..MoveInfo::default()
        };
        let status = |number, partitions| {
            let moves = vec![moving.clone()];
            let cell = CellInfo {
                number,
                state: CellState::Running,
                partitions,
                moves,
                ..Default::default()
            };
            CellStatusInfo { number, cell: Some(cell), ..Default::default() }
        };
        let silent = CellStatusInfo { number: 3, ..Default::default() };
        let cells = vec![status(1, vec![0, 1, 2]), status(2, Vec::new()), silent];
        let text = cells_text(&CellList { cells, unowned: vec![3, 4, 5], ..Default::default() });
        assert_eq!(text.matches("move of 0-1 from cell 1 to cell 2: copying").count(), 1, "{text}");
        assert!(text.contains("does not answer"), "{text}");
        assert!(text.contains("no answering cell owns the partitions 3-5"), "{text}");
    }
}
