//! Signals a process with all its descendants.
//!
//! A signal to the process group is not enough: each process of PostgreSQL, for example, leads a group of its own.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::node_lock::state_and_parent;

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
    let pairs = if cfg!(target_os = "linux") { parents_in_proc() } else { parents_by_ps() };
    let pid = |number: u32| Pid::from_raw(number.try_into().ok()?);
    pairs.into_iter().filter_map(|(child, parent)| pid(child).zip(pid(parent))).collect()
}

fn parents_in_proc() -> Vec<(u32, u32)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| Some((pid, state_and_parent(pid)?.1))).collect()
}

fn parents_by_ps() -> Vec<(u32, u32)> {
    let output = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output();
    let output = output.map(|output| output.stdout).unwrap_or_default();
    let pair = |line: &str| {
        let (child, parent) = line.trim().split_once(' ')?;
        Some((child.parse().ok()?, parent.trim().parse().ok()?))
    };
    String::from_utf8_lossy(&output).lines().filter_map(pair).collect()
}
