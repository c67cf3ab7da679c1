//! Bincode of our own types: commands, and the state in a checkpoint.

use tidings_state_machine::StateMachine;
use tidings_types::layout::command::Command;

/// A decoded value encodes to itself, and a decoded state can be encoded.
pub fn run(bytes: &[u8]) {
    if let Ok(command) = Command::parse(&bytes.to_vec().into()) {
        assert_eq!(Command::parse(&command.clone().encode().into()), Ok(command));
    }
    if let Ok(state) = StateMachine::decode(bytes) {
        assert_eq!(StateMachine::decode(&state.encode()), Ok(state));
    }
}
