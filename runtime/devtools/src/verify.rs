//! `tidings verify`: kills and pauses nodes under load, and checks that no acknowledged event was lost.

mod outages;

mod publishers;

mod report;

mod setup;

pub mod node;

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::ValueEnum;
use tidings::signals::ShutdownSignal;
use tidings_command::context::Context;
use tidings_command::context::parse_n_nodes;
use tidings_command::error::CliError;
use tidings_command::output::shell_quote;
use tidings_command::progress;
use tidings_config::quantity::{parse_duration, parse_size, show_duration};
use tidings_types::limits::GROUP_WORKERS_MAX;
use tidings_types::seam::{Rng, SplitMix};
use tidings_verify::history::jsonl;
use tidings_verify::verdict::check;

use crate::harness::broker::FAILING_GROUP;
use crate::harness::handler_script::{ATTEMPTS_MAX, dead_every};
use crate::harness::payload::{SIZE_MAX, SIZE_MIN};
use crate::harness::run::{self, RunPlan, Screen};
use crate::harness::schedule::{self, Fault, Faults, Role, ScheduledFault};
use crate::harness::workload::{Stream, TOPIC, Workload};
use crate::verify::report::{VerifyReport, VerifyResult};
use crate::verify::setup::{Broker, Dir, file_failed, free_name};

const FOLDER: &str = ".tidings/verify";
const KILL_INTERVAL: Duration = Duration::from_secs(15);
/// Longer than brokers wait for a process.
const BROKER_PAUSE: Duration = Duration::from_secs(10);
/// Handlers must end well within the time that a node waits for them when it stops.
const HANDLER_TIME_MAX: Duration = Duration::from_secs(5);
/// Short enough to remember.
const SEED_END: u64 = 1_000_000;

const ABOUT: &str = "\
Kill nodes under load and check that no event is lost

Each node runs in a child process with three services. One is slow, and one fails, panics, waits \
and dead-letters events on purpose; one key is hot, some are slow, and some always fail. \
This process publishes over HTTP; kills, pauses and restarts the nodes; and \
receives the start and end of every handler over a socket before the node can ack the event. After \
the load it waits until all events are settled, reads all topics and dead letters from every node, \
and checks the recorded history: .tidings/verify/SEED.jsonl";

const LIMITS: &str = "\
Limits: after SIGKILL the operating system still writes its page cache, so this test cannot detect a \
missing fdatasync. Lost writes, torn writes and disk errors are tested by crash enumeration, cut and \
slow networks by the simulator: `cargo run --release -p tidings-sim -- crash` and `-- run`.

A seed repeats the kills, pauses, keys and handler results, but not the timing inside the nodes. Exit \
codes: 0 no event lost, 1 a guarantee was violated or your program failed, 4 inconclusive.";

/// How to run it.
#[derive(Debug, clap::Args)]
#[command(about = ABOUT.lines().next(), long_about = ABOUT, after_long_help = LIMITS)]
pub struct Args {
    /// Number of nodes: 1, 3, 5, 7 or 9
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
    /// Broker that stores the events, such as nats://127.0.0.1:4222; killed processes lose their data
    #[arg(long, value_name = "URL", conflicts_with_all = ["nodes", "grow_to", "replace_every", "kill_all_every"])]
    broker: Option<String>,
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
    /// Events per second
    #[arg(long, default_value_t = 500, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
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
    /// Interval between SIGKILLs, varied by 30 %; 0s disables them; by default 15s, or 0s if nodes are restarted, replaced or added
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    kill_every: Option<Duration>,
    /// Which nodes are killed and paused
    #[arg(long, value_enum, default_value_t = Victims::Any, value_name = "WHICH")]
    kill: Victims,
    /// Interval between SIGKILLs to all nodes at once; 0s disables them
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    kill_all_every: Duration,
    /// Interval between SIGSTOPs of up to 1.5 s; 0s disables them
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    pause_every: Duration,
    /// Restart one node after the other at this interval, as for an update
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    restart_rolling: Duration,
    /// Interval at which a node is lost with its data and replaced by a new one; 0s disables that
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    replace_every: Duration,
    /// Add nodes under load until the cluster has this many
    #[arg(long, value_name = "N", value_parser = parse_n_nodes)]
    grow_to: Option<u16>,
    /// Data directory, new or empty, which is kept; by default a temporary one
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Events to publish to the services of PROGRAM: a file with topic, type, rate, keys and data
    ///
    /// The run fails if no handler ran for a type or in a group, or if a group has dead letters. A
    /// section [group.NAME] of the file can allow `dead_letters = 10` and `idle = true`.
    #[arg(long, value_name = "FILE", requires = "program")]
    publish: Option<PathBuf>,
    /// Check this recorded history instead of running nodes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "data"])]
    history: Option<PathBuf>,
    /// Program with your own services, which each node runs, built on Node::from_env()
    #[arg(last = true, value_name = "PROGRAM", requires = "publish")]
    program: Vec<String>,
}

