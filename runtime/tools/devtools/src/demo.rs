//! `tidings demo`: runs the example services under load, kills nodes, and checks that nothing was lost.

mod cluster;

mod traffic;

mod story;

mod report;

use std::future::pending;
use std::process::Command;
use std::time::{Duration, Instant};

use tidings::Node;
use tidings::signals::ShutdownSignal;
use tidings_bridges::Bridges;
use tidings_client::NodeClient;
use tidings_command::context::{Context, NodeFlags, parse_n_nodes};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, shell_quote};
use tidings_command::process;
use tidings_config::config::Config;
use tidings_config::load;
use tidings_config::load::Loaded;
use tidings_config::origin::Origin;
use tidings_config::quantity::{parse_duration, show_duration};
use tokio::time::{sleep, sleep_until};

use crate::demo::report::{Backlog, DemoReport, Results};
use crate::demo::story::Story;
use crate::demo::traffic::Traffic;
use crate::interruption;

const DATA_DIR: &str = ".tidings/demo";
const KILL_INTERVAL: Duration = Duration::from_secs(8);
/// How long a demo with kills runs by default.
const CHAOS_DURATION: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    story: Option<Story>,
    /// Open the dashboard in a browser
    #[arg(long)]
    open: bool,
    /// Simulated sign-ups per second; 0 for none
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u64).range(0..=100_000))]
    rate: u64,
    /// Number of nodes: 1, 3, 5, 7 or 9
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
    /// Kill the leader this often; 0s for never [default: 8s, except with one node]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    kill_every: Option<Duration>,
    /// Stop after this time, and give a verdict [default: 1m with kills, otherwise never]
    #[arg(long = "for", value_parser = parse_duration, value_name = "DURATION")]
    wall: Option<Duration>,
    #[command(flatten)]
    flags: NodeFlags,
}

impl Args {
    fn kill_interval(&self) -> Option<Duration> {
        match self.kill_every {
            None if self.nodes > 1 => Some(KILL_INTERVAL),
            None | Some(Duration::ZERO) => None,
            Some(interval) => Some(interval),
        }
    }

    fn duration(&self) -> Option<Duration> {
        match self.wall {
            None if self.kill_interval().is_some() => Some(CHAOS_DURATION),
            wall => wall,
        }
    }

    /// Whether the demo only runs its services until it is stopped, as each node of the demo's cluster does.
    fn is_server(&self) -> bool {
        self.rate == 0 && self.duration().is_none()
    }

    /// Prints the verdict of a demo that has ended, and fails unless it passes.
    fn conclude(
        &self,
        report: Result<DemoReport, CliError>,
        output: &Output,
        signal: &ShutdownSignal,
    ) -> Result<(), CliError> {
        if self.is_server() {
            return report.map(drop);
        }
        let is_interrupted = signal.is_received();
        match report {
            Ok(report) => {
                report.with_ending(is_interrupted, self.kill_interval().is_some()).conclude(output)
            }
            Err(error) if is_interrupted => {
                output.warn(&error.to_string());
                Err(interruption::without_report(output))
            }
            Err(error) => Err(error),
        }
    }
}

/// Prints what happens, with the seconds since the sign-ups began.
struct Timeline<'a> {
    output: &'a Output,
    began: Instant,
}

impl Timeline<'_> {
    fn say(&self, text: &str) {
        self.output.hint(&format!("{:>6.1}s  {text}", self.began.elapsed().as_secs_f64()));
    }
}

/// Runs the command. It fails with exit code 1 if a sign-up was lost, and with 4 if it is inconclusive.
pub fn run(context: &Context, args: Args) -> Result<(), CliError> {
    if let Some(story) = args.story {
        return process::run(story::run(context, story));
    }
    let loaded = load(context.node_options(&args.flags).never_instance())?;
    process::start_logging(&loaded, "warn")?;
    if args.nodes > 1 {
        return process::run(cluster::run(context, args, loaded.config));
    }
    if args.kill_interval().is_some() {
        let what = "--kill-every needs at least 3 nodes".to_owned();
        return Err(CliError::Usage { what, help: "omit --nodes" });
    }
    process::run(run_one_node(context, args, with_own_directory(loaded)))
}

/// The configuration, with a default directory that differs from that of a real node in the same folder.
fn with_own_directory(loaded: Loaded) -> Config {
    let is_default = loaded.origin("node.data_dir") == Origin::Default;
    let mut config = loaded.config;
    if is_default {
        config.node.data_dir = DATA_DIR.into();
    }
    config
}

