//! The floor of `tidings.outbox`: a number up to which the table has no row, and will get none.
//!
//! While an old snapshot is open, as during a dump, PostgreSQL keeps all deleted rows. Each look from the start of the
//! table would pass over all of them, so the relay looks from the floor.
//!
//! A transaction can commit a low number late. But it has locked the table before it has drawn that number. So a
//! collected number can become the floor once all transactions that had such a lock at that time have ended.

use std::time::Duration;

use tokio::time::Instant;

use crate::outbox::database::{Database, DatabaseError, Writers};

const RAISE_INTERVAL: Duration = Duration::from_secs(1);
/// The largest fraction of the time that looks from the start of the table take.
const CHECK_FRACTION: u32 = 200;

#[derive(Debug)]
pub(super) struct Floor {
    seq: u64,
    /// The next floor.
    candidate: Option<Candidate>,
    /// Identifies the run of numbers to which the floor belongs.
    sequence_file: u64,
    raise_at: Instant,
    check_at: Instant,
}

#[derive(Debug)]
struct Candidate {
    seq: u64,
    /// The transactions that may still commit a lower number.
    writers: Writers,
}

impl Floor {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self { seq: 0, candidate: None, sequence_file: 0, raise_at: now, check_at: now }
    }

    pub(super) const fn seq(&self) -> u64 {
        self.seq
    }

    /// Starts over if the numbers have, as after `truncate … restart identity`.
    pub(super) fn follow_sequence(&mut self, sequence_file: u64) {
        if sequence_file != self.sequence_file {
            *self = Self { sequence_file, ..Self::new() };
        }
    }

    /// Raises the floor from time to time.
    pub(super) async fn maintain(&mut self, database: &Database<'_>) -> Result<(), DatabaseError> {
        let began = Instant::now();
        if began < self.raise_at {
            return Ok(());
        }
        self.raise_at = began + RAISE_INTERVAL;
        // Only a person can put a row below the floor, for example with `setval`. Even that row must not be lost.
        if self.seq > 0 && began >= self.check_at {
            self.seq = database.empty_through(0, self.seq).await?;
            self.check_at = began + CHECK_FRACTION * began.elapsed();
        }
        // The order of these requests matters: first the number, then the writers, and then their rows.
        let collected = database.last_collected().await?;
        if collected == self.seq {
            return Ok(());
        }
        let writers = database.writers().await?;
        if let Some(candidate) = self.candidate.take_if(|it| it.writers.have_ended(&writers)) {
            self.seq = database.empty_through(self.seq, candidate.seq.min(collected)).await?;
        }
        self.candidate.get_or_insert(Candidate { seq: collected, writers });
        Ok(())
    }
}