impl Args {
    fn kill_interval(&self) -> Duration {
        let is_changing = !(self.restart_rolling + self.replace_every + self.join_every).is_zero()
            || self.broker.is_some() && !self.pause_every.is_zero()
            || self.grow_to.is_some();
        let usual = if is_changing { Duration::ZERO } else { KILL_INTERVAL };
        self.kill_every.unwrap_or(usual)
    }
}

/// Which nodes are killed and paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Victims {
    Leader,
    Follower,
    Any,
}

/// Runs the command.
pub fn run(context: &Context, args: Args) -> Result<(), CliError> {
    if let Some(history) = &args.history {
        return print_report(context, check_history(history)?);
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let seed = args.seed.unwrap_or_else(random_seed);
    let (plan, _dir, _held) = plan(&args, seed)?;
    let (output, history) = (&context.output, plan.history.clone());
    output.hint(&format!(
        "{}, fdatasync before each ack   seed {seed}\n{} events/s for {}, {} faults planned",
        match (&args.broker, args.nodes) {
            (Some(_), _) => format!("{} processes at a broker", args.processes),
            (None, 1) => "one node".to_owned(),
            (None, n_nodes) => format!("{n_nodes} nodes"),
        },
        plan.workload.rate(),
        show_duration(args.wall),
        plan.planned.len()
    ));
    let screen = Screen {
        say: &|line| output.hint(line),
        bar: &|n_steps, unit| progress::bar(output, n_steps, unit),
    };
    let doubts = runtime.block_on(async {
        let mut signal = ShutdownSignal::listen(Duration::MAX)?;
        run::run(plan, screen, signal.wait()).await.map_err(|error| file_failed(&history, &error))
    })?;
    output.hint("checking the history");
    let mut report = check_history(&history)?;
    doubts.into_iter().for_each(|doubt| report.add_inconclusive(doubt));
    print_report(context, report.with_command(command(&args, seed)))
}

fn plan(args: &Args, seed: u64) -> Result<(RunPlan, Dir, File), CliError> {
    let dir = Dir::new(args.data.as_deref())?;
    let folder = Path::new(FOLDER);
    fs::create_dir_all(folder).map_err(|error| file_failed(folder, &error))?;
    let (name, held) = free_name(folder, seed)?;
    let Args { rate, wall, keys, size, .. } = *args;
    let (streams, allowed) = match args.publish.as_deref().map(publishers::read).transpose()? {
        Some(file) => (file.publish, Some(file.group)),
        None => (vec![Stream::of_own(rate, keys, size)], None),
    };
    let workload = Workload { seed, wall, streams };
    let n_first = if args.broker.is_some() { args.processes } else { args.nodes };
    let faults = Faults {
        n_nodes: n_first,
        kill_interval: args.kill_interval(),
        kill_all_interval: args.kill_all_every,
        pause_interval: args.pause_every,
        pause: if args.broker.is_some() { BROKER_PAUSE } else { Duration::ZERO },
        restart_interval: args.restart_rolling + args.join_every,
        restart_down: args.join_every / 2,
        replace_interval: args.replace_every,
        n_joining: args.grow_to.unwrap_or_default().saturating_sub(args.nodes),
        role: match args.kill {
            Victims::Leader => Role::Leader,
            Victims::Follower => Role::Follower,
            Victims::Any => Role::Any,
        },
    };
    let planned = schedule::plan(seed, args.wall, faults);
    let attempts_max = if args.program.is_empty() { ATTEMPTS_MAX } else { 0 };
    let joins = |planned: &&ScheduledFault| matches!(planned.fault, Fault::Join | Fault::Replace);
    let n_later = planned.iter().filter(joins).count() as u16;
    let program = program(args, &workload)?;
    let (log, mut dead_letters) = (folder.join(&name), None);
    // A broker keeps the topics of earlier runs.
    let new_name = |topic: &str| format!("tidings-verify-{seed}-{}-{topic}", std::process::id());
    let there = |topic: &str| args.topic.clone().unwrap_or_else(|| new_name(topic));
    let broker = args.broker.clone().map(|url| {
        let topics = workload.streams.iter().map(|stream| &stream.topic);
        let topics: Vec<_> = topics.map(|topic| format!("{topic}={}", there(topic))).collect();
        Broker { url, topics: topics.join(",") }
    });
    if let Some(broker) = &broker {
        let (topic, files) = (there(TOPIC), (&dir, log.as_path()));
        dead_letters = Some(setup::dead_letters(broker, &topic, FAILING_GROUP, files)?);
    }
    let nodes = setup::nodes((n_first, n_later), broker.as_ref(), program, &dir, &log)?;
    let history = folder.join(format!("{name}.jsonl"));
    let plan =
        RunPlan { workload, planned, nodes, n_first, attempts_max, allowed, history, dead_letters };
    Ok((plan, dir, held))
}

/// The command that each node runs: the services of this test, or the user's program.
fn program(args: &Args, workload: &Workload) -> Result<Vec<String>, CliError> {
    if !args.program.is_empty() {
        return Ok(args.program.clone());
    }
    let own = std::env::current_exe()?.display().to_string();
    let dead_every = dead_every(workload.n_events(), args.size).to_string();
    let seed = workload.seed.to_string();
    let flags = ["verify-node", "--seed", &seed, "--dead-every", &dead_every];
    let program = std::iter::once(own).chain(flags.map(str::to_owned));
    let program = program.chain([
        format!("--handler-ms={}", args.handler_time.as_millis()),
        format!("--workers={}", args.workers),
    ]);
    let program = program.chain(args.broker.iter().map(|_| "--broker".to_owned()));
    Ok(program.collect())
}

fn check_history(history: &Path) -> Result<VerifyReport, CliError> {
    let file = File::open(history).map_err(|error| file_failed(history, &error))?;
    let loaded = jsonl::load(BufReader::with_capacity(1 << 20, file));
    let loaded = loaded.map_err(|error| file_failed(history, &error))?;
    let verdict = check(&loaded.lines);
    Ok(VerifyReport::new(&loaded.lines, &verdict, history))
}

fn print_report(context: &Context, report: VerifyReport) -> Result<(), CliError> {
    context.output.one(&report, VerifyReport::text)?;
    let (exit, help) = match report.verdict {
        VerifyResult::Pass => return Ok(()),
        VerifyResult::Fail => {
            let details =
                "the history has the details; `tidings verify --history FILE` checks it again";
            (1, report.help().unwrap_or(details))
        }
        VerifyResult::Inconclusive => {
            (4, "the run was inconclusive; repeat it with a longer --for")
        }
    };
    let (code, what) = ("T0611", report.why());
    Err(CliError::Node { exit, code, what, help: help.to_owned() })
}

/// The command line that repeats this run, without default values.
fn command(args: &Args, seed: u64) -> String {
    let victims = args.kill.to_possible_value().expect("no value is skipped");
    let asked = [
        ("nodes", args.nodes.to_string(), "1"),
        ("broker", args.broker.clone().unwrap_or_default(), ""),
        ("topic", args.topic.clone().unwrap_or_default(), ""),
        ("processes", args.processes.to_string(), "3"),
        ("join-every", show_duration(args.join_every), "0s"),
        ("for", show_duration(args.wall), "1m"),
        ("rate", args.rate.to_string(), "500"),
        ("keys", args.keys.to_string(), "100"),
        ("size", args.size.to_string(), "256"),
        ("handler-time", show_duration(args.handler_time), "200ms"),
        ("workers", args.workers.to_string(), "16"),
        ("kill-every", show_duration(args.kill_interval()), "15s"),
        ("kill", victims.get_name().to_owned(), "any"),
        ("kill-all-every", show_duration(args.kill_all_every), "0s"),
        ("pause-every", show_duration(args.pause_every), "0s"),
        ("restart-rolling", show_duration(args.restart_rolling), "0s"),
        ("replace-every", show_duration(args.replace_every), "0s"),
        ("grow-to", args.grow_to.unwrap_or_default().to_string(), "0"),
    ];
    let asked = asked.iter().filter(|(_, value, default)| value != default);
    let flags: String =
        asked.map(|(name, value, _)| format!(" --{name} {}", shell_quote(value))).collect();
    let Some(publish) = &args.publish else {
        return format!("tidings verify --seed {seed}{flags}");
    };
    let publish = shell_quote(&publish.to_string_lossy());
    let program: String =
        args.program.iter().map(|word| format!(" {}", shell_quote(word))).collect();
    format!("tidings verify --seed {seed}{flags} --publish {publish} --{program}")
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
    if HANDLER_TIME_MAX < time {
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
        for bad in [["--size", "95"], ["--size", "1MiB"], ["--rate", "0"], ["--for", "soon"]] {
            let line = [["verify"].as_slice(), &bad].concat();
            assert!(Line::try_parse_from(line).is_err(), "{bad:?}");
        }
    }
}
