//! Startup time of a node: in an empty directory, and with a log of several GiB.

use std::path::PathBuf;
use std::time::Instant;

use serde_json::Value;
use tidings_client::{Connection, JSON, NDJSON};

use crate::node::Process;
use crate::{Failed, Item};

/// Payload size in bytes while the log is filled.
const EVENT_BYTES: usize = 16 * 1024;
/// Events per request.
const REQUEST_EVENTS: usize = 60;

pub(crate) async fn run(binary: PathBuf, gib: u64) -> Result<Item, Failed> {
    let folder = tempfile::tempdir()?;
    let mut node = Process::new(&binary, &["demo", "--rate", "0"], &folder.path().join("data"))?;
    let empty = start(&mut node).await?;
    let mut client = Connection::local(node.port);
    client.post("/v1/topics", JSON, r#"{"name":"filling"}"#).await?;
    let pad = "x".repeat(EVENT_BYTES);
    let line = format!(r#"{{"type":"filling.v1","data":"{pad}"}}"#);
    let body = vec![line; REQUEST_EVENTS].join("\n");
    let n_requests = (gib << 30) / (EVENT_BYTES * REQUEST_EVENTS) as u64;
    for _ in 0..n_requests {
        let path = "/v1/topics/filling/events";
        let answer = client.post(path, NDJSON, body.clone()).await?;
        if answer.status != 201 {
            let text = String::from_utf8_lossy(&answer.body).into_owned();
            return Err(format!("filling answered {}: {text}", answer.status).into());
        }
    }
    node.kill()?;
    let full = start(&mut node).await?;
    let topic: Value = Connection::local(node.port).get("/v1/topics/filling").await?.json()?;
    let is_whole = topic["end"] == n_requests * REQUEST_EVENTS as u64;
    node.terminate().await?;
    // A debug build has more time, because CI runs it on a busy disk.
    let empty_max = if cfg!(debug_assertions) { 0.5 } else { 0.150 };
    let holds = is_whole && empty < empty_max && full < 1.5;
    let (empty, full) = (empty * 1e3, full * 1e3);
    let line = format!(
        "empty directory {empty:.0} ms, {gib} GiB after a SIGKILL {full:.0} ms, events there: {is_whole}"
    );
    Ok(Item { line, holds })
}

async fn start(node: &mut Process) -> Result<f64, Failed> {
    let began = Instant::now();
    node.start()?;
    node.ready().await?;
    Ok(began.elapsed().as_secs_f64())
}
