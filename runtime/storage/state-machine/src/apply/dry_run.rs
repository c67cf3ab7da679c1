//! Dry runs: applies a command to a copy of the state, and counts what disappears.
//!
//! The real command's code does the work, so a preview has the same side effects and the same rejections.

use tidings_types::effect::Refused;
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::retention::{Retention, TopicRetention};

use crate::apply::command;
use crate::state::{StateMachine, losses, requests};

/// Counts of the things that a command can discard, besides handled events, keys and dead letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Counted once for each group that never gets the event.
    pub n_unhandled_events: u64,
    pub n_map_entries: u64,
    pub n_timers: u64,
    pub n_asks: u64,
    pub n_open_requests: u64,
    /// Unsettled events with recorded steps.
    pub n_jobs: u64,
    pub n_scheduled_events: u64,
    pub n_schedules: u64,
    pub n_schemas: u64,
    /// The retained events in timer topics.
    pub n_fired_timers: u64,
}

impl Inventory {
    fn of(state: &StateMachine) -> Self {
        let mut all = Self {
            n_open_requests: (state.requests.n_open() + state.requests().n_spilled()) as u64,
            n_scheduled_events: state.scheduled().n_events(),
            n_schedules: state.cron.all().len() as u64,
            ..Self::default()
        };
        for (&id, group) in &state.groups {
            let totals = group.state.unwrap_or_default();
            all.n_map_entries += totals.n_entries;
            all.n_timers += totals.n_timers;
            all.n_asks += state.asks().n_kept(id);
            all.n_jobs += group.steps.n_events() as u64;
        }
        for (id, topic) in state.topics.iter() {
            all.n_schemas += state.schemas.of(id).len() as u64;
            if topic.name.is_timer_topic() {
                all.n_fired_timers += topic.end.since(topic.start);
            }
        }
        all
    }
}

impl StateMachine {
    /// Counts what a command would discard. It visits all groups and topics, so call it on a clone, off the replica's
    /// thread.
    ///
    /// # Errors
    /// If the command would be refused.
    pub fn dry_run(mut self, command: &Command) -> Result<Inventory, Refused> {
        let mut losses = losses::of_command(&self, command);
        losses.retain(|loss| loss.group.is_some());
        let before = Inventory::of(&self);
        self.simulate(command)?;
        let after = Inventory::of(&self);
        Ok(Inventory {
            n_unhandled_events: losses.iter().map(|loss| loss.n_events).sum(),
            n_map_entries: before.n_map_entries.saturating_sub(after.n_map_entries),
            n_timers: before.n_timers.saturating_sub(after.n_timers),
            n_asks: before.n_asks.saturating_sub(after.n_asks),
            n_open_requests: before.n_open_requests.saturating_sub(after.n_open_requests),
            n_jobs: before.n_jobs.saturating_sub(after.n_jobs),
            n_scheduled_events: before.n_scheduled_events.saturating_sub(after.n_scheduled_events),
            n_schedules: before.n_schedules.saturating_sub(after.n_schedules),
            n_schemas: before.n_schemas.saturating_sub(after.n_schemas),
            n_fired_timers: before.n_fired_timers.saturating_sub(after.n_fired_timers),
        })
    }

    /// Counts what a topic's new settings would discard at the cluster time `now_ms`.
    ///
    /// # Errors
    /// If the settings would be refused.
    pub fn dry_run_retention(
        mut self,
        topic: TopicId,
        retention: TopicRetention,
        cluster: Retention,
        now_ms: u64,
    ) -> Result<Inventory, Refused> {
        self.ts_ms = self.ts_ms.max(now_ms);
        let trim = Command::Trim { retention: cluster };
        // What has expired anyway does not count.
        self.simulate(&trim)?;
        self.simulate(&Command::SetRetention { topic, retention })?;
        self.dry_run(&trim)
    }

    fn simulate(&mut self, command: &Command) -> Result<(), Refused> {
        let mut effects = Vec::new();
        self.applied = self.applied.next();
        command::apply(self, 0, &command.clone().encode().into(), self.wall_ms, &mut effects)?;
        requests::follow_effects(self, 0, &mut effects);
        Ok(())
    }
}
