//! The places that a group has for topics.
//!
//! The first places go to any topic. Further places are [shared](tidings_types::quota) among the creators of topics,
//! so a team that creates many topics does not push the topics of other teams out of a pattern.

use std::collections::BTreeMap;

use tidings_types::id::TopicId;
use tidings_types::limits::{GROUP_SHARED_SUBSCRIPTIONS_MAX, GROUP_SUBSCRIPTIONS_MAX};
use tidings_types::name::{CredentialName, GroupName};
use tidings_types::quota::{Quota, Usage};

use crate::state::topics::table::Topics;

/// The party towards whose quota a topic counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Creator<'a> {
    /// An operator, or a service in a node.
    Trusted,
    Credential(&'a CredentialName),
    Outbox(&'a GroupName),
}

impl Topics {
    pub(crate) fn creator_of(&self, topic: TopicId) -> Creator<'_> {
        let Some(topic) = self.get(topic) else { return Creator::Trusted };
        let outbox = topic.outbox.as_ref().map(Creator::Outbox);
        topic.creator.as_ref().map(Creator::Credential).or(outbox).unwrap_or(Creator::Trusted)
    }
}

/// The places that are taken in one group.
#[derive(Debug, Default)]
pub(crate) struct Places<'a> {
    n_all: usize,
    by_creator: BTreeMap<Creator<'a>, usize>,
}

impl<'a> Places<'a> {
    /// The places of a group that reads these topics.
    pub(crate) fn of(topics: &'a Topics, read: impl Iterator<Item = TopicId>) -> Self {
        let mut places = Self::default();
        read.for_each(|topic| places.add(topics.creator_of(topic)));
        places
    }

    pub(crate) fn n_taken_by(&self, creator: Creator<'a>) -> usize {
        self.by_creator.get(&creator).copied().unwrap_or(0)
    }

    /// Takes a place for a topic of this creator. Returns whether there was any.
    pub(crate) fn take(&mut self, creator: Creator<'a>) -> bool {
        let n_own = self.n_taken_by(creator);
        let usage = Usage { n_own, n_others: self.n_all - n_own };
        let has_place = self.n_all < GROUP_SUBSCRIPTIONS_MAX
            || Quota::Subscriptions.check(GROUP_SHARED_SUBSCRIPTIONS_MAX, usage, 1).is_ok();
        if has_place {
            self.add(creator);
        }
        has_place
    }

    fn add(&mut self, creator: Creator<'a>) {
        self.n_all += 1;
        *self.by_creator.entry(creator).or_default() += 1;
    }
}
