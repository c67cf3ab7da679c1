//! Every way in which an event comes again, and every way in which a new event looks like an old one.
//!
//! Each case compares the inbox, the plain SQL of `docs/recipes/inbox.md`, and a service without an inbox.

use serde_json::{Value, json};
use tidings::api::JSON;

use super::{HOLD_COMMITS, Ledger, PATIENCE, entry, scripted, with};
use crate::harness::*;
use crate::postgres::Postgres;

fn all_services(postgres: &Postgres) -> Ledger {
    let page = text_of(in_repository("docs/recipes/inbox.md"));
    let (_, section) = page.split_once("## Other drivers").unwrap();
    let sql = section.split("```").find_map(|block| block.strip_prefix("sql\n")).unwrap();
    let variables = vec![
        ("DATABASE_URL", postgres.url()),
        ("TIDINGS_OUTBOX__BOOKS__URL", postgres.url()),
        ("PLAIN_SQL", sql.to_owned()),
    ];
    Ledger::started(postgres.session(), variables)
}

impl Ledger {
    /// Both inboxes have booked and emitted each of `n_events` once, although there were at least `n_deliveries`.
    #[track_caller]
    fn assert_once(&self, name: &str, n_events: i64, n_deliveries: i64) {
        wait_until(PATIENCE, || self.n_effects("careless", name) >= n_deliveries);
        self.node.wait_until_settled();
        let booked = self.booked(name);
        for service in ["ledger", "plain"] {
            let headers = booked.iter().flat_map(|it| it["headers"].as_array().unwrap());
            let n_emitted = headers.filter(|it| it[0] == "source" && it[1] == service).count();
            assert_eq!(
                [self.n_effects(service, name), n_emitted as i64],
                [n_events; 2],
                "{service}"
            );
        }
    }

    /// The events with this key, once the relay has published all rows so far.
    fn booked(&self, key: &str) -> Vec<Value> {
        let last = self.sql.value("insert into tidings.outbox (topic, type, data) values ('booked', 'mark.v1', '0') returning id");
        let events = eventually(PATIENCE, || {
            let events = self.node.try_events("booked")?;
            events.iter().any(|it| it["id"] == last).then_some(events).ok_or(last.clone())
        });
        events.into_iter().filter(|it| it["key"] == key).collect()
    }

    fn ask(&self, group: &str, name: &str) -> Value {
        let path = format!("/v1/topics/entries/events?reply_from={group}&wait_ms=100");
        let request = with(entry(name), "id", name).to_string();
        self.node.post(&path, JSON, request).unwrap().json().unwrap()
    }

