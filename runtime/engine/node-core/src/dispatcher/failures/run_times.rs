//! How long an event had been running at each crash.
//!
//! A poison event crashes its process at about the same point of each attempt. Long jobs restart in a new order after
//! each crash, so the run times of the healthy ones vary. That only decides which event is isolated first.

use tidings_types::key::key_hash;

/// The run times that this leader has measured. An event's first attempt is never measured.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunTimes {
    started_ms: Option<u64>,
    /// The number of measured crashes.
    pub(crate) n_samples: u8,
    pub(crate) shortest_ms: u64,
    pub(crate) longest_ms: u64,
}

impl RunTimes {
    pub(crate) const fn start(&mut self, now_ms: u64) {
        self.started_ms = Some(now_ms);
    }

    pub(crate) fn note_crash(&mut self, now_ms: u64) {
        let Some(started_ms) = self.started_ms.take() else { return };
        let run_ms = now_ms.saturating_sub(started_ms);
        self.shortest_ms = if self.n_samples == 0 { run_ms } else { run_ms.min(self.shortest_ms) };
        self.longest_ms = self.longest_ms.max(run_ms);
        self.n_samples = self.n_samples.saturating_add(1);
    }

    /// A rank below 2^40 that puts the likeliest cause first: the event with the most crashes, and then the steadiest
    /// run time. With a single sample, it is the event that started last.
    pub(crate) fn suspicion_rank(self) -> u64 {
        let ms =
            if self.n_samples > 1 { self.longest_ms - self.shortest_ms } else { self.longest_ms };
        u64::from(u8::MAX - self.n_samples) << 32 | ms.min(u32::MAX.into())
    }

    /// A rank below 2^32 that shuffles the events differently after each crash.
    pub(crate) fn restart_rank(self, order: u64) -> u64 {
        key_hash([order, self.n_samples.into()].map(u64::to_le_bytes).as_flattened(), "") >> 32
    }
}
