//! Maps topic names to ids and back.
//!
//! A read-write lock, because every publish reads the table and only a new topic changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tidings_types::disk_quota::{DiskQuotas, Emission};
use tidings_types::effect::Refused;
use tidings_types::event::EventTiming;
use tidings_types::id::TopicId;
use tidings_types::name::TopicName;

/// Stands for the clients over HTTP whose names are not recorded.
const UNNAMED_CLIENTS: &str = "http";
/// The number of publishers at which a topic records no further client by name, because clients can invent names.
const NAMED_PUBLISHERS_MAX: usize = 32;

/// A topic that an instance may use.
#[derive(Debug, Serialize, Deserialize)]
pub struct VisibleTopic {
    pub name: TopicName,
    pub id: TopicId,
    pub may_publish: bool,
}

/// Topic names and ids that this process knows.
#[derive(Debug, Default)]
pub struct TopicTable {
    inner: RwLock<Inner>,
    /// The services and the clients that have published to each topic through this process.
    publishers: RwLock<BTreeMap<TopicId, BTreeSet<String>>>,
    limits: RwLock<Limits>,
    /// Whether any disk quota is used up, which spares each publish the lock of `limits`.
    is_any_quota_used_up: AtomicBool,
}

/// The limits that decide whether a topic takes further events.
#[derive(Debug, Default)]
struct Limits {
    /// The topics whose scheduled events have used up their quota.
    full_schedules: BTreeSet<TopicId>,
    quotas: DiskQuotas,
}

#[derive(Debug, Default)]
struct Inner {
    ids: BTreeMap<TopicName, TopicId>,
    names: BTreeMap<TopicId, TopicName>,
    /// The topics of delivered events, and the topics that this instance may only read. Publishers do not find them
    /// here, so they ask the leader.
    read_only: BTreeMap<TopicId, TopicName>,
}

impl TopicTable {
    pub fn id(&self, name: &TopicName) -> Option<TopicId> {
        self.read(|inner| inner.ids.get(name).copied())
    }

    /// As [`Self::id`], but also finds a topic that this instance may only read. The newest of a name has the highest id.
    pub fn readable_id(&self, name: &TopicName) -> Option<TopicId> {
        self.id(name).or_else(|| {
            self.read(|inner| {
                inner.read_only.iter().rfind(|&(_, known)| known == name).map(|(&id, _)| id)
            })
        })
    }

    pub fn contains(&self, id: TopicId) -> bool {
        self.read(|inner| inner.names.contains_key(&id))
    }

    /// Whether the topic has copies of events that a broker stores.
    pub fn is_copy(&self, id: TopicId) -> bool {
        self.read(|inner| inner.names.get(&id).is_some_and(TopicName::is_copy))
    }

    pub fn name(&self, id: TopicId) -> Option<TopicName> {
        self.read(|inner| inner.names.get(&id).or_else(|| inner.read_only.get(&id)).cloned())
    }

    /// The topics that publishers find.
    pub fn names(&self) -> Vec<TopicName> {
        self.read(|inner| inner.names.values().cloned().collect())
    }

    /// Takes the leader's answer to an instance that has asked for these topics.
    pub(crate) fn renew(&self, asked: &BTreeSet<TopicName>, visible: Vec<VisibleTopic>) {
        let mut inner = self.inner.write();
        inner.ids.retain(|name, _| !asked.contains(name));
        inner.names.retain(|_, name| !asked.contains(name));
        for VisibleTopic { name, id, may_publish } in visible {
            if may_publish {
                inner.names.insert(id, name.clone());
                inner.ids.insert(name, id);
            } else {
                inner.read_only.insert(id, name);
            }
        }
    }

    pub fn insert(&self, name: TopicName, id: TopicId) {
        let mut inner = self.inner.write();
        // The internal topics of a service are renamed with it.
        if let Some(former) = inner.names.insert(id, name.clone()) {
            inner.ids.remove(&former);
        }
        inner.ids.insert(name, id);
    }

