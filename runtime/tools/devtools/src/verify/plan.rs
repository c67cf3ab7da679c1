//! Turns a scenario into the plan that the harness carries out: processes, files and a schedule of faults.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use tidings_command::error::CliError;
use tidings_launcher::project::Project;
use tidings_launcher::temporary;

use crate::harness::bank::service as bank_service;
use crate::harness::broker::FAILING_GROUP;
use crate::harness::handler_script::{ATTEMPTS_MAX, dead_every};
use crate::harness::jobs::{ledger, service as jobs_service};
use crate::harness::nemesis::{NodeSetup, Releases, System};
use crate::harness::payload::SIZE_MIN;
use crate::harness::run::RunPlan;
use crate::harness::schedule::{self, Fault, Faults, ScheduledFault, Victim};
use crate::harness::services::GROUPS;
use crate::harness::user_command::UserCommand;
use crate::harness::workload::{Stream, TOPIC, Workload};
use crate::verify::faults::{FaultKind, PeriodicFault};
use crate::verify::project;
use crate::verify::publishers::{self, PublishFile};
use crate::verify::scenario::{BrokerTopic, Host, Layout, Load, Scenario, TestLoad};
use crate::verify::setup::{self, Broker, Dir, file_failed, free_name};
use crate::verify::system::{self, Builder, Deployment};

const FOLDER: &str = ".tidings/verify";
/// The length of a suspension at a broker, which is longer than brokers wait for a process.
const BROKER_SUSPENSION: Duration = Duration::from_secs(10);

/// The plan of a run, and what must live until the run has ended.
pub(super) struct PreparedRun {
    pub(super) plan: RunPlan,
    pub(super) dir: Dir,
    /// The lock that keeps other runs from using the names of this run's files.
    pub(super) name_lock: File,
}

/// The programs that a run starts.
struct Programs {
    /// The command line of each node.
    node: Vec<String>,
    /// The services that run as instances.
    deployments: Vec<Deployment>,
}

/// Plans a run with these faults, and prepares its directories.
pub(super) fn prepare(
    scenario: &Scenario,
    faults: &[PeriodicFault],
    project: Option<&Project>,
    seed: u64,
) -> Result<PreparedRun, CliError> {
    let dir = Dir::new(scenario.data.as_deref())?;
    let folder = Path::new(FOLDER);
    fs::create_dir_all(folder).map_err(|error| file_failed(folder, &error))?;
    let (name, name_lock) = free_name(folder, seed)?;
    let log = folder.join(&name);
    let history = folder.join(format!("{name}.jsonl"));

    let file = scenario.publish_file().map(publishers::read).transpose()?;
    let workload =
        Workload { seed, wall: scenario.wall, streams: streams(&scenario.load, file.as_ref()) };
    if workload.rate() == 0 && scenario.broker().is_some() {
        return Err(CliError::Usage {
            what: "at a broker, only the events of a [[publish]] can be checked".to_owned(),
            help: "add a [[publish]] for each topic that the broker stores",
        });
    }

    let has_fault = |kind| faults.iter().any(|fault| fault.kind == kind);
    let is_scaled = has_fault(FaultKind::Scale);
    let n_first = scenario.n_nodes(project);
    // The schedule decides how many ports the nodes take, and the project can only move to free ports after that.
    let deployments = programs(scenario, project, &workload, &history, is_scaled)?.deployments;
    let planned = plan_faults(scenario, faults, n_first, &deployments, seed);
    let joins = |planned: &&ScheduledFault| matches!(planned.fault, Fault::Join | Fault::Replace);
    let n_later = planned.iter().filter(joins).count() as u16;
    let nodes = match scenario.layout {
        Layout::Cluster { .. } => temporary::cluster(dir.scratch(), n_first, n_later)?,
        Layout::Broker { .. } => temporary::lone_nodes(dir.scratch(), n_first)?,
        Layout::Cells { .. } => Vec::new(),
    };
    let moved = project.map(|project| system::with_own_ports(project, &nodes)).transpose()?;
    let allows_external = scenario.project().is_some_and(|it| it.allows_external);
    if let Some((original, moved)) = project.zip(moved.as_ref()).filter(|_| !allows_external) {
        project::refuse_external(original, moved)?;
    }
    let project = moved.as_ref();

    let at_broker = scenario.broker().map(|broker| plan_broker(broker, &workload, &dir, &log));
    let (broker, dead_letters) = at_broker.transpose()?.unzip();
    let Programs { node: program, deployments } =
        programs(scenario, project, &workload, &history, is_scaled)?;
    let is_alone = nodes.len() == 1 && deployments.is_empty();
    let processes = setup::nodes(&nodes, is_alone, broker.as_ref(), None, &program, &dir, &log)?;
    let system = System { processes, n_nodes: n_first + n_later, n_first, ..System::default() };
    let has_proxies = has_fault(FaultKind::Partition);
    let builder = Builder { dir: &dir, log: &log, has_proxies, nodes: &nodes, project, system };
    let mut system = builder.build(deployments)?;
    if let Some((older, newer)) = program.first().zip(scenario.upgrade_to()) {
        system.releases = Releases { older: older.into(), newer: newer.to_owned() };
    }
    add_cells(&mut system, scenario, broker.as_ref(), &program, &dir, &log)?;

    let [load, check] = user_commands(scenario, file.as_ref(), project, &log);
    let without_effect = faults.iter().filter(|fault| !fault.is_in(&planned));
    // Of the default faults, a short run needs only the kill.
    let is_required =
        |fault: &&PeriodicFault| scenario.chosen_faults.is_some() || fault.kind == FaultKind::Kill;
    let missed = without_effect.clone().filter(is_required);
    let plan = RunPlan {
        required_faults_missed: missed.map(PeriodicFault::to_string).collect(),
        load,
        check,
        node_settings: project.map(|it| it.node_settings.clone()).unwrap_or_default(),
        programs_left_out: project.map(project::left_out).unwrap_or_default(),
        faults_without_effect: without_effect.map(PeriodicFault::to_string).collect(),
        workload,
        planned,
        system,
        attempts_max: if file.is_none() { ATTEMPTS_MAX } else { 0 },
        allowed: file.map(|file| file.group),
        history,
        dead_letters: dead_letters.filter(|_| matches!(scenario.layout, Layout::Broker { .. })),
    };
    Ok(PreparedRun { plan, dir, name_lock })
}

