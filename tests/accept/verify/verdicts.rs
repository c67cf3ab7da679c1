//! Runs `tidings verify` and checks that its verdict can be trusted.

use std::collections::BTreeMap;
use std::process::Command;
use std::{fs, thread};

use serde_json::Value;
use tidings_checker::history::{HandlerOutcome, HistoryEvent, jsonl};
use tidings_devtools::harness::handler_script::ATTEMPTS_MAX;

use crate::harness::*;
use crate::verify::verify_in;

/// Three concurrent runs, two of them with the same seed, pass and do not disturb each other. A
/// forged history in which an event is missing fails.
#[test]
#[ignore = "acceptance"]
fn runs_pass_and_forged_histories_do_not() {
    let folder = Folder::new();
    let faults = [
        "--seed 8123 --fault kill:1s",
        "--seed 8124 --fault kill:3s --fault pause:1500ms",
        "--seed 8123 --no-faults",
    ];
    let run = |faults, _: &dyn Fn() -> bool| {
        verify_in(&folder, &format!("cluster --for 5s --rate 200 -o json {faults}")).json()
    };
    let mut n_faults = Vec::new();
    for ledger in meanwhile(faults, run, || {}) {
        assert_eq!(ledger["verdict"], "pass");
        for figure in ["missing", "out_of_order"] {
            assert_eq!(ledger[figure], 0, "{ledger:#}");
        }
        let of = |figure: &str| ledger[figure].as_u64().unwrap_or_default();
        assert!(of("acknowledged") >= 100, "{ledger:#}");
        assert!(of("duplicates") <= of("duplicates_bound"), "{ledger:#}");
        n_faults.push(of("faults_installed"));
    }

    assert!(
        n_faults.iter().take(2).all(|n| *n >= 1) && n_faults.last() == Some(&0),
        "{n_faults:?}"
    );

    let judge = |history: &str, code| {
        folder.write("again.jsonl", history);
        verify_in(&folder, "history again.jsonl -o json").exits_with(code).json()
    };
    let text = text_of(folder.join(".tidings/verify/8123.jsonl"));
    judge(&text, 0);

    // Remove every trace of one acknowledged event from one group.
    let parse = |line: &str| serde_json::from_str::<Value>(line).expect("each line is JSON");
    // A fixed offset could belong to a publish whose answer was lost in a kill.
    let acked = text.lines().map(parse).rfind(|line| line["seen"] == "published");
    let offset = acked.expect("events were acknowledged")["first"].clone();
    let is_of_it = |line: &str| {
        let line = parse(line);
        line["group"] == 2 && line["offset"] == offset && line["topic"] == 1
    };
    let kept: Vec<_> = text.lines().filter(|line| !is_of_it(line)).collect();
    assert!(kept.len() < text.lines().count(), "the event was handled");
    assert_eq!(judge(&(kept.join("\n") + "\n"), 1)["missing"], 1);

    // A truncated history is inconclusive.
    judge(&text[..text.len() - 10], 4);
}

/// The first default kill would come after ten seconds.
#[test]
#[ignore = "acceptance"]
fn a_run_without_its_kill_is_inconclusive() {
    let folder = Folder::new();
    for words in ["cluster --seed 7 --for 1s --rate 50", "history .tidings/verify/7.jsonl"] {
        let report = verify_in(&folder, &format!("{words} -o json")).exits_with(4).json();
        assert_eq!(report["verdict"], "inconclusive");
        assert_contains(&report["inconclusive"].to_string(), "kill:15s never happened");
    }
}

