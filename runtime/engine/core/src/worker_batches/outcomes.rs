//! The outcomes in a report: a block of [plain successes](Successes), and a list of the exceptions among them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::layout::records::Records;
use tidings_types::offset::TopicOffset;

use crate::worker_batches::delivery::{DeliveryResult, Outcome};
use crate::worker_batches::successes::{Successes, SuccessesBuilder};

/// The outcomes of consecutive events in a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes {
    successes: Successes,
    /// All other outcomes, each with its index among all outcomes.
    exceptions: Vec<(u32, Outcome)>,
}

/// How an attempt has ended, without the data that a plain success carries.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub event: TopicOffset,
    /// Number of the attempt, from 1.
    pub number: u32,
    pub duration: Duration,
    /// A plain success is [`DeliveryResult::Done`] here, even if it has emitted events.
    pub result: &'a DeliveryResult,
}

impl Outcomes {
    /// Outcomes that are all listed as exceptions.
    pub fn listed(outcomes: Vec<Outcome>) -> Self {
        Self { successes: Successes::default(), exceptions: (0..).zip(outcomes).collect() }
    }

    pub fn len(&self) -> usize {
        self.successes.len() + self.exceptions.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.successes.is_empty() && self.exceptions.is_empty()
    }

    pub const fn successes(&self) -> &Successes {
        &self.successes
    }

    pub fn exceptions(&self) -> impl ExactSizeIterator<Item = &Outcome> + Clone {
        self.exceptions.iter().map(|(_, outcome)| outcome)
    }

    pub fn exceptions_mut(&mut self) -> impl Iterator<Item = &mut Outcome> {
        self.exceptions.iter_mut().map(|(_, outcome)| outcome)
    }

    /// For each outcome in order, the exception; `None` stands for the next success.
    pub fn by_position(&self) -> impl Iterator<Item = Option<&Outcome>> {
        let mut exceptions = self.exceptions.iter().peekable();
        (0..self.len()).map(move |idx| {
            exceptions.next_if(|&&(at, _)| at as usize == idx).map(|(_, outcome)| outcome)
        })
    }

    /// The attempts in order.
    pub fn attempts(&self) -> impl Iterator<Item = Attempt<'_>> {
        let mut successes = self.successes.iter();
        self.by_position().map_while(move |exception| {
            if let Some(&Outcome { topic, offset, attempt, duration, ref result, .. }) = exception {
                let event = TopicOffset::new(topic, offset);
                return Some(Attempt { event, number: attempt, duration, result });
            }
            let success = successes.next()?;
            let result =
                if success.is_ignored { &DeliveryResult::Ignored } else { &DeliveryResult::Done };
            let duration = success.duration;
            Some(Attempt { event: success.event, number: success.attempt, duration, result })
        })
    }

    /// The well-formed sections that the handlers have emitted.
    pub fn emitted(&self) -> impl Iterator<Item = Records> {
        let joined = self.successes.joined().map(|joined| joined.records.clone());
        let listed = self.exceptions().flat_map(|outcome| outcome.result.emitted()).cloned();
        joined.into_iter().chain(self.successes.sections().chain(listed).flat_map(Records::parse))
    }

    /// Builds each outcome.
    pub fn into_vec(self) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(self.len());
        let mut successes = self.successes.outcomes();
        for (idx, exception) in self.exceptions {
            outcomes.extend(successes.by_ref().take((idx as usize).saturating_sub(outcomes.len())));
            outcomes.push(exception);
        }
        outcomes.extend(successes);
        outcomes
    }

    /// Whether the block is [well-formed](Successes::is_well_formed), and each exception has a place of its own.
    pub fn are_well_formed(&self) -> bool {
        self.successes.is_well_formed()
            && self.exceptions.is_sorted_by(|(before, _), (idx, _)| before < idx)
            && self.exceptions.last().is_none_or(|&(idx, _)| (idx as usize) < self.len())
    }
}

impl FromIterator<Outcome> for Outcomes {
    fn from_iter<I: IntoIterator<Item = Outcome>>(outcomes: I) -> Self {
        let mut builder = OutcomesBuilder::default();
        for outcome in outcomes {
            builder.push(outcome);
        }
        builder.finish()
    }
}

/// Collects the outcomes of a worker. Each one is written into the block while it is still in the processor's cache.
#[derive(Debug, Default)]
pub(super) struct OutcomesBuilder {
    successes: SuccessesBuilder,
    exceptions: Vec<(u32, Outcome)>,
    n_written: u32,
    /// The newest outcome, whose change the next event of its key may take over.
    last: Option<Outcome>,
}

impl OutcomesBuilder {
    pub(super) const fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(super) const fn last_mut(&mut self) -> Option<&mut Outcome> {
        self.last.as_mut()
    }

    pub(super) fn push(&mut self, outcome: Outcome) {
        self.write_last();
        self.last = Some(outcome);
    }

    pub(super) fn finish(mut self) -> Outcomes {
        self.write_last();
        Outcomes { successes: self.successes.finish(), exceptions: self.exceptions }
    }

    fn write_last(&mut self) {
        let Some(outcome) = self.last.take() else { return };
        if !self.successes.try_push(&outcome) {
            self.exceptions.push((self.n_written, outcome));
        }
        self.n_written += 1;
    }
}

#[cfg(test)]
#[path = "outcomes_test.rs"]
mod outcomes_test;
