//! The kinds of run and their flags, each of which describes a [`Scenario`].

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser};
use tidings_command::context::parse_n_nodes;
use tidings_config::quantity::{parse_duration, parse_size, show_duration};
use tidings_launcher::project::DEFAULT_FILE;
use tidings_types::limits::GROUP_WORKERS_MAX;

use crate::harness::payload::{SIZE_MAX, SIZE_MIN};
use crate::harness::schedule::Role;
use crate::verify::faults::FaultKind::{
    Break, Kill, KillAll, KillDependency, Outage, Partition, Pause, Rejoin, Replace, Restart, Scale,
};
use crate::verify::faults::{FaultKind, PeriodicFault, offer};
use crate::verify::project::{NewVersion, parse_new_version};
use crate::verify::scenario::{
    BankLoad, BrokerTopic, Host, Layout, Load, ProjectHost, RUN_CELLS_MAX, Scenario, TestLoad,
};

/// The kind of run of a plain `tidings verify`.
pub(super) const DEFAULT_KIND: &str = "cluster";
/// The publish file of a project, beside its project file.
const PUBLISH_FILE: &str = "verify.toml";
const RATE: u64 = 500;
/// The longest time that a handler may take. Handlers must end well within the time that a node waits for them when it
/// stops.
const HANDLER_TIME_MAX: Duration = Duration::from_secs(5);

const CLUSTER_FAULTS: &[FaultKind] =
    &[Kill, KillAll, Pause, Partition, Restart, Replace, Scale, Break, Outage];
const PROGRAM_FAULTS: &[FaultKind] = &[Kill, KillAll, Pause, Partition, Restart, Replace];
const PROJECT_FAULTS: &[FaultKind] =
    &[Kill, KillAll, KillDependency, Pause, Partition, Restart, Replace, Scale];
const JOBS_FAULTS: &[FaultKind] = &[Kill, KillAll, Pause, Partition, Restart, Replace];
const CELLS_FAULTS: &[FaultKind] = &[Kill, KillAll, Pause, Restart];
const BROKER_FAULTS: &[FaultKind] = &[Kill, Pause, Restart, Rejoin];

/// The kinds of run.
#[derive(Debug, Parser)]
pub(super) enum Run {
    /// Test tidings itself, with three services that are slow or fail on purpose
    ///
    /// One service is slow, and one fails, panics, waits and dead-letters events on purpose; one key is hot, some are
    /// slow, and some always fail. The third service depends on a database, which the `break` and `outage` faults make
    /// unavailable. It must recover by itself, without any dead letters.
    ///
    /// The default faults are kill:15s and outage:30s, plus break:20s if several processes run the services.
    Cluster(ClusterRun),
    /// Test your own program, which runs as each node
    ///
    /// The run fails if no handler ran for a type or in a service, or if a service has dead letters. To allow these,
    /// set `dead_letters = 10` or `idle = true` in a `[service.NAME]` section of the publish file.
    ///
    /// The default fault is kill:15s.
    Program(ProgramRun),
    /// Test a project's programs, in any language, including during scaling and deploys
    ///
    /// The programs run as instances, and the nodes run no services. The verdict lists everything it does not cover,
    /// and --check adds your own check.
    ///
    /// The default fault is kill:15s.
    Project(ProjectRun),
    /// Test keyed state and timers, with transfers between accounts
    ///
    /// A debit emits its credit, and a timer expires each hold unless it is captured. Afterwards the total must be
    /// unchanged, and each account on each node must equal the fold of its events.
    ///
    /// The default fault is kill:15s.
    Bank(BankRun),
    /// Test durable steps, with jobs that call a fake bank 100 times
    ///
    /// In the middle third of the run, each instance is upgraded to a version that reorders the steps. Every job must
    /// finish with the results that were recorded first, and a step may repeat only if it was running during a fault.
    ///
    /// The default faults are kill:15s and partition:20s.
    Jobs(JobsRun),
    /// Test cells on your broker, with transfers between their accounts
    ///
    /// You can kill and restart the broker during the run. The default faults are kill:15s and kill-all:40s.
    ///
    /// With --grow and without faults, the run also checks that a moving account pauses for at most 2 s, and that no
    /// other account pauses.
    Cells(CellsRun),
    /// Test processes whose topics are stored on your broker
    ///
    /// A killed process loses its data. The default fault is kill:15s.
    Broker(BrokerRun),
}

