//! How many threads a node starts on its machine.

use std::num::NonZero;
use std::sync::LazyLock;
use std::thread::available_parallelism;

/// The cores that this process may use. CPU affinity and the CPU limit of a container count.
pub(crate) fn n_cores() -> usize {
    static N_CORES: LazyLock<usize> =
        LazyLock::new(|| available_parallelism().map_or(1, NonZero::get));
    *N_CORES
}

/// The numbers of threads of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PoolSizes {
    /// The workers of the core runtime. Slow work runs in a turn or on the blocking pool, so it delays no probe.
    pub(crate) n_core_threads: usize,
    /// The threads that wait for the disk. They are started when they are needed.
    pub(crate) blocking_threads_max: usize,
    /// The threads for [turns](crate::credentials::turns). They are started when they are needed.
    pub(crate) turns_max: usize,
    /// Whether the links to other nodes have a thread of their own. Otherwise they run on the PubSub thread.
    pub(crate) has_links_thread: bool,
    /// The [share](crate::instances::thread_share) of the PubSub thread that work for instances may take.
    pub(crate) instances_percent: u32,
}

impl PoolSizes {
    /// The sizes for a node. A node leaves two cores to its PubSub thread and its links.
    pub(crate) fn of_node(n_cores: usize) -> Self {
        // On two cores, further threads would only compete with the PubSub thread, and cost wake-ups.
        let has_few_cores = n_cores <= 2;
        let n_core_threads = if has_few_cores { 1 } else { (n_cores - 2).clamp(2, 16) };
        Self {
            n_core_threads,
            blocking_threads_max: (2 * n_cores).clamp(16, 64),
            turns_max: (n_cores / 2).clamp(4, 16),
            has_links_thread: !has_few_cores,
            instances_percent: if has_few_cores { 60 } else { 10 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_grow_with_the_machine_within_bounds() {
        let n_threads = [2, 3, 8, 256].map(|n_cores| PoolSizes::of_node(n_cores).n_core_threads);
        assert_eq!(n_threads, [1, 2, 6, 16]);
        assert_eq!(PoolSizes::of_node(32), PoolSizes::of_node(256));
    }
}
