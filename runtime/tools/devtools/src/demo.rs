//! `tidings demo`: runs nodes with the three example services and simulated sign-ups over HTTP.

mod cluster;

mod traffic;

mod story;

mod report;

use std::process::Command;
use std::time::{Duration, Instant};

use tidings::Node;
use tidings::api::routes::ReadEvents;
use tidings::node::Running;
use tidings::signals::ShutdownSignal;
use tidings_bridges::Bridges;
use tidings_client::NodeClient;
use tidings_command::context::parse_n_nodes;
use tidings_command::context::{Context, NodeFlags};
use tidings_command::error::CliError;
use tidings_command::output::{Output, shell_quote};
use tidings_command::process;
use tidings_config::config::Config;
use tidings_config::load;
use tidings_config::load::Loaded;
use tidings_config::origin::Origin;
use tidings_config::quantity::parse_duration;

use crate::demo::report::{DemoCounts, DemoReport, Place};
use crate::demo::story::Story;
use crate::demo::traffic::Traffic;

const DATA_DIR: &str = ".tidings/demo";
const SHOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the services may take to handle the remaining sign-ups at the end.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// If other processes share the work: no work is left here when no mail was sent for this long.
const SHARED_SILENCE: Duration = Duration::from_secs(2);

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
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
    /// Kill one node of a cluster after the other, each for a moment; 0s for none
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "DURATION")]
    kill_every: Duration,
    /// Stop after this time
    #[arg(long = "for", value_parser = parse_duration, value_name = "DURATION")]
    wall: Option<Duration>,
    #[command(flatten)]
    flags: NodeFlags,
}

pub fn run(context: &Context, args: Args) -> Result<(), CliError> {
    if let Some(story) = args.story {
        return process::run(story::run(context, story));
    }
    let loaded = load(context.node_options(&args.flags).never_instance())?;
    process::start_logging(&loaded, "warn")?;
    if args.nodes > 1 {
        return process::run(cluster::run(context, args, loaded.config));
    }
    if !args.kill_every.is_zero() {
        let what = "--kill-every needs at least 3 nodes".to_owned();
        return Err(CliError::Usage { what, help: "add --nodes 3" });
    }
    process::run(demo(context, args, with_own_directory(loaded)))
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

async fn demo(context: &Context, args: Args, config: Config) -> Result<(), CliError> {
    let mut signal = ShutdownSignal::listen(config.node.drain_timeout)?;
    let node = Node::with(config.clone()).bridges().map_err(process::not_started)?;
    let node = tidings_users::add_to(node);
    let node = tidings_analytics::add_to(tidings_notifications::add_to(node));
    let (running, duration) = process::start(node).await?;
    let output = &context.output_of_node(&running);
    welcome(output, &config, &running, duration, args.rate);
    if args.open {
        open_browser(output, &process::url(&running));
    }

    let client_config = process::client_config(&config, &running);
    let client = NodeClient::new(&client_config);
    let place = Place::new(&[client_config]);
    let before = DemoCounts::look(&place).await?;
    let traffic = Traffic::start(&client, args.rate);
    let deadline = args.wall.map(|wall| Instant::now() + wall);
    let was_ended = show(output, &client, &traffic, deadline, &mut signal).await;
    let counts = traffic.stop(&client).await?;
    let result = finish(output, &place, &before, counts, was_ended).await;
    running.stop().await;
    let check =
        format!("tidings node check {}", shell_quote(&config.node.data_dir.to_string_lossy()));
    output.next_here(&["tidings demo", &check]);
    result
}

/// Waits for the services, unless the user has ended the demo, and prints the result.
async fn finish(
    output: &Output,
    place: &Place,
    before: &DemoCounts,
    counts: traffic::Counts,
    was_ended: bool,
) -> Result<(), CliError> {
    let tally = if was_ended {
        DemoCounts::look(place).await?.since(before, counts)
    } else {
        settle(place, before, counts).await?
    };
    output.one(&tally, ToString::to_string)?;
    if was_ended { Ok(()) } else { tally.verdict(place.is_shared) }
}

fn welcome(output: &Output, config: &Config, running: &Running, duration: Duration, rate: u64) {
    let node = config.node_name();
    let data = config.node.data_dir.display();
    let url = process::url(running);
    let version = env!("CARGO_PKG_VERSION");
    output.hint(&format!(
        "{url}   open it in a browser to see what happens\n  \
           tidings {version}   node {node}   data: {data}\n  \
           sign-ups       curl {url}/users -H 'content-type: application/json' \\\n                 \
             -d '{{\"email\":\"ada@example.org\",\"name\":\"Ada\"}}'\n  \
           users          publishes each to topic users; {rate} a second come by themselves\n  \
           notifications  sends a mail for each: {data}/outbox.jsonl\n  \
           analytics      counts them: {url}/analytics/signups\n  \
           events         {url}{}     metrics  {url}/metrics\n\
         ready in {} ms.",
        ReadEvents::path("users"),
        duration.as_millis(),
    ));
    explain_path(output);
    output.next(&["tidings demo break notifications", "tidings tail users", "tidings status"]);
}

/// Tells how to put this program on the `PATH`. After `cargo run`, no shell finds the suggested commands, and an
/// installation would build them again.
fn explain_path(output: &Output) {
    let is_from_path = std::env::args_os().next().is_some_and(|program| program == "tidings");
    if !is_from_path
        && let Ok(program) = std::env::current_exe()
        && let Some(dir) = program.parent()
    {
        let dir = shell_quote(&dir.to_string_lossy());
        output.hint(&format!("in another terminal, first run:  export PATH={dir}:\"$PATH\""));
    }
}

/// Opens the dashboard. The address has been printed, in case there is no browser.
fn open_browser(output: &Output, url: &str) {
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    if let Err(error) = Command::new(program).arg(url).spawn() {
        output.hint(&format!("{program} did not start: {error}; open {url} yourself"));
    }
}

/// Prints progress until the end; `true` if a signal stopped the demo.
async fn show(
    output: &Output,
    client: &NodeClient,
    traffic: &Traffic,
    deadline: Option<Instant>,
    signal: &mut ShutdownSignal,
) -> bool {
    let mut n_before = 0;
    loop {
        let next_show = Instant::now() + SHOW_INTERVAL;
        let until = deadline.map_or(next_show, |deadline| deadline.min(next_show));
        tokio::select! {
            () = signal.wait() => return true,
            () = tokio::time::sleep_until(until.into()) => {}
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return false;
        }
        let n_signed_up = traffic.n_signed_up();
        if output.is_for_people() {
            // A failed read is repeated a second later.
            if let Ok(line) = report::line(client, n_signed_up - n_before).await {
                output.hint(&line);
            }
        }
        n_before = n_signed_up;
    }
}

/// Waits until each service has handled every sign-up.
async fn settle(
    place: &Place,
    before: &DemoCounts,
    counts: traffic::Counts,
) -> Result<DemoReport, CliError> {
    let began = Instant::now();
    let mut last_mail = (0, began);
    loop {
        let tally = DemoCounts::look(place).await?.since(before, counts);
        if tally.mails != last_mail.0 {
            last_mail = (tally.mails, Instant::now());
        }
        let is_silent = last_mail.1.elapsed() > SHARED_SILENCE;
        if tally.is_settled(place.is_shared && is_silent) || began.elapsed() > SETTLE_TIMEOUT {
            return Ok(tally);
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
}
