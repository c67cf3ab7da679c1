//! `tidings verify`: kills, suspends and cuts off nodes and instances under load, and checks that no acknowledged event was lost.
//!
//! The flags describe a scenario. It becomes a plan, the harness carries that out and records a history, and the history
//! gets a verdict. This file takes a run through these steps.

// Each module uses only the modules above it.
mod good_events;

mod outages;

mod publishers;

mod report;

mod setup;

mod bank;

mod jobs;

mod verdict;

mod system;

mod project;

mod faults;

mod scenario;

mod flags;

mod plan;

mod repeat;

pub mod node;

use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use tidings::signals::ShutdownSignal;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};
use tidings_command::progress;
use tidings_config::quantity::show_duration;
use tidings_launcher::process_tree::kill_descendants;
use tidings_launcher::project::Project;
use tidings_types::seam::{Rng, SplitMix};

use crate::harness::bank::run::{self as bank_run, BankPlan};
use crate::harness::jobs::run as jobs_run;
use crate::harness::nemesis::ServiceSetup;
use crate::harness::run::{self, RunPlan, Screen};
use crate::interruption;
use crate::verify::flags::{DEFAULT_KIND, Run};
use crate::verify::plan::PreparedRun;
use crate::verify::scenario::{BankLoad, Layout, Load, Scenario};
use crate::verify::setup::file_failed;
use crate::verify::verdict::Recording;

/// The end of the range of random seeds, which keeps them short enough to remember.
const SEED_END: u64 = 1_000_000;

const ABOUT: &str = "\
Kill nodes under load and check that no event is lost

Each node and instance runs in a child process. This process publishes over HTTP; kills, suspends and \
restarts the others; cuts and delays their links through proxies, without root; and receives the start and \
end of every handler over a socket before the node can ack the event. After the load it waits until all events \
are settled, reads all topics and dead letters from every node, and checks the recorded history: \
.tidings/verify/SEED.jsonl";

const EXAMPLES: &str = "\
Examples:
  tidings verify                        # one minute of `verify cluster`, on one node
  tidings verify cluster --nodes 3 --fault kill:5s --fault partition:10s --target leader
  tidings verify project --for 5m --fault kill:10s --fault scale:20s";

const LIMITS: &str = "\
Limits: after SIGKILL the operating system still writes its page cache, so this test cannot detect a \
missing fdatasync. Lost writes, torn writes and disk errors are tested by crash enumeration: \
`cargo run --release -p tidings-sim -- crash`.

A seed repeats the faults, keys and handler results, but not the timing inside the nodes. Exit \
codes: 0 no event lost, 1 a guarantee was violated or your program failed, 4 inconclusive.";

/// The command line of `tidings verify`.
#[derive(Debug, clap::Args)]
#[command(about = ABOUT.lines().next(), long_about = ABOUT)]
#[command(after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n\n{LIMITS}"))]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
enum Command {
    #[command(flatten)]
    Run(Run),
    /// Recheck the recorded history of an earlier run
    History {
        /// History file, such as .tidings/verify/8123.jsonl
        file: PathBuf,
        /// The history is from `verify bank` or `verify cells`, and the books are next to it
        #[arg(long)]
        bank: bool,
        /// The history is from `verify jobs`, and the ledger is next to it
        #[arg(long, conflicts_with = "bank")]
        jobs: bool,
    },
}

/// Runs the command.
pub fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let output = &context.output;
    let signal = &mut interruption::listen(output, Duration::MAX, kill_descendants)?;
    match args.command {
        None => carry_out(output, &Run::default().into(), Some(DEFAULT_KIND), signal),
        Some(Command::Run(run)) => carry_out(output, &run.into(), None, signal),
        Some(Command::History { file, bank, jobs }) => {
            let recording =
                Recording { history: &file, doubts: Vec::new(), repeat_command: None, signal };
            if bank {
                recording.judge_books(output)
            } else if jobs {
                recording.judge_jobs(output)
            } else {
                recording.judge_deliveries(output)
            }
        }
    }
}

