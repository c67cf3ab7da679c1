//! The guarantees: nothing acknowledged is lost, effects happen exactly once and in key order, and erased data is gone.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use tidings_log::Disk;

use super::cluster::{Cluster, items, text};
use super::model::{CRON_KEY, GUEST, KEYS, Model, Order};

/// Waits until no service has work left, and no timer, ask or scheduled event can bring more.
pub(super) async fn wait_until_idle(cluster: &Cluster) {
    cluster.poll("/v1/scheduled", |it| it["events"] == json!([])).await;
    // Work flows in this order.
    for service in ["ledger", "view", "mailer"] {
        cluster
            .poll(&format!("/v1/services/{service}"), |it| {
                let state = &it["keyed_state"];
                it["lag"] == 0
                    && it["redriven"] == 0
                    && (state.is_null() || state["timers"] == 0 && state["open_asks"] == 0)
            })
            .await;
    }
}

pub(super) async fn check_results(cluster: &Cluster, model: &Model) {
    let orders = read(cluster, "/v1/topics/orders/events?from=0&limit=1000", "events").await;
    let receipts = read(cluster, "/v1/topics/receipts/events?from=0&limit=1000", "events").await;
    let mails = read(cluster, "/v1/topics/mails/events?from=0&limit=1000", "events").await;
    let copies = read(cluster, "/v1/topics/copies/events?from=0&limit=1000", "events").await;
    let ledger = read(cluster, "/v1/services/ledger/state/keys?with_asks=true", "keys").await;
    let view = read(cluster, "/v1/services/view/state/keys", "keys").await;
    let dead_letters = read(cluster, "/v1/dead", "dead_letters").await;
    assert!(dead_letters.is_empty(), "dead letters remain: {dead_letters:?}");

    check_stored_once(&orders, model);
    for key in KEYS.into_iter().chain([CRON_KEY]) {
        let ids = column(&orders, key, "id");
        assert_eq!(state(&view, key), ids, "view: the state of {key} differs from its orders");
        assert_eq!(
            column(&copies, key, "data"),
            ids,
            "view: the emits of {key} differ from its orders"
        );

        let booked = state(&ledger, key);
        check_ledger(key, &booked, &orders, model);
        assert_eq!(
            column(&receipts, key, "data"),
            booked,
            "ledger: the emits of {key} differ from its state"
        );
        assert_eq!(
            column(&mails, key, "data"),
            booked,
            "mailer: the emits of {key} differ from its receipts"
        );
    }
    for receipt in &receipts {
        let is_owed = model.owed_replays.borrow().contains(&receipt["offset"].as_u64().unwrap());
        assert!(!is_owed, "a seek did not redeliver {receipt}");
    }
}

fn check_stored_once(orders: &[Value], model: &Model) {
    let mut offsets = BTreeMap::new();
    for order in orders {
        let earlier = offsets.insert(text(&order["id"]), order["offset"].as_u64().unwrap());
        assert_eq!(earlier, None, "stored twice: {order}");
    }
    for (id, confirmed) in &*model.acknowledged.borrow() {
        let offset =
            offsets.get(id.as_str()).unwrap_or_else(|| panic!("{id} was acknowledged and is lost"));
        assert!(
            confirmed.is_none_or(|it| it == *offset),
            "{id} moved from {confirmed:?} to {offset}"
        );
    }
    let ticks = column(orders, CRON_KEY, "time");
    assert!(!ticks.is_empty() && ticks.is_sorted_by(|a, b| a < b), "cron ticked at {ticks:?}");
}

fn check_ledger(key: &str, booked: &[&str], orders: &[Value], model: &Model) {
    let mut ordered = Vec::new();
    // Timers, answers and redriven events have no fixed place among the orders.
    let mut unordered = Vec::new();
    for order in orders {
        let id = text(&order["id"]);
        if order["key"] != key || model.withdrawn.borrow().contains(id) {
            continue;
        }
        match Order::deserialize(&order["data"]).unwrap() {
            Order::Poison => {
                unordered.push(id.to_owned());
                continue;
            }
            Order::Timer => unordered.push(format!("{id}/timer")),
            Order::Ask | Order::LargeAsk => unordered.push(format!("{id}/answers")),
            Order::Plain | Order::Job | Order::Stuck => {}
        }
        ordered.push(id);
    }
    let mut rest = booked.to_vec();
    for effect in unordered {
        let at = rest.iter().position(|it| *it == effect);
        rest.remove(at.unwrap_or_else(|| panic!("ledger: {key} lacks {effect}: {booked:?}")));
    }
    assert_eq!(rest, ordered, "ledger: the state of {key} differs from its orders");
}

/// Searches the raw files for erased keys. The search must find the other keys, or it would prove nothing.
pub(super) async fn check_disks(cluster: &Cluster) {
    const EMPTY_PAGE: [u8; 4096] = [0; 4096];

    cluster.poll("/v1/erasures", |it| it["erasures"] == json!([])).await;
    for (node, disk) in &cluster.disks {
        let mut has_customers = false;
        for folder in ["", "log", "archive", "ckpt/0", "store"] {
            let names = disk.list(folder).unwrap();
            assert!(!names.is_empty(), "{node} has no files in {folder:?}");
            for name in names {
                let path = format!("{folder}/{name}");
                let bytes = disk.bytes(path.trim_start_matches('/')).unwrap();
                let pages: Vec<_> =
                    bytes.chunks(EMPTY_PAGE.len()).filter(|it| *it != EMPTY_PAGE).collect();
                let contents = String::from_utf8_lossy(&pages.concat()).into_owned();
                assert!(!contents.contains(GUEST), "{path} on {node} contains an erased key");
                has_customers |= contents.contains(KEYS[0]);
            }
        }
        assert!(has_customers, "the search found no key on {node}");
    }
}

/// Reads a list, which must not mention an erased key.
async fn read(cluster: &Cluster, path: &str, field: &str) -> Vec<Value> {
    let list = cluster.get(path).await[field].as_array().unwrap().clone();
    for item in &list {
        assert!(!item.to_string().contains(GUEST), "{path} shows erased data: {item}");
    }
    list
}

fn column<'a>(events: &'a [Value], key: &str, field: &str) -> Vec<&'a str> {
    events.iter().filter(|it| it["key"] == key).map(|it| text(&it[field])).collect()
}

fn state<'a>(states: &'a [Value], key: &str) -> Vec<&'a str> {
    states
        .iter()
        .filter(|it| it["key"] == key)
        .flat_map(|it| items(&it["state"]))
        .map(text)
        .collect()
}
