//! Workflow runs move to another cell while they run, sleep, and wait for signals and child workflows.

use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::languages::deployment::{Deployment, Language};
use crate::languages::workflow_chaos::{SERVICES, check_runs, send_signals, start_runs};

fn start_cell(broker: &Broker, number: &'static str, language: Language) -> Deployment {
    let cluster = Cluster::new(&[
        RELAXED,
        ("TIDINGS_CELL__URL", broker.url.clone().leak()),
        ("TIDINGS_CELL__TOPICS", SERVICES.join(",").leak()),
        ("TIDINGS_CELL__PARTITIONS", "6"),
        ("TIDINGS_CELL__NUMBER", number),
        ("TIDINGS_CELL__FOUNDERS", "1"),
    ]);
    Deployment::in_cluster(cluster, &NODES[..1], language)
}

fn assert_runs_survive_a_move(language: Language) {
    const MOVE_HALF: &str = "cell move --to 2 --partitions 1,3,5";
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let [one, two] = ["1", "2"].map(|number| start_cell(&broker, number, language));
    let _old = one.start(["typical"]);
    let killed = two.start(["typical"]);
    eventually(PATIENCE, || one.cluster.command(&format!("{MOVE_HALF} --dry-run")).try_text());

    let runs = start_runs(&one, 0..sized(100, 1_000));
    one.cluster.run(MOVE_HALF);
    drop(killed);
    let _new = two.start(["typical-v2"]);
    send_signals(&one, &runs);
    check_runs(&[&one, &two], &runs);
    assert!(!two.journal("").is_empty(), "no run continued in the second cell");
}

#[test]
#[ignore = "broker"]
fn rust_runs_survive_a_move() {
    assert_runs_survive_a_move(Language::Rust);
}

#[test]
#[ignore = "broker"]
fn python_runs_survive_a_move() {
    assert_runs_survive_a_move(Language::Python);
}

#[test]
#[ignore = "broker"]
fn typescript_runs_survive_a_move() {
    assert_runs_survive_a_move(Language::TypeScript);
}
