//! The part of [rot](super::bit_rot) that hits the store, the checkpoints and the small files.
//!
//! The rows of a run fit into a few pages, and a node may have only one checkpoint. So two corrupted stores would often
//! be corrupted in the same data. One node loses rows, the next one loses checkpoints, and all have corrupted small files.

use tidings_log::page_file::{PAGE_BYTES, STORE_PATH};
use tidings_log::{Disk, MemoryDisk};

use crate::simulation::Simulation;

const CHECKPOINT_DIR: &str = "ckpt/0";
/// The small files that a flipped bit must not harm.
const SMALL_FILES: [&str; 5] = ["IDENTITY", "WIPED", "COMPACTED", "SCRUBBED", "UNREADABLE"];
/// The chance that the store of the first node is hit, and that the checkpoints of the second node are.
const HARM_PERCENT: u64 = 70;
/// The chance that a node is left with only the copy of its identity.
const IDENTITY_LOSS_PERCENT: u64 = 30;

impl Simulation {
    /// Corrupts a node, of which `turn` says how many nodes were corrupted before it.
    pub(crate) fn corrupt_state(&mut self, at: usize, turn: usize) {
        let Some(disk) = self.node(at).disk.clone() else { return };
        let disk = disk.memory();
        for path in SMALL_FILES {
            if self.rng.percent(30) {
                self.flip_any_bit(at, disk, path);
            }
        }
        if self.rng.aside().percent(IDENTITY_LOSS_PERCENT) {
            self.lose_file(at, disk, "IDENTITY");
        }
        match turn {
            _ if !self.rng.percent(HARM_PERCENT) => {}
            0 => self.corrupt_store(at, disk),
            1 => self.corrupt_checkpoints(at, disk),
            _ => {}
        }
    }

    /// The index of the newest checkpoint that a node has written, or zero.
    pub(crate) fn newest_checkpoint(&self, at: usize) -> u64 {
        let names = self.node(at).disk.as_ref().and_then(|disk| disk.list(CHECKPOINT_DIR).ok());
        let index = |name: &String| u64::from_str_radix(name.strip_suffix(".ckpt")?, 16).ok();
        names.unwrap_or_default().iter().filter_map(index).max().unwrap_or_default()
    }

    fn corrupt_store(&mut self, at: usize, disk: &MemoryDisk) {
        let Some(bytes) = disk.bytes(STORE_PATH) else { return };
        if self.rng.percent(30) {
            return self.lose_file(at, disk, STORE_PATH);
        }
        // Most pages were never written, and many others are free.
        let pages = bytes.chunks(PAGE_BYTES as usize).zip(0..);
        let written = pages.filter(|(page, _)| page.iter().any(|&byte| byte != 0));
        let percent = self.rng.between(5, 50);
        for (_, number) in written {
            if self.rng.percent(percent) {
                let bit = 8 * number * PAGE_BYTES + self.rng.below(8 * PAGE_BYTES);
                self.flip_bit(at, disk, STORE_PATH, bit);
            }
        }
    }

    fn corrupt_checkpoints(&mut self, at: usize, disk: &MemoryDisk) {
        let percent = self.rng.pick(&[40, 100]).unwrap_or_default();
        for name in disk.list(CHECKPOINT_DIR).unwrap_or_default() {
            let path = format!("{CHECKPOINT_DIR}/{name}");
            if !self.rng.percent(percent) {
                continue;
            }
            if self.rng.percent(50) {
                self.lose_file(at, disk, &path);
            } else {
                self.flip_any_bit(at, disk, &path);
            }
        }
    }

    fn flip_any_bit(&mut self, at: usize, disk: &MemoryDisk, path: &str) {
        if let Some(bytes) = disk.bytes(path).filter(|bytes| !bytes.is_empty()) {
            let bit = self.rng.below(8 * bytes.len() as u64);
            self.flip_bit(at, disk, path, bit);
        }
    }

    fn flip_bit(&mut self, at: usize, disk: &MemoryDisk, path: &str, bit: u64) {
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} rots: bit {bit} of {path} is flipped"));
        self.stats.harms += u64::from(disk.flip(path, bit));
    }

    fn lose_file(&mut self, at: usize, disk: &MemoryDisk, path: &str) {
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} rots: {path} is lost"));
        self.stats.harms += 1;
        disk.lose(path);
    }
}
