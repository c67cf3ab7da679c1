//! The cases about the cancellation of [exports](super::exports). The handler of archives is not cancellable.
//!
//! A parcel has the steps `charge` and `print`. If `print` fails, it runs `reimburse`, which fails for good while jammed.

use serde_json::json;

use super::deployment::{Deployment, Hold, Language, PATIENCE, event};
use super::exports::{
    begin_export, check_export, export, n_logged, noted, wait_for_prints, wait_for_work,
};
use crate::harness::*;

/// Publishes a parcel, and returns when it is held in its second step.
fn begin_parcel(it: &Deployment, id: &str, key: &str) -> Hold {
    let hold = it.hold(id);
    it.publish("exports", [event("parcel.v1", id, key)]);
    wait_for_prints(it, id, 1);
    hold
}

/// Waits until a parcel is settled as cancelled. Returns how often it was charged, printed and reimbursed.
fn calls_until_cancelled(it: &Deployment, id: &str) -> [usize; 3] {
    wait_for_work(it, id, |it| it["state"] == "cancelled");
    it.wait_for_step(id, "cancelled");
    assert_eq!(it.dead_letter(id), None);
    ["charge ", "print ", "reimbursed"].map(|call| noted(it, id, call).len())
}

pub(super) fn a_cancelled_job_compensates_before_its_key_goes_on(it: &Deployment) {
    let _hold = begin_parcel(it, "unwanted", "unwanted");
    it.publish("exports", [export("unwanted-next", "unwanted", "")]);
    let target = json!({"topic": "exports", "id": "unwanted"});
    let expected =
        json!({"outcome": "cancelling", "cancelled": 1, "was_running": true, "refused": 0});
    assert_eq!(it.cancel("exports", &target), expected);
    it.wait_for_step("unwanted-next", "end");
    assert_eq!(check_export(it, "unwanted-next"), 1);

    assert_eq!(calls_until_cancelled(it, "unwanted"), [1, 1, 1]);
    assert_eq!(n_logged(it, "ERROR", "the event was cancelled"), 0);
    assert!(it.journal("unwanted").is_sorted_by_key(|line| line.id == "unwanted-next"));
    assert_eq!(it.cancel("exports", &target)["outcome"], "cancelled");
}

pub(super) fn a_failed_compensation_is_a_dead_letter_whose_redrive_finishes_it(it: &Deployment) {
    let _hold = begin_parcel(it, "owed", "owed");
    let jam = it.jam("owed");
    it.cancel("exports", &json!({"key": "owed"}));
    let dead_letter = eventually(PATIENCE, || it.dead_letter("owed").ok_or("no dead letter"));
    assert_eq!(it.get("/v1/events/owed?topic=exports")["services"][0]["is_cancelling"], true);
    drop(jam);
    it.cluster.run(&format!("dead redrive exports exports@{}", dead_letter["event"]["offset"]));
    assert_eq!(calls_until_cancelled(it, "owed"), [1, 1, 1]);
}

/// This parcel's compensation reuses the name of its first step.
pub(super) fn a_compensation_that_breaks_a_step_rule_is_a_dead_letter(it: &Deployment) {
    let _hold = begin_parcel(it, "misnamed", "misnamed");
    it.cancel("exports", &json!({"key": "misnamed"}));
    it.wait_until_settled("exports");
    let dead_letter = eventually(PATIENCE, || it.dead_letter("misnamed").ok_or("no dead letter"));
    assert_eq!(dead_letter["reason"], "unstorable");
}

pub(super) fn a_job_that_caught_a_step_failure_is_reported_to_continue(it: &Deployment) {
    let hold = begin_export(it, "uninsured", "uninsured");
    assert_eq!(it.cancel("exports", &json!({"key": "uninsured"}))["may_continue"], 1);
    wait_for_prints(it, "uninsured", 2);
    drop(hold);
    check_export(it, "uninsured");
}

pub(super) fn a_forced_cancellation_skips_the_compensation(it: &Deployment) {
    let _hold = begin_parcel(it, "forced", "forced");
    let result = it.cluster.run("event cancel --key forced --service exports --force");
    assert_eq!(result["outcome"], "cancelled");
    assert_eq!(calls_until_cancelled(it, "forced"), [1, 1, 0]);
}

