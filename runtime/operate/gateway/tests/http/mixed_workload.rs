//! A chaos test that mixes all features on three real nodes, over HTTP and with a paused clock.
//!
//! ```text
//!   users ──▶ orders ──▶ ledger (state, steps, timers, asks) ──▶ receipts ──▶ mailer (seeks) ──▶ mails
//!                   └──▶ view (state, resets) ──▶ copies
//! ```
//!
//! The seed chooses the operations and the faults. It does not control the order of tasks, so a failure may take a few
//! runs to reproduce. A failed run prints its faults, requests and commands.

// Each module uses only the modules above it.
mod command_log;

mod cluster;

mod model;

mod client;

mod services;

mod users;

mod chores;

mod faults;

mod checks;

use std::collections::BTreeSet;

use futures_util::future::join;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

use self::cluster::Cluster;
use self::model::Model;

/// What one or more runs have exercised.
#[derive(Debug, Default)]
struct Coverage {
    commands: BTreeSet<&'static str>,
    n_resumed_handlers: usize,
    n_replayed_steps: usize,
}

fn run(seed: u64, coverage: &mut Coverage) {
    eprintln!("WORKLOAD_SEEDS={seed}..{}", seed + 1);
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let run = async {
        let cluster = &Cluster::start(seed).await;
        let model = &Model::default();
        services::create(cluster).await;
        let scenario = async {
            let load = join(users::run(cluster, model), chores::run(cluster));
            faults::inject_during(cluster, Box::pin(load)).await;
            checks::wait_until_idle(cluster).await;
        };
        tokio::select! {
            () = Box::pin(scenario) => {}
            () = Box::pin(services::run(cluster, model)) => unreachable!("services run forever"),
        }
        checks::check_results(cluster, model).await;

        chores::survive_two_crashes(cluster).await;
        chores::deploy_handler_late(cluster).await;
        chores::fill_disks(cluster).await;
        chores::lose_archive_in_power_failure(cluster).await;
        chores::propose_deployment_commands(cluster).await;
        checks::check_results(cluster, model).await;
        checks::check_disks(cluster).await;

        coverage.commands.extend(cluster.log.applied_commands());
        coverage.n_resumed_handlers += model.n_resumed_handlers.get();
        coverage.n_replayed_steps += model.n_replayed_steps.get();
    };
    LocalSet::new().block_on(&runtime, Box::pin(run));
    eprintln!("{coverage:?}");
}

/// If leases followed the system clock, the workload would depend on the machine's speed.
#[tokio::test(start_paused = true)]
async fn leases_expire_on_the_paused_clock() {
    let test = async { chores::survive_two_crashes(&Cluster::start(0).await).await };
    LocalSet::new().run_until(Box::pin(test)).await;
}

/// If this fails for a new command, add an operation that causes it to `users` or `chores`.
#[test]
#[ignore = "takes seconds"]
fn fixed_seeds_keep_all_guarantees_and_apply_every_command() {
    let mut coverage = Coverage::default();
    for seed in 0..2 {
        run(seed, &mut coverage);
    }
    let mut missing = command_log::command_names().to_vec();
    missing.retain(|name| !coverage.commands.contains(name));
    assert!(missing.is_empty(), "these commands were never applied: {missing:?}");
    assert!(coverage.n_resumed_handlers > 0, "no handler outlived its host");
    assert!(coverage.n_replayed_steps > 0, "no attempt found an earlier step");
}

mod slow {
    use super::{Coverage, run};

    #[test]
    #[ignore = "slow"]
    fn chosen_seeds_keep_all_guarantees() {
        let seeds = std::env::var_os("WORKLOAD_SEEDS").unwrap_or_else(|| "2..22".into());
        let (start, end) = seeds
            .to_str()
            .unwrap()
            .split_once("..")
            .expect("WORKLOAD_SEEDS is a range such as 0..20");
        let seeds = start.parse::<u64>().unwrap()..end.parse().unwrap();
        assert!(!seeds.is_empty(), "WORKLOAD_SEEDS is empty");
        for seed in seeds {
            run(seed, &mut Coverage::default());
        }
    }
}
