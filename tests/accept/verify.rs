//! Short runs of `tidings demo` and `tidings verify`, which inject faults and judge the result.

mod jobs;
mod libraries;
mod programs;
mod sagas;
mod verdicts;

use std::process::Command;

use serde_json::Value;

use crate::harness::*;

/// Runs `tidings demo`: every user must get one mail and be counted once. Returns its folder.
pub(crate) fn assert_demo_settles(demo: &mut Command) -> Folder {
    let folder = Folder::new();
    let report = demo.args(["-o", "json", "--data"]).arg(folder.join("data")).json();
    let n_users = number(&report["acknowledged"]);
    assert!(n_users > 0 && report["handled"] == n_users && report["lost"] == 0, "{report}");
    folder
}

/// Runs `tidings verify`, which fails unless all guarantees hold. Returns its report.
#[track_caller]
pub(crate) fn verify(flags: &str) -> Value {
    let report = tidings(&format!("verify -o json {flags}")).json();
    println!("{report}");
    report
}

/// The project file of `welcome` with the program of this build, and a second version of the program.
pub(crate) struct WelcomeProject(Folder);

impl WelcomeProject {
    pub(crate) fn new() -> Self {
        let folder = Folder::new();
        let program = example("welcome");
        let program = program.to_str().unwrap();
        let project = text_of(in_repository("services/welcome/tidings.project.toml"));
        folder.write("project.toml", project.replace("../../target/release/welcome", program));
        folder.write("verify.toml", text_of(in_repository("services/welcome/verify.toml")));
        folder.write_script("v2", &format!("touch v2-has-run\nexec '{program}'"));
        Self(folder)
    }

    /// The kind of run and the project file.
    pub(crate) fn words(&self) -> String {
        format!("project {}", self.0.join("project.toml").display())
    }

    pub(crate) fn deploy_flag(&self) -> String {
        format!("--deploy welcome={}", self.0.join("v2").display())
    }

    pub(crate) fn has_run_second_version(&self) -> bool {
        self.0.join("v2-has-run").exists()
    }
}

/// The number of faults of a report whose name contains all these parts.
pub(crate) fn n_faults(report: &Value, parts: &[&str]) -> u64 {
    let faults = report["faults"].as_object().unwrap().iter();
    let named = faults.filter(|(what, _)| parts.iter().all(|part| what.contains(part)));
    named.map(|(_, n)| number(n)).sum()
}

/// The report of a bank with `--restore` must have both clusters, with all accounts and all money.
#[track_caller]
pub(crate) fn assert_bank_balances(report: &Value, n_accounts: u64) {
    let audits = report["audits"].as_array().unwrap();
    assert_eq!(audits.iter().map(|audit| number(&audit["nodes"])).collect::<Vec<_>>(), [3, 1]);
    for audit in audits {
        assert_eq!(audit["total_cents"], n_accounts * 10_000);
        assert!(number(&audit["debits"]) > 0 && number(&audit["holds_expired"]) > 0, "{audit}");
    }
}

/// The history stays in `target/tmp`, where it can be read after a failure.
fn verify_relaxed(flags: &str) -> Command {
    relaxed(tidings(&format!("verify -o json {flags}")))
}

/// For a test that writes or reads the files of the run.
pub(crate) fn verify_in(folder: &Folder, flags: &str) -> Command {
    let mut command = relaxed(tidings(&format!("verify {flags}")));
    command.current_dir(folder.path());
    command
}

#[test]
#[ignore = "acceptance"]
fn the_demo_settles_and_leaves_a_sound_log() {
    let words = format!("demo --nodes 1 --for {} --port {}", sized("5s", "20s"), free_port());
    let folder = assert_demo_settles(&mut tidings(&words));
    tidings("node check").arg(folder.join("data")).text();
}

#[test]
#[ignore = "acceptance"]
fn guarantees_hold_when_leaders_are_killed() {
    verify_relaxed("cluster --nodes 3 --for 15s --rate 300 --fault kill:5s --target leader").text();
}

#[test]
#[ignore = "acceptance"]
fn the_bank_survives_kills_and_a_restore() {
    let flags = "bank --accounts 500 --nodes 3 --for 10s --rate 80 --fault kill:4s";
    assert_bank_balances(&verify_relaxed(flags).args(["--seed", "1", "--restore"]).json(), 500);
}

/// The ports of its spare instances stay unbound for a long time, so another run could take them.
mod alone {
    use super::*;

    /// A busy machine can delay faults until the load has ended. That makes a run inconclusive, but the faults
    /// still happen, and no guarantee may be violated.
    #[test]
    #[ignore = "acceptance"]
    fn guarantees_hold_for_the_instances_of_a_project() {
        let project = WelcomeProject::new();
        let faults = "--seed 35 --for 12s --fault kill:4s --fault partition:4s --fault scale:5s";
        let mut command =
            verify_relaxed(&format!("{} {} {faults}", project.words(), project.deploy_flag()));
        let report = command.end().json();
        println!("{report}");
        assert_ne!(report["verdict"], "fail");
        for reason in report["inconclusive"].as_array().unwrap() {
            let reason = reason.as_str().unwrap();
            assert!(reason.contains("acknowledged") || reason.contains("got no event"), "{reason}");
        }
        assert!(number(&report["delivered"]) > 0 && project.has_run_second_version());
        for parts in [["kill", "instance"].as_slice(), &["cut"], &["scaling"]] {
            assert!(n_faults(&report, parts) > 0, "no fault {parts:?}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_when_a_lone_node_is_killed() {
        let folder = Folder::new();
        let data = folder.join("data");
        verify(&format!(
            "cluster --for 30s --fault kill:3s --rate 500 --seed 1 --data {}",
            data.display()
        ));
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_when_nodes_are_suspended() {
        verify_relaxed("cluster --nodes 3 --for 10s --rate 300 --fault pause:3s").text();
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_when_all_nodes_are_killed_at_once() {
        verify_relaxed("cluster --nodes 3 --for 12s --rate 300 --fault kill-all:5s").text();
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_for_the_program_of_a_user() {
        let flags = "program --nodes 3 --for 10s --fault kill:4s --publish";
        let file = in_repository("services/welcome/verify.toml");
        verify_relaxed(flags).arg(file).arg("--").arg(example("welcome")).text();
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_while_one_node_grows_to_three() {
        verify_relaxed("cluster --nodes 1 --grow-to 3 --for 15s --rate 300").text();
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_while_nodes_are_replaced() {
        verify_relaxed("cluster --nodes 3 --for 25s --rate 300 --fault replace:10s").text();
    }

    #[test]
    #[ignore = "slow"]
    fn guarantees_hold_during_rolling_restarts() {
        verify_relaxed("cluster --nodes 3 --for 20s --rate 300 --fault restart:5s").text();
    }

    /// A busy machine can delay the faults until the load has ended, which makes the run inconclusive.
    #[test]
    #[ignore = "slow"]
    fn good_events_outlast_a_broken_instance_and_an_outage() {
        let faults = "--fault break:6s --fault outage:7s --seed 1";
        let report = verify_relaxed(&format!("cluster --instances 2 --for 13s --rate 60 {faults}"))
            .end()
            .json();
        assert_ne!(report["verdict"], "fail", "{report}");
        assert!(
            n_faults(&report, &["broken"]) > 0 && n_faults(&report, &["outage"]) > 0,
            "{report}"
        );
    }
}
