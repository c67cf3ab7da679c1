//! An erasure covers the rows that were committed before it, wherever they wait, and no later row.

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::Postgres;

const ALL_ROWS: &str = "select data::text from tidings.outbox union all select data::text from tidings.outbox_log order by 1";

/// The relay has already read the row of the key when the erasure comes, and waits for its rate.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_row_that_waits_for_the_rate_during_an_erasure_is_not_published() {
    let shop = Shop::with_settings("publish_as = 'team'");
    shop.node.run("credential create team --publish t");
    shop.node.run("credential limit team --publish-rate 1");
    shop.sql(&insert_all(1..=500));
    shop.assert_published(1..=500);
    shop.sql(&(insert(0).replace("'k'", "'ada'") + &insert(501)));
    wait_until(PATIENCE, || shop.node.status()["problems"].to_string().contains("quota_exceeded"));

    shop.node.run("erase --topic * --key ada");
    shop.wait_for_rows("select key from tidings.outbox_log where key = 'ada'", &[]);
    shop.node.run("credential limit team --publish-rate unlimited");
    shop.assert_published(1..=501);
}

/// Of the rows with the key `k`, the first is published, the second waits, and the third follows the erasure, although
/// it claims to be old. Another topic has the same key, but is not selected.
#[test]
#[ignore = "needs PostgreSQL"]
fn an_erasure_deletes_the_earlier_rows_of_a_paused_outbox_whatever_the_clock_of_its_database_says()
{
    for skew in ["1 hour", "-1 hour"] {
        let postgres = Postgres::started();
        postgres.session().run(&format!(
            "create function public.now() returns timestamptz language sql stable
                 as $$ select pg_catalog.now() + interval '{skew}' $$;
             alter database postgres set search_path = public, pg_catalog;
             alter table tidings.outbox alter committed_at set default clock_timestamp() + interval '{skew}'"
        ));
        let shop = Shop::at(&postgres.url(), postgres, "");
        shop.sql(&insert(1));
        shop.assert_published([1]);
        shop.node.run("bridge pause shop");
        let relays =
            "select pid from pg_stat_activity where client_port > 0 and pid <> pg_backend_pid()";
        shop.wait_for_rows(relays, &[]);

        // The clocks are compared only as exactly as a request is fast.
        let margin = "select pg_sleep(0.2)";
        shop.sql(&(insert(2) + &insert(4).replace("'t'", "'other'")));
        shop.sql(margin);
        let erasure = shop.node.run("erase --key k --topic t");
        shop.sql(margin);
        shop.sql(
            "insert into tidings.outbox (topic, type, key, data, time)
             values ('t', 'a.v1', 'k', '3', '2020-01-01')",
        );
        let is_done =
            format!("select 1 from tidings.relay where erased_through >= {}", erasure["id"]);
        shop.wait_for_rows(&is_done, &["1"]);
        assert_eq!(shop.sql(ALL_ROWS), ["3", "4"], "{skew}");

        shop.node.run("bridge resume shop");
        assert_eq!(numbers(&wait_for_events(&shop.node, "t", 2)), [3], "{skew}");
    }
}
