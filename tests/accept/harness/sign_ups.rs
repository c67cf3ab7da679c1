//! A load of sign-ups that records every response, and the check of their outcomes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tidings_client::JSON;
use tidings_devtools::harness::load::{Address, Load, LoadClient};
use tokio::sync::watch;

use crate::harness::node::RUNTIME;
use crate::harness::{Node, becomes, eventually, number, secs, wait_until};

const N_CONNECTIONS: u32 = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// The sign-up is certainly not stored. The fields are the status and the code of the problem.
    Refused(u16, String),
    /// The response was 504, or there was none: the sign-up may be stored or not.
    Unknown,
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// Each sign-up has its own address, so that its mail can be found in the outbox.
    email: String,
    pub(crate) sent: SystemTime,
    pub(crate) answered: SystemTime,
    pub(crate) outcome: Outcome,
}

impl Request {
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.outcome == Outcome::Acknowledged
    }
}

/// A load that runs until it is stopped.
pub(crate) struct SignUps {
    load: Load,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl SignUps {
    /// Sends this many requests per second while the node responds.
    pub(crate) fn start(node: &Node, rate: u64) -> Self {
        let requests = Arc::default();
        let _runtime = RUNTIME.enter();
        let (_, address) = watch::channel(vec![Address { incarnation: 1, port: Some(node.port) }]);
        let load = Load::start(N_CONNECTIONS, rate, Duration::MAX, address, |_, client| {
            sign_up(client, Arc::clone(&requests))
        });
        Self { load, requests }
    }

    /// The requests that have ended so far.
    pub(crate) fn so_far(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, within: Duration, is_it: impl Fn(&Request) -> bool) -> Request {
        eventually(within, || self.so_far().into_iter().find(&is_it).ok_or("no such request"))
    }

    /// Waits until this many further sign-ups are acknowledged.
    #[track_caller]
    pub(crate) fn wait_for_more(&self, n_more: u64) {
        let count = || {
            self.requests.lock().unwrap().iter().filter(|it| it.is_acknowledged()).count() as u64
        };
        let n_due = count() + n_more;
        wait_until(secs(120), || count() >= n_due);
    }

    pub(crate) fn stop(self) -> Vec<Request> {
        RUNTIME.block_on(self.load.stop());
        self.requests.lock().unwrap().clone()
    }
}

async fn sign_up(mut client: LoadClient, requests: Arc<Mutex<Vec<Request>>>) {
    while let Some(n) = client.next(1).await {
        let email = format!("user-{n}@d{}.example", n % 7);
        let body = json!({ "email": email, "name": format!("User {n}") }).to_string();
        let sent = SystemTime::now();
        let response = client.client.post("/users", JSON, body).await;
        let answered = SystemTime::now();
        let outcome = match response {
            Ok(response) if response.status == 201 => Outcome::Acknowledged,
            Ok(response) if response.status != 504 => {
                let problem: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                Outcome::Refused(response.status, problem["code"].as_str().unwrap_or("").to_owned())
            }
            _ => Outcome::Unknown,
        };
        requests.lock().unwrap().push(Request { email, sent, answered, outcome });
    }
}

impl Node {
    /// Checks that every acknowledged sign-up has a mail and no refused sign-up has one, and that
    /// every stored sign-up is mailed and counted exactly once.
    pub(crate) fn assert_handled(&self, requests: &[Request]) {
        self.wait_until_settled();
        let n_stored = number(&self.json("/v1/topics/users")["end"]);
        becomes(secs(60), n_stored, || self.n_counted());
        let mails = self.mails();
        let all = |field| mails.iter().map(|mail| mail[field].as_str().unwrap()).collect();
        let addresses: BTreeSet<_> = all("to");
        let ids: BTreeSet<_> = all("event_id");
        assert_eq!(ids.len() as u64, n_stored);
        for request in requests.iter().filter(|request| request.outcome != Outcome::Unknown) {
            let is_mailed = addresses.contains(request.email.as_str());
            assert_eq!(is_mailed, request.is_acknowledged(), "{request:?}");
        }
        assert!(requests.iter().any(Request::is_acknowledged));
        println!("{} sign-ups sent, {n_stored} stored, {} mails", requests.len(), mails.len());
    }
}
