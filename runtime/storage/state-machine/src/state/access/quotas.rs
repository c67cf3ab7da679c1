//! Checks the [quotas](tidings_types::quota) that a credential has of the replicated state.
//!
//! The use is counted when a command asks for more, so there are no totals that could become wrong.

use std::collections::BTreeSet;

use tidings_types::credential::Permissions;
use tidings_types::effect::Refused;
use tidings_types::layout::command::{Command, DeclaredTypes};
use tidings_types::limits::{ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, GROUPS_MAX, TOPICS_MAX};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::quota::{Quota, QuotaExceeded, Usage};

use crate::state::access::queries::AccessQueries;
use crate::state::groups::table::Group;
use crate::state::patterns::places::Creator;

impl AccessQueries<'_> {
    /// Checks a command that counts towards the quotas of [its credential](Command::credential).
    pub(crate) fn check_quotas(
        self,
        name: &CredentialName,
        command: &Command,
    ) -> Result<(), Refused> {
        let revoked = || Refused::NoSuchCredential { name: name.clone() };
        let permissions = &self.state.credentials.get(name).ok_or_else(revoked)?.permissions;
        let topics = match command {
            Command::CreateTopic { name, .. } => BTreeSet::from([name]),
            Command::CreateGroup { name, topics, types, .. } => {
                let topics = topics.iter().collect();
                self.check_group_quotas(permissions, name, &topics, types)?;
                topics
            }
            Command::RegisterSchema { topic, schema } => {
                schema.owner.check_permission(name, permissions, topic)?;
                self.state.schemas.check_quota(name, self.state.topics.id(topic), schema)?;
                BTreeSet::from([topic])
            }
            _ => BTreeSet::new(),
        };
        let n_new = topics.iter().filter(|topic| self.state.topics.id(topic).is_none()).count();
        if n_new > 0
            && self
                .state
                .disk_quotas
                .used_up
                .iter()
                .any(|&it| self.state.disk().quota_owner(it) == Some(name))
        {
            return Err(Refused::DiskQuotaUsedUp {
                quota_bytes: self.state.disk_quotas.quota_bytes,
            });
        }
        Ok(self.check_topic_quota(Creator::Credential(name), n_new)?)
    }

    pub(crate) fn check_topic_quota(
        self,
        creator: Creator<'_>,
        n_new: usize,
    ) -> Result<(), QuotaExceeded> {
        let created = self
            .state
            .topics
            .iter()
            .map(|(id, _)| (self.state.topics.creator_of(id) == creator, 1));
        Quota::Topics.check(TOPICS_MAX, Usage::of(created), n_new)
    }

    fn check_group_quotas(
        self,
        permissions: &Permissions,
        name: &GroupName,
        topics: &BTreeSet<&TopicName>,
        types: &DeclaredTypes,
    ) -> Result<(), QuotaExceeded> {
        let groups: Vec<_> =
            self.state.groups.values().map(|it| (permissions.may_join(&it.name), it)).collect();
        let usage = |amount: fn(&Group) -> usize| {
            Usage::of(groups.iter().map(|&(is_own, group)| (is_own, amount(group))))
        };
        let known = self.state.group_ids.get(name).and_then(|group| self.state.groups.get(group));
        Quota::Groups.check(GROUPS_MAX, usage(|_| 1), usize::from(known.is_none()))?;

        let is_read = |topic| known.is_some_and(|it| it.subscriptions.contains_key(&topic));
        let n_new =
            topics.iter().filter(|it| !self.state.topics.id(it).is_some_and(is_read)).count();
        let subscriptions = usage(Group::n_positions);
        Quota::Subscriptions.check(ALL_SUBSCRIPTIONS_MAX, subscriptions, n_new)?;

        let is_new = |filter: &&_| known.is_none_or(|it| it.filters.position(filter).is_none());
        let n_new = types.filters().iter().filter(is_new).count();
        Quota::EventTypes.check(ALL_TYPES_MAX, usage(|it| it.filters.len()), n_new)
    }
}
