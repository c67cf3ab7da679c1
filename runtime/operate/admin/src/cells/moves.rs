//! Moves of partitions, which any cell takes for all cells.
//!
//! Nothing is kept here. Each request asks all cells what they have, and lets the first cell that still has some of its
//! partitions begin. The two cells of a move then finish it by themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tidings_actors::error::CallError;
use tidings_api::{AuditRecord, MoveInfo, MovePhase, MoveRequest, MovesInfo, ranges_text};
use tidings_cells::moves::{self, Choice, ImportEnd, MovePlan};
use tidings_config::quantity::show_rounded_size;
use tidings_node::handle::cell_calls::{CellCall, CellError};
use tidings_types::cell::moves::{MoveLoad, MoveRefused};
use tidings_types::cell::{Cell, Channel};
use tokio::time::sleep;

use crate::cell_facts::{CellFacts, Holdings, LinkView};
use crate::cells::Cells;
use crate::error::{FindError, MoveError};
use crate::problems::text::count;
use crate::rpcs::cells::{ListHoldings, Move, MoveOrder};

/// The time that a cell has to say what it owns.
const HOLDINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for checking a move, which measures its data and calls another cell.
const MOVE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long an erasure waits for the end of moves, and how often it asks for them meanwhile.
const MOVES_WAIT_MAX: Duration = Duration::from_secs(300);
const MOVES_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type AllHoldings = BTreeMap<u16, Result<Holdings, CellError>>;