fn streams(load: &Load, file: Option<&PublishFile>) -> Vec<Stream> {
    match load {
        Load::Test(load) => vec![Stream::of_own(load.rate, load.n_keys, load.event_bytes)],
        // The bank and the jobs make their own events, so only the topic and the rate of their streams count.
        Load::Bank(bank) => {
            let topic = bank_service::TOPIC.to_owned();
            vec![Stream { topic, ..Stream::of_own(bank.rate, bank.n_accounts.into(), SIZE_MIN) }]
        }
        Load::Jobs { rate } => {
            let topic = jobs_service::TOPIC.to_owned();
            vec![Stream { topic, ..Stream::of_own(*rate, 1, SIZE_MIN) }]
        }
        Load::File(_) => file.map(|file| file.publish.clone()).unwrap_or_default(),
    }
}

fn plan_faults(
    scenario: &Scenario,
    faults: &[PeriodicFault],
    n_nodes: u16,
    deployments: &[Deployment],
    seed: u64,
) -> Vec<ScheduledFault> {
    let interval =
        |kind| faults.iter().find(|it| it.kind == kind).map_or(Duration::ZERO, |it| it.interval);
    let deployed = deployments.iter().filter(|it| it.new_version.is_some());
    let wanted = Faults {
        n_nodes,
        kill_interval: interval(FaultKind::Kill),
        kill_all_interval: interval(FaultKind::KillAll),
        kill_dependency_interval: interval(FaultKind::KillDependency),
        suspension_interval: interval(FaultKind::Pause),
        suspension: if scenario.broker().is_some() { BROKER_SUSPENSION } else { Duration::ZERO },
        // A run has at most one of these two faults.
        restart_interval: interval(FaultKind::Restart).max(interval(FaultKind::Rejoin)),
        restart_down: interval(FaultKind::Rejoin) / 2,
        replace_interval: interval(FaultKind::Replace),
        n_joining: scenario.grow_to().unwrap_or_default().saturating_sub(n_nodes),
        partition_interval: interval(FaultKind::Partition),
        scale_interval: interval(FaultKind::Scale),
        break_interval: interval(FaultKind::Break),
        outage_interval: interval(FaultKind::Outage),
        n_deployed: deployed.map(|it| u32::from(it.n_instances_max)).sum(),
        has_canaries: deployments.iter().any(|it| it.canary.is_some()),
        role: scenario.target,
    };
    let wall = scenario.wall;
    let mut planned = schedule::plan(seed, wall, wanted);
    if scenario.grows_into_cells() {
        planned.push(ScheduledFault { at: wall / 10, fault: Fault::Grow, victim: Victim::Node(0) });
    }
    if scenario.upgrade_to().is_some() {
        planned.extend(schedule::upgrade(wall, n_nodes, scenario.n_test_instances().unwrap_or(0)));
    }
    planned.sort_by_key(|planned| planned.at);
    planned
}

/// Adds the nodes of all cells to a system that has the size of one cell, and no processes yet.
fn add_cells(
    system: &mut System,
    scenario: &Scenario,
    broker: Option<&Broker>,
    program: &[String],
    dir: &Dir,
    log: &Path,
) -> Result<(), CliError> {
    let (&Layout::Cells { n_cells, grows, .. }, Some(broker)) = (&scenario.layout, broker) else {
        return Ok(());
    };
    let clusters = temporary::cells(dir.scratch(), n_cells, system.n_first)?;
    for (cell, nodes) in scenario.cells().iter().zip(&clusters) {
        for mut node in setup::nodes(nodes, false, None, Some(cell), program, dir, log)? {
            let command = setup::as_cell(node.command.clone(), cell, broker);
            if grows && cell.number == 1 {
                node.new_version = Some(command);
            } else {
                node.command = command;
            }
            system.processes.push(node);
        }
    }
    let n_nodes = system.processes.len() as u16;
    system.n_cells = n_cells;
    system.n_nodes = n_nodes;
    if !grows {
        system.n_first = n_nodes;
    }
    Ok(())
}

