//! The groups that were just found to read a topic, so that a stream of requests does not ask that each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_types::name::{GroupName, TopicName};

/// How long a known reader of a topic is remembered. For this long after a group has left a topic, a request can be
/// stored before it gets its error.
const KEPT_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct KnownReaders(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    readers: BTreeMap<TopicName, BTreeSet<GroupName>>,
    valid_until: Duration,
}

impl KnownReaders {
    pub(crate) fn contains(&self, group: &GroupName, topic: &TopicName, now: Duration) -> bool {
        self.lock(now).readers.get(topic).is_some_and(|groups| groups.contains(group))
    }

    pub(crate) fn insert(&self, group: GroupName, topic: TopicName, now: Duration) {
        self.lock(now).readers.entry(topic).or_default().insert(group);
    }

    fn lock(&self, now: Duration) -> MutexGuard<'_, Inner> {
        let mut inner = self.0.lock();
        if now >= inner.valid_until {
            *inner = Inner { readers: BTreeMap::new(), valid_until: now + KEPT_FOR };
        }
        inner
    }
}
