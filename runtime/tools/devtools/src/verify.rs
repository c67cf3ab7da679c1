//! `tidings verify`: kills, suspends and cuts off nodes and instances under load, and checks that no acknowledged event was lost.

mod good_events;

mod outages;

mod publishers;

mod report;

mod setup;

mod bank;

mod system;

mod project;

pub mod node;

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::builder::ArgPredicate::IsPresent;
use clap::{ArgGroup, ValueEnum};
use tidings::signals::ShutdownSignal;
use tidings_checker::history::{Line, jsonl};
use tidings_checker::verdict::check;
use tidings_command::context::Context;
use tidings_command::context::parse_n_nodes;
use tidings_command::error::CliError;
use tidings_command::output::{count_noun, shell_quote};
use tidings_command::progress;
use tidings_config::quantity::{parse_duration, parse_size, show_duration};
use tidings_launcher::project::Project;
use tidings_launcher::temporary;
use tidings_types::cell::{CELLS_MAX, Cell, Partitioner};
use tidings_types::limits::GROUP_WORKERS_MAX;
use tidings_types::seam::{Rng, SplitMix};

use crate::harness::bank::run::BankPlan;
use crate::harness::bank::{run as bank_run, service as bank_service};
use crate::harness::broker::FAILING_GROUP;
use crate::harness::handler_script::{ATTEMPTS_MAX, dead_every};
use crate::harness::nemesis::{NodeSetup, Releases, ServiceSetup, System};
use crate::harness::payload::{SIZE_MAX, SIZE_MIN};
use crate::harness::run::{self, RunPlan, Screen};
use crate::harness::schedule::{self, Fault, Faults, Role, ScheduledFault, Victim};
use crate::harness::services::GROUPS;
use crate::harness::user_command::UserCommand;
use crate::harness::workload::{Stream, TOPIC, Workload};
use crate::verify::bank::BankReport;
use crate::verify::project::{NewVersion, parse_new_version};
use crate::verify::publishers::PublishFile;
use crate::verify::report::{VerifyReport, VerifyResult};
use crate::verify::setup::{Broker, Dir, file_failed, free_name};
use crate::verify::system::{Builder, Deployment};

const FOLDER: &str = ".tidings/verify";
/// The publish file of a project, beside its project file.
const PUBLISH_FILE: &str = "verify.toml";
const RATE: u64 = 500;
const KILL_INTERVAL: Duration = Duration::from_secs(15);
const BREAK_INTERVAL: Duration = Duration::from_secs(20);
const OUTAGE_INTERVAL: Duration = Duration::from_secs(30);
/// The length of a suspension at a broker, which is longer than brokers wait for a process.
const BROKER_SUSPENSION: Duration = Duration::from_secs(10);
/// The longest time that a handler may take. Handlers must end well within the time that a node waits for them when it
/// stops.
const HANDLER_TIME_MAX: Duration = Duration::from_secs(5);
/// The default of --kill-all-every with cells.
const KILL_CELL_INTERVAL: &str = "40s";
const PARTITIONS_PER_CELL: u16 = 6;
/// The end of the range of random seeds, which keeps them short enough to remember.
const SEED_END: u64 = 1_000_000;

const ABOUT: &str = "\
Kill nodes under load and check that no event is lost

Each node runs in a child process with three services. One is slow, and one fails, panics, waits \
and dead-letters events on purpose; one key is hot, some are slow, and some always fail. \
This process publishes over HTTP; kills, suspends and restarts the nodes; and \
receives the start and end of every handler over a socket before the node can ack the event. After \
the load it waits until all events are settled, reads all topics and dead letters from every node, \
and checks the recorded history: .tidings/verify/SEED.jsonl

The third service needs a database, which fails for one process (--break-every) or for all (--outage-every). \
None of its events may become a dead letter, and it must recover by itself.

With --project, the programs of a project file run as instances instead, and are also scaled and \
deployed, in any language. The verdict names all that it does not cover, and --check adds a check of your own. \
--partition-every cuts and delays links through proxies in this process, without root.

With --workload bank, one stateful service moves money between accounts instead. A debit emits its \
credit, and a hold expires by a timer unless it is captured. Afterwards the total must be unchanged, and \
each account on each node must equal the fold of its events.

With --cells and --broker, the bank runs on several cells, with transfers between them. By default, leaders \
are killed every 15s and a whole cell every 40s. You may kill and restart the broker meanwhile.";

const LIMITS: &str = "\
Limits: after SIGKILL the operating system still writes its page cache, so this test cannot detect a \
missing fdatasync. Lost writes, torn writes and disk errors are tested by crash enumeration: \
`cargo run --release -p tidings-sim -- crash`.

A seed repeats the faults, keys and handler results, but not the timing inside the nodes. Exit \
codes: 0 no event lost, 1 a guarantee was violated or your program failed, 4 inconclusive.";

