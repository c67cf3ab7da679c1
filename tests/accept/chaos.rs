//! `tidings demo` and `tidings chaos`, as a new user runs them.

use std::process::Command;

use rustix::process::Signal;

use crate::harness::*;

const INTERRUPTED: &str = "INCONCLUSIVE: the run was interrupted by a signal.";

/// A directory in which the demo runs, and in which commands find it.
struct Demo(Folder);

impl Cli for Demo {
    fn command(&self, words: &str) -> Command {
        let mut command = relaxed(tidings(words));
        command.current_dir(self.0.path());
        command
    }
}

impl Demo {
    /// Starts the demo, and waits until it prints `text`.
    fn start(&self, kill_every: &str, text: &str) -> Process {
        let log = self.0.write("demo.log", "");
        let words = format!("demo --port 0 --rate 5 --for 10m --kill-every {kill_every}");
        let mut process = Process::start(self.command(&words), log.clone());
        process.wait_until(secs(120), || text_of(&log).contains(text));
        process
    }

    fn has_running_nodes(&self) -> bool {
        self.list("ps --dir .tidings/demo-cluster").iter().any(|node| node["state"] != "stopped")
    }
}

/// The first run is killed, the second is interrupted while a node is down, and the third gets two signals.
#[test]
#[ignore = "acceptance"]
fn the_demo_ends_with_a_verdict_and_leaves_no_process() {
    let demo = Demo(Folder::new());
    let first = demo.start("0s", "Ctrl-C");
    assert!(demo.has_running_nodes());
    signal(first.pid(), Signal::KILL);
    wait_until(secs(60), || !demo.has_running_nodes());

    let mut second = demo.start("6s", "took over");
    signal(second.pid(), Signal::INT);
    let status = second.wait(secs(180));
    let printed = second.log();
    assert!(status.code() == Some(4) && !demo.has_running_nodes(), "{printed}");
    let verdicts: Vec<_> =
        printed.lines().filter(|line| line.starts_with("INCONCLUSIVE")).collect();
    assert_eq!(verdicts, [INTERRUPTED], "every sign-up was handled: {printed}");
    for name in ["  kills", "  acknowledged", "  handled"] {
        assert_ne!(line_after(&printed, name).trim(), "0", "{printed}");
    }
    // Outside the checkout, that line has the binary's absolute path.
    let mut lines = printed.lines().filter(|line| !line.contains("export PATH"));
    assert!(lines.all(|line| line.chars().count() <= 80), "{printed}");

    let mut third = demo.start("0s", "starting");
    signal(third.pid(), Signal::INT);
    signal(third.pid(), Signal::TERM);
    assert_eq!(third.wait(secs(60)).code(), Some(4));
    assert_contains(&third.log(), INTERRUPTED);
    wait_until(secs(60), || !demo.has_running_nodes());
}

#[test]
#[ignore = "acceptance"]
fn the_leader_can_be_partitioned_healed_and_killed() {
    let cluster = Cluster::started(&[RELAXED]);
    let cut_off = cluster.list("chaos partition leader")[0]["node"].as_str().unwrap().to_owned();
    eventually(secs(60), || cluster.publish(1));
    wait_until(secs(60), || !cluster.is_ready(&cut_off));
    assert_ne!(cluster.leader(), cut_off);
    assert_eq!(cluster.n_running(), 3);
    assert_eq!(
        cluster.list(&format!("ps {cut_off}"))[0]["reason"],
        "partitioned from the majority"
    );
    assert_contains(&cluster.command("chaos partition n1 n2 n3").error(), "both sides");

    assert_eq!(cluster.list("chaos heal")[0]["done"], "reconnected");
    wait_until(secs(60), || cluster.is_ready(&cut_off));

    let leader = cluster.leader();
    cluster.run("chaos kill leader");
    assert_eq!(cluster.stopped(), [leader]);
    eventually(secs(60), || cluster.publish(2));
}

mod slow {
    use super::*;

    /// `tests/bugs/run.sh` also runs this test against a planted bug.
    #[test]
    #[ignore = "slow"]
    fn the_demo_loses_nothing() {
        let ended = Demo(Folder::new()).command("demo --port 0 --for 20s -o json").end();
        assert_eq!(ended.code, Some(0), "{} {}", ended.stdout, ended.stderr);
    }

    /// To the services' results, a seek past unhandled events looks like a loss.
    #[test]
    #[ignore = "slow"]
    fn the_demo_fails_if_a_service_misses_sign_ups() {
        let demo = Demo(Folder::new());
        let mut process = demo.start("0s", "Ctrl-C");
        demo.run("service pause notifications");
        wait_until(secs(60), || number(&demo.run("service show notifications")["lag"]) > 10);
        demo.run("service seek notifications --topic users --to end");
        demo.run("service resume notifications");
        signal(process.pid(), Signal::INT);
        assert_eq!(process.wait(secs(180)).code(), Some(1));
        assert_contains(&process.log(), "FAIL: lost");
    }
}
