//! A load of sign-ups that records every response, and the check of their outcomes.
//!
//! Each sign-up has its own address, so that its mail can be found in the outbox. `201` means
//! acknowledged; without a response the outcome is unknown, and the sign-up may be stored or not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use tidings_client::{Connection, JSON};
use tidings_devtools::harness::load::{Address, Load, LoadClient};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Failed;
use crate::node::Process;

const CONNECTIONS: u32 = 64;

/// Result of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// Certainly not stored: status and code of the problem.
    Refused(u16, String),
    /// 504, or no response.
    Unknown,
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) number: u64,
    pub(crate) sent: SystemTime,
    pub(crate) answered: SystemTime,
    pub(crate) outcome: Outcome,
}

/// A load that runs until it is stopped.
pub(crate) struct SignUps {
    load: Load,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl SignUps {
    /// Sends this many requests per second while the node responds.
    pub(crate) fn start(port: u16, rate: u64) -> Self {
        let requests = Arc::default();
        let address =
            watch::Sender::new(vec![Address { incarnation: 1, port: Some(port) }]).subscribe();
        let load = Load::start(CONNECTIONS, rate, Duration::MAX, address, |_, client| {
            sign_up(client, Arc::clone(&requests))
        });
        Self { load, requests }
    }

    /// Results so far.
    pub(crate) fn so_far(&self) -> Vec<Request> {
        self.requests.lock().expect("no panic under it").clone()
    }

    /// Stops the load and returns all requests.
    pub(crate) async fn stop(self) -> Vec<Request> {
        self.load.stop().await;
        std::mem::take(&mut *self.requests.lock().expect("no panic under it"))
    }
}

async fn sign_up(mut client: LoadClient, requests: Arc<Mutex<Vec<Request>>>) {
    while let Some(number) = client.next(1).await {
        let (email, name) = (address(number), format!("User {number}"));
        let body = serde_json::json!({ "email": email, "name": name }).to_string();
        let sent = SystemTime::now();
        let answer = client.client.post("/users", JSON, body).await;
        let answered = SystemTime::now();
        let outcome = match answer {
            Ok(answer) if answer.status == 201 => Outcome::Acknowledged,
            Ok(answer) if answer.status == 504 => Outcome::Unknown,
            Ok(answer) => {
                let problem: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
                let code = problem["code"].as_str().unwrap_or_default();
                Outcome::Refused(answer.status, code.to_owned())
            }
            Err(_) => Outcome::Unknown,
        };
        let request = Request { number, sent, answered, outcome };
        requests.lock().expect("no panic under it").push(request);
    }
}

fn address(number: u64) -> String {
    format!("user-{number}@d{}.example", number % 7)
}

/// Counts of the results.
pub(crate) struct Judgement {
    pub(crate) line: String,
    pub(crate) holds: bool,
}

/// Compares the responses with the node, the outbox and the projection. Every group must have
/// settled all events.
pub(crate) async fn judge(node: &mut Process, requests: &[Request]) -> Result<Judgement, Failed> {
    let mut client = Connection::local(node.port);
    let stored: Value = client.get("/v1/topics/users").await?.json()?;
    let stored = stored["end"].as_u64().ok_or("topic users has no end")?;
    let shown = analytics(&mut client, stored).await?;

    let outbox = std::fs::read_to_string(node.data.join("outbox.jsonl"))?;
    let (mut mailed, mut ids, mut n_mails) = (BTreeSet::new(), BTreeSet::new(), 0);
    for line in outbox.lines() {
        let mail: Value = serde_json::from_str(line)?;
        mailed.insert(mail["to"].as_str().unwrap_or_default().to_owned());
        ids.insert(mail["event_id"].as_str().unwrap_or_default().to_owned());
        n_mails += 1;
    }
    let is_mailed = |request: &&Request| mailed.contains(&address(request.number));
    let all = |outcome: fn(&Outcome) -> bool| {
        requests.iter().filter(move |request| outcome(&request.outcome))
    };
    let acknowledged = all(|outcome| *outcome == Outcome::Acknowledged).count();
    let missing =
        all(|outcome| *outcome == Outcome::Acknowledged).filter(|r| !is_mailed(r)).count();
    let unknown = all(|outcome| *outcome == Outcome::Unknown).count();
    let is_refused = |outcome: &Outcome| matches!(outcome, Outcome::Refused(..));
    let refused = all(is_refused).count();
    let stored_though_refused = all(is_refused).filter(is_mailed).count();
    let double = shown.saturating_sub(stored);
    let uncounted = stored.saturating_sub(shown);
    let line = format!(
        "sent={} acknowledged={acknowledged} unknown={unknown} refused={refused} \
         stored_though_refused={stored_though_refused} missing={missing} double_counted={double} \
         uncounted={uncounted} stored={stored} analytics={shown} mails={} repeated_mails={}",
        requests.len(),
        ids.len(),
        n_mails - ids.len(),
    );
    let is_whole = missing == 0
        && stored_though_refused == 0
        && double == 0
        && uncounted == 0
        && ids.len() as u64 == stored;
    Ok(Judgement { line, holds: is_whole && acknowledged > 0 })
}

/// Number of refusals by kind.
pub(crate) fn refusals(requests: &[Request]) -> BTreeMap<String, usize> {
    let mut kinds = BTreeMap::new();
    for request in requests {
        if let Outcome::Refused(status, code) = &request.outcome {
            *kinds.entry(format!("{status} {code}")).or_default() += 1;
        }
    }
    kinds
}

/// The total of analytics, once it has reached the stored number or the timeout has passed.
async fn analytics(client: &mut Connection, stored: u64) -> Result<u64, Failed> {
    let began = Instant::now();
    loop {
        let shown: Value = client.get("/analytics/signups").await?.json()?;
        let total = shown["total"].as_u64().ok_or("analytics shows no total")?;
        if stored <= total || began.elapsed() > Duration::from_secs(10) {
            return Ok(total);
        }
        sleep(Duration::from_millis(10)).await;
    }
}
