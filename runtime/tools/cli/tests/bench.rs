//! Runs `tidings bench e2e` with small loads. Speed is not judged, only that the figures are true.

use std::process::{Command, Output};

use serde_json::Value;

fn e2e(flags: &str) -> Output {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
    command.env_clear().env("TIDINGS_REPLICA__TIMEOUTS", "relaxed").current_dir(dir.path());
    let output = command.args(["bench", "e2e"]).args(flags.split(' ')).output();
    output.expect("the binary was built for this test")
}

fn result(flags: &str) -> Value {
    let output = e2e(&format!("{flags} -o json"));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !log.contains("attempt failed"), "{log}");
    serde_json::from_slice(&output.stdout).expect("it prints one object")
}

fn number(result: &Value, field: &str) -> f64 {
    result[field].as_f64().unwrap_or_else(|| panic!("no {field} in {result}"))
}

/// One key leaves work for one worker at a time. A run that ended with the start of the last handler,
/// or that waited for the failing keys, would beat the ideal or never end.
#[test]
fn a_run_ends_with_the_last_commit_of_a_healthy_key() {
    let result = result("--events 3 --keys 1 --handler-time 100ms --failing 2 --groups 2");
    assert_eq!((number(&result, "events"), number(&result, "workers")), (3.0, 8.0));
    assert_eq!(result["ideal_limited_by"], "hottest key");
    assert!(100.0 <= number(&result, "measured_handler_time_ms"), "{result}");
    assert!(0.3 <= number(&result, "ideal_s"), "{result}");
    assert!(number(&result, "ideal_s") < number(&result, "wall_s"), "{result}");
    assert!(4.0 <= number(&result, "failed_attempts"), "{result}");
}

/// The command fails unless the handlers of all processes together have counted every event.
#[test]
fn slow_handlers_run_on_all_nodes() {
    let result = result("--nodes 3 --workers 2 --events 60 --handler-time 20ms");
    assert_eq!(number(&result, "workers"), 6.0);
    assert_eq!(result["ideal_limited_by"], "workers");
    assert!((0.0..1.0).contains(&number(&result, "share_of_ideal")), "{result}");
}

/// The command fails unless the counters add up to the events.
#[test]
fn a_stateful_run_counts_each_event_once() {
    let result = result("--stateful --nodes 3 --events 2000 --keys 700");
    assert_eq!((&result["stateful"], number(&result, "events")), (&Value::Bool(true), 2_000.0));
    assert_eq!(e2e("--stateful --failing 1").status.code(), Some(2));
}

#[test]
fn only_slow_handlers_have_an_ideal() {
    let text = |flags| String::from_utf8(e2e(flags).stdout).expect("we print UTF-8");
    let slow = text("--events 20 --keys zipf --handler-time 1ms -o table");
    assert!(slow.contains("% of the ideal") && slow.contains("instead of 1.00 ms"), "{slow}");
    let idle = text("--events 1000 -o table");
    assert!(idle.contains("1,000 events") && !idle.contains("ideal"), "{idle}");
}
