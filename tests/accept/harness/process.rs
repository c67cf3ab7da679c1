//! Child processes, and the temporary folder that holds their data and their logs.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tidings_launcher::process::NodeProcess;

use crate::harness::{eventually, secs, text_of};

/// How many lines of each log a failed test shows.
const N_LAST_LINES: usize = 8;

/// A temporary folder. When a test fails, the last lines of the logs in it are printed.
pub(crate) struct Folder(TempDir);

impl Folder {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// A folder that another user can reach, wherever `TMPDIR` points.
    pub(crate) fn public() -> Self {
        Self(tempfile::tempdir_in("/tmp").unwrap())
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path().join(name)
    }

    /// Writes a file, and returns its path.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.join(name), content).unwrap();
        self.join(name)
    }

    /// Writes an executable shell script.
    pub(crate) fn write_script(&self, name: &str, lines: &str) {
        let script = self.write(name, format!("#!/bin/sh\n{lines}\n"));
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print_logs(self.path());
        }
    }
}

fn print_logs(folder: &Path) {
    for path in fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.ends_with("log.txt") || path.extension().is_some_and(|it| it == "log") {
            let log = text_of(&path);
            let lines = log.lines().skip(log.lines().count().saturating_sub(N_LAST_LINES));
            println!("-- {}\n{}", path.display(), lines.collect::<Vec<_>>().join("\n"));
        } else if path.extension().is_none_or(|it| it != "data") {
            // Kafka's segments in `1.data` also end with `.log`.
            print_logs(&path);
        }
    }
}

/// A child process, which is killed on drop.
pub(crate) struct Process {
    child: NodeProcess,
    log: PathBuf,
}

impl Process {
    /// Starts a process whose output is appended to `log`.
    pub(crate) fn start(mut command: Command, log: PathBuf) -> Self {
        let file = File::options().create(true).append(true).open(&log).unwrap();
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Self { child: NodeProcess::start(command).unwrap(), log }
    }

    pub(crate) fn pid(&self) -> u64 {
        self.child.id().into()
    }

    pub(crate) fn log(&self) -> String {
        text_of(&self.log)
    }

    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.ended().unwrap()
    }

    /// Waits until the process ends by itself.
    #[track_caller]
    pub(crate) fn wait(&mut self, within: Duration) -> ExitStatus {
        eventually(within, || self.ended().ok_or("the process still runs"))
    }

    /// Sends SIGTERM, and waits until the process ends.
    #[track_caller]
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        if self.ended().is_none() {
            signal(self.pid(), Signal::TERM);
        }
        self.wait(secs(60))
    }

    /// Waits for a condition that the process must bring about. Fails at once if the process ends.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, within: Duration, mut condition: impl FnMut() -> bool) {
        let ended = eventually(within, || match self.ended() {
            None if !condition() => Err("the process runs, but the condition does not hold"),
            ended => Ok(ended),
        });
        assert_eq!(ended, None, "the process has ended");
    }
}

#[track_caller]
pub(crate) fn signal(pid: u64, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}