impl Cells<'_> {
    /// Begins or checks the moves that bring partitions to a cell. Repeating it goes on, or finds the moves done. Only the
    /// leader can do this. The cell that gives partitions away stores the `audit` record too.
    ///
    /// # Errors
    /// If the request is invalid, a move is refused, or a cell that it needs does not answer.
    pub async fn move_partitions(
        self,
        request: MoveRequest,
        audit: Option<AuditRecord>,
    ) -> Result<MovesInfo, MoveError> {
        let cell = self.own_cell().await?;
        let MoveRequest { to, dry_run, .. } = request;
        let partitions = match checked_choice(request, cell)? {
            Choice::Partitions(partitions) => partitions,
            choice @ Choice::Count(_) => {
                let planned = self.move_here(MoveOrder::Plan { to, choice }).await?;
                let partitions = planned.partitions.clone();
                let moves = vec![planned];
                return Ok(MovesInfo { to, dry_run, partitions, arrived: Vec::new(), moves });
            }
        };
        let mut info = remaining_moves(to, partitions, &self.all_holdings().await?)?;
        info.dry_run = dry_run;
        let order = |planned: &MoveInfo| {
            let choice = Choice::Partitions(planned.partitions.iter().copied().collect());
            if dry_run { MoveOrder::Plan { to, choice } } else { MoveOrder::Start { to, choice } }
        };
        // A cell takes one move at a time, and would refuse to check another one.
        let is_running = info.moves.iter().any(|it| it.phase != MovePhase::Planned);
        let n_asked = match (is_running, dry_run) {
            (true, _) => 0,
            (false, true) => info.moves.len(),
            (false, false) => 1,
        };
        let asked = info.moves.iter().take(n_asked);
        let asked: Vec<_> =
            asked.map(|it| self.move_in(it.from, order(it), audit.clone())).collect();
        let answers = join_all(asked).await;
        for (planned, answer) in info.moves.iter_mut().zip(answers) {
            *planned = answer?;
        }
        Ok(info)
    }

    /// Gives up the moves of all cells, and returns them. If the sender of a move does not answer, its receiver ends
    /// the move. Only the leader can do this.
    ///
    /// # Errors
    /// If a move is past its copy. Other moves may have been aborted.
    pub async fn abort_moves(self, audit: Option<AuditRecord>) -> Result<Vec<MoveInfo>, MoveError> {
        self.own_cell().await?;
        let all = self.all_holdings().await?;
        let mut abortions = Vec::new();
        for (&number, holdings) in &all {
            for info in holdings.iter().flat_map(|it| &it.moves) {
                if !all.get(&info.from).is_some_and(Result::is_ok) {
                    let order = MoveOrder::EndImport { from: info.from };
                    abortions.push(self.move_in(number, order, audit.clone()));
                } else if info.from == number && info.phase != MovePhase::CleaningUp {
                    abortions.push(self.move_in(number, MoveOrder::Abort, audit.clone()));
                }
            }
        }
        join_all(abortions).await.into_iter().collect()
    }

    /// Waits some minutes at most until no cell takes part in a move. It does not wait for a move with a cell that does
    /// not answer.
    pub(crate) async fn wait_for_moves(self) {
        let deadline = self.node.now() + MOVES_WAIT_MAX;
        while self.node.now() < deadline
            && self.all_holdings().await.is_ok_and(|all| moves_go_on(&all))
        {
            sleep(MOVES_POLL_INTERVAL).await;
        }
    }

    pub(super) async fn all_holdings(self) -> Result<AllHoldings, FindError> {
        let others = self.node.other_cells().await?;
        let mut all = self.node.call_cells(&others, &ListHoldings, HOLDINGS_TIMEOUT).await;
        all.insert(self.node.cell_number(), Ok(self.holdings().await?));
        Ok(all)
    }

    pub(crate) async fn holdings(self) -> Result<Holdings, FindError> {
        let facts = self.node.read_state(CellFacts::of).await?;
        let link = LinkView::of(self.node);
        Ok(facts.map(|facts| facts.holdings(link.as_ref())).unwrap_or_default())
    }

    async fn move_in(
        self,
        cell: u16,
        order: MoveOrder,
        audit: Option<AuditRecord>,
    ) -> Result<MoveInfo, MoveError> {
        if cell == self.node.cell_number() {
            return self.move_here(order).await;
        }
        let mut call = match order {
            MoveOrder::Plan { .. } => CellCall::repeatable(Channel::Cell(cell)),
            // A late repeat would restart an aborted move, or abort the next one.
            _ => CellCall::once(Channel::Cell(cell)),
        };
        call.within = MOVE_TIMEOUT;
        let answer = self.node.call_cell(call, &Move { order, audit }).await;
        answer.map_err(FindError::Cell)?
    }

    /// Checks, begins or aborts a move away from this cell, or ends the move to it.
    pub(crate) async fn move_here(self, order: MoveOrder) -> Result<MoveInfo, MoveError> {
        let cell = self.node.cell_number();
        let reason = "its bridge `cell` does not run".to_owned();
        let link = self.node.cell_link().ok_or(MoveError::Unavailable { cell, reason })?;
        let failed = |error| match error {
            moves::MoveError::Refused(refused) => MoveError::Refused(refused),
            error => MoveError::Unavailable { cell, reason: error.to_string() },
        };
        match order {
            MoveOrder::Plan { to, choice } => {
                let plan = moves::plan(&link, to, choice).await.map_err(failed)?;
                let phase = if plan.was_running { MovePhase::Copying } else { MovePhase::Planned };
                Ok(describe(&plan, phase))
            }
            MoveOrder::Start { to, choice } => {
                let plan = moves::start(&link, to, choice).await.map_err(failed)?;
                Ok(describe(&plan, MovePhase::Copying))
            }
            MoveOrder::Abort => {
                let mut running = self.holdings().await?.moves.into_iter();
                let running =
                    running.find(|it| it.from == cell).ok_or(MoveRefused::NoMove { cell })?;
                moves::abort(&link).await.map_err(failed)?;
                Ok(MoveInfo { phase: MovePhase::Aborted, waits_for: None, ..running })
            }
            MoveOrder::EndImport { from } => {
                let mut running = self.holdings().await?.moves.into_iter();
                let running =
                    running.find(|it| it.from == from).ok_or(MoveRefused::NoMove { cell: from })?;
                // Its search at the broker can outlast the request.
                let ending =
                    self.node.core().spawn(async move { moves::end_import(&link, from).await });
                let ended = ending.await.map_err(|_| FindError::Call(CallError::Stopped))?;
                Ok(describe_end(running, ended.map_err(failed)?))
            }
        }
    }
}

