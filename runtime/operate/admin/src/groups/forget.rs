//! Makes a group forget the event types and the topic patterns that its service no longer has.

use tidings_api::{
    ForgetInfo, RemovedSubscriptionInfo, SideEffectInfo, SubscriptionInfo, WaitInfo, printable,
};
use tidings_node::handle::reports::Scope;
use tidings_node::storage::reader::{FORGET_SEARCH_BYTES, UnsettledOfType};
use tidings_state_machine::GroupView;
use tidings_types::credential::TopicPattern;
use tidings_types::filter::EventFilters;
use tidings_types::layout::command::Command;
use tidings_types::name::GroupName;
use tidings_types::timer::EXPIRY_TYPE;

use crate::dry_run::{run_or_preview, service_side_effects};
use crate::error::{FindError, ForgetError};
use crate::groups::Groups;

impl Groups<'_> {
    /// Removes an event type, with its version, from the types that a group remembers: for one topic or pattern, or
    /// for all. The type of a catch-all is `*`. Waiting and later events of this type are acknowledged unhandled, until
    /// a service that handles it starts. With `dry_run` it only counts the waiting events.
    ///
    /// # Errors
    /// If the group does not exist or does not remember the type, a running node handles the type, it is
    /// the type of expiries, or the command fails.
    pub async fn forget_type(
        self,
        name: &GroupName,
        topic: Option<&TopicPattern>,
        kind: &str,
        dry_run: bool,
    ) -> Result<ForgetInfo, ForgetError> {
        let found = self.find(name).await?;
        let group = self.describe(found.clone()).await.map_err(FindError::from)?;
        let filters = found
            .filters
            .select(|it| it.kind() == kind && topic.is_none_or(|topic| it.topic == *topic));
        if filters.is_empty() {
            let known = found.filters.iter().map(|it| printable(&it.to_string())).collect();
            let place = topic.map(|topic| format!(" in {topic}")).unwrap_or_default();
            return Err(ForgetError::NoSuchType {
                group: group.name,
                kind: printable(kind) + &place,
                known,
            });
        }
        if kind == EXPIRY_TYPE {
            return Err(ForgetError::BuiltIn { group: group.name, kind: kind.to_owned() });
        }
        if filters.len() > 1 {
            let matches = filters.iter().map(|filter| format!("topic {}", filter.topic)).collect();
            let what = format!("type {}", printable(kind));
            return Err(FindError::Ambiguous { what, matches }.into());
        }
        let reasons: Vec<_> = filters.iter().map(WaitInfo::no_handler).collect();
        let mut waiting = group.backlog.unwrap_or_default().reasons;
        waiting.retain(|count| reasons.contains(&count.waits_for));
        let topics = filters.iter().map(|it| it.topic.to_string()).collect();
        // The leader reads nothing for a group without members, and knows only the next type of each key.
        let (unsettled, also_discards) = self.forget(&found, filters, dry_run).await?;
        Ok(ForgetInfo {
            service: group.name,
            topics,
            kind: kind.to_owned(),
            waiting_keys: unsettled.n_keys.max(waiting.iter().map(|count| count.keys).sum()),
            waiting_events: unsettled.n_events.max(waiting.iter().map(|count| count.events).sum()),
            lag: group.lag,
            also_discards,
            dry_run,
        })
    }

    /// Makes a group forget all handlers of a pattern, and stop reading the topics that it has only through that
    /// pattern. The lag of the result is the number of unsettled events that lose their handler.
    ///
    /// # Errors
    /// If the group does not exist or has no such pattern, a running node has the pattern, or the command fails.
    pub async fn unsubscribe_pattern(
        self,
        name: &GroupName,
        pattern: &TopicPattern,
        dry_run: bool,
    ) -> Result<RemovedSubscriptionInfo, ForgetError> {
        let found = self.find(name).await?;
        let filters = found.filters.select(|it| it.topic == *pattern);
        if filters.is_empty() {
            return Err(FindError::NotFound {
                what: format!("subscription of {name} to {pattern}"),
            }
            .into());
        }
        let (unsettled, also_discards) = self.forget(&found, filters, dry_run).await?;
        let subscription = SubscriptionInfo {
            topic: pattern.to_string(),
            ack_floor: None,
            end: None,
            lag: unsettled.n_events,
            retrying: 0,
            missing: 0,
            silent_until: None,
        };
        Ok(RemovedSubscriptionInfo { subscription, also_discards })
    }

    /// Returns the unsettled events that lose their handler, and what else is discarded.
    async fn forget(
        self,
        group: &GroupView,
        filters: EventFilters,
        dry_run: bool,
    ) -> Result<(UnsettledOfType, Vec<SideEffectInfo>), ForgetError> {
        let view = self
            .admin
            .cluster()
            .view_of(Scope::group(&group.name))
            .await
            .map_err(FindError::from)?;
        for filter in filters.iter() {
            let nodes = view.members_with(group, |it| it == filter);
            if !nodes.is_empty() {
                let kind = printable(&filter.to_string());
                return Err(ForgetError::StillHandled {
                    group: group.name.to_string(),
                    kind,
                    nodes,
                });
            }
        }
        let kept = group.filters.select(|it| filters.position(it).is_none());
        let unsettled =
            self.reader.unsettled_of_type(group.id, &filters, &kept, FORGET_SEARCH_BYTES);
        let unsettled = unsettled.await.map_err(FindError::from)?;
        let forget =
            Command::ForgetType { group: group.id, filters, n_unsettled: unsettled.n_events };
        let discarded = run_or_preview(self.node, forget, dry_run).await?;
        Ok((unsettled, service_side_effects(discarded)))
    }
}
