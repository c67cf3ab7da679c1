//! One instance of a project on this machine: its files, and the record of its last start.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tidings_api::InstanceInfo;
use tidings_api::routes::ListInstances;
use tidings_client::NodeClient;
use tidings_types::limits::{DRAIN_TIMEOUT, DRAIN_TIMEOUT_MAX};
use tokio::time::timeout;

use crate::daemon::{Daemon, Draining, StopSignal, Stopped, stop_all};
use crate::error::LaunchError;
use crate::files::{file_names, make_private_dir, removed, write_private_file};
use crate::name::{InstanceName, ProcessName};
use crate::node_lock::descends_from;
use crate::ready_check::ReadyCheck;

/// The directory of all instances, in the directory of the cluster.
pub(crate) const INSTANCES: &str = "instances";
/// How long a stop waits for the cluster's list of instances.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// An instance that may or may not run. A dependency has one instance.
#[derive(Clone, Debug)]
pub struct Instance {
    pub name: InstanceName,
    /// The directory with its record, log and data.
    pub dir: PathBuf,
}

/// How an instance was started. An instance without a record does not belong to the cluster.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StartRecord {
    /// The HTTP port on 127.0.0.1. A client of the HTTP API may have none.
    pub(crate) port: Option<u16>,
    pub(crate) checks: Vec<ReadyCheck>,
    pub(crate) is_dependency: bool,
    pub(crate) stop_signal: StopSignal,
    pub(crate) drain_timeout: Duration,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    pub(crate) variables: Vec<(String, String)>,
}

impl Instance {
    pub(crate) fn new(cluster_dir: &Path, name: InstanceName) -> Self {
        Self { dir: cluster_dir.join(INSTANCES).join(name.to_string()), name }
    }

    /// The instances of the cluster in this directory, ordered by name.
    pub(crate) fn all(cluster_dir: &Path) -> Result<Vec<Self>, LaunchError> {
        let names = file_names(&cluster_dir.join(INSTANCES))?;
        let mut names: Vec<_> = names.iter().filter_map(|name| InstanceName::parse(name)).collect();
        names.sort();
        let instances = names.into_iter().map(|name| Self::new(cluster_dir, name));
        Ok(instances.filter(|instance| instance.record_file().exists()).collect())
    }

    pub fn daemon(&self) -> Daemon {
        Daemon { name: ProcessName::Instance(self.name.clone()), dir: self.dir.clone() }
    }

    pub fn is_running(&self) -> bool {
        self.daemon().process().is_some()
    }

    /// Whether it was started as a dependency.
    pub fn is_dependency(&self) -> bool {
        self.record().is_ok_and(|record| record.is_dependency)
    }

    pub(crate) fn record(&self) -> Result<StartRecord, LaunchError> {
        let path = self.record_file();
        let read = || serde_json::from_slice(&fs::read(&path)?).map_err(io::Error::from);
        read().map_err(|error| LaunchError::file(&path, error))
    }

    pub(crate) fn write_record(&self, record: &StartRecord) -> Result<(), LaunchError> {
        let path = self.record_file();
        let text =
            serde_json::to_string(record).map_err(|error| LaunchError::file(&path, error))?;
        make_private_dir(&self.dir)?;
        write_private_file(&path, &text)
    }

    /// Takes a stopped instance out of the cluster. Its log and data stay for its next start.
    pub(crate) fn forget(&self) -> Result<(), LaunchError> {
        removed(&self.record_file(), fs::remove_file(self.record_file()))
    }

    fn record_file(&self) -> PathBuf {
        self.dir.join("start.json")
    }
}

/// Stops these instances gracefully, all at once. Each has the time to drain that it has told the `cluster`, and at
/// least that of its settings.
pub(crate) async fn stop(
    instances: &[Instance],
    cluster: Option<&NodeClient>,
    on_draining: impl Fn(Draining),
) -> Result<Vec<Stopped>, LaunchError> {
    let may_have_told = instances.iter().any(|it| it.is_running() && !it.is_dependency());
    let mut listed = Vec::new();
    if let Some(cluster) = cluster.filter(|_| may_have_told)
        && let Ok(Ok(all)) = timeout(LIST_TIMEOUT, cluster.call(ListInstances::request())).await
    {
        listed = all;
    }
    let with_terms = |instance: &Instance| {
        let daemon = instance.daemon();
        let told = daemon.started().and_then(|process| told_drain_timeout(process.pid, &listed));
        let (signal, drain_timeout) = match instance.record() {
            Ok(record) => (record.stop_signal, record.drain_timeout),
            // A corrupted record must not keep any instance running.
            Err(_) => (StopSignal::Term, DRAIN_TIMEOUT),
        };
        (daemon, signal, drain_timeout.max(told.unwrap_or_default()))
    };
    let daemons: Vec<_> = instances.iter().map(with_terms).collect();
    stop_all(&daemons, on_draining).await
}

/// The longest time to drain that a process or one of its children has told the cluster.
fn told_drain_timeout(pid: u32, instances: &[InstanceInfo]) -> Option<Duration> {
    let own = instances.iter().filter(|it| it.pid != 0 && descends_from(it.pid, pid));
    let longest_ms = own.filter_map(|it| it.drain_timeout_ms).max()?;
    Some(Duration::from_millis(longest_ms).min(DRAIN_TIMEOUT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_gets_the_longest_time_that_it_has_told() {
        let pid = std::process::id();
        let instance = |pid, drain_timeout_ms| InstanceInfo {
            pid,
            drain_timeout_ms,
            ..InstanceInfo::default()
        };
        let mut listed = vec![instance(1, Some(900_000)), instance(pid, None)];
        assert_eq!(told_drain_timeout(pid, &listed), None);
        listed.extend([instance(pid, Some(300_000)), instance(pid, Some(1_000))]);
        assert_eq!(told_drain_timeout(pid, &listed), Some(Duration::from_secs(300)));
        listed.push(instance(pid, Some(u64::MAX)));
        assert_eq!(told_drain_timeout(pid, &listed), Some(DRAIN_TIMEOUT_MAX));
    }
}
