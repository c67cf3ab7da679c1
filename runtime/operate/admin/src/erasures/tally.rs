//! Counts the data that an erasure finds, by kind, topic and group.

use std::collections::BTreeMap;

use tidings_api::ErasedCount;
use tidings_types::id::{GroupId, TopicId};

use crate::admin::Admin;

/// A kind of data in one place. The variants are in the order of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Found {
    Events(TopicId),
    Unhandled(TopicId, GroupId),
    Scheduled(TopicId),
    Schedules(TopicId),
    DeadLetters(TopicId, GroupId),
    Requests(TopicId, GroupId),
    States(GroupId),
    Timers(GroupId),
}

#[derive(Debug, Default)]
pub(super) struct Tally(BTreeMap<Found, u64>);

impl Tally {
    pub(super) fn add(&mut self, found: Found, count: usize) {
        if 0 < count {
            *self.0.entry(found).or_default() += count as u64;
        }
    }

    pub(super) fn counts(&self, admin: &Admin) -> Vec<ErasedCount> {
        let describe = |(&found, &count): (&Found, &u64)| {
            let (kind, topic, group) = match found {
                Found::Events(topic) => ("events", Some(topic), None),
                Found::Unhandled(topic, group) => ("unhandled_events", Some(topic), Some(group)),
                Found::Scheduled(topic) => ("scheduled_events", Some(topic), None),
                Found::Schedules(topic) => ("schedules", Some(topic), None),
                Found::DeadLetters(topic, group) => ("dead_letters", Some(topic), Some(group)),
                Found::Requests(topic, group) => ("requests", Some(topic), Some(group)),
                Found::States(group) => ("states", None, Some(group)),
                Found::Timers(group) => ("timers", None, Some(group)),
            };
            ErasedCount {
                kind: kind.to_owned(),
                topic: topic.map(|it| admin.reader.topic_text(it)),
                group: group.map(|it| admin.reports.group_text(it)),
                count,
            }
        };
        self.0.iter().map(describe).collect()
    }
}
