//! Seek: moves a group's position on a topic.

use std::sync::Arc;
use std::time::Duration;

use tidings_api::SeekInfo;
use tidings_node::error::{CallError, CommandError};
use tidings_state::StateMachine;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::dead_letters::rows::{CONFLICTS_MAX, too_many_conflicts};
use crate::error::{FindError, SeekError};

/// How long a seek waits until no event of the group is in flight.
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// New position of a group on a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekTo {
    /// The first retained event.
    Start,
    /// After the newest event.
    End,
    /// The event at this offset.
    Offset(Offset),
    /// The first event that the log stored at this wall time or later, in milliseconds since 1970.
    /// The `time` that its publisher gave it does not count.
    Time(u64),
}

/// The group's subscription and the topic's offsets, as read before a seek.
#[derive(Clone, Copy, Debug)]
struct SeekContext {
    group: GroupId,
    topic: TopicId,
    start: Offset,
    end: Offset,
    ack_floor: Offset,
}

impl Admin {
    /// Moves a group's position on a topic. Earlier events are marked settled, later events are
    /// redelivered.
    ///
    /// Attempts of the redelivered events are reset, and their dead letters are discarded. Delivery
    /// to the group is suspended until no event is in flight; then the position is changed. A
    /// paused group stays paused.
    ///
    /// Cancel safe: the seek finishes even if the caller drops the future.
    ///
    /// # Errors
    /// If the group, topic or offset does not exist, handlers are still running after 5 s, or the
    /// command fails. The position is then unchanged.
    pub async fn seek(
        self: &Arc<Self>,
        group: &GroupName,
        topic: &TopicName,
        to: SeekTo,
        dry_run: bool,
    ) -> Result<SeekInfo, SeekError> {
        if dry_run {
            let context = self.context(group, topic).await?;
            let to = self.offset_of(context, topic, to).await?;
            return Ok(SeekInfo { dry_run, ..self.preview(context, topic, to).await?.0 });
        }
        let (admin, group, topic) = (Arc::clone(self), group.clone(), topic.clone());
        // Runs as a task, so that delivery stays suspended until the command is applied.
        let task = async move { admin.seek_now(&group, &topic, to).await };
        match self.node.core().spawn(task).await {
            Ok(result) => result,
            Err(_) => Err(FindError::Call(CallError::Stopped).into()),
        }
    }

    async fn seek_now(
        &self,
        group: &GroupName,
        topic: &TopicName,
        to: SeekTo,
    ) -> Result<SeekInfo, SeekError> {
        let id = self.context(group, topic).await?.group;
        // A successful seek resumes delivery itself. Resuming it a second time is harmless.
        let _suspension = self.control.suspend_delivery(id);
        if !self.wait_until_quiet(id).await? {
            return Err(SeekError::HandlersRunning {
                group: group.to_string(),
                waited_max: QUIET_TIMEOUT,
            });
        }
        // Events may have been settled or purged in the meantime.
        let context = self.context(group, topic).await?;
        let to = self.offset_of(context, topic, to).await?;
        for _ in 0..CONFLICTS_MAX {
            let (preview, dead_letters) = self.preview(context, topic, to).await?;
            let command =
                Command::Seek { group: context.group, topic: context.topic, to, dead_letters };
            if self.run_unless_changed(command).await?.is_some() {
                return Ok(preview);
            }
        }
        Err(too_many_conflicts().into())
    }

    async fn context(
        &self,
        group: &GroupName,
        topic: &TopicName,
    ) -> Result<SeekContext, FindError> {
        self.reader.check_in_log(topic)?;
        let view = self.find_group(group).await?;
        let name = topic.clone();
        let found = self.node.read_state(move |state| state.topic(state.topic_id(&name)?)).await?;
        let subscription = found.as_ref().and_then(|topic| {
            view.subscriptions.iter().find(|subscription| subscription.topic == topic.id)
        });
        let (Some(found), Some(subscription)) = (&found, subscription) else {
            let what = format!("subscription of group {group} to topic {topic}");
            return Err(FindError::NotFound { what });
        };
        let (group, topic) = (view.id, found.id);
        Ok(SeekContext {
            group,
            topic,
            start: found.start,
            end: found.end,
            ack_floor: subscription.floor,
        })
    }

    async fn offset_of(
        &self,
        context: SeekContext,
        topic: &TopicName,
        to: SeekTo,
    ) -> Result<Offset, SeekError> {
        let SeekContext { start, end, .. } = context;
        match to {
            SeekTo::Start => Ok(start),
            SeekTo::End => Ok(end),
            SeekTo::Time(time_ms) => {
                let found =
                    self.reader.first_stored_since(context.topic, start..end, time_ms).await;
                Ok(found.map_err(FindError::from)?)
            }
            SeekTo::Offset(to) if start <= to && to <= end => Ok(to),
            SeekTo::Offset(to) => {
                let [to, start, end] = [to, start, end].map(Offset::get);
                Err(SeekError::NoSuchOffset { topic: topic.to_string(), to, start, end })
            }
        }
    }

    /// The effect of a seek, and the dead letters that it deletes.
    async fn preview(
        &self,
        context: SeekContext,
        name: &TopicName,
        to: Offset,
    ) -> Result<(SeekInfo, DeadLetterCount), FindError> {
        let SeekContext { group, topic, start, end, ack_floor } = context;
        let count = self.count_from(group, (topic, to)).await?;
        let query = move |state: &StateMachine| {
            let settled = |events| state.n_settled(group, topic, events).unwrap_or_default();
            let n_dead_letters =
                count.totals.n_rows + state.n_redriven_from(group, topic, to) as u64;
            let n_before = to.get().saturating_sub(start.get());
            (settled(to..end), n_before.saturating_sub(settled(start..to)), n_dead_letters)
        };
        let (redelivers, skips, discards_dead_letters) = self.node.read_state(query).await?;
        let (topic, from, to) = (name.to_string(), ack_floor.get(), to.get());
        let dry_run = false;
        Ok((SeekInfo { topic, from, to, redelivers, skips, discards_dead_letters, dry_run }, count))
    }

    /// Waits until no event of a suspended group is in flight. Returns `false` after
    /// [`QUIET_TIMEOUT`].
    async fn wait_until_quiet(&self, group: GroupId) -> Result<bool, FindError> {
        let deadline = self.node.now() + QUIET_TIMEOUT;
        loop {
            let is_idle = self.reports.is_group_idle(group).await?;
            if is_idle.ok_or(CommandError::NotProposed)? {
                return Ok(true);
            }
            if deadline <= self.node.now() {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