async fn run_one_node(context: &Context, args: Args, config: Config) -> Result<(), CliError> {
    let mut signal = if args.is_server() {
        ShutdownSignal::listen(config.node.drain_timeout)?
    } else {
        // The final check has its own deadlines.
        interruption::listen(&context.output, Duration::MAX, || {})?
    };
    let node = Node::with(config.clone()).bridges().map_err(process::not_started)?;
    let node = tidings_users::add_to(node);
    let node = tidings_analytics::add_to(tidings_notifications::add_to(node));
    let (running, _) = process::start(node).await?;
    let output = &context.output_of_node(&running);
    welcome(output, &args, &process::url(&running));

    let client_config = process::client_config(&config, &running);
    let client = NodeClient::new(&client_config);
    let timeline = Timeline { output, began: Instant::now() };
    let traffic = Traffic::start(&client, args.rate);
    show_progress(&timeline, &args, &client, &traffic, &mut signal).await;
    let report = Results::new(&[client_config]).check(&traffic.stop().await, 0).await;
    running.stop().await;
    args.conclude(report, output, &signal)
}

fn welcome(output: &Output, args: &Args, url: &str) {
    output.hint(&format!(
        "{url}   <- the dashboard\n\n\
         Three supervised services are running on {}:\n  \
           users          publishes {} simulated sign-ups per second\n  \
           notifications  sends a welcome mail for each\n  \
           analytics      counts them\n\n\
         To join in, open another terminal in this directory:",
        count_noun(args.nodes.into(), "node"),
        count(args.rate),
    ));
    explain_path(output);
    for command in
        ["tidings service tree", "tidings tail users", "tidings demo break notifications"]
    {
        output.hint(&format!("  {}", output.with_flags(command)));
    }
    output.hint(&format!("  curl {url}/users --json '{{\"email\":\"ada@example.org\"}}'\n"));
    if let Some(interval) = args.kill_interval() {
        output.hint(&format!(
            "Every {}, the demo kills the leader with SIGKILL.",
            show_duration(interval)
        ));
    }
    output.hint(&match args.duration() {
        Some(duration) => format!(
            "After {}, it checks that no sign-up was lost.\nCtrl-C stops it early, as inconclusive.\n",
            show_duration(duration)
        ),
        None => "It runs until you press Ctrl-C. Only a demo with --for can pass.\n".to_owned(),
    });
    if args.open {
        open_browser(output, url);
    }
}

/// Tells how to put this program on the `PATH`. After `cargo run`, no shell finds the suggested commands, and an
/// installation would build them again.
fn explain_path(output: &Output) {
    let is_from_path = std::env::args_os().next().is_some_and(|program| program == "tidings");
    if !is_from_path
        && let Ok(program) = std::env::current_exe()
        && let Ok(work_dir) = std::env::current_dir()
        && let Some(dir) = program.parent()
    {
        let dir = match dir.strip_prefix(work_dir) {
            Ok(relative) => format!("\"$PWD\"/{}", shell_quote(&relative.to_string_lossy())),
            Err(_) => shell_quote(&dir.to_string_lossy()),
        };
        output.hint(&format!("  export PATH={dir}:\"$PATH\""));
    }
}

/// Opens the dashboard. The address has been printed, in case there is no browser.
fn open_browser(output: &Output, url: &str) {
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    if let Err(error) = Command::new(program).arg(url).spawn() {
        output.hint(&format!("{program} did not start: {error}\nopen {url} yourself"));
    }
}

/// Prints progress until the demo's time is up, or a signal arrives.
async fn show_progress(
    timeline: &Timeline<'_>,
    args: &Args,
    client: &NodeClient,
    traffic: &Traffic,
    signal: &mut ShutdownSignal,
) {
    let report_progress = async {
        while timeline.output.is_for_people() {
            sleep(PROGRESS_INTERVAL).await;
            // This can fail during a failover. The next line makes up for it.
            if let Ok(Backlog { n_waiting, n_dead }) = Backlog::of_notifications(client).await {
                timeline.say(&format!(
                    "{} acknowledged, {} waiting, {}",
                    count_noun(traffic.n_acknowledged(), "sign-up"),
                    count_noun(n_waiting, "mail"),
                    count_noun(n_dead, "dead letter"),
                ));
            }
        }
        pending().await
    };
    let time_is_up = async {
        match args.duration() {
            Some(duration) => sleep_until((timeline.began + duration).into()).await,
            None => pending().await,
        }
    };
    tokio::select! {
        () = signal.wait() => {}
        () = time_is_up => {}
        () = report_progress => {}
    }
    timeline.say("checking every acknowledged sign-up");
}
