//! Which process runs a node: a lock says that there is such a process, and a file names it.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use rustix::process::{Pid, test_kill_process};
use sysinfo::ProcessStatus;

use crate::process_tree::status_and_parent;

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
    matches!(status_and_parent(pid.as_raw_pid().unsigned_abs()), Some((ProcessStatus::Stop, _)))
}

/// Whether the process has ended, even if its parent has not noticed that yet.
pub(crate) fn has_ended(pid: Pid) -> bool {
    matches!(
        status_and_parent(pid.as_raw_pid().unsigned_abs()),
        None | Some((ProcessStatus::Zombie, _))
    )
}

/// Whether a process is `ancestor`, or was started by it through any number of wrappers.
pub(crate) fn descends_from(pid: u32, ancestor: u32) -> bool {
    let parent = |&pid: &u32| status_and_parent(pid)?.1.filter(|parent| *parent != pid);
    std::iter::successors(Some(pid), parent).any(|pid| pid == ancestor)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::process::{Signal, WaitId, WaitIdOptions, kill_process, waitid};

    use super::*;

    #[test]
    fn a_child_is_seen_running_suspended_and_ended() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = Pid::from_child(&child);
        let look = || (is_suspended(pid), has_ended(pid));
        let running = look();
        let is_own = descends_from(child.id(), std::process::id());
        kill_process(pid, Signal::STOP).unwrap();
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED).unwrap();
        let suspended = look();
        child.kill().unwrap();
        waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        let ended = look();
        child.wait().unwrap();
        assert!(is_own);
        assert_eq!([running, suspended, ended], [(false, false), (true, false), (false, true)]);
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
