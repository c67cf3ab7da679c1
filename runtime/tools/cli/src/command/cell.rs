//! `tidings cell`: lists all cells, moves partitions between them, and retires one.

use std::path::Path;
use std::time::Duration;

use tidings::api::routes::{AbortMoves, ListCells, MovePartitions, RetireCell};
use tidings::api::{
    CellInfo, Empty, MoveInfo, MovePhase, MoveRequest, MovesInfo, RetireRequest, RetirementInfo,
    error_codes, ranges_text,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_command::progress;
use tidings_launcher::cell::cell_dir;
use tidings_launcher::cluster::{Cluster, DEFAULT_DIR};
use tidings_types::cell::PARTITIONS_MAX;
use tokio::time::{Instant, sleep};

use crate::command::cell_text::{cells_text, move_line, moves_of};
use crate::command::cluster_flags::waiting_for;
use crate::command::retries::Retries;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a move waits for a cell that has just started, or still cleans up after another move.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The one way in which cells differ from one cluster.
const ORDER: &str = "Services and clients work as before, with one exception: a key's events stay in the order \
                     in which one cell sent them, even across topics, but there is no order between senders.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List all cells with their partitions, backlogs and moves
    ///
    /// LAG counts events that a cell's services have yet to handle. UNSENT counts the cell's events that the broker has
    /// not confirmed, and UNREAD the messages waiting for it at the broker.
    Ls,
    Move(MoveArgs),
    Retire(RetireArgs),
}

/// Retire a cell that owns no partitions, so that other cells stop waiting for it
///
/// This is rejected while the cell has unsent events, answers, open requests, state or other work. Afterwards, stop the
/// cell and delete its data; a cell started by `tidings up` is stopped immediately. Its number cannot be reused.
#[derive(Debug, clap::Args)]
pub(crate) struct RetireArgs {
    /// Cell number
    #[arg(value_name = "CELL")]
    number: u16,
    /// Retire the cell even if it does not respond; any data held only by this cell is lost
    #[arg(long)]
    force: bool,
    /// Only run the checks, and show what would be lost with the cell
    #[arg(long)]
    dry_run: bool,
}

/// Move partitions to another cell, along with all data for their keys
///
/// Services keep running, and the moving keys pause only at the end. The cells finish the move even if this command
/// exits. After any failure, run it again with --partitions: it resumes the move, or finds it already done.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["partitions", "count", "abort"])))]
pub(crate) struct MoveArgs {
    /// Number of the destination cell
    #[arg(long, value_name = "CELL", required_unless_present = "abort")]
    to: Option<u16>,
    /// Move these partitions, such as 3,5-8, from whichever cells own them
    #[arg(long, value_name = "LIST", value_parser = parse_partitions)]
    partitions: Option<Partitions>,
    /// Move this many partitions from the cell you are connected to
    #[arg(long, value_name = "N")]
    count: Option<u16>,
    /// Only check the move, and show what would move
    #[arg(long)]
    dry_run: bool,
    /// Abort running moves, even if the sending cell is gone; their partitions stay where they are
    #[arg(long, conflicts_with_all = ["to", "dry_run"])]
    abort: bool,
}

/// Partitions in ascending order.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Partitions(Vec<u16>);

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let output = &context.output;
    match command {
        Command::Ls => {
            let list = context.client_of_any_cell()?.call(ListCells::request()).await?;
            output.one(&list, cells_text)?;
            if list.cells.iter().any(|cell| !cell.problems.is_empty()) {
                output.next(&["tidings status --all-cells"]);
            }
            Ok(())
        }
        Command::Retire(RetireArgs { number, force, dry_run }) => {
            retire(context, RetireRequest { cell: number, force, dry_run }).await
        }
        Command::Move(MoveArgs { to: None, .. }) => {
            abort(&context.client_of_any_cell()?, output).await
        }
        Command::Move(MoveArgs { to: Some(to), partitions, count, dry_run, .. }) => {
            let client = &context.client_of_any_cell()?;
            let partitions = partitions.map(|it| it.0);
            let mut request = MoveRequest { to, partitions, count, dry_run: true };
            if dry_run || count.is_some() {
                let plan = if dry_run {
                    client.call(MovePartitions::request(&request)).await?
                } else {
                    begin(client, &request).await?
                };
                let command = format!(
                    "tidings cell move --to {to} --partitions {}",
                    ranges_text(&plan.partitions)
                );
                if dry_run {
                    output.one(&plan, plan_text)?;
                    output.next(&[&command]);
                    return Ok(());
                }
                output.hint(&format!("if this is interrupted, resume with `{command}`"));
                request.partitions = Some(plan.partitions);
            }
            move_all(client, output, &MoveRequest { count: None, dry_run: false, ..request }).await
        }
    }
}

