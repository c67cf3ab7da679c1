//! A node or an instance as a process that outlives the command that starts it.

use std::env;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use serde::{Deserialize, Serialize};

use crate::error::LaunchError;
use crate::files::write_private_file;
use crate::name::ProcessName;
use crate::process::{KILL_TIMEOUT, NodeCommand};
use crate::ready_check::Started;
use crate::{node_lock, process_tree};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A process ends this long after `node.drain_timeout`, whatever its handlers do.
const EXIT_MARGIN: Duration = Duration::from_secs(5);
/// When a stop first says that it waits for a process, and how often it repeats that.
const TELL_AFTER: Duration = Duration::from_secs(3);
const TELL_INTERVAL: Duration = Duration::from_secs(30);
/// The most bytes that are searched for the last lines of a log.
const TAIL_BYTES_MAX: u64 = 1 << 20;
/// Lines of the log in an error.
const QUOTED_LINES: usize = 8;

/// The data directory, in the directory of the daemon.
pub(crate) const DATA: &str = "data";
/// The name that stands for the running binary in the place of a program.
pub(crate) const OWN_NAME: &str = "tidings";

/// A process that may or may not run.
#[derive(Clone, Debug)]
pub struct Daemon {
    pub name: ProcessName,
    /// The directory with its log, process id and data.
    pub dir: PathBuf,
}

/// A daemon that was started or resumed. It is not stopped on drop.
#[derive(Debug)]
pub struct Launch {
    pub daemon: Daemon,
    /// The child process, or `None` if another process has started it.
    child: Option<Child>,
    /// Size of the log file before the start.
    log_start: u64,
}

/// The signal that asks a program to stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum StopSignal {
    #[default]
    Term,
    Int,
}

impl From<StopSignal> for Signal {
    fn from(signal: StopSignal) -> Self {
        match signal {
            StopSignal::Term => Self::TERM,
            StopSignal::Int => Self::INT,
        }
    }
}

/// How a daemon was stopped.
#[derive(Debug, Serialize)]
pub struct Stopped {
    #[serde(flatten)]
    pub name: ProcessName,
    /// The signal that ended it, `TERM`, `INT` or `KILL`; `None` if it did not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<&'static str>,
    pub duration_ms: u64,
}

impl Daemon {
    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join(DATA)
    }

    /// Names the process that was started. That process holds a lock on the log file.
    fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }

    /// The process, if it runs.
    pub fn process(&self) -> Option<Pid> {
        self.node_process().or_else(|| node_lock::owner(&self.log_file(), &self.pid_file()))
    }

    /// The process with the time of its start, if it runs.
    pub(crate) fn started(&self) -> Option<Started> {
        let at = fs::metadata(self.pid_file()).ok()?.modified().ok()?;
        Some(Started { pid: self.process()?.as_raw_pid().unsigned_abs(), at })
    }

    /// The process that uses the data as a node. A program may need some time until it starts the node.
    pub(crate) fn node_process(&self) -> Option<Pid> {
        let lock = self.data_dir().join("LOCK");
        node_lock::owner(&lock, &lock)
    }

    /// Starts the program unless it runs, with all its output in the log. This process must be
    /// `tidings`, whose command `detached` starts the program.
    pub(crate) fn start(self, mut program: NodeCommand) -> Result<Launch, LaunchError> {
        let log_path = self.log_file();
        let launch = self.resumed();
        let failed = |error: io::Error| LaunchError::file(&log_path, error);
        let log = File::options().create(true).append(true).open(&log_path).map_err(failed)?;
        // The process inherits the lock with its output, and so holds it until it ends.
        if log.try_lock().is_err() {
            let left =
                LaunchError::ChildLeft { name: launch.daemon.name.clone(), log: log_path.clone() };
            return if launch.daemon.process().is_some() { Ok(launch) } else { Err(left) };
        }
        let own =
            env::current_exe().map_err(|error| LaunchError::file(OWN_NAME.as_ref(), error))?;
        if program.path.as_os_str() == OWN_NAME {
            program.path.clone_from(&own);
        }
        let work_dir = program.work_dir.clone().unwrap_or_default();
        let mut command = program.detached(&own).command().map_err(failed)?;
        command.stdout(log.try_clone().map_err(failed)?).stderr(log);
        let child = command.spawn().map_err(|error| LaunchError::file(&work_dir, error))?;
        write_private_file(&launch.daemon.pid_file(), &child.id().to_string())?;
        Ok(Launch { child: Some(child), ..launch })
    }

    /// The launch of a daemon that runs already.
    pub fn resumed(self) -> Launch {
        Launch { log_start: self.log_bytes(), daemon: self, child: None }
    }

    /// Sends a signal if it runs, and returns its process.
    pub fn signal(&self, signal: Signal) -> Result<Option<Pid>, LaunchError> {
        let Some(pid) = self.process() else { return Ok(None) };
        if [Signal::STOP, Signal::CONT].contains(&signal) {
            // No wrapper passes these on. The call fails if the process leads no group.
            let _ = kill_process_group(pid, signal);
            process_tree::signal(pid, signal);
        }
        match kill_process(pid, signal) {
            // The process ended at this moment.
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(error) => {
                Err(LaunchError::NotSignalled { name: self.name.clone(), pid, cause: error.into() })
            }
            Ok(()) => Ok(Some(pid)),
        }
    }

    /// Sends SIGKILL, and waits until the process and its descendants are gone. Returns the process if it was running.
    pub async fn kill(&self) -> Result<Option<Pid>, LaunchError> {
        let Some(pid) = self.process() else { return Ok(None) };
        let tree = process_tree::kill(pid);
        // Its orphans would keep the lock of the log. The call fails if it has none.
        let _ = kill_process_group(pid, Signal::KILL);
        let deadline = Instant::now() + KILL_TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            // The program may have started the node in a process of its own.
            if self.signal(Signal::KILL)?.is_none()
                && tree.iter().copied().all(node_lock::has_ended)
            {
                return Ok(Some(pid));
            }
        }
        Err(LaunchError::NotKilled { name: self.name.clone(), pid, waited: KILL_TIMEOUT })
    }

    /// Waits until the process has ended, and kills it at the deadline. Returns the signal that ended it.
    ///
    /// A wrapper such as `npm start` may end without passing SIGTERM on. Only then do its children get the signal from
    /// here, because many programs take a second signal as the order to end at once.
    async fn wait_or_kill(
        &self,
        pid: Pid,
        signal: StopSignal,
        deadline: Instant,
        mut on_poll: impl FnMut(),
    ) -> Result<&'static str, LaunchError> {
        let has_children =
            || test_kill_process_group(pid).is_ok() && node_lock::is_held(&self.log_file());
        let mut is_passed_on = false;
        while self.process().is_some() || has_children() {
            if Instant::now() >= deadline {
                self.kill().await?;
                // This fails if the group is empty.
                let _ = kill_process_group(pid, Signal::KILL);
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
                return Ok("KILL");
            } else if !is_passed_on && node_lock::has_ended(pid) {
                is_passed_on = kill_process_group(pid, signal.into()).is_ok();
            }
            on_poll();
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        Ok(match signal {
            StopSignal::Term => "TERM",
            StopSignal::Int => "INT",
        })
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

impl Launch {
    /// The id of the process, if this launch has created it.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// The exit status, if this launch has created the process and the daemon no longer runs.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>, LaunchError> {
        let exit = self.child.as_mut().map(Child::try_wait).transpose();
        let exit = exit.map_err(|error| LaunchError::file(&self.daemon.pid_file(), error))?;
        // A program that starts the node in another process may itself end.
        Ok(exit.flatten().filter(|_| self.daemon.process().is_none()))
    }

    /// The last lines of the log since the launch, each after a line break.
    pub(crate) fn quoted_log(&self) -> String {
        let log = self.daemon.last_lines(QUOTED_LINES, self.log_start).unwrap_or_default();
        log.lines().map(|line| format!("\n  | {line}")).collect()
    }
}

