//! One run: nodes, load, faults, drain, and a final read of everything that the nodes have.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use tidings::api::routes::CreateTopic;
use tidings::api::{NewTopic, ServiceInfo};
use tidings_checker::history::{HistoryEvent, RunInfo};
use tidings_checker::program::{Allowance, FinalCheck, ProgramFailure, ProgramSummary};
use tidings_client::Connection;
use tidings_config::config::Config;
use tidings_types::filter::ANY_TYPE;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use crate::harness::NoAnswer;
use crate::harness::breaker::close_when_stalled;
use crate::harness::broker;
use crate::harness::cpu_probe::CpuProbe;
use crate::harness::inspect::Inspector;
use crate::harness::journal::{FirstSubscription, Journal};
use crate::harness::load::Load;
use crate::harness::nemesis::{Nemesis, NodeFailure, NodeSetup, ServiceSetup, System};
use crate::harness::outboxes::{self, Outboxes};
use crate::harness::publish::{self, Acks};
use crate::harness::recorder::Recorder;
use crate::harness::schedule::ScheduledFault;
use crate::harness::services::DEPENDENT_GROUP;
use crate::harness::user_command::UserCommand;
use crate::harness::workload::Workload;
use crate::interruption;

/// Shortest time that the drain waits for progress; longer runs get their own duration.
const DRAIN_WAIT_MIN: Duration = Duration::from_secs(60);
/// How long the load continues after the last fault.
const HEALED_MIN: Duration = Duration::from_millis(300);
const SHOW_INTERVAL: Duration = Duration::from_millis(200);
/// How often a healthy node is asked before a missing response counts.
const TRIES: u32 = 5;
const TRY_AGAIN: Duration = Duration::from_millis(200);
const AGREE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that has named no handler this long after it was ready writes no journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Most panics that are recorded.
const PANICS_MAX: usize = 20;

/// Load, schedule and files of a run.
pub struct RunPlan {
    pub workload: Workload,
    pub planned: Vec<ScheduledFault>,
    pub system: System,
    /// Attempts before an event becomes a dead letter; 0 if the services decide.
    pub attempts_max: u32,
    /// The allowances that the publish file gives the groups, if the services belong to a user.
    pub allowed: Option<BTreeMap<String, Allowance>>,
    /// The programs of the project that are not started, each with the reason.
    pub programs_left_out: BTreeMap<String, String>,
    /// The faults that were asked for and do not occur, such as `kill:15s`.
    pub faults_without_effect: Vec<String>,
    /// Those of them without which the run is inconclusive.
    pub required_faults_missed: Vec<String>,
    pub history: PathBuf,
    /// A user's command that runs beside the workload.
    pub load: Option<UserCommand>,
    pub check: Option<UserCommand>,
    /// The outboxes and webhooks of the nodes.
    pub node_settings: Config,
    /// The process that copies the dead letters back, if a broker stores the topics.
    pub dead_letters: Option<NodeSetup>,
}

/// Shows the progress to the user.
#[derive(Clone, Copy)]
pub struct Screen<'a> {
    pub say: &'a dyn Fn(&str),
    /// Starts a progress bar with this number of steps and this unit.
    pub bar: &'a dyn Fn(u64, &str) -> ProgressBar,
}

/// Why a run is inconclusive.
pub type InconclusiveReasons = Vec<String>;

/// Executes a run and writes its history. If `end` resolves first, the run is inconclusive.
///
/// # Errors
/// If the history cannot be written.
pub async fn run(
    plan: RunPlan,
    screen: Screen<'_>,
    end: impl Future<Output = ()>,
) -> io::Result<InconclusiveReasons> {
    let history = plan.history.clone();
    let work = async |recorder, doubts: &mut _| all(plan, recorder, screen, doubts).await;
    recorded(&history, work, end).await
}

