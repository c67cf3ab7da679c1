//! Bad disks for the unchanged binary: system calls that fail or stall, and small file systems.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::harness::{Folder, Process, Run, secs, text_of, through, tool};

/// Injects faults into system calls. Faults are written as for strace's `-e inject=`.
pub(crate) struct Strace(Folder);

impl Strace {
    pub(crate) fn new() -> Self {
        let strace = Self(Folder::new());
        let tried = strace.around(&Command::new("true"), "fsync:error=EIO", None).try_text();
        tried.expect("this test needs the permission to trace processes");
        strace
    }

    /// The same command with a fault, in the calls on one file or on all files.
    pub(crate) fn around(&self, command: &Command, fault: &str, file: Option<&Path>) -> Command {
        let mut strace = self.command(fault);
        // strace detaches, so the node is our child: we see its exit and can send it signals.
        strace.arg("-D");
        // The filter keeps all other calls fast, but strace injects no signals with it.
        if !fault.contains(":signal=") {
            strace.arg("--seccomp-bpf");
        }
        if let Some(file) = file {
            strace.arg("-P").arg(file);
        }
        through(strace, command)
    }

    /// Injects a fault into a process that runs already.
    pub(crate) fn attach(&self, pid: u64, fault: &str) -> Process {
        let mut command = self.command(fault);
        command.args(["-p", &pid.to_string()]);
        let mut tracer = Process::start(command, self.0.join("strace.log"));
        let is_traced = || !text_of(format!("/proc/{pid}/status")).contains("TracerPid:\t0");
        tracer.wait_until(secs(60), is_traced);
        tracer
    }

    /// Whether a call with the fault has ended.
    pub(crate) fn has_struck(&self) -> bool {
        text_of(self.0.join("trace")).lines().any(is_fault)
    }

    /// When the first call with the fault began.
    #[track_caller]
    pub(crate) fn first_fault(&self) -> SystemTime {
        let trace = text_of(self.0.join("trace"));
        let mut unfinished = BTreeMap::new();
        for line in trace.lines() {
            let mut words = line.split_ascii_whitespace();
            let (Some(thread), Some(mut began)) = (words.next(), words.next()) else { continue };
            if line.ends_with("<unfinished ...>") {
                unfinished.insert(thread, began);
            } else if line.contains(" resumed>") {
                began = unfinished.remove(thread).unwrap_or(began);
            }
            if is_fault(line) {
                return UNIX_EPOCH + Duration::from_secs_f64(began.parse().unwrap());
            }
        }
        panic!("the fault did not strike");
    }

    fn command(&self, fault: &str) -> Command {
        let calls = fault.split(':').next().unwrap();
        let mut strace = tool("strace", "apt-get install strace");
        strace.args(["-f", "-qq", "-ttt", "-o"]).arg(self.0.join("trace"));
        strace.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={fault}")]);
        strace
    }
}

/// A small file system. Mounting needs root, so a process holds it in a namespace in which this
/// user is root. Other processes reach it through the working directory of that process.
pub(crate) struct SmallDisk {
    holder: Process,
    _folder: Folder,
}

impl SmallDisk {
    pub(crate) fn can_mount() -> bool {
        Command::new("sh").args(["-c", "unshare -rm true"]).try_text().is_ok()
    }

    pub(crate) fn mount() -> Self {
        Self::with_mib(1024)
    }

    pub(crate) fn with_mib(size_mib: u64) -> Self {
        assert!(Self::can_mount(), "this test needs user namespaces: `unshare -rm true` must work");
        let folder = Folder::new();
        let mut command = Command::new("unshare");
        let script =
            format!(r#"mount -t tmpfs -o size={size_mib}m small "$0" && cd "$0" && echo mounted"#);
        command.args(["-rm", "sh", "-c", &format!("{script} && exec sleep 1h")]).arg(folder.path());
        let log = folder.join("mount.log");
        let mut holder = Process::start(command, log.clone());
        holder.wait_until(secs(60), || text_of(&log) == "mounted\n");
        Self { holder, _folder: folder }
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        format!("/proc/{}/cwd/{name}", self.holder.pid()).into()
    }

    /// Fills the disk until at most this many bytes are free.
    pub(crate) fn fill(&self, left_bytes: u64) {
        let ballast = File::options().create(true).append(true).open(self.join("ballast"));
        let mut ballast = ballast.unwrap();
        let step = vec![1; 1 << 20];
        // The node also uses space meanwhile.
        while self.free_bytes() > left_bytes && ballast.write_all(&step).is_ok() {}
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let status = rustix::fs::statvfs(self.join("")).unwrap();
        status.f_bavail * status.f_frsize
    }

    pub(crate) fn free(&self) {
        fs::remove_file(self.join("ballast")).unwrap();
    }
}

fn is_fault(line_of_trace: &str) -> bool {
    line_of_trace.contains("(INJECTED)") || line_of_trace.contains("(DELAYED)")
}
