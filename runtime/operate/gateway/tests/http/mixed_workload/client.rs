//! A lease client that works like the Python and TypeScript libraries: runs, heartbeats, steps and hand-overs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tidings_types::id::NodeId;
use tokio::time::sleep;

use super::cluster::{Cluster, NODES, Response, items, text};
use super::model::Model;

const HANDED_OVER: &str = "T0319";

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
    attempts: RefCell<Vec<Weak<Attempt>>>,
    /// The held events that were cancelled since the last lease request.
    released: RefCell<Vec<Value>>,
}

/// One handler call, which can outlive its first lease.
pub(super) struct Attempt {
    pub(super) event: Value,
    pub(super) state: Value,
    lease: RefCell<Lease>,
    /// Whether the node has taken back the run's later events.
    ends_run: Cell<bool>,
}

#[derive(Clone, PartialEq, Eq)]
enum Lease {
    Open(String),
    HandedOver,
    Lost,
}

impl<'a> Client<'a> {
    pub(super) fn new(cluster: &'a Cluster, model: &'a Model, service: &'a Service) -> Self {
        Self {
            cluster,
            model,
            service,
            id: model.unique(service.name),
            node: Cell::new(cluster.pick(&NODES)),
            attempts: RefCell::default(),
            released: RefCell::default(),
        }
    }

    /// Handles events forever. Dropping the future crashes the process.
    pub(super) async fn serve(&self) {
        let mut runs = FuturesUnordered::new();
        let mut request = Box::pin(self.request_lease());
        loop {
            let grant = tokio::select! {
                grant = &mut request => grant,
                Some(()) = runs.next() => continue,
            };
            for place in items(&grant["cancelled"]) {
                if let Some(attempt) = self.running(place) {
                    attempt.lease.replace(Lease::Lost);
                }
                self.released.borrow_mut().push(place.clone());
            }
            for run in items(&grant["events"]).chunk_by(|a, b| a["run"] == b["run"]) {
                let lease = text(&grant["lease"]).to_owned();
                if run[0]["is_resumed"] == true
                    && let Some(attempt) = self.running(&run[0])
                {
                    self.model.n_resumed_handlers.update(|n| n + 1);
                    attempt.lease.replace(Lease::Open(lease));
                    attempt.ends_run.set(true);
                } else {
                    runs.push(self.handle_run(lease, run.to_vec()));
                }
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
            let status = self.send_to_lease(attempt, "", &json!({})).await?;
            if items(&status["cancelled"]).contains(&place(&attempt.event)) {
                return None;
            }
        }
        Some(())
    }

    /// Returns the result that counts for the event's only step: an earlier attempt's, or else `result`.
    pub(super) async fn step(&self, attempt: &Attempt, result: Value) -> Option<Value> {
        attempt.ends_run.set(true);
        let mut request = place(&attempt.event);
        let opened = self.send_to_lease(attempt, "/steps/open", &request).await?;
        if let [step] = items(&opened["steps"]) {
            self.model.n_replayed_steps.update(|n| n + 1);
            return Some(step["result"].clone());
        }
        request["step"] =
            json!({"name": "charge", "result": result, "started_ms": 1, "duration_ms": 1});
        let recorded = self.send_to_lease(attempt, "/steps", &request).await?;
        Some(recorded["step"].get("result").cloned().unwrap_or(result))
    }

    async fn request_lease(&self) -> Value {
        self.attempts.borrow_mut().retain(|attempt| attempt.strong_count() > 0);
        let mut held = Vec::new();
        for attempt in self.attempts.borrow().iter().filter_map(Weak::upgrade) {
            if *attempt.lease.borrow() == Lease::HandedOver {
                held.push(place(&attempt.event));
            }
        }
        let request = json!({
            "client": {"id": self.id},
            "plan": self.service.plan,
            "max_events": 16,
            "wait_ms": 5_000,
            "lease_ms": 5_000,
            "held": held,
            "released": self.released.take(),
        });
        let response =
            self.post(&format!("/v1/services/{}/lease", self.service.name), &request).await;
        assert_eq!(response.status, 200, "{request}: {response:?}");
        response.json
    }

    async fn handle_run(&self, lease: String, events: Vec<Value>) {
        let mut states = BTreeMap::new();
        let mut has_failed = false;
        for event in &events {
            if let Some(earlier) = self.running(event) {
                earlier.lease.replace(Lease::Lost);
            }
            let state = states
                .entry(text(&event["key"]))
                .or_insert_with(|| event["state"]["value"].clone());
            let attempt = Rc::new(Attempt {
                event: event.clone(),
                state: state.clone(),
                lease: RefCell::new(Lease::Open(lease.clone())),
                ends_run: Cell::new(false),
            });
            self.attempts.borrow_mut().push(Rc::downgrade(&attempt));
            let outcome =
                if has_failed { None } else { (self.service.handler)(self, &attempt).await };
            let mut outcome = outcome.unwrap_or_else(|| json!({"outcome": "release"}));
            has_failed = outcome["outcome"] != "ack";
            if let Some(changed) = outcome.get("state") {
                state.clone_from(changed);
            }
            outcome["topic"] = event["topic"].clone();
            outcome["offset"] = event["offset"].clone();
            // Only fast handlers get runs of several events.
            outcome["duration_us"] = json!(100);
            let Some(status) =
                self.send_to_lease(&attempt, "", &json!({"outcomes": [outcome]})).await
            else {
                return;
            };
            has_failed |= !items(&status["refused"]).is_empty();
            if attempt.ends_run.get() {
                return;
            }
        }
    }

    /// Follows an attempt's lease through hand-overs. Returns `None` if the attempt no longer counts.
    async fn send_to_lease(&self, attempt: &Attempt, route: &str, body: &Value) -> Option<Value> {
        loop {
            let lease = attempt.lease.borrow().clone();
            let response = match &lease {
                Lease::Open(id) => self.post(&format!("/v1/leases/{id}{route}"), body).await,
                Lease::HandedOver => {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                }
                Lease::Lost => return None,
            };
            match response.status {
                _ if *attempt.lease.borrow() != lease => {}
                200 => return Some(response.json),
                409 if response.json["code"] == HANDED_OVER => {
                    *attempt.lease.borrow_mut() = Lease::HandedOver
                }
                409 => return None,
                410 => *attempt.lease.borrow_mut() = Lease::Lost,
                _ => panic!("{route} {body}: {response:?}"),
            }
        }
    }

    /// Stays with one node until it fails.
    async fn post(&self, path: &str, body: &Value) -> Response {
        let request = format!("POST {path}");
        let attempt = async || {
            let response = self.cluster.send(self.node.get(), &request, body).await;
            if response.is_none() {
                self.node.set(self.cluster.pick(&NODES));
            }
            response
        };
        self.cluster.wait_for(&request, attempt).await
    }

    fn running(&self, event: &Value) -> Option<Rc<Attempt>> {
        let attempts = self.attempts.borrow();
        let mut attempts = attempts.iter().filter_map(Weak::upgrade);
        attempts.find(|it| place(&it.event) == place(event) && *it.lease.borrow() != Lease::Lost)
    }
}

pub(super) fn place(event: &Value) -> Value {
    json!({"topic": event["topic"], "offset": event["offset"]})
}