/// Writes the history of `work`, which is cancelled if `end` resolves first.
pub(super) async fn recorded(
    history: &Path,
    work: impl AsyncFnOnce(Recorder, &mut InconclusiveReasons),
    end: impl Future<Output = ()>,
) -> io::Result<InconclusiveReasons> {
    let (recorder, writing) = Recorder::begin(history)?;
    let mut doubts = InconclusiveReasons::new();
    let probe = CpuProbe::start()?;
    tokio::select! {
        // Dropping the run also stops the nodes.
        () = end => doubts.push(interruption::REASON.to_owned()),
        () = work(recorder.clone(), &mut doubts) => {}
    }
    if let Some(percent) = probe.finish() {
        recorder.record(HistoryEvent::Starved { percent });
    }
    if doubts.is_empty() {
        recorder.record(HistoryEvent::End);
    }
    writing.end()?;
    Ok(doubts)
}

/// The first line of the history, with the minimum that must be observed.
pub(super) fn expected(plan: &RunPlan) -> RunInfo {
    let RunPlan { workload, planned, system, attempts_max, .. } = plan;
    RunInfo {
        seed: workload.seed,
        n_voters: u32::from(system.n_first),
        groups: Vec::new(),
        attempts_max: *attempts_max,
        // A worker that panics loses only the event that it was handling.
        worker_in_flight_max: 0,
        acknowledged_min: (workload.n_events() / 10).max(1),
        faults_min: (planned.len() as u64).div_ceil(2),
        shows_removals_by_epoch: true,
        has_broker: plan.dead_letters.is_some(),
        // Only users' services.
        has_batches: *attempts_max == 0,
        first_instance: system.services.first().map(|service| service.processes.start),
        clients: system.services.iter().flat_map(ServiceSetup::clients).collect(),
        dependent_group: None,
        programs_left_out: plan.programs_left_out.clone(),
        faults_without_effect: plan.faults_without_effect.clone(),
        required_faults_missed: plan.required_faults_missed.clone(),
    }
}

async fn all(
    plan: RunPlan,
    recorder: Recorder,
    screen: Screen<'_>,
    doubts: &mut InconclusiveReasons,
) {
    let info = expected(&plan);
    let RunPlan { workload, planned, system, dead_letters, allowed, check, node_settings, .. } =
        plan;
    let workload = Arc::new(workload);
    let logs: Vec<_> = system.processes.iter().map(|node| node.command.log.clone()).collect();
    let nodes = 1..=u32::from(system.n_nodes);
    let journal =
        Journal::new(system.n_nodes.into(), logs.len(), Arc::clone(&workload), recorder.clone());
    node_settings.webhooks.keys().for_each(|name| journal.add_webhook(name));
    // The final read, which finds these events, does not reach a broker.
    if allowed.is_some() && dead_letters.is_none() {
        journal.follow_program_events();
    }
    let has_user_nodes = allowed.is_some() && system.services.is_empty();
    let inspectors = || {
        let new =
            |node| Inspector::new(node, Arc::clone(&workload), journal.clone(), recorder.clone());
        nodes.clone().map(new)
    };
    let mut nemesis =
        match Nemesis::new(system, journal.clone(), recorder.clone(), dead_letters.is_some()) {
            Ok(nemesis) => nemesis,
            Err(error) => return doubts.push(NodeFailure::from(error).to_string()),
        };
    let summary = || Some(ProgramSummary { allowed: allowed.clone()?, ..journal.summary() });
    let mut first = inspectors().next().expect("there is a node");
    let fail_before_load = |summary| {
        let info = RunInfo { acknowledged_min: 0, faults_min: 0, ..info.clone() };
        recorder.record_first(HistoryEvent::Run(info));
        recorder.record(HistoryEvent::Program(summary));
    };
    let groups = match begin(&mut nemesis, &mut first).await {
        Ok(groups) => groups,
        Err(error) => {
            let Some(failure) = nemesis.failure_at_start(&error, has_user_nodes) else {
                return doubts.push(format!("{error}; {}", last_line(&logs)));
            };
            let source_failures = vec![failure];
            return fail_before_load(ProgramSummary {
                source_failures,
                ..ProgramSummary::default()
            });
        }
    };
    if let Some(summary) = summary().filter(|summary| !summary.mistakes_in_file().is_empty()) {
        return fail_before_load(summary);
    }
    let dependent_group = journal.names().group(DEPENDENT_GROUP);
    recorder.record_first(HistoryEvent::Run(RunInfo { groups, dependent_group, ..info }));
    let mut watches = JoinSet::new();
    if dead_letters.is_none() {
        inspectors().for_each(|inspector| drop(watches.spawn(inspector.watch())));
    }
    let names = journal.names();
    let has_batches = dead_letters.is_none();
    let (load, acks) =
        publish::start(&workload, &names, &recorder, journal.addresses(), has_batches);
    let own_load = plan.load.map(|it| it.start_load(nemesis.address_variables()));
    let survived = under_load(load, acks, &workload, &planned, &mut nemesis, screen).await;
    let mut source_failures = Vec::from_iter(async { own_load?.stop().await }.await);
    let is_back = recover(survived, &mut nemesis).await;
    watches.shutdown().await;
    if is_back {
        let members = nemesis.members();
        let mut inspectors: Vec<_> = inspectors().filter(|it| members.contains(&it.node)).collect();
        let timeout = workload.wall.max(DRAIN_WAIT_MIN);
        source_failures.extend(
            drain_outboxes(&node_settings.outboxes, &mut inspectors, timeout, doubts).await,
        );
        match dead_letters {
            Some(setup) => read_broker(setup, &nemesis, timeout, screen, doubts).await,
            None => read_everything(inspectors, &journal, timeout, screen, doubts).await,
        }
        let check = final_check(check, &nemesis, screen).await;
        if let Err(error) = nemesis.terminate().await {
            recorder.record(error.line());
        }
        // The journals are complete only now.
        journal.record_program_events();
        if let Some(summary) = summary() {
            (screen.say)(&journal.names().legend());
            recorder.record(HistoryEvent::Program(ProgramSummary {
                check,
                source_failures,
                ..summary
            }));
        }
    } else {
        doubts.push("a process did not come back, so its events could not be read".to_owned());
    }
    (1..).zip(&logs).for_each(|(node, log)| tell_panics(node, log, &recorder));
    if let n @ 1.. = journal.n_garbled() {
        doubts.push(format!("{n} lines of the journals cannot be read"));
    }
}

