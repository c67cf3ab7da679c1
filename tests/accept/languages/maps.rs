//! The cases about maps. Each key of the service `shelves` has the fields `room` and `shelf`, and the map `books`.
//!
//! The name of a book is its year and its title. After each edit, the handler notes the number of books with the last
//! two of them, and then the value of the edited book. The state counts the edits.

use serde_json::{Value, json};
use tidings_types::key::join_key;

use super::deployment::{Deployment, PATIENCE, items};
use super::values::{first_error, wait_until_event_is};
use crate::harness::*;

/// An edit of the first shelf in a room.
fn edit(id: &str, room: &str, action: &str, year: u32, title: &str) -> Value {
    let data = json!({"room": room, "shelf": 1, "action": action, "year": year, "title": title});
    json!({"type": "edit.v1", "id": id, "key": join_key([room, "1"]), "data": data})
}

/// The entries of a key, as they are stored.
fn stored(it: &Deployment, key: &str) -> Vec<Value> {
    let query = json!({"key": key, "map": "books"});
    items(&it.post("/v1/services/shelves/state/entries", &query)["entries"]).to_vec()
}

/// One publish has all edits but the first. By their UTF-16, the two titles of the year 10 would have the other order.
pub(super) fn a_handler_sees_the_writes_of_its_batch(it: &Deployment) {
    it.handle("shelves", [edit("study", "study", "put", 9, "stored")]);
    let edits = [
        ("put", 10, "😀", ["2: 10 😀 new, 9 stored new", "new"]),
        ("put", 10, "～", ["3: 10 😀 new, 10 ～ new", "new"]),
        ("put_and_skip", 11, "lost", ["4: 11 lost new, 10 😀 new", "new"]),
        ("take", 10, "😀", ["2: 10 ～ new, 9 stored new", "none"]),
        ("look", 9, "stored", ["2: 10 ～ new, 9 stored new", "new"]),
        ("take", 9, "stored", ["1: 10 ～ new", "none"]),
        ("put", 9, "stored", ["2: 10 ～ new, 9 stored new", "new"]),
        ("clear", 9, "stored", ["0: ", "none"]),
        ("put", 1, "a/b%", ["1: 1 a/b% new", "new"]),
    ];
    let id_of = |idx: usize| format!("study-{idx}");
    let events = edits
        .iter()
        .enumerate()
        .map(|(idx, &(action, year, title, _))| edit(&id_of(idx), "study", action, year, title));
    it.handle("shelves", events);
    for (idx, (action, .., expected)) in edits.into_iter().enumerate() {
        assert_eq!(it.steps(&id_of(idx)), expected, "edit {idx}: {action}");
    }
    let name = "00000000000000000001/a%2Fb%25";
    let entry = json!({"name": name, "version": 2, "value": {"note": "new"}});
    assert_eq!(stored(it, "study/1"), [entry]);

    let [delete, look] = ["delete", "look"].map(|id| edit(id, "study", id, 1, "a/b%"));
    it.handle("shelves", [delete, look]);
    assert_eq!([it.steps("delete"), it.steps("look")], [["0: ", "none"]; 2]);
    assert!(stored(it, "study/1").is_empty());
}

/// A name that is too long can be looked up, and is not found.
pub(super) fn an_entry_or_a_name_above_its_limit_changes_nothing(it: &Deployment) {
    let long = "a".repeat(2_000);
    it.handle("shelves", [edit("cellar", "cellar", "put", 1, "small")]);
    let before = stored(it, "cellar/1");
    let events = [
        edit("large-entry", "cellar", "put_large", 1, "small"),
        edit("long-name", "cellar", "put", 1, &long),
        edit("long-look", "cellar", "look", 1, &long),
    ];
    it.publish("shelves", events);
    for (id, limit) in [("large-entry", "the limit is 262144"), ("long-name", "the limit is 1024")]
    {
        assert_contains(&it.skip_paused_event("shelves"), limit);
        eventually(PATIENCE, || it.dead_letter(id).ok_or("it is not skipped"));
    }
    it.wait_until_settled("shelves");
    assert_eq!(it.steps("long-look"), ["1: 1 small new", "none"]);
    assert_eq!(stored(it, "cellar/1"), before);
}

/// The old actions use version 1 of the map, whose values are numbers. `look_old` ignores the error of its read.
pub(super) fn an_older_entry_is_upgraded_and_a_newer_one_makes_its_key_wait(it: &Deployment) {
    let in_attic = |id, action| edit(id, "attic", action, 1, "atlas");
    it.handle("shelves", [in_attic("put-old", "put_old")]);
    it.handle("shelves", [in_attic("upgraded", "look")]);
    assert_eq!([it.steps("put-old"), it.steps("upgraded")], [["1: 1 atlas old 7", "old 7"]; 2]);
    assert_eq!(stored(it, "attic/1")[0]["version"], 1, "a read stores nothing");

    it.publish("shelves", [in_attic("put-new", "put"), in_attic("rolled-back", "look_old")]);
    wait_until_event_is(it, "rolled-back", "retrying");
    assert_contains(&first_error(it, "rolled-back"), "has version 2");
    it.cluster.run("state rm shelves attic/1");
    it.wait_until_settled("shelves");
    assert_eq!(it.dead_letter("rolled-back"), None);
}

/// `trips` emits one of the edits, so its library joins that key. It then reads the shelves with its client.
pub(super) fn a_client_reads_the_entries_of_keys_with_several_fields(it: &Deployment) {
    const ROOM: &str = "a/b%";
    let to_trips = |event_type: &str, shelf: u32| {
        let data = json!({"room": ROOM, "shelf": shelf});
        json!({"type": event_type, "id": event_type, "key": ROOM, "data": data})
    };
    it.handle("trips", [to_trips("donate.v1", 7)]);
    let books = [(19, "b"), (19, "a"), (190, "c"), (2, "d")];
    let edits = books.map(|(year, title)| edit(&format!("book-{title}"), ROOM, "put", year, title));
    it.publish("shelves", edits);
    it.handle("shelves", [edit("next-door", "a/b%c", "put", 19, "e")]);
    let expected = json!([
        "keys: a%2Fb%25/1 4, a%2Fb%25/7 1",
        "count: 4",
        "one: new",
        "prefix: 19 a new, 19 b new",
        "after: 19 b new, 190 c new",
        "last of 4: 190 c new",
    ]);
    assert_eq!(it.ask("trips", &to_trips("browse.v1", 1))["reply"], expected);
}
