//! Retention: the size limit of the log, with a slow group and a group that no node runs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidings::prelude::*;
use tidings_client::Connection;
use tokio::time::sleep;

use crate::args::Args;
use crate::node::Process;
use crate::service_node::{self, Journal};
use crate::{Failed, Item};

const EVENT_BYTES: usize = 16 * 1024;
const REQUEST_EVENTS: u64 = 60;
const SEGMENT_BYTES: u64 = 128 << 20;
/// The group without a node may lose its events after this time.
const IDLE_GROUP: Duration = Duration::from_secs(2);
const PRINT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "scans", type = "scan.stored.v1", key = number)]
struct ScanStored {
    number: u64,
    image: String,
}

/// Handles each scan slower than they are published.
struct Archive {
    journal: Journal,
}

impl Service for Archive {
    const GROUP: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::scan_stored)
    }
}

impl Archive {
    async fn scan_stored(&mut self, scan: ScanStored, _: &mut Cx) -> Handled {
        sleep(Duration::from_micros(500)).await;
        self.journal.add(scan.number)?;
        Ok(())
    }
}

/// Runs only at the first start.
struct Former;

impl Service for Former {
    const GROUP: &'static str = "former";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::scan_stored)
    }
}

impl Former {
    async fn scan_stored(&mut self, _: ScanStored, _: &mut Cx) -> Handled {
        Ok(())
    }
}

const fn limit(gib: u64) -> u64 {
    if gib < 6 { 256 << 20 } else { 1 << 30 }
}

/// The node under test. `--fixed` runs it without the group `former`.
pub(crate) fn node(args: &Args) -> ExitCode {
    let journal = Journal::open(args, "journal");
    service_node::run(args, |mut config| {
        config.retention.bytes = limit(args.gib);
        config.retention.idle_group = IDLE_GROUP;
        let node = Node::with(config).service(move || Archive { journal: journal.clone() });
        if args.is_fixed { node } else { node.service(|| Former) }
    })
}

/// Space that the files of a folder take.
fn disk_use(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_use(&entry.path()),
        // A file can be deleted at any time.
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    entries.map(size).sum()
}

fn n_handled(node: &Process) -> Result<usize, Failed> {
    let journal = std::fs::read_to_string(node.data.with_extension("journal"))?;
    Ok(journal.lines().collect::<BTreeSet<_>>().len())
}

pub(crate) async fn run(gib: u64) -> Result<Item, Failed> {
    let gib = gib.max(1);
    let folder = tempfile::tempdir()?;
    let (this, size) = (std::env::current_exe()?, gib.to_string());
    let data = folder.path().join("data");
    let mut node = Process::new(&this, &["retention-node", "--gib", &size], &data)?;
    node.start()?;
    node.ready().await?;
    node.terminate().await?;
    let arguments = ["retention-node", "--fixed", "--gib", &size].map(str::to_owned);
    node.become_program(&this, arguments.into());
    node.start()?;
    node.ready().await?;

    let n_requests = (gib << 30) / (EVENT_BYTES as u64 * REQUEST_EVENTS);
    let (image, mut printed, mut disk_max) = ("x".repeat(EVENT_BYTES), Instant::now(), 0);
    let mut client = Connection::local(node.port);
    for request in 0..n_requests {
        let line = |n| {
            let number = request * REQUEST_EVENTS + n;
            let data = format!(r#"{{"number":{number},"image":"{image}"}}"#);
            format!(r#"{{"type":"scan.stored.v1","key":"{number}","data":{data}}}"#)
        };
        service_node::publish(&mut client, "scans", (0..REQUEST_EVENTS).map(line)).await?;
        disk_max = disk_max.max(disk_use(&data));
        print_disk_use(&node, &mut printed)?;
    }
    let n_events = n_requests * REQUEST_EVENTS;
    let disk_limit = limit(gib) + 2 * SEGMENT_BYTES;
    let began = Instant::now();
    while (n_handled(&node)? < n_events as usize || disk_limit < disk_use(&data))
        && began.elapsed() < Duration::from_secs(300)
    {
        print_disk_use(&node, &mut printed)?;
        sleep(Duration::from_millis(500)).await;
    }
    let (n_handled, disk_end) = (n_handled(&node)? as u64, disk_use(&data));
    let metrics = client.get("/metrics").await?;
    let metrics = String::from_utf8_lossy(&metrics.body).into_owned();
    let is_lost =
        |line: &&str| line.starts_with("tidings_lost_events_total") && !line.ends_with(" 0");
    let lost: Vec<_> = metrics.lines().filter(is_lost).collect();
    let has_dropped_former = matches!(lost.as_slice(), [line] if line.contains("former"));
    let start: Value = client.get("/v1/topics/scans").await?.json()?;
    node.terminate().await?;
    let holds = n_handled == n_events && disk_end <= disk_limit && has_dropped_former;
    let line = format!(
        "{gib} GiB published with a limit of {} MiB: {n_handled} of {n_events} events handled by a \
         slow group, disk use at most {} MiB while it was behind and {} MiB at the end, the topic \
         starts at {}, lost: {lost:?}",
        limit(gib) >> 20,
        disk_max >> 20,
        disk_end >> 20,
        start["start"],
    );
    Ok(Item { line, holds })
}

fn print_disk_use(node: &Process, printed: &mut Instant) -> Result<(), Failed> {
    if PRINT_INTERVAL < printed.elapsed() {
        *printed = Instant::now();
        let n_mib = disk_use(&node.data) >> 20;
        println!("     disk use {n_mib} MiB, {} events handled", n_handled(node)?);
    }
    Ok(())
}
