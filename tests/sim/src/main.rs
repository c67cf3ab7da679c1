//! Command line of the simulator.
#![expect(clippy::print_stdout, reason = "it is a command line program")]

use std::fs;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args as ClapArgs, Parser, Subcommand};
use mimalloc::MiMalloc;
use tidings_checker::history::Line;
use tidings_sim::{Plan, RunFailure, Stats, Summary, cells, crash, keep_panics, run, sweep};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Simulate whole clusters with faults, in one thread and in virtual time
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Run a range of seeds and stop at the first violation
    Run(Seeds),
    /// Crash one node at every disk call, with several crash outcomes
    Crash {
        /// Seed for random decisions
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Try only every n-th disk call
        #[arg(long, default_value_t = 1)]
        every: u64,
    },
    /// Run cells with a lossy broker, moves and restores, and stop at the first violation
    Cells {
        /// Range of seeds, without the last one: 0..1000
        #[arg(long, value_parser = seeds, default_value = "0..1000")]
        seeds: (u64, u64),
        /// Number of threads
        #[arg(long, default_value_t = 2)]
        threads: usize,
        /// File for the trace of the failed seed, or else of the first seed
        #[arg(long)]
        trace: Option<PathBuf>,
    },
    /// Run one seed again and write its trace or history
    Replay {
        /// Number of replicas
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Seed of the run
        #[arg(long)]
        seed: u64,
        /// File for the trace
        #[arg(long)]
        trace: Option<PathBuf>,
        /// File for the history, which the checker reads
        #[arg(long)]
        history: Option<PathBuf>,
    },
}

#[derive(Debug, ClapArgs)]
struct Seeds {
    /// Number of replicas: 1, 3 or 5
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Range of seeds, without the last one: 0..1000
    #[arg(long, value_parser = seeds, default_value = "0..1000")]
    seeds: (u64, u64),
    /// Number of threads
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Skip the seeds in which no topic uses up its disk quota
    #[arg(long)]
    only_shortages: bool,
    /// Skip the seeds in which no disk is restored from an old copy
    #[arg(long)]
    only_restores: bool,
    /// Skip the seeds in which the disks of the nodes are not all corrupted at once
    #[arg(long)]
    only_bit_rot: bool,
}

fn seeds(text: &str) -> Result<(u64, u64), String> {
    let parts = text.split_once("..").ok_or("write it as 0..1000")?;
    let number = |part: &str| part.parse().map_err(|_| format!("{part} is not a number"));
    Ok((number(parts.0)?, number(parts.1)?))
}

fn main() -> ExitCode {
    keep_panics();
    match Args::parse().what {
        What::Run(seeds) => code(run_seeds(&seeds).failure.is_none()),
        What::Crash { seed, every } => {
            let summary = crash::run(crash::Args { seed, every });
            println!("{summary}");
            code(summary.is_clean())
        }
        What::Cells { seeds, threads, trace } => run_cells(seeds.0..seeds.1, threads, trace),
        What::Replay { nodes, seed, trace, history } => replay(nodes, seed, trace, history),
    }
}

fn run_seeds(seeds: &Seeds) -> Summary<Stats> {
    let range = seeds.seeds.0..seeds.seeds.1;
    let is_chosen = |plan: &Plan| {
        (plan.has_shortage() || !seeds.only_shortages)
            && (plan.has_restore() || !seeds.only_restores)
            && (plan.has_bit_rot() || !seeds.only_bit_rot)
    };
    let summary = sweep(seeds.nodes, range, seeds.threads, is_chosen);
    print_summary(seeds.nodes, &summary);
    summary
}

fn run_cells(seeds: Range<u64>, n_threads: usize, trace: Option<PathBuf>) -> ExitCode {
    let summary = cells::sweep(seeds.clone(), n_threads);
    println!(
        "{} seeds of cells in {:.1} s: {:.1} seeds/s",
        summary.n_runs,
        summary.duration.as_secs_f64(),
        summary.rate()
    );
    print_counts(&summary.stats.named(), summary.hash);
    match &summary.failure {
        None => println!("violations 0"),
        Some((seed, failure)) => println!(
            "seed {seed} failed: {}\n{}\nrepeat: cargo run --release -p tidings-sim -- cells --seeds {seed}..{} \
             --trace trace.txt",
            failure.what,
            failure.witness,
            seed + 1
        ),
    }
    let traced = summary.failure.as_ref().map_or(seeds.start, |(seed, _)| *seed);
    if let Some(Err(error)) = trace.map(|path| fs::write(path, cells::trace(traced))) {
        println!("cannot write: {error}");
        return ExitCode::FAILURE;
    }
    code(summary.failure.is_none())
}

fn code(is_ok: bool) -> ExitCode {
    if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_summary(nodes: usize, summary: &Summary<Stats>) {
    let stats = &summary.stats;
    println!(
        "{} seeds of {nodes} nodes in {:.1} s: {:.1} seeds/s, {:.0} simulated seconds",
        stats.runs,
        summary.duration.as_secs_f64(),
        summary.rate(),
        stats.simulated_us as f64 / 1e6
    );
    print_counts(&stats.named(), summary.hash);
    match &summary.failure {
        None => println!("violations 0"),
        Some((seed, failure)) => print_failure(nodes, *seed, failure),
    }
}

fn print_counts(counts: &[(&str, u64)], hash: u64) {
    let counts: Vec<String> = counts.iter().map(|(name, n)| format!("{name} {n}")).collect();
    println!("{}", counts.join(" · "));
    println!("hash {hash:016x}");
}

fn print_failure(nodes: usize, seed: u64, failure: &RunFailure) {
    println!("seed {seed} failed: {}\n{}", failure.what, failure.witness);
    println!(
        "repeat: cargo run --release -p tidings-sim -- replay --nodes {nodes} --seed {seed} \
         --trace trace.txt --history history.jsonl"
    );
}

fn replay(nodes: usize, seed: u64, trace: Option<PathBuf>, history: Option<PathBuf>) -> ExitCode {
    let plan = Plan::random(nodes, seed);
    let report = run(if trace.is_some() { plan.traced() } else { plan });
    let traced = trace.map_or(Ok(()), |path| fs::write(path, &report.trace));
    let written = history.map_or(Ok(()), |path| write_history(path, &report.history));
    if let Err(error) = traced.and(written) {
        println!("cannot write: {error}");
        return ExitCode::FAILURE;
    }
    println!("seed {seed} of {nodes} nodes, hash {:016x}: {:?}", report.hash, report.stats);
    if let Some(failure) = &report.violation {
        print_failure(nodes, seed, failure);
    }
    code(report.violation.is_none())
}

fn write_history(path: PathBuf, history: &[Line]) -> io::Result<()> {
    let mut text = String::new();
    for line in history {
        text += &serde_json::to_string(line).map_err(io::Error::other)?;
        text.push('\n');
    }
    fs::write(path, text)
}
