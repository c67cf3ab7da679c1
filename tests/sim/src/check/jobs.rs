//! I49 and I51: the model of the steps that handlers have called and seen.
//!
//! A *job* is an event whose handler has steps. Each call of a step has a result of its own, so a record that takes the
//! place of another one shows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidings_types::layout::journal::{EndedJournal, JournalKey, RowKind};
use tidings_types::step::{OpenSteps, Step, StepResult};

use crate::workers::GroupEvent;

/// What the handlers of one event have done and seen.
#[derive(Debug, Default)]
struct KnownJob {
    key_prefix: Option<String>,
    /// The steps that a leader has confirmed, in the order in which handlers have learned of them.
    confirmed: Vec<Step>,
    called: BTreeSet<&'static str>,
}

/// The jobs of all groups.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    by_event: BTreeMap<GroupEvent, KnownJob>,
}

impl Jobs {
    /// The steps of an event that are confirmed, oldest first.
    pub(crate) fn confirmed(&self, event: GroupEvent) -> &[Step] {
        self.by_event.get(&event).map(|job| job.confirmed.as_slice()).unwrap_or_default()
    }

    /// Takes the reply to an opening.
    pub(crate) fn open(&mut self, event: GroupEvent, opened: &OpenSteps) -> Result<(), String> {
        let job = self.by_event.entry(event).or_default();
        let first = job.key_prefix.get_or_insert_with(|| opened.key_prefix.clone());
        if *first != opened.key_prefix {
            return Err(format!("I49: {event:?} had the key prefix {first}, and gets {opened:?}"));
        }
        opened.steps.iter().try_for_each(|step| self.confirm(event, step))
    }

    /// Takes a step that counts, as a leader has told a handler. Only values and handled failures are permanent.
    pub(crate) fn confirm(&mut self, event: GroupEvent, step: &Step) -> Result<(), String> {
        // A delayed reply may show a record that has changed since. `call` catches a step that was wrongly cleared.
        if !matches!(step.result, StepResult::Value(_)) && !step.history.is_handled {
            return Ok(());
        }
        let confirmed = &mut self.by_event.entry(event).or_default().confirmed;
        match confirmed.iter().find(|first| first.name == step.name) {
            Some(first) if first != step => {
                return Err(format!("I49: {event:?} had {first:?}, and gets {step:?}"));
            }
            Some(_) => {}
            None => confirmed.push(step.clone()),
        }
        Ok(())
    }

    /// Takes the failures after which a handler has recorded the start of another step. No redrive may clear them.
    pub(crate) fn confirm_handled(
        &mut self,
        event: GroupEvent,
        failures: Vec<Step>,
    ) -> Result<(), String> {
        for mut step in failures {
            step.history.is_handled = true;
            self.confirm(event, &step)?;
        }
        Ok(())
    }

    /// Takes the call of a step by an attempt at whose start `n_confirmed` steps were confirmed. Returns whether the
    /// call is a repeat. A handler that was replaced cannot know what its successor has recorded since.
    pub(crate) fn call(
        &mut self,
        event: GroupEvent,
        name: &'static str,
        n_confirmed: usize,
    ) -> Result<bool, String> {
        let job = self.by_event.entry(event).or_default();
        if let Some(step) = job.confirmed.iter().take(n_confirmed).find(|it| it.name == name) {
            return Err(format!("I49: {event:?} calls {step:?} again"));
        }
        Ok(!job.called.insert(name))
    }

    /// Checks the steps in the dead letter of an event.
    pub(crate) fn check_dead_letter(&self, event: GroupEvent, kept: &[Step]) -> Result<(), String> {
        match self.confirmed(event).iter().find(|step| !kept.contains(step)) {
            Some(step) => Err(format!("I51: the dead letter of {event:?} lacks {step:?}")),
            None => Ok(()),
        }
    }
}

/// Checks the step rows of a group without unsettled events: each ended journal has its results, each result has its
/// journal, and together they have the size that the state has counted.
pub(crate) fn check_step_rows(
    rows: impl IntoIterator<Item = (Bytes, Bytes)>,
    counted_bytes: u64,
) -> Result<(), String> {
    let mut results: BTreeMap<_, _> = rows.into_iter().collect();
    let mut disk_bytes = 0;
    for (key, value) in results.split_off(&RowKind::all_ended().start) {
        let topic = JournalKey::parse(&key).map_err(|why| why.to_string())?.topic;
        let journal = EndedJournal::parse(&value).map_err(|why| why.to_string())?.journal;
        disk_bytes += journal.disk_bytes();
        for number in 0..journal.outlines().len() as u16 {
            if journal.row_bytes(number).is_none() {
                continue;
            }
            let value = results.remove(&journal.key(topic, RowKind::Result { number }).encode());
            if journal.step(number, value).is_none() {
                return Err(format!("no result for step {number} of {journal:?}"));
            }
        }
    }
    if let Some(key) = results.keys().next() {
        return Err(format!("a step result without a journal: {:?}", JournalKey::parse(key)));
    }
    if disk_bytes != counted_bytes {
        return Err(format!("{disk_bytes} bytes of journals, but counts {counted_bytes}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{GroupId, TopicId};
    use tidings_types::offset::Offset;
    use tidings_types::step::StepHistory;

    use super::*;

    fn charge(json: &'static str) -> Step {
        Step {
            name: "charge".to_owned(),
            input_hash: None,
            result: StepResult::Value(json.into()),
            started_ms: 0,
            duration_ms: 0,
            attempt: 1,
            history: StepHistory::default(),
        }
    }

    #[test]
    fn a_confirmed_step_keeps_its_result_and_is_not_called_again() {
        let event =
            GroupEvent { group: GroupId::new(1), topic: TopicId::new(1), offset: Offset::ZERO };
        let mut jobs = Jobs::default();
        assert_eq!(jobs.call(event, "charge", 0), Ok(false));
        assert_eq!(jobs.confirm(event, &charge("1")), Ok(()));
        assert_eq!(jobs.call(event, "charge", 0), Ok(true), "this attempt began earlier");
        assert!(jobs.call(event, "charge", 1).is_err());
        assert!(jobs.confirm(event, &charge("2")).is_err());
        assert_eq!(jobs.check_dead_letter(event, &[charge("1")]), Ok(()));
        assert!(jobs.check_dead_letter(event, &[]).is_err());
    }

    #[test]
    fn a_failed_step_is_not_called_again_once_it_is_handled() {
        let event =
            GroupEvent { group: GroupId::new(1), topic: TopicId::new(1), offset: Offset::ZERO };
        let failed = Step { result: StepResult::Failed("401".to_owned()), ..charge("1") };
        let mut jobs = Jobs::default();
        assert_eq!(jobs.confirm(event, &failed), Ok(()));
        assert!(jobs.call(event, "charge", 1).is_ok(), "a redrive may clear it");
        assert_eq!(jobs.confirm_handled(event, vec![failed]), Ok(()));
        assert!(jobs.call(event, "charge", 1).is_err());
        assert!(jobs.confirm(event, &charge("2")).is_err());
    }
}
