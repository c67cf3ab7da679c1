//! One node of a cluster on this machine: its files and its process.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tidings_config::config::Config;
use tidings_config::load::{Options, load_from};
use tidings_types::id::NodeId;

use crate::launcher::error::LaunchError;
use crate::launcher::lone_node::IDENTITY;
use crate::launcher::node_lock;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the system may take to end a killed process.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// A node ends this long after `node.drain_timeout`, whatever its handlers do.
const EXIT_MARGIN: Duration = Duration::from_secs(5);
/// Longer logs are not searched for their last lines.
const TAIL_BYTES_MAX: u64 = 1 << 20;

/// The node's data directory, in the directory of the node.
pub(crate) const DATA: &str = "data";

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
    /// `None` if another process has started it.
    pub child: Option<Child>,
    /// Size of the log file before the start.
    pub log_start: u64,
}

impl ClusterNode {
    pub fn settings_file(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join(DATA)
    }

    /// Whether the node has started before.
    pub fn has_data(&self) -> bool {
        self.data_dir().join(IDENTITY).exists()
    }

    /// The node's settings, with the node as the only server of clients.
    pub fn config(&self) -> Result<Config, LaunchError> {
        let options = Options::with_file(Some(self.settings_file()));
        let mut config = load_from(&options, &[])?.config;
        config.client.server = config.server_urls().swap_remove(0);
        Ok(config)
    }

    /// Names the process that `tidings up` has started. The process holds a lock on the log file.
    pub fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }

    /// The node's process, if it runs.
    pub fn process(&self) -> Option<Pid> {
        self.node_process().or_else(|| node_lock::owner(&self.log_file(), &self.pid_file()))
    }

    /// The process that uses its data. A program may need some time until it starts the node.
    pub fn node_process(&self) -> Option<Pid> {
        let lock = self.data_dir().join("LOCK");
        node_lock::owner(&lock, &lock)
    }

    /// Sends a signal if the node runs, and returns its process.
    pub fn signal(&self, signal: Signal) -> Result<Option<Pid>, LaunchError> {
        let Some(pid) = self.process() else { return Ok(None) };
        match kill_process(pid, signal) {
            // The process ended at this moment.
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(error) => {
                Err(LaunchError::NotSignalled { node: self.id, pid, cause: error.into() })
            }
            Ok(()) => Ok(Some(pid)),
        }
    }

    /// Sends SIGKILL, and waits until the process is gone. Returns the process if the node was
    /// running.
    pub async fn kill(&self) -> Result<Option<Pid>, LaunchError> {
        let Some(pid) = self.signal(Signal::KILL)? else { return Ok(None) };
        let deadline = Instant::now() + KILL_TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            // The program may have started the node in a process of its own.
            if self.signal(Signal::KILL)?.is_none() {
                return Ok(Some(pid));
            }
        }
        Err(LaunchError::NotKilled { node: self.id, pid, waited: KILL_TIMEOUT })
    }

    /// Waits for a node that was told to stop at `began`, and kills it if that takes too long. Returns
    /// the signal that ended it.
    pub async fn wait_or_kill(&self, began: Instant) -> Result<&'static str, LaunchError> {
        let drain_timeout = self.config()?.node.drain_timeout;
        if self.wait_for_exit(began + drain_timeout + EXIT_MARGIN).await {
            return Ok("TERM");
        }
        self.kill().await?;
        Ok("KILL")
    }

    /// Waits until the node has stopped. Returns whether it has.
    async fn wait_for_exit(&self, deadline: Instant) -> bool {
        while self.process().is_some() {
            if deadline <= Instant::now() {
                return false;
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        true
    }

    /// The last lines of its log, after this position.
    pub fn last_lines(&self, n_lines: usize, start: u64) -> Result<String, LaunchError> {
        let path = self.log_file();
        let failed = |error: io::Error| LaunchError::file(&path, error);
        let mut log = File::open(&path).map_err(failed)?;
        let size = log.metadata().map_err(failed)?.len();
        log.seek(SeekFrom::Start(start.max(size.saturating_sub(TAIL_BYTES_MAX))))
            .map_err(failed)?;
        let mut text = Vec::new();
        log.read_to_end(&mut text).map_err(failed)?;
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().collect();
        Ok(lines.get(lines.len().saturating_sub(n_lines)..).unwrap_or_default().join("\n"))
    }

    /// Size of the log file.
    pub fn log_bytes(&self) -> u64 {
        fs::metadata(self.log_file()).map_or(0, |metadata| metadata.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_lines_begin_at_this_start() {
        let dir = tempfile::tempdir().unwrap();
        let node = ClusterNode { id: NodeId::new(1), dir: dir.path().to_owned() };
        fs::write(node.log_file(), "old\none\ntwo\nthree\n").unwrap();
        assert_eq!(node.last_lines(2, 0).unwrap(), "two\nthree");
        assert_eq!(node.last_lines(9, 4).unwrap(), "one\ntwo\nthree");
        assert_eq!(node.last_lines(9, node.log_bytes()).unwrap(), "");
    }
}
