//! Counts of what happened in runs.

use std::ops::AddAssign;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts of one or more runs.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl AddAssign for Stats {
            fn add_assign(&mut self, other: Self) {
                $(self.$name += other.$name;)*
            }
        }

        impl Stats {
            /// Returns each count with its name.
            pub fn named(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

counts! {
    /// Number of runs.
    runs,
    /// Simulated time in microseconds.
    simulated_us,
    /// Events of the simulation.
    sim_events,
    /// Publish calls.
    publishes,
    /// Calls that were acknowledged.
    acked,
    /// Calls that were refused.
    refused,
    /// Calls with an unknown outcome.
    unknown,
    /// Scheduled events that were published.
    scheduled,
    /// Handler attempts that were started.
    deliveries,
    /// Handler attempts that failed.
    failures,
    /// Dead letters at the end of runs.
    dead_letters,
    /// Killed processes.
    kills,
    /// Power failures of single nodes.
    powercuts,
    /// Paused processes.
    pauses,
    /// Network partitions.
    cuts,
    /// Injected disk errors.
    disk_errors,
    /// Flipped bits.
    flips,
    /// Disks that were replaced by an old copy.
    rollbacks,
    /// Starts that cut off the end of a log.
    tail_cuts,
    /// Other faults.
    other_faults,
    /// Terms with a leader.
    leaderships,
    /// Checkpoints written.
    checkpoints,
    /// Purges applied by a replica.
    purges,
    /// Snapshots installed.
    installs,
    /// Reads of entries for lagging followers.
    fetches,
    /// Membership changes.
    changes,
    /// Replicas that reported damage.
    damages,
    /// Lines of the checked histories.
    lines,
}
