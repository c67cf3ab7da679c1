//! The index from each topic to the groups that read it. It is derived from their subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidings_types::id::{GroupId, TopicId};

use crate::state::groups::table::Groups;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Readers(Arc<BTreeSet<(TopicId, GroupId)>>);

impl Readers {
    pub(crate) fn new(groups: &Groups) -> Self {
        let subscriptions = groups
            .iter()
            .flat_map(|(&id, group)| group.subscriptions.keys().map(move |&topic| (topic, id)));
        Self(Arc::new(subscriptions.collect()))
    }

    pub(crate) fn insert(&mut self, topic: TopicId, group: GroupId) {
        Arc::make_mut(&mut self.0).insert((topic, group));
    }

    pub(crate) fn remove(&mut self, topic: TopicId, group: GroupId) {
        Arc::make_mut(&mut self.0).remove(&(topic, group));
    }

    pub(crate) fn of(&self, topic: TopicId) -> impl Iterator<Item = GroupId> {
        let later = self.0.range((topic, GroupId::new(0))..);
        later.map_while(move |&(read, group)| (read == topic).then_some(group))
    }
}
