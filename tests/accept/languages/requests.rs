//! The cases about a request being one event, whoever asks and however long it waits.

use serde_json::Value;

use super::deployment::{Deployment, Language, job};
use crate::harness::*;
use crate::replies::restart_nodes_under_a_waiting_caller;

/// The handler tries each of its clients, and fails afterwards. So each retry would send further requests.
pub(super) fn a_handler_cannot_ask(it: &Deployment) {
    it.handle("jobs", [job("asking", "ask")]);
    let attempts =
        (1..=3).flat_map(|n| [format!("start {n}"), "end".to_owned(), "refused".to_owned()]);
    assert_eq!(it.steps("asking"), Vec::from_iter(attempts));
    it.wait_until_settled("accounts");
    assert_eq!(it.account("asking"), Value::Null);
}

/// No process handles the request until all nodes have been killed in turn.
pub(super) fn a_caller_waits_across_restarts_without_publishing_again(language: Language) {
    let it = Deployment::on(&NODES, language);
    let [mut blue] = it.start(["blue"]);
    assert!(blue.terminate().success());
    let _waiter = it.spawn("waiter");
    it.wait_for_group("accounts", |group| group["lag"] == 1);
    restart_nodes_under_a_waiting_caller(&it.cluster, language != Language::Rust);
    let _green = it.start(["green"]);
    it.wait_for_step("waiter", "balance 100");
    assert_eq!(it.get("/v1/topics/accounts")["end"], 1);
}
