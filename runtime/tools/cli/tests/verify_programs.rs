//! `tidings verify` passes healthy programs of users, and says what is wrong with faulty programs.
//!
//! The programs are the ignored functions of this file.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "helpers of tests")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tidings::prelude::*;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.booked.v1", key = parcel)]
struct Booked {
    parcel: String,
    n: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.weighed.v1", key = parcel)]
struct Weighed {
    parcel: String,
}

/// Goes to the topic that its service reads, as in a platform with one topic for all parcel events.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.billed.v1", key = parcel)]
struct Billed {
    parcel: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "refunds", type = "refund.asked.v1", key = parcel)]
struct RefundAsked {
    parcel: String,
}

fn soon() -> Retry {
    Retry::exponential(Duration::from_millis(10)..=Duration::from_millis(50))
}

/// Takes 100 to 300 ms, and needs a second attempt for some events.
struct Billing;

impl Service for Billing {
    const GROUP: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(8).on(Self::booked).retry(soon())
    }
}

impl Billing {
    async fn booked(&mut self, Booked { parcel, n }: Booked, cx: &mut Cx) -> Handled {
        sleep(Duration::from_millis(100 + n * 37 % 200)).await;
        if n % 10 == 0 && cx.attempt() == 1 {
            return Err(Failure::retryable("the bank is busy"));
        }
        cx.emit(Billed { parcel });
        Ok(())
    }
}

/// Takes batches of two types. Single events and whole batches fail at their first attempt, and
/// one batch hangs.
struct Archive;

impl Service for Archive {
    const GROUP: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let timeout = Duration::from_millis(500);
        let plan = plan.workers(1).on(Self::booked).retry(soon()).timeout(timeout);
        plan.on(Self::weighed).retry(soon())
    }
}

impl Archive {
    async fn booked(&mut self, batch: Batch<Booked>, cx: &mut BatchCx) -> Handled {
        sleep(Duration::from_millis(10)).await;
        for item in batch.iter().filter(|item| item.attempt() == 1) {
            match item.event.n % 50 {
                _ if item.event.n == 333 => std::future::pending().await,
                0 => return Err(Failure::retryable("the database is busy")),
                10 | 20 | 30 => cx.fail(item.idx(), Failure::retryable("the row is locked")),
                _ => {}
            }
        }
        Ok(())
    }

    async fn weighed(&mut self, _: Batch<Weighed>, _: &mut BatchCx) -> Handled {
        Ok(())
    }
}

struct Refunds;

impl Service for Refunds {
    const GROUP: &'static str = "refunds";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::refund_asked)
    }
}

impl Refunds {
    async fn refund_asked(&mut self, _: RefundAsked, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// Gets all events again after each kill.
struct Cache;

impl Service for Cache {
    const GROUP: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.broadcast().replay_on_start().on(Self::booked)
    }
}

impl Cache {
    async fn booked(&mut self, _: Booked, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// A saga whose timer sets itself again, so that its work never ends.
struct Reminders;

impl Service for Reminders {
    const GROUP: &'static str = "reminders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        match std::env::var_os("IGNORES_BOOKINGS") {
            None => plan.on(Self::booked).on(Self::due),
            Some(_) => plan.on(Self::weighed).ignore("parcel.booked.v1").ignore("tidings.timer.v1"),
        }
    }
}

impl Stateful for Reminders {
    type State = u64;
}

impl Reminders {
    async fn booked(&mut self, _: &mut u64, _: Booked, cx: &mut Cx) -> Handled {
        cx.set_timer("remind", Duration::from_millis(1));
        Ok(())
    }

