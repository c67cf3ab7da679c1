//! Simulated sign-ups over HTTP at a steady rate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::de::IgnoredAny;
use serde_json::json;
use tidings::api::Request;
use tidings::axum::http::Method;
use tidings::prelude::Uuid;
use tidings_client::{JSON, NodeClient};
use tokio::task::JoinSet;

const TICK: Duration = Duration::from_millis(2);
/// Most requests in flight; beyond that the rate drops.
const REQUESTS_MAX: usize = 256;

/// One run's sign-ups, as their client saw them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SignUps {
    /// The mail domain of all their addresses. It is unique, so earlier runs and the user's own sign-ups never count.
    pub(crate) domain: String,
    /// The addresses whose requests got a 201.
    pub(crate) acknowledged: BTreeSet<String>,
    /// Requests that failed, usually because their node was killed. They may or may not be stored.
    pub(crate) n_failed: u64,
    /// The longest time from a request until any request was acknowledged.
    pub(crate) longest_pause: Duration,
    /// When the first request since the last acknowledgement was sent.
    pub(crate) waiting_since: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    is_over: AtomicBool,
    sign_ups: Mutex<SignUps>,
}

/// The task that sends sign-ups.
#[derive(Debug)]
pub(crate) struct Traffic {
    shared: Arc<Shared>,
    task: JoinSet<()>,
}

impl Traffic {
    /// Starts the task; with a rate of 0 it sends nothing.
    pub(crate) fn start(client: &NodeClient, rate: u64) -> Self {
        let domain = format!("{:08x}.example.org", Uuid::now_v7().as_u128() as u32);
        let sign_ups = Mutex::new(SignUps { domain, ..SignUps::default() });
        let shared = Arc::new(Shared { is_over: AtomicBool::new(false), sign_ups });
        let mut task = JoinSet::new();
        if rate > 0 {
            task.spawn(send(client.clone(), rate, Arc::clone(&shared)));
        }
        Self { shared, task }
    }

    pub(crate) fn n_acknowledged(&self) -> u64 {
        self.shared.sign_ups().acknowledged.len() as u64
    }

    /// Stops sending, and waits for the responses in flight.
    pub(crate) async fn stop(mut self) -> SignUps {
        self.shared.is_over.store(true, Ordering::Relaxed);
        while self.task.join_next().await.is_some() {}
        let mut sign_ups = std::mem::take(&mut *self.shared.sign_ups());
        sign_ups.end_pause();
        sign_ups
    }
}

impl SignUps {
    fn end_pause(&mut self) {
        if let Some(since) = self.waiting_since.take() {
            self.longest_pause = self.longest_pause.max(since.elapsed());
        }
    }
}

impl Shared {
    fn sign_ups(&self) -> MutexGuard<'_, SignUps> {
        self.sign_ups.lock()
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
    let email = format!("user-{number}@{}", shared.sign_ups().domain);
    let body = json!({ "email": &email, "name": format!("User {number}") }).to_string();
    let request = Request::<IgnoredAny>::new(Method::POST, "/users".to_owned());
    shared.sign_ups().waiting_since.get_or_insert_with(Instant::now);
    let response = client.call(request.with_body(JSON, body.into())).await;
    let mut sign_ups = shared.sign_ups();
    if response.is_ok() {
        sign_ups.acknowledged.insert(email);
        sign_ups.end_pause();
    } else {
        sign_ups.n_failed += 1;
    }
}
