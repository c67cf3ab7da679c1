//! The topics of groups, against which each lease and each report of a credential is checked.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidings_state_machine::StateMachine;
use tidings_types::name::{GroupName, TopicName};

/// A cache of the replicated state, which can be read without waking the PubSub actor. Only that actor fills and clears
/// it, so no reader can insert topics that are outdated.
#[derive(Debug, Default)]
pub(crate) struct GroupTopics(Mutex<BTreeMap<GroupName, Arc<[TopicName]>>>);

impl GroupTopics {
    pub(crate) fn get(&self, group: &GroupName) -> Option<Arc<[TopicName]>> {
        self.0.lock().get(group).cloned()
    }

    /// Reads the topics of a group from the state, and keeps them. A group that does not exist has none, and takes no
    /// memory.
    pub(crate) fn read(&self, group: GroupName, state: &StateMachine) -> Arc<[TopicName]> {
        let Some((_, ids)) = state.group(&group).and_then(|it| state.groups().topics_of(it.id))
        else {
            return Arc::from(Vec::new());
        };
        let topics: Arc<[TopicName]> = ids.filter_map(|id| state.topic_name(id).cloned()).collect();
        self.0.lock().insert(group, Arc::clone(&topics));
        topics
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}