/// The events come in one publish, so the worker may already have the later ones.
pub(super) fn a_handler_cancels_the_other_events_of_its_key(it: &Deployment) {
    let later = ["superseded-1", "superseded-2"].map(|id| export(id, "latest", ""));
    it.handle("exports", [export("latest", "latest", "supersede")].into_iter().chain(later));
    assert_eq!(it.steps("latest")[..2], ["start 1", "cancelled 2, refused 0"]);
    assert_eq!(check_export(it, "latest"), 1);
    assert!(it.journal("superseded-").is_empty());
}

/// The customer may only publish exports. The archive is held, so its later events wait.
pub(super) fn a_publisher_cancels_only_what_is_cancellable(it: &Deployment) {
    it.handle("exports", [export("own-finished", "own", "")]);
    let _holds = [begin_parcel(it, "own-running", "own"), it.hold("own-archive")];
    let archive = event("archive.v1", "own-archive", "own");
    it.publish("exports", [export("own-waiting", "own", ""), archive]);
    let created = it.cluster.run("credential create customer --publish exports");
    let secret_file = it.cluster.folder.write("customer", created["secret"].as_str().unwrap());
    let _customer = it.spawn_with_secret("customer", secret_file);

    wait_for_work(it, "own-asked", |it| it["state"] == "waiting");
    let by_id = |id: &str| it.cancel("exports", &json!({"topic": "exports", "id": id}));
    assert_eq!(by_id("own-asked")["outcome"], "cancelled");
    it.wait_for_step("customer", "no reply");
    let expected = [
        "not cancellable",
        "too_late 0, refused 0",
        "cancelled 1, refused 0",
        "cancelled 1, refused 0",
        "cancelling 1, refused 1, running",
        "cancelled 1, refused 0",
        "no reply",
    ];
    assert_eq!(it.steps("customer"), expected);

    it.wait_for_step("own-archive", "start 1");
    assert_eq!(it.steps("own-running").last().unwrap(), "reimbursed");
    assert_eq!(by_id("own-archive")["was_running"], true, "an operator always can");
    becomes(PATIENCE, "start 1, cancelled".to_owned(), || it.steps("own-archive").join(", "));
    it.wait_until_settled("exports");
    for id in ["own-waiting", "own-regretted", "own-asked"] {
        assert!(it.steps(id).is_empty(), "{id} has started");
    }
}

/// The outbox's database is unreachable. The program cancels by ID, by key, and a scheduled event.
pub(super) fn a_cancellation_reports_an_outbox_that_is_down(language: Language) {
    let outbox = ("TIDINGS_OUTBOX__SHOP__URL", "postgres://postgres@127.0.0.1:1/shop");
    let it = Deployment::in_cluster(Cluster::new(&[RELAXED, outbox]), &["n1"], language);
    let _exporter = it.start(["exporter"]);
    it.handle("exports", [export("first", "first", "")]);
    let _latecomer = it.spawn("latecomer");
    becomes(PATIENCE, 3, || it.steps("latecomer").len());
    assert_eq!(it.steps("latecomer"), ["outbox_behind 0, refused 0, behind"; 3]);
}

/// The journey has taken a ticket, and its requests wait in a paused service.
pub(super) fn a_cancellation_reaches_the_requests_of_an_ask(it: &Deployment) {
    it.cluster.run("service pause hotels");
    for (id, target) in
        [("by-id", json!({"topic": "trips", "id": "by-id"})), ("by-key", json!({"key": "by-key"}))]
    {
        let mut journey = event("journey.v1", id, id);
        journey["data"] = json!({"key": id, "hotels": ["ritz", "savoy"], "timeout_ms": 600_000});
        assert_eq!(it.ask_within("trips", &journey, 1)["outcome"], "pending");
        it.wait_until_settled("trips");
        assert_eq!(it.cancel("trips", &target)["cancelled"], 1);
        assert_eq!(it.ask("trips", &journey)["outcome"], "cancelled");
        it.wait_until_settled("hotels");
    }
    it.cluster.run("service resume hotels");
}
