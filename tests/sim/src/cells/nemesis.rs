//! The faults that hit whole cells and the broker, and the backups and restores of cells.

use std::collections::BTreeSet;

use tidings_types::cell::Channel;
use tidings_types::ownership::Role;

use crate::cells::broker::APPEND_DELAY_MAX_MS;
use crate::cells::cell_log::CellLog;
use crate::cells::nodes;
use crate::cells::plan::{Disaster, Faults, Round};
use crate::cells::world::{CellParts, Sim, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Checkpoint,
    ChangeLeader,
    StopCell,
    StopBroker,
    StallChannel,
    LoseTails,
    BackUp,
    LoseCell,
}

/// Starts the faults of a round. It never returns.
pub(super) async fn run(sim: &Sim, round: Round) {
    loop {
        sim.pause(0, round.duration_ms / 8).await;
        strike(sim, |_| true);
    }
}

/// Starts one of the present faults, which ends by itself. It hits the broker, or one of the chosen cells.
pub(super) fn strike(sim: &Sim, is_chosen: impl Fn(u16) -> bool) {
    let (fault, cell) = sim.with(|world| {
        let fault = world.env.rng.pick(&Fault::all_of(world.env.faults));
        let cell =
            world.pick(|it| is_chosen(it.number) && it.is_up() && it.log.state.cell().is_some());
        world.env.note(|| format!("fault {fault:?}, cell {cell:?}"));
        (fault, cell)
    });
    let Some((fault, cell)) = fault.zip(cell) else { return };
    match fault {
        Fault::Checkpoint => sim.with_cell(cell, |it| it.cluster.checkpoint(it.env, it.ledger)),
        Fault::ChangeLeader => change_leader(sim, cell),
        Fault::StopCell => stop_cell(sim, cell),
        Fault::StopBroker => stop_broker(sim),
        Fault::StallChannel => stall_channel(sim),
        Fault::LoseTails => sim.with(lose_tails),
        Fault::BackUp => sim.with(back_up),
        Fault::LoseCell => lose_cell(sim, cell),
    }
}

impl Fault {
    /// The choice of a round, in which the likely faults stand several times.
    fn all_of(faults: Faults) -> Vec<Self> {
        let mut all = vec![Self::Checkpoint];
        all.extend([Self::ChangeLeader; 3].iter().filter(|_| faults.changes_leaders));
        all.extend(faults.stops_cells.then_some(Self::StopCell));
        all.extend([Self::StopBroker, Self::StallChannel].iter().filter(|_| faults.stops_broker));
        match faults.disaster {
            Some(Disaster::LostTails) => all.extend([Self::LoseTails; 2]),
            Some(Disaster::LostCells) => {
                all.extend([Self::BackUp, Self::BackUp, Self::BackUp, Self::LoseCell])
            }
            None => {}
        }
        all
    }
}

fn change_leader(sim: &Sim, cell: u16) {
    let term = nodes::depose(sim, cell);
    let goes_on = sim.with_cell(cell, |CellParts { cluster, env, .. }| {
        let goes_on = env.rng.percent(40);
        env.stats.leader_changes += 1;
        env.stats.old_links += u64::from(goes_on);
        if goes_on && env.rng.percent(50) {
            cluster.leaders.entry(term).and_modify(|it| it.cut_off = Some(cluster.log.clone()));
        }
        goes_on
    });
    if !goes_on {
        nodes::drop_link(sim, cell, term);
    }
    sim.spawn({
        let sim = sim.clone();
        async move {
            sim.pause(0, 400).await;
            nodes::elect(&sim, cell);
            sim.pause(0, 4_000).await;
            nodes::drop_link(&sim, cell, term);
        }
    });
}

fn stop_cell(sim: &Sim, cell: u16) {
    sim.world().env.stats.cell_outages += 1;
    nodes::stop(sim, cell);
    sim.spawn({
        let sim = sim.clone();
        async move {
            sim.pause(500, 8_000).await;
            nodes::elect(&sim, cell);
        }
    });
}

fn stop_broker(sim: &Sim) {
    let World { channels, env, .. } = &mut *sim.world();
    if channels.is_down {
        return;
    }
    env.stats.broker_outages += 1;
    channels.is_down = true;
    channels.add_incident();
    sim.spawn({
        let sim = sim.clone();
        async move {
            sim.pause(100, 5_000).await;
            sim.world().channels.is_down = false;
        }
    });
}

