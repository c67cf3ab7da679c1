//! The facts of the replicated state on which the link decides. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidings_state_machine::{IncomingPhase, RestoreEpochs, StateMachine};
use tidings_types::id::TopicId;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::ownership::Ownership;

/// The facts that seldom change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) restore_epochs: RestoreEpochs,
    pub(crate) topics: BTreeMap<TopicId, TopicName>,
    /// See [`tidings_state_machine::CellQueries::is_mirroring`].
    pub(crate) mirrored: BTreeSet<TopicId>,
    /// Those of them that no longer have a read model.
    pub(crate) unread_mirrors: BTreeSet<TopicId>,
    /// See [`tidings_state_machine::CellQueries::is_running`].
    pub(crate) is_running: bool,
    pub(crate) last_erasure: LogIndex,
    pub(crate) is_recovering: bool,
    /// See [`tidings_state_machine::CellQueries::full_topics`].
    pub(crate) full_topics: Vec<TopicName>,
    /// See [`LinkState::full_elsewhere`](tidings_state_machine::LinkState::full_elsewhere).
    pub(crate) full_elsewhere: BTreeMap<TopicId, u16>,
    pub(crate) outgoing: Option<OutgoingMove>,
    pub(crate) incoming: Option<IncomingMove>,
}

/// Tells a move away from this cell from the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutgoingMove {
    pub(crate) to: u16,
    pub(crate) started_at: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IncomingMove {
    pub(crate) attempt: u64,
    pub(crate) phase: IncomingPhase,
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
        let outgoing = state.moves().table().outgoing.as_ref();
        let incoming = state.moves().table().incoming.as_ref();
        let shared = state.cells().shared_topics().map(|(id, _)| id);
        let mirrored: BTreeSet<_> = shared.filter(|&it| state.cells().is_mirroring(it)).collect();
        let layout = Layout {
            ownership: Arc::clone(state.cells().ownership()?),
            restore_epochs: state.cells().link().restore_epochs.clone(),
            topics: state.cells().shared_topics().map(|(id, name)| (id, name.clone())).collect(),
            unread_mirrors: mirrored
                .iter()
                .copied()
                .filter(|&it| !state.cells().has_read_model(it))
                .collect(),
            mirrored,
            is_running: state.cells().is_running(),
            last_erasure: state.erasures().last_erasure_entry(),
            is_recovering: state.cells().link().recovery.is_some(),
            full_topics: state.cells().full_topics().cloned().collect(),
            full_elsewhere: state.cells().link().full_elsewhere.clone(),
            outgoing: outgoing.map(|it| OutgoingMove { to: it.to, started_at: it.started_at }),
            incoming: incoming.map(|it| IncomingMove { attempt: it.attempt, phase: it.phase }),
        };
        Some(Self {
            applied: state.applied(),
            ends: layout.topics.keys().map(|&topic| (topic, state.topics().end(topic))).collect(),
            indirect: state.cells().link().indirect.clone(),
            last_note: state.cells().link().last_note(),
            layout: Arc::new(layout),
        })
    }
}

impl Layout {
    pub(crate) fn topic_id(&self, name: &TopicName) -> Option<TopicId> {
        self.topics.iter().find(|(_, own)| *own == name).map(|(&id, _)| id)
    }
}
