//! A lease client that works like the Python and TypeScript libraries: runs, heartbeats, steps and reconnects.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tidings_types::id::NodeId;
use tokio::time::sleep;

use super::cluster::{Cluster, NODES, Response, items, text};
use super::model::Model;

/// Returns the fields of the outcome, or `None` if the attempt was interrupted.
pub(super) type Handler =
    for<'a> fn(&'a Client<'a>, &'a Attempt) -> LocalBoxFuture<'a, Option<Value>>;

pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) plan: Value,
    pub(super) handler: Handler,
}

/// One process of a service.
pub(super) struct Client<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) model: &'a Model,
    service: &'a Service,
    id: String,
    node: Cell<NodeId>,
    /// The tokens that are neither fenced nor confirmed.
    holding: RefCell<BTreeSet<String>>,
    sequence: Cell<u64>,
}

/// One handler call.
pub(super) struct Attempt {
    pub(super) event: Value,
    pub(super) state: Value,
    /// Whether the node has taken back the run's later events.
    ends_run: Cell<bool>,
}

impl<'a> Client<'a> {
    pub(super) fn new(cluster: &'a Cluster, model: &'a Model, service: &'a Service) -> Self {
        Self {
            cluster,
            model,
            service,
            id: model.unique(service.name),
            node: Cell::new(cluster.pick(&NODES)),
            holding: RefCell::default(),
            sequence: Cell::new(0),
        }
    }

    /// Handles events forever. Dropping the future crashes the process.
    pub(super) async fn serve(&self) {
        let mut instance = Value::Null;
        let mut runs = FuturesUnordered::new();
        let mut request = Box::pin(self.request_lease());
        loop {
            let grant = tokio::select! {
                grant = &mut request => grant,
                Some(()) = runs.next() => continue,
            };
            let mut holding = self.holding.borrow_mut();
            for token in items(&grant["fenced"]) {
                holding.remove(text(token));
            }
            if grant["instance"] != instance {
                instance.clone_from(&grant["instance"]);
                self.model.n_resumed_handlers.update(|n| n + holding.len());
            }
            for run in items(&grant["events"]).chunk_by(|a, b| a["run"] == b["run"]) {
                holding.extend(run.iter().map(|event| text(&event["token"]).to_owned()));
                runs.push(self.handle_run(run.to_vec()));
            }
            request.set(self.request_lease());
        }
    }

    pub(super) async fn stop(&self) {
        self.cluster
            .ok(&format!("POST /v1/clients/{}", self.id), json!({"state": "stopped"}))
            .await;
    }

    /// Keeps a handler busy, with a heartbeat every second.
    pub(super) async fn work(&self, attempt: &Attempt, seconds: u64) -> Option<()> {
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            let token = &attempt.event["token"];
            let status = self.send("report", &json!({"running": [{"token": token}]})).await?;
            if items(&status["cancelled"]).contains(token) {
                return None;
            }
        }
        Some(())
    }

    /// Returns the result that counts for the event's only step: an earlier attempt's, or else `result`.
    pub(super) async fn step(&self, attempt: &Attempt, result: Value) -> Option<Value> {
        attempt.ends_run.set(true);
        let mut request = json!({"token": attempt.event["token"]});
        let opened = self.send("steps/open", &request).await?;
        if let [step] = items(&opened["steps"]) {
            self.model.n_replayed_steps.update(|n| n + 1);
            return Some(step["result"].clone());
        }
        request["step"] =
            json!({"name": "charge", "result": result, "started_ms": 1, "duration_ms": 1});
        let recorded = self.send("steps", &request).await?;
        Some(recorded["step"].get("result").cloned().unwrap_or(result))
    }

    async fn request_lease(&self) -> Value {
        let request = || {
            self.sequence.update(|n| n + 1);
            json!({
                "client": {"id": self.id},
                "plan": self.service.plan,
                "max_events": 16,
                "wait_ms": 5_000,
                "lease_ms": 5_000,
                "holding": *self.holding.borrow(),
                "sequence": self.sequence.get(),
            })
        };
        let response = self.post("lease", request).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json
    }

    async fn handle_run(&self, events: Vec<Value>) {
        let mut states = BTreeMap::new();
        let mut has_ended = false;
        for event in &events {
            let token = text(&event["token"]);
            has_ended |= !self.holding.borrow().contains(token);
            let state = states
                .entry(text(&event["key"]))
                .or_insert_with(|| event["state"]["value"].clone());
            let attempt =
                Attempt { event: event.clone(), state: state.clone(), ends_run: Cell::new(false) };
            let outcome =
                if has_ended { None } else { (self.service.handler)(self, &attempt).await };
            let mut outcome = outcome.unwrap_or_else(|| json!({"outcome": "release"}));
            has_ended = outcome["outcome"] != "ack" || attempt.ends_run.get();
            if let Some(changed) = outcome.get("state") {
                state.clone_from(changed);
            }
            outcome["token"] = token.into();
            // Only fast handlers get runs of several events.
            outcome["duration_us"] = json!(100);
            let status = self.send("report", &json!({"outcomes": [outcome]})).await;
            has_ended |= status.is_none_or(|it| !items(&it["refused"]).is_empty());
            self.holding.borrow_mut().remove(token);
        }
    }

    /// Sends a request about one token. Returns `None` if the token is fenced.
    async fn send(&self, route: &str, body: &Value) -> Option<Value> {
        let response = self.post(route, || body.clone()).await;
        match response.status {
            200 => Some(response.json),
            410 => None,
            _ => panic!("{route} {body}: {response:?}"),
        }
    }

    /// Stays with one node until it fails.
    async fn post(&self, route: &str, body: impl Fn() -> Value) -> Response {
        let request = format!("POST /v1/services/{}/{route}", self.service.name);
        let attempt = async || {
            let response = self.cluster.send(self.node.get(), &request, &body()).await;
            if response.is_none() {
                self.node.set(self.cluster.pick(&NODES));
            }
            response
        };
        self.cluster.wait_for(&request, attempt).await
    }
}

pub(super) fn place(event: &Value) -> Value {
    json!({"topic": event["topic"], "offset": event["offset"]})
}
