//! The cluster or the database loses its newest data, and the clean-up limits how far back a cluster can go.

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::Postgres;

/// A relay that publishes and then deletes repeats its last batch after a kill, and needs the topic to drop it.
/// `slow` has the same case after the topic has forgotten the ids. PostgreSQL 15.20 and 18.6.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_killed_relay_sends_no_published_row_again() {
    let mut shop = Shop::started();
    shop.sql(&format!("{INSERT_REFUSED} {}", insert_all(1..=100)));
    shop.assert_published(1..=100);

    shop.restart_node();
    shop.sql(&insert(101));
    shop.assert_published(1..=101);
    assert_eq!(shop.node.events(REFUSED).len(), 1);
}

/// A relay that keeps its progress in the database loses the events that a backup lacks. PostgreSQL 15.20 and 18.6.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_restored_cluster_fetches_the_events_that_its_backup_lacks() {
    let mut shop = Shop::started();
    shop.sql(&format!("{INSERT_REFUSED} {}", insert_all(1..=10)));
    shop.assert_published(1..=10);
    shop.back_up();
    shop.sql(&insert_all(11..=110));
    let before = wait_for_events(&shop.node, "t", 110);

    shop.node.kill();
    shop.sql(&insert(111));
    shop.restore();
    shop.assert_published(1..=111);
    for (before, after) in before.iter().zip(shop.node.events("t")) {
        assert_eq!((&before["id"], &before["time"]), (&after["id"], &after["time"]));
    }
    assert_eq!(shop.node.events(REFUSED).len(), 1);
    assert!(shop.bridge()["recent_loss"].is_null());
}

/// The lost cluster could not delete the rows of the erased key, and the restored cluster reads them again. The rows
/// have their keys only in their data, and one of them breaks its schema.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_rows_of_an_erased_key_stay_erased_after_a_restore() {
    let mut shop = Shop::started();
    shop.node.run("topic create t");
    let schema = r#"{"x-key": "/user", "properties": {"user": {"type": "string"}, "n": {"type": "integer"}}}"#;
    shop.node
        .command("schema put t a.v1")
        .arg(shop.node.folder.write("schema.json", schema))
        .text();
    shop.back_up();
    let insert = |user: &str, n: &str| {
        format!(
            r#"insert into tidings.outbox (topic, type, data) values ('t', 'a.v1', '{{"user":"{user}","n":{n}}}');"#
        )
    };
    let rows = [("ann", "1"), ("ann", "true"), ("bob", "true"), ("bob", "2")];
    shop.sql(&rows.map(|(user, n)| insert(user, n)).concat());
    wait_for_events(&shop.node, "t", 2);
    shop.sql(
        "create function refuse() returns trigger language plpgsql as $$ begin raise 'no deletions'; end $$;
         create trigger refuse before delete on tidings.outbox_log for each row execute function refuse()",
    );
    shop.node.run("erase --key ann --topic t");
    shop.sql(&insert("ann", "3"));
    wait_for_events(&shop.node, "t", 3);
    let assert_erased = |node: &Node| {
        let numbers: Vec<_> = node.events("t").iter().map(|it| number(&it["data"]["n"])).collect();
        assert_eq!(numbers, [2, 3]);
        let reported: Vec<_> = node.events(REFUSED).iter().map(|it| it["key"].clone()).collect();
        assert_eq!(reported, ["bob"]);
    };
    assert_erased(&shop.node);

    shop.node.command("backup export").arg(shop.node.folder.join("backups")).text();
    shop.restore();
    wait_for_events(&shop.node, "t", 2);
    assert_erased(&shop.node);

    wait_for_problem(&shop.node, "shop", "may still have rows of erased keys");
    shop.sql("drop trigger refuse on tidings.outbox_log");
    shop.wait_for_rows(
        "select data ->> 'n' from tidings.outbox_log order by position",
        &["true", "2", "3"],
    );
    wait_until(PATIENCE, || !problems_of(&shop.node, "shop").concat().contains("erased keys"));
}

/// With `synchronous_commit = off`, PostgreSQL 15.20 and 18.6 show a commit before they have written it. A relay that
/// only reads would publish events whose transactions vanish in a crash.
#[test]
#[ignore = "needs PostgreSQL"]
fn an_asynchronous_commit_is_durable_before_its_event_is_published() {
    let postgres = Postgres::with_settings(&["synchronous_commit=off", "wal_writer_delay=10s"]);
    let mut shop = Shop::at(&postgres.url(), postgres, "");
    shop.sql("checkpoint");
    for number in 1..=10 {
        shop.sql(&format!("{UPDATE_STOCK} {}", insert(number)));
    }
    shop.assert_published(1..=10);

    shop.node.kill();
    shop.postgres.crash();
    shop.postgres.start();
    assert_eq!(
        shop.sql("select version, (select count(*) from tidings.outbox_log) from stock"),
        ["10|10"]
    );
}

