//! Flips bits in the files of a stopped node, which must then refuse to start or lose nothing.
//!
//! All acknowledged data is before a mark, so corruption to it must not be taken for a torn write.

use tidings_log::MemoryDisk;
use tidings_log::disk::Disk;
use tidings_types::seam::{Rng, SplitMix};

use crate::crash::subject::{CrashSubject, Ending, Stop};
use crate::crash::summary::{Args, Summary, guarded};

/// Number of bits flipped per file, one at a time.
const FLIPS_PER_FILE: u64 = 64;
const FOLDERS: [&str; 5] = ["", "log", "ckpt/0", "store", "archive"];

/// Flips one bit at a time, each on a new copy of the disk after a complete run.
pub(crate) fn flip_bits(
    name: &str,
    make: fn() -> Box<dyn CrashSubject>,
    ending: Ending,
    args: Args,
    summary: &mut Summary,
) {
    let mut rng = SplitMix::new(args.seed);
    let before = summary.n_flips;
    for folder in FOLDERS {
        let (disk, _) = complete_run(make, ending);
        for file in disk.list(folder).unwrap_or_default() {
            let path = if folder.is_empty() { file } else { format!("{folder}/{file}") };
            let n_bits = 8 * disk.bytes(&path).map_or(0, |bytes| bytes.len() as u64);
            for _ in 0..(FLIPS_PER_FILE / args.every).max(1) {
                let bit = rng.below(n_bits.max(1));
                summary.n_flips += 1;
                let (disk, mut subject) = complete_run(make, ending);
                disk.flip(&path, bit);
                let result = guarded(|| match subject.restart(&disk) {
                    Ok(()) | Err(Stop::Refused(_)) => Ok(()),
                    Err(stop) => Err(stop.into_text()),
                });
                summary.note(format!("{name}, {ending:?}, bit {bit} of {path} flipped"), result);
            }
        }
    }
    let n_flips = summary.n_flips - before;
    summary.lines.push(format!("{name}, {ending:?}: {n_flips} bits flipped, one at a time"));
}

fn complete_run(
    make: fn() -> Box<dyn CrashSubject>,
    ending: Ending,
) -> (MemoryDisk, Box<dyn CrashSubject>) {
    let disk = MemoryDisk::new();
    let mut subject = make();
    // `enumerate` reports a failure of an undisturbed run.
    drop(subject.run(&disk, ending));
    disk.end_process();
    (disk, subject)
}