/// Plans, records and judges a run. `implied_kind` is the kind of run if the command line does not name it.
fn carry_out(
    output: &Output,
    scenario: &Scenario,
    implied_kind: Option<&str>,
    signal: &mut ShutdownSignal,
) -> Result<(), CliError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let project = scenario.project().map(|host| Project::load(&host.file)).transpose()?;
    let project = project.map(Project::with_secrets).transpose()?;
    let faults = scenario.faults(project.as_ref())?;
    if let Some(build) = project.as_ref().and_then(|project| project.build.as_ref()) {
        output.hint(&format!("build: {}", build.line));
        runtime.block_on(async {
            // Dropping the build would kill only its shell, so its future must outlive the search for descendants.
            let mut building = pin!(build.run());
            tokio::select! {
                biased;
                () = signal.wait() => {
                    kill_descendants();
                    Err(interruption::without_report(output))
                }
                built = &mut building => built.map_err(CliError::from),
            }
        })?;
    }
    let seed = scenario.seed.unwrap_or_else(random_seed);
    let PreparedRun { plan, dir, name_lock: _name_lock } =
        plan::prepare(scenario, &faults, project.as_ref(), seed)?;
    announce(output, scenario, &plan);

    let arguments = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let new_seed = scenario.seed.is_none().then_some(seed);
    let repeat_command = Some(repeat::command_line(arguments, implied_kind, new_seed));
    let history = &plan.history.clone();
    let screen = Screen {
        say: &|line| output.hint(line),
        bar: &|n_steps, unit| progress::bar(output, n_steps, unit),
    };
    let failed = |error| file_failed(history, &error);
    match scenario.load {
        Load::Bank(BankLoad { n_accounts, retention, has_restore, .. }) => {
            let restore = has_restore.then(|| setup::restore(&dir, history)).transpose()?;
            let cells = scenario.cells();
            let bank = BankPlan { n_accounts, retention, restore, cells };
            let ran = runtime.block_on(bank_run::run(plan, &bank, screen, signal.wait()));
            let (books, doubts) = ran.map_err(failed)?;
            output.hint("checking the books");
            bank::save(history, &books)?;
            Recording { history, doubts, repeat_command, signal }.judge_books(output)
        }
        Load::Jobs { .. } => {
            let ran = runtime.block_on(jobs_run::run(plan, screen, signal.wait()));
            let doubts = ran.map_err(failed)?;
            output.hint("checking the ledger");
            Recording { history, doubts, repeat_command, signal }.judge_jobs(output)
        }
        Load::Test(_) | Load::File(_) => {
            let doubts = runtime.block_on(run::run(plan, screen, signal.wait())).map_err(failed)?;
            output.hint("checking the history");
            Recording { history, doubts, repeat_command, signal }.judge_deliveries(output)
        }
    }
}

/// Tells the user what is about to happen.
fn announce(output: &Output, scenario: &Scenario, plan: &RunPlan) {
    let processes = match (&scenario.layout, plan.system.n_first) {
        (Layout::Cluster { .. }, 1) => "one node".to_owned(),
        (Layout::Cluster { .. }, n_nodes) => format!("{n_nodes} nodes"),
        (Layout::Broker { .. }, n_processes) => format!("{n_processes} processes at a broker"),
        (Layout::Cells { n_cells, grows: true, .. }, n_nodes) => {
            format!("a cluster of {} grows to {n_cells} cells", count_noun(n_nodes.into(), "node"))
        }
        (Layout::Cells { n_cells, .. }, n_nodes) => format!("{n_nodes} nodes in {n_cells} cells"),
    };
    let load = match plan.workload.rate() {
        0 => "your load".to_owned(),
        rate => format!("{rate} events/s"),
    };
    output.hint(&format!(
        "{processes}, fdatasync before each ack   seed {}\n{load} for {}, {} planned",
        plan.workload.seed,
        show_duration(scenario.wall),
        count_noun(plan.planned.len() as u64, "fault")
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
}

fn random_seed() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let noise = time.as_nanos() as u64 ^ u64::from(std::process::id()) << 40;
    SplitMix::new(noise).below(SEED_END)
}
