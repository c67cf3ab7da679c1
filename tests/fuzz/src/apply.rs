//! Applies arbitrary entries to the state machine.

use bytes::Bytes;
use tidings_state_machine::StateMachine;
use tidings_types::offset::LogIndex;

use super::split::parts;

/// Length of the entries after which the log would roll over.
const ENTRIES_MAX: usize = 64;

/// No entry causes a panic; two replicas get the same state and effects; and a checkpoint of the
/// state decodes to the same state.
pub fn run(bytes: &[u8]) {
    let mut one = StateMachine::new();
    let mut other = StateMachine::new();
    let mut index = LogIndex::ZERO;
    for part in parts(bytes).into_iter().take(ENTRIES_MAX) {
        let data = Bytes::copy_from_slice(part);
        let mut effects = Vec::new();
        let mut other_effects = Vec::new();
        let applied = one.apply(index.next(), &data, &mut effects);
        let also = other.apply(index.next(), &data, &mut other_effects);
        assert_eq!((&applied, &effects), (&also, &other_effects));
        if applied.is_ok() {
            index = index.next();
        } else {
            assert!(effects.is_empty(), "a malformed entry changes nothing");
        }
        assert_eq!(one.applied(), index);
    }
    assert_eq!(one.digest(), other.digest());
    let restored = StateMachine::decode(&one.encode());
    assert_eq!(restored.as_ref(), Ok(&one));
    assert_eq!(one.groups().snapshots(), other.groups().snapshots());
}