/// A process that was told to stop, and still runs.
#[derive(Clone, Debug)]
pub struct Draining {
    pub name: ProcessName,
    pub waited: Duration,
    pub drain_timeout: Duration,
}

/// Stops daemons with their signals, and kills each daemon that needs much longer than its drain timeout.
pub(crate) async fn stop_all(
    daemons: &[(Daemon, StopSignal, Duration)],
    on_draining: impl Fn(Draining),
) -> Result<Vec<Stopped>, LaunchError> {
    let began = Instant::now();
    // All at once: a node that stops waits for the other nodes to confirm its last outcomes.
    let mut terminated = Vec::new();
    for (daemon, signal, _) in daemons {
        terminated.push(daemon.signal((*signal).into())?);
    }
    // A suspended process reacts to no other signal until it gets this signal.
    for (daemon, ..) in daemons {
        daemon.signal(Signal::CONT)?;
    }
    let mut stopped = Vec::new();
    for ((daemon, signal, drain_timeout), pid) in daemons.iter().zip(terminated) {
        let deadline = began + *drain_timeout + EXIT_MARGIN;
        let mut tell_at = Instant::now() + TELL_AFTER;
        let tell = || {
            if Instant::now() >= tell_at {
                tell_at += TELL_INTERVAL;
                let name = daemon.name.clone();
                on_draining(Draining {
                    name,
                    waited: began.elapsed(),
                    drain_timeout: *drain_timeout,
                });
            }
        };
        let signal = match pid {
            Some(pid) => Some(daemon.wait_or_kill(pid, *signal, deadline, tell).await?),
            None => None,
        };
        let duration_ms = if pid.is_some() { began.elapsed().as_millis() as u64 } else { 0 };
        stopped.push(Stopped { name: daemon.name.clone(), signal, duration_ms });
    }
    Ok(stopped)
}

#[cfg(test)]
mod tests {
    use tidings_types::id::NodeId;

    use super::*;

    #[test]
    fn last_lines_begin_at_this_start() {
        let dir = tempfile::tempdir().unwrap();
        let node = Daemon { name: ProcessName::Node(NodeId::new(1)), dir: dir.path().to_owned() };
        fs::write(node.log_file(), "old\none\ntwo\nthree\n").unwrap();
        assert_eq!(node.last_lines(2, 0).unwrap(), "two\nthree");
        assert_eq!(node.last_lines(9, 4).unwrap(), "one\ntwo\nthree");
        assert_eq!(node.last_lines(9, node.log_bytes()).unwrap(), "");
    }
}
