//! The memory budget of a node, and the sizes that follow from it.
//!
//! Every cache and quota takes its memory only as it fills, and few loads fill all of them. So their sum may exceed the
//! budget. A node that nevertheless gets close to it reports that, and the leader throttles publishers.

use std::fs;
use std::path::Path;

use tidings_types::limits::{
    ARCHIVE_FILE_BYTES, PAYLOAD_BYTES_DEFAULT, STORE_BUFFER_BYTES_MAX, STORE_FLUSH_BYTES,
    STORE_MEMORY_BYTES_MIN, TAIL_BYTES_MAX, TAIL_PINNED_BYTES_MAX, TRACKED_POOL_EVENTS,
};
use tidings_types::memory_scale::{FULL_SCALE_BYTES, MEMORY_BUDGET_BYTES_MIN, MemoryScale};

/// The fraction of the budget that the store gets. The rest is for the replicated state, for services, and for the
/// kernel's cache of the log.
const STORE_FRACTION: usize = 8;
/// The most memory that the store gets by default.
const STORE_BYTES_MAX: usize = 2 << 30;
/// The largest write buffer. Each checkpoint needs a flush, so a larger buffer would rarely fill.
const LARGEST_BUFFER_BYTES: usize = 4 * STORE_BUFFER_BYTES_MAX;
/// The fraction of the budget that is left when memory counts as low. It is for the events that are on their way.
const HEADROOM_FRACTION: usize = 8;

/// The memory that a node's process should stay within.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    pub(crate) n_bytes: usize,
}

/// The sizes of the parts of one store.
///
/// A flush writes each page that has a changed row. With many keys, a larger buffer lets more changes share a page, and
/// a larger cache spares the reads of these pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreSizes {
    /// The size at which the write buffer is flushed.
    pub(crate) flush_bytes: usize,
    /// The size up to which the write buffer grows while the disk is behind.
    pub(crate) buffer_bytes_max: usize,
    /// The memory for the pages of the file.
    pub(crate) cache_bytes: usize,
}

impl MemoryBudget {
    /// The smallest budget with full sizes. It also stands in where the memory is unknown.
    pub(crate) const FULL: Self = Self { n_bytes: FULL_SCALE_BYTES };

    /// The configured budget, or the memory of the container or the machine if that is lower.
    pub(crate) fn new(configured_bytes: Option<usize>) -> Self {
        let available_bytes = memory_bytes(|path| fs::read_to_string(path).ok());
        #[cfg(target_os = "macos")]
        let available_bytes = available_bytes.or_else(macos::memory_bytes);
        Self::lowest_of(configured_bytes, available_bytes)
    }

    /// With a budget above the available memory, the kernel would kill the node before backpressure starts.
    fn lowest_of(configured_bytes: Option<usize>, available_bytes: Option<usize>) -> Self {
        let n_bytes = configured_bytes.into_iter().chain(available_bytes).min();
        n_bytes.map_or(Self::FULL, |n_bytes| Self { n_bytes })
    }

    pub(crate) fn scale(self) -> MemoryScale {
        MemoryScale::of_budget(self.n_bytes)
    }

    /// The memory for the newest log entries.
    pub(crate) fn tail_bytes(self) -> usize {
        TAIL_PINNED_BYTES_MAX + self.scale().apply(TAIL_BYTES_MAX - TAIL_PINNED_BYTES_MAX)
    }

    /// The memory for the events that a leader delivers.
    pub(crate) fn payload_bytes(self) -> usize {
        self.scale().apply(PAYLOAD_BYTES_DEFAULT)
    }

    /// The unsettled events that a leader keeps track of.
    pub(crate) fn tracked_events(self) -> usize {
        self.scale().apply(TRACKED_POOL_EVENTS)
    }

    /// The size of the events that a backup gets in one file. Encoding it takes several times as much memory.
    pub(crate) fn backup_file_bytes(self) -> usize {
        self.scale().apply(ARCHIVE_FILE_BYTES)
    }

    /// The memory for the store's write buffer and cache. A small store gets a larger fraction, up to three sixteenths.
    pub(crate) fn store_bytes(self) -> usize {
        let n_bytes = self.n_bytes.max(MEMORY_BUDGET_BYTES_MIN);
        let small_bytes = STORE_MEMORY_BYTES_MIN.min(n_bytes / 16 * 3);
        (n_bytes / STORE_FRACTION).clamp(small_bytes, STORE_BYTES_MAX)
    }

    /// Whether a process with this resident size is close to the budget.
    pub(crate) const fn is_low(self, resident_bytes: usize) -> bool {
        resident_bytes >= self.n_bytes - self.n_bytes / HEADROOM_FRACTION
    }
}

impl StoreSizes {
    /// Divides this memory between the write buffer and the cache, which gets at least a fifth.
    pub(crate) fn within(n_bytes: usize) -> Self {
        let half = (n_bytes / 2).clamp(STORE_BUFFER_BYTES_MAX, LARGEST_BUFFER_BYTES);
        let buffer_bytes_max = half.min(n_bytes - n_bytes / 5);
        Self {
            flush_bytes: buffer_bytes_max / (STORE_BUFFER_BYTES_MAX / STORE_FLUSH_BYTES),
            buffer_bytes_max,
            cache_bytes: n_bytes - buffer_bytes_max,
        }
    }
}

