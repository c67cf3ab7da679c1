//! The effects of the tables and their trigger on the other sessions of a database.

use tokio_postgres::error::SqlState;

use crate::outbox::shop::*;
use crate::postgres::Postgres;

/// In PostgreSQL 15.20 and 18.6, a search by `seq` in the trigger takes a predicate lock on the last page of the index,
/// into which every writer inserts. A search by `ctid` takes none.
#[test]
#[ignore = "needs PostgreSQL"]
fn eight_serializable_writers_get_no_error() {
    let postgres = Postgres::started();
    let write_side_by_side = || {
        let writers = [(); 8].map(|()| postgres.session());
        // The triggers fire before any commit, as they do when commits overlap.
        let begin = "begin isolation level serializable; set constraints all immediate";
        let steps = [begin, &insert(1), &insert(2), "commit"];
        steps.iter().find_map(|sql| writers.iter().find_map(|writer| writer.try_run(sql).err()))
    };
    assert_eq!(write_side_by_side().map(|error| format!("{error:?}")), None);

    let session = postgres.session();
    let trigger = session.value("select pg_get_functiondef('tidings.renumber'::regproc)");
    session.run(&trigger.replace("ctid = new.ctid", "seq = new.seq"));
    assert_eq!(write_side_by_side().unwrap().code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
}

/// PostgreSQL 15.20 and 18.6 keep the plan that the trigger has made for a tiny table. Without `enable_seqscan = off`,
/// each row of a bulk insert then scans all other rows.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_bulk_insert_after_a_vacuum_scans_no_table() {
    let postgres = Postgres::with_settings(&["autovacuum=off"]);
    let n_rows_scanned = || {
        let session = postgres.session();
        session.run(&format!("truncate tidings.outbox; {}", insert(0)));
        session.run("vacuum analyze tidings.outbox");
        session.run(&insert_all(1..=10));
        let scanned = "select pg_stat_get_xact_tuples_returned('tidings.outbox'::regclass)";
        let before = session.number(&format!("begin; set constraints all immediate; {scanned}"));
        session.number(&(insert_all(1..=300) + scanned)) - before
    };
    assert_eq!(n_rows_scanned(), 0);

    postgres.session().run("alter function tidings.renumber reset enable_seqscan");
    assert!(n_rows_scanned() >= 300 * 300);
}

/// In PostgreSQL 15.20 and 18.6, `set constraints all immediate` fires the trigger early. This is a documented limit.
#[test]
#[ignore = "needs PostgreSQL"]
fn immediate_constraints_give_the_order_of_the_inserts() {
    let mut shop = Shop::started();
    shop.node.kill();
    let early = shop.begin(&format!("set constraints all immediate; {}", insert(2)));
    shop.sql(&format!("{UPDATE_STOCK} {}", insert(1)));
    early.run(&format!("{UPDATE_STOCK} commit"));

    shop.restart_node();
    shop.assert_published([2, 1]);
}

/// Under an old snapshot, PostgreSQL 15.20 and 18.6 keep all deleted rows, and each poll has to step over them. The
/// session takes the snapshot and the locks of `pg_dump`.
#[test]
#[ignore = "needs PostgreSQL"]
fn events_flow_and_rows_are_deleted_during_a_long_dump() {
    let shop = Shop::with_settings("retention = '1s'");
    let dump = shop.postgres.session();
    dump.run(
        "begin isolation level repeatable read, read only;
         lock tidings.outbox, tidings.outbox_log, tidings.relay, tidings.inbox in access share mode;
         select from tidings.outbox",
    );
    shop.sql(&insert_all(1..=2_500));
    shop.wait_for_rows(
        "select exists (table tidings.outbox), exists (table tidings.outbox_log)",
        &["f|f"],
    );
    shop.sql(&insert(2_501));
    shop.assert_published(1..=2_501);
    dump.run("commit");
}

/// In PostgreSQL 15.20 and 18.6, a deferred trigger gets the `ctid` that the row had at its insert.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_row_that_is_updated_before_its_commit_keeps_its_place() {
    let postgres = Postgres::started();
    let session = postgres.session();
    session.run(&(insert_all(1..=2) + "update tidings.outbox set id = 'x' where data::text = '2'"));
    assert_eq!(session.run("select data from tidings.outbox order by seq"), ["1", "2"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_repeated_id_is_left_out_unless_its_content_differs() {
    let shop = Shop::started();
    for number in [1, 1, 2] {
        shop.sql(&format!(
            "insert into tidings.outbox (id, topic, type, data) values ('order-7', 't', 'a.v1', '{number}')"
        ));
    }
    shop.assert_published([1, 2]);
}
