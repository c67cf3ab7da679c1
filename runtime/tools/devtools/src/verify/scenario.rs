//! What a run consists of: its load, the processes that handle it, and its faults.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tidings_command::error::CliError;
use tidings_launcher::project::Project;
use tidings_types::cell::{Cell, PARTITIONS_MAX, Partitioner};

use crate::harness::bank::moves::MOVE_PARTITIONS;
use crate::harness::schedule::Role;
use crate::verify::faults::{FaultKind, PeriodicFault};
use crate::verify::project::NewVersion;

const USUAL_KILL: PeriodicFault = FaultKind::Kill.every_secs(15);
const USUAL_PARTITION: PeriodicFault = FaultKind::Partition.every_secs(20);
const USUAL_BREAK: PeriodicFault = FaultKind::Break.every_secs(20);
const USUAL_OUTAGE: PeriodicFault = FaultKind::Outage.every_secs(30);
const USUAL_KILL_OF_CELL: PeriodicFault = FaultKind::KillAll.every_secs(40);
const PARTITIONS_PER_CELL: u16 = 2 * MOVE_PARTITIONS;
/// The most cells of a run.
pub(super) const RUN_CELLS_MAX: u16 = PARTITIONS_MAX / PARTITIONS_PER_CELL;

/// A run, as the user has asked for it.
pub(super) struct Scenario {
    pub(super) seed: Option<u64>,
    /// The duration of the load.
    pub(super) wall: Duration,
    /// The data directory, if it is to be kept.
    pub(super) data: Option<PathBuf>,
    pub(super) load: Load,
    pub(super) host: Host,
    pub(super) layout: Layout,
    /// The faults that the user has chosen, or `None` for the usual faults of this kind of run.
    pub(super) chosen_faults: Option<Vec<PeriodicFault>>,
    pub(super) target: Role,
    /// The shell command that checks the effects in the end.
    pub(super) check: Option<String>,
}

/// The events of a run, which also decide how it is judged.
pub(super) enum Load {
    Test(TestLoad),
    Bank(BankLoad),
    /// The events of a publish file, for the user's services.
    File(PathBuf),
    /// So many jobs with steps in each second. Their instances get a new version during the run.
    Jobs {
        rate: u64,
    },
}

/// The events for the three test services.
pub(super) struct TestLoad {
    pub(super) rate: u64,
    pub(super) n_keys: u64,
    pub(super) event_bytes: u64,
    pub(super) handler_time: Duration,
    pub(super) n_workers: u64,
}

/// The transfers between the accounts of the bank.
pub(super) struct BankLoad {
    pub(super) rate: u64,
    pub(super) n_accounts: u32,
    pub(super) retention: Option<Duration>,
    pub(super) has_restore: bool,
}

/// Where the services run.
pub(super) enum Host {
    /// The services of the load run in the nodes.
    Nodes,
    /// The services of the load run in this many instances.
    Instances(u16),
    /// Each node is the user's program, which has this command line.
    Program(Vec<String>),
    Project(ProjectHost),
}

/// The programs of a project file, which run as instances.
pub(super) struct ProjectHost {
    pub(super) file: PathBuf,
    pub(super) allows_external: bool,
    pub(super) deploys: Vec<NewVersion>,
    pub(super) canaries: Vec<NewVersion>,
}

/// The processes that store the events, or share them at a broker.
pub(super) enum Layout {
    /// One cluster. Without a number of nodes, it has those of the project file, or one.
    Cluster { n_nodes: Option<u16>, grow_to: Option<u16>, upgrade_to: Option<PathBuf> },
    /// Processes that share the topics of a broker, and are no cluster.
    Broker { broker: BrokerTopic, n_processes: u16 },
    /// Clusters of `n_nodes` nodes each. A run that `grows` begins with one plain cluster.
    Cells { broker: BrokerTopic, n_cells: u16, n_nodes: u16, grows: bool },
}

/// A broker, and the name of the run's topic there unless the run creates a new one.
pub(super) struct BrokerTopic {
    pub(super) url: String,
    pub(super) topic: Option<String>,
}

impl Scenario {
    pub(super) const fn project(&self) -> Option<&ProjectHost> {
        match &self.host {
            Host::Project(project) => Some(project),
            Host::Nodes | Host::Instances(_) | Host::Program(_) => None,
        }
    }

    /// The number of instances of the test services or the bank.
    pub(super) const fn n_test_instances(&self) -> Option<u16> {
        match self.host {
            Host::Instances(n_instances) => Some(n_instances),
            Host::Nodes | Host::Program(_) | Host::Project(_) => None,
        }
    }

    pub(super) fn publish_file(&self) -> Option<&Path> {
        match &self.load {
            Load::File(file) => Some(file),
            Load::Test(_) | Load::Bank(_) | Load::Jobs { .. } => None,
        }
    }

    pub(super) const fn broker(&self) -> Option<&BrokerTopic> {
        match &self.layout {
            Layout::Cluster { .. } => None,
            Layout::Broker { broker, .. } | Layout::Cells { broker, .. } => Some(broker),
        }
    }

    pub(super) const fn grow_to(&self) -> Option<u16> {
        match self.layout {
            Layout::Cluster { grow_to, .. } => grow_to,
            Layout::Broker { .. } | Layout::Cells { .. } => None,
        }
    }

    pub(super) fn upgrade_to(&self) -> Option<&Path> {
        match &self.layout {
            Layout::Cluster { upgrade_to, .. } => upgrade_to.as_deref(),
            Layout::Broker { .. } | Layout::Cells { .. } => None,
        }
    }