/// After a failover to a copy that lags, PostgreSQL 15.20 and 18.6 give out serials again. A relay that takes them as
/// ids or positions loses the new rows. The events of the forgotten commits stay published.
#[test]
#[ignore = "needs PostgreSQL"]
fn new_rows_are_published_after_the_database_has_fallen_back_to_a_copy() {
    let mut shop = Shop::started();
    shop.node.kill();
    // In the copy, this row still waits for the relay.
    shop.sql(&insert(0));
    shop.postgres.keep_copy();
    // Positions follow the clock. This row stands for a server whose clock is an hour ahead of its successor's.
    shop.sql(
        "insert into tidings.outbox_log (position, bytes, seq, id, topic, type, data, time, committed_at)
         values (extract(epoch from now() + '1 hour') * 1e6, 1, 0, 'ahead', 'other', 'a.v1', '0', now(), now())",
    );
    shop.restart_node();
    shop.sql(&insert_all(1..=100));
    shop.assert_published(0..=100);
    let last_serial = "select max(seq) from tidings.outbox_log";
    let forgotten = shop.sql(last_serial);

    shop.postgres.fall_back_to_copy();
    shop.sql(&insert_all(101..=200));
    shop.assert_published(0..=200);
    assert_eq!(shop.sql(last_serial), forgotten);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_restore_that_needs_deleted_rows_is_a_problem_and_later_rows_flow() {
    let mut shop = Shop::with_settings("retention = '1s'");
    shop.sql(&insert(1));
    shop.assert_published([1]);
    shop.back_up();
    shop.sql(&insert(2));
    shop.assert_published([1, 2]);
    shop.wait_for_rows("select data from tidings.outbox_log", &[]);
    assert!(shop.bridge()["recent_loss"].is_null());

    shop.restore();
    wait_for_problem(&shop.node, "shop", "restored from a backup");
    shop.sql(&insert(3));
    shop.assert_published([1, 3]);
    let [report] = shop.node.events(REFUSED).try_into().unwrap();
    assert_contains(&report.to_string(), "restored from a backup");
}

/// The first rows were collected in 1970 and never published, and they are more than one batch.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_clean_up_spares_rows_that_are_young_or_refused_or_not_published() {
    let postgres = Postgres::started();
    postgres.session().run(
        "insert into tidings.outbox_log (position, bytes, seq, id, topic, type, data, time, committed_at)
         select n + 1, 400000, n, n, case n when 0 then 'No Topic' else 't' end, 'a.v1', to_json(n), now(), now()
         from generate_series(0, 9) n;
         insert into tidings.inbox (consumer_group, topic, source, id, handled_at)
         select 'g', 't', '', n, now() - n * interval '23 hours' from generate_series(1, 6000) n",
    );
    let mut shop = Shop::at(&postgres.url(), postgres, "");
    shop.sql(&insert(10));
    shop.assert_published(1..=10);
    shop.wait_for_rows("select data from tidings.outbox_log order by position", &["0", "10"]);
    assert_eq!(shop.sql("select count(*) from tidings.inbox"), ["6000"]);

    let settings = table("shop", &shop.postgres.url()) + "inbox_retention = '1d'";
    shop.node.folder.write("tidings.toml", settings);
    shop.restart_node();
    shop.wait_for_rows("select count(*), min(id) from tidings.inbox", &["1|1"]);
    assert!(shop.bridge()["recent_loss"].is_null());
}

/// Before a table is rebuilt, an operator deletes the inbox rows of its group, perhaps in a long transaction.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_lock_that_stops_the_clean_up_holds_up_no_event() {
    let postgres = Postgres::started();
    let operator = postgres.session();
    operator.run("insert into tidings.inbox values ('g', 't', '', 'i', '2020-01-01')");
    operator.run("begin; delete from tidings.inbox");
    let shop = Shop::at(&postgres.url(), postgres, "inbox_retention = '1d'");
    for number in 1..=3 {
        shop.sql(&insert(number));
        shop.assert_published(1..=number);
    }
    assert_eq!(shop.bridge()["last_error"].as_str(), None);

    operator.run("rollback");
    shop.wait_for_rows("table tidings.inbox", &[]);
}