/// The flags of `verify cluster`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(CLUSTER_FAULTS)))]
pub(super) struct ClusterRun {
    #[command(flatten)]
    run: RunFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Run the test services in this many instances instead of in the nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=20))]
    instances: Option<u16>,
    #[command(flatten)]
    load: TestLoadFlags,
}

/// The flags of `verify program`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(PROGRAM_FAULTS)))]
pub(super) struct ProgramRun {
    /// Events to publish to your services: a file with topic, type, rate, keys and data, or with a load command
    #[arg(long, value_name = "FILE")]
    publish: PathBuf,
    #[command(flatten)]
    run: RunFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    check: CheckFlag,
    /// Program with your own services, built on Node::from_env(), and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

/// The flags of `verify project`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(PROJECT_FAULTS)))]
pub(super) struct ProjectRun {
    /// The project file
    #[arg(default_value = DEFAULT_FILE)]
    file: PathBuf,
    /// Events to publish to your services; defaults to verify.toml next to the project file
    #[arg(long, value_name = "FILE")]
    publish: Option<PathBuf>,
    #[command(flatten)]
    run: RunFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    programs: ProjectFlags,
    #[command(flatten)]
    check: CheckFlag,
}

/// The flags of `verify bank`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(PROJECT_FAULTS)))]
#[command(group(
    ArgGroup::new("of_project")
        .args(["allow_external", "deploy", "canary", "check"])
        .multiple(true)
        .requires("project")
        .conflicts_with("instances")
))]
pub(super) struct BankRun {
    #[command(flatten)]
    run: RunFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    load: BankLoadFlags,
    /// Delete the bank's events at this age, which must be longer than any outage
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    retention: Option<Duration>,
    /// Back up the bank under load, restore it into a new cluster, and check that cluster too
    #[arg(long, conflicts_with = "upgrade_to")]
    restore: bool,
    /// Run the bank service in this many instances instead of in the nodes
    #[arg(long, value_name = "N", conflicts_with = "project", value_parser = clap::value_parser!(u16).range(1..=20))]
    instances: Option<u16>,
    /// Project file with a program to run instead of the built-in bank service
    #[arg(long, value_name = "FILE")]
    project: Option<PathBuf>,
    #[command(flatten)]
    programs: ProjectFlags,
    #[command(flatten)]
    check: CheckFlag,
}

/// The flags of `verify jobs`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(JOBS_FAULTS)))]
pub(super) struct JobsRun {
    #[command(flatten)]
    run: RunFlags,
    /// Number of nodes: 1, 3, 5, 7 or 9
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
    /// Number of instances that run the jobs
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=20))]
    instances: u16,
    /// Which processes to kill, suspend, partition and restart
    #[arg(long, value_enum, default_value_t, value_name = "WHICH")]
    target: Role,
    /// Jobs per second; each takes at least two seconds
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100))]
    rate: u64,
}

/// The flags of `verify cells`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(CELLS_FAULTS)))]
pub(super) struct CellsRun {
    #[command(flatten)]
    broker: BrokerFlags,
    #[command(flatten)]
    run: RunFlags,
    /// Number of cells; defaults to 2, or 3 with --grow
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(2..=i64::from(RUN_CELLS_MAX)))]
    cells: Option<u16>,
    /// Start with a plain cluster, convert it to cell 1 under load, add the other cells, and keep moving partitions
    #[arg(long)]
    grow: bool,
    /// Number of nodes in each cell: 1, 3, 5, 7 or 9
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
    /// Which nodes to kill and suspend
    #[arg(long, value_enum, default_value_t = Role::Leader, value_name = "WHICH")]
    target: Role,
    #[command(flatten)]
    load: BankLoadFlags,
}

