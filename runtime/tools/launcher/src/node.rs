//! One node of a cluster on this machine: its files and its process.

use std::path::PathBuf;

use rustix::process::Pid;
use tidings_config::config::Config;
use tidings_config::load::{Options, load_from};
use tidings_log::{Identity, OpenError, RealDisk};
use tidings_types::id::NodeId;
use tidings_types::limits::DRAIN_TIMEOUT;
use tidings_types::version::UnknownVersion;

use crate::daemon::{Daemon, Draining, Launch, StopSignal, Stopped, stop_all};
use crate::error::LaunchError;
use crate::lone_node::is_data_dir;
use crate::name::ProcessName;

/// A node that may or may not run.
#[derive(Clone, Debug)]
pub struct ClusterNode {
    pub id: NodeId,
    /// The directory with the node's settings, certificate, log and data.
    pub dir: PathBuf,
}

/// A node that was started or resumed. It is not stopped on drop.
#[derive(Debug)]
pub struct StartedNode {
    pub node: ClusterNode,
    pub launch: Launch,
}

impl ClusterNode {
    pub fn daemon(&self) -> Daemon {
        Daemon { name: ProcessName::Node(self.id), dir: self.dir.clone() }
    }

    pub fn settings_file(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.daemon().data_dir()
    }

    /// Whether the node has started before.
    pub fn has_data(&self) -> bool {
        is_data_dir(&self.data_dir())
    }

    /// The node's settings, with the node as the only server of clients.
    pub fn config(&self) -> Result<Config, LaunchError> {
        self.check_release()?;
        let options = Options::with_file(Some(self.settings_file()));
        let mut config = load_from(&options, &[])?.config;
        config.client.server = config.server_urls().swap_remove(0);
        Ok(config)
    }

    /// Rejects a node of release `c044f262`. Only that release can back it up, and it could not read our settings.
    pub(crate) fn check_release(&self) -> Result<(), LaunchError> {
        match Identity::read(&RealDisk::open_unlocked(self.data_dir())) {
            Err(OpenError::Version(UnknownVersion::MigratableDirectory)) => {
                Err(LaunchError::NeedsMigration { data_dir: self.data_dir() })
            }
            _ => Ok(()),
        }
    }

    /// The node's process, if it runs.
    pub fn process(&self) -> Option<Pid> {
        self.daemon().process()
    }
}

/// Stops these nodes gracefully, all at once.
pub async fn stop(
    nodes: &[ClusterNode],
    on_draining: impl Fn(Draining),
) -> Result<Vec<Stopped>, LaunchError> {
    let with_terms = |node: &ClusterNode| {
        let timeout = node.config().map_or(DRAIN_TIMEOUT, |config| config.node.drain_timeout);
        (node.daemon(), StopSignal::Term, timeout)
    };
    stop_all(&nodes.iter().map(with_terms).collect::<Vec<_>>(), on_draining).await
}
