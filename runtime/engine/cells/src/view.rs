//! The facts of the replicated state on which the link decides. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_state_machine::{Eras, StateMachine};
use tidings_types::cell::ownership::Ownership;
use tidings_types::id::TopicId;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};

/// The facts that seldom change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) eras: Eras,
    pub(crate) topics: BTreeMap<TopicId, TopicName>,
    /// See [`StateMachine::is_cell_running`].
    pub(crate) is_running: bool,
    pub(crate) last_erasure: LogIndex,
}

/// The facts that change with each event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The layout of the same moment.
    pub(crate) layout: Arc<Layout>,
    pub(crate) applied: LogIndex,
    /// The ends of the shared topics.
    pub(crate) ends: BTreeMap<TopicId, Offset>,
    /// See [`LinkState::indirect`](tidings_state_machine::LinkState::indirect).
    pub(crate) indirect: BTreeMap<u16, LogIndex>,
    pub(crate) last_note: u64,
}

impl Progress {
    /// `None` unless the cluster is a cell.
    pub(crate) fn of(state: &StateMachine) -> Option<Self> {
        let layout = Layout {
            ownership: Arc::clone(state.ownership()?),
            eras: state.link().eras.clone(),
            topics: state.shared_topics().map(|(id, name)| (id, name.clone())).collect(),
            is_running: state.is_cell_running(),
            last_erasure: state.last_erasure_entry(),
        };
        Some(Self {
            applied: state.applied(),
            ends: layout.topics.keys().map(|&topic| (topic, state.topic_end(topic))).collect(),
            indirect: state.link().indirect.clone(),
            last_note: state.link().last_note(),
            layout: Arc::new(layout),
        })
    }
}

impl Layout {
    pub(crate) fn topic_id(&self, name: &TopicName) -> Option<TopicId> {
        self.topics.iter().find(|(_, own)| *own == name).map(|(&id, _)| id)
    }
}