/// Records the failure of a process, if there was one, and starts it again. Returns whether all processes run, because
/// the logs of the nodes can only be read then.
async fn recover(survived: Result<(), NodeFailure>, nemesis: &mut Nemesis) -> bool {
    let Err(error) = survived else { return true };
    nemesis.recorder.record(error.line());
    nemesis.recorder.record(HistoryEvent::Healed);
    nemesis.restore_services().await.is_ok()
}

async fn drain_outboxes(
    outboxes: &Outboxes,
    inspectors: &mut [Inspector],
    timeout: Duration,
    doubts: &mut InconclusiveReasons,
) -> Vec<ProgramFailure> {
    let first = inspectors.first_mut().expect("there is a node");
    outboxes::drain(outboxes, first, timeout).await.unwrap_or_else(|error| {
        doubts.push(format!("cannot query the outboxes: {error}"));
        Vec::new()
    })
}

/// Starts the dependencies and the nodes, creates the topics, starts the instances, and returns the groups of the
/// history, each with its topics. Only then is the first line of the history known.
pub(super) async fn begin(
    nemesis: &mut Nemesis,
    inspector: &mut Inspector,
) -> Result<Vec<(u32, Vec<u32>)>, NoAnswer> {
    nemesis.set_up().await?;
    nemesis.start_all().await?;
    let names = nemesis.journal.names();
    let mut client = Connection::local(nemesis.journal.address(1).port.unwrap_or_default());
    for topic in &names.topics {
        client.call(CreateTopic::request(&NewTopic { name: topic.clone() })).await?;
    }
    nemesis.start_services().await?;
    let mut groups = inspector.groups().await?;
    groups.retain(|group| !group.subscriptions.is_empty());
    wait_for_handlers(&nemesis.journal, &groups).await?;
    let services = nemesis.journal.summary().groups;
    let is_recorded = |group: &ServiceInfo| {
        services.get(&group.base_service).is_some_and(|it| !it.replays && !it.is_unobserved)
    };
    groups.retain(is_recorded);
    let subscriptions = groups.iter().flat_map(|group| {
        group.subscriptions.iter().map(|subscription| FirstSubscription {
            group: group.name.clone(),
            topic: subscription.topic.clone(),
            floor: subscription.ack_floor.unwrap_or_default(),
        })
    });
    Ok(nemesis.journal.set_subscriptions(subscriptions.collect()))
}