/// Moves the partitions of one cell after the other.
async fn move_all(
    client: &NodeClient,
    output: &Output,
    request: &MoveRequest,
) -> Result<(), CliError> {
    loop {
        let info = begin(client, request).await?;
        let Some(running) = info.moves.first() else {
            output.one(&info, plan_text)?;
            output.next(&["tidings cell ls"]);
            return Ok(());
        };
        follow(client, output, running).await?;
    }
}

/// Sends the request until the cells are ready for it.
async fn begin(client: &NodeClient, request: &MoveRequest) -> Result<MovesInfo, ClientError> {
    let deadline = Instant::now() + BUSY_WAIT_MAX;
    loop {
        match Retries::default().call(client, || MovePartitions::request(request)).await {
            Err(ClientError::Refused(problem))
                if problem.code == error_codes::TOO_EARLY.code && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Shows the progress of a move until both of its cells have ended it.
///
/// # Errors
/// If the partitions have stayed where they were.
async fn follow(client: &NodeClient, output: &Output, begun: &MoveInfo) -> Result<(), CliError> {
    let &MoveInfo { from, to, .. } = begun;
    let mut bar = None;
    let mut shown = String::new();
    let mut last_obstacle = None;
    let is_aborted = loop {
        let list = Retries::after_contact().call(client, ListCells::request).await?;
        let cell = |number| list.cells.iter().find(|it| it.number == number)?.cell.as_ref();
        let mut reports = moves_of(&list, from).chain(moves_of(&list, to));
        let running = reports.find(|it| it.from == from && it.to == to);
        // The receiver learns of an abort late, and may be down.
        let keeps_partitions = |sender: &CellInfo| {
            sender.moves.iter().all(|it| it.from != from || it.to != to)
                && begun.partitions.iter().any(|it| sender.partitions.contains(it))
        };
        if cell(from).is_some_and(keeps_partitions) {
            break true;
        }
        let line = match (running, cell(from), cell(to)) {
            (Some(info), ..) => {
                let bar = bar.get_or_insert_with(|| progress::bytes(output, info.estimated_bytes));
                bar.set_position(info.copied_bytes);
                last_obstacle.clone_from(&info.waits_for);
                move_line(&MoveInfo { copied_bytes: 0, ..info.clone() })
            }
            (None, Some(_), Some(_)) => break false,
            (None, None, _) => {
                format!("cell {from} does not answer; the move resumes when it is back")
            }
            (None, _, None) => {
                format!("cell {to} does not answer; the move resumes when it is back")
            }
        };
        if line != shown {
            match &bar {
                Some(bar) => bar.suspend(|| output.hint(&line)),
                None => output.hint(&line),
            }
            shown = line;
        }
        sleep(POLL_INTERVAL).await;
    };
    bar.iter().for_each(|bar| bar.finish_and_clear());
    if !is_aborted {
        return Ok(());
    }
    let reason = last_obstacle.map(|it| format!(" after waiting: {it}")).unwrap_or_default();
    Err(CliError::Node {
        exit: 1,
        code: "T0623",
        what: format!("the move from cell {from} to cell {to} was aborted{reason}"),
        help: format!("cell {from} still has the partitions; repeat the command to start over"),
    })
}

async fn abort(client: &NodeClient, output: &Output) -> Result<(), CliError> {
    let aborted = client.call(AbortMoves::request(&Empty {})).await?;
    output.one(&aborted, |aborted| {
        let line = |MoveInfo { from, to, partitions, phase, notes, .. }: &MoveInfo| {
            let partitions = ranges_text(partitions);
            let notes: String = notes.iter().flat_map(|note| ["\n  ", note.as_str()]).collect();
            if *phase == MovePhase::Aborted {
                format!("the move to cell {to} is aborted; cell {from} keeps the partitions {partitions}{notes}")
            } else {
                format!("the move from cell {from} is finished; cell {to} gets the partitions {partitions}{notes}")
            }
        };
        let lines: Vec<_> = aborted.iter().map(line).collect();
        if lines.is_empty() { "no partitions are moving".to_owned() } else { lines.join("\n") }
    })?;
    output.next(&["tidings cell ls"]);
    Ok(())
}

async fn retire(context: &Context, request: RetireRequest) -> Result<(), CliError> {
    let output = &context.output;
    let number = request.cell;
    let dir = Path::new(DEFAULT_DIR);
    let launched = if context.has_server()? { Vec::new() } else { Cluster::open_cells(dir)? };
    if number == 1 && !launched.is_empty() {
        return Err(CliError::Usage {
            what: "`tidings up` needs cell 1, which has the settings and the dependencies of all cells".to_owned(),
            help: "move another cell's partitions to cell 1, and retire that one",
        });
    }
    let info = context.client_of_any_cell()?.call(RetireCell::request(&request)).await?;
    output.one(&info, |RetirementInfo { dry_run, notes, .. }| {
        let notes: String = notes.iter().flat_map(|note| ["\n  ", note.as_str()]).collect();
        format!("cell {number} {} retired{notes}", if *dry_run { "would be" } else { "is" })
    })?;
    if request.dry_run {
        return Ok(());
    }
    for mut cluster in launched {
        cluster.retire_cell(number)?;
        if cluster.dir() == cell_dir(dir, number) {
            cluster.stop(|it| output.hint(&waiting_for(&it))).await?;
            output.hint(&format!(
                "cell {number} is stopped, and its data is in {}",
                cluster.dir().display()
            ));
        }
    }
    output
        .hint("erasures no longer cover it, so delete its data and its backups once it is stopped");
    output.next(&["tidings cell ls"]);
    Ok(())
}

fn plan_text(MovesInfo { to, arrived, moves, .. }: &MovesInfo) -> String {
    let mut lines = Vec::new();
    if !arrived.is_empty() {
        lines.push(format!("cell {to} owns the partitions {}", ranges_text(arrived)));
    }
    for info in moves {
        lines.push(match info.phase {
            MovePhase::Planned => {
                let partitions = ranges_text(&info.partitions);
                format!(
                    "would move the partitions {partitions} from cell {} to cell {to}",
                    info.from
                )
            }
            _ => move_line(info),
        });
        lines.extend(info.notes.iter().map(|note| format!("  {note}")));
    }
    lines.extend((!moves.is_empty()).then(|| ORDER.to_owned()));
    lines.join("\n")
}

fn parse_partitions(text: &str) -> Result<Partitions, String> {
    let number = |text: &str| {
        let number = text.trim().parse().ok().filter(|&it: &u16| it < PARTITIONS_MAX);
        number.ok_or_else(|| format!("{text:?} is not a partition; write a list such as 3,5-8"))
    };
    let mut partitions = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = number(first)?..=number(last)?;
        if range.is_empty() {
            return Err(format!("the range {part} is empty; write its lower end first"));
        }
        partitions.extend(range);
    }
    partitions.sort_unstable();
    partitions.dedup();
    Ok(Partitions(partitions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_numbers_and_ranges() {
        assert_eq!(parse_partitions("5-8,3,6"), Ok(Partitions(vec![3, 5, 6, 7, 8])));
        for wrong in ["", "3,", "8-5", "1-2-3", "256", "-1"] {
            assert!(parse_partitions(wrong).is_err(), "{wrong}");
        }
    }
}
