//! Long runs: all faults at once under load, and requests that outlast their deadlines.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;

use rustix::process::Signal;
use serde_json::{Value, json};
use tokio_postgres::error::SqlState;

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{Postgres, Session};

const N_KEYS: u64 = 20;

/// Each transaction appends its number to the history in the row of its key. So the database itself knows which
/// transactions have committed, and in which order. PostgreSQL 15.20 and 18.6.
#[test]
#[ignore = "slow"]
fn eight_writers_lose_double_and_reorder_nothing_under_kills_crashes_and_a_restore() {
    let mut postgres = Postgres::started();
    postgres.session().run(&format!(
        "create table items as select key, '{{}}'::bigint[] as history from generate_series(1, {N_KEYS}) key"
    ));
    let cluster = start_cluster(&postgres);
    let url = postgres.url();
    let n_begun = AtomicU64::new(0);
    let writer = |(), is_running: &dyn Fn() -> bool| {
        while is_running() {
            let Ok(session) = Session::try_open(&url) else {
                sleep(millis(50));
                continue;
            };
            while is_running() && write(&session, n_begun.fetch_add(1, Ordering::Relaxed)) {}
        }
    };
    meanwhile([(); 8], writer, || inject_faults(&cluster, &mut postgres));

    let session = postgres.session();
    session.run("insert into tidings.outbox (topic, type, data) values ('done', 'a.v1', '0')");
    let read = |topic| cluster.try_events(topic);
    becomes(PATIENCE, Ok(1), || read("done").map(|events| events.len()));
    let events = eventually(PATIENCE, || read("t"));
    let mut published = BTreeMap::<&str, Vec<&Value>>::new();
    for event in &events {
        published.entry(event["key"].as_str().unwrap()).or_default().push(&event["data"]);
    }
    let committed = session.value("select json_object_agg(key, history) from items");
    assert_eq!(json!(published), committed.parse::<Value>().unwrap());
    let n_refused = numbers(&events).into_iter().filter(|it| has_refused_row(*it)).count();
    assert_eq!(eventually(PATIENCE, || read(REFUSED)).len(), n_refused);
    println!("{} events and {n_refused} reports of {n_begun:?} transactions", events.len());
}

fn has_refused_row(number: u64) -> bool {
    number.is_multiple_of(7)
}

/// Half of the transactions insert their event first, a tenth roll back, and a few take three seconds. Returns whether
/// the session is still alive.
fn write(session: &Session, number: u64) -> bool {
    // Neighbours share a key, so that they compete for its row.
    let key = number / 3 % N_KEYS + 1;
    let update =
        format!("update items set history = history || {number}::bigint where key = {key}");
    let insert = format!(
        "insert into tidings.outbox (topic, type, key, data) values ('t', 'a.v1', {key}, '{number}')"
    );
    let (first, second) =
        if number.is_multiple_of(2) { (insert, update) } else { (update, insert) };
    let pause_ms = if number % 1_000 == 100 { 3_000 } else { number * 37 % 80 };
    let refused = if has_refused_row(number) { INSERT_REFUSED } else { "" };
    let end = if number % 10 == 9 { "rollback" } else { "commit" };
    let sql =
        format!("begin; {first}; select pg_sleep({pause_ms} / 1e3); {second}; {refused} {end}");
    let Err(error) = session.try_run(&sql) else { return true };
    assert_ne!(error.code(), Some(&SqlState::T_R_DEADLOCK_DETECTED));
    false
}