/// The flags of `verify broker`.
#[derive(Debug, Args)]
#[command(mut_arg("faults", offer(BROKER_FAULTS)))]
#[command(group(
    ArgGroup::new("of_program")
        .args(["publish", "check", "program"])
        .multiple(true)
        .requires_all(["publish", "program"])
        .conflicts_with_all(["topic", "rate", "keys", "size", "handler_time", "workers"])
))]
pub(super) struct BrokerRun {
    #[command(flatten)]
    broker: BrokerFlags,
    #[command(flatten)]
    run: RunFlags,
    /// Number of processes that share the broker's events
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    processes: u16,
    #[command(flatten)]
    load: TestLoadFlags,
    /// Events to publish to your PROGRAM: a file with topic, type, rate, keys and data
    #[arg(long, value_name = "FILE")]
    publish: Option<PathBuf>,
    #[command(flatten)]
    check: CheckFlag,
    /// Program with your own services, which runs instead of the test services
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

/// The flags of every run.
#[derive(Debug, Args)]
struct RunFlags {
    // Each kind of run gives this flag its help and its parser.
    #[arg(long = "fault", value_name = "KIND:INTERVAL")]
    faults: Vec<PeriodicFault>,
    /// Skip the default faults; implied by a deploy, a canary, an upgrade or growth
    #[arg(long, conflicts_with = "faults")]
    no_faults: bool,
    /// Duration of the load
    #[arg(long = "for", default_value = "60s", value_parser = parse_duration, value_name = "DURATION")]
    wall: Duration,
    /// Seed for the fault schedule; random if omitted
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// New or empty data directory, kept after the run; defaults to a temporary one
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// The flags of a run on one cluster.
#[derive(Debug, Args)]
struct ClusterFlags {
    /// Number of nodes: 1, 3, 5, 7 or 9; defaults to 1, or the number in the project file
    #[arg(long, value_name = "N", value_parser = parse_n_nodes)]
    nodes: Option<u16>,
    /// Which processes to kill, suspend, partition and restart
    #[arg(long, value_enum, default_value_t, value_name = "WHICH")]
    target: Role,
    /// Add nodes under load until the cluster has this many
    #[arg(long, value_name = "N", value_parser = parse_n_nodes)]
    grow_to: Option<u16>,
    /// Test a rolling upgrade to this newer binary: roll back before the last node, then upgrade all nodes
    #[arg(long, conflicts_with = "grow_to", value_parser = parse_file, value_name = "BINARY")]
    upgrade_to: Option<PathBuf>,
}

/// The flags of a run at a broker.
#[derive(Debug, Args)]
struct BrokerFlags {
    /// URL of the broker, such as nats://127.0.0.1:4222
    url: String,
    /// Topic name on the broker; the topic must be empty. Defaults to a new topic
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
}

/// The flags for the programs of a project.
#[derive(Debug, Args)]
struct ProjectFlags {
    /// Replace a service's program, one instance at a time, in the middle third of the run; can be repeated
    ///
    /// A path replaces the program and keeps its arguments. Several words, as in 'catalog=python3 v2.py', replace the
    /// whole command and run in the project file's directory.
    #[arg(long, value_parser = parse_new_version, value_name = "SERVICE=PROGRAM")]
    deploy: Vec<NewVersion>,
    /// Run this version of a service in one extra instance during the middle third of the run; can be repeated
    #[arg(long, value_parser = parse_new_version, value_name = "SERVICE=PROGRAM")]
    canary: Vec<NewVersion>,
    /// Let the project's bridges, outboxes and webhooks use servers that are not among its dependencies
    #[arg(long)]
    allow_external: bool,
}

/// The flag for the effects of a user's program.
#[derive(Debug, Args)]
struct CheckFlag {
    /// Shell command that checks the effects once all events are settled; the run fails unless it exits with 0
    ///
    /// All processes are still running, and TIDINGS_CLIENT__SERVER points to the nodes. Defaults to `check` in the
    /// publish file.
    #[arg(long = "check", id = "check", value_name = "COMMAND")]
    line: Option<String>,
}

/// The flags for the load of the three test services.
#[derive(Debug, Args)]
struct TestLoadFlags {
    /// Events per second
    #[arg(long, default_value_t = RATE, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Number of ordinary keys
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    keys: u64,
    /// Payload size per event, from 96 bytes to 256 KiB
    #[arg(long, default_value = "256", value_parser = parse_event_size)]
    size: u64,
    /// How long the slow service takes per event of a slow key, up to 5s
    #[arg(long, default_value = "200ms", value_parser = parse_handler_time, value_name = "DURATION")]
    handler_time: Duration,
    /// Workers per process for the slow service
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=GROUP_WORKERS_MAX as u64))]
    workers: u64,
}

