//! The cases about the program around the library: its contexts, its files and its exits.

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE, job};
use crate::harness::*;

/// An errand whose id is also its key.
pub(super) fn errand(id: &str, action: &str) -> Value {
    json!({"type": "errand.v1", "id": id, "key": id, "data": {"key": id, "action": action}})
}

/// Each handler notes the tenant that it finds in its context, and then sets its own. One publish has so many events
/// that each worker gets several of them at once.
pub(super) fn a_context_variable_stays_in_its_call(it: &Deployment) {
    it.handle("jobs", (0..200).map(|n| errand(&format!("context-{n}"), "set_tenant")));
    let lines = it.journal("context-");
    let n_foreign = lines.iter().filter(|line| line.step != "tenant none").count();
    assert!(lines.len() >= 200);
    assert_eq!(n_foreign, 0, "so many handlers have seen the tenant of another event");
}

/// The second rotation ends the first secret at once, and leaves the secret in the file valid.
pub(super) fn the_service_and_its_client_follow_a_rotated_secret(it: &Deployment) {
    let rotate = || it.post("/v1/credentials/cases/rotate", &json!({"keep_old_ms": 3_600_000}));
    it.write_secret(rotate()["secret"].as_str().unwrap());
    rotate();
    let ids: Vec<_> = (0..20).map(|n| format!("rotated-{n}")).collect();
    it.handle("jobs", ids.iter().map(|id| errand(id, "publish")));
    for id in ids {
        assert!(!it.results(&id).is_empty(), "the handler of {id} has published nothing");
    }
}

/// The old secret ends before the file has the new one. Only Rust exits, and leaves the next try to a service manager.
pub(super) fn a_service_goes_on_when_its_new_secret_comes_late(language: Language) {
    let it = Deployment::on_one_node(language);
    let [mut process] = it.start(["blue"]);
    let rotated = it.post("/v1/credentials/cases/rotate", &json!({"keep_old_ms": 0}));
    let secret = rotated["secret"].as_str().unwrap();
    if language == Language::Rust {
        assert!(!process.wait(PATIENCE).success());
        it.write_secret(secret);
        process = it.spawn("blue");
    } else {
        process.wait_until(PATIENCE, || it.log("blue").contains("has a different secret"));
        it.write_secret(secret);
    }
    it.handle("jobs", [job("late", "succeed")]);
    assert_eq!(it.steps("late"), ["start 1", "end"]);
    assert_eq!(process.ended(), None);
}

/// The handler exits with code 0 beside three healthy handlers. Only Python can keep its process alive.
pub(super) fn an_exit_in_a_handler_is_charged_to_its_event(language: Language) {
    let it = Deployment::on_one_node(language);
    let [mut process] = it.start(["blue"]);
    let healthy = ["healthy-1", "healthy-2", "healthy-3"];
    let mut holds = Vec::from(healthy.map(|id| it.hold(id)));
    it.publish("jobs", healthy.map(|id| job(id, "succeed")));
    for id in healthy {
        it.wait_for_step(id, "start 1");
    }
    it.publish("jobs", [errand("exit", "exit")]);
    let mut n_exits = 0;
    wait_until(3 * PATIENCE, || {
        if process.ended().is_some() {
            n_exits += 1;
            holds.clear();
            process = it.spawn("blue");
        }
        it.dead_letter("exit").is_some()
    });
    drop(holds);
    it.wait_until_settled("jobs");
    assert_eq!(it.dead_letters().len(), 1);
    let reason = it.dead_letter("exit").unwrap()["reason"].take();
    if language == Language::Python {
        assert_eq!((reason, n_exits), (json!("attempts_exhausted"), 0));
    } else {
        assert_eq!(reason, "process_crashed");
    }
}
