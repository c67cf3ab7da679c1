//! How much memory the store of a node may use on its machine.
//!
//! A flush writes each page that has a changed row. With many keys, a larger buffer lets more changes share a page, and
//! a larger cache spares the reads of these pages. Both take their memory only as rows arrive.

use std::fs;
use std::path::Path;

use tidings_types::limits::{STORE_BUFFER_BYTES_MAX, STORE_FLUSH_BYTES, STORE_MEMORY_BYTES_MIN};

/// The fraction of the machine's memory that the store gets by default. The rest is for services, for other processes,
/// and for the kernel's cache of the log.
const MACHINE_FRACTION: usize = 8;
/// The most memory that the store gets by default.
const DEFAULT_BYTES_MAX: usize = 2 << 30;
/// The largest write buffer. Each checkpoint needs a flush, so a larger buffer would rarely fill.
const LARGEST_BUFFER_BYTES: usize = 4 * STORE_BUFFER_BYTES_MAX;

/// The sizes of the parts of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreSizes {
    /// The size at which the write buffer is flushed.
    pub(crate) flush_bytes: usize,
    /// The size up to which the write buffer grows while the disk is behind.
    pub(crate) buffer_bytes_max: usize,
    /// The memory for the pages of the file.
    pub(crate) cache_bytes: usize,
}

impl StoreSizes {
    /// The default sizes for this process. They are the smallest sizes if its memory is unknown, as on macOS.
    pub(crate) fn of_machine() -> Self {
        let memory_bytes = memory_bytes(|path| fs::read_to_string(path).ok());
        Self::of_machine_with(memory_bytes.unwrap_or_default())
    }

    fn of_machine_with(memory_bytes: usize) -> Self {
        Self::within((memory_bytes / MACHINE_FRACTION).min(DEFAULT_BYTES_MAX))
    }

    /// Divides this memory, or at least [`STORE_MEMORY_BYTES_MIN`], between the write buffer and the cache.
    pub(crate) fn within(n_bytes: usize) -> Self {
        let n_bytes = n_bytes.max(STORE_MEMORY_BYTES_MIN);
        let buffer_bytes_max = (n_bytes / 2).clamp(STORE_BUFFER_BYTES_MAX, LARGEST_BUFFER_BYTES);
        Self {
            flush_bytes: buffer_bytes_max / (STORE_BUFFER_BYTES_MAX / STORE_FLUSH_BYTES),
            buffer_bytes_max,
            cache_bytes: n_bytes - buffer_bytes_max,
        }
    }
}

/// The memory that this process may use: that of the machine, or the lowest limit of its control groups.
fn memory_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let meminfo = read(Path::new("/proc/meminfo"))?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total_kib: usize = total.split_whitespace().next()?.parse().ok()?;
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().filter_map(|line| group_limit_bytes(line, &read));
    Some(limits.fold(total_kib.saturating_mul(1024), usize::min))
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
        let of_machine = |n_mib: usize| in_mib(StoreSizes::of_machine_with(n_mib * MIB));
        assert_eq!(of_machine(0), [32, 128, 32]);
        assert_eq!(of_machine(1_024), [32, 128, 32]);
        assert_eq!(of_machine(4_096), [64, 256, 256]);
        assert_eq!(of_machine(16_384), [128, 512, 1_536]);
        assert_eq!(of_machine(999_999), [128, 512, 1_536]);
        assert_eq!(in_mib(StoreSizes::within(8_192 * MIB)), [128, 512, 7_680]);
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
