//! The clock of a node in test mode, which the instances of the test share.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use tidings_types::seam::{Clock, millis};

use crate::time::clock::SystemClock;

/// Real time, plus the time that a test has skipped.
///
/// The skipped time is in a file, so all processes that open this file see a jump at the same moment.
#[derive(Debug)]
pub struct SkippingClock {
    /// Wall time minus monotonic time. It is fixed, so that a change of the system's clock affects no test.
    origin_ms: u64,
    /// The skipped milliseconds, as a little-endian `u64`. The file is empty before the first jump.
    skipped: File,
}

impl SkippingClock {
    /// Opens the file of a clock. A new clock needs an empty file.
    ///
    /// # Errors
    /// If the file cannot be opened for reading and writing.
    pub fn open(path: &Path) -> io::Result<Self> {
        let origin_ms = SystemClock.wall_ms().saturating_sub(millis(SystemClock.now()));
        Ok(Self { origin_ms, skipped: File::options().read(true).write(true).open(path)? })
    }

    /// Moves monotonic time and wall time by whole milliseconds. Only one thread of one process may call it.
    pub fn skip(&self, time: Duration) {
        let skipped_ms = millis(self.skipped()) + millis(time);
        self.skipped
            .write_all_at(&skipped_ms.to_le_bytes(), 0)
            .expect("the file is open for writing");
    }

    /// The sum of all jumps.
    pub fn skipped(&self) -> Duration {
        let mut skipped_ms = [0; 8];
        // An empty file leaves the zeros.
        let _n_bytes =
            self.skipped.read_at(&mut skipped_ms, 0).expect("the file is open for reading");
        Duration::from_millis(u64::from_le_bytes(skipped_ms))
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> Duration {
        SystemClock.now() + self.skipped()
    }

    fn wall_ms(&self) -> u64 {
        self.origin_ms + millis(self.now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_with_one_file_jump_together() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [of_node, of_instance] = [(); 2].map(|()| SkippingClock::open(file.path()).unwrap());
        assert_eq!(of_instance.skipped(), Duration::ZERO);
        of_node.skip(Duration::from_secs(60));
        of_node.skip(Duration::from_millis(7));
        assert_eq!(of_instance.skipped(), Duration::from_millis(60_007));
    }
}
