//! The course of a run: load and faults, then calm until everything has ended, then the audit.

use std::time::Duration;

use futures_util::future::{join, join3, select};
use tokio::time::sleep;

use crate::cells::plan::{Faults, Round};
use crate::cells::world::Sim;
use crate::cells::{audit, clients, nemesis, nodes, operator};
use crate::failure::RunFailure;

/// The time after the faults within which everything must end. The longest pause of a sender is ten minutes.
const ENDING_MAX: Duration = Duration::from_secs(1_500);
/// The time for which cells must stay idle, so that the last late message and the first empty packs have arrived.
const IDLE: Duration = Duration::from_secs(5);

pub(super) async fn run(sim: Sim) {
    operator::found(&sim);
    operator::deploy_read_models(&sim);
    let mut last_id = 0;
    let rounds = sim.world().env.plan.rounds.clone();
    for round in rounds {
        sim.world().env.faults = round.faults;
        work(&sim, round, &mut last_id).await;
        sim.with(|world| {
            world.env.faults = Faults::default();
            world.env.note(|| "the faults end".to_owned());
        });
        let ended = wait_for_end(&sim).await;
        let world = &mut *sim.world();
        if let Err(failure) = ended.and_then(|()| audit::check_data(world)) {
            return world.env.fail(failure);
        }
    }
    let n_cells = sim.world().env.plan.n_cells;
    for cell in 1..=n_cells {
        nodes::stop(&sim, cell);
        sim.with_cell(cell, |it| {
            it.cluster.checkpoint(it.env, it.ledger);
            let report = it.cluster.log.state.cells().link().last_recovery.as_ref();
            it.env.stats.left_out += report.map_or(0, |report| report.n_left_out);
            it.env.stats.not_emitted_again += report.map_or(0, |report| report.n_missing);
        });
    }
}

async fn work(sim: &Sim, round: Round, last_id: &mut u64) {
    let load = join(clients::run(sim, round, last_id), operator::grow(sim, round));
    let others = join3(
        nemesis::run(sim, round),
        operator::maintain(sim, round),
        operator::move_partitions(sim, round),
    );
    select(Box::pin(load), Box::pin(others)).await;
}

async fn wait_for_end(sim: &Sim) -> Result<(), RunFailure> {
    let mut waited = Duration::ZERO;
    let mut had_ended = false;
    loop {
        let pause = if had_ended { IDLE } else { Duration::from_secs(1).max(waited / 4) };
        sleep(pause).await;
        waited += pause;
        let verdict = audit::check_ended(&sim.world());
        if verdict.is_ok() && had_ended || verdict.is_err() && waited > ENDING_MAX {
            return verdict;
        }
        had_ended = verdict.is_ok();
        if let Err(RunFailure { witness, .. }) = verdict {
            sim.world().env.note(|| format!("the round has not ended: {witness}"));
        }
    }
}
