//! Catch-up: whether a follower is close enough to its leader to serve reads and to replace another node.
//!
//! Every message of a leader carries its commit index. Once the follower has applied that entry, it has everything that
//! the cluster had committed when the message arrived. The lag is measured in time, because a busy follower is always a
//! few entries behind.

use std::time::Duration;

use tidings_types::offset::LogIndex;

use crate::options::TimeoutProfile;

/// The lag up to which a follower counts as caught up, with normal timeouts.
const LAG_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct CatchUp {
    lag_max: Duration,
    /// The oldest commit that this replica has heard of, and not applied yet.
    goal: Option<Goal>,
    /// The monotonic time at which the last reached goal was heard.
    current_as_of: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Goal {
    commit: LogIndex,
    heard_at: Duration,
}

impl CatchUp {
    pub(crate) fn new(timeouts: TimeoutProfile) -> Self {
        Self { lag_max: LAG_MAX * timeouts.factor(), goal: None, current_as_of: None }
    }

    /// Notes the commit index of the current leader, which may be this replica.
    pub(crate) fn note_commit(&mut self, commit: LogIndex, now: Duration) {
        if self.goal.is_none() {
            self.goal = Some(Goal { commit, heard_at: now });
        }
    }

    pub(crate) fn note_applied(&mut self, applied: LogIndex) {
        if let Some(goal) = self.goal
            && goal.commit <= applied
        {
            self.current_as_of = Some(goal.heard_at);
            self.goal = None;
        }
    }

    pub(crate) fn is_caught_up(&self, now: Duration) -> bool {
        self.current_as_of.is_some_and(|as_of| now <= as_of + self.lag_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader commits one entry per second. Returns the seconds in which the follower is caught up.
    fn caught_up_seconds(applied_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut catch_up = CatchUp::new(TimeoutProfile::Normal);
        let mut seconds = Vec::new();
        for second in 100..110 {
            let now = Duration::from_secs(second);
            catch_up.note_commit(LogIndex::new(second), now);
            catch_up.note_applied(LogIndex::new(applied_at(second)));
            if catch_up.is_caught_up(now) {
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn a_busy_follower_is_caught_up_although_it_never_has_the_latest_entry() {
        assert_eq!(caught_up_seconds(|second| second - 1), Vec::from_iter(101..110));
    }

    #[test]
    fn a_follower_that_stays_behind_or_stops_is_not_caught_up() {
        assert!(caught_up_seconds(|second| second - 5).is_empty());
        assert_eq!(caught_up_seconds(|second| second.min(102)), Vec::from_iter(100..106));
    }
}
