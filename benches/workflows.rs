//! The workflow of `peers/workflow_rates.py` in Rust. The argument is the port for the tally of its steps.

use std::sync::atomic::{AtomicU64, Ordering};

use mimalloc::MiMalloc;
use sha2::{Digest, Sha256};
use tidings::prelude::*;
use tidings_benches::Result;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;
/// The calls of steps since the last tally.
static N_CALLS: AtomicU64 = AtomicU64::new(0);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "order.v1", key = customer, reply = Vec<String>)]
struct Order {
    customer: String,
    note: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "approve.v1", key = customer)]
struct Approve {
    customer: String,
    note: String,
}

struct Jobs;

impl Service for Jobs {
    const NAME: &'static str = "jobs";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(64).workflow(Self::order.receives::<Approve>())
    }
}

impl Jobs {
    async fn order(&mut self, job: Order, wf: &mut Workflow) -> Handled<Vec<String>> {
        let reserved = wf.step("reserve", |_| work("reserve", &job.customer, &job.note)).await?;
        wf.sleep("pause", 10.millis()).await?;
        let charged = wf.step("charge", |_| work("charge", &reserved, &job.note)).await?;
        let approval = wf.receive::<Approve>("approval").await?;
        let shipped = wf.step("ship", |_| work("ship", &charged, &job.note)).await?;
        Ok(vec![reserved, charged, shipped, approval.note.clone()])
    }
}

async fn work(step: &str, previous: &str, note: &str) -> Handled<String> {
    N_CALLS.fetch_add(1, Ordering::Relaxed);
    let hash = Sha256::digest(format!("{step} {previous} {note}"));
    let digits = hash.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    Ok(digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect())
}

/// Answers each HTTP request with the calls since the request before.
async fn serve_tally(listener: TcpListener) -> Result<()> {
    loop {
        let mut lines = BufReader::new(listener.accept().await?.0).lines();
        while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
        let n_calls = N_CALLS.swap(0, Ordering::Relaxed);
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{{\"calls\": {n_calls}}}");
        lines.get_mut().write_all(response.as_bytes()).await?;
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let port: u16 = std::env::args().nth(1).ok_or("expected a port")?.parse()?;
    tokio::spawn(serve_tally(TcpListener::bind(("127.0.0.1", port)).await?));
    Ok(Node::from_env()?.service(|| Jobs).run().await?)
}
