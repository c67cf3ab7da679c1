//! Waits until the groups of a benchmark have committed the outcomes of its events.

use std::ops::Range;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidings::Event;
use tidings_command::error::CliError;
use tidings_node::handle::NodeHandle;
use tidings_node::replica::progress::Progress;
use tidings_types::name::{GroupName, TopicName};

use crate::bench::sample::Sample;

/// The benchmark fails when nothing is committed for this long, in addition to the handler time.
const STALL_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The ratio of the time since the start to the pause between two polls. Asking takes time from the node, so long runs
/// ask less often. They seem longer by at most one part in this many.
const PRECISION: u32 = 500;

/// The positions of the groups, as the node in this process has applied them.
pub(super) struct Commits {
    handle: NodeHandle,
    subscriptions: Vec<(GroupName, TopicName)>,
}

impl Commits {
    pub(super) fn new(handle: &NodeHandle, groups: Vec<GroupName>) -> Self {
        let topic = TopicName::new(Sample::TOPIC).expect("the name is valid");
        let subscriptions = groups.into_iter().map(|group| (group, topic.clone())).collect();
        Self { handle: handle.clone(), subscriptions }
    }

    /// The offset that the next event gets.
    pub(super) async fn end(&self) -> Result<u64, CliError> {
        // A follower may acknowledge a publish before it has applied the events.
        self.handle.catch_up().await.map_err(|error| failed(error.to_string()))?;
        Ok(self.progress().await?.first().map_or(0, |progress| progress.end.get()))
    }

    /// Waits until every group has settled these offsets. The bar counts them once per group.
    pub(super) async fn wait(
        &self,
        offsets: Range<u64>,
        handler_time: Duration,
        bar: &ProgressBar,
    ) -> Result<(), CliError> {
        let n_wanted = (offsets.end - offsets.start) * self.subscriptions.len() as u64;
        let began = Instant::now();
        let mut n_before = 0;
        let mut since = began;
        loop {
            let all = self.progress().await?;
            let n_committed = all.iter().map(|progress| n_settled(progress, &offsets)).sum();
            bar.set_position(n_committed);
            if n_committed == n_wanted {
                return Ok(());
            }
            if n_committed > n_before {
                n_before = n_committed;
                since = Instant::now();
            } else if since.elapsed() > STALL_MAX + handler_time {
                return Err(failed(format!(
                    "{n_committed} of {n_wanted} events were committed, and none in the last {} s",
                    since.elapsed().as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL_MIN.max(began.elapsed() / PRECISION)).await;
        }
    }

    async fn progress(&self) -> Result<Vec<Progress>, CliError> {
        let all = self.handle.progress(self.subscriptions.clone()).await;
        let all = all.map_err(|error| failed(error.to_string()))?;
        let all: Option<_> = all.into_iter().collect();
        all.ok_or_else(|| failed("a benchmark service has no subscription".to_owned()))
    }
}

fn n_settled(progress: &Progress, offsets: &Range<u64>) -> u64 {
    let n_within =
        |start: u64, end: u64| end.min(offsets.end).saturating_sub(start.max(offsets.start));
    let unsettled = progress.unsettled.iter();
    let unsettled =
        unsettled.map(|it| n_within(it.start.get(), it.start.get() + u64::from(it.len)));
    n_within(0, progress.end.get()) - unsettled.sum::<u64>()
}

/// The error of a benchmark that has no result.
pub(super) fn failed(what: String) -> CliError {
    let help = "see its log; --log-level debug shows more".to_owned();
    CliError::Node { exit: 4, code: "T0609", what, help }
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::acks::AckRange;
    use tidings_types::offset::Offset;

    use super::*;

    /// Failing events are before the measured events, and a follower may not have the last events
    /// yet.
    #[test]
    fn only_settled_events_of_the_run_count() {
        let range = |start, len| AckRange { start: Offset::new(start), len };
        let progress = Progress { end: Offset::new(20), unsettled: vec![range(2, 5), range(9, 2)] };
        assert_eq!(n_settled(&progress, &(5..20)), 11);
        assert_eq!(n_settled(&progress, &(11..30)), 9);
    }
}
