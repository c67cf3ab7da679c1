//! `seek --to missed`: delivers the events that a service passed over too long before it had their handler.

use tidings_api::SeekInfo;
use tidings_state_machine::StateMachine;
use tidings_types::layout::catch_up::CatchUpChange;
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, TopicName};

use crate::admin::Admin;
use crate::error::FindError;

impl Admin {
    /// Starts a catch-up with a group's missed events of a topic, in this cell. No handled event is delivered again, so
    /// it is safe for every kind of service.
    ///
    /// # Errors
    /// If the group does not exist or does not read the topic, or the command fails.
    pub async fn seek_to_missed(
        &self,
        name: &GroupName,
        topic: &TopicName,
        dry_run: bool,
    ) -> Result<SeekInfo, FindError> {
        let view = self.groups().find(name).await?;
        let group = view.id;
        let wanted = topic.clone();
        let find = move |state: &StateMachine| {
            let subscription = view.subscriptions.into_iter().find(|subscription| {
                state
                    .topic_name(subscription.topic)
                    .is_some_and(|name| name.shown() == wanted.as_str())
            })?;
            Some((subscription, state.passed_over().missed_of(group, subscription.topic)))
        };
        let Some((subscription, missed)) = self.node.read_state(find).await? else {
            let what = format!("subscription of service {name} to topic {topic}");
            return Err(FindError::NotFound { what });
        };
        if !dry_run && !missed.is_empty() {
            let change = CatchUpChange::IncludeMissed { topic: subscription.topic };
            self.node.run(Command::CatchUp { group, change }).await?;
        }
        let first = missed.iter().map(|events| events.first).min();
        Ok(SeekInfo {
            topic: topic.to_string(),
            from: subscription.floor.get(),
            to: first.unwrap_or(subscription.floor).get(),
            redelivers: missed.iter().map(|events| events.n_events).sum(),
            silent: 0,
            cancelled: 0,
            forgotten: 0,
            skips: 0,
            missing: 0,
            discards_dead_letters: 0,
            also_discards: Vec::new(),
            dry_run,
            cell: self.cells().number_if_cell(),
            cells: Vec::new(),
        })
    }
}
