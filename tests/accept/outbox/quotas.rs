//! An outbox has permissions and quotas like any publisher, and one topic does not stop its other topics.

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::Postgres;

fn insert_clicks(first: u64, last: u64) -> String {
    insert_all(first..=last).replace("'t'", "'clicks'")
}

/// The node is killed while the rows are parked. Meanwhile the retention of the log ends, and the key of a row is erased.
#[test]
#[ignore = "needs PostgreSQL"]
fn the_rows_of_a_full_topic_wait_in_order_and_hold_up_no_other_topic() {
    let postgres = Postgres::started();
    let disk = SmallDisk::with_mib(200);
    let mut node = Node::new();
    node.data = disk.join("data");
    node.folder.write("tidings.toml", table("shop", &postgres.url()) + "retention = '1ms'");
    node.start(serve(&node));
    let mut shop = Shop { node, postgres };
    shop.sql(&(insert(0) + &insert_clicks(0, 0)));
    shop.assert_published([0]);
    disk.fill(50 << 20);
    let large = format!(r#"{{"type":"large.v1","data":"{}"}}"#, noise(900_000));
    let is_refused = |_: &u64| {
        let error = shop.node.post_events("clicks", [&large]).err();
        error.is_some_and(|error| format!("{error:?}").contains("T0135"))
    };
    (0..1_000).find(is_refused).unwrap();
    // A purge of the log must not be enough to give the topic capacity.
    disk.fill(disk.free_bytes() - (8 << 20));
    let end = number(&shop.node.json("/v1/topics/clicks")["end"]);

    shop.sql(&(insert_clicks(1, 1_500) + &insert_all(1..=10) + &insert_clicks(1_501, 1_600)));
    shop.assert_published(0..=10);
    wait_for_problem(&shop.node, "shop", "these topics have capacity: clicks.");
    shop.restart_node();
    shop.sql(&insert_all(11..=20));
    shop.assert_published(0..=20);
    becomes(PATIENCE, Some(1_600), || shop.bridge()["lag"].as_u64());
    shop.sql(
        "insert into tidings.outbox (topic, type, key, data) values ('clicks', 'a.v1', 'ada', '0')",
    );
    shop.wait_for_rows("select key from tidings.outbox_log where key = 'ada'", &["ada"]);
    shop.node.run("erase --topic * --key ada --yes");
    shop.wait_for_rows("select key from tidings.outbox_log where key = 'ada'", &[]);

    disk.free();
    shop.sql(&insert_clicks(1_601, 1_700));
    shop.wait_for_rows(
        "select 1 from tidings.outbox union all select 1 from tidings.outbox_log limit 1",
        &[],
    );
    let clicks = shop.node.list(&format!("tail clicks --from {end} --no-follow"));
    assert_eq!(numbers(&clicks), Vec::from_iter(1..=1_700));
    shop.assert_published(0..=20);
    assert_eq!(problems_of(&shop.node, "shop"), [""; 0]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_credential_of_an_outbox_limits_its_topics_and_its_end_stops_the_rows() {
    let shop = Shop::with_settings("publish_as = 'team'");
    shop.sql(&(insert_clicks(0, 0) + &insert(1)));
    wait_for_problem(&shop.node, "shop", "the credential team of `publish_as` does not exist");

    shop.node.run("credential create team --publish t");
    shop.assert_published([1]);
    let [report] = shop.node.events(REFUSED).try_into().unwrap();
    assert_contains(&report.to_string(), "team may not publish to the topic clicks");

    shop.node.run("consume mail --topic t -n 1 -- true");
    shop.sql(
        r#"insert into tidings.outbox (topic, type, data, headers)
           values ('t', 'a.v1', '0', '{"causationid":"1","source":"mail"}')"#,
    );
    let reports = wait_for_events(&shop.node, REFUSED, 2);
    assert_contains(&reports[1].to_string(), "on behalf of the service mail");

    shop.node.run("credential limit team --publish-rate 10");
    shop.sql(&insert_all(2..=900));
    shop.assert_published(1..=900);
    shop.sql(&insert(901));
    wait_until(PATIENCE, || shop.node.status()["problems"].to_string().contains("quota_exceeded"));

    shop.node.run("credential revoke team");
    wait_for_problem(&shop.node, "shop", "does not exist");
    shop.assert_published(1..=900);
}

/// The first read uses up the rate for minutes, and its last row does not fit into the batch.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_row_that_is_left_for_the_next_batch_counts_once_against_the_rate() {
    let shop = Shop::with_settings("publish_as = 'team'");
    shop.node.run("credential create team --publish t,large");
    shop.node.run("credential limit team --publish-rate 1");
    let large = "insert into tidings.outbox (topic, type, data)
        select 'large', 'a.v1', to_json(repeat('x', n)) from unnest(array[400000, 900000]) n";
    shop.sql(&(insert_all(1..=500) + large));
    assert_eq!(wait_for_events(&shop.node, "large", 2).len(), 2);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn rows_with_ever_new_topics_use_up_only_the_quota_of_their_outbox() {
        let shop = Shop::started();
        shop.sql(&insert(1));
        shop.sql(
            "insert into tidings.outbox (topic, type, data)
             select 'orders.' || n, 'a.v1', '0' from generate_series(1, 10010) n",
        );
        shop.sql(&insert(2));
        eventually(secs(900), || {
            let end = shop.node.get("/v1/topics/t").and_then(|it| it.json::<serde_json::Value>());
            end.ok().filter(|it| it["end"] == 2).ok_or("the last row is not published")
        });

        let n_published = shop.sql("select count(*) from tidings.outbox_log where refusal is null");
        assert_eq!(n_published, ["2501"], "2,500 topics, and a second row for `t`");
        let reasons =
            shop.sql("select distinct refusal from tidings.outbox_log where refusal is not null");
        assert_contains(&reasons.concat(), "its quota of 2500 topics");
        shop.node.run("topic create of-another-team");
    }
}
