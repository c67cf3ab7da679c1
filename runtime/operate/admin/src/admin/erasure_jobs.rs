//! The table of the erasures and dry runs whose results nobody has fetched yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tidings_api::{EraseInfo, EraseRequest};
use tokio::sync::watch;

use crate::error::EraseError;

#[derive(Default)]
pub(crate) struct Jobs {
    /// The open jobs, by their cursors.
    pub(crate) open: BTreeMap<String, Job>,
    pub(crate) n_started: u64,
}

#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) request: Arc<EraseRequest>,
    pub(crate) n_searched: Arc<AtomicU64>,
    pub(crate) result: watch::Receiver<Option<Result<EraseInfo, EraseError>>>,
    /// Monotonic time of the last request.
    pub(crate) asked_at: Duration,
}
