//! Shows with real processes and real time that an event waits only for its own key.
//!
//! Each workload prints one line: its name, whether it meets its target, the figure and the target.
//! The program runs itself as the nodes. `benches/README.md` describes the workloads.
#![expect(clippy::print_stdout, reason = "it prints its results")]

mod service;

mod cluster;

mod rate;

mod quiet_keys;

mod memory;

mod deploy;

mod tenants;

use std::pin::Pin;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tidings_benches::Result;
use tidings_command::context::{Context, Global};
use tidings_command::detached;
use tidings_devtools::bench;

/// Shows that an event waits only for its own key
#[derive(Parser)]
struct Args {
    /// Run only the workloads whose names start like this
    prefixes: Vec<String>,
    /// Cargo adds this flag.
    #[arg(long = "bench", hide = true)]
    _is_from_cargo: bool,
    #[command(subcommand)]
    role: Option<Role>,
    #[command(flatten)]
    global: Global,
}

/// The roles in which the program starts itself.
#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one role")]
enum Role {
    /// A node with this version of the service.
    #[command(hide = true)]
    Node { version: String },
    /// `tidings bench`.
    #[command(hide = true, subcommand)]
    Bench(bench::Command),
    /// `tidings attached`, through which `tidings bench` starts further nodes.
    #[command(hide = true)]
    Attached(detached::Args),
}

/// The measurements of a workload.
struct Figure {
    seen: String,
    target: String,
    is_met: bool,
}

type Workload = Pin<Box<dyn Future<Output = Result<Figure>>>>;

fn workloads() -> Vec<(&'static str, Workload)> {
    let e2e = |flags, share_min| -> Workload { Box::pin(rate::e2e(flags, share_min)) };
    vec![
        ("rate-slow", e2e("--handler-time 200ms --workers 1024", 0.9)),
        ("rate-slow-3-nodes", e2e("--handler-time 200ms --workers 1024 --nodes 3", 0.8)),
        ("rate-zipf", e2e("--handler-time 10ms --keys zipf", 0.9)),
        ("rate-failing", e2e("--handler-time 10ms --failing 200 --for 30s", 0.85)),
        ("burst", Box::pin(rate::burst())),
        ("quiet-hot-key", Box::pin(quiet_keys::behind_hot_key())),
        ("quiet-slow-event", Box::pin(quiet_keys::behind_slow_event())),
        ("quiet-failing-keys", Box::pin(quiet_keys::behind_failing_keys())),
        ("quiet-retrying-key", Box::pin(quiet_keys::behind_retrying_key())),
        ("memory-many-keys", Box::pin(memory::many_keys())),
        ("memory-retrying-key", Box::pin(memory::retrying_key())),
        ("deploy", Box::pin(deploy::run())),
        ("tenants", Box::pin(tenants::run())),
    ]
}

fn main() -> Result<ExitCode> {
    let Args { prefixes, role, global, .. } = Args::parse();
    let runtime = tokio::runtime::Runtime::new;
    match role {
        None => return runtime()?.block_on(run_workloads(&prefixes)),
        Some(Role::Node { version }) => runtime()?.block_on(service::run_node(&version))?,
        Some(Role::Bench(command)) => bench::run(&Context::new(global)?, command)?,
        Some(Role::Attached(args)) => detached::run_attached(args)?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_workloads(prefixes: &[String]) -> Result<ExitCode> {
    let mut chosen = workloads();
    let names: Vec<_> = chosen.iter().map(|(name, _)| *name).collect();
    chosen
        .retain(|(name, _)| prefixes.is_empty() || prefixes.iter().any(|it| name.starts_with(it)));
    if chosen.is_empty() {
        return Err(format!("no such workload; there are {}", names.join(", ")).into());
    }
    let mut exit = ExitCode::SUCCESS;
    for (name, workload) in chosen {
        let Figure { seen, target, is_met } = workload.await.unwrap_or_else(|error| Figure {
            seen: format!("failed: {error}"),
            target: "a result".into(),
            is_met: false,
        });
        println!("{name:19} | {:4} | {seen} | {target}", if is_met { "ok" } else { "MISS" });
        if !is_met {
            exit = ExitCode::FAILURE;
        }
    }
    Ok(exit)
}