/// The broker of the run, and the node that copies the dead letters back from there.
fn plan_broker(
    asked: &BrokerTopic,
    workload: &Workload,
    dir: &Dir,
    log: &Path,
) -> Result<(Broker, NodeSetup), CliError> {
    // A broker keeps the topics of earlier runs.
    let prefix = format!("tidings-verify-{}-{}", workload.seed, std::process::id());
    let there = |topic: &str| asked.topic.clone().unwrap_or_else(|| format!("{prefix}-{topic}"));
    let topics = workload.streams.iter().map(|stream| &stream.topic);
    let topics: Vec<_> = topics.map(|topic| format!("{topic}={}", there(topic))).collect();
    let broker =
        Broker { url: asked.url.clone(), topics: topics.join(","), prefix: prefix.clone() };
    let dead_letters = setup::dead_letters(&broker, &there(TOPIC), FAILING_GROUP, dir, log)?;
    Ok((broker, dead_letters))
}

fn programs(
    scenario: &Scenario,
    project: Option<&Project>,
    workload: &Workload,
    history: &Path,
    is_scaled: bool,
) -> Result<Programs, CliError> {
    let own = std::env::current_exe()?.display().to_string();
    let line = |words: [&str; 2]| vec![own.clone(), words[0].to_owned(), words[1].to_owned()];
    let without_services = match scenario.load {
        Load::Bank(_) => line(["verify-node", "accounts"]),
        Load::Test(_) | Load::File(_) | Load::Jobs { .. } => line(["serve", "--quiet"]),
    };
    let with_services = match &scenario.load {
        Load::Test(load) => test_services(&own, load, workload, scenario.broker().is_some()),
        Load::Bank(_) => {
            let mut words = line(["verify-node", "bank"]);
            if matches!(scenario.layout, Layout::Cells { .. }) {
                words.push("--receipts".to_owned());
            }
            words
        }
        Load::File(_) => without_services.clone(),
        Load::Jobs { .. } => {
            let mut words = line(["verify-node", "jobs"]);
            words.push(std::path::absolute(ledger::beside(history))?.display().to_string());
            words
        }
    };
    Ok(match &scenario.host {
        Host::Nodes => Programs { node: with_services, deployments: Vec::new() },
        Host::Program(program) => Programs { node: program.clone(), deployments: Vec::new() },
        Host::Instances(n_instances) => {
            let (groups, topic): (&[&str], _) = match scenario.load {
                Load::Bank(_) => (&[bank_service::GROUP], bank_service::TOPIC),
                Load::Jobs { .. } => (&[jobs_service::GROUP], jobs_service::TOPIC),
                Load::Test(_) | Load::File(_) => (&GROUPS, TOPIC),
            };
            let mut services =
                project::of_test_services(&with_services, groups, topic, *n_instances, is_scaled);
            if matches!(scenario.load, Load::Jobs { .. }) {
                let mut reordered = services.service.clone();
                reordered.arguments.push("--reordered".to_owned());
                services.new_version = Some(reordered);
            }
            Programs { node: without_services, deployments: vec![services] }
        }
        Host::Project(host) => {
            let project = project.expect("the file of the host was loaded");
            let deployments =
                project::deployments(project, &host.deploys, &host.canaries, is_scaled)?;
            Programs { node: without_services, deployments }
        }
    })
}

/// The command line with which the binary `own` runs the test services.
fn test_services(own: &str, load: &TestLoad, workload: &Workload, has_broker: bool) -> Vec<String> {
    let mut line = [own, "verify-node", "events"].map(str::to_owned).to_vec();
    line.extend([
        format!("--seed={}", workload.seed),
        format!("--dead-every={}", dead_every(workload.n_events(), load.event_bytes)),
        format!("--handler-ms={}", load.handler_time.as_millis()),
        format!("--workers={}", load.n_workers),
    ]);
    if has_broker {
        line.push("--broker".to_owned());
    }
    line
}

/// The load and the final check. `--check` runs in the current directory, and the commands of the publish file
/// run beside that file.
fn user_commands(
    scenario: &Scenario,
    file: Option<&PublishFile>,
    project: Option<&Project>,
    log: &Path,
) -> [Option<UserCommand>; 2] {
    let beside_file =
        |line: &Option<String>| Some((line.clone()?, scenario.publish_file()?.with_file_name(".")));
    let load = file.and_then(|file| beside_file(&file.load));
    let check = scenario.check.clone().map(|line| (line, ".".into()));
    let check = check.or_else(|| beside_file(&file?.check));
    [(load, "load.log"), (check, "check.log")].map(|(command, extension)| {
        let (line, work_dir) = command?;
        let env = project.map(|project| project.env.clone()).unwrap_or_default();
        Some(UserCommand { line, work_dir, env, log: log.with_extension(extension) })
    })
}
