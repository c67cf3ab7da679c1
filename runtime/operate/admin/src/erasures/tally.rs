//! Counts the data that an erasure finds, by kind, topic and group.

use std::collections::BTreeMap;

use tidings_api::ErasedCount;
use tidings_types::data_kind::DataKind;
use tidings_types::id::{GroupId, TopicId};

use crate::admin::Admin;

/// A kind of data in one place. The order is that of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Found {
    kind: DataKind,
    topic: Option<TopicId>,
    group: Option<GroupId>,
}

#[derive(Debug, Default)]
pub(super) struct Tally(BTreeMap<Found, u64>);

impl Found {
    pub(super) const fn in_topic(kind: DataKind, topic: TopicId) -> Self {
        Self { kind, topic: Some(topic), group: None }
    }

    pub(super) const fn in_group(kind: DataKind, group: GroupId) -> Self {
        Self { kind, topic: None, group: Some(group) }
    }

    pub(super) const fn in_subscription(kind: DataKind, topic: TopicId, group: GroupId) -> Self {
        Self { kind, topic: Some(topic), group: Some(group) }
    }
}

impl Tally {
    pub(super) fn add(&mut self, found: Found, count: usize) {
        if count > 0 {
            *self.0.entry(found).or_default() += count as u64;
        }
    }

    pub(super) fn counts(&self, admin: &Admin) -> Vec<ErasedCount> {
        let describe = |(found, &count): (&Found, &u64)| ErasedCount {
            kind: found.kind.into(),
            topic: found.topic.map(|it| admin.reader.topic_text(it)),
            service: found.group.map(|it| admin.reports.group_text(it)),
            count,
        };
        self.0.iter().map(describe).collect()
    }
}