/// How to run it.
#[derive(Debug, clap::Args)]
#[command(about = ABOUT.lines().next(), long_about = ABOUT, after_long_help = LIMITS)]
#[command(group(ArgGroup::new("own_services").args(["program", "project"])))]
#[command(group(ArgGroup::new("with_instances").args(["instances", "project"])))]
#[command(group(ArgGroup::new("bank").args(["workload", "cells"]).multiple(true)))]
pub struct Args {
    /// Number of nodes: 1, 3, 5, 7 or 9; by default 1, or the number in the project file
    #[arg(long, value_name = "N", value_parser = parse_n_nodes)]
    nodes: Option<u16>,
    /// Another workload instead of the three test services
    #[arg(long, value_enum, value_name = "NAME", default_value_if("cells", IsPresent, "bank"), conflicts_with_all = ["program", "publish", "handler_time", "workers", "keys", "size"])]
    workload: Option<OtherWorkload>,
    /// Number of accounts of the bank; four of them are hot
    #[arg(long, default_value_t = 10_000, requires = "bank", value_name = "N", value_parser = clap::value_parser!(u32).range(4..=1_000_000))]
    accounts: u32,
    /// Delete the events of the bank at this age, which must be longer than any outage
    #[arg(long, requires = "workload", value_parser = parse_duration, value_name = "DURATION")]
    retention: Option<Duration>,
    /// Back the bank up under load, restore it into a new cluster, and check that cluster too
    #[arg(long, requires = "workload")]
    restore: bool,
    /// Project file whose programs run as instances; the nodes then run no services
    #[arg(long, value_name = "FILE", conflicts_with_all = ["handler_time", "workers", "keys", "size"])]
    project: Option<PathBuf>,
    /// Let the outboxes and webhooks of the project use servers that are not among its dependencies
    #[arg(long, requires = "project")]
    allow_external: bool,
    /// Run the test services in this many instances, and not in the nodes
    #[arg(long, value_name = "N", conflicts_with = "program", value_parser = clap::value_parser!(u16).range(1..=20))]
    instances: Option<u16>,
    /// Broker that stores the events, such as nats://127.0.0.1:4222; without --cells, killed processes lose their data
    #[arg(long, value_name = "URL", conflicts_with_all = ["grow_to", "replace_every", "partition_every", "project", "instances"])]
    broker: Option<String>,
    /// Run the bank on this many cells, each with --nodes nodes; --kill-all-every then kills one whole cell
    #[arg(long, value_name = "N", requires = "broker", value_parser = clap::value_parser!(u16).range(2..=i64::from(CELLS_MAX)))]
    #[arg(conflicts_with_all = ["program", "project", "publish", "instances", "handler_time", "workers", "keys", "size", "retention", "restore", "processes", "join_every", "grow_to", "replace_every", "partition_every", "break_every", "outage_every"])]
    cells: Option<u16>,
    /// Twice suspend a sending node while this many other ids pass through the receiving cell; 200000 fill its window
    #[arg(long, value_name = "N", requires = "cells", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    ids: Option<u32>,
    /// Name of the topic at the broker, which must be empty; by default a new one
    #[arg(long, requires = "broker", conflicts_with = "publish", value_name = "NAME")]
    topic: Option<String>,
    /// Number of processes that share the events of the broker
    #[arg(long, default_value_t = 3, value_name = "N", requires = "broker", value_parser = clap::value_parser!(u16).range(1..=9))]
    processes: u16,
    /// Stop a process at this interval, and start it again half an interval later
    #[arg(long, default_value = "0s", requires = "broker", value_parser = parse_duration, value_name = "DURATION")]
    join_every: Duration,
    /// Seed of the fault schedule; random if omitted
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Duration of the load
    #[arg(long = "for", default_value = "60s", value_parser = parse_duration, value_name = "DURATION")]
    wall: Duration,
    /// Events per second; by default 500
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: Option<u64>,
    /// Number of ordinary keys
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    keys: u64,
    /// Payload size per event, from 96 bytes to 256 KiB
    #[arg(long, default_value = "256", value_parser = parse_event_size)]
    size: u64,
    /// Time that the slow service takes for each event of a slow key, up to 5s
    #[arg(long, default_value = "200ms", conflicts_with = "publish", value_parser = parse_handler_time, value_name = "DURATION")]
    handler_time: Duration,
    /// Workers of the slow service in each process
    #[arg(long, default_value_t = 16, conflicts_with = "publish", value_name = "N", value_parser = clap::value_parser!(u64).range(1..=GROUP_WORKERS_MAX as u64))]
    workers: u64,
    /// Interval between SIGKILLs, varied by 30 %; 0s disables them; by default 15s, or 0s if processes are restarted, upgraded, replaced, added, scaled or deployed
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    kill_every: Option<Duration>,
    /// Which processes are killed, suspended and cut off
    #[arg(long, value_enum, default_value_t = Victims::Any, default_value_if("cells", IsPresent, "leader"), value_name = "WHICH")]
    kill: Victims,
    /// Interval between SIGKILLs to all processes at once, or to all instances with --kill instance; 0s disables them
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    #[arg(default_value_if("cells", IsPresent, KILL_CELL_INTERVAL))]
    kill_all_every: Duration,
    /// Interval between SIGKILLs to the dependencies of the project, such as its database, one after the other; 0s disables them
    #[arg(long, default_value = "0s", requires = "project", value_parser = parse_duration, value_name = "DURATION")]
    kill_dependency_every: Duration,
    /// Interval between SIGSTOPs of up to 1.5 s; 0s disables them
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    pause_every: Duration,
    /// Interval at which the links of one process are cut or delayed for up to 8 s; 0s disables that
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    partition_every: Duration,
    /// Interval at which each call of a test service fails in one process, for up to 5 s; by default 20s if several processes run it and no flag names a fault
    #[arg(long, conflicts_with_all = ["own_services", "workload", "broker"], value_parser = parse_duration, value_name = "DURATION")]
    break_every: Option<Duration>,
    /// Interval at which the database of a test service is down for up to 5 s, so that its handlers and its constructor fail; by default 30s if no flag names a fault
    #[arg(long, conflicts_with_all = ["own_services", "workload", "broker"], value_parser = parse_duration, value_name = "DURATION")]
    outage_every: Option<Duration>,
    /// Interval at which a service gets another number of instances, from none to two more than at the start
    #[arg(long, default_value = "0s", requires = "with_instances", value_parser = parse_duration, value_name = "DURATION")]
    scale_every: Duration,
    /// Replace the program of a service, one instance at a time, in the second third of the run; can be repeated
    ///
    /// A path replaces the program, and keeps its arguments. Several words, as in 'catalog=python3 v2.py', replace the
    /// whole command, and run in the directory of the project file.
    #[arg(long, requires = "project", conflicts_with = "instances", value_parser = parse_new_version, value_name = "SERVICE=PROGRAM")]
    deploy: Vec<NewVersion>,
    /// Run this version of a service in one more instance for the second third of the run, and withdraw it; can be repeated
    #[arg(long, requires = "project", conflicts_with = "instances", value_parser = parse_new_version, value_name = "SERVICE=PROGRAM")]
    canary: Vec<NewVersion>,
    /// Shell command that checks the effects once all events are settled; the run fails unless it exits with 0
    ///
    /// All processes still run, and TIDINGS_CLIENT__SERVER names the nodes. The default is `check` in the publish file.
    #[arg(long, requires = "own_services", value_name = "COMMAND")]
    check: Option<String>,
    /// Restart one process after the other at this interval, as for an update; --kill node or instance narrows that
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    restart_rolling: Duration,
    /// Try an upgrade to this newer `tidings`, or newer build of your PROGRAM: roll back before the last node, and then upgrade all nodes
    #[arg(long, conflicts_with_all = ["broker", "replace_every", "grow_to", "restore"], value_parser = parse_file, value_name = "BINARY")]
    upgrade_to: Option<PathBuf>,
    /// Interval at which a node is lost with its data and replaced by a new one; 0s disables that
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    replace_every: Duration,
    /// Add nodes under load until the cluster has this many
    #[arg(long, value_name = "N", value_parser = parse_n_nodes)]
    grow_to: Option<u16>,
    /// Data directory, new or empty, which is kept; by default a temporary one
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Events to publish to your services: a file with topic, type, rate, keys and data, or with a load command
    ///
    /// For --project, the default is verify.toml beside the project file.
    ///
    /// The run fails if no handler ran for a type or in a group, or if a group has dead letters. A
    /// section [group.NAME] of the file can allow `dead_letters = 10` and `idle = true`.
    #[arg(long, value_name = "FILE", requires = "own_services")]
    publish: Option<PathBuf>,
    /// Check this recorded history instead of running nodes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "data", "own_services", "deploy", "canary", "check"])]
    history: Option<PathBuf>,
    /// Program with your own services, which each node runs, built on Node::from_env()
    #[arg(last = true, value_name = "PROGRAM", requires = "publish")]
    program: Vec<String>,
}

