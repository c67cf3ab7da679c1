//! The names and times of the steps of recently settled events, so that a finished job still has its time line.
//!
//! A bounded ring in memory, which is lost on restart. It has no results, and is shown only with a retained event.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_types::id::GroupId;
use tidings_types::offset::TopicOffset;
use tidings_types::step::{Step, StepResult};

/// The memory of the ring. It has capacity for about 15,000 jobs of three steps.
const BYTES_MAX: usize = 6 << 20;

/// A ring buffer of the steps of events, oldest first.
#[derive(Debug, Default)]
pub(crate) struct EndedSteps(Mutex<Ring>);

#[derive(Debug, Default)]
struct Ring {
    records: VecDeque<Record>,
    n_bytes: usize,
}

#[derive(Debug)]
struct Record {
    group: GroupId,
    event: TopicOffset,
    steps: Vec<Step>,
}

impl Record {
    fn n_bytes(&self) -> usize {
        let of_step = |step: &Step| size_of::<Step>() + step.name.len();
        size_of::<Self>() + self.steps.iter().map(of_step).sum::<usize>()
    }
}

impl EndedSteps {
    pub(crate) fn record(&self, group: GroupId, event: TopicOffset, steps: &[Step]) {
        let record = Record { group, event, steps: steps.iter().map(without_result).collect() };
        let Ring { records, n_bytes } = &mut *self.0.lock();
        *n_bytes += record.n_bytes();
        records.push_back(record);
        while *n_bytes > BYTES_MAX
            && let Some(oldest) = records.pop_front()
        {
            *n_bytes -= oldest.n_bytes();
        }
    }

    /// The steps with which these events were last settled, as far as the ring has them.
    pub(crate) fn of(
        &self,
        group: GroupId,
        mut events: BTreeSet<TopicOffset>,
    ) -> BTreeMap<TopicOffset, Vec<Step>> {
        let n_wanted = events.len();
        let ring = self.0.lock();
        let newest_first = ring.records.iter().rev();
        let found = newest_first.filter(|it| it.group == group && events.remove(&it.event));
        found.take(n_wanted).map(|it| (it.event, it.steps.clone())).collect()
    }
}

/// A step without its data. Its result says only whether it has failed.
pub(crate) fn without_result(step: &Step) -> Step {
    let result = match step.result {
        StepResult::Value(_) => StepResult::Value(Bytes::from_static(b"null")),
        StepResult::Failed(_) => StepResult::Failed("failed".to_owned()),
        StepResult::Retrying(_) => StepResult::Retrying("failed".to_owned()),
        StepResult::Cancelled | StepResult::Running { .. } => step.result.clone(),
    };
    Step { name: step.name.clone(), input_hash: None, result, ..*step }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::offset::Offset;

    use tidings_types::step::StepHistory;

    use super::*;

    #[test]
    fn the_newest_steps_are_kept_without_their_results() {
        let ended = EndedSteps::default();
        let group = GroupId::new(1);
        let event = |offset| TopicOffset::new(TopicId::new(1), Offset::new(offset));
        let step = Step {
            name: "x".repeat(100),
            input_hash: Some(7),
            result: StepResult::Value(Bytes::from_static(br#""Zoe""#)),
            started_ms: 1,
            duration_ms: 2,
            attempt: 1,
            history: StepHistory::default(),
        };
        let steps = vec![step; 1_000];
        (0..100).for_each(|offset| ended.record(group, event(offset), &steps));
        let found = ended.of(group, [event(0), event(99)].into());
        assert_eq!(found.keys().collect::<Vec<_>>(), [&event(99)]);
        assert_eq!(found[&event(99)][0].duration_ms, 2);
        assert!(!format!("{found:?}").contains("Zoe"));
        assert!(ended.of(GroupId::new(2), [event(99)].into()).is_empty());
    }
}