    /// Kills the node while PostgreSQL has the commits of all three services, and has not finished them.
    fn kill_during_commits(&mut self, group: &str, name: &str) {
        self.sql.run(HOLD_COMMITS);
        self.ask(group, name);
        self.wait_for_waiters(3, "advisory");
        self.node.kill();
        self.sql.run("delete from gate");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_without_its_ack_takes_effect_once_and_keeps_its_events_and_its_reply() {
    let postgres = Postgres::started();
    let mut it = all_services(&postgres);
    killed_between_commit_and_ack(&mut it);
    a_handler_commits_after_its_event_was_delivered_again(&mut it);
    emitted_events_have_their_headers_and_their_delay(&it);
    only_a_transaction_that_commits_publishes(&it);
}

fn killed_between_commit_and_ack(it: &mut Ledger) {
    it.kill_during_commits("ledger", "killed");
    it.sql.run("select pg_advisory_unlock(1)");
    becomes(PATIENCE, 3, || it.sql.number("select count(*) from effects"));
    it.start();
    it.assert_once("killed", 1, 2);
    becomes(PATIENCE, json!("killed"), || it.ask("ledger", "killed")["reply"].take());
}

/// `insert … on conflict do nothing` waits for the open transaction, whose row a `select` would miss. At repeatable
/// read, it then fails with 40001 although it was told to do nothing.
fn a_handler_commits_after_its_event_was_delivered_again(it: &mut Ledger) {
    it.kill_during_commits("plain", "late");
    it.start();
    // After a crash, a node may repeat the interrupted handlers one at a time.
    it.wait_for_waiters(1, "transactionid");
    it.sql.run("select pg_advisory_unlock(1)");
    it.assert_once("late", 1, 2);
    becomes(PATIENCE, json!("late"), || it.ask("plain", "late")["reply"].take());
    assert_eq!(it.dead_letters(), [] as [Value; 0]);
}

fn emitted_events_have_their_headers_and_their_delay(it: &Ledger) {
    let cause = with(scripted("caused", "", "remind"), "id", "cause-1");
    it.handle(&with(cause, "headers", json!([["correlationid", "c"], ["private", "p"]])));
    let expected =
        json!([["causationid", "cause-1"], ["correlationid", "c"], ["source", "ledger"]]);
    let booked = it.booked("caused");
    let own: Vec<_> =
        booked.iter().filter(|it| it["headers"] == expected).map(|it| &it["data"]).collect();
    assert_eq!(own, [&json!({"name": "caused"})], "{booked:?}");
    assert_eq!(it.node.list("event scheduled").len(), 1);
}

fn only_a_transaction_that_commits_publishes(it: &Ledger) {
    let [_, id] = ["dropped", "committed"]
        .map(|name| it.node.post("/book", "text/plain", name).unwrap().body);
    let [event] = it.booked("committed").try_into().unwrap();
    assert_eq!(event["id"], *String::from_utf8_lossy(&id));
    assert!(it.booked("dropped").is_empty());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn topic_source_id_and_key_tell_a_repeat_from_a_new_event() {
    let postgres = Postgres::started();
    let mut it = all_services(&postgres);
    a_seek_to_the_start_changes_nothing(&it);
    a_redrive_behind_a_later_event_of_its_key_takes_effect(&it);
    equal_ids_of_two_sources_both_take_effect(&it);
    an_event_that_is_stored_twice_takes_effect_once(&it);
    equal_ids_of_two_bridged_records_both_take_effect(&it);
    equal_ids_of_two_keys_both_take_effect_once(&it);
    a_seek_upstream_emits_the_same_ids(&it);
    a_restore_reuses_offsets_and_emits_the_same_ids(&mut it);
}

fn a_seek_to_the_start_changes_nothing(it: &Ledger) {
    it.handle(&entry("sought"));
    for group in ["ledger", "plain", "careless"] {
        it.node.run(&format!("service seek {group} --topic entries --to start"));
    }
    it.assert_once("sought", 1, 2);
}

/// An inbox that keeps the highest offset of each key would drop it. So would one that shares its row with the reaction.
fn a_redrive_behind_a_later_event_of_its_key_takes_effect(it: &Ledger) {
    it.handle(&scripted("redriven", "select from repaired", ""));
    it.handle(&entry("redriven"));
    assert_eq!(["ledger", "reaction"].map(|service| it.n_effects(service, "redriven")), [1, 1]);
    it.sql.run("create table repaired ()");
    it.node.run("dead redrive ledger --all");
    it.assert_once("redriven", 2, 2);
}

fn equal_ids_of_two_sources_both_take_effect(it: &Ledger) {
    for source in ["east", "west"] {
        it.handle(&with(with(entry("twins"), "id", "1"), "headers", json!([["source", source]])));
    }
    it.assert_once("twins", 2, 2);
}

/// That happens after the window for duplicates. A scheduled event is outside the window without ten minutes of waiting.
fn an_event_that_is_stored_twice_takes_effect_once(it: &Ledger) {
    let event = with(entry("again"), "id", "2");
    it.handle(&event);
    it.handle(&with(event, "deliver_at", "100ms"));
    it.assert_once("again", 1, 2);
}

/// The second record is scheduled, so the topic stores it, as it does for a bridge.
fn equal_ids_of_two_bridged_records_both_take_effect(it: &Ledger) {
    let record = |sql, hash| {
        let event = with(scripted("records", sql, ""), "id", "5");
        with(event, "headers", json!([["tidings-record", hash]]))
    };
    it.handle(&record("select 1", "a"));
    it.handle(&with(record("select 2", "b"), "deliver_at", "100ms"));
    it.assert_once("records", 2, 2);
}

/// Bob's event is scheduled, so the topic accepts its ID. Cy has a row like those of the first release.
fn equal_ids_of_two_keys_both_take_effect_once(it: &Ledger) {
    it.handle(&with(entry("ada"), "id", "3"));
    it.handle(&with(with(entry("bob"), "id", "3"), "deliver_at", "100ms"));
    it.assert_once("bob", 1, 1);
    it.sql.run(
        "insert into tidings.inbox (consumer_group, topic, source, id, reply)
         select unnest('{ledger, plain}'::text[]), 'entries', '', '4', '\"cy\"'",
    );
    it.handle(&with(entry("cy"), "id", "4"));
    for group in ["ledger", "plain", "careless"] {
        it.node.run(&format!("service seek {group} --topic entries --to start"));
    }
    for (name, n_events) in [("ada", 1), ("bob", 1), ("cy", 0)] {
        it.assert_once(name, n_events, 2);
    }
}

fn a_seek_upstream_emits_the_same_ids(it: &Ledger) {
    it.publish("drafts", &with(entry("derived"), "type", "draft.v1"));
    it.assert_once("derived", 1, 1);
    it.node.run("service seek upstream --topic drafts --to start --emit-again");
    it.assert_once("derived", 1, 2);
}

/// The backup has a draft that was not handled yet. After the restore, a new entry takes the offset of its entry.
fn a_restore_reuses_offsets_and_emits_the_same_ids(it: &mut Ledger) {
    let backups = it.node.folder.join("backups");
    it.node.run("service pause upstream");
    it.publish("drafts", &with(entry("restored"), "type", "draft.v1"));
    it.node.command("backup").arg(&backups).text();
    it.node.run("service resume upstream");
    it.assert_once("restored", 1, 1);
    let old = it.node.events("entries").pop().unwrap();

    it.node.kill();
    it.node.data = it.node.folder.join("restored");
    tidings("backup restore").arg(&backups).arg("--data").arg(&it.node.data).text();
    it.start();
    it.publish("entries", &entry("new"));
    assert_eq!(it.node.events("entries").pop().unwrap()["offset"], old["offset"]);
    it.node.run("service resume upstream");
    it.assert_once("restored", 1, 2);
    it.assert_once("new", 1, 1);
}