fn checked_choice(request: MoveRequest, cell: Cell) -> Result<Choice, MoveError> {
    let n_partitions = cell.n_partitions;
    let reason = match (request.partitions, request.count) {
        (Some(partitions), None) => match partitions.iter().max() {
            None => return Err(MoveRefused::NoPartitions.into()),
            Some(&last) if last < n_partitions => {
                return Ok(Choice::Partitions(partitions.into_iter().collect()));
            }
            Some(last) => format!("there is no partition {last}; choose 0 to {}", n_partitions - 1),
        },
        (None, Some(count)) if request.dry_run => return Ok(Choice::Count(count)),
        (None, Some(_)) => {
            "`count` needs `dry_run`; then move the partitions that it names".to_owned()
        }
        _ => "specify either `partitions` or `count`".to_owned(),
    };
    Err(MoveError::Invalid { reason })
}

/// Sorts partitions into those that the cell `to` has, its running moves, and a planned move for each other owner.
///
/// # Errors
/// If the cell `to` or an owner does not answer.
fn remaining_moves(
    to: u16,
    partitions: BTreeSet<u16>,
    all: &AllHoldings,
) -> Result<MovesInfo, MoveError> {
    let receiver = all.get(&to).ok_or(MoveRefused::NoSuchCell { cell: to })?;
    let receiver = receiver.as_ref().map_err(|error| FindError::Cell(error.clone()))?;
    let answers = || all.iter().filter_map(|(&number, it)| Some((number, it.as_ref().ok()?)));
    // The receiver learns of an abort late, so only the report of the sender counts.
    let sent =
        answers().flat_map(|(number, it)| it.moves.iter().filter(move |it| it.from == number));
    let is_wanted =
        |it: &&MoveInfo| it.to == to && it.partitions.iter().any(|it| partitions.contains(it));
    let mut moves: Vec<_> = sent.filter(is_wanted).cloned().collect();
    let mut arrived = Vec::new();
    let mut unowned = Vec::new();
    let mut by_owner = BTreeMap::<u16, Vec<u16>>::new();
    for &partition in
        partitions.iter().filter(|it| moves.iter().all(|of| !of.partitions.contains(it)))
    {
        match answers().find(|(_, it)| it.partitions.contains(&partition)) {
            _ if receiver.partitions.contains(&partition) => arrived.push(partition),
            Some((owner, _)) => by_owner.entry(owner).or_default().push(partition),
            None => unowned.push(partition),
        }
    }
    if !unowned.is_empty() {
        return Err(MoveError::Unowned { partitions: ranges_text(&unowned) });
    }
    moves.extend(by_owner.into_iter().map(|(from, partitions)| MoveInfo {
        from,
        to,
        partitions,
        phase: MovePhase::Planned,
        ..MoveInfo::default()
    }));
    Ok(MovesInfo { to, dry_run: false, partitions: Vec::from_iter(partitions), arrived, moves })
}

fn describe(plan: &MovePlan, phase: MovePhase) -> MoveInfo {
    MoveInfo {
        from: plan.from,
        to: plan.to,
        partitions: plan.partitions.iter().copied().collect(),
        phase,
        estimated_bytes: (!plan.was_running).then(|| plan.load.n_bytes()),
        notes: load_notes(&plan.load),
        ..MoveInfo::default()
    }
}

fn describe_end(running: MoveInfo, end: ImportEnd) -> MoveInfo {
    let from = running.from;
    let (phase, note) = match end {
        ImportEnd::Dropped => (
            MovePhase::Aborted,
            format!(
                "Cell {from} does not answer. If it returns without a restore, it restarts the move."
            ),
        ),
        ImportEnd::TakenOver => (
            MovePhase::HandingOver,
            format!("Cell {from} does not answer, but it had already handed over the partitions."),
        ),
    };
    MoveInfo { phase, waits_for: None, notes: vec![note], ..running }
}

