//! Runs `tidings verify` and checks that its verdict can be trusted.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use tidings_checker::history::{HandlerOutcome, HistoryEvent, jsonl};
use tidings_devtools::harness::handler_script::ATTEMPTS_MAX;

fn verify(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TIDINGS_") {
            command.env_remove(name);
        }
    }
    command.current_dir(folder).arg("verify").args(args);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn end(child: Child) -> Output {
    child.wait_with_output().expect("it is our child")
}

fn ledger(output: &Output) -> Value {
    let shown = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&shown).unwrap_or_else(|error| {
        panic!("{error}: {shown}{}", String::from_utf8_lossy(&output.stderr))
    })
}

fn judge_again(folder: &Path, history: &Path) -> Output {
    let history = history.to_string_lossy();
    let judge = verify(folder, &["--history", &history, "-o", "json"]).spawn();
    end(judge.expect("the binary was built for this test"))
}

/// Three concurrent runs, two of them with the same seed, pass and do not disturb each other. A
/// forged history in which an event is missing fails.
#[test]
fn runs_pass_and_forged_histories_do_not() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let folder = dir.path();
    let common = ["--for", "5s", "--rate", "200", "-o", "json"];
    let kills = ["--seed", "8123", "--kill-every", "1s"];
    let pauses = ["--seed", "8124", "--kill-every", "3s", "--pause-every", "1500ms"];
    // The third has the same seed as the first.
    let runs =
        [kills.as_slice(), &pauses, &["--seed", "8123", "--kill-every", "0s"]].map(|flags| {
            let run = verify(folder, &[flags, &common].concat()).spawn();
            run.expect("the binary was built for this test")
        });
    let mut n_faults = Vec::new();
    for output in runs.map(end) {
        let ledger = ledger(&output);
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{ledger:#}\n{told}");
        assert_eq!(ledger["verdict"], "pass");
        for figure in ["missing", "out_of_order"] {
            assert_eq!(ledger[figure], 0, "{ledger:#}");
        }
        let of = |figure: &str| ledger[figure].as_u64().unwrap_or_default();
        assert!(100 <= of("acknowledged"), "{ledger:#}");
        assert!(of("duplicates") <= of("duplicates_bound"), "{ledger:#}");
        n_faults.push(of("faults_installed"));
    }

    assert!(
        n_faults.iter().take(2).all(|n| 1 <= *n) && n_faults.last() == Some(&0),
        "{n_faults:?}"
    );

    let history = folder.join(".tidings/verify/8123.jsonl");
    let again = judge_again(folder, &history);
    assert_eq!(again.status.code(), Some(0), "{:#}", ledger(&again));

    // Remove every trace of one acknowledged event from one group.
    let text = fs::read_to_string(&history).expect("the run wrote it");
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
    let forged = folder.join("forged.jsonl");
    fs::write(&forged, kept.join("\n") + "\n").expect("the directory is ours");
    let output = judge_again(folder, &forged);
    assert_eq!(output.status.code(), Some(1), "{:#}", ledger(&output));
    assert_eq!(ledger(&output)["missing"], 1);

    // A truncated history is inconclusive.
    fs::write(&forged, &text[..text.len() - 10]).expect("the directory is ours");
    let output = judge_again(folder, &forged);
    assert_eq!(output.status.code(), Some(4), "{:#}", ledger(&output));
}

