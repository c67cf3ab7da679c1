//! The steps of an erasure, in the order that leaves no data of its keys behind.
//!
//! ```text
//!   hold the keys ─▶ settle or refuse unhandled events ─▶ the cut ─▶ remove rows ─▶ Erase ─▶ release the keys
//! ```
//!
//! The *cut* is an entry at which no handler can still commit anything for the keys. Everything up to it is
//! erased. Events after it wait for the end of the hold, and so start from an empty state. Nothing here is durable:
//! if the term ends, the caller repeats all steps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_api::{EraseInfo, UnknownKeyInfo};
use tidings_node::handle::control::KeyHold;
use tidings_state_machine::StateMachine;
use tidings_types::cron::ScheduleChange;
use tidings_types::data_kind::DataKind;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::erasure::ErasureCut;
use tidings_types::layout::command::Command;
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::seam::millis;
use tokio::time::sleep;
use tracing::info;

use crate::admin::{Admin, first_and_count};
use crate::erasures::Erasures;
use crate::erasures::brokers::copies_at_brokers;
use crate::erasures::eraser::{Eraser, RETRY_INTERVAL};
use crate::erasures::search::{BacklogSearch, Unhandled};
use crate::erasures::selection::stateful_groups;
use crate::erasures::tally::Found;
use crate::error::{EraseError, FindError};
use crate::rpcs::nodes::ForgetErased;
use crate::view::VIEW_TIMEOUT;

/// How long an erasure waits for unhandled events. A healthy group handles an event within this time, so such an event
/// refuses no erasure.
const HANDLING_WAIT: Duration = Duration::from_secs(1);
/// The same in a cell, which records only after a pause that it has sent an event to its owner.
const CELL_HANDLING_WAIT: Duration = Duration::from_secs(3);
/// The events of one [`Command::SkipEvents`], which looks for each of them in every group.
const SKIPPED_EVENTS_MAX: usize = 1_000;
/// Subscriptions that an error names.
const NAMED_MAX: usize = 5;

/// The state at the cut, and the hold that keeps the data of the keys as it was then.
type Cut = (Box<StateMachine>, KeyHold);

impl Eraser {
    pub(super) async fn run_steps(&self) -> Result<EraseInfo, EraseError> {
        let scope = self.scope_with_reports().await?;
        Arc::new(self.with_scope(scope)).run_in_scope().await
    }

    async fn run_in_scope(self: &Arc<Self>) -> Result<EraseInfo, EraseError> {
        let state = self.state().await?;
        state.erasures().check_capacity(&self.scope).map_err(|it| FindError::Command(it.into()))?;
        if !self.request.dry_run {
            // The log would refuse it too, but only after some of its data is gone.
            let no_move = state.moves().check_no_move().map_err(Refused::from);
            no_move.map_err(|it| FindError::Command(it.into()))?;
        }
        if self.counts_events() {
            self.count_events(&state).await.map_err(FindError::from)?;
        }
        let unknown_keys = self.find_unknown_keys(&state).await.map_err(FindError::from)?;
        // The long part of the search needs no hold.
        let mut search = BacklogSearch::default();
        let (state, unhandled) = self.search(&mut search).await?;
        if self.request.dry_run {
            self.count_unhandled(&unhandled);
            self.take_data(&state).await?;
            return Ok(self.describe(&state, None, unknown_keys));
        }
        let (cut, hold) = if self.request.discard_unhandled {
            self.cut_by_skipping(&mut search).await.map_err(interrupted)?
        } else {
            self.cut_when_handled(&mut search).await?
        };
        let index = self.erase(&cut).await.map_err(interrupted)?;
        drop(hold);
        let through = cut.applied();
        let is_erasing = move |state: &StateMachine| state.asks().is_erasing(through);
        // Asks that wait for the hold can pause the loading of spilled asks, so this comes after it.
        while self.admin.node.read_state(is_erasing).await.map_err(FindError::from)? {
            sleep(RETRY_INTERVAL).await;
        }
        info!(id = index.get(), n_keys = self.scope.keys.len(), "keys were erased");
        // Reads of data catch up by themselves, but the status of a node does not.
        self.admin.control.call_peers(&ForgetErased, VIEW_TIMEOUT).await;
        self.admin.erasures().forget_erased().await;
        Ok(self.describe(&cut, Some(index), unknown_keys))
    }