impl Args {
    fn kill_interval(&self) -> Duration {
        self.kill_every.unwrap_or_else(|| self.usual_kill_interval())
    }

    fn usual_kill_interval(&self) -> Duration {
        let changes =
            self.restart_rolling + self.replace_every + self.join_every + self.scale_every;
        let is_changing = !changes.is_zero()
            || !self.deploy.is_empty()
            || !self.canary.is_empty()
            || self.is_stateless() && !self.pause_every.is_zero()
            || self.upgrade_to.is_some()
            || self.grow_to.is_some();
        if is_changing { Duration::ZERO } else { KILL_INTERVAL }
    }

    /// The interval of a fault of the database. Only a run of the test services that names no fault has it unasked.
    fn database_interval(&self, asked: Option<Duration>, usual: Duration) -> Duration {
        let is_usual = self.kill_every.or(self.break_every).or(self.outage_every).is_none()
            && (self.kill_all_every + self.pause_every + self.partition_every).is_zero()
            && !self.usual_kill_interval().is_zero();
        let has_database =
            self.publish_file().is_none() && self.workload.is_none() && self.broker.is_none();
        asked.unwrap_or(if is_usual && has_database { usual } else { Duration::ZERO })
    }

    /// The cells of the run, if it has any.
    fn all_cells(&self) -> Vec<Cell> {
        let Some((n_cells, url)) = self.cells.zip(self.broker.as_ref()) else { return Vec::new() };
        let n_partitions = n_cells * PARTITIONS_PER_CELL;
        let partitioner = Partitioner::of_url(url);
        (1..=n_cells).map(|number| Cell { number, n_cells, n_partitions, partitioner }).collect()
    }

