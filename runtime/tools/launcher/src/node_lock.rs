//! Which process runs a node: a lock says that there is such a process, and a file names it.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, test_kill_process};

/// The process that holds this lock, if any. `pid_file` names it.
pub(crate) fn owner(lock: &Path, pid_file: &Path) -> Option<Pid> {
    let pid = fs::read_to_string(pid_file).ok()?;
    let pid: u32 = pid.trim().parse().ok()?;
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    // A node that starts at this moment would find the directory in use. So the lock is only tried
    // when the process exists, and then almost always fails.
    test_kill_process(pid).ok()?;
    is_held(lock).then_some(pid)
}

pub(crate) fn is_held(lock: &Path) -> bool {
    File::open(lock)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Whether the process was stopped by a signal.
pub fn is_suspended(pid: Pid) -> bool {
    matches!(state_and_parent(pid.as_raw_pid().unsigned_abs()), Some(('T', _)))
}

/// Whether the process has ended, even if its parent has not noticed that yet.
pub(crate) fn has_ended(pid: Pid) -> bool {
    matches!(state_and_parent(pid.as_raw_pid().unsigned_abs()), None | Some(('Z', _)))
}

/// Whether a process is `ancestor`, or was started by it through any number of wrappers.
pub(crate) fn descends_from(pid: u32, ancestor: u32) -> bool {
    let parent = |&pid: &u32| {
        state_and_parent(pid).map(|(_, parent)| parent).filter(|parent| *parent != pid)
    };
    std::iter::successors(Some(pid), parent).any(|pid| pid == ancestor)
}

pub(crate) fn state_and_parent(pid: u32) -> Option<(char, u32)> {
    let status = if cfg!(target_os = "linux") { status_in_proc(pid) } else { status_by_ps(pid) }?;
    let mut words = status.split_whitespace();
    Some((words.next()?.chars().next()?, words.next()?.parse().ok()?))
}

/// Reads the status of a process from `/proc`. Small images of Linux have no `ps`.
fn status_in_proc(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.to_owned())
}

/// Asks `ps` for the status of a process. macOS has no `/proc`.
fn status_by_ps(pid: u32) -> Option<String> {
    let output = Command::new("ps")
        .args(["-o", "state=", "-o", "ppid=", "-p", &pid.to_string()])
        .output()
        .ok()?;
    String::from_utf8(output.stdout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The way of macOS also works on Linux.
    #[test]
    #[ignore = "needs ps"]
    fn suspended_process_is_recognized_in_both_ways() {
        use rustix::process::{Signal, WaitOptions, kill_process, waitpid};

        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = Pid::from_child(&child);
        let state_by_ps = || status_by_ps(child.id())?.trim().chars().next();
        let before = (is_suspended(pid), state_by_ps());
        kill_process(pid, Signal::STOP).unwrap();
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
        let after = (is_suspended(pid), state_by_ps());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!((before.0, after.0), (false, true));
        Command::new("ps").output().expect("`ps` is installed; Debian has it in procps");
        assert!(before.1.is_some_and(|state| state != 'T'), "{before:?}");
        assert_eq!(after.1, Some('T'));
    }

    /// A file that is left from an earlier run must not lead to a signal for another process.
    #[test]
    fn only_the_holder_of_the_lock_counts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let owner = || owner(&path, &path);
        assert_eq!(owner(), None);
        let own = rustix::process::getpid();
        for left in ["", "no pid", "-1", &own.to_string()] {
            fs::write(&path, left).unwrap();
            assert_eq!(owner(), None, "{left:?}");
        }
        let held = File::open(&path).unwrap();
        held.lock().unwrap();
        assert_eq!(owner(), Some(own));
        assert!(!is_suspended(own));
        drop(held);
        assert_eq!(owner(), None);
    }
}