/// Whether some cell takes part in a move, and both cells of each move answer.
fn moves_go_on(all: &AllHoldings) -> bool {
    let answers = |cell| all.get(&cell).is_some_and(Result::is_ok);
    let mut moves = all.values().flatten().flat_map(|it| &it.moves);
    all.values().flatten().any(|it| it.is_moving)
        && moves.all(|it| it.phase == MovePhase::CleaningUp || answers(it.from) && answers(it.to))
}

fn load_notes(load: &MoveLoad) -> Vec<String> {
    let of_services = load.services.iter().map(|(name, it)| {
        format!(
            "The service {name} has {}, {}, {} and {} in them, with {}.",
            count(it.state.n_keys, "key", "keys"),
            count(it.state.n_entries, "entry", "entries"),
            count(it.state.n_timers, "timer", "timers"),
            count(it.n_dead_letters, "dead letter", "dead letters"),
            show_rounded_size(it.state.n_bytes + it.dead_letter_bytes)
        )
    });
    let of_topics = load.topics.iter().map(|(name, it)| {
        let n_events = count(it.n_events, "event", "events");
        format!("The topic {name} has {n_events} in them, with {}.", show_rounded_size(it.n_bytes))
    });
    let estimate =
        load.is_estimate.then(|| "These numbers are estimated from a sample.".to_owned());
    of_services.chain(of_topics).chain(estimate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moving(from: u16, to: u16, partitions: &[u16], phase: MovePhase) -> MoveInfo {
        MoveInfo { from, to, partitions: partitions.to_vec(), phase, ..MoveInfo::default() }
    }

    fn holdings(partitions: &[u16], moves: &[MoveInfo]) -> Holdings {
        Holdings {
            partitions: partitions.to_vec(),
            moves: moves.to_vec(),
            is_moving: !moves.is_empty(),
        }
    }

    #[test]
    fn a_running_move_comes_first_and_the_other_owners_wait() {
        let running = [moving(2, 3, &[1], MovePhase::Copying)];
        let cells = [holdings(&[0, 2], &[]), holdings(&[1], &running), holdings(&[3], &running)];
        let all = (1..).zip(cells.map(Ok)).collect();
        let info = remaining_moves(3, [0, 1, 3].into(), &all).unwrap();
        assert_eq!(info.arrived, [3]);
        assert_eq!(info.moves, [running[0].clone(), moving(1, 3, &[0], MovePhase::Planned)]);
    }

    #[test]
    fn a_move_that_only_its_receiver_remembers_begins_again() {
        let aborted = [moving(1, 2, &[0], MovePhase::Copying)];
        let all = (1..).zip([holdings(&[0], &[]), holdings(&[], &aborted)].map(Ok)).collect();
        let info = remaining_moves(2, [0].into(), &all).unwrap();
        assert_eq!(info.moves, [moving(1, 2, &[0], MovePhase::Planned)]);
    }

    #[test]
    fn a_silent_cell_stops_only_the_moves_that_need_it() {
        let silent = CellError { channel: None, reason: String::new(), is_outcome_unknown: false };
        let all =
            [(1, Ok(holdings(&[0], &[]))), (2, Ok(holdings(&[], &[]))), (3, Err(silent))].into();
        assert!(remaining_moves(2, [0].into(), &all).is_ok());
        let unowned = MoveError::Unowned { partitions: "1-2".to_owned() };
        assert_eq!(remaining_moves(2, [0, 1, 2].into(), &all), Err(unowned));
        assert!(matches!(remaining_moves(3, [0].into(), &all), Err(MoveError::Find(_))));
        let unknown = MoveRefused::NoSuchCell { cell: 4 };
        assert_eq!(remaining_moves(4, [0].into(), &all), Err(unknown.into()));
    }
}