fn stall_channel(sim: &Sim) {
    let World { channels, env, .. } = &mut *sim.world();
    env.stats.stalled_channels += 1;
    channels.stalled = Some(Channel::Partition(env.rng.below(env.plan.n_partitions.into()) as u16));
    sim.spawn({
        let sim = sim.clone();
        async move {
            sim.pause(100, 5_000).await;
            sim.world().channels.stalled = None;
        }
    });
}

fn lose_tails(World { channels, env, .. }: &mut World) {
    channels.lose_tails(env);
    if env.rng.percent(50) {
        channels.add_incident();
    } else {
        env.stats.silent_losses += 1;
    }
}

fn back_up(world: &mut World) {
    for cluster in
        world.clusters.iter_mut().filter(|it| it.is_up() && it.log.state.cell().is_some())
    {
        world.env.note(|| {
            format!("cell {} has a backup @{}", cluster.number, cluster.log.state.applied())
        });
        cluster.backups.push(cluster.log.clone());
    }
}

fn lose_cell(sim: &Sim, cell: u16) {
    if sim.with_cell(cell, |it| it.cluster.backups.is_empty()) {
        return;
    }
    nodes::stop(sim, cell);
    sim.with_cell(cell, |CellParts { cluster, .. }| {
        cluster.is_lost = true;
        cluster.life += 1;
    });
    sim.spawn({
        let sim = sim.clone();
        async move {
            // No message of the lost cluster is on its way any more.
            sim.pause(APPEND_DELAY_MAX_MS + 1, 2_500).await;
            sim.with(|world| restore(world, cell));
            nodes::elect(&sim, cell);
        }
    });
}

/// Replaces a lost cell with one of its backups, and with the erasures that it has known at its end.
fn restore(world: &mut World, cell: u16) {
    let packed = world.channels.packed_ids(&world.env);
    let CellParts { cluster, env, ledger } = world.cell(cell);
    cluster.backups.truncate(env.rng.between(1, cluster.backups.len() as u64) as usize);
    let mut log = cluster.backups.last().expect("the cell had a backup").clone();
    env.note(|| format!("cell {cell} is restored from @{}", log.state.applied()));
    let is_recovering = |log: &CellLog| log.state.cells().link().recovery.is_some();
    let crossed = moved_between(&log, &cluster.log);
    env.stats.restores += 1;
    env.stats.restores_in_recovery += u64::from(is_recovering(&cluster.log) || is_recovering(&log));
    env.stats.restores_across_moves += u64::from(!crossed.is_empty());
    for partition in crossed {
        ledger.crossed.entry(partition).or_default().extend(ledger.sendings.keys().cloned());
    }
    ledger.roll_back(&cluster.log, &log);

    let mut surviving = log.event_ids();
    surviving.extend(packed.keys().cloned());
    env.stats.unsent_at_restores += ledger.forgive(cell, &surviving);

    let wall_ms = env.wall_ms();
    let retractions = cluster.log.state.restore().retractions("lost".to_owned(), wall_ms);
    let missed = log.state.restore().missed(wall_ms, vec![retractions]);
    let mut effects = Vec::new();
    log.state = log.state.for_new_cluster("lost", wall_ms, &mut effects);
    log.state.erase_missed(&missed, &mut effects);
    effects.iter().for_each(|effect| log.store(effect, wall_ms));
    let mut erased_ids = BTreeSet::new();
    for erasure in missed.erasures() {
        let erased = log.events().filter(|(at, event)| erasure.scope.contains(at.topic, event));
        let positions: Vec<_> = erased.map(|(position, _)| position).collect();
        log.state.skip_erased(&positions);
        log.hide(erasure);
        let is_covered = |(id, stored_ms): &(&String, &u64)| {
            **stored_ms < erasure.cut.wall_ms
                && ledger.guests.get(*id).is_some_and(|key| erasure.scope.keys.contains(key))
        };
        erased_ids.extend(packed.iter().filter(is_covered).map(|(id, _)| id.clone()));
    }
    ledger.erased.insert(cell, erased_ids);
    cluster.log = log;
    cluster.is_lost = false;
}

/// The partitions that have moved, or were released, between a backup and the end of its cell.
fn moved_between(backup: &CellLog, end: &CellLog) -> Vec<u16> {
    let [before, after] =
        [backup, end].map(|log| log.state.cells().ownership().expect("it is a cell").tenures());
    let moved = before.zip(after).filter(|((_, before), (_, after))| {
        before.epoch != after.epoch || after.role == Role::Frozen
    });
    moved.map(|((partition, _), _)| partition).collect()
}
