//! Counts, redrives or discards any number of dead letters, in steps of about a second.
//!
//! The caller keeps the progress as a cursor, so any node can do the next step, and a step can be repeated.
//! The cursor has a cut-off: dead letters that were added after the first step began are left alone. So an
//! event that fails again is not redriven again, and the work ends while new dead letters keep coming.

use std::fmt;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow, n_with_capacity_for_steps};
use tidings_types::limits::DEAD_LETTER_BYTES_MAX;
use tidings_types::name::GroupName;
use tidings_types::offset::{EventPosition, LogIndex, Offset};
use tidings_types::retry::RetryClass;
use tokio::time::sleep;

use crate::dead_letters::handle::DeadLetters;
use crate::dead_letters::rows::Scope;
use crate::dead_letters::selection::{DeadLetterFilter, DeadLetterSelection};
use crate::error::FindError;

/// The time after which a step starts no further command.
const STEP_MAX: Duration = Duration::from_secs(1);
/// The pause while the window of redriven events is full, or after a conflict with another operator.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The action on each selected dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BulkAction {
    /// Changes nothing.
    Count,
    /// Delivers the event again, starting at attempt 1.
    Redrive,
    /// Deletes the dead letter and its payload permanently.
    Discard,
}

/// The progress of an action. Its text is opaque to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BulkCursor {
    /// Wall time of the first step, in milliseconds since 1970. Ages in a filter must count back from it.
    pub began_ms: u64,
    /// A hash of the id of the cluster. After a restore, the cut-off would include new dead letters.
    cluster: u64,
    /// The last log entry that the action covers. Dead letters of later entries are left alone.
    cut_off: LogIndex,
    /// The last dead letter that is done or not selected.
    after: Option<DeadLetterKey>,
}

/// The result of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BulkStep {
    /// Number of dead letters that this step has counted, redriven or discarded.
    pub n_done: u32,
    /// The start of the next step; `None` if the action is complete. It is the cursor of this step if a
    /// redrive has only waited for capacity.
    pub next: Option<BulkCursor>,
}

/// An action on the selected dead letters of a group.
struct Work {
    action: BulkAction,
    group: GroupId,
    scope: Scope,
    filter: DeadLetterFilter,
    n_max: u32,
    began_ms: u64,
}

