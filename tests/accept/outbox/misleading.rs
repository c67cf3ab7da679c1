//! Databases that hide rows from the relay, keep dead rows, or are copies of another database.

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::Postgres;

/// PostgreSQL 15 shows a role without a policy an empty table, and reports no error.
#[test]
#[ignore = "needs PostgreSQL"]
fn row_level_security_that_hides_rows_is_a_problem() {
    let postgres = Postgres::started();
    postgres.session().run(
        "create role relay login;
         grant usage on schema tidings to relay; grant all on all tables in schema tidings to relay;
         alter table tidings.outbox set unlogged",
    );
    let shop = Shop::at(&postgres.url_of("relay", "postgres"), postgres, "");
    shop.sql(&insert(1));
    shop.assert_published([1]);
    wait_for_problem(&shop.node, "shop", "is unlogged");

    shop.sql(&format!("alter table tidings.outbox enable row level security; {}", insert(2)));
    wait_for_problem(&shop.node, "shop", "BYPASSRLS");
    shop.sql("alter role relay bypassrls");
    shop.assert_published([1, 2]);
}

/// A second cluster with the same settings sees the same tables as it would see in a dump.
#[test]
#[ignore = "needs PostgreSQL"]
fn another_cluster_publishes_no_row_until_an_operator_agrees() {
    let mut shop = Shop::started();
    shop.sql(&insert_all(1..=10));
    shop.assert_published(1..=10);

    let first = std::mem::replace(&mut shop.node, start_node(&table("shop", &shop.postgres.url())));
    wait_for_problem(&shop.node, "shop", "belongs to the cluster");
    assert_eq!(shop.node.get("/v1/topics/t").unwrap().status, 404);

    shop.sql("update tidings.relay set clusters = array['a third cluster']");
    wait_for_problem(&first, "shop", "belongs to the cluster a third cluster");
    drop(first);
    shop.sql("update tidings.relay set clusters = default");
    shop.assert_published(1..=10);
}

/// While a snapshot is open, each scan of PostgreSQL 15 visits all rows that were deleted since. One transaction has
/// drawn its number before all these rows, and commits after them.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_relay_skips_the_dead_rows_of_an_old_snapshot_but_no_late_commit() {
    let shop = Shop::started();
    let dump = shop.postgres.session();
    dump.run("begin isolation level repeatable read; table stock");
    let late = shop.begin(&format!("set constraints all immediate; {}", insert(3_001)));
    shop.sql(&insert_all(1..=3_000));
    shop.assert_published(1..=3_000);
    // Sixty looks take three seconds, in which the relay tries to raise its floor.
    let statistics = shop.postgres.session();
    let n_looks =
        || statistics.number("select idx_scan from pg_stat_user_tables where relname = 'outbox'");
    let n_before = n_looks();
    wait_until(PATIENCE, || n_looks() > n_before + 60);
    late.run(&format!("commit; {}", insert(3_002)));
    shop.assert_published(1..=3_002);

    let n_read = || {
        statistics.number("select idx_tup_read from pg_stat_user_indexes where relname = 'outbox'")
    };
    eventually(PATIENCE, || {
        let looks_before = n_looks();
        let read_before = n_read();
        wait_until(PATIENCE, || n_looks() > looks_before + 20);
        let read_per_look = (n_read() - read_before) / (n_looks() - looks_before);
        (read_per_look < 1_000).then_some(()).ok_or(read_per_look)
    });

    // Even a row below the floor is found.
    shop.sql(&format!("select setval('tidings.outbox_seq_seq', 1); {}", insert(3_003)));
    shop.assert_published(1..=3_003);
}
