//! Acceptance tests of one node: real processes, real signals, only HTTP; one line per item.
//!
//! ```text
//!   accept quick                     as in cargo test: small loads
//!   accept kill  --kills 10 --rate 2000
//!   accept poison
//!   accept ready [--gib 2]
//!   accept history
//!   accept unattended                events and handlers that misbehave, and a log with a limit
//!   accept retention [--gib 6]
//!   accept scheduled                 events that are published later, and kills
//!   accept resent --data DIR         batches that the log of a stopped node contains more than once
//!   accept faults [--only WORDS] [--small-disk DIR]   under strace; DIR is a disk that it may fill
//! ```
//!
//! `--binary FILE` names the `tidings` binary; the default is the binary of this build. `accept
//! poison`, `accept unattended` and `accept retention` run this program itself as their node, with
//! `poison-node` and so on.
#![expect(clippy::indexing_slicing, reason = "a JSON value gives null for what it lacks")]
#![expect(clippy::print_stdout, reason = "it prints its verdicts")]

mod args;

mod node;

mod service_node;

mod load;

mod kill;

mod poison;

mod ready;

mod delivery_history;

mod probe;

mod traced;

mod faults;

mod unattended;

mod killers;

mod retention;

mod scheduled;

mod resent;

use std::process::ExitCode;

use args::Args;
use traced::Files;

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Name of an item, and whether it passed.
struct Item {
    line: String,
    holds: bool,
}

fn main() -> ExitCode {
    let args = Args::from_env();
    if args.mode == "poison-node" {
        return poison::node(&args);
    }
    if args.mode == "unattended-node" {
        return unattended::node(&args);
    }
    if args.mode == "scheduled-node" {
        return scheduled::node(&args);
    }
    if args.mode == "retention-node" {
        return retention::node(&args);
    }
    if args.mode == "faults" && !traced::is_possible() {
        println!("faults: skipped, strace is not here or may not trace");
        return ExitCode::SUCCESS;
    }
    let runtime = service_node::runtime();
    let mut n_failed = 0;
    let mut n_passed = 0;
    for (name, run) in items(&args) {
        let item = runtime
            .block_on(run)
            .unwrap_or_else(|error| Item { line: format!("failed: {error}"), holds: false });
        n_passed += u32::from(item.holds);
        n_failed += u32::from(!item.holds);
        println!("{} {name}: {}", if item.holds { "ok  " } else { "FAIL" }, item.line);
    }
    println!("{n_passed} passed, {n_failed} failed");
    if n_failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

type Run = std::pin::Pin<Box<dyn Future<Output = Result<Item, Failed>>>>;

fn items(args: &Args) -> Vec<(&'static str, Run)> {
    let (binary, data) = (args.binary.clone(), args.data.clone());
    match args.mode.as_str() {
        "kill" => vec![("kill", Box::pin(kill::run(binary, args.kills, args.rate)) as Run)],
        "poison" => vec![("poison", Box::pin(poison::run(binary, args.events)))],
        "ready" => vec![("ready", Box::pin(ready::run(binary, args.gib)))],
        "history" => vec![("history", Box::pin(delivery_history::run(binary)))],
        "faults" => faulty(args),
        "unattended" => vec![
            ("killers", Box::pin(killers::killers()) as Run),
            ("unknown versions", Box::pin(unattended::unknown_versions())),
            ("endless loops", Box::pin(unattended::endless_loops())),
            ("retention", Box::pin(retention::run(args.gib))),
            ("scheduled", Box::pin(scheduled::scheduled())),
        ],
        "scheduled" => vec![("scheduled", Box::pin(scheduled::scheduled()) as Run)],
        "resent" => vec![("resent", Box::pin(async move { resent::count(&data) }) as Run)],
        "retention" => vec![("retention", Box::pin(retention::run(args.gib)) as Run)],
        _ => vec![
            ("history", Box::pin(delivery_history::run(binary.clone())) as Run),
            ("poison", Box::pin(poison::run(binary.clone(), 2_000))),
            ("kill", Box::pin(kill::run(binary, 2, 200))),
        ],
    }
}

/// One item per fault; see [`faults`].
fn faulty(args: &Args) -> Vec<(&'static str, Run)> {
    let ends = |call: &'static str, again| -> Run {
        Box::pin(faults::ends(args.binary.clone(), call, again))
    };
    let lives = |inject: &'static str, files, lasts| -> Run {
        Box::pin(faults::lives(args.binary.clone(), inject, files, lasts))
    };
    let full = |disk| -> Run { Box::pin(faults::full(args.binary.clone(), disk)) };

    let seconds = std::time::Duration::from_secs;
    let mut items = vec![
        ("F22 fdatasync fails once", ends("fdatasync:error=EIO", None)),
        ("F22 fdatasync fails for ever", ends("fdatasync:error=EIO", Some("fdatasync:error=EIO"))),
        ("F23 write fails", ends("pwritev:error=EIO", None)),
        ("F23 write takes nothing", ends("pwritev:retval=0", None)),
        (
            "F23 write is interrupted",
            lives("pwritev:error=EINTR:when=100+7", Files::Open, seconds(3)),
        ),
        (
            "F33 disk turns read-only",
            ends("pwritev,fdatasync:error=EROFS", Some("pwritev,fdatasync:error=EROFS")),
        ),
        (
            "F21 fdatasync takes 200 ms more",
            lives("fdatasync:delay_exit=200000:when=100+", Files::All, seconds(5)),
        ),
        (
            "F21 fdatasync stalls for 5 s",
            lives("fdatasync:delay_enter=5000000:when=300", Files::Open, seconds(9)),
        ),
    ];
    items.push(match args.small_disk.clone() {
        None => ("F24 no space for a segment", full(None)),
        disk => ("F24 disk is full", full(disk)),
    });
    items.retain(|(name, _)| args.only.split(',').any(|word| name.contains(word)));
    items
}
