//! Seek: moves a group's position on a topic, or lets a stateful group start again.

use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::{ResetInfo, ResetRequest, ResetTopicInfo, SeekInfo};
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::{Control, DeliveryHold};
use tidings_node::handle::reports::Reports;
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::{SilenceRefused, StateMachine};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::{Command, ReplayEmits};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tokio::time::sleep;

use crate::admin::Admin;
use crate::dead_letters::rows::{CONFLICTS_MAX, too_many_conflicts};
use crate::dry_run::{self, run_or_preview, service_side_effects};
use crate::error::{FindError, SeekError};
use crate::rpcs::seek_terms::{SeekOptions, SeekTo};

/// How long a seek waits until no event of the group is in flight.
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The group's subscription and the topic's offsets, as read before a seek.
#[derive(Clone, Copy, Debug)]
struct SeekContext {
    group: GroupId,
    topic: TopicId,
    start: Offset,
    end: Offset,
    ack_floor: Offset,
    is_stateful: bool,
}

/// A seek as an operator has asked for it.
#[derive(Debug)]
struct Seek {
    group: GroupName,
    topic: TopicName,
    to: SeekTo,
    keeps_state: bool,
    emits: ReplayEmits,
}

/// The part of a [`ResetInfo`] that describes events.
#[derive(Debug, Default)]
struct ResetEvents {
    topics: Vec<ResetTopicInfo>,
    missing_timers: u64,
    /// A sentence for each topic whose events the rebuilt state may lack.
    gaps: Vec<String>,
}

/// The compacted and erased events from the target of a seek on.
#[derive(Clone, Copy, Debug)]
struct GapsAhead {
    /// The gaps below the ack floor of the group.
    n_settled: u64,
    n_unsettled: u64,
}

impl GapsAhead {
    fn add_to(self, seek: SeekInfo) -> SeekInfo {
        SeekInfo {
            redelivers: seek.redelivers.saturating_sub(self.n_settled),
            silent: seek.silent.saturating_sub(self.n_settled),
            missing: self.n_settled + self.n_unsettled,
            ..seek
        }
    }
}

/// Moves a group's position, or resets its state.
#[derive(Clone, Copy)]
pub struct Seeks<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    control: &'a Control,
}

impl Admin {
    pub const fn seeks(&self) -> Seeks<'_> {
        Seeks {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            control: &self.control,
        }
    }
}