    /// Makes the cut after it has skipped the unhandled events of the keys. The first round ends the work that was
    /// under way. The second round finds the events that it has emitted.
    async fn cut_by_skipping(&self, search: &mut BacklogSearch) -> Result<Cut, FindError> {
        let hold = self.hold().await?;
        let (state, unhandled) = self.search(search).await?;
        self.count_steps(&state);
        self.skip(unhandled).await?;
        let (cut, unhandled) = self.search(search).await?;
        self.skip(unhandled).await?;
        Ok((cut, hold))
    }

    /// Makes the cut once all events of the keys are handled, and refuses the erasure if that takes too long. It
    /// removes nothing.
    async fn cut_when_handled(&self, search: &mut BacklogSearch) -> Result<Cut, EraseError> {
        let is_cell = self.admin.node.cell_number() > 0;
        let deadline =
            self.admin.node.now() + if is_cell { CELL_HANDLING_WAIT } else { HANDLING_WAIT };
        loop {
            let (_, mut unhandled) = self.search(search).await?;
            if unhandled.is_empty() {
                let hold = self.hold().await?;
                let (cut, arrived) = self.search(search).await?;
                if arrived.is_empty() {
                    return Ok((cut, hold));
                }
                unhandled = arrived;
            }
            if self.admin.node.now() >= deadline {
                return Err(self.refusal(&unhandled));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn hold(&self) -> Result<KeyHold, FindError> {
        let hold = self.admin.control.hold_keys(self.scope.clone());
        // Timers and scheduled events that were proposed before the hold are in their topics after any later command.
        self.run(Command::SkipEvents { events: Vec::new() }).await?;
        Ok(hold)
    }

    async fn search(
        &self,
        search: &mut BacklogSearch,
    ) -> Result<(Box<StateMachine>, Unhandled), FindError> {
        let state = self.state().await?;
        let unhandled = search.find(self, &state).await?;
        Ok((state, unhandled))
    }

    async fn skip(&self, unhandled: Unhandled) -> Result<(), FindError> {
        self.count_unhandled(&unhandled);
        let events: BTreeSet<_> = unhandled.into_iter().map(|(_, event)| event).collect();
        for events in Vec::from_iter(events).chunks(SKIPPED_EVENTS_MAX) {
            self.run(Command::SkipEvents { events: events.to_vec() }).await?;
        }
        Ok(())
    }

    async fn erase(self: &Arc<Self>, cut: &StateMachine) -> Result<LogIndex, FindError> {
        let command = Command::Erase {
            scope: self.scope.clone(),
            through: cut.applied(),
            cut: ErasureCut {
                last_scheduled: cut.scheduled().last_sequence(),
                wall_ms: self.admin.node.wall_ms(),
            },
            is_urgent: self.request.wipe_now,
        };
        self.take_data(cut).await?;
        let reply = self.run(command).await?;
        let CommandReply::Erased(index) = reply else { return Err(CommandError::Unknown.into()) };
        // Another leader would have let the keys go on too early.
        self.state().await.map(|_| index)
    }

    /// Counts all data besides events. Unless this is a dry run, it removes all that [`Command::Erase`] does not.
    async fn take_data(self: &Arc<Self>, cut: &StateMachine) -> Result<(), FindError> {
        for &kind in DataKind::ALL {
            match kind {
                DataKind::Schedules => self.take_schedules(cut).await?,
                DataKind::ScheduledEvents => self.take_all_scheduled(cut).await?,
                DataKind::DeadLetters => self.take_all_dead_letters(cut).await?,
                DataKind::States => self.take_all_states(cut).await?,
                // They leave with their states, and are counted there.
                DataKind::Entries => {}
                DataKind::Requests => {
                    for (group, TopicOffset { topic, .. }) in cut.requests().in_scope(&self.scope) {
                        self.count(Found::in_subscription(kind, topic, group), 1);
                    }
                }
                DataKind::Steps => {
                    // The cut has settled the events, so only a dry run finds any of these.
                    self.count_steps(cut);
                    self.take_all_ended_journals(cut).await?;
                }
                DataKind::Asks => {
                    self.count_open_asks(cut).await?;
                    self.take_all_complete_asks(cut).await?;
                }
                // The command hides the first three and clears the fourth. The cut has settled the fifth, timers
                // leave with their states, and audit records have no keys.
                DataKind::Events
                | DataKind::TimerEvents
                | DataKind::RefusalReports
                | DataKind::ErrorTexts
                | DataKind::UnhandledEvents
                | DataKind::Timers
                | DataKind::AuditRecords => {}
            }
        }
        Ok(())
    }

    async fn count_open_asks(&self, cut: &StateMachine) -> Result<(), FindError> {
        let scope = self.scope.clone();
        let in_memory = Vec::from_iter(cut.asks().in_scope(&scope));
        let spilled = cut.asks().spilled(None);
        let search =
            self.admin.reader.search_spilled_asks(spilled, in_memory, move |counts, asks| {
                counts.extend(asks.in_scope(&scope));
            });
        let (counts, _) = search.await?;
        for (group, n_found) in counts {
            self.count(Found::in_group(DataKind::Asks, group), n_found);
        }
        Ok(())
    }

    async fn take_schedules(&self, cut: &StateMachine) -> Result<(), FindError> {
        for (name, schedule) in cut.cron().schedules() {
            let definition = &schedule.definition;
            // The schedule of a service is a part of its code.
            if definition.group.is_none()
                && self.scope.has_topic(definition.topic)
                && self.request.keys.contains(&definition.event.key)
            {
                self.count(Found::in_topic(DataKind::Schedules, definition.topic), 1);
                if !self.request.dry_run {
                    self.run(Command::ChangeCron(ScheduleChange::Remove { name: name.clone() }))
                        .await?;
                }
            }
        }
        Ok(())
    }

    fn counts_events(&self) -> bool {
        self.request.count_events.unwrap_or(self.request.dry_run)
    }

    /// Counts the events that have steps.
    fn count_steps(&self, state: &StateMachine) {
        for (group, TopicOffset { topic, .. }) in state.steps().with_steps_in(&self.scope) {
            self.count(Found::in_subscription(DataKind::Steps, topic, group), 1);
        }
    }

    fn count_unhandled(&self, unhandled: &Unhandled) {
        for &(group, TopicOffset { topic, .. }) in unhandled {
            self.count(Found::in_subscription(DataKind::UnhandledEvents, topic, group), 1);
        }
    }

    fn refusal(&self, unhandled: &Unhandled) -> EraseError {
        let Admin { reader, reports, .. } = &*self.admin;
        let places = unhandled
            .chunk_by(|(group, event), (next_group, next)| {
                group == next_group && event.topic == next.topic
            })
            .filter_map(|events| {
                let &(group, TopicOffset { topic, .. }) = events.first()?;
                Some(format!(
                    "{} of {} by {}",
                    events.len(),
                    reader.topic_text(topic),
                    reports.group_text(group)
                ))
            });
        let (mut places, n_all) = first_and_count(places, NAMED_MAX);
        places.extend((n_all > NAMED_MAX).then(|| "and more".to_owned()));
        EraseError::Unhandled { places: places.join(", ") }
    }

    fn describe(
        &self,
        state: &StateMachine,
        index: Option<LogIndex>,
        unknown_keys: Vec<UnknownKeyInfo>,
    ) -> EraseInfo {
        let Self { admin, scope, .. } = self;
        let selected =
            state.topics().all().filter(|it| scope.has_topic(it.id) && !it.name.is_internal());
        let topics: BTreeSet<_> = selected.map(|topic| topic.name.shown().to_owned()).collect();
        let at_broker = copies_at_brokers(admin.reports.node().bridges.into_values(), &topics);
        let wipe_by_ms =
            admin.node.cluster_ms().saturating_add(millis(admin.reports.wipe_within()));
        EraseInfo {
            cursor: None,
            searched: self.n_searched(),
            id: index.map(LogIndex::get),
            dry_run: self.request.dry_run,
            keys: scope.keys.len() as u64,
            topics: Vec::from_iter(topics),
            services: stateful_groups(scope, state).iter().map(|it| it.name.to_string()).collect(),
            at_broker,
            cells: Vec::new(),
            unknown_keys,
            events_counted: self.counts_events(),
            found: self.tally.lock().counts(admin),
            wipe_by: index.map(|_| admin.time_text_of(wipe_by_ms)),
        }
    }
}

impl Erasures<'_> {
    /// Applies all erasures so far, which clears the records of this node. Returns whether that has succeeded.
    pub(crate) async fn forget_erased(self) -> bool {
        // The last view of a peer is shown while that peer is slow, and names the keys that wait.
        for peer in self.admin.peer_views.lock().values_mut() {
            (peer.view.backlogs, peer.view.deliveries) = Default::default();
            peer.view.services.values_mut().for_each(|service| service.undecodable.clear());
        }
        self.node.catch_up().await.is_ok()
    }
}

/// The error of an erasure that has failed halfway. The text of a command's own error says that nothing was changed,
/// which is not true of the whole erasure.
fn interrupted(error: FindError) -> EraseError {
    let reason = match error {
        FindError::Command(CommandError::NotProposed) => {
            "the leader has changed, or is busy".to_owned()
        }
        error => error.to_string(),
    };
    EraseError::Interrupted { reason }
}
