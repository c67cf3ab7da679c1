//! The operator, who adds cells, moves partitions, redrives dead letters and erases keys.

use tidings_cells::moves::{self, Choice};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::ownership::Role;
use tidings_types::store::Table;

use crate::cells::bank::{GUEST, READ_MODEL, TOPICS};
use crate::cells::clients::N_GUESTS;
use crate::cells::cluster::Cluster;
use crate::cells::plan::Round;
use crate::cells::world::{CellParts, Sim};
use crate::cells::{nemesis, nodes};

/// Starts the founders, or the plain cluster that will become the first cell.
pub(super) fn found(sim: &Sim) {
    let plan = sim.world().env.plan.clone();
    for cell in 1..=plan.n_cells {
        nodes::install(sim, cell);
    }
    for cell in 1..=plan.n_founders {
        sim.with_cell(cell, |it| it.cluster.is_cell = !plan.begins_plain);
        nodes::elect(sim, cell);
    }
}

/// Gives each cell a read model at some time of the first round.
pub(super) fn deploy_read_models(sim: &Sim) {
    let plan = sim.world().env.plan.clone();
    let within_ms = plan.rounds.first().map_or(0, |round| round.duration_ms);
    for cell in (1..=plan.n_cells).filter(|_| plan.has_read_models) {
        let task = sim.clone();
        sim.spawn(async move {
            task.pause(0, within_ms).await;
            // A restore can lose it.
            loop {
                task.with_cell(cell, start_read_model);
                task.pause(1_000, 1_000).await;
            }
        });
    }
}

fn start_read_model(CellParts { cluster, env, ledger }: CellParts<'_>) {
    if cluster.is_up() && !cluster.log.state.cells().has_read_model(cluster.log.topic(TOPICS[0])) {
        let command = Command::CreateGroup {
            name: GroupName::new(READ_MODEL).expect("it is a valid name"),
            topics: TOPICS.map(|name| TopicName::new(name).expect("it is a valid name")).into(),
            start: GroupStart::Earliest,
            types: DeclaredTypes::default(),
            credential: None,
        };
        cluster.run_now(command, env, ledger);
    }
}

/// Makes the plain cluster a cell, and starts the later cells, within the first half of a round.
pub(super) async fn grow(sim: &Sim, round: Round) {
    let n_cells = sim.world().env.plan.n_cells;
    for cell in 1..=n_cells {
        if sim.with_cell(cell, |it| it.cluster.is_cell) {
            continue;
        }
        sim.pause(0, round.duration_ms / 2 / u64::from(n_cells)).await;
        sim.with_cell(cell, |CellParts { cluster, env, .. }| {
            env.stats.conversions += u64::from(cell == 1);
            env.stats.new_cells += u64::from(cell > 1);
            cluster.is_cell = true;
        });
        nodes::stop(sim, cell);
        nodes::elect(sim, cell);
    }
}

/// Redrives and erases now and then. It never returns.
pub(super) async fn maintain(sim: &Sim, round: Round) {
    loop {
        sim.pause(0, round.duration_ms / 2).await;
        let Some(cell) = sim.world().pick(Cluster::is_up) else { continue };
        sim.with_cell(cell, redrive);
        if round.has_erasures {
            erase_everywhere(sim);
        }
    }
}

fn redrive(CellParts { cluster, env, .. }: CellParts<'_>) {
    let group = cluster.bank();
    let rows = cluster.log.rows(Table::DeadLetters(group)).take(2);
    let dead_letters: Vec<_> = rows.flat_map(|(_, row)| DeadLetterRow::parse(row)).collect();
    if !dead_letters.is_empty() {
        env.stats.redrives += 1;
        let read_at = cluster.log.state.applied();
        drop(cluster.propose(Command::Redrive { group, read_at, dead_letters }.into(), env));
    }
}

/// Erases a guest in all cells that are up, and have no move.
fn erase_everywhere(sim: &Sim) {
    let world = &mut *sim.world();
    let key = format!("{GUEST}{}", world.env.rng.below(N_GUESTS));
    let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
    let env = &mut world.env;
    env.stats.erasures += 1;
    for cluster in world
        .clusters
        .iter_mut()
        .filter(|it| it.is_up() && it.log.state.moves().check_no_move().is_ok())
    {
        let erased = cluster.log.events().filter(|(at, event)| scope.contains(at.topic, event));
        let events = erased.map(|(position, _)| position).collect();
        cluster.run_now(Command::SkipEvents { events }, env, &mut world.ledger);
        let erase = Command::Erase {
            scope: scope.clone(),
            through: cluster.log.state.applied(),
            cut: ErasureCut { last_scheduled: 0, wall_ms: env.wall_ms() },
            is_urgent: false,
        };
        cluster.run_now(erase, env, &mut world.ledger);
    }
}

/// Starts moves between any cells, several at a time, and aborts some of them. It never returns.
pub(super) async fn move_partitions(sim: &Sim, round: Round) {
    loop {
        sim.pause(0, round.duration_ms / 3).await;
        let has_partitions = |it: &Cluster| !it.partitions_with(Role::Owned).is_empty();
        let from = sim.world().pick(|it| it.link().is_some() && has_partitions(it));
        let to = sim.world().pick(|it| Some(it.number) != from);
        if let Some((from, to)) = from.zip(to).filter(|_| round.has_moves) {
            sim.spawn(run_move(sim.clone(), from, to));
        }
    }
}

/// Aims faults at the cells of a move, which is too short for the others to hit it often.
async fn disturb(sim: Sim, cells: [u16; 2]) {
    let n_faults = sim.world().env.rng.below(4);
    for _ in 0..n_faults {
        let within_ms = sim.world().env.rng.pick(&[30, 120, 400]).unwrap_or_default();
        sim.pause(0, within_ms).await;
        nemesis::strike(&sim, |cell| cells.contains(&cell));
    }
}

async fn run_move(sim: Sim, from: u16, to: u16) {
    let (link, choice, aborts) = sim.with_cell(from, |CellParts { cluster, env, .. }| {
        let mut partitions = cluster.partitions_with(Role::Owned);
        let first = env.rng.pick(&partitions);
        partitions.retain(|&it| Some(it) == first || env.rng.percent(40));
        env.note(|| format!("the operator moves {partitions:?} from cell {from} to cell {to}"));
        (cluster.link(), Choice::Partitions(partitions.into_iter().collect()), env.rng.percent(20))
    });
    let Some(link) = link else { return };
    if let Err(error) = moves::start(&link, to, choice).await {
        let env = &mut sim.world().env;
        env.stats.refused_moves += 1;
        return env.note(|| format!("the move from cell {from} has not started: {error}"));
    }
    sim.spawn(disturb(sim.clone(), [from, to]));
    if aborts {
        sim.pause(0, 60).await;
        let is_aborted = moves::abort(&link).await.is_ok();
        sim.world().env.stats.aborted_moves += u64::from(is_aborted);
    }
}