    /// Whether the processes share the topics of a broker, and are no cluster.
    const fn is_stateless(&self) -> bool {
        self.broker.is_some() && self.cells.is_none()
    }

    const fn has_instances(&self) -> bool {
        self.project.is_some() || self.instances.is_some()
    }

    /// The groups of the test services, and their topic.
    const fn test_groups(&self) -> (&'static [&'static str], &'static str) {
        match self.workload {
            None => (&GROUPS, TOPIC),
            Some(OtherWorkload::Bank) => (&[bank_service::GROUP], bank_service::TOPIC),
        }
    }

    /// The file that describes the events for the user's services.
    fn publish_file(&self) -> Option<PathBuf> {
        let project = self.project.as_ref().filter(|_| self.workload.is_none());
        self.publish.clone().or_else(|| Some(project?.with_file_name(PUBLISH_FILE)))
    }

    /// The load and the final check. `--check` runs in the current directory, and the commands of the publish file
    /// run beside that file.
    fn user_commands(
        &self,
        file: Option<&PublishFile>,
        project: Option<&Project>,
        log: &Path,
    ) -> [Option<UserCommand>; 2] {
        let beside_file =
            |line: &Option<String>| Some((line.clone()?, self.publish_file()?.with_file_name(".")));
        let load = file.and_then(|file| beside_file(&file.load));
        let check = self.check.clone().map(|line| (line, ".".into()));
        let check = check.or_else(|| beside_file(&file?.check));
        [(load, "load.log"), (check, "check.log")].map(|(command, extension)| {
            let (line, work_dir) = command?;
            let env = project.map(|project| project.env.clone()).unwrap_or_default();
            Some(UserCommand { line, work_dir, env, log: log.with_extension(extension) })
        })
    }

    /// Refuses faults that would hit nothing.
    fn check(&self, n_nodes: u16, project: Option<&Project>) -> Result<(), CliError> {
        let usage = |what: &str, help| Err(CliError::Usage { what: what.to_owned(), help });
        let needs_cluster =
            self.nodes.is_some() || self.workload.is_some() || !self.kill_all_every.is_zero();
        if self.is_stateless() && needs_cluster {
            return usage(
                "with --broker, only cells take --nodes, --workload and --kill-all-every",
                "add --cells 2",
            );
        }
        if !self.kill_dependency_every.is_zero()
            && project.is_none_or(|it| it.dependencies.is_empty())
        {
            return usage(
                "this run has no dependency to kill",
                "add [dependencies.NAME] to the project file",
            );
        }
        if self.rate.is_some() && self.project.is_some() && self.workload.is_none() {
            return usage("--rate does not apply to a project", "set `rate` in the publish file");
        }
        if self.break_every.is_some_and(|it| !it.is_zero())
            && self.instances.unwrap_or(n_nodes) == 1
        {
            return usage(
                "a broken process needs a healthy process beside it",
                "add --nodes 3 or --instances 3",
            );
        }
        if self.grow_to.is_some_and(|n_grown| n_grown <= n_nodes) {
            return usage(
                "the cluster already has that many nodes",
                "raise --grow-to, or lower --nodes",
            );
        }
        if self.kill == Victims::Follower && self.grow_to.unwrap_or(n_nodes) == 1 {
            return usage("a lone node has no follower to kill", "add --nodes 3");
        }
        if self.has_instances() {
            return Ok(());
        }
        if self.kill == Victims::Instance {
            return usage(
                "this run has no instances to kill",
                "add --project FILE or --instances 3",
            );
        }
        if !self.partition_every.is_zero() && self.grow_to.unwrap_or(n_nodes) == 1 {
            return usage("a lone node has no links to cut", "add --nodes 3 or --instances 3");
        }
        Ok(())
    }

    fn faults(&self, n_nodes: u16, deployments: &[Deployment]) -> Faults {
        let deployed = deployments.iter().filter(|it| it.new_version.is_some());
        Faults {
            n_nodes,
            kill_interval: self.kill_interval(),
            kill_all_interval: self.kill_all_every,
            kill_dependency_interval: self.kill_dependency_every,
            suspension_interval: self.pause_every,
            suspension: if self.broker.is_some() { BROKER_SUSPENSION } else { Duration::ZERO },
            restart_interval: self.restart_rolling + self.join_every,
            restart_down: self.join_every / 2,
            replace_interval: self.replace_every,
            n_joining: self.grow_to.unwrap_or_default().saturating_sub(n_nodes),
            partition_interval: self.partition_every,
            scale_interval: self.scale_every,
            break_interval: match self.instances.unwrap_or(n_nodes) {
                1 => Duration::ZERO,
                _ => self.database_interval(self.break_every, BREAK_INTERVAL),
            },
            outage_interval: self.database_interval(self.outage_every, OUTAGE_INTERVAL),
            n_deployed: deployed.map(|it| u32::from(it.n_instances_max)).sum(),
            has_canaries: !self.canary.is_empty(),
            role: match self.kill {
                Victims::Leader => Role::Leader,
                Victims::Follower => Role::Follower,
                Victims::Node => Role::Node,
                Victims::Instance => Role::Instance,
                Victims::Any => Role::Any,
            },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OtherWorkload {
    /// Transfers between accounts, with keyed state and timers
    Bank,
}

/// Which processes are killed, suspended and cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Victims {
    Leader,
    Follower,
    Node,
    Instance,
    Any,
}

/// Runs the command.
pub fn run(context: &Context, args: Args) -> Result<(), CliError> {
    if let Some(history) = &args.history {
        return match args.workload {
            None => print_report(context, check_history(history)?),
            Some(OtherWorkload::Bank) => print_bank(context, check_bank(history, Vec::new())?),
        };
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let seed = args.seed.unwrap_or_else(random_seed);
    let project = args.project.as_deref().map(Project::load).transpose()?;
    if let Some(build) = project.as_ref().and_then(|project| project.build.as_ref()) {
        context.output.hint(&format!("build: {}", build.line));
        runtime.block_on(build.run())?;
    }
    let PreparedRun { plan, dir, name_lock: _name_lock } = plan(&args, project.as_ref(), seed)?;
    let output = &context.output;
    let history = plan.history.clone();
    output.hint(&format!(
        "{}, fdatasync before each ack   seed {seed}\n{} for {}, {} faults planned",
        match (&args.broker, plan.system.n_first) {
            (Some(_), n_nodes) if args.cells.is_some() =>
                format!("{n_nodes} nodes in {} cells", plan.system.n_cells),
            (Some(_), _) => format!("{} processes at a broker", args.processes),
            (None, 1) => "one node".to_owned(),
            (None, n_nodes) => format!("{n_nodes} nodes"),
        },
        match plan.workload.rate() {
            0 => "your load".to_owned(),
            rate => format!("{rate} events/s"),
        },
        show_duration(args.wall),
        plan.planned.len()
    ));
    for ServiceSetup { service, processes, .. } in &plan.system.services {
        let name = &service.name;
        let first = processes.start;
        let last = processes.end - 1;
        output.hint(&format!(
            "{name} starts with {}; the history calls its instances node {first} to {last}",
            count_noun(service.n_instances.into(), "instance")
        ));
    }
    let screen = Screen {
        say: &|line| output.hint(line),
        bar: &|n_steps, unit| progress::bar(output, n_steps, unit),
    };
    let mut signal = runtime.block_on(async { ShutdownSignal::listen(Duration::MAX) })?;
    let failed = |error| file_failed(&history, &error);
    if args.workload == Some(OtherWorkload::Bank) {
        let restore = args.restore.then(|| setup::restore(&dir, &history)).transpose()?;
        let Args { accounts: n_accounts, retention, ids: n_ids, .. } = args;
        let bank = BankPlan { n_accounts, retention, restore, cells: args.all_cells(), n_ids };
        let ran = runtime.block_on(bank_run::run(plan, &bank, screen, signal.wait()));
        let (books, doubts) = ran.map_err(failed)?;
        output.hint("checking the books");
        bank::save(&history, &books)?;
        let mut report = check_bank(&history, doubts)?;
        report.repeat_command = Some(command(&args, seed));
        return print_bank(context, report);
    }
    let doubts = runtime.block_on(run::run(plan, screen, signal.wait())).map_err(failed)?;
    output.hint("checking the history");
    let mut report = check_history(&history)?;
    doubts.into_iter().for_each(|doubt| report.add_inconclusive(doubt));
    print_report(context, report.with_command(command(&args, seed)))
}

/// The plan of a run, and what must live until the run has ended.
struct PreparedRun {
    plan: RunPlan,
    dir: Dir,
    /// The lock that keeps other runs from using the names of this run's files.
    name_lock: File,
}

fn plan(args: &Args, project: Option<&Project>, seed: u64) -> Result<PreparedRun, CliError> {
    let n_nodes = args.nodes.or_else(|| project?.nodes).unwrap_or(1);
    args.check(n_nodes, project)?;
    let dir = Dir::new(args.data.as_deref())?;
    let folder = Path::new(FOLDER);
    fs::create_dir_all(folder).map_err(|error| file_failed(folder, &error))?;
    let (name, name_lock) = free_name(folder, seed)?;
    let Args { rate, wall, keys, size, .. } = *args;
    let file = args.publish_file().as_deref().map(publishers::read).transpose()?;
    let (streams, allowed) = match &file {
        Some(file) => (file.publish.clone(), Some(file.group.clone())),
        None => {
            let topic = args.test_groups().1.to_owned();
            (vec![Stream { topic, ..Stream::of_own(rate.unwrap_or(RATE), keys, size) }], None)
        }
    };
    let workload = Workload { seed, wall, streams };
    if workload.rate() == 0 && args.broker.is_some() {
        return Err(CliError::Usage {
            what: "with --broker, only the events of a [[publish]] can be checked".to_owned(),
            help: "add a [[publish]] for each topic that the broker stores",
        });
    }
    let n_first = if args.is_stateless() { args.processes } else { n_nodes };
    let faults = args.faults(n_first, &programs(args, project, &workload)?.1);
    let planned = plan_faults(args, seed, faults);
    let attempts_max = if allowed.is_none() { ATTEMPTS_MAX } else { 0 };
    let joins = |planned: &&ScheduledFault| matches!(planned.fault, Fault::Join | Fault::Replace);
    let n_later = planned.iter().filter(joins).count() as u16;
    let log = folder.join(&name);
    let (broker, dead_letters) = plan_broker(args, &workload, &dir, &log)?.unzip();
    let nodes = match broker {
        Some(_) if args.cells.is_some() => Vec::new(),
        Some(_) => temporary::lone_nodes(dir.scratch(), n_first)?,
        None => temporary::cluster(dir.scratch(), n_first, n_later)?,
    };
    let moved = project.map(|project| system::with_own_ports(project, &nodes)).transpose()?;
    if let Some((original, moved)) = project.zip(moved.as_ref()).filter(|_| !args.allow_external) {
        project::refuse_external(original, moved)?;
    }
    let project = moved.as_ref();
    let (program, deployments) = programs(args, project, &workload)?;
    let is_alone = nodes.len() == 1 && deployments.is_empty();
    let processes = setup::nodes(&nodes, is_alone, broker.as_ref(), None, &program, &dir, &log)?;
    let system = System { processes, n_nodes: n_first + n_later, n_first, ..System::default() };
    let has_proxies = !args.partition_every.is_zero();
    let builder = Builder { dir: &dir, log: &log, has_proxies, nodes: &nodes, project, system };
    let mut system = builder.build(deployments)?;
    if let Some((older, newer)) = program.first().zip(args.upgrade_to.clone()) {
        system.releases = Releases { older: older.into(), newer };
    }
    add_cells(&mut system, args, broker.as_ref(), &program, &dir, &log)?;
    let history = folder.join(format!("{name}.jsonl"));
    let [load, check] = args.user_commands(file.as_ref(), project, &log);
    let plan = RunPlan {
        load,
        check,
        node_settings: project.map(|it| it.node_settings.clone()).unwrap_or_default(),
        programs_left_out: project.map(project::left_out).unwrap_or_default(),
        flags_without_effect: schedule::flags_without_effect(faults, &planned),
        workload,
        planned,
        system,
        attempts_max,
        allowed,
        history,
        dead_letters: dead_letters.filter(|_| args.is_stateless()),
    };
    Ok(PreparedRun { plan, dir, name_lock })
}

fn plan_faults(args: &Args, seed: u64, faults: Faults) -> Vec<ScheduledFault> {
    let mut planned = schedule::plan(seed, args.wall, faults);
    if args.cells.and(args.ids).is_some() {
        for (at, kills_cell) in [(args.wall / 3, false), (args.wall * 2 / 3, true)] {
            let fault = Fault::Flood { kills_cell };
            planned.push(ScheduledFault { at, fault, victim: Victim::Leader });
        }
    }
    if args.upgrade_to.is_some() {
        planned.extend(schedule::upgrade(args.wall, faults.n_nodes, args.instances.unwrap_or(0)));
    }
    planned.sort_by_key(|planned| planned.at);
    planned
}

/// Adds the nodes of all cells to a system that has the size of one cell, and no processes yet.
fn add_cells(
    system: &mut System,
    args: &Args,
    broker: Option<&Broker>,
    program: &[String],
    dir: &Dir,
    log: &Path,
) -> Result<(), CliError> {
    let Some(n_cells) = args.cells else { return Ok(()) };
    let clusters = temporary::cells(dir.scratch(), n_cells, system.n_first)?;
    for (cell, nodes) in args.all_cells().iter().zip(&clusters) {
        system.processes.extend(setup::nodes(nodes, false, broker, Some(cell), program, dir, log)?);
    }
    let n_nodes = system.processes.len() as u16;
    system.n_cells = n_cells;
    system.n_nodes = n_nodes;
    system.n_first = n_nodes;
    Ok(())
}

/// The broker of the run, if it has one, and the node that copies the dead letters back from there.
fn plan_broker(
    args: &Args,
    workload: &Workload,
    dir: &Dir,
    log: &Path,
) -> Result<Option<(Broker, NodeSetup)>, CliError> {
    let Some(url) = args.broker.clone() else { return Ok(None) };
    // A broker keeps the topics of earlier runs.
    let prefix = format!("tidings-verify-{}-{}", workload.seed, std::process::id());
    let there = |topic: &str| args.topic.clone().unwrap_or_else(|| format!("{prefix}-{topic}"));
    let topics = workload.streams.iter().map(|stream| &stream.topic);
    let topics: Vec<_> = topics.map(|topic| format!("{topic}={}", there(topic))).collect();
    let broker = Broker { url, topics: topics.join(",") };
    let dead_letters = setup::dead_letters(&broker, &there(TOPIC), FAILING_GROUP, dir, log)?;
    Ok(Some((broker, dead_letters)))
}

/// The command that each node runs, and the services that run as instances.
fn programs(
    args: &Args,
    project: Option<&Project>,
    workload: &Workload,
) -> Result<(Vec<String>, Vec<Deployment>), CliError> {
    if !args.program.is_empty() {
        return Ok((args.program.clone(), Vec::new()));
    }
    let own = std::env::current_exe()?.display().to_string();
    let line = |words: [&str; 2]| vec![own.clone(), words[0].to_owned(), words[1].to_owned()];
    let (serve, test) = match args.workload {
        None => (line(["serve", "--quiet"]), test_services(own, args, workload)),
        Some(OtherWorkload::Bank) => {
            (line(["verify-node", "accounts"]), line(["verify-node", "bank"]))
        }
    };
    let is_scaled = !args.scale_every.is_zero();
    Ok(match (project, args.instances) {
        (Some(project), _) => {
            (serve, project::deployments(project, &args.deploy, &args.canary, is_scaled)?)
        }
        (None, Some(n)) => {
            let (groups, topic) = args.test_groups();
            (serve, vec![project::of_test_services(&test, groups, topic, n, is_scaled)])
        }
        (None, None) => (test, Vec::new()),
    })
}

/// The command line with which the binary `own` runs the test services.
fn test_services(own: String, args: &Args, workload: &Workload) -> Vec<String> {
    let dead_every = dead_every(workload.n_events(), args.size).to_string();
    let seed = workload.seed.to_string();
    let flags = ["verify-node", "events", "--seed", &seed, "--dead-every", &dead_every];
    let program = std::iter::once(own).chain(flags.map(str::to_owned));
    let program = program.chain([
        format!("--handler-ms={}", args.handler_time.as_millis()),
        format!("--workers={}", args.workers),
    ]);
    let program = program.chain(args.broker.iter().map(|_| "--broker".to_owned()));
    program.collect()
}

fn read_history(history: &Path) -> Result<Vec<Line>, CliError> {
    let file = File::open(history).map_err(|error| file_failed(history, &error))?;
    let loaded = jsonl::load(BufReader::with_capacity(1 << 20, file));
    Ok(loaded.map_err(|error| file_failed(history, &error))?.lines)
}

fn check_history(history: &Path) -> Result<VerifyReport, CliError> {
    let lines = read_history(history)?;
    Ok(VerifyReport::new(&lines, &check(&lines), history))
}

fn check_bank(history: &Path, doubts: Vec<String>) -> Result<BankReport, CliError> {
    Ok(BankReport::new(history, &read_history(history)?, &bank::load(history)?, doubts))
}

fn print_report(context: &Context, report: VerifyReport) -> Result<(), CliError> {
    context.output.one(&report, VerifyReport::text)?;
    let details = "the history has the details; `tidings verify --history FILE` checks it again";
    conclude(report.verdict, report.why(), report.help().unwrap_or(details))
}

fn print_bank(context: &Context, report: BankReport) -> Result<(), CliError> {
    context.output.one(&report, BankReport::text)?;
    let details = "the books beside the history have the details; \
                   `tidings verify --workload bank --history FILE` checks them again";
    conclude(report.verdict, report.why(), details)
}

/// The error, and so the exit code, of a verdict.
fn conclude(verdict: VerifyResult, what: String, failure_help: &str) -> Result<(), CliError> {
    let (exit, help) = match verdict {
        VerifyResult::Pass => return Ok(()),
        VerifyResult::Fail => (1, failure_help),
        VerifyResult::Inconclusive => (
            4,
            "the run was inconclusive; if too little has happened, repeat it with a longer --for",
        ),
    };
    Err(CliError::Node { exit, code: "T0611", what, help: help.to_owned() })
}

/// The command line that repeats this run, without default values.
fn command(args: &Args, seed: u64) -> String {
    let victims = args.kill.to_possible_value().expect("no value is skipped");
    let path = |path: &Path| path.display().to_string();
    let interval = |asked: Option<Duration>| asked.map(show_duration).unwrap_or_default();
    let (usual_victims, usual_kill_all) =
        if args.cells.is_some() { ("leader", KILL_CELL_INTERVAL) } else { ("any", "0s") };
    let asked = [
        (
            "workload",
            args.workload.map(|OtherWorkload::Bank| "bank".to_owned()).unwrap_or_default(),
            "",
        ),
        ("accounts", args.accounts.to_string(), "10000"),
        ("retention", args.retention.map(show_duration).unwrap_or_default(), ""),
        ("project", args.project.as_deref().map(path).unwrap_or_default(), ""),
        ("nodes", args.nodes.unwrap_or_default().to_string(), "0"),
        ("instances", args.instances.unwrap_or_default().to_string(), "0"),
        ("broker", args.broker.clone().unwrap_or_default(), ""),
        ("cells", args.cells.unwrap_or_default().to_string(), "0"),
        ("ids", args.ids.unwrap_or_default().to_string(), "0"),
        ("topic", args.topic.clone().unwrap_or_default(), ""),
        ("processes", args.processes.to_string(), "3"),
        ("join-every", show_duration(args.join_every), "0s"),
        ("for", show_duration(args.wall), "1m"),
        ("rate", args.rate.unwrap_or(RATE).to_string(), "500"),
        ("keys", args.keys.to_string(), "100"),
        ("size", args.size.to_string(), "256"),
        ("handler-time", show_duration(args.handler_time), "200ms"),
        ("workers", args.workers.to_string(), "16"),
        ("kill-every", interval(args.kill_every), ""),
        ("kill", victims.get_name().to_owned(), usual_victims),
        ("kill-all-every", show_duration(args.kill_all_every), usual_kill_all),
        ("kill-dependency-every", show_duration(args.kill_dependency_every), "0s"),
        ("pause-every", show_duration(args.pause_every), "0s"),
        ("partition-every", show_duration(args.partition_every), "0s"),
        ("break-every", interval(args.break_every), ""),
        ("outage-every", interval(args.outage_every), ""),
        ("scale-every", show_duration(args.scale_every), "0s"),
        ("restart-rolling", show_duration(args.restart_rolling), "0s"),
        ("upgrade-to", args.upgrade_to.as_deref().map(path).unwrap_or_default(), ""),
        ("replace-every", show_duration(args.replace_every), "0s"),
        ("grow-to", args.grow_to.unwrap_or_default().to_string(), "0"),
        ("publish", args.publish.as_deref().map(path).unwrap_or_default(), ""),
        ("check", args.check.clone().unwrap_or_default(), ""),
    ];
    let versions = [("deploy", &args.deploy), ("canary", &args.canary)].into_iter().flat_map(
        |(flag, versions)| {
            versions.iter().map(move |it| (flag, format!("{}={}", it.service, it.program), ""))
        },
    );
    let asked = asked.into_iter().chain(versions);
    let asked = asked.filter(|(_, value, default)| value != default);
    let flags: String =
        asked.map(|(name, value, _)| format!(" --{name} {}", shell_quote(&value))).collect();
    let restore = if args.restore { " --restore" } else { "" };
    let external = if args.allow_external { " --allow-external" } else { "" };
    let dashes = if args.program.is_empty() { "" } else { " --" };
    let program: String =
        args.program.iter().map(|word| format!(" {}", shell_quote(word))).collect();
    format!("tidings verify --seed {seed}{flags}{restore}{external}{dashes}{program}")
}

fn parse_file(text: &str) -> std::io::Result<PathBuf> {
    fs::canonicalize(text)
}

fn parse_event_size(text: &str) -> Result<u64, String> {
    let size = parse_size(text)?;
    if (SIZE_MIN..=SIZE_MAX).contains(&size) {
        return Ok(size);
    }
    Err(format!("{size} is not between {SIZE_MIN} and {SIZE_MAX}"))
}

fn parse_handler_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time > HANDLER_TIME_MAX {
        return Err(format!("{text} exceeds {}", show_duration(HANDLER_TIME_MAX)));
    }
    Ok(time)
}

/// A random seed.
fn random_seed() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let noise = time.as_nanos() as u64 ^ u64::from(std::process::id()) << 40;
    SplitMix::new(noise).below(SEED_END)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn asked(flags: &[&str]) -> String {
        let line = [&["verify"], flags].concat();
        command(&Line::try_parse_from(line).unwrap().args, 8_123)
    }

    /// A run that measures one kind of fault must get no other kind.
    #[test]
    fn the_database_fails_unless_other_faults_or_services_are_chosen() {
        let seconds = |flags: &str| {
            let args =
                Line::try_parse_from(format!("verify {flags}").split_whitespace()).unwrap().args;
            let faults = args.faults(1, &[]);
            (faults.break_interval.as_secs(), faults.outage_interval.as_secs())
        };
        assert_eq!(
            ["", "--instances 3", "--instances 3 --outage-every 9s"].map(seconds),
            [(0, 30), (20, 30), (0, 9)]
        );
        for flags in
            ["--kill-every 15s", "--restart-rolling 5s", "--workload bank", "--project p.toml"]
        {
            assert_eq!(seconds(flags), (0, 0), "{flags}");
        }
    }

    /// The printed command works in a shell and repeats the run.
    #[test]
    fn commands_repeat_the_run() {
        assert_eq!(asked(&[]), "tidings verify --seed 8123");
        let long = ["--for", "90s", "--rate", "2000", "--kill-every", "3s", "--pause-every", "5s"];
        assert_eq!(
            asked(&long),
            "tidings verify --seed 8123 --for '1m 30s' --rate 2000 --kill-every 3s --pause-every 5s"
        );
        let slow = ["--handler-time", "1s", "--workers", "500"];
        assert_eq!(asked(&slow), "tidings verify --seed 8123 --handler-time 1s --workers 500");
        let project =
            "--project p.toml --kill-every 15s --partition-every 9s --scale-every 7s --deploy a=b";
        let flags: Vec<_> = project.split(' ').collect();
        assert_eq!(asked(&flags), format!("tidings verify --seed 8123 {project}"));
        let bank = "--workload bank --accounts 50 --retention 30s --nodes 3 --restore";
        let flags: Vec<_> = bank.split(' ').collect();
        assert_eq!(asked(&flags), format!("tidings verify --seed 8123 {bank}"));
        let cells = "--accounts 50 --nodes 3 --broker b --cells 2 --ids 9 --kill-all-every 0s";
        let flags: Vec<_> = cells.split(' ').collect();
        assert_eq!(asked(&flags), format!("tidings verify --seed 8123 --workload bank {cells}"));
        for bad in [["--scale-every", "1s"], ["--deploy", "a=b"], ["--publish", "verify.toml"]] {
            assert!(
                Line::try_parse_from([["verify"].as_slice(), &bad].concat()).is_err(),
                "{bad:?}"
            );
        }
        for bad in [["--size", "95"], ["--size", "1MiB"], ["--rate", "0"], ["--for", "soon"]] {
            let line = [["verify"].as_slice(), &bad].concat();
            assert!(Line::try_parse_from(line).is_err(), "{bad:?}");
        }
    }
}