/// A program names its handlers before it starts, but another thread reads its journal. Only a client of the HTTP
/// API may have no journal, and a webhook has none.
async fn wait_for_handlers(journal: &Journal, groups: &[ServiceInfo]) -> Result<(), NoAnswer> {
    let began = Instant::now();
    for ServiceInfo { base_service: service, subscriptions, .. } in groups {
        while journal.summary().groups.get(service).is_none_or(|it| it.handlers.is_empty()) {
            let is_silent_client =
                journal.is_of_client(service) && began.elapsed() > JOURNAL_TIMEOUT;
            if is_silent_client || journal.is_of_webhook(service) {
                journal.update_group(service, |summary| {
                    summary.is_unobserved = true;
                    summary.handlers = subscriptions
                        .iter()
                        .map(|it| (it.topic.clone(), ANY_TYPE.to_owned()))
                        .collect();
                });
            } else if began.elapsed() > AGREE_TIMEOUT {
                return Err(
                    "the program does not name its handlers; build it with this version".into()
                );
            }
            sleep(TRY_AGAIN).await;
        }
    }
    Ok(())
}

pub(super) async fn final_check(
    check: Option<UserCommand>,
    nemesis: &Nemesis,
    screen: Screen<'_>,
) -> Option<FinalCheck> {
    let check = check?;
    (screen.say)(&format!("running the final check: {}", check.line));
    Some(check.check(nemesis.address_variables()).await)
}

/// Injects the faults until the end of a load that has just started.
pub(super) async fn under_load(
    load: Load,
    mut acks: watch::Receiver<Acks>,
    workload: &Workload,
    planned: &[ScheduledFault],
    nemesis: &mut Nemesis,
    screen: Screen<'_>,
) -> Result<(), NodeFailure> {
    let n_acknowledged = acks.clone();
    let bar = (screen.bar)(workload.n_events(), "events acknowledged");
    let tell = |line: String| bar.suspend(|| (screen.say)(&line));
    let work = async {
        nemesis.carry_out(planned, load.began(), &mut acks, tell).await?;
        nemesis.restore_services().await?;
        nemesis.recorder.record(HistoryEvent::Healed);
        // A delayed schedule leaves overdue events, which show that publishing works again.
        let end = (load.began() + workload.wall).max(Instant::now() + HEALED_MIN);
        nemesis.idle_until(end).await
    };
    let done = with_bar(&bar, || n_acknowledged.borrow().n_events, work).await;
    load.stop().await;
    nemesis.forget_types_of_canaries(tell).await;
    bar.finish_and_clear();
    done
}

async fn with_bar<T>(bar: &ProgressBar, n: impl Fn() -> u64, work: impl Future<Output = T>) -> T {
    let mut show = interval(SHOW_INTERVAL);
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = show.tick() => bar.set_position(n()),
        }
    }
}

/// Waits for the groups to finish, then reads their dead letters from the broker.
async fn read_broker(
    setup: NodeSetup,
    Nemesis { journal, recorder, .. }: &Nemesis,
    timeout: Duration,
    screen: Screen<'_>,
    doubts: &mut InconclusiveReasons,
) {
    (screen.say)("waiting until all events are handled");
    tokio::select! {
        () = broker::wait_until_quiet(journal, timeout) => {}
        never = close_when_stalled(journal) => match never {},
    }
    let read = broker::read_dead_letters(setup, journal, recorder).await;
    doubt(doubts, "dead letters cannot be read", read);
}

