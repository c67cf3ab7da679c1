//! The parts that the benchmarks share: their error type, and the resources that a process uses.
//!
//! Only Linux reports these resources. `benches/README.md` describes the benchmarks.

use std::fs;
use std::time::Duration;

use tidings_launcher::process::NodeProcess;

/// A benchmark only prints its errors.
pub type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The unit of CPU time in `/proc`, on all architectures that run tidings.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The resident memory that the process has now, in MiB.
pub fn resident_mib(process: &NodeProcess) -> Result<f64> {
    memory_mib(process, "VmRSS:")
}

/// The most resident memory that the process has had, in MiB.
pub fn peak_resident_mib(process: &NodeProcess) -> Result<f64> {
    memory_mib(process, "VmHWM:")
}

/// The time in user and kernel mode: the fields 14 and 15 of proc_pid_stat(5).
pub fn cpu_time(process: &NodeProcess) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.id()))?;
    let ticks = stat.split(' ').skip(13).take(2).map(str::parse::<u32>);
    Ok(CLOCK_TICK * ticks.sum::<Result<u32, _>>()?)
}

fn memory_mib(process: &NodeProcess, field: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
    Ok(kib.ok_or("the process has ended")?.trim().parse::<f64>()? / 1_024.0)
}
