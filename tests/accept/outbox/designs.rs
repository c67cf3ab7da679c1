//! Interleavings under which the usual designs of an outbox lose, reorder or hold up events.

use rustix::process::Signal;

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{Postgres, Session};

/// PostgreSQL 15.20 and 18.6 can commit a lower serial after a higher one. A cursor on the serial loses that row.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_late_commit_of_a_lower_serial_is_published_and_a_rollback_is_not() {
    let shop = Shop::started();
    // The trigger fires now, as in a commit that is delayed after its triggers.
    let late = shop.begin(&(insert(2) + "set constraints all immediate"));
    let undone = shop.begin(&insert(90));
    shop.sql(&insert(1));
    shop.assert_published([1]);

    undone.run("rollback");
    late.run(&format!("savepoint attempt; {} rollback to attempt; commit", insert(91)));
    shop.sql(&insert(3));
    shop.assert_published(1..=3);
    assert_eq!(shop.sql("select data from tidings.outbox_log order by seq"), ["2", "1", "3"]);
}

/// PostgreSQL 15.20 and 18.6 give a transaction its id at its first write, before it locks the row that decides the
/// order. A cursor on `(xid8, id)` swaps these events.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_order_of_commits_wins_over_the_order_of_transaction_ids() {
    let mut shop = Shop::started();
    shop.node.kill();
    let older = shop.begin("create table audit ()");
    shop.sql(&format!("{UPDATE_STOCK} {}", insert(1)));
    older.run(&format!("{UPDATE_STOCK} {} commit", insert(2)));
    assert_eq!(shop.sql("select data from tidings.outbox order by age(xmin) desc"), ["2", "1"]);

    shop.restart_node();
    shop.assert_published([1, 2]);
}

/// In PostgreSQL 15.20 and 18.6, an open transaction holds back the xmin of snapshots even in other databases. A cursor
/// that stays below the xmin publishes nothing meanwhile.
#[test]
#[ignore = "needs PostgreSQL"]
fn events_flow_while_other_transactions_are_open() {
    let shop = Shop::started();
    let elsewhere = Session::open(&shop.postgres.url_of("postgres", "template1"));
    elsewhere.run("begin; create table audit ()");
    let xid = elsewhere.value("select pg_current_xact_id()");
    let open = shop.begin(&insert(2));

    shop.sql(&insert(1));
    shop.assert_published([1]);
    assert_eq!(
        shop.sql(&format!("select pg_snapshot_xmin(pg_current_snapshot()) <= '{xid}'")),
        ["t"]
    );
    open.run("commit");
    shop.assert_published([1, 2]);
}

/// With `for update skip locked` in PostgreSQL 18.6, a second relay overtakes the rows that a stalled relay holds.
/// Here the leader is suspended after it has read a batch, and wakes when its successor has published later rows.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_suspended_relay_neither_holds_up_nor_repeats_its_batch() {
    let postgres = Postgres::started();
    let cluster = start_cluster(&postgres);
    let session = postgres.session();
    // Between reading and publishing, a relay notes its refusals in the log.
    session.run(
        "create function stall() returns trigger language plpgsql as
            $$ begin perform pg_advisory_xact_lock(1); return null; end $$;
         create trigger stall after update on tidings.outbox_log execute function stall();
         select pg_advisory_lock(1)",
    );
    session.run(&(insert_all(1..=10) + INSERT_REFUSED));
    let stalled = "select count(*) from pg_locks where objid = 1 and not granted";
    wait_until(PATIENCE, || session.number(stalled) > 0);

    let leader = cluster.leader();
    let others = cluster.at(&Vec::from_iter(NODES.into_iter().filter(|it| *it != leader)));
    let pid = cluster.pid(&leader);
    let suspended = cluster.at(&[&leader]);
    signal(pid, Signal::STOP);
    session.run(&(insert_all(11..=20) + "select pg_advisory_unlock(1)"));
    becomes(PATIENCE, Ok(Vec::from_iter(1..=20)), || others.try_events("t").map(|it| numbers(&it)));

    signal(pid, Signal::CONT);
    becomes(PATIENCE, Ok(20), || suspended.try_events("t").map(|it| it.len()));
    session.run(&insert(21));
    becomes(PATIENCE, Ok(Vec::from_iter(1..=21)), || {
        suspended.try_events("t").map(|it| numbers(&it))
    });
    assert_eq!(eventually(PATIENCE, || suspended.try_events(REFUSED)).len(), 1);
}

