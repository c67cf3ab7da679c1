//! One run of the workload of jobs: nodes, load and faults as in any run, and then the wait for the last job.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tidings::Event;
use tidings_checker::history::HistoryEvent;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::harness::NoAnswer;
use crate::harness::inspect::Inspector;
use crate::harness::jobs::ledger::{self, Ledger, LedgerEntry};
use crate::harness::jobs::service::{GROUP, Job, TOPIC};
use crate::harness::journal::Journal;
use crate::harness::load::{Load, LoadClient};
use crate::harness::nemesis::Nemesis;
use crate::harness::publish::{Acks, until_stored};
use crate::harness::recorder::Recorder;
use crate::harness::run::{InconclusiveReasons, RunPlan, Screen};
use crate::harness::run::{begin, expected, last_line, recorded, tell_panics, under_load};
use crate::harness::workload::id_of;

const PUBLISHERS: u32 = 9;
/// How long the run waits for the end of one more job. That is longer than a key waits for a lost instance.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Executes a run, and writes its history and the ledger beside it. If `end` resolves first, the run is inconclusive.
///
/// # Errors
/// If the history or the ledger cannot be created.
pub async fn run(
    plan: RunPlan,
    screen: Screen<'_>,
    end: impl Future<Output = ()>,
) -> io::Result<InconclusiveReasons> {
    let history = plan.history.clone();
    let path = ledger::beside(&history);
    File::create(&path)?;
    let ledger = Ledger::open(&path)?;
    let logs: Vec<_> = plan.system.processes.iter().map(|it| it.command.log.clone()).collect();
    let work = async |recorder: Recorder, doubts: &mut InconclusiveReasons| {
        if let Err(error) = Box::pin(all(plan, &ledger, &recorder, screen)).await {
            doubts.push(format!("{error}; {}", last_line(&logs)));
        }
        (1..).zip(&logs).for_each(|(node, log)| tell_panics(node, log, &recorder));
    };
    recorded(&history, work, end).await
}

async fn all(
    plan: RunPlan,
    ledger: &Ledger,
    recorder: &Recorder,
    screen: Screen<'_>,
) -> Result<(), NoAnswer> {
    recorder.record_first(HistoryEvent::Run(expected(&plan)));
    let workload = Arc::new(plan.workload);
    let system = plan.system;
    let n_nodes = system.n_nodes.into();
    let n_processes = system.processes.len();
    let journal = Journal::new(n_nodes, n_processes, Arc::clone(&workload), recorder.clone());
    let mut nemesis = Nemesis::new(system, journal.clone(), recorder.clone(), false)?;
    let inspector =
        |node| Inspector::new(node, Arc::clone(&workload), journal.clone(), recorder.clone());
    begin(&mut nemesis, &mut inspector(1)).await?;

    let (acks, seen) = watch::channel(Acks::default());
    let publisher = |_, client| publish(client, ledger.clone(), recorder.clone(), acks.clone());
    let addresses = journal.addresses();
    let load = Load::start(PUBLISHERS, workload.rate(), workload.wall, addresses, publisher);
    let survived = under_load(load, seen, &workload, &plan.planned, &mut nemesis, screen).await;
    for &Range { start: from_us, end: to_us } in &nemesis.interruptions_us {
        ledger.add(&LedgerEntry::Fault { from_us, to_us })?;
    }
    if let Err(error) = survived {
        recorder.record(error.line());
        nemesis.restore_services().await?;
    }

    (screen.say)("waiting until all jobs have finished");
    let member = nemesis.members().first().copied().ok_or("no node is running")?;
    ledger.add(&close(&mut inspector(member)).await?)?;
    nemesis.terminate().await.unwrap_or_else(|error| recorder.record(error.line()));
    Ok(())
}

async fn publish(
    mut client: LoadClient,
    ledger: Ledger,
    recorder: Recorder,
    acks: watch::Sender<Acks>,
) {
    while let Some(job) = client.next(1).await {
        let data = Job { number: job };
        let key = job.to_string();
        let body = json!({ "id": id_of(job), "type": Job::TYPE, "key": key, "data": data });
        if until_stored(&mut client, job, TOPIC, &body, &recorder, &acks).await.is_none() {
            return;
        }
        if let Err(error) = ledger.add(&LedgerEntry::Acknowledged { job }) {
            let message = format!("the ledger cannot be written: {error}");
            return recorder.record(HistoryEvent::Panicked { node: 0, message });
        }
    }
}

/// Waits until all jobs are settled, or none has been for a long time. Returns the last entry of the ledger.
async fn close(inspector: &mut Inspector) -> Result<LedgerEntry, NoAnswer> {
    let mut n_before = u64::MAX;
    let mut progress_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let is_overdue = progress_at.elapsed() > PROGRESS_TIMEOUT;
        let groups = match inspector.groups().await {
            Ok(groups) => groups,
            Err(error) if is_overdue => return Err(error),
            Err(_) => continue,
        };
        let group = groups.iter().find(|it| it.name == GROUP).ok_or("the service is gone")?;
        if group.lag == 0 || is_overdue {
            let n_dead_letters = group.dead_letters;
            return Ok(LedgerEntry::Closed { n_unsettled: group.lag, n_dead_letters });
        }
        if group.lag < n_before {
            n_before = group.lag;
            progress_at = Instant::now();
        }
    }
}
