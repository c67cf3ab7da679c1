//! What a plan declares about a workflow, apart from its function.

use tidings_types::layout::records;

use crate::codec::DecodeError;
use crate::event::{Event, EventType};
use crate::received::{decode_for_state, versions_of};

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

/// Checks that an event's payload decodes, and agrees with a key that a bridge has guessed.
pub(crate) type CheckPayload = fn(&records::Event) -> Result<(), DecodeError>;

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
            check: |stored| decode_for_state::<E>(stored).map(drop),
        }
    }
}

/// Whether `name` is the wire name of this type, or of one that it upgrades.
pub(super) fn has_version(event_type: EventType, name: &str) -> bool {
    versions_of(event_type).any(|version| version.name == name)
}