/// The flags for the load of the bank.
#[derive(Debug, Args)]
struct BankLoadFlags {
    /// Events per second
    #[arg(long, default_value_t = RATE, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Number of accounts; four of them are hot
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(4..=1_000_000))]
    accounts: u32,
}

impl Default for Run {
    fn default() -> Self {
        Self::parse_from(["verify", DEFAULT_KIND])
    }
}

impl From<Run> for Scenario {
    fn from(run: Run) -> Self {
        match run {
            Run::Cluster(ClusterRun { run, cluster, instances, load }) => {
                let host = instances.map_or(Host::Nodes, Host::Instances);
                run.on_cluster(load.into_load(), host, cluster)
            }
            Run::Program(ProgramRun { publish, run, cluster, check, program }) => {
                let scenario = run.on_cluster(Load::File(publish), Host::Program(program), cluster);
                Self { check: check.line, ..scenario }
            }
            Run::Project(ProjectRun { file, publish, run, cluster, programs, check }) => {
                let load = Load::File(publish.unwrap_or_else(|| file.with_file_name(PUBLISH_FILE)));
                Self {
                    check: check.line,
                    ..run.on_cluster(load, programs.into_host(file), cluster)
                }
            }
            Run::Bank(BankRun {
                run,
                cluster,
                load,
                retention,
                restore,
                instances,
                project,
                programs,
                check,
            }) => {
                let load =
                    Load::Bank(BankLoad { retention, has_restore: restore, ..load.into_bank() });
                let host = match project {
                    Some(file) => programs.into_host(file),
                    None => instances.map_or(Host::Nodes, Host::Instances),
                };
                Self { check: check.line, ..run.on_cluster(load, host, cluster) }
            }
            Run::Jobs(JobsRun { run, nodes, instances, target, rate }) => {
                let cluster =
                    ClusterFlags { nodes: Some(nodes), target, grow_to: None, upgrade_to: None };
                run.on_cluster(Load::Jobs { rate }, Host::Instances(instances), cluster)
            }
            Run::Cells(CellsRun { broker, run, cells, grow, nodes, target, load }) => {
                let broker = broker.into_topic();
                let n_cells = cells.unwrap_or(if grow { 3 } else { 2 });
                let layout = Layout::Cells { broker, n_cells, n_nodes: nodes, grows: grow };
                Self {
                    target,
                    ..run.into_scenario(Load::Bank(load.into_bank()), Host::Nodes, layout)
                }
            }
            Run::Broker(BrokerRun { broker, run, processes, load, publish, check, program }) => {
                let layout = Layout::Broker { broker: broker.into_topic(), n_processes: processes };
                let scenario = match publish {
                    Some(file) => {
                        run.into_scenario(Load::File(file), Host::Program(program), layout)
                    }
                    None => run.into_scenario(load.into_load(), Host::Nodes, layout),
                };
                Self { check: check.line, ..scenario }
            }
        }
    }
}

impl RunFlags {
    fn into_scenario(self, load: Load, host: Host, layout: Layout) -> Scenario {
        let Self { faults, no_faults, wall, seed, data } = self;
        let chosen_faults = (no_faults || !faults.is_empty()).then_some(faults);
        Scenario {
            seed,
            wall,
            data,
            load,
            host,
            layout,
            chosen_faults,
            target: Role::Any,
            check: None,
        }
    }

