//! Starts and stops the cells, their leaders and their links.

use std::sync::Arc;

use tidings_cells::host::Host;
use tidings_cells::link::CellLink;
use tidings_types::cell::CellSettings;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::version::ClusterVersion;
use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::cells::bank::{BANK, MAIL, TOPICS};
use crate::cells::broker::SimBroker;
use crate::cells::cluster::Leader;
use crate::cells::host::SimHost;
use crate::cells::world::{CellParts, Sim};

fn topic(name: &str) -> TopicName {
    TopicName::new(name).expect("it is a valid name")
}

/// Creates the services of a cluster, and drives its log from now on. Topics and groups get other ids in each cell.
pub(super) fn install(sim: &Sim, cell: u16) {
    let [bank, mail] = [BANK, MAIL].map(|name| GroupName::new(name).expect("it is a valid name"));
    let timers = bank.timer_topic().expect("the name is short");
    let mut groups =
        [(bank, vec![topic(TOPICS[0]), topic(TOPICS[1]), timers]), (mail, vec![topic(TOPICS[1])])];
    groups.rotate_left(usize::from(cell % 2));
    sim.with_cell(cell, |CellParts { cluster, env, ledger }| {
        cluster.run_now(Command::RaiseVersion(ClusterVersion::NEWEST), env, ledger);
        for (name, topics) in groups {
            let types = DeclaredTypes::default();
            let start = GroupStart::Earliest;
            cluster.run_now(
                Command::CreateGroup { name, topics, start, types, credential: None },
                env,
                ledger,
            );
        }
    });
    sim.spawn(drive_log(sim.clone(), cell));
}

async fn drive_log(sim: Sim, cell: u16) {
    let wake = sim.with_cell(cell, |it| Arc::clone(&it.cluster.wake));
    loop {
        let wake_at = sim.with(|world| {
            let CellParts { cluster, env, ledger } = world.cell(cell);
            let wake_at = cluster.work(env, ledger).map(|at_ms| env.instant(at_ms));
            world.check_owners();
            wake_at
        });
        match wake_at {
            Some(at) => _ = timeout_at(at, wake.notified()).await,
            None => wake.notified().await,
        }
    }
}

/// Gives a cell that is down a leader.
pub(super) fn elect(sim: &Sim, cell: u16) {
    sim.with_cell(cell, |CellParts { cluster, env, .. }| {
        cluster.begin_term();
        let term = cluster.term;
        env.note(|| format!("cell {cell} begins term {term}"));
        if cluster.is_cell {
            let (changes, receiver) = watch::channel(());
            let host = SimHost { sim: sim.clone(), cell, term, changes: receiver };
            let task = sim.spawn(lead(host, env.rng.number()));
            cluster.leaders.insert(term, Leader { task, link: None, changes, cut_off: None });
        }
    });
}

/// Ends the term of a cell's leader, and returns it. Its link goes on.
pub(super) fn depose(sim: &Sim, cell: u16) -> u64 {
    sim.with(|world| {
        let CellParts { cluster, env, ledger } = world.cell(cell);
        cluster.end_term(env, ledger);
        let term = cluster.term;
        env.note(|| format!("cell {cell} ends term {term}"));
        world.check_owners();
        term
    })
}

/// Drops the link of a term, wherever it waits.
pub(super) fn drop_link(sim: &Sim, cell: u16, term: u64) {
    sim.with_cell(cell, |CellParts { cluster, env, .. }| {
        let Some(leader) = cluster.leaders.remove(&term) else { return };
        leader.task.abort();
        env.stats.resends += leader.link.map_or(0, |link| link.status().borrow().n_resends);
    });
}

/// Stops all nodes of a cell.
pub(super) fn stop(sim: &Sim, cell: u16) {
    let last_term = depose(sim, cell);
    (1..=last_term).for_each(|term| drop_link(sim, cell, term));
}

async fn lead(host: SimHost, seed: u64) {
    let SimHost { cell, term, .. } = host;
    let sim = host.sim.clone();
    let settings =
        CellSettings { cell: sim.world().env.plan.cell(cell), topics: TOPICS.map(topic).into() };
    while sim.with_cell(cell, |it| it.cluster.log.state.cell().is_none()) {
        _ = host.run(Command::Cell(CellCommand::Join { settings: settings.clone(), seed })).await;
        sim.pause(1, 5).await;
    }
    let link =
        Arc::new(CellLink::open(Arc::new(host), Arc::new(SimBroker(sim.clone())), seed).await);
    sim.with_cell(cell, |it| {
        it.cluster.leaders.entry(term).and_modify(|leader| leader.link = Some(Arc::clone(&link)));
    });
    tidings_cells::run(&link).await;
}