/// Three nodes pass with kills, and the history shows that the handlers really made trouble: a pass of
/// handlers that did nothing would prove little.
#[test]
fn three_nodes_pass_with_slow_failing_and_waiting_handlers() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let flags = "--nodes 3 --seed 7 --for 6s --rate 300 --kill-every 2s --handler-time 400ms \
        --workers 32 -o json";
    let run = verify(dir.path(), &flags.split_whitespace().collect::<Vec<_>>()).spawn();
    let output = end(run.expect("the binary was built for this test"));
    assert_eq!(output.status.code(), Some(0), "{:#}", ledger(&output));

    let history = fs::read(dir.path().join(".tidings/verify/7.jsonl")).expect("the run wrote it");
    let history = jsonl::load(history.as_slice()).expect("it was checked");
    let (mut running, mut n_slow, mut n_patient, mut n_exhausted) = (BTreeMap::new(), 0, 0, 0);
    for line in history.lines {
        match line.seen {
            HistoryEvent::Started { node, worker, attempt, .. } => {
                running.insert((node, worker), (line.at_us, attempt));
            }
            HistoryEvent::Ended { node, worker, outcome: HandlerOutcome::Done, .. } => {
                let (started_us, attempt) = running[&(node, worker)];
                n_slow += u32::from(started_us + 400_000 <= line.at_us);
                n_patient += u32::from(ATTEMPTS_MAX < attempt);
            }
            HistoryEvent::DeadLetter { is_fatal: false, attempts, .. } => {
                assert!(ATTEMPTS_MAX <= attempts, "{attempts}");
                n_exhausted += 1;
            }
            _ => {}
        }
    }
    assert!(10 <= n_slow, "{n_slow} handlers were slow");
    assert!(1 <= n_patient, "no event succeeded after more waits than it has attempts");
    assert!(1 <= n_exhausted, "no event used up its attempts");
}

#[cfg(target_os = "linux")]
mod left_behind {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fd::OwnedFd;
    use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

    use super::*;

    /// The node process of a verify run, once it exists.
    fn node_of(judge: &Child) -> Pid {
        let parent = judge.id().to_string();
        loop {
            for entry in fs::read_dir("/proc").expect("this is Linux").flatten() {
                let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
                // Fields after the name in parentheses: state, parent, …
                let rest = stat.rsplit(')').next().unwrap_or_default();
                if rest.split_whitespace().nth(1) == Some(&parent) {
                    let name = entry.file_name();
                    let pid = name.to_string_lossy().parse().ok().and_then(Pid::from_raw);
                    return pid.expect("what has a stat file is a process");
                }
            }
        }
    }

    fn wait_for_end(process: &OwnedFd) {
        let mut watched = [PollFd::new(process, PollFlags::IN)];
        let wait_max = Timespec { tv_sec: 20, tv_nsec: 0 };
        let n_ready = poll(&mut watched, Some(&wait_max)).expect("it can be watched");
        assert_eq!(n_ready, 1, "the node goes on without its judge");
    }

    /// The node exits with its parent, whether that ends by SIGTERM, by SIGKILL, or by SIGKILL
    /// while the node is stopped.
    #[test]
    fn no_node_outlives_its_judge() {
        let dir = tempfile::tempdir().expect("the system has room for temporary files");
        for (signal, is_node_stopped, code) in [
            (Signal::TERM, false, Some(4)),
            (Signal::KILL, false, None),
            (Signal::KILL, true, None),
        ] {
            let data = dir.path().join(format!("{signal:?}-{is_node_stopped}"));
            let data_arg = data.to_string_lossy();
            let flags = ["--for", "60s", "--rate", "50", "--data", &data_arg, "-o", "json"];
            let run = verify(dir.path(), &flags).spawn();
            let mut judge = run.expect("the binary was built for this test");
            let node = node_of(&judge);
            while !data.join("IDENTITY").exists() {
                assert!(judge.try_wait().is_ok_and(|status| status.is_none()), "it ended early");
            }
            let process = pidfd_open(node, PidfdFlags::empty()).expect("the node runs");
            if is_node_stopped {
                kill_process(node, Signal::STOP).expect("the node runs");
            }
            kill_process(Pid::from_child(&judge), signal).expect("the judge runs");
            let status = judge.wait().expect("it is our child");
            assert_eq!(status.code(), code, "{signal:?} {:?}", status.signal());
            wait_for_end(&process);
        }
    }
}