/// The resident size of this process. `None` where the system does not tell.
#[cfg(not(target_os = "macos"))]
pub(crate) fn resident_bytes() -> Option<usize> {
    bytes_in(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

#[cfg(target_os = "macos")]
pub(crate) use macos::resident_bytes;

#[cfg(target_os = "macos")]
mod macos {
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, get_current_pid};

    pub(super) fn memory_bytes() -> Option<usize> {
        let mut system = System::new();
        system.refresh_memory();
        usize::try_from(system.total_memory()).ok().filter(|&n_bytes| n_bytes > 0)
    }

    pub(crate) fn resident_bytes() -> Option<usize> {
        let pid = get_current_pid().ok()?;
        let mut system = System::new();
        let memory = ProcessRefreshKind::nothing().with_memory();
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
        system.process(pid)?.memory().try_into().ok()
    }
}

/// The size in a line such as `MemTotal:  8388608 kB`.
fn bytes_in(lines: &str, label: &str) -> Option<usize> {
    let value = lines.lines().find_map(|line| line.strip_prefix(label))?;
    let n_kib: usize = value.split_whitespace().next()?.parse().ok()?;
    Some(n_kib.saturating_mul(1024))
}

/// The memory that this process may use: that of the machine, or the lowest limit of its control groups.
fn memory_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let total_bytes = bytes_in(&read(Path::new("/proc/meminfo"))?, "MemTotal:")?;
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().filter_map(|line| group_limit_bytes(line, &read));
    Some(limits.fold(total_bytes, usize::min))
}

/// The lowest limit of the control group in a line of `/proc/self/cgroup`, and of its parents. A container may see its
/// own group as the root, under another path than the line has.
fn group_limit_bytes(line: &str, read: &impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let (root, names) = if controllers.is_empty() {
        ("/sys/fs/cgroup", ["memory.max", "memory.high"].as_slice())
    } else if controllers.split(',').any(|name| name == "memory") {
        ("/sys/fs/cgroup/memory", ["memory.limit_in_bytes"].as_slice())
    } else {
        return None;
    };
    let folders = Path::new(group).ancestors().map(|group| Path::new(root).join(group));
    let files = folders.flat_map(|folder| names.iter().map(move |name| folder.join(name)));
    // A group without a limit has the text `max`.
    files.filter_map(|file| read(&file)?.trim().parse::<usize>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn in_mib(sizes: StoreSizes) -> [usize; 3] {
        [sizes.flush_bytes / MIB, sizes.buffer_bytes_max / MIB, sizes.cache_bytes / MIB]
    }

    /// The memory of a process in these control groups, on a machine with 8 GiB.
    fn memory_mib(groups: &str, limits: &[(&str, &str)]) -> Option<usize> {
        let meminfo = "MemTotal:        8388608 kB\nMemFree:  9 kB\n";
        let own = [("/proc/meminfo", meminfo), ("/proc/self/cgroup", groups)];
        let files = [own.as_slice(), limits].concat();
        let read = |path: &Path| {
            let found = files.iter().find(|(name, _)| Path::new(name) == path);
            found.map(|&(_, text)| text.to_owned())
        };
        memory_bytes(read).map(|n_bytes| n_bytes / MIB)
    }

    #[test]
    fn store_grows_with_the_machine_within_bounds() {
        let of_machine = |n_mib: usize| {
            in_mib(StoreSizes::within(MemoryBudget { n_bytes: n_mib * MIB }.store_bytes()))
        };
        assert_eq!(of_machine(0), [9, 38, 9]);
        assert_eq!(of_machine(512), [19, 76, 19]);
        assert_eq!(of_machine(1_024), [32, 128, 32]);
        assert_eq!(of_machine(4_096), [64, 256, 256]);
        assert_eq!(of_machine(16_384), [128, 512, 1_536]);
        assert_eq!(of_machine(999_999), [128, 512, 1_536]);
        assert_eq!(in_mib(StoreSizes::within(8_192 * MIB)), [128, 512, 7_680]);
    }

    #[test]
    fn budget_never_exceeds_the_available_memory() {
        let n_bytes =
            |configured, available| MemoryBudget::lowest_of(configured, available).n_bytes;
        assert_eq!(n_bytes(Some(4_096 * MIB), Some(512 * MIB)), 512 * MIB);
        assert_eq!(n_bytes(Some(256 * MIB), Some(512 * MIB)), 256 * MIB);
        assert_eq!(n_bytes(Some(256 * MIB), None), 256 * MIB);
        assert_eq!(n_bytes(None, Some(512 * MIB)), 512 * MIB);
        assert_eq!(n_bytes(None, None), FULL_SCALE_BYTES);
    }

    #[test]
    fn lowest_limit_of_the_control_groups_counts() {
        let nested = [
            ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a/b/memory.high", "3221225472\n"),
            ("/sys/fs/cgroup/a/memory.max", "2147483648\n"),
        ];
        assert_eq!(memory_mib("0::/a/b\n", &nested), Some(2_048));
        assert_eq!(memory_mib("0::/c\n", &nested), Some(8_192));
        let container = [("/sys/fs/cgroup/memory.max", "536870912\n")];
        assert_eq!(memory_mib("0::/\n", &container), Some(512));
        let first_version = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n")];
        assert_eq!(memory_mib("5:cpu:/\n4:memory:/docker/7\n", &first_version), Some(1_024));
        assert_eq!(memory_bytes(|_| None), None);
    }
}