/// Waits for the groups to finish, then reads everything from every node.
async fn read_everything(
    mut inspectors: Vec<Inspector>,
    journal: &Journal,
    mut timeout: Duration,
    screen: Screen<'_>,
    doubts: &mut InconclusiveReasons,
) {
    let inspectors = inspectors.as_mut_slice();
    let bar = (screen.bar)(1, "events settled before the end");
    let show = |n_unsettled: u64| {
        bar.set_length(bar.length().unwrap_or_default().max(n_unsettled));
        bar.set_position(bar.length().unwrap_or_default() - n_unsettled);
    };
    for inspector in &mut *inspectors {
        for attempt in 1..=TRIES {
            let drained = tokio::select! {
                drained = inspector.drain(timeout, show) => drained,
                never = close_when_stalled(journal) => match never {},
            };
            match drained {
                Ok(stuck) => {
                    if !stuck.is_empty() {
                        // The other nodes have had their time too.
                        timeout = Duration::ZERO;
                    }
                    stuck.into_iter().for_each(|group| note_stuck(journal, group));
                    break;
                }
                Err(error) if attempt == TRIES => {
                    doubt(doubts, "lag cannot be queried", Err(error))
                }
                Err(_) => sleep(TRY_AGAIN).await,
            }
        }
    }
    bar.finish_and_clear();
    doubt(doubts, "status cannot be read", agree(inspectors).await);
    doubt(doubts, "membership is not as expected", has_settled(inspectors).await);
    if let Some(first) = inspectors.first_mut() {
        doubt(doubts, "dead letters cannot be listed", first.dead_letters().await);
    }
    // Timers can still add events, so the ends of the topics must be newer than every recorded ack floor.
    for inspector in inspectors {
        doubt(doubts, "topic cannot be read through", inspector.read().await);
    }
}

fn note_stuck(journal: &Journal, group: ServiceInfo) {
    let ServiceInfo { name, lag, state, reason, last_error, .. } = group;
    let words: Vec<_> =
        [Some(state.to_string()), reason, last_error].into_iter().flatten().collect();
    journal.update_group(&name, |summary| {
        summary.n_unsettled = lag;
        summary.last_state = Some(words.join("; "));
    });
}

/// Waits until all nodes have applied the same entries, or for [`AGREE_TIMEOUT`]: a follower learns
/// a little later which entries are committed.
async fn agree(inspectors: &mut [Inspector]) -> Result<(), NoAnswer> {
    let deadline = Instant::now() + AGREE_TIMEOUT;
    loop {
        let mut applied = BTreeSet::new();
        for inspector in &mut *inspectors {
            applied.insert(inspector.status().await?);
        }
        if applied.len() == 1 || Instant::now() > deadline {
            return Ok(());
        }
        sleep(TRY_AGAIN).await;
    }
}

/// Waits until the membership has settled. All nodes must vote, and no other nodes: a membership change that never
/// ended would show here.
async fn has_settled(inspectors: &mut [Inspector]) -> Result<(), NoAnswer> {
    let wanted: BTreeSet<_> = inspectors.iter().map(|it| format!("n{}", it.node)).collect();
    let deadline = Instant::now() + AGREE_TIMEOUT;
    let Some(first) = inspectors.first_mut() else { return Ok(()) };
    loop {
        let voters = first.voters().await?;
        if voters == wanted {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("{voters:?} vote, and {wanted:?} run").into());
        }
        sleep(TRY_AGAIN).await;
    }
}

/// The last error in the logs of the nodes.
pub(super) fn last_line(logs: &[PathBuf]) -> String {
    let texts = logs.iter().map(|log| std::fs::read(log).unwrap_or_default());
    let mut errors = texts.filter_map(|text| {
        let text = String::from_utf8_lossy(&text).into_owned();
        let error = text.lines().rfind(|line| {
            line.to_lowercase().starts_with("error")
                || (line.contains("ERROR") && !line.contains("last attempt failed"))
                || line.contains("Error: ")
        });
        error.map(str::to_owned)
    });
    errors.next_back().unwrap_or_else(|| "the logs say nothing".to_owned())
}

/// Panics in a node's log. The panics of the test services never get there.
pub(super) fn tell_panics(node: u32, log: &Path, recorder: &Recorder) {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let panics = text.lines().filter(|line| line.contains("panicked at"));
    for line in panics.take(PANICS_MAX) {
        recorder.record(HistoryEvent::Panicked { node, message: line.to_owned() });
    }
}

fn doubt(doubts: &mut InconclusiveReasons, what: &str, result: Result<(), NoAnswer>) {
    if let Err(error) = result {
        doubts.push(format!("{what}: {error}"));
    }
}
