//! Simulated sign-ups over HTTP at a steady rate.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tidings::api::routes::{ReadEvents, ShowTopic};
use tidings::api::{PageQuery, Request};
use tidings::axum::http::Method;
use tidings_client::{JSON, NodeClient};
use tidings_command::error::CliError;
use tokio::task::JoinSet;

const PAGE_EVENTS: usize = 5_000;
const TICK: Duration = Duration::from_millis(2);
/// Most requests in flight; beyond that the rate drops.
const REQUESTS_MAX: usize = 256;
const DOMAINS: [&str; 4] = ["example.org", "example.com", "example.net", "mail.example"];

/// Number of requests by result.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Requests whose response was 201.
    pub(crate) signed_up: u64,
    /// Requests that are certainly not stored.
    pub(crate) refused: u64,
    /// Requests without a definite response that were not found in the topic.
    pub(crate) unknown: u64,
}

#[derive(Debug, Default)]
struct Shared {
    is_over: AtomicBool,
    signed_up: AtomicU64,
    refused: AtomicU64,
    /// Addresses of the sign-ups that may be stored.
    unknown: Mutex<BTreeSet<String>>,
}

/// The task that sends sign-ups.
#[derive(Debug)]
pub(crate) struct Traffic {
    shared: Arc<Shared>,
    task: JoinSet<()>,
}

#[derive(Deserialize)]
struct Address {
    #[serde(default)]
    email: String,
}

#[derive(Deserialize)]
struct SignedUp {
    #[serde(rename = "user_id")]
    _user_id: String,
}

impl Traffic {
    /// Starts the task; with a rate of 0 it sends nothing.
    pub(crate) fn start(client: &NodeClient, rate: u64) -> Self {
        let shared = Arc::new(Shared::default());
        let mut task = JoinSet::new();
        if rate > 0 {
            task.spawn(send(client.clone(), rate, Arc::clone(&shared)));
        }
        Self { shared, task }
    }

    /// Number of 201 responses so far.
    pub(crate) fn n_signed_up(&self) -> u64 {
        self.shared.signed_up.load(Ordering::Relaxed)
    }

    /// Stops sending and waits for the responses in flight. Then it looks in the topic for the
    /// sign-ups that have no response.
    pub(crate) async fn stop(mut self, client: &NodeClient) -> Result<Counts, CliError> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        while self.task.join_next().await.is_some() {}
        let [signed_up, refused] = [&self.shared.signed_up, &self.shared.refused]
            .map(|count| count.load(Ordering::Relaxed));
        let mut unknown = std::mem::take(&mut *self.shared.unknown());
        let n_unknown = unknown.len() as u64;
        let mut next = 0;
        if n_unknown > 0 {
            let topic = client.call(ShowTopic::request("users")).await?;
            // A topic at a broker cannot be searched from here.
            if topic.broker.is_some() {
                return Ok(Counts { signed_up, refused, unknown: n_unknown });
            }
            next = topic.start;
        }
        while !unknown.is_empty() {
            let query = PageQuery::forwards(next, PAGE_EVENTS);
            let events = client.call(ReadEvents::request("users", &query)).await?.events;
            let Some(last) = events.last() else { break };
            next = last.offset + 1;
            for data in events.into_iter().filter_map(|event| event.data) {
                if let Ok(Address { email }) = serde_json::from_str(data.get()) {
                    unknown.remove(&email);
                }
            }
        }
        let n_missing = unknown.len() as u64;
        Ok(Counts { signed_up: signed_up + n_unknown - n_missing, refused, unknown: n_missing })
    }
}

impl Shared {
    fn unknown(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.unknown.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn send(client: NodeClient, rate: u64, shared: Arc<Shared>) {
    let began = Instant::now();
    let mut n_sent = 0;
    let mut requests = JoinSet::new();
    while !shared.is_over.load(Ordering::Relaxed) {
        let n_due = (began.elapsed().as_secs_f64() * rate as f64) as u64;
        while n_sent < n_due && requests.len() < REQUESTS_MAX {
            requests.spawn(sign_up(client.clone(), n_sent, Arc::clone(&shared)));
            n_sent += 1;
        }
        tokio::time::sleep(TICK).await;
        while requests.try_join_next().is_some() {}
    }
    while requests.join_next().await.is_some() {}
}

async fn sign_up(client: NodeClient, number: u64, shared: Arc<Shared>) {
    let domain = DOMAINS.iter().cycle().nth(number as usize % DOMAINS.len());
    let domain = domain.expect("a cycle never ends");
    let name = format!("User {number}");
    let email = format!("user-{}-{number}@{domain}", std::process::id());
    let body = json!({ "email": &email, "name": name }).to_string();
    let request = Request::<SignedUp>::new(Method::POST, "/users".to_owned());
    let count = match client.call(request.with_body(JSON, body.into())).await {
        Ok(_) => &shared.signed_up,
        Err(error) if error.is_outcome_unknown() => {
            shared.unknown().insert(email);
            return;
        }
        Err(_) => &shared.refused,
    };
    count.fetch_add(1, Ordering::Relaxed);
}
