//! The events that rows become, and the reports about rows that cannot become events.

use std::collections::BTreeMap;

use serde_json::json;
use tidings_types::limits::EVENT_BYTES_MAX;
use tokio_postgres::error::SqlState;

use crate::harness::*;
use crate::outbox::shop::*;
use crate::postgres::{Postgres, Session};

/// The SQL that inserts a row, in which these columns have these SQL expressions.
fn insert_with(columns: &[(&str, &str)]) -> String {
    let usual = [("topic", "'t'"), ("type", "'a.v1'"), ("data", "'0'")];
    let row: BTreeMap<_, _> = usual.iter().chain(columns).copied().collect();
    let (names, values): (Vec<_>, Vec<_>) = row.into_iter().unzip();
    format!("insert into tidings.outbox ({}) values ({});", names.join(", "), values.join(", "))
}

/// The type `jsonb` of PostgreSQL 15.20 and 18.6 refuses an escaped zero character, reorders keys, and rewrites `1e20`
/// and `-0.0`. The type `json` keeps the text.
#[test]
#[ignore = "needs PostgreSQL"]
fn each_column_arrives_and_the_data_byte_for_byte() {
    const DATA: &str = r#"{"z":1e20,"a":-0.0,"a":"\u0000ü"}"#;
    let shop = Shop::started();
    let as_jsonb = shop.postgres.session().try_run(&format!("select '{DATA}'::jsonb"));
    assert_eq!(as_jsonb.unwrap_err().code(), Some(&SqlState::UNTRANSLATABLE_CHARACTER));
    shop.sql(&insert_with(&[
        ("id", "'order-7'"),
        ("key", "'Zürich'"),
        ("data", &format!("'{DATA}'")),
        ("headers", r#"'{"source": "cart", "tenant": "acme"}'"#),
        ("time", "'2020-01-02 04:04:05.678999+01'"),
    ]));
    shop.sql(&insert_with(&[("data", "null"), ("binary_data", r"'\xff00'")]));
    // PostgreSQL takes this number, but the HTTP API would not.
    shop.sql(&insert_with(&[("data", "'1e999'")]));

    let [full, binary, huge] = wait_for_events(&shop.node, "t", 3).try_into().unwrap();
    assert_contains(&shop.node.text("/v1/topics/t/events?from=0"), DATA);
    let fields = ["id", "type", "key", "time"].map(|field| &full[field]);
    assert_eq!(fields, ["order-7", "a.v1", "Zürich", "2020-01-02T03:04:05.678Z"]);
    assert_eq!(full["headers"], json!([["source", "cart"], ["tenant", "acme"]]));
    assert_eq!(binary["headers"], json!([["source", "shop"]]));
    assert_eq!([&binary["data_base64"], &huge["data_base64"]], ["/wA=", "MWU5OTk="]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_row_with_deliver_at_waits_in_the_cluster_and_holds_up_no_other() {
    let shop = Shop::started();
    let after = |delay: &str, data| {
        insert_with(&[
            ("key", "'k'"),
            ("data", data),
            ("deliver_at", &format!("now() + '{delay}'")),
        ])
    };
    shop.sql(
        &[after("1 day", "'9'"), insert(1), after("-1 day", "'2'"), after("0.3 s", "'3'")].concat(),
    );
    shop.assert_published(1..=3);
    assert_eq!(numbers(&shop.node.list("event scheduled")), [9]);
}

/// Ids should be unique, but a reused id must not lose an event with other data, whether it is scheduled or not.
#[test]
#[ignore = "needs PostgreSQL"]
fn different_rows_with_the_same_id_are_all_published() {
    let shop = Shop::started();
    shop.sql(
        "insert into tidings.outbox (id, topic, type, key, data, deliver_at)
         select 'order-7', 't', 'a.v1', 'k', to_json(n), case when n > 3 then now() end from generate_series(1, 6) n",
    );
    shop.assert_published(1..=6);
}

/// A column, its wrong value, and a part of the reason.
const MISTAKES: [(&str, &str, &str); 17] = [
    ("topic", "'No Topic'", "name has the character 'N'"),
    ("topic", "''", "name"),
    ("topic", "'payroll'", "not among the topics"),
    ("topic", "repeat('t', 100000)", "name"),
    ("type", "'it''s a \\ type'", "type"),
    ("type", "'text.v1'", "string"),
    ("id", "''", "invalid id"),
    ("id", "repeat(chr(1), 500000)", "invalid id"),
    ("key", "repeat('k', 1025)", "key"),
    ("key", "chr(10)", "key"),
    ("headers", r#"'{"attempt": 1}'"#, "headers"),
    ("headers", "'[]'", "headers"),
    ("headers", "json_build_object('a', repeat(chr(1), 100000))", "headers"),
    ("data", "to_json(repeat('x', 8 << 20))", "bytes"),
    ("time", "'infinity'", "time"),
    ("time", "'-infinity'", "time"),
    ("deliver_at", "'infinity'", "deliver_at"),
];

#[test]
#[ignore = "needs PostgreSQL"]
fn each_refused_row_is_reported_once_and_holds_up_nothing() {
    let mut shop = Shop::with_settings("topics = ['t*']");
    shop.node.run("topic create t");
    let schema = shop.node.folder.write("schema.json", r#"{"type": "string"}"#);
    shop.node.command("schema put t text.v1").arg(schema).text();
    let rows = MISTAKES
        .iter()
        .zip(1..)
        .map(|(&(column, value, _), n)| insert_with(&[(column, value)]) + &insert(n));
    shop.sql(&String::from_iter(rows));
    let n_mistakes = MISTAKES.len() as u64;
    shop.assert_published(1..=n_mistakes);
    becomes(PATIENCE, n_mistakes, || number(&shop.bridge()["refused"]));

    shop.restart_node();
    shop.sql(&insert(n_mistakes + 1));
    shop.assert_published(1..=n_mistakes + 1);
    let reports = shop.node.events(REFUSED);
    let kept = shop
        .sql("select refusal from tidings.outbox_log where refusal is not null order by position");
    assert_eq!([reports.len(), kept.len()], [MISTAKES.len(); 2]);
    for ((report, kept), (_, _, reason)) in reports.iter().zip(kept).zip(MISTAKES) {
        assert_contains(report["data"]["reason"].as_str().unwrap(), reason);
        assert_contains(&kept, reason);
    }
    assert!(shop.node.try_run("topic show payroll").is_err());
}

/// A row that passes the relay's check, but that the log does not take, would block the outbox for ever.
#[test]
#[ignore = "needs PostgreSQL"]
fn rows_near_the_size_limit_are_published_or_refused() {
    let shop = Shop::started();
    shop.sql(&format!(
        "insert into tidings.outbox (id, topic, type, data, deliver_at)
         select row_number() over (), 'large', 'a', to_json(repeat('x', {EVENT_BYTES_MAX} - spare)), due
         from unnest(array[10, 30, 60]) spare, unnest(array[null, now() - interval '1 day']) due;
         {}",
        insert(1)
    ));
    shop.assert_published([1]);
    let end = |topic| number(&shop.node.json(&format!("/v1/topics/{topic}"))["end"]);
    becomes(PATIENCE, 6, || end("large") + end(REFUSED));
}

/// The table in Debezium's documentation of its "Outbox Event Router" allows a payload of null, and its example has the
/// `aggregatetype` `Order`. Neither fits this outbox, and neither is dropped in silence.
#[test]
#[ignore = "needs PostgreSQL"]
fn rows_in_the_manner_of_debezium_are_refused() {
    let shop = Shop::started();
    let without_payload = shop.postgres.session().try_run(&insert_with(&[("data", "null")]));
    assert_eq!(without_payload.unwrap_err().code(), Some(&SqlState::CHECK_VIOLATION));
    shop.sql(&insert_with(&[("topic", "'Order'"), ("type", "'OrderCreated'")]));
    let [report] = wait_for_events(&shop.node, REFUSED, 1).try_into().unwrap();
    assert_eq!(report["data"]["topic"], "Order");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_documented_sql_publishes_refused_rows_again() {
    let mut blocks = include_str!("../../../docs/recipes/outbox.md").split("```");
    let again = blocks.find(|block| block.contains("with refused as")).unwrap();
    let mut shop = Shop::with_settings("topics = ['other']");
    shop.sql(&insert_all(1..=3));
    wait_for_events(&shop.node, REFUSED, 3);

    shop.node.folder.write("tidings.toml", table("shop", &shop.postgres.url()));
    shop.restart_node();
    shop.sql(again.trim_start_matches("sql"));
    shop.assert_published(1..=3);
}

/// In a database with the encoding `SQL_ASCII`, PostgreSQL 15.20 and 18.6 store texts that they refuse to send as UTF-8.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_text_in_another_encoding_is_converted_or_refused() {
    let postgres = Postgres::started();
    let tables = ["latin1", "sqlascii"].map(|name| {
        let options = format!("encoding '{name}' template template0 strategy file_copy");
        postgres.session().run(&format!("create database {name} {options}"));
        let url = postgres.url_of("postgres", name);
        let session = Session::open(&url);
        session.create_tables();
        session.run(&insert_with(&[("key", r"E'Z\xfcrich'")]));
        table(name, &url)
    });
    let node = start_node(&tables.concat());
    assert_eq!(wait_for_events(&node, "t", 1)[0]["key"], "Zürich");
    let reports = wait_for_events(&node, "bridge.sqlascii.refused", 1);
    assert_eq!(reports[0]["data"]["reason"], "key is not UTF-8");
}