    async fn weighed(&mut self, _: &mut u64, _: Weighed, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn due(&mut self, n_reminders: &mut u64, _: Timer, cx: &mut Cx) -> Handled {
        *n_reminders += 1;
        cx.set_timer("remind", Duration::from_secs(1));
        Ok(())
    }
}

fn serve(add: impl FnOnce(Node) -> Node) {
    if std::env::var_os("TIDINGS_LOG__HANDLERS").is_some() {
        let node = add(Node::from_env().unwrap());
        tokio::runtime::Runtime::new().unwrap().block_on(node.run()).unwrap();
    }
}

#[test]
#[ignore = "not a test: a program that the tests verify"]
fn billing() {
    serve(|node| node.service(|| Billing));
}

#[test]
#[ignore = "not a test: a program that the tests verify"]
fn archive() {
    serve(|node| node.service(|| Archive).service(|| Cache));
}

#[test]
#[ignore = "not a test: a program that the tests verify"]
fn billing_and_refunds() {
    serve(|node| node.service(|| Billing).service(|| Refunds));
}

#[test]
#[ignore = "not a test: a program that the tests verify"]
fn reminders() {
    serve(|node| node.service(|| Reminders));
}

const GOOD: &str = r#"{"parcel":"{key}","n":{n}}"#;
const UNDECODABLE: &str = r#"{"parcel":"{key}","n":"heavy"}"#;
const BRIEFLY: &str = "--for 1s --kill-every 0s";

fn publish(kind: &str, rate: u64, data: &str) -> String {
    format!("[[publish]]\ntopic = 'parcels'\ntype = '{kind}'\nrate = {rate}\ndata = '{data}'\n")
}

/// The report of a run, whose verdict must fit the exit code and must not change when its history
/// is checked again.
fn verify(program: &str, file: &str, flags: &str) -> Value {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("verify.toml"), file).unwrap();
    let run = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
        command.current_dir(dir.path()).env("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
        let output = command.args(["verify", "-o", "json"]).args(args).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
        assert_eq!(output.status.code(), Some((report["verdict"] != "pass").into()), "{report:#}");
        report
    };
    let own = std::env::current_exe().unwrap().display().to_string();
    let rest = ["--seed", "7", "--publish", "verify.toml", "--", &own, "--ignored", "--exact"];
    let report = run(&flags.split(' ').chain(rest).chain([program]).collect::<Vec<_>>());
    assert_eq!(
        run(&["--history", report["history"].as_str().unwrap()])["verdict"],
        report["verdict"]
    );
    report
}

/// The run must fail for one reason with these words, and must not blame tidings.
fn assert_fails(report: &Value, words: &[&str]) {
    assert_eq!(report["verdict"], "fail", "{report:#}");
    assert_eq!(report["violations"], Value::Array(Vec::new()), "{report:#}");
    let failures = report["program_failures"].as_array().unwrap();
    let has_words = |failure: &Value| words.iter().all(|word| failure.to_string().contains(word));
    assert!(failures.iter().any(has_words), "{report:#}");
}

/// Events that a service emits to its own topic are settled too. They must not hide the events that
/// were in flight at a kill.
#[test]
fn a_slow_service_that_emits_passes_under_kills_and_pauses() {
    let file = publish("parcel.booked.v1", 20, GOOD);
    let report = verify("billing", &file, "--for 8s --kill-every 3s --pause-every 3s");
    assert_eq!(report["verdict"], "pass", "{report:#}");
    let of = |figure: &str| report[figure].as_u64().unwrap();
    assert!(0 < of("duplicates") && 0 < of("failed_attempts"), "{report:#}");
    assert!(of("duplicates_bound") < of("acknowledged") / 2, "it bounds nothing: {report:#}");
}

/// After a failed event, later events of its key in the same batch come again although they
/// succeeded. The batches also contain events without a handler, and two streams have different
/// keys with equal numbers. Another service replays at each start.
#[test]
fn batches_with_retries_pass() {
    let file = [
        publish("parcel.booked.v1", 150, GOOD) + "keys = 3\n",
        publish("parcel.weighed.v1", 50, GOOD) + "keys = 3\n",
        publish("parcel.booked.v1", 50, GOOD) + "keys = 3\nkey = 'other-{key}'\n",
    ];
    let report = verify("archive", &file.concat(), "--for 4s --kill-every 2s");
    assert_eq!(report["verdict"], "pass", "{report:#}");
    assert_eq!(report["replaying_groups"][0], "cache");
    assert!(0 < report["failed_attempts"].as_u64().unwrap(), "{report:#}");
}

#[test]
fn a_misspelled_type_fails_and_is_not_counted_as_delivered() {
    let report = verify("billing", &publish("parcel.boked.v1", 50, GOOD), BRIEFLY);
    assert_eq!((&report["delivered"], &report["verdict"]), (&0.into(), &"fail".into()));
    assert_eq!(report["ignored"], report["acknowledged"]);
    assert_fails(&report, &["no handler ran", "parcel.boked.v1", "parcel.booked.v1"]);
}

/// The other type is handled, and shares batches with the misspelled type.
#[test]
fn one_misspelled_type_among_others_fails() {
    let file = publish("parcel.booked.v1", 200, GOOD) + &publish("parcel.wieghed.v1", 200, GOOD);
    assert_fails(&verify("archive", &file, BRIEFLY), &["no handler ran", "parcel.wieghed.v1"]);
}

#[test]
fn a_wrong_topic_fails() {
    let file = publish("parcel.booked.v1", 20, GOOD).replace("'parcels'", "'parcel'");
    assert_fails(&verify("billing", &file, BRIEFLY), &["topic parcel", "on parcels"]);
}

#[test]
fn a_group_whose_handlers_never_ran_fails_unless_the_file_allows_it() {
    let file = publish("parcel.booked.v1", 20, GOOD);
    let report = verify("billing_and_refunds", &file, BRIEFLY);
    assert_fails(&report, &["group refunds", "refund.asked.v1", "idle = true"]);
    let report = verify("billing_and_refunds", &(file + "[group.refunds]\nidle = true"), BRIEFLY);
    assert_eq!(report["verdict"], "pass", "{report:#}");
}

#[test]
fn dead_letters_fail_unless_the_file_allows_them() {
    let file =
        publish("parcel.booked.v1", 20, GOOD) + &publish("parcel.booked.v1", 20, UNDECODABLE);
    let words = ["group billing", "undecodable", "heavy", "dead_letters = "];
    assert_fails(&verify("billing", &file, BRIEFLY), &words);
    let report = verify("billing", &(file + "[group]\nbilling.dead_letters = 40"), BRIEFLY);
    assert_eq!(report["verdict"], "pass", "{report:#}");
    assert!(0 < report["dead_letters"].as_u64().unwrap(), "{report:#}");
}

/// Runs a project with the saga and two programs that cannot be verified. `./ignoring` is a version of the saga that
/// starts well and handles nothing. Returns the exit code, all output, and the report of the recorded history.
fn verify_project(flags: &str) -> (i32, String, Value) {
    let (dir, own) = (tempfile::tempdir().unwrap(), std::env::current_exe().unwrap());
    let own = own.display();
    let project = format!(
        "nodes = 1
        [services.reminders]
        command = ['{own}', '--ignored', '--exact', 'reminders']
        consume = {{ reminders = ['parcels'] }}
        [services.catalog]
        command = ['true']
        protocol = 'http'
        consume = {{ catalog = ['parcels'] }}
        [services.nightly]
        command = ['true']
        instances = 0
        consume = {{ nightly = ['parcels'] }}"
    );
    let files = [
        ("project.toml", project),
        ("verify.toml", publish("parcel.booked.v1", 20, GOOD)),
        ("ignoring", format!("#!/bin/sh\nIGNORES_BOOKINGS=1 exec '{own}' \"$@\"\n")),
        ("exiting", "#!/bin/sh\nexit 1\n".to_owned()),
    ];
    for (name, text) in files {
        fs::write(dir.path().join(name), text).unwrap();
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let run = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
        command.current_dir(dir.path()).env("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
        command.arg("verify").args(flags.split_whitespace()).output().unwrap()
    };
    let output = run(&format!("--project project.toml --seed 7 --for 3s -o table {flags}"));
    let again = run("--history .tidings/verify/7.jsonl -o json").stdout;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text, serde_json::from_slice(&again).unwrap_or_default())
}

#[test]
fn a_saga_with_timers_passes_and_the_verdict_names_the_programs_that_did_not_run() {
    let (code, text, report) = verify_project("");
    assert_eq!(code, 0, "{text}");
    for part in [
        "\nPASS without catalog, nightly ",
        "on tidings.timers.reminders",
        "faults of --kill-every",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("never ran"), "{text}");
    let left_out = report["programs_left_out"].as_object().unwrap();
    assert_eq!(left_out.keys().collect::<Vec<_>>(), ["catalog", "nightly"]);
}

#[test]
fn a_deploy_that_is_broken_or_is_not_carried_out_does_not_pass() {
    for (deploy, words) in [
        ("catalog=./exiting", "cannot be verified: it uses HTTP"),
        ("nightly=./exiting", "gives it no instance"),
        ("reminders=./exiting --deploy reminders=./ignoring", "named twice"),
        ("reminders=./exiting", "reminders.1 exited unexpectedly"),
        ("reminders=./ignoring", "the deployed version"),
    ] {
        let (code, text, report) = verify_project(&format!("--deploy {deploy}"));
        assert!(
            code != 0 && report["verdict"] != "pass" && text.contains(words),
            "{deploy}: {text}"
        );
    }
}
