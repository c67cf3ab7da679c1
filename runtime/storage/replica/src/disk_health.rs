//! The health of a replica's disk and memory, which a follower reports in each reply to a heartbeat.
//!
//! ```text
//!   bits 0-1 disk space · 2-3 buffer level · 4 corrupted · 5-7 class of the sync time · 8-39 spare space in units of 64 KiB
//!   bits 40-43 memory scale · 44 low on memory
//! ```

use tidings_log::DiskSpace;
use tidings_types::memory_scale::MemoryScale;

use crate::disk_speed::SyncClass;

const SPARE_UNIT_BYTES: u64 = 64 << 10;

/// How full the write buffer of a store is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BufferLevel {
    #[default]
    Low,
    /// The writers of many rows wait.
    High,
    /// All writers of rows wait. The rest of the buffer is for the entries that are on their way.
    Critical,
}

impl BufferLevel {
    pub(crate) const fn of(n_bytes: usize, bytes_max: usize) -> Self {
        match 8 * n_bytes / bytes_max {
            ..4 => Self::Low,
            4..7 => Self::High,
            _ => Self::Critical,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskHealth {
    pub(crate) space: DiskSpace,
    /// The free bytes of the disk beyond its reserve; see [`Reader::spare_bytes`](tidings_log::Reader::spare_bytes).
    pub(crate) spare_bytes: u64,
    pub(crate) buffer: BufferLevel,
    pub(crate) is_corrupted: bool,
    pub(crate) sync_class: SyncClass,
    pub(crate) memory: MemoryHealth,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemoryHealth {
    /// The scale for the node's own memory budget.
    pub(crate) scale: MemoryScale,
    /// Whether the node's process is close to that budget.
    pub(crate) is_low: bool,
}

impl DiskHealth {
    pub(crate) fn is_full(self) -> bool {
        self.space != DiskSpace::Available
    }

    pub(crate) fn to_bits(self) -> u64 {
        let n_units = self.spare_bytes.div_ceil(SPARE_UNIT_BYTES).min(u32::MAX.into());
        self.space as u64
            | (self.buffer as u64) << 2
            | u64::from(self.is_corrupted) << 4
            | self.sync_class.to_bits() << 5
            | n_units << 8
            | u64::from(self.memory.scale.to_bits()) << 40
            | u64::from(self.memory.is_low) << 44
    }

    pub(crate) const fn of_bits(bits: u64) -> Self {
        Self {
            space: match bits & 3 {
                0 => DiskSpace::Available,
                1 => DiskSpace::PublishPaused,
                _ => DiskSpace::DeliveryPaused,
            },
            spare_bytes: (bits >> 8 & u32::MAX as u64) * SPARE_UNIT_BYTES,
            buffer: match bits >> 2 & 3 {
                0 => BufferLevel::Low,
                1 => BufferLevel::High,
                _ => BufferLevel::Critical,
            },
            is_corrupted: bits >> 4 & 1 == 1,
            sync_class: SyncClass::of_bits(bits >> 5),
            memory: MemoryHealth {
                scale: MemoryScale::of_bits((bits >> 40) as u8),
                is_low: bits >> 44 & 1 == 1,
            },
        }
    }
}
