//! `tidings verify` passes healthy programs of users, and says what is wrong with faulty programs.
//!
//! The programs are in `test_node/parcels.rs`.

use std::process::Command;

use serde_json::Value;

use crate::harness::*;
use crate::verify::verify_in;

const GOOD: &str = r#"{"parcel":"{key}","n":{n}}"#;
const UNDECODABLE: &str = r#"{"parcel":"{key}","n":"heavy"}"#;
const BRIEFLY: &str = "--for 1s --no-faults";

fn publish(kind: &str, rate: u64, data: &str) -> String {
    format!("[[publish]]\ntopic = 'parcels'\ntype = '{kind}'\nrate = {rate}\ndata = '{data}'\n")
}

/// The report of a run, whose verdict must fit the exit code and must not change when its history
/// is checked again.
fn verify(program: &str, file: &str, flags: &str) -> Value {
    let folder = Folder::new();
    folder.write("verify.toml", file);
    let run = |mut command: Command| {
        let ended = command.end();
        let report = ended.json();
        assert_eq!(ended.code, Some((report["verdict"] != "pass").into()), "{report:#}");
        report
    };
    let judge =
        verify_in(&folder, &format!("program -o json {flags} --seed 7 --publish verify.toml --"));
    let report = run(through(judge, &test_node(program, folder.path())));
    let history = report["history"].as_str().unwrap();
    let again = run(verify_in(&folder, &format!("history {history} -o json")));
    assert_eq!(again["verdict"], report["verdict"]);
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
#[ignore = "acceptance"]
fn a_slow_service_that_emits_passes_under_kills_and_pauses() {
    let file = publish("parcel.booked.v1", 20, GOOD);
    let report = verify("billing", &file, "--for 8s --fault kill:3s --fault pause:3s");
    assert_eq!(report["verdict"], "pass", "{report:#}");
    let of = |figure: &str| report[figure].as_u64().unwrap();
    assert!(of("duplicates") > 0 && of("failed_attempts") > 0, "{report:#}");
    assert!(of("duplicates_bound") < of("acknowledged") / 2, "it bounds nothing: {report:#}");
}

#[test]
#[ignore = "acceptance"]
fn a_misspelled_type_fails_and_is_not_counted_as_delivered() {
    let report = verify("billing", &publish("parcel.boked.v1", 50, GOOD), BRIEFLY);
    assert_eq!((&report["delivered"], &report["verdict"]), (&0.into(), &"fail".into()));
    assert_eq!(report["ignored"], report["acknowledged"]);
    assert_fails(&report, &["no handler ran", "parcel.boked.v1", "parcel.booked.v1"]);
}

/// The result of `tidings verify project`.
struct ProjectRun {
    code: i32,
    /// All output.
    text: String,
    /// The report of the recorded history.
    report: Value,
}

/// Runs a project with the saga, a client without a journal, and a program without instances. `./ignoring` is a version
/// of the saga that starts well and handles nothing.
fn verify_project(flags: &str) -> ProjectRun {
    let folder = Folder::new();
    let node = test_node("saga", folder.path());
    let program = node.get_program().display();
    let tidings = binary();
    let project = format!(
        "nodes = 1
        [services.reminders]
        command = ['{program}', 'saga', '.']
        consume = {{ reminders = ['parcels'] }}
        [services.catalog]
        command = [{tidings:?}, 'consume', 'catalog', '--topic', 'parcels', '--', 'touch', 'seen']
        protocol = 'http'
        consume = {{ catalog = ['parcels'] }}
        [services.nightly]
        command = ['true']
        instances = 0
        consume = {{ nightly = ['parcels'] }}"
    );
    folder.write("project.toml", project);
    let check = format!("check = 'test -e seen && {tidings:?} service show catalog'\n");
    folder.write("verify.toml", check + &publish("parcel.booked.v1", 20, GOOD));
    folder.write_script("ignoring", &format!(r#"IGNORES_BOOKINGS=1 exec '{program}' "$@""#));
    folder.write_script("exiting", "exit 1");
    let flags = format!("project project.toml --seed 7 --for 3s -o table {flags}");
    let ended = verify_in(&folder, &flags).end();
    let again = verify_in(&folder, "history .tidings/verify/7.jsonl -o json").end();
    let report = serde_json::from_str(&again.stdout).unwrap_or_default();
    ProjectRun { code: ended.code.unwrap(), text: ended.stdout + &ended.stderr, report }
}

#[test]
#[ignore = "acceptance"]
fn a_saga_with_timers_passes_and_the_verdict_names_the_programs_that_did_not_run() {
    let ProjectRun { code, text, report } = verify_project("--no-faults");
    assert_eq!(code, 0, "{text}");
    for part in ["\nPASS without nightly, the handlers of catalog ", "passed    the final check"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("never ran") && !text.contains("order and repeats"), "{text}");
    assert!(number(&report["from_programs"]) > 0, "the timers are not judged: {text}");
    let left_out = report["programs_left_out"].as_object().unwrap();
    assert_eq!(left_out.keys().collect::<Vec<_>>(), ["nightly"]);
}

/// The program is a node in the first run, and an instance in the second run.
#[test]
#[ignore = "acceptance"]
fn a_program_that_exits_at_its_start_fails_with_its_last_words() {
    let folder = Folder::new();
    folder.write_script("broken", "echo no DATABASE_URL >&2; exit 3");
    folder.write("verify.toml", "load = 'true'");
    folder.write(
        "project.toml",
        "nodes = 1\n[services.shop]\ncommand = ['./broken']\nconsume = { shop = ['a'] }",
    );
    for (flags, name) in
        [("program --publish verify.toml -- ./broken", "n1"), ("project project.toml", "shop.1")]
    {
        let report = verify_in(&folder, &format!("-o json {flags}")).exits_with(1).json();
        assert_fails(
            &report,
            &[&format!("{name} exited at startup: exit status: 3"), "no DATABASE_URL"],
        );
    }
}

mod slow {
    use super::*;

    /// The other type is handled, and shares batches with the misspelled type.
    #[test]
    #[ignore = "slow"]
    fn one_misspelled_type_among_others_fails() {
        let file =
            publish("parcel.booked.v1", 200, GOOD) + &publish("parcel.wieghed.v1", 200, GOOD);
        assert_fails(&verify("batches", &file, BRIEFLY), &["no handler ran", "parcel.wieghed.v1"]);
    }

    #[test]
    #[ignore = "slow"]
    fn a_wrong_topic_fails() {
        let file = publish("parcel.booked.v1", 20, GOOD).replace("'parcels'", "'parcel'");
        assert_fails(&verify("billing", &file, BRIEFLY), &["topic parcel", "on parcels"]);
    }

    #[test]
    #[ignore = "slow"]
    fn a_group_whose_handlers_never_ran_fails_unless_the_file_allows_it() {
        let file = publish("parcel.booked.v1", 20, GOOD);
        let report = verify("billing-and-refunds", &file, BRIEFLY);
        assert_fails(&report, &["service refunds", "refund.asked.v1", "idle = true"]);
        let report =
            verify("billing-and-refunds", &(file + "[service.refunds]\nidle = true"), BRIEFLY);
        assert_eq!(report["verdict"], "pass", "{report:#}");
    }

    #[test]
    #[ignore = "slow"]
    fn dead_letters_fail_unless_the_file_allows_them() {
        let file =
            publish("parcel.booked.v1", 20, GOOD) + &publish("parcel.booked.v1", 20, UNDECODABLE);
        let words = ["service billing", "undecodable", "heavy", "dead_letters = "];
        assert_fails(&verify("billing", &file, BRIEFLY), &words);
        let report = verify("billing", &(file + "[service]\nbilling.dead_letters = 40"), BRIEFLY);
        assert_eq!(report["verdict"], "pass", "{report:#}");
        assert!(report["dead_letters"].as_u64().unwrap() > 0, "{report:#}");
    }

    #[test]
    #[ignore = "slow"]
    fn a_deploy_that_is_broken_or_is_not_carried_out_does_not_pass() {
        for (deploy, words) in [
            ("catalog=/bin/false", "catalog.1 exited unexpectedly"),
            ("nightly=./exiting", "gives it no instance"),
            ("reminders=./exiting --deploy reminders=./ignoring", "named twice"),
            ("reminders=./exiting", "reminders.1 exited unexpectedly"),
            ("reminders=./ignoring", "the deployed version"),
        ] {
            let ProjectRun { code, text, report } = verify_project(&format!("--deploy {deploy}"));
            assert!(
                code != 0 && report["verdict"] != "pass" && text.contains(words),
                "{deploy}: {text}"
            );
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_failed_final_check_fails_the_run() {
        let ProjectRun { code, text, report } = verify_project("--check ./exiting");
        assert_eq!(code, 1, "{text}");
        assert_fails(&report, &["the final check `./exiting` ended with exit status: 1"]);
    }

    /// After a failed event, later events of its key in the same batch come again although they
    /// succeeded. The batches also contain events without a handler, and two streams have different
    /// keys with equal numbers. Another service replays at each start.
    #[test]
    #[ignore = "slow"]
    fn batches_with_retries_pass() {
        let file = [
            publish("parcel.booked.v1", 150, GOOD) + "keys = 3\n",
            publish("parcel.weighed.v1", 50, GOOD) + "keys = 3\n",
            publish("parcel.booked.v1", 50, GOOD) + "keys = 3\nkey = 'other-{key}'\n",
        ];
        let report = verify("batches", &file.concat(), "--for 4s --fault kill:2s");
        assert_eq!(report["verdict"], "pass", "{report:#}");
        assert_eq!(report["replaying_groups"][0], "cache");
        assert!(report["failed_attempts"].as_u64().unwrap() > 0, "{report:#}");
    }
}