    /// Whether a plain cluster grows into cells.
    pub(super) const fn grows_into_cells(&self) -> bool {
        matches!(self.layout, Layout::Cells { grows: true, .. })
    }

    /// The cells of the run, if it has any.
    pub(super) fn cells(&self) -> Vec<Cell> {
        let Layout::Cells { ref broker, n_cells, .. } = self.layout else { return Vec::new() };
        let n_partitions = n_cells * PARTITIONS_PER_CELL;
        let partitioner = Partitioner::of_url(&broker.url);
        let n_founders = if self.grows_into_cells() { 1 } else { n_cells };
        (1..=n_cells).map(|number| Cell { number, n_founders, n_partitions, partitioner }).collect()
    }

    /// The number of nodes with which the cluster or each cell starts, or of processes at a broker.
    pub(super) fn n_nodes(&self, project: Option<&Project>) -> u16 {
        match self.layout {
            Layout::Cluster { n_nodes, .. } => n_nodes.or_else(|| project?.nodes).unwrap_or(1),
            Layout::Broker { n_processes, .. } => n_processes,
            Layout::Cells { n_nodes, .. } => n_nodes,
        }
    }

    /// The faults of the run, once it is clear that each of them can hit something.
    pub(super) fn faults(&self, project: Option<&Project>) -> Result<Vec<PeriodicFault>, CliError> {
        let n_nodes = self.n_nodes(project);
        self.check_layout(n_nodes)?;
        let Some(faults) = &self.chosen_faults else { return Ok(self.usual_faults(n_nodes)) };
        for fault in faults {
            if faults.iter().filter(|other| other.kind == fault.kind).count() > 1 {
                let what = format!("the fault {} is named twice", fault.kind);
                return Err(CliError::Usage { what, help: "give each fault one interval" });
            }
            self.check_fault(fault.kind, faults, project)?;
        }
        Ok(faults.clone())
    }

    fn usual_faults(&self, n_nodes: u16) -> Vec<PeriodicFault> {
        let has_new_version =
            self.project().is_some_and(|it| !it.deploys.is_empty() || !it.canaries.is_empty());
        let grows = self.grow_to().is_some() || self.grows_into_cells();
        // A run that shows the effects of one change gets no faults unasked.
        if has_new_version || self.upgrade_to().is_some() || grows {
            return Vec::new();
        }
        match (&self.layout, &self.load) {
            (Layout::Cells { .. }, _) => vec![USUAL_KILL, USUAL_KILL_OF_CELL],
            (Layout::Cluster { .. }, Load::Test(_)) if self.runs_services_once(n_nodes) => {
                vec![USUAL_KILL, USUAL_OUTAGE]
            }
            (Layout::Cluster { .. }, Load::Test(_)) => vec![USUAL_KILL, USUAL_BREAK, USUAL_OUTAGE],
            (_, Load::Jobs { .. }) => vec![USUAL_KILL, USUAL_PARTITION],
            _ => vec![USUAL_KILL],
        }
    }

    fn check_layout(&self, n_nodes: u16) -> Result<(), CliError> {
        if self.grow_to().is_some_and(|n_grown| n_grown <= n_nodes) {
            return refuse(
                "the cluster already has that many nodes",
                "raise --grow-to, or lower --nodes",
            );
        }
        match self.target {
            Role::Follower if self.stays_lone(n_nodes) => {
                refuse("a single node has no follower to kill", "add --nodes 3")
            }
            Role::Instance if !self.has_instances() => refuse(
                "this run has no instances to kill",
                "choose another --target, or a run with --instances or a project",
            ),
            _ => Ok(()),
        }
    }

    fn check_fault(
        &self,
        kind: FaultKind,
        all: &[PeriodicFault],
        project: Option<&Project>,
    ) -> Result<(), CliError> {
        let n_nodes = self.n_nodes(project);
        match kind {
            FaultKind::KillDependency if project.is_none_or(|it| it.dependencies.is_empty()) => {
                refuse(
                    "this run has no dependency to kill",
                    "add [dependencies.NAME] to the project file",
                )
            }
            FaultKind::Partition if self.stays_lone(n_nodes) && !self.has_instances() => {
                refuse("a single node has no links to cut", "add --nodes 3")
            }
            FaultKind::Rejoin if all.iter().any(|it| it.kind == FaultKind::Restart) => refuse(
                "the faults rejoin and restart both stop each process in turn",
                "choose one of them",
            ),
            FaultKind::Replace if self.upgrade_to().is_some() => {
                refuse("no node can be replaced during an upgrade", "try each in a separate run")
            }
            FaultKind::Scale if !self.has_instances() => {
                refuse("this run has no instances to scale", "add --instances 3")
            }
            FaultKind::Break if self.runs_services_once(n_nodes) => refuse(
                "a broken process needs a healthy process alongside it",
                "add --nodes 3 or --instances 3",
            ),
            _ => Ok(()),
        }
    }

    const fn has_instances(&self) -> bool {
        matches!(self.host, Host::Instances(_) | Host::Project(_))
    }

    fn stays_lone(&self, n_nodes: u16) -> bool {
        self.grow_to().unwrap_or(n_nodes) == 1
    }

    /// Whether only one process runs the test services.
    fn runs_services_once(&self, n_nodes: u16) -> bool {
        self.n_test_instances().unwrap_or(n_nodes) == 1
    }
}

fn refuse(what: &str, help: &'static str) -> Result<(), CliError> {
    Err(CliError::Usage { what: what.to_owned(), help })
}
