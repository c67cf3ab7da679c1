//! Checks the files of a node in the background, slowly, so that corruption is known before anybody needs the data.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::gauge::Gauge;
use tidings_actors::process::ProcessHandle;
use tidings_actors::time::beat;
use tidings_log::{Reader, Scrubber};
use tidings_types::id::TopicId;
use tidings_types::limits::SCRUB_BYTES_PER_SECOND;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::replica::ReplicaClient;
use crate::storage::Storage;

/// How often the node looks for missing and foreign files, and whether a pass is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The rows that one step reads. A flush waits for the step.
const STORE_STEP_BYTES: u64 = 4 << 20;

/// How often reads that have failed are repeated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The files of a node, and the replica that knows which events they must have.
pub(crate) struct Files {
    pub(crate) storage: Arc<Storage>,
    pub(crate) replica: Arc<ReplicaClient>,
    /// Shows when all files were last checked.
    pub(crate) scrubbed_at: Gauge,
}

/// Repeats the reads that have found corruption, until the node stops.
pub(crate) async fn recheck_corruption(storage: Arc<Storage>, process: ProcessHandle) {
    let mut has_failed = false;
    while process.pubsub().address.takes_messages() {
        let reader = storage.reader.clone();
        let recheck = move || reader.recheck_corruption();
        let result = storage.run_blocking(recheck).await.unwrap_or_else(|it| Err(it.into()));
        if let (Err(error), false) = (&result, has_failed) {
            warn!(%error, "cannot load or save which data is corrupted; a restart may forget it");
        }
        has_failed = result.is_err();
        beat::wait(process.now(), RECHECK_INTERVAL).await;
    }
}

/// Begins a pass over all files whenever the last pass is `interval` ago. It ends with the node's threads.
pub(crate) async fn scrub(files: Files, interval: Duration) {
    let reader = files.storage.reader.clone();
    let mut has_failed = false;
    check_inventory(&files, &reader).await;
    loop {
        sleep(CHECK_INTERVAL.min(interval)).await;
        check_inventory(&files, &reader).await;
        let result = run_due_pass(&files, reader.clone(), interval).await;
        if let (Err(error), false) = (&result, has_failed) {
            warn!(%error, "cannot load or save the progress of scrubbing; trying again");
        }
        has_failed = result.is_err();
    }
}

/// Looks for missing and foreign files. The log remembers them as corruption, and other errors can wait for the next check.
async fn check_inventory(files: &Files, reader: &Reader) {
    let log = reader.clone();
    let store = files.storage.store.clone();
    let _ = files
        .storage
        .core
        .spawn_blocking(move || (log.check_inventory(), store.check_file()))
        .await;
    check_retained(files, reader).await;
}

/// Checks that this node has all retained events. A file that was deleted while the node was stopped has left no name
/// that could be checked.
async fn check_retained(files: &Files, reader: &Reader) {
    // A node that is behind can lack events that later entries trim.
    if !incomplete_topics(files, reader).await.is_empty() && files.replica.catch_up().await.is_ok()
    {
        for (topic, offsets) in incomplete_topics(files, reader).await {
            reader.check_retained(topic, offsets);
        }
    }
}

/// The topics of which this node lacks retained events, each with all its retained offsets.
async fn incomplete_topics(files: &Files, reader: &Reader) -> Vec<(TopicId, Range<Offset>)> {
    let topics = files.replica.read_state(|state| state.retention().retained().collect());
    let mut topics: Vec<_> = topics.await.unwrap_or_default();
    topics.retain(|(topic, offsets)| !reader.has_retained(*topic, offsets.clone()));
    topics
}

async fn run_due_pass(files: &Files, reader: Reader, interval: Duration) -> io::Result<()> {
    let now_ms = files.replica.clock.wall_ms();
    let open = move || {
        let mut scrubber = Scrubber::open(reader)?;
        let is_due =
            scrubber.finished_ms().is_none_or(|at_ms| now_ms.abs_diff(at_ms) >= millis(interval));
        if is_due && !scrubber.is_running() {
            scrubber.begin()?;
        }
        io::Result::Ok(scrubber)
    };
    let mut scrubber = files.storage.core.spawn_blocking(open).await??;
    if scrubber.is_running() {
        scrub_store(files).await?;
    }
    while scrubber.is_running() {
        let wall_ms = files.replica.clock.wall_ms();
        let step = move || scrubber.step(wall_ms).map(|n_bytes| (scrubber, n_bytes));
        let n_bytes;
        (scrubber, n_bytes) = files.storage.core.spawn_blocking(step).await??;
        if !scrubber.is_running() {
            info!(is_corrupted = files.storage.reader.is_corrupted(), "all files were checked");
        }
        sleep(Duration::from_millis(1_000 * n_bytes / SCRUB_BYTES_PER_SECOND)).await;
    }
    let finished_s = scrubber.finished_ms().unwrap_or_default() / 1_000;
    files.scrubbed_at.set(i64::try_from(finished_s).unwrap_or(i64::MAX));
    Ok(())
}

/// Reads the rows of the store up to the first corruption. After a restart it begins again.
async fn scrub_store(files: &Files) -> io::Result<()> {
    let mut start = Bytes::new();
    loop {
        let store = files.storage.store.clone();
        match files
            .storage
            .core
            .spawn_blocking(move || store.scrub(start, STORE_STEP_BYTES as usize))
            .await?
        {
            Ok(Some(next)) => start = next,
            Ok(None) => return Ok(()),
            // The log remembers a page that cannot be read.
            Err(_) if files.storage.reader.is_corrupted() => return Ok(()),
            Err(error) => {
                files.storage.note_store_error(error.to_string());
                return Ok(());
            }
        }
        sleep(Duration::from_millis(1_000 * STORE_STEP_BYTES / SCRUB_BYTES_PER_SECOND)).await;
    }
}