    pub(crate) fn insert_read_only(&self, name: TopicName, id: TopicId) {
        self.inner.write().read_only.insert(id, name);
    }

    /// Replaces the known topics with those of the replica. The topics of delivered events stay, because they can be
    /// newer than this replica.
    pub fn replace(&self, topics: impl Iterator<Item = (TopicName, TopicId)>) {
        let ids: BTreeMap<_, _> = topics.collect();
        let names = ids.iter().map(|(name, &id)| (id, name.clone())).collect();
        let mut inner = self.inner.write();
        inner.ids = ids;
        inner.names = names;
    }

    pub fn remove(&self, id: TopicId) {
        let mut inner = self.inner.write();
        if let Some(name) = inner.names.remove(&id) {
            inner.ids.remove(&name);
        }
        inner.read_only.remove(&id);
        drop(inner);
        self.publishers.write().remove(&id);
    }

    /// Checks that a topic takes further events, or further scheduled events. `emission` is `None` for a publisher.
    pub fn check_capacity(
        &self,
        topic: TopicId,
        timing: EventTiming,
        emission: Option<&Emission<'_>>,
    ) -> Result<(), Refused> {
        if timing == EventTiming::Immediate && !self.is_any_quota_used_up.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Limits { full_schedules, quotas } = &*self.limits.read();
        if timing == EventTiming::Scheduled && full_schedules.contains(&topic) {
            return Err(Refused::ScheduleFull);
        }
        match emission {
            Some(emission) => quotas.check_emission(topic, timing, emission),
            None => quotas.check_topic(topic, timing),
        }
    }

    /// Checks that a topic takes events that another cell has already accepted.
    pub fn check_arrival(&self, topic: TopicId) -> Result<(), Refused> {
        self.limits.read().quotas.check_arrival(topic)
    }

    /// Takes the newest limits. This is cheap if nothing has changed.
    pub fn set_limits(&self, full_schedules: &BTreeSet<TopicId>, quotas: &DiskQuotas) {
        let known = self.limits.read();
        if known.full_schedules != *full_schedules || known.quotas != *quotas {
            drop(known);
            *self.limits.write() =
                Limits { full_schedules: full_schedules.clone(), quotas: quotas.clone() };
            self.is_any_quota_used_up.store(!quotas.used_up.is_empty(), Ordering::Relaxed);
        }
    }

    /// Records a publisher of a topic. This is cheap if the publisher is already known.
    pub fn add_publisher(&self, topic: TopicId, publisher: &str) {
        let known = self.publishers.read();
        if known.get(&topic).is_some_and(|publishers| publishers.contains(publisher)) {
            return;
        }
        drop(known);
        let mut publishers = self.publishers.write();
        publishers.entry(topic).or_default().insert(publisher.to_owned());
    }

    /// Records a client over HTTP as a publisher of a topic.
    pub(crate) fn add_client(&self, topic: TopicId, name: Option<&str>) {
        let has_capacity = |name: &&str| {
            let known = self.publishers.read();
            known.get(&topic).is_none_or(|it| it.len() < NAMED_PUBLISHERS_MAX || it.contains(*name))
        };
        self.add_publisher(topic, name.filter(has_capacity).unwrap_or(UNNAMED_CLIENTS));
    }

    pub fn publishers_of(&self, name: &TopicName) -> Option<BTreeSet<String>> {
        let topic = self.id(name)?;
        self.publishers.read().get(&topic).cloned()
    }

    /// The publishers of each topic that still exists.
    pub fn publishers(&self) -> BTreeMap<String, BTreeSet<String>> {
        let publishers = self.publishers.read().clone();
        let named = publishers.into_iter();
        named.filter_map(|(topic, of)| Some((self.name(topic)?.to_string(), of))).collect()
    }

    fn read<T>(&self, read: impl FnOnce(&Inner) -> T) -> T {
        read(&self.inner.read())
    }
}
