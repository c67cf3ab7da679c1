//! What a plan declares about a workflow, apart from its function.

use crate::codec::DecodeError;
use crate::event::{Event, EventType, decode_as};
use crate::received::versions_of;

/// What happens to a start event while its key already has an open run with another ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfRunning {
    /// The run waits its turn. A key can queue 10,000 runs, and further starts become dead letters.
    #[default]
    Queue,
    /// The event is skipped. A caller that asked gets an error that names the open run.
    Skip,
}

/// A workflow's event types and options.
#[derive(Clone, Debug)]
pub(crate) struct WorkflowSpec {
    pub(crate) start: EventType,
    pub(crate) signals: Vec<EventType>,
    pub(crate) if_running: IfRunning,
}

/// Checks that a payload decodes, given its event type.
pub(crate) type CheckPayload = fn(&str, &[u8]) -> Result<(), DecodeError>;

/// A start or signal type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InputType {
    pub(crate) event_type: EventType,
    pub(crate) is_unordered: bool,
    pub(crate) check: CheckPayload,
}

impl InputType {
    pub(crate) fn of<E: Event>() -> Self {
        Self {
            event_type: EventType::of::<E>(),
            is_unordered: E::IS_UNORDERED,
            check: |event_type, payload| decode_as::<E>(event_type, payload).map(drop),
        }
    }
}

impl WorkflowSpec {
    pub(crate) fn starts_with(&self, event_type: &str) -> bool {
        has_version(self.start, event_type)
    }

    /// The signal type that decodes this wire name, if the workflow receives it.
    pub(super) fn signal(&self, event_type: &str) -> Option<EventType> {
        self.signals.iter().copied().find(|&signal| has_version(signal, event_type))
    }
}

/// Whether `name` is the wire name of this type, or of one that it upgrades.
pub(super) fn has_version(event_type: EventType, name: &str) -> bool {
    versions_of(event_type).any(|version| version.name == name)
}
