//! The cases about tickets, which the service `hotels` takes and the service `trips` answers.
//!
//! The first word in the name of a hotel says what its handler does:
//!
//! | word | the handler |
//! |---|---|
//! | `later` | takes a ticket that `trips` may answer, and emits its text as a result |
//! | `hasty` | does the same, but the ticket expires at once |
//! | `private` | does the same, but the ticket does not name `trips` |
//! | `relayed` | sends its ticket to `trips`, which answers it with 100 |
//! | `skipped`, `closed` | skips the request, or gives it up |
//! | any other | replies with the length of the name |

use serde_json::{Value, json};

use super::deployment::{Deployment, PATIENCE};
use super::values::first_error;
use crate::harness::*;

/// A request whose id is also its key.
fn stay(hotel: &str) -> Value {
    json!({"type": "stay.v1", "id": hotel, "key": hotel, "data": {"hotel": hotel}})
}

fn settlement(id: &str, ticket: &str, nights: u64) -> Value {
    let data = json!({"key": id, "ticket": ticket, "nights": nights});
    json!({"type": "settle.v1", "id": id, "key": id, "data": data})
}

/// Sends or repeats a request, and does not wait for its answer.
fn outcome_so_far(it: &Deployment, hotel: &str) -> Value {
    it.ask_within("hotels", &stay(hotel), 1)["outcome"].take()
}

#[track_caller]
pub(super) fn ticket_of(it: &Deployment, hotel: &str) -> String {
    let result = eventually(PATIENCE, || it.results(hotel).pop().ok_or("it has no ticket"));
    result["data"]["text"].as_str().unwrap().to_owned()
}

/// Lets `trips` answer a ticket, and returns the steps of its handler: `sent`, `expired`, or none.
#[track_caller]
pub(super) fn settle(it: &Deployment, id: &str, ticket: &str, nights: u64) -> Vec<String> {
    it.handle("trips", [settlement(id, ticket, nights)]);
    it.steps(id)
}

pub(super) fn another_service_answers_a_ticket_once(it: &Deployment) {
    assert_eq!(outcome_so_far(it, "later-once"), "pending");
    let ticket = ticket_of(it, "later-once");
    assert_eq!(outcome_so_far(it, "later-once"), "pending", "the ack must leave the request open");
    assert_eq!(settle(it, "first-answer", &ticket, 3), ["sent"]);
    assert_eq!(settle(it, "second-answer", &ticket, 4), ["sent"]);
    assert_eq!(it.ask("hotels", &stay("later-once"))["reply"], 3);
}

pub(super) fn the_ticket_of_a_plain_event_is_void(it: &Deployment) {
    it.publish("hotels", [stay("later-unasked")]);
    assert_eq!(ticket_of(it, "later-unasked"), "t1.void");
    assert_eq!(settle(it, "void", "t1.void", 3), ["sent"]);
    assert_eq!(it.dead_letter("void"), None);
}

/// A later deadline in the text deceives the library, but not the cluster.
pub(super) fn an_expired_ticket_gets_no_reply(it: &Deployment) {
    assert_eq!(it.ask("hotels", &stay("hasty-asked"))["outcome"], "expired");
    let ticket = ticket_of(it, "hasty-asked");
    assert_eq!(settle(it, "too-late", &ticket, 3), ["expired"]);
    assert_eq!(settle(it, "prolonged", &format!("{ticket}0"), 3), ["sent"]);
    assert_eq!([it.dead_letter("too-late"), it.dead_letter("prolonged")], [None, None]);
    assert_eq!(it.ask("hotels", &stay("hasty-asked"))["outcome"], "expired");
}

/// The ticket does not name `trips`, whose attempts therefore fail for as long as the request is open.
pub(super) fn a_changed_ticket_and_a_foreign_ticket_give_no_right(it: &Deployment) {
    assert_eq!(outcome_so_far(it, "private"), "pending");
    let ticket = ticket_of(it, "private");
    let mut changed = ticket.clone();
    changed.replace_range(10..11, if ticket.as_bytes()[10] == b'A' { "B" } else { "A" });
    it.publish("trips", [settlement("changed", &changed, 3)]);
    assert_contains(&it.skip_paused_event("trips"), "ticket");
    assert!(it.steps("changed").is_empty());

    let foreign = it.post("/v1/topics/trips/events", &settlement("foreign", &ticket, 3));
    assert_contains(&first_error(it, "foreign"), "does not name the service trips");
    assert_eq!(outcome_so_far(it, "private"), "pending");
    // Later cases wait until the group has settled all its events.
    let give_up = format!("service dead-letter trips trips@{} --reason foreign", foreign["offset"]);
    eventually(PATIENCE, || it.cluster.command(&give_up).try_text());
}