impl Seeks<'_> {
    /// Moves a group's position on a topic. Earlier events are marked settled, later events are
    /// redelivered. Those that the group has handled before emit nothing.
    ///
    /// Attempts of the redelivered events are reset, and their dead letters are discarded. Delivery
    /// to the group is on hold until no event is in flight; then the position is changed. A
    /// paused group stays paused.
    ///
    /// Cancel safe: the seek finishes even if the caller drops the future.
    ///
    /// # Errors
    /// If the group, topic or offset does not exist, handlers are still running after 5 s, or the
    /// command fails. In a stateful group, also if an event would be redelivered, or the topic is its timer
    /// topic. Also if the emitted events cannot be left out. The position is then unchanged.
    pub async fn seek(
        self,
        group: &GroupName,
        topic: &TopicName,
        to: SeekTo,
        dry_run: bool,
    ) -> Result<SeekInfo, SeekError> {
        self.seek_with(group, topic, to, SeekOptions { dry_run, ..SeekOptions::default() }).await
    }

    /// Deletes the state, the timers and the dead letters of a stateful group, and delivers all retained events of
    /// its topics again. It waits for handlers, leaves out emitted events and is cancel safe, as [`Self::seek`].
    ///
    /// # Errors
    /// If the group does not exist or is not stateful, handlers are still running after 5 s, or the command fails. Also
    /// if the group would emit events again that it handles itself, or cannot leave out its emitted events, or if
    /// its topics have lost events and the request does not accept that. A dry run only reports such a gap.
    pub async fn reset_state(
        self,
        name: &GroupName,
        ResetRequest { emit_again, accept_gap, dry_run }: ResetRequest,
    ) -> Result<ResetInfo, SeekError> {
        let emits = ReplayEmits::from_flag(emit_again);
        let (group, preview) = self.preview_reset(name, emits).await?;
        // Counting can read many events, so it comes before delivery is on hold.
        let ResetEvents { topics, missing_timers, gaps } = self.reset_events(name, emits).await?;
        let has_gap = !gaps.is_empty();
        let command = Command::ResetState { group, emits };
        if dry_run {
            let also_discards =
                service_side_effects(dry_run::preview(self.node, &command, true).await?);
            return Ok(ResetInfo {
                also_discards,
                topics,
                missing_timers,
                has_gap,
                dry_run,
                ..preview
            });
        }
        if has_gap && !accept_gap {
            return Err(SeekError::Gap { group: name.to_string(), gaps: gaps.join(", and ") });
        }
        let admin = self.admin.shared();
        let name = name.clone();
        self.run_to_end(async move {
            let _hold = admin.seeks().hold_delivery(group, &name).await?;
            let (_, done) = admin.seeks().preview_reset(&name, emits).await?;
            let also_discards =
                service_side_effects(run_or_preview(&admin.node, command, false).await?);
            Ok(ResetInfo { also_discards, topics, missing_timers, has_gap, ..done })
        })
        .await
    }

    /// As [`Self::seek`], with the consent of the operator to effects that happen a second time.
    ///
    /// # Errors
    /// The errors of [`Self::seek`] that the options do not allow.
    pub async fn seek_with(
        self,
        group: &GroupName,
        topic: &TopicName,
        to: SeekTo,
        SeekOptions { keeps_state, emits, dry_run }: SeekOptions,
    ) -> Result<SeekInfo, SeekError> {
        let seek = Seek { group: group.clone(), topic: topic.clone(), to, keeps_state, emits };
        let context = self.context(&seek).await?;
        let to = self.offset_of(context, &seek.topic, seek.to).await?;
        // Counting can read many events, so it comes before delivery is on hold.
        let gaps = self.count_gaps(context, to).await?;
        // A seek that needs the consent of the operator is refused before it interrupts delivery.
        if dry_run || context.is_stateful {
            let (preview, _) = self.preview(context, &seek, to, dry_run).await?;
            if dry_run {
                return Ok(gaps.add_to(preview));
            }
        }
        let admin = self.admin.shared();
        let done =
            self.run_to_end(async move { admin.seeks().seek_now(context.group, &seek).await });
        Ok(gaps.add_to(done.await?))
    }

    async fn count_gaps(self, context: SeekContext, to: Offset) -> Result<GapsAhead, FindError> {
        let floor = context.ack_floor.max(to);
        Ok(GapsAhead {
            n_settled: self.reader.count_gaps(context.topic, to..floor).await?,
            n_unsettled: self.reader.count_gaps(context.topic, floor..context.end).await?,
        })
    }

    /// Runs a task that goes on without its caller, so that delivery stays on hold until its command is applied.
    pub(crate) async fn run_to_end<T: Send + 'static>(
        self,
        task: impl Future<Output = Result<T, SeekError>> + Send + 'static,
    ) -> Result<T, SeekError> {
        self.node.core().spawn(task).await.map_err(|_| FindError::Call(CallError::Stopped))?
    }

    async fn seek_now(self, group: GroupId, seek: &Seek) -> Result<SeekInfo, SeekError> {
        let _hold = self.hold_delivery(group, &seek.group).await?;
        // Events may have been settled or purged in the meantime.
        let context = self.context(seek).await?;
        let to = self.offset_of(context, &seek.topic, seek.to).await?;
        for _ in 0..CONFLICTS_MAX {
            let (preview, command) = self.preview(context, seek, to, false).await?;
            if self.admin.dead_letters().run_unless_changed(command).await?.is_some() {
                return Ok(preview);
            }
        }
        Err(too_many_conflicts().into())
    }

    async fn context(self, Seek { group, topic, .. }: &Seek) -> Result<SeekContext, SeekError> {
        self.reader.check_in_log(topic).map_err(FindError::from)?;
        let view = self.admin.groups().find(group).await?;
        let is_stateful = view.state.is_some();
        if is_stateful && view.name.is_timer_topic(topic) {
            return Err(SeekError::TimerTopic {
                group: group.to_string(),
                topic: topic.to_string(),
            });
        }
        let name = topic.clone();
        let found = self.node.read_state(move |state| state.topic(state.topic_id(&name)?));
        let found = found.await.map_err(FindError::from)?;
        let subscription = found.as_ref().and_then(|topic| {
            view.subscriptions.iter().find(|subscription| subscription.topic == topic.id)
        });
        let (Some(found), Some(subscription)) = (&found, subscription) else {
            let what = format!("subscription of service {group} to topic {topic}");
            return Err(FindError::NotFound { what }.into());
        };
        let group = view.id;
        let topic = found.id;
        Ok(SeekContext {
            group,
            topic,
            start: found.start,
            end: found.end,
            ack_floor: subscription.floor,
            is_stateful,
        })
    }

    async fn offset_of(
        self,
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

    /// The effect of a seek, and its command.
    async fn preview(
        self,
        context: SeekContext,
        seek: &Seek,
        to: Offset,
        dry_run: bool,
    ) -> Result<(SeekInfo, Command), SeekError> {
        let SeekContext { group, topic, start, end, ack_floor, is_stateful } = context;
        let count = self
            .admin
            .dead_letters()
            .count_from(group, TopicOffset::new(topic, to))
            .await
            .map_err(FindError::from)?;
        let query = move |state: &StateMachine| {
            let settled =
                |events| state.subscriptions().n_settled(group, topic, events).unwrap_or_default();
            let n_dead_letters =
                count.totals.n_rows + state.dead_letters().n_redriven_from(group, topic, to) as u64;
            let n_before = to.get().saturating_sub(start.get());
            (settled(to..end), n_before.saturating_sub(settled(start..to)), n_dead_letters)
        };
        let (n_settled, skips, discards_dead_letters) =
            self.node.read_state(query).await.map_err(FindError::from)?;
        let target = TopicOffset::new(topic, to);
        let (cancelled, forgotten) = self.count_cancelled(group, target).await?;
        let redelivers = n_settled.saturating_sub(cancelled);
        if is_stateful && redelivers > 0 && !seek.keeps_state {
            let group = seek.group.to_string();
            return Err(SeekError::AppliesTwice { group, n_events: redelivers });
        }
        self.check_cancellations(group, &seek.group, target).await?;
        let silent = self.count_silent(group, &seek.group, &seek.topic, target, seek.emits).await?;
        let &Seek { keeps_state, emits, .. } = seek;
        let command = Command::Seek { group, topic, to, dead_letters: count, keeps_state, emits };
        let discarded = dry_run::preview(self.node, &command, dry_run).await?;
        let topic = seek.topic.to_string();
        let from = ack_floor.get();
        let to = to.get();
        let info = SeekInfo {
            cell: self.admin.cells().number_if_cell(),
            cells: Vec::new(),
            topic,
            from,
            to,
            redelivers,
            silent,
            cancelled,
            forgotten,
            skips,
            missing: 0,
            discards_dead_letters,
            also_discards: service_side_effects(discarded),
            dry_run,
        };
        Ok((info, command))
    }

    async fn preview_reset(
        self,
        name: &GroupName,
        emits: ReplayEmits,
    ) -> Result<(GroupId, ResetInfo), SeekError> {
        let group = self.admin.groups().find(name).await?;
        let totals =
            group.state.ok_or_else(|| SeekError::NotStateful { group: name.to_string() })?;
        let id = group.id;
        let service = name.to_string();
        for subscription in &group.subscriptions {
            self.check_cancellations(id, name, TopicOffset::new(subscription.topic, Offset::ZERO))
                .await?;
        }
        let query = move |state: &StateMachine| check_reset(state, id, service, emits);
        self.node.read_state(query).await.map_err(FindError::from)??;
        let info = ResetInfo {
            cell: self.admin.cells().number_if_cell(),
            deletes_keys: totals.n_keys,
            discards_dead_letters: (group.n_dead + group.n_redriven) as u64,
            also_discards: Vec::new(),
            topics: Vec::new(),
            missing_timers: 0,
            has_gap: false,
            dry_run: false,
        };
        Ok((group.id, info))
    }

    /// The events from which a reset would build the state, and the events that it would lack.
    async fn reset_events(
        self,
        name: &GroupName,
        emits: ReplayEmits,
    ) -> Result<ResetEvents, SeekError> {
        let group = self.admin.groups().find(name).await?;
        let ids: Vec<_> = group.subscriptions.iter().map(|it| it.topic).collect();
        let query = move |state: &StateMachine| {
            let with_moves = |id| Some((state.topic(id)?, has_moved_keys(state, id)));
            ids.into_iter().filter_map(with_moves).collect::<Vec<_>>()
        };
        let mut events = ResetEvents::default();
        for (topic, has_moved_keys) in self.node.read_state(query).await.map_err(FindError::from)? {
            let start = TopicOffset::new(topic.id, topic.start);
            let n_silent = self.count_silent(group.id, name, &topic.name, start, emits).await?;
            if group.name.is_timer_topic(&topic.name) {
                events.missing_timers = topic.start.get();
                continue;
            }
            if topic.name.is_keyed_topic() {
                let id = topic.id;
                let n_lost = self.node.read_state(move |state| state.replays().n_lost_copies(id));
                let n_lost = n_lost.await.map_err(FindError::from)?;
                if n_lost > 0 && emits == ReplayEmits::Once {
                    events.gaps.push(format!(
                        "retention removed {n_lost} of the copies for key_by in {}",
                        topic.name
                    ));
                }
                continue;
            }
            let n_gaps = self.reader.count_gaps(topic.id, topic.start..topic.end).await;
            let n_gaps = n_gaps.map_err(FindError::from)?;
            let (cancelled, forgotten) = self.count_cancelled(group.id, start).await?;
            let missing = topic.start.get() + n_gaps;
            let shown = topic.name.shown();
            if missing > 0 {
                events.gaps.push(format!(
                    "retention, compaction or erasure removed {missing} of the events in {shown}"
                ));
            } else if has_moved_keys {
                events.gaps.push(format!(
                    "keys of {shown} have moved here from a cell that may have deleted some of their events"
                ));
            }
            events.topics.push(ResetTopicInfo {
                topic: topic.name.to_string(),
                delivers: topic.end.since(topic.start).saturating_sub(n_gaps + cancelled),
                cancelled,
                forgotten,
                silent: n_silent.saturating_sub(n_gaps),
                missing,
            });
        }
        Ok(events)
    }

    /// Rejects a replay from `to` on that would run a cancelled event, or drop its compensation.
    async fn check_cancellations(
        self,
        group: GroupId,
        name: &GroupName,
        to: TopicOffset,
    ) -> Result<(), SeekError> {
        let cancelling = self.admin.dead_letters().first_cancelling(group, to).await?;
        let name = name.to_string();
        let check = move |state: &StateMachine| {
            let shown = |TopicOffset { topic, offset }| {
                format!("{}@{offset}", state.topic_name(topic).map_or("", TopicName::shown))
            };
            if let Some(end) = state.replays().lost_cancellations(group, to) {
                return Err(SeekError::CancellationsForgotten { group: name, below: shown(end) });
            }
            if let Some(event) = cancelling {
                return Err(SeekError::UnfinishedCompensation { group: name, event: shown(event) });
            }
            Ok(())
        };
        self.node.read_state(check).await.map_err(FindError::from)?
    }

    /// The events from `to` on that stay cancelled, and those whose cancellations may be forgotten.
    async fn count_cancelled(
        self,
        group: GroupId,
        to: TopicOffset,
    ) -> Result<(u64, u64), FindError> {
        let query = move |state: &StateMachine| {
            (state.replays().n_cancelled(group, to), state.replays().n_forgotten(group, to))
        };
        Ok(self.node.read_state(query).await?)
    }

    /// The offsets from `to` on whose events would emit nothing after a seek there.
    async fn count_silent(
        self,
        group: GroupId,
        name: &GroupName,
        topic: &TopicName,
        to: TopicOffset,
        emits: ReplayEmits,
    ) -> Result<u64, SeekError> {
        let query =
            move |state: &StateMachine| state.replays().n_silent_after_seek(group, to, emits);
        let counted = self.node.read_state(query).await.map_err(FindError::from)?;
        counted.map_err(|refused| match refused {
            SilenceRefused::Asks => SeekError::Asks { group: name.to_string() },
            SilenceRefused::Forgotten { below } => SeekError::HandledEventsForgotten {
                group: name.to_string(),
                topic: topic.to_string(),
                below: below.get(),
            },
        })
    }

    /// Puts delivery to a group on hold, and waits until none of its events is in flight. A successful seek resumes
    /// delivery itself; resuming it a second time is harmless.
    async fn hold_delivery(
        self,
        group: GroupId,
        name: &GroupName,
    ) -> Result<DeliveryHold, SeekError> {
        let hold = self.control.hold_delivery(group);
        let deadline = self.node.now() + QUIET_TIMEOUT;
        loop {
            let is_idle = self.reports.is_group_idle(group).await.map_err(FindError::from)?;
            if is_idle.ok_or(FindError::Command(CommandError::NotProposed))? {
                return Ok(hold);
            }
            if self.node.now() >= deadline {
                let group = name.to_string();
                let waited_max = QUIET_TIMEOUT;
                return Err(SeekError::HandlersRunning { group, waited_max });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether this cell has taken over keys of the topic. A move does not say how much of their history was left.
fn has_moved_keys(state: &StateMachine, topic: TopicId) -> bool {
    let Some(ownership) = state.cells().ownership() else { return false };
    state.cells().is_shared(topic)
        && ownership
            .tenures()
            .any(|(partition, tenure)| ownership.owns(partition) && tenure.epoch > 0)
}

/// Rejects the resets that no single topic is to blame for.
fn check_reset(
    state: &StateMachine,
    id: GroupId,
    group: String,
    emits: ReplayEmits,
) -> Result<(), SeekError> {
    let silent_replay = state.replays().check_full_replay(id, ReplayEmits::Once);
    if silent_replay == Err(SilenceRefused::Asks) {
        return Err(SeekError::Asks { group });
    }
    let lacks_timers = state.replays().lacks_moved_timers(id);
    let can_be_silent =
        silent_replay.is_ok() && !lacks_timers && !state.replays().may_copy_twice(id);
    if state.replays().shares_copies(id) && (emits == ReplayEmits::Again || !can_be_silent) {
        return Err(SeekError::SharesCopies { group });
    }
    if state.groups().handles_own_events(id) {
        if silent_replay.is_err() || lacks_timers {
            return Err(SeekError::CannotBeReset { group });
        }
        if emits == ReplayEmits::Again {
            return Err(SeekError::HandlesOwnEvents { group });
        }
    }
    if lacks_timers && emits == ReplayEmits::Once {
        return Err(SeekError::MovedTimers { group });
    }
    Ok(())
}
