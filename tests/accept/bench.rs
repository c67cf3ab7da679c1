//! Runs `tidings bench` with small loads. Speed is not judged, only that the figures are true.

use std::process::Command;

use serde_json::Value;

use crate::harness::*;

fn e2e(flags: &str) -> Command {
    relaxed(tidings(&format!("bench e2e {flags}")))
}

fn result(flags: &str) -> Value {
    let ended = e2e(&format!("{flags} -o json")).current_dir(Folder::new().path()).exits_with(0);
    assert!(!ended.stderr.contains("attempt failed"), "{ended:?}");
    let has_warned = ended.stderr.contains("cargo run --release");
    assert_eq!(ended.json()["optimized"], !has_warned, "{ended:?}");
    ended.json()
}

fn figure(result: &Value, field: &str) -> f64 {
    result[field].as_f64().unwrap_or_else(|| panic!("no {field} in {result}"))
}

#[test]
fn bench_disk_ends_with_one_object() {
    let folder = Folder::new();
    let words = "bench disk --for 60s --events 20 --size 512 -o json --data";
    let measured = tidings(words).arg(folder.path()).json();
    for field in ["wall_s", "events_per_s", "p50_us", "p99_us", "p999_us"] {
        assert!(figure(&measured, field) > 0.0, "{field}: {measured}");
    }
    assert!((1..=20).contains(&number(&measured["events"])));
    assert_eq!(measured["size"], 512);
    assert_contains(measured["durable"].as_str().unwrap(), "fdatasync");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0, "a file was left lying");
}

/// One key leaves work for one worker at a time. A run that ended with the start of the last handler,
/// or that waited for the failing keys, would beat the ideal or never end.
#[test]
#[ignore = "acceptance"]
fn a_run_ends_with_the_last_commit_of_a_healthy_key() {
    let result = result("--events 3 --keys 1 --handler-time 100ms --failing 2 --services 2");
    assert_eq!((figure(&result, "events"), figure(&result, "workers")), (3.0, 8.0));
    assert_eq!(result["ideal_limited_by"], "hottest key");
    assert!(figure(&result, "measured_handler_time_ms") >= 100.0, "{result}");
    assert!(figure(&result, "ideal_s") >= 0.3, "{result}");
    assert!(figure(&result, "ideal_s") < figure(&result, "wall_s"), "{result}");
    assert!(figure(&result, "failed_attempts") >= 4.0, "{result}");
}

#[test]
#[ignore = "acceptance"]
fn only_slow_handlers_have_an_ideal() {
    let text = |flags| e2e(flags).current_dir(Folder::new().path()).text();
    let slow = text("--events 20 --keys zipf --handler-time 1ms -o table");
    assert!(slow.contains("% of the ideal") && slow.contains("instead of 1.00 ms"), "{slow}");
    let idle = text("--events 1000 -o table");
    assert!(idle.contains("1,000 events") && !idle.contains("ideal"), "{idle}");
}

/// The command fails unless each reply is the next count of its key.
#[test]
#[ignore = "acceptance"]
fn a_request_is_compared_with_a_publish() {
    let mut ask = relaxed(tidings("bench ask --events 20 --keys 3 -o json"));
    let result = ask.current_dir(Folder::new().path()).json();
    assert_eq!(result["events"], 20);
    let ratio = figure(&result, "p50_us") / figure(&result, "ack_p50_us");
    assert!((figure(&result, "p50_in_publishes") - ratio).abs() < 0.01, "{result}");
}

/// The command fails unless each change finds its entry, and each request of an ask gets a reply.
#[test]
#[ignore = "acceptance"]
fn large_maps_asks_and_histories_are_compared_with_small_ones() {
    let mut sizes = relaxed(tidings(
        "bench sizes --entries 30 --requests 200 --changes 300 --events 1 -o json",
    ));
    let result = sizes.current_dir(Folder::new().path()).json();
    for (operation, large) in [("change", 30), ("request", 200), ("append", 300), ("page", 300)] {
        let compared = &result[operation];
        assert_eq!(compared["large"], large);
        let ratio = figure(compared, "large_cpu_us") / figure(compared, "small_cpu_us");
        assert!(ratio > 0.0 && (figure(compared, "ratio") - ratio).abs() < 0.01, "{result}");
    }
}

/// The command fails if a watcher misses a change.
#[test]
#[ignore = "acceptance"]
fn changes_are_timed_until_they_reach_their_watchers() {
    let mut watch = relaxed(tidings("bench watch --watchers 20 --keys 3 --events 10 -o json"));
    let result = watch.current_dir(Folder::new().path()).json();
    assert_eq!([&result["watchers"], &result["streams"], &result["keys"]], [20, 20, 3]);
    let ratio = figure(&result, "p50_us") / figure(&result, "reply_p50_us");
    assert!(ratio > 0.0 && (figure(&result, "p50_in_replies") - ratio).abs() < 0.01, "{result}");
}

mod slow {
    use super::*;

    /// The command fails unless the handlers of all processes together have counted every event.
    #[test]
    #[ignore = "slow"]
    fn slow_handlers_run_on_all_nodes() {
        let result = result("--nodes 3 --workers 2 --events 60 --handler-time 20ms");
        assert_eq!(figure(&result, "workers"), 6.0);
        assert_eq!(result["ideal_limited_by"], "workers");
        assert!((0.0..1.0).contains(&figure(&result, "share_of_ideal")), "{result}");
    }

    /// The command fails unless the counters add up to the events.
    #[test]
    #[ignore = "slow"]
    fn a_stateful_run_counts_each_event_once() {
        let result = result("--stateful --nodes 3 --events 2000 --keys 700");
        assert_eq!((&result["stateful"], figure(&result, "events")), (&Value::Bool(true), 2_000.0));
        e2e("--stateful --failing 1").exits_with(2);
    }

    mod alone {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn each_benchmark_runs_and_reports() {
            for benchmark in [
                "disk --for 1s",
                "publish --events 20000",
                "e2e --events 10000 --services 2",
                "latency --rate 500 --for 2s",
            ] {
                let folder = Folder::new();
                let words = format!("bench {benchmark} -o json --data");
                let report = tidings(&words).arg(folder.join("data")).json();
                assert!(report["durable"].is_string(), "{report}");
            }
        }
    }
}

#[test]
fn a_benchmark_that_measured_nothing_or_was_interrupted_has_no_result() {
    let folder = Folder::new();
    let bench = |flags: &str| {
        let mut command = tidings(&format!("bench disk {flags} --data"));
        command.arg(folder.join("data"));
        command
    };
    let mut process = Process::start(bench("--for 60s"), folder.join("bench.log"));
    process.wait_until(secs(60), || folder.join("data").exists());
    assert_eq!(process.terminate().code(), Some(4));
    assert_contains(&process.log(), "INCONCLUSIVE");
    assert_eq!(bench("--events 0").exits_with(4).stdout, "");
}