fn inject_faults(cluster: &Cluster, postgres: &mut Postgres) {
    let wait_for_progress = |nodes: &Servers| {
        let end = || number(&eventually(PATIENCE, || nodes.try_run("topic show t"))["end"]);
        let before = end();
        wait_until(PATIENCE, || end() > before + 100);
    };
    let all = cluster.at(&NODES);
    wait_for_progress(&all);
    cluster.run("backup backups");
    for round in 0..sized(2, 7) {
        for fault in ["kill", "pause", "kill"] {
            let leader = cluster.leader();
            let others = cluster.at(&Vec::from_iter(NODES.into_iter().filter(|it| *it != leader)));
            cluster.run(&format!("chaos {fault} {leader}"));
            wait_for_progress(&others);
            cluster.run(&format!("chaos revive {leader}"));
            wait_for_progress(&all);
        }
        postgres.crash();
        postgres.start();
        wait_for_progress(&all);
        if round == 0 {
            cluster.run("down");
            fs::remove_dir_all(cluster.folder.join(".tidings")).unwrap();
            cluster.run("backup restore backups --data .tidings");
            cluster.up("-n 3").text();
        }
    }
}

/// The system still answers the keepalives of a suspended process, so only a deadline ends the request.
#[test]
#[ignore = "slow"]
fn the_relay_leaves_a_session_that_hangs() {
    let shop = Shop::started();
    shop.sql(&insert(1));
    shop.assert_published([1]);
    // A process that waits for a table holds no internal lock that other sessions need.
    let migration = shop.begin("lock tidings.outbox");
    let waiting = || migration.run("select pid from pg_locks where not granted").pop();
    let pid = eventually(PATIENCE, || waiting().ok_or("no session waits")).parse().unwrap();
    signal(pid, Signal::STOP);
    migration.run(&(insert(2) + "commit"));

    shop.assert_published([1, 2]);
    assert_contains(&shop.bridge().to_string(), "has not answered");
    signal(pid, Signal::CONT);
}

/// Each attempt connects, and then waits until its deadline. The problem must not vanish during that wait.
#[test]
#[ignore = "slow"]
fn a_locked_outbox_is_a_problem_for_as_long_as_it_is_locked() {
    let shop = Shop::started();
    let migration = shop.begin("lock tidings.outbox");
    let waiting = || migration.run("select pid from pg_locks where not granted").pop();
    let first = eventually(PATIENCE, || waiting().ok_or("no session waits"));
    wait_for_problem(&shop.node, "shop", "timeout");
    wait_until(PATIENCE, || waiting().is_some_and(|pid| pid != first));
    assert_eq!(shop.bridge()["state"], "failing");

    migration.run(&(insert(1) + "commit"));
    shop.assert_published([1]);
    becomes(PATIENCE, Vec::new(), || problems_of(&shop.node, "shop"));
}

#[test]
#[ignore = "slow"]
fn rows_wait_in_the_database_while_the_disk_of_the_node_is_full() {
    let disk = SmallDisk::with_mib(150);
    let mut shop = Shop::started();
    shop.node.data = disk.join("data");
    shop.restart_node();
    shop.sql(&insert(1));
    shop.assert_published([1]);

    disk.fill(0);
    wait_until(PATIENCE, || shop.node.status()["problems"].to_string().contains("disk_full"));
    shop.sql(&insert_all(2..=2_500));
    wait_for_problem(&shop.node, "shop", "disk");
    becomes(PATIENCE, json!(2_499), || shop.bridge()["lag"].take());

    disk.free();
    shop.assert_published(1..=2_500);
}

/// The rows have the headers that the inbox of `echo` gives to the events of a cycle.
#[test]
#[ignore = "slow"]
fn a_cycle_through_an_outbox_is_a_problem() {
    let shop = Shop::started();
    shop.sql(&insert(1));
    shop.assert_published([1]);
    shop.node
        .post("/v1/services/echo/lease", "application/json", r#"{"topics": ["t"], "wait_ms": 0}"#)
        .unwrap();
    becomes(PATIENCE, true, || {
        shop.sql(
            r#"insert into tidings.outbox (topic, type, data, headers)
               values ('t', 'a.v1', '0', '{"source": "echo", "causationid": "1", "causationrounds": "1:900"}')"#,
        );
        shop.node.text("/v1/status").contains("echo is in a cycle of events")
    });
}
