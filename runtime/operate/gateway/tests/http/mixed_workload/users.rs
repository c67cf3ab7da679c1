//! The publishers and operators whose concurrent actions decide what the services must end up with.

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use serde_json::{Value, json};
use tidings_node::handle::sources::{Destination, SourceBatch};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::name::TopicName;

use super::client::place;
use super::cluster::{Cluster, items, text};
use super::model::{CRON_KEY, GUEST, KEYS, Model, Order};

/// Every action starts within this time.
const LOAD_MS: u64 = 50_000;
const PUBLISH: &str = "POST /v1/topics/orders/events";
const USUAL_ORDERS: [Order; 6] =
    [Order::Plain, Order::Plain, Order::Plain, Order::Job, Order::Timer, Order::Ask];

struct Users<'a> {
    cluster: &'a Cluster,
    model: &'a Model,
}

pub(super) async fn run(cluster: &Cluster, model: &Model) {
    let users = Users { cluster, model };
    join_all([
        users.repeat(16, Users::publish_burst),
        users.repeat(4, Users::publish_later),
        users.repeat(2, Users::import),
        users.repeat(1, async |it| drop(it.publish(KEYS[0], Order::LargeAsk).await)),
        users.repeat(4, Users::cancel_job),
        users.repeat(1, Users::cancel_stuck_order),
        users.repeat(2, Users::redrive),
        users.repeat(1, Users::discard),
        users.repeat(2, Users::erase_guest),
        users.seek_mailer().boxed_local(),
        users.repeat(2, Users::reset_view),
        users.repeat(1, Users::pause_ledger),
        users.repeat(1, Users::let_ticket_expire),
        users.run_cron().boxed_local(),
    ])
    .await;
}