    fn on_cluster(self, load: Load, host: Host, cluster: ClusterFlags) -> Scenario {
        let ClusterFlags { nodes, target, grow_to, upgrade_to } = cluster;
        let layout = Layout::Cluster { n_nodes: nodes, grow_to, upgrade_to };
        Scenario { target, ..self.into_scenario(load, host, layout) }
    }
}

impl BrokerFlags {
    fn into_topic(self) -> BrokerTopic {
        BrokerTopic { url: self.url, topic: self.topic }
    }
}

impl ProjectFlags {
    fn into_host(self, file: PathBuf) -> Host {
        let Self { deploy: deploys, canary: canaries, allow_external: allows_external } = self;
        Host::Project(ProjectHost { file, allows_external, deploys, canaries })
    }
}

impl TestLoadFlags {
    fn into_load(self) -> Load {
        let Self { rate, keys: n_keys, size: event_bytes, handler_time, workers: n_workers } = self;
        Load::Test(TestLoad { rate, n_keys, event_bytes, handler_time, n_workers })
    }
}

impl BankLoadFlags {
    fn into_bank(self) -> BankLoad {
        BankLoad { rate: self.rate, n_accounts: self.accounts, retention: None, has_restore: false }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The faults of a command line, or why it is refused.
    fn faults(line: &str) -> Result<String, String> {
        let run = Run::try_parse_from(format!("verify {line}").split(' '));
        let scenario = Scenario::from(run.map_err(|error| error.to_string())?);
        let faults = scenario.faults(None).map_err(|error| error.to_string())?;
        Ok(faults.iter().map(PeriodicFault::to_string).collect::<Vec<_>>().join(" "))
    }

    /// A run that measures one kind of fault or change must get no other kind.
    #[test]
    fn a_run_has_its_usual_faults_unless_it_names_faults_or_a_change() {
        for (line, expected) in [
            ("cluster", "kill:15s outage:30s"),
            ("cluster --instances 3", "kill:15s break:20s outage:30s"),
            ("program --publish verify.toml -- shop", "kill:15s"),
            ("project", "kill:15s"),
            ("bank", "kill:15s"),
            ("jobs", "kill:15s partition:20s"),
            ("cells nats://broker", "kill:15s kill-all:40s"),
            ("broker nats://broker", "kill:15s"),
            ("broker nats://broker --publish verify.toml -- shop", "kill:15s"),
            ("cluster --fault pause:5s --fault outage:9s", "pause:5s outage:9s"),
            ("cluster --no-faults", ""),
            ("cluster --grow-to 3", ""),
            ("cells nats://broker --grow", ""),
            ("project --deploy a=b", ""),
            ("bank --project p.toml --canary a=b --fault kill:3s", "kill:3s"),
        ] {
            assert_eq!(faults(line).as_deref(), Ok(expected), "{line}");
        }
    }

    #[test]
    fn what_cannot_take_effect_is_refused() {
        for (line, reason) in [
            ("cluster --fault kill:1s --fault kill:2s", "named twice"),
            ("cluster --fault kill:1s --no-faults", "cannot be used with"),
            ("cluster --fault scale:1s", "no instances to scale"),
            ("cluster --fault partition:1s", "no links to cut"),
            ("cluster --fault break:1s", "needs a healthy process"),
            ("cluster --target follower", "no follower"),
            ("cluster --deploy a=b", "unexpected argument"),
            ("cluster --size 95", "is not between"),
            ("bank --deploy a=b", "--project"),
            ("broker nats://broker --rate 5 -- shop", "cannot be used with"),
            ("project --rate 5", "unexpected argument"),
            ("cells nats://broker --fault partition:1s", "it has kill, kill-all, pause, restart"),
            ("broker nats://broker --fault rejoin:1s --fault restart:1s", "in turn"),
        ] {
            let error = faults(line).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn the_default_run_has_the_test_services_on_one_node() {
        let scenario = Scenario::from(Run::default());
        assert!(matches!(scenario.load, Load::Test(_)));
        assert_eq!(scenario.n_nodes(None), 1);
    }
}
