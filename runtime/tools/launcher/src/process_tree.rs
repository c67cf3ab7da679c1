//! Signals a process with all its descendants.
//!
//! A signal to the process group is not enough: each process of PostgreSQL, for example, leads a group of its own.

use rustix::process::{Pid, Signal, getpid, kill_process};
use sysinfo::{Process, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

/// Sends SIGKILL to all descendants of this process.
pub fn kill_descendants() {
    for (child, parent) in parents() {
        if parent == getpid() {
            kill(child);
        }
    }
}

/// Sends SIGKILL to the whole tree, and returns its processes. They end a moment later.
pub(crate) fn kill(root: Pid) -> Vec<Pid> {
    // A suspended process starts no further child. The call fails if it has ended.
    let _ = kill_process(root, Signal::STOP);
    signal(root, Signal::KILL)
}

/// Sends a signal to the whole tree, and returns its processes.
pub(crate) fn signal(root: Pid, signal: Signal) -> Vec<Pid> {
    let parents = parents();
    let mut tree = Vec::new();
    let mut unvisited = vec![root];
    while let Some(pid) = unvisited.pop() {
        unvisited.extend(parents.iter().filter(|(_, parent)| *parent == pid).map(|it| it.0));
        // This fails if the process has ended meanwhile.
        let _ = kill_process(pid, signal);
        tree.push(pid);
    }
    tree
}

/// Each process of this machine, with its parent.
fn parents() -> Vec<(Pid, Pid)> {
    let pid = |pid: sysinfo::Pid| Pid::from_raw(pid.as_u32().try_into().ok()?);
    let pair = |process: &Process| pid(process.pid()).zip(pid(process.parent()?));
    look_at(ProcessesToUpdate::All).processes().values().filter_map(pair).collect()
}

/// Returns `None` if there is no such process.
pub(crate) fn status_and_parent(pid: u32) -> Option<(ProcessStatus, Option<u32>)> {
    let pid = sysinfo::Pid::from_u32(pid);
    let system = look_at(ProcessesToUpdate::Some(&[pid]));
    let process = system.process(pid)?;
    Some((process.status(), process.parent().map(sysinfo::Pid::as_u32)))
}

fn look_at(processes: ProcessesToUpdate<'_>) -> System {
    let mut system = System::new();
    // Otherwise, each thread would count as a child of its process.
    let without_threads = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(processes, true, without_threads);
    system
}