impl DeadLetters<'_> {
    /// Counts the selected dead letters.
    ///
    /// # Errors
    /// As [`Self::bulk_step`].
    pub async fn count(
        self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        self.all_steps(BulkAction::Count, group, selection).await
    }

    /// Delivers dead letters again, and returns their number. If they exceed the window of redriven events,
    /// it waits for as long as the group needs to settle the earlier events.
    ///
    /// # Errors
    /// As [`Self::bulk_step`].
    pub async fn redrive(
        self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        self.all_steps(BulkAction::Redrive, group, selection).await
    }

    /// Deletes dead letters permanently, and returns their number.
    ///
    /// # Errors
    /// As [`Self::bulk_step`].
    pub async fn discard(
        self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        self.all_steps(BulkAction::Discard, group, selection).await
    }

    async fn all_steps(
        self,
        action: BulkAction,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        let mut n_done = 0;
        let mut cursor = None;
        loop {
            let step = self.bulk_step(action, group, selection.clone(), cursor, u32::MAX).await?;
            n_done += step.n_done;
            cursor = step.next;
            if cursor.is_none() {
                return Ok(n_done);
            }
        }
    }

    /// Acts on at most `n_max` selected dead letters. `cursor` is [`BulkStep::next`] of the previous step.
    ///
    /// # Errors
    /// If the group does not exist, the store cannot be read, or a command fails. Nothing was changed,
    /// unless the error says that the outcome is unknown.
    pub async fn bulk_step(
        self,
        action: BulkAction,
        group: &GroupName,
        selection: DeadLetterSelection,
        cursor: Option<BulkCursor>,
        n_max: u32,
    ) -> Result<BulkStep, FindError> {
        let group = self.admin.groups().find(group).await?.id;
        let deadline = self.node.now() + STEP_MAX;
        if cursor.is_some_and(|cursor| cursor.cluster != self.cluster_hash()) {
            let what = "the cursor".to_owned();
            let cluster = self.node.cluster_id();
            return Err(FindError::OtherHistory { what, cluster, start: None });
        }
        let everything = DeadLetterFilter::default();
        let (scope, filter) = match selection {
            DeadLetterSelection::All => (self.scope_of(group, None).await?, everything),
            DeadLetterSelection::These(events) => {
                (Scope::Positions(self.with_topic_ids(group, events).await?.into()), everything)
            }
            DeadLetterSelection::Where(filter) => {
                (self.scope_of(group, filter.topic.clone()).await?, filter)
            }
        };
        let began_ms = cursor.map_or_else(|| self.node.wall_ms(), |cursor| cursor.began_ms);
        let work = Work { action, group, scope, filter, n_max, began_ms };
        let mut step = BulkStep { n_done: 0, next: cursor };
        loop {
            step = match self.work_on_chunk(&work, step).await {
                Ok(step) => step,
                // The caller must learn of the work that is done. Its next step gets the error.
                Err(error) if step.n_done > 0 && error.retry() != RetryClass::Unknown => {
                    return Ok(step);
                }
                Err(error) => return Err(error),
            };
            if step.next.is_none() || step.n_done >= n_max || self.node.now() >= deadline {
                return Ok(step);
            }
        }
    }

    fn cluster_hash(self) -> u64 {
        key_hash(self.node.cluster_id().as_bytes(), "")
    }

    /// Continues a step with the next rows.
    async fn work_on_chunk(self, work: &Work, step: BulkStep) -> Result<BulkStep, FindError> {
        let after = step.next.and_then(|cursor| cursor.after);
        let mut chunk = self.read_chunk(work.group, &work.scope, after).await?;
        let cut_off = step.next.map_or(chunk.read_at, |cursor| cursor.cut_off);
        chunk.rows.retain(|row| row.added_at <= cut_off && work.filter.matches(row));
        let n_wanted = chunk.rows.len().min((work.n_max - step.n_done) as usize);
        let (wanted, _) = chunk.rows.split_at(n_wanted);
        let n_done = self.act(work, chunk.read_at, wanted).await?;
        let cluster = self.cluster_hash();
        let cursor = |after| BulkCursor { began_ms: work.began_ms, cluster, cut_off, after };
        let next = if n_done as usize == chunk.rows.len() {
            chunk.next.map(|last| cursor(Some(last)))
        } else if let Some(last) = wanted.iter().take(n_done as usize).next_back() {
            Some(cursor(Some(last.key())))
        } else {
            sleep(POLL_INTERVAL).await;
            Some(cursor(after))
        };
        Ok(BulkStep { n_done: step.n_done + n_done, next })
    }

    /// Acts on the first rows, and returns their number.
    async fn act(
        self,
        &Work { action, group, .. }: &Work,
        read_at: LogIndex,
        rows: &[DeadLetterRow],
    ) -> Result<u32, FindError> {
        let command = match action {
            _ if rows.is_empty() => return Ok(0),
            BulkAction::Count => return Ok(rows.len() as u32),
            BulkAction::Discard => {
                let dead_letters = rows.iter().map(|row| (row.key(), row.n_bytes())).collect();
                Command::DiscardDeadLetters { group, read_at, dead_letters }
            }
            BulkAction::Redrive => {
                // Rows that do not fit into the window would only fill the log.
                let capacity = self
                    .node
                    .read_state(move |state| state.dead_letters().redrive_capacity(group))
                    .await?;
                let mut capacity =
                    capacity.ok_or(CommandError::from(Refused::NoSuchGroup { group }))?;
                capacity.n_bytes = capacity.n_bytes.min(DEAD_LETTER_BYTES_MAX as u64);
                let (fitting, _) = rows.split_at(capacity.n_fitting(rows));
                let step_bytes =
                    self.node.read_state(move |it| it.steps().free_bytes(group)).await?;
                let (fitting, _) = fitting.split_at(n_with_capacity_for_steps(fitting, step_bytes));
                if fitting.is_empty() {
                    return Ok(0);
                }
                Command::Redrive { group, read_at, dead_letters: fitting.to_vec() }
            }
        };
        match self.run_unless_changed(command).await? {
            Some(CommandReply::Redriven(n_done) | CommandReply::Discarded(n_done)) => Ok(n_done),
            Some(_) => Err(CommandError::Unknown.into()),
            None => Ok(0),
        }
    }
}

impl BulkCursor {
    /// Parses the text that `Display` writes. `None` if the text is not a cursor.
    pub fn parse(text: &str) -> Option<Self> {
        let numbers: Vec<u64> = text.split('-').map(|it| it.parse().ok()).collect::<Option<_>>()?;
        let (&[began_ms, cluster, cut_off], key) = numbers.split_first_chunk()?;
        let after = match *key {
            [] => None,
            [topic, partition, position, offset] => Some(DeadLetterKey {
                topic: TopicId::new(topic.try_into().ok()?),
                position: EventPosition::new(partition.try_into().ok()?, position),
                offset: Offset::new(offset),
            }),
            _ => return None,
        };
        Some(Self { began_ms, cluster, cut_off: LogIndex::new(cut_off), after })
    }
}

impl fmt::Display for BulkCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.began_ms, self.cluster, self.cut_off.get())?;
        let Some(DeadLetterKey { topic, position, offset }) = self.after else { return Ok(()) };
        let partition = position.partition;
        let position = position.offset.get();
        write!(f, "-{}-{partition}-{position}-{}", topic.get(), offset.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_read_from_its_text() {
        for text in ["9-8-7", "9-8-7-1-2-3-4"] {
            assert_eq!(BulkCursor::parse(text).unwrap().to_string(), text);
        }
        for bad in ["", "x", "9", "9-", "9-8-7-1", "9-8-7-1-2-3-4-5", "9-8-7-4294967296-2-3-4"] {
            assert_eq!(BulkCursor::parse(bad), None, "{bad}");
        }
    }
}
