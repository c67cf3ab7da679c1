//! One run of the bank workload: nodes, load and faults as in any run, and then the books.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tidings_checker::history::HistoryEvent;
use tidings_checker::program::ProgramSummary;
use tidings_config::quantity::show_duration;
use tidings_types::cell::Cell;
use tokio::time::sleep;

use crate::harness::NoAnswer;
use crate::harness::bank::auditor::Auditor;
use crate::harness::bank::books::{Books, Growth};
use crate::harness::bank::cells;
use crate::harness::bank::moves::{mark_disturbed, move_until};
use crate::harness::bank::restore::{servers, tidings};
use crate::harness::bank::service::TOPIC;
use crate::harness::bank::transfers::Transfers;
use crate::harness::inspect::Inspector;
use crate::harness::journal::Journal;
use crate::harness::nemesis::Nemesis;
use crate::harness::recorder::Recorder;
use crate::harness::run::{InconclusiveReasons, RunPlan, Screen};
use crate::harness::run::{
    begin, expected, final_check, last_line, recorded, tell_panics, under_load,
};
use crate::harness::schedule::Fault;

pub use crate::harness::bank::restore::Restore;

/// The settings that only the bank workload has.
pub struct BankPlan {
    pub n_accounts: u32,
    /// The age at which the topic loses its events.
    pub retention: Option<Duration>,
    /// The restore of a backup that is taken after two thirds of the load, if the run checks one.
    pub restore: Option<Restore>,
    /// The cells of the run; empty for a plain cluster.
    pub cells: Vec<Cell>,
}

/// Executes a run, and writes its faults and publishes to its history. Returns the books of the cluster, and then
/// of the restored cluster; or the books of each cell. If `end` resolves first, the run is inconclusive.
///
/// # Errors
/// If the history cannot be written.
pub async fn run(
    plan: RunPlan,
    bank: &BankPlan,
    screen: Screen<'_>,
    end: impl Future<Output = ()>,
) -> io::Result<(Vec<Books>, InconclusiveReasons)> {
    let history = plan.history.clone();
    let mut books = Vec::new();
    let logs = plan.system.processes.iter().map(|node| &node.command.log);
    let logs: Vec<_> = logs.chain(bank.restore.iter().map(|it| &it.command.log)).cloned().collect();
    let work = async |recorder: Recorder, doubts: &mut InconclusiveReasons| {
        if let Err(error) = Box::pin(all(plan, bank, &recorder, screen, &mut books)).await {
            doubts.push(format!("{error}; {}", last_line(&logs)));
        }
        (1..).zip(&logs).for_each(|(node, log)| tell_panics(node, log, &recorder));
    };
    let doubts = recorded(&history, work, end).await?;
    Ok((books, doubts))
}

async fn all(
    plan: RunPlan,
    bank: &BankPlan,
    recorder: &Recorder,
    screen: Screen<'_>,
    books: &mut Vec<Books>,
) -> Result<(), NoAnswer> {
    recorder.record_first(HistoryEvent::Run(expected(&plan)));
    let workload = Arc::new(plan.workload);
    let system = plan.system;
    let n_nodes = system.n_nodes.into();
    let n_processes = system.processes.len();
    let journal = Journal::new(n_nodes, n_processes, Arc::clone(&workload), recorder.clone());
    let mut nemesis = Nemesis::new(system, journal.clone(), recorder.clone(), false)?;
    let mut first = Inspector::new(1, Arc::clone(&workload), journal.clone(), recorder.clone());
    if let Err(error) = begin(&mut nemesis, &mut first).await {
        if let Some(failure) = nemesis.failure_at_start(&error, false) {
            recorder.record(HistoryEvent::Panicked { node: 0, message: failure.what });
        }
        return Err(error);
    }
    if let Some(age) = bank.retention {
        let words = ["topic", "set", TOPIC, "--age", &show_duration(age)].map(Into::into);
        tidings([servers(&journal)].into_iter().chain(words)).await?;
    }

    let transfers = Transfers::new(Arc::clone(&workload), bank.n_accounts, recorder.clone());
    let mut auditors = auditors(bank);
    let (load, acks) = transfers.start(journal.addresses(), auditors.len());
    let grows = plan.planned.iter().any(|it| it.fault == Fault::Grow);
    let has_faults = plan.planned.iter().any(|it| it.fault != Fault::Grow);
    let end = load.began() + workload.wall;
    let moves = async {
        if grows { Some(move_until(end, &bank.cells, &journal, has_faults).await) } else { None }
    };
    let faults = under_load(load, acks, &workload, &plan.planned, &mut nemesis, screen);
    let backup = async {
        let restore = bank.restore.as_ref()?;
        sleep(workload.wall * 2 / 3).await;
        Some((restore, restore.back_up(&journal, &transfers).await))
    };
    let (survived, backup, moves) = tokio::select! {
        all = async { tokio::join!(faults, backup, moves) } => all,
        never = Auditor::follow(&mut auditors, journal.addresses()) => match never {},
    };
    if let Err(error) = survived {
        recorder.record(error.line());
        nemesis.restore_services().await?;
    }
    let mut growth = moves.transpose()?.map(|mut moves| {
        mark_disturbed(&mut moves, &nemesis.interruptions_us);
        Growth { moves, has_faults }
    });

    (screen.say)("waiting until all transfers are settled and all holds have expired");
    close(&mut auditors, &mut nemesis).await?;
    let check = final_check(plan.check, &nemesis, screen).await;
    recorder.record(HistoryEvent::Program(ProgramSummary { check, ..journal.summary() }));
    nemesis.terminate().await.unwrap_or_else(|error| recorder.record(error.line()));
    for (idx, auditor) in auditors.into_iter().enumerate() {
        let mut own = Books { acknowledged: transfers.acknowledged(idx), ..auditor.books };
        if let Some(cell) = &mut own.cell {
            cell.sent_ms = transfers.sent_ms(idx);
            cell.growth = growth.take();
        }
        books.push(own);
    }
    if let Some(((restore, promised), original)) = backup.zip(books.first()) {
        (screen.say)("restoring the backup into a new cluster");
        let promised = promised.map_err(|error| format!("the backup failed: {error}"))?;
        let restored = restore.books(promised, original, bank.n_accounts).await;
        books.push(restored.map_err(|error| format!("the restore failed: {error}"))?);
    }
    Ok(())
}

/// One auditor for the cluster, or one for each cell.
fn auditors(bank: &BankPlan) -> Vec<Auditor> {
    let mut all: Vec<_> = bank.cells.iter().copied().map(Books::of_cell).collect();
    if all.is_empty() {
        all.push(Books { name: "the cluster".to_owned(), ..Books::default() });
    }
    all.into_iter().map(|books| Auditor::new(books, bank.n_accounts)).collect()
}

async fn close(auditors: &mut [Auditor], nemesis: &mut Nemesis) -> Result<(), NoAnswer> {
    let mut of_cells = Vec::new();
    for cell in 0..auditors.len() as u32 {
        let members = nemesis.members_of(cell).into_iter();
        let with_port = |node| Some((nemesis.name(node), nemesis.journal.address(node).port?));
        of_cells
            .push(members.map(with_port).collect::<Option<Vec<_>>>().ok_or("a node is not ready")?);
    }
    match (auditors, of_cells.as_slice()) {
        ([auditor], [nodes]) => auditor.close(nodes).await,
        (auditors, _) => cells::close(auditors, &of_cells).await,
    }
}
