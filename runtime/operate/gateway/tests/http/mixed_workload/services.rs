//! The services under test. A key's state lists all that has taken effect on it, so losses and repeats stay visible.

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::client::{Attempt, Client, Service};
use super::cluster::{Cluster, items, text};
use super::model::{Model, Order};

const TIMER: &str = "tidings.timer.v1";
const ANSWERS: &str = "tidings.answers.query.v1";

fn services() -> [Service; 4] {
    // No fault may turn a good event into a dead letter.
    let retry = json!({"first_ms": 100, "last_ms": 1_000, "attempts": 1_000});
    let orders = json!({"topic": "orders", "cancellable": true});
    let ledger_handlers = json!([orders, {"type": TIMER}, {"type": ANSWERS}]);
    [
        Service {
            name: "ledger",
            plan: json!({"handlers": ledger_handlers, "workers": 4, "retry": retry, "state_version": 1}),
            handler: |client, attempt| Box::pin(ledger(client, attempt)),
        },
        Service {
            name: "view",
            plan: json!({"handlers": [orders], "workers": 3, "retry": retry, "state_version": 1}),
            handler: |client, attempt| Box::pin(view(client, attempt)),
        },
        Service {
            name: "mailer",
            plan: json!({"handlers": [{"topic": "receipts"}], "workers": 3, "retry": retry}),
            handler: |client, attempt| Box::pin(mailer(client, attempt)),
        },
        Service {
            name: "stock",
            plan: json!({"handlers": [{"topic": "queries"}], "workers": 2, "retry": retry}),
            handler: |_, attempt| Box::pin(async { Some(stock(&attempt.event)) }),
        },
    ]
}

pub(super) async fn create(cluster: &Cluster) {
    for Service { name, plan, .. } in services() {
        let request = json!({"client": {"id": "setup"}, "plan": plan, "wait_ms": 0});
        cluster.ok(&format!("POST /v1/services/{name}/lease"), request).await;
    }
    cluster.ok("POST /v1/clients/setup", json!({"state": "stopped"})).await;
}

/// Runs the services forever, and replaces their processes now and then.
pub(super) async fn run(cluster: &Cluster, model: &Model) {
    let [ledger, view, mailer, stock] = &services();
    let processes = [ledger, ledger, view, mailer, stock].map(|service| async move {
        loop {
            let client = Client::new(cluster, model, service);
            tokio::select! {
                () = client.serve() => {}
                () = cluster.pause(10_000..90_000) => {}
            }
            if cluster.pick(&[true, false]) {
                client.stop().await;
            } else {
                cluster.note(&format!("crash a process of {}", service.name));
            }
        }
    });
    join_all(processes).await;
}

async fn ledger(client: &Client<'_>, attempt: &Attempt) -> Option<Value> {
    let event = &attempt.event;
    match text(&event["type"]) {
        TIMER => {
            Some(record(attempt, &format!("{}/timer", text(&event["data"]["name"])), "receipts"))
        }
        ANSWERS => {
            // A node that is behind leaves out the answers.
            let answers = event.get("answers")?;
            let order = text(&answers["context"]);
            for answer in items(&answers["items"]) {
                assert!(
                    answer["reply"] == order || answer["outcome"] == "erased",
                    "{order} got {answer}"
                );
            }
            Some(record(attempt, &format!("{order}/answers"), "receipts"))
        }
        _ => book_order(client, attempt).await,
    }
}

async fn book_order(client: &Client<'_>, attempt: &Attempt) -> Option<Value> {
    let event = &attempt.event;
    let id = text(&event["id"]);
    let mut ack = record(attempt, id, "receipts");
    match Order::deserialize(&event["data"]).unwrap() {
        Order::Plain => {}
        Order::Job => {
            // The result is long enough to be a row of the store.
            let charge = client.model.unique("charge").repeat(9);
            let result = client.step(attempt, charge.into()).await?;
            let earlier =
                client.model.step_results.borrow_mut().insert(id.to_owned(), result.clone());
            assert!(earlier.is_none_or(|it| it == result), "{id} lost its step result");
            client.work(attempt, client.cluster.random(1..6)).await?;
            if event["attempt"] == 1 {
                return Some(json!({"outcome": "retry"}));
            }
        }
        Order::Timer => ack["timers"] = json!({id: client.cluster.random(0..5_000)}),
        Order::Ask => ack["asks"] = ask(event, 0),
        Order::LargeAsk => ack["asks"] = ask(event, 50_000),
        Order::Stuck => return Some(json!({"outcome": "retry", "delay_ms": 3_000_000})),
        Order::Poison => return Some(json!({"outcome": "dead_letter"})),
    }
    Some(ack)
}

fn ask(order: &Value, n_padding_bytes: usize) -> Value {
    let data = json!({"order": order["id"], "padding": "x".repeat(n_padding_bytes)});
    let request = json!({"service": "stock", "topic": "queries", "type": "query.v1", "key": order["key"], "data": data});
    json!([{"timeout_ms": 3_600_000, "context": order["id"], "requests": vec![request; 4]}])
}

async fn view(client: &Client<'_>, attempt: &Attempt) -> Option<Value> {
    dawdle(client, attempt).await?;
    Some(record(attempt, text(&attempt.event["id"]), "copies"))
}

async fn mailer(client: &Client<'_>, attempt: &Attempt) -> Option<Value> {
    let event = &attempt.event;
    client.model.owed_replays.borrow_mut().remove(&event["offset"].as_u64().unwrap());
    dawdle(client, attempt).await?;
    Some(emit(event, text(&event["data"]), "mails"))
}

/// Replies with the order's ID. For a query without one, it takes a ticket that nobody answers.
fn stock(query: &Value) -> Value {
    match query["data"].get("order") {
        Some(order) => json!({"outcome": "ack", "reply": order}),
        None => json!({"outcome": "ack", "reply_later": {"within_ms": 15_000}}),
    }
}

/// Slows down some handlers, so that seeks and resets meet hand-overs.
async fn dawdle(client: &Client<'_>, attempt: &Attempt) -> Option<()> {
    let seconds = if client.cluster.random(0..12) == 0 { 3 } else { 0 };
    client.work(attempt, seconds).await
}

/// An ack that appends an effect to the key's state, and also emits it.
fn record(attempt: &Attempt, effect: &str, topic: &str) -> Value {
    let mut ack = emit(&attempt.event, effect, topic);
    ack["state"] = [items(&attempt.state), &[effect.into()]].concat().into();
    ack
}

fn emit(cause: &Value, effect: &str, topic: &str) -> Value {
    json!({"outcome": "ack", "emit": [{"topic": topic, "type": "effect.v1", "key": cause["key"], "data": effect}]})
}
