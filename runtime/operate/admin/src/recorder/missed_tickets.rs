//! The recent answers of a group to tickets that have done nothing. No handler learns of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::effect::MissedTicket;

/// How long such an answer is shown as a problem.
const SHOWN_FOR: Duration = Duration::from_secs(300);

/// All reasons, for the removal of their metrics.
pub(crate) const REASONS: [MissedTicket; 3] =
    [MissedTicket::Expired, MissedTicket::Unknown, MissedTicket::NotNamed];

#[derive(Clone, Debug, Default)]
pub(crate) struct MissedTickets {
    counts: MissedCounts,
    /// The monotonic time until which they are a problem.
    until: Duration,
}

/// The answers since the problem has begun, by their [reason](MissedTicket).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissedCounts {
    pub(crate) n_expired: u64,
    pub(crate) n_unknown: u64,
    pub(crate) n_not_named: u64,
}

impl MissedTickets {
    pub(crate) fn add(&mut self, why: MissedTicket, now: Duration) {
        self.counts = self.summary(now).unwrap_or_default();
        self.until = now + SHOWN_FOR;
        match why {
            MissedTicket::Expired => self.counts.n_expired += 1,
            MissedTicket::Unknown => self.counts.n_unknown += 1,
            MissedTicket::NotNamed => self.counts.n_not_named += 1,
        }
    }

    /// The counts, while they are a problem.
    pub(crate) fn summary(&self, now: Duration) -> Option<MissedCounts> {
        (now < self.until).then_some(self.counts)
    }
}

/// The label of a reason in the metric.
pub(crate) const fn reason_label(why: MissedTicket) -> &'static str {
    match why {
        MissedTicket::Expired => "expired",
        MissedTicket::Unknown => "unknown",
        MissedTicket::NotNamed => "not_named",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problem_ends_by_itself_and_the_next_one_counts_anew() {
        let mut missed = MissedTickets::default();
        assert_eq!(missed.summary(Duration::ZERO), None);
        missed.add(MissedTicket::Expired, Duration::ZERO);
        missed.add(MissedTicket::Unknown, SHOWN_FOR / 2);
        let both = MissedCounts { n_expired: 1, n_unknown: 1, n_not_named: 0 };
        assert_eq!(missed.summary(SHOWN_FOR), Some(both));
        assert_eq!(missed.summary(SHOWN_FOR * 2), None);
        missed.add(MissedTicket::Unknown, SHOWN_FOR * 2);
        assert_eq!(missed.summary(SHOWN_FOR * 2), Some(MissedCounts { n_expired: 0, ..both }));
    }
}