/// The build has a child that would sleep on, and that holds a pipe open.
#[test]
#[ignore = "acceptance"]
fn a_signal_ends_a_run_and_its_build() {
    let folder = Folder::new();
    let service = "[services.a]\ncommand = ['true']\nconsume = { a = ['t'] }";
    folder.write("project.toml", format!("build = './build; true'\n{service}"));
    folder.write_script("build", "exec 3>alive; echo >started; sleep 120");
    assert!(Command::new("mkfifo").arg(folder.join("alive")).status().unwrap().success());
    let pipe = folder.join("alive");
    let reader = thread::spawn(move || fs::read(pipe));
    let words = "project project.toml -o json";
    let mut judge = Process::start(verify_in(&folder, words), folder.join("judge.log"));
    judge.wait_until(secs(120), || folder.join("started").exists());
    assert_eq!(judge.terminate().code(), Some(4));
    assert_contains(&judge.log(), r#""verdict":"inconclusive""#);
    wait_until(secs(60), || reader.is_finished());
}

/// Three nodes pass with kills, and the history shows that the handlers really made trouble: a pass of
/// handlers that did nothing would prove little.
#[test]
#[ignore = "acceptance"]
fn three_nodes_pass_with_slow_failing_and_waiting_handlers() {
    let folder = Folder::new();
    let flags = "cluster --nodes 3 --seed 7 --for 6s --rate 300 --fault kill:2s --handler-time 400ms \
        --workers 32 -o json";
    verify_in(&folder, flags).text();

    let history = fs::read(folder.join(".tidings/verify/7.jsonl")).expect("the run wrote it");
    let history = jsonl::load(history.as_slice()).expect("it was checked");
    let mut running = BTreeMap::new();
    let mut n_slow = 0;
    let mut n_patient = 0;
    let mut n_exhausted = 0;
    for line in history.lines {
        match line.seen {
            HistoryEvent::Started { node, worker, attempt, .. } => {
                running.insert((node, worker), (line.at_us, attempt));
            }
            HistoryEvent::Ended { node, worker, outcome: HandlerOutcome::Done, .. } => {
                let (started_us, attempt) = running[&(node, worker)];
                n_slow += u32::from(line.at_us >= started_us + 400_000);
                n_patient += u32::from(attempt > ATTEMPTS_MAX);
            }
            HistoryEvent::DeadLetter { is_fatal: false, attempts, .. } => {
                assert!(attempts >= ATTEMPTS_MAX, "{attempts}");
                n_exhausted += 1;
            }
            _ => {}
        }
    }
    assert!(n_slow >= 10, "{n_slow} handlers were slow");
    assert!(n_patient >= 1, "no event succeeded after more waits than it has attempts");
    assert!(n_exhausted >= 1, "no event used up its attempts");
}

/// The node exits with its parent, whether that ends by SIGTERM, by SIGKILL, or by SIGKILL
/// while the node is stopped.
#[test]
#[ignore = "acceptance"]
#[cfg(target_os = "linux")]
fn no_node_outlives_its_judge() {
    use rustix::process::Signal;

    /// The state and the parent of a process, which follow its name in parentheses.
    fn state_and_parent(pid: u64) -> Option<(char, u64)> {
        let stat = text_of(format!("/proc/{pid}/stat"));
        let mut fields = stat.rsplit(')').next()?.split_whitespace();
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    }

    for (end, is_node_stopped, code) in
        [(Signal::TERM, false, Some(4)), (Signal::KILL, false, None), (Signal::KILL, true, None)]
    {
        let folder = Folder::new();
        let command = verify_in(&folder, "cluster --for 60s --rate 50 --data data -o json");
        let mut judge = Process::start(command, folder.join("judge.log"));
        judge.wait_until(secs(60), || folder.join("data/IDENTITY").exists());
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_child = |pid: &u64| state_and_parent(*pid).is_some_and(|it| it.1 == judge.pid());
        let node = pids.find(is_child).unwrap();
        if is_node_stopped {
            signal(node, Signal::STOP);
        }
        signal(judge.pid(), end);
        assert_eq!(judge.wait(secs(60)).code(), code, "{end:?}");
        wait_until(secs(60), || state_and_parent(node).is_none_or(|(state, _)| state == 'Z'));
    }
}