/// SQLAlchemy 2.1.10 flushes by class name, so it may insert an event before it updates the row. PostgreSQL 15.20 and
/// 18.6 draw the serial at the insert, so even a single relay that sorts by that serial swaps these events.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_order_holds_when_the_event_is_inserted_first() {
    let mut shop = Shop::started();
    shop.node.kill();
    let early = shop.begin(&insert_all(2..=4));
    shop.sql(&format!("{UPDATE_STOCK} {}", insert(1)));
    assert_eq!(early.run("select data from tidings.outbox order by seq"), ["2", "3", "4", "1"]);
    early.run(&format!("{UPDATE_STOCK} commit"));

    shop.restart_node();
    shop.assert_published(1..=4);
}

/// If an insert took an advisory lock on its key, each of these writers would wait for the other, and PostgreSQL 18.6
/// would end one of them with a deadlock.
#[test]
#[ignore = "needs PostgreSQL"]
fn writers_that_insert_and_update_in_opposite_orders_do_not_deadlock() {
    let shop = Shop::started();
    let inserter = shop.begin(&insert(2));
    let updater = shop.begin(UPDATE_STOCK);
    meanwhile(
        [inserter],
        |inserter, _| inserter.run(&format!("{UPDATE_STOCK} commit")),
        || {
            shop.wait_for_rows(
                "select locktype from pg_locks where not granted",
                &["transactionid"],
            );
            updater.run(&(insert(1) + "commit"));
        },
    );
    shop.assert_published([1, 2]);
}

/// A slot of PostgreSQL 18.6 needs `wal_level = logical`, and after a crash it repeats consumed messages.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_default_wal_level_is_enough_and_a_crash_repeats_nothing() {
    let mut shop = Shop::started();
    assert_eq!(shop.sql("show wal_level"), ["replica"]);
    shop.sql(&format!("{INSERT_REFUSED} {}", insert_all(1..=10)));
    shop.assert_published(1..=10);

    let _uncommitted = shop.begin(&insert(90));
    shop.sql(&insert(11));
    shop.postgres.crash();
    shop.postgres.start();
    shop.sql(&insert(12));
    shop.assert_published(1..=12);
    assert_eq!(shop.node.events(REFUSED).len(), 1);
}

/// In pgmq 1.13.0, `read_grouped` returns a retried message last, and after a late commit it gives out a group that is
/// still leased. Here the late commit comes while the first event of its key is being handled, and that attempt fails.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_late_commit_waits_for_the_leased_and_retried_event_of_its_key() {
    let shop = Shop::started();
    let late = shop.begin(&insert(3));
    let folder = &shop.node.folder;
    shop.sql(&insert_all(1..=2));
    shop.assert_published(1..=2);
    let handler = "echo $(cat) >>attempts
        mkdir first || exit 0
        while [ -d first ] && [ ! -e fail ]; do sleep 0.05; done
        exit 1";
    let _consumers = [(); 2].map(|()| {
        let mut consume = shop.node.command("consume g --topic t -- sh -c");
        consume.arg(handler).current_dir(folder.path());
        Process::start(consume, folder.join("consumers.log"))
    });
    wait_until(PATIENCE, || folder.join("first").exists());

    late.run("commit");
    shop.assert_published(1..=3);
    folder.write("fail", "");
    becomes(PATIENCE, vec![1, 1, 2, 3], || {
        numbers(&Vec::from_iter(text_of(folder.join("attempts")).lines().flat_map(str::parse)))
    });
}