impl Users<'_> {
    /// Starts an action at `n` random times.
    fn repeat<'a>(
        &'a self,
        n: usize,
        action: impl AsyncFn(&Self) + Copy + 'a,
    ) -> LocalBoxFuture<'a, ()> {
        let actions = (0..n).map(|_| async move {
            self.cluster.pause(0..LOAD_MS).await;
            action(self).await;
        });
        join_all(actions).map(drop).boxed_local()
    }

    async fn publish(&self, key: &str, order: Order) -> Value {
        let id = self.model.unique("order");
        let event = json!({"id": id, "type": "order.v1", "key": key, "data": order});
        let published = self.cluster.ok(PUBLISH, event).await;
        if !key.starts_with(GUEST) {
            self.model.acknowledged.borrow_mut().insert(id, published["offset"].as_u64());
        }
        published
    }

    async fn publish_burst(&self) {
        let key = self.cluster.pick(&KEYS);
        join_all((0..3).map(|_| self.publish(key, self.cluster.pick(&USUAL_ORDERS)))).await;
    }

    async fn publish_later(&self) {
        let id = self.model.unique("later");
        let key = self.cluster.pick(&KEYS);
        let event = json!({"id": id, "type": "order.v1", "key": key, "data": Order::Plain, "deliver_at": "5s"});
        self.cluster.ok(PUBLISH, event).await;
        self.model.acknowledged.borrow_mut().insert(id, None);
    }

    /// Appends an order as a bridge does. Only the source's position keeps a retry from storing it twice.
    async fn import(&self) {
        let id = self.model.unique("import");
        let key = self.cluster.pick(&KEYS).as_bytes();
        let event = NewEvent {
            id: &id,
            kind: "order.v1",
            key,
            time_ms: 1,
            headers: b"",
            payload: br#""Plain""#,
        };
        let attempt = async || {
            let node = self.cluster.leader().await;
            let topic = node.publisher().topic(&TopicName::new("orders").unwrap()).await.ok()?;
            let mut batch = SourceBatch::after(0);
            assert!(batch.push(
                1,
                Destination { topic, timing: EventTiming::Immediate },
                &event,
                DuplicateCheck::Off
            ));
            let is_stored = node.append_from_source(&id, batch).await.is_ok()
                || node.source(&id).await.ok()?.position == 1;
            is_stored.then_some(())
        };
        self.cluster.wait_for(&id, attempt).await;
        self.model.acknowledged.borrow_mut().insert(id, None);
    }

    /// Cancels a job that may be waiting, running or done.
    async fn cancel_job(&self) {
        let order = self.publish(self.cluster.pick(&KEYS), Order::Job).await;
        self.cluster.pause(0..10_000).await;
        self.cancel(&order).await;
    }

    async fn cancel_stuck_order(&self) {
        let order = self.publish(self.cluster.pick(&KEYS), Order::Stuck).await;
        let is_retrying =
            |list: &Value| items(&list["events"]).iter().any(|it| place(it) == place(&order));
        self.cluster.poll("/v1/services/ledger/retrying", is_retrying).await;
        self.cluster.ok("POST /v1/services/ledger/retry", json!({"all": true})).await;
        self.cancel(&order).await;
    }

    async fn cancel(&self, order: &Value) {
        let result = self.cluster.ok("POST /v1/services/ledger/cancellations", place(order)).await;
        if result["outcome"] == "cancelled" {
            self.model.withdrawn.borrow_mut().insert(text(&order["id"]).to_owned());
        }
    }

    async fn make_dead_letter(&self) -> Value {
        let order = self.publish(self.cluster.pick(&KEYS), Order::Poison).await;
        self.cluster
            .poll(&format!("/v1/services/ledger/dead/orders/{}", order["offset"]), |_| true)
            .await;
        order
    }

    async fn redrive(&self) {
        let order = self.make_dead_letter().await;
        let edit = format!("PUT /v1/services/ledger/dead/orders/{}", order["offset"]);
        self.cluster.ok(&edit, json!({"data": Order::Job})).await;
        self.cluster
            .ok_or(404, "POST /v1/services/ledger/dead/redrive", json!({"events": [place(&order)]}))
            .await;
    }

    async fn discard(&self) {
        let order = self.make_dead_letter().await;
        self.cluster
            .ok_or(404, "POST /v1/services/ledger/dead/discard", json!({"events": [place(&order)]}))
            .await;
        self.model.withdrawn.borrow_mut().insert(text(&order["id"]).to_owned());
    }

    /// Erases a key while its events are on their way through the services.
    async fn erase_guest(&self) {
        let key = self.model.unique(GUEST);
        for order in [Order::Poison, Order::Timer, Order::Ask, Order::Job, Order::Plain] {
            self.publish(&key, order).await;
        }
        self.cluster.pause(0..15_000).await;
        erase(self.cluster, &key).await;
    }

    /// The seeks take turns, because one that overlaps another could move forward and skip events.
    async fn seek_mailer(&self) {
        for _ in 0..3 {
            self.cluster.pause(5_000..LOAD_MS / 2).await;
            let mailer = self.cluster.get("/v1/services/mailer").await;
            let handled = mailer["subscriptions"][0]["ack_floor"].as_u64().unwrap();
            let to = self.cluster.random(0..handled + 1);
            self.model.owed_replays.borrow_mut().extend(to..handled);
            self.cluster
                .ok("POST /v1/services/mailer/seek", json!({"topic": "receipts", "to": to}))
                .await;
        }
    }

    /// Corrupts a key's state, which the reset must then rebuild from the events.
    async fn reset_view(&self) {
        let edit = format!("PUT /v1/services/view/state?key={}", self.cluster.pick(&KEYS));
        self.cluster.ok(&edit, json!({"state": ["corrupt"]})).await;
        self.cluster.ok("POST /v1/services/view/state/reset", json!({"accept_gap": true})).await;
    }

    async fn pause_ledger(&self) {
        self.cluster.ok("POST /v1/services/ledger/pause", json!({})).await;
        self.cluster.pause(0..4_000).await;
        self.cluster.ok("POST /v1/services/ledger/resume", json!({})).await;
    }

    async fn let_ticket_expire(&self) {
        let query = json!({"id": "ticket", "type": "query.v1", "key": "ticket", "data": {}});
        let stored = self
            .cluster
            .ok("POST /v1/topics/queries/events?reply_from=stock&wait_ms=0", query)
            .await;
        let reply = format!(
            "/v1/topics/queries/events/{}/reply?reply_from=stock&id=ticket",
            stored["offset"]
        );
        self.cluster.poll(&reply, |it| it["outcome"] == "expired").await;
    }

    async fn run_cron(&self) {
        let schedule = json!({"cron": "* * * * *", "topic": "orders", "type": "order.v1", "key": CRON_KEY, "data": Order::Plain});
        self.cluster.ok("PUT /v1/schedules/minutely", schedule).await;
        self.cluster.pause(LOAD_MS..LOAD_MS + 10_000).await;
        self.cluster.poll("/v1/schedules/minutely", |it| it["last_tick"].is_object()).await;
        self.cluster.ok_or(404, "DELETE /v1/schedules/minutely", Value::Null).await;
    }
}

pub(super) async fn erase(cluster: &Cluster, key: &str) {
    let mut request =
        json!({"keys": [key], "topics": ["*"], "discard_unhandled": true, "wipe_now": true});
    loop {
        request["cursor"] = cluster.ok("POST /v1/erasures", request.clone()).await["cursor"].take();
        if request["cursor"].is_null() {
            return;
        }
    }
}
