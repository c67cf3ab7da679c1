//! The entry for operators, and the state that its features share.

pub(crate) mod erasure_jobs;
pub(crate) mod history;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tidings_api::time_text;
use tidings_node::error::ReadError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::Control;
use tidings_node::handle::reports::{NodeReport, Reports};
use tidings_node::storage::reader::EventReader;
use tidings_types::id::NodeId;

use crate::admin::erasure_jobs::Jobs;
use crate::admin::history::History;
use crate::metrics::Metrics;
use crate::problems::log::ProblemLog;
use crate::problems::runs::DeadlockCheck;
use crate::recorder::Recorder;
use crate::view::PeerView;

/// Answers the queries of operators and carries out their commands, for the whole cluster.
///
/// A node has one admin. Each response is built from the state that this node has applied; call
/// [`NodeHandle::catch_up`] first to include everything that any node has acknowledged.
pub struct Admin {
    this: Weak<Self>,
    pub(crate) node: NodeHandle,
    pub(crate) reader: EventReader,
    pub(crate) reports: Reports,
    pub(crate) control: Control,
    pub(crate) recorder: Arc<Recorder>,
    /// Whether `tidings up` has started this node, and so its whole cluster.
    pub(crate) is_launched: bool,
    pub(crate) peer_views: Mutex<BTreeMap<NodeId, PeerView>>,
    pub(crate) history: Mutex<History>,
    pub(crate) problem_log: Mutex<ProblemLog>,
    pub(crate) deadlock_check: Mutex<Option<DeadlockCheck>>,
    pub(crate) erasure_jobs: Mutex<Jobs>,
    pub(crate) metrics: Metrics,
}

/// Gives the other crates of tidings access to a running node. The crate for service authors implements
/// this trait and does not export it, so its methods are no part of their API.
pub trait NodeInternals {
    /// The queries and commands of operators, without HTTP.
    fn admin(&self) -> &Arc<Admin>;

    /// The handle of the node's actors.
    fn handle(&self) -> &NodeHandle;
}

impl Admin {
    /// Starts the admin of a node. Until the node stops, the admin answers the admins of other nodes,
    /// records the history, and logs problems. Call it once for each node, right after its start: other
    /// nodes show a node without an admin as not responding. `recorder` must be the node's
    /// [observer](tidings_node::lifecycle::NodeOptions::observer).
    pub fn start(node: &NodeHandle, recorder: Arc<Recorder>) -> Arc<Self> {
        let NodeReport { data_dir, .. } = node.reports().node();
        let admin = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            node: node.clone(),
            reader: node.reader(),
            reports: node.reports(),
            control: node.control(),
            is_launched: is_launched(&data_dir),
            peer_views: Mutex::default(),
            history: Mutex::default(),
            problem_log: Mutex::default(),
            deadlock_check: Mutex::default(),
            erasure_jobs: Mutex::default(),
            metrics: Metrics::new(&recorder.metrics),
            recorder,
        });
        // Weak, because the admin holds the node. The tasks below keep the admin alive.
        let weak = Arc::downgrade(&admin);
        admin.control.set_admin_handler(Box::new(move |request| {
            let admin = weak.upgrade();
            Box::pin(async move { admin?.serve(&request).await })
        }));
        let sampler = Arc::clone(&admin);
        node.core().spawn(async move { sampler.health().record_history().await });
        let watcher = Arc::clone(&admin);
        node.core().spawn(async move { watcher.health().watch_problems().await });
        admin
    }

    /// The node of this admin.
    pub const fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// An owned reference, for a task that outlives its caller.
    pub(crate) fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("an admin only exists inside its `Arc`")
    }

    /// Formats a cluster time as wall time. Cluster time can lag behind after a downtime, so the
    /// result is now minus its age.
    pub(crate) fn time_text_of(&self, cluster_ms: u64) -> String {
        let wall_ms = self.node.wall_ms();
        time_text(wall_ms.saturating_add(cluster_ms).saturating_sub(self.node.cluster_ms()))
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Whether this is the data directory of a node of `tidings up`, which keeps the settings, output and data of a node in
/// one directory.
fn is_launched(data: &Path) -> bool {
    ["node.toml", "log.txt"].iter().all(|name| data.with_file_name(name).exists())
}

/// The first items, at most `max`, and the number of all items.
pub(crate) fn first_and_count<T>(
    mut items: impl Iterator<Item = T>,
    max: usize,
) -> (Vec<T>, usize) {
    let first: Vec<T> = items.by_ref().take(max).collect();
    let n_all = first.len() + items.count();
    (first, n_all)
}

/// The error for a store, or a row in it, that cannot be read.
pub(crate) fn unreadable(error: impl ToString) -> ReadError {
    ReadError::Store { reason: error.to_string() }
}
