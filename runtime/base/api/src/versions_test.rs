//! One value of a newer version must not make a whole response or record unreadable.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::audit::AuditRecord;
use crate::backlog::WaitInfo;
use crate::bridges::BridgeState;
use crate::cluster::{NodeInfo, NodeRole, NodeState};
use crate::credentials::{CallerInfo, CredentialRole};
use crate::services::ServiceState;
use crate::supervisors::{SupervisorState, WorkersState};

fn read<T: DeserializeOwned>(json: &Value) -> T {
    serde_json::from_str(&json.to_string()).unwrap()
}

#[test]
fn new_values_and_fields_are_read() {
    let new = json!("novelty");
    let wait: WaitInfo = read(&json!({"reason": new, "text": "the moon", "novelty": 1}));
    assert_eq!((wait.reason.as_str(), wait.text.as_str()), ("novelty", "the moon"));
}

#[test]
fn a_new_state_is_printed_and_passed_on() {
    let mut sent = json!(NodeInfo { role: NodeRole::Leader, ..NodeInfo::default() });
    assert_eq!((&sent["role"], &sent["disk_space"]), (&json!("leader"), &json!("")));
    sent["state"] = json!("asleep");
    let node: NodeInfo = read(&sent);
    assert_eq!(node.role, NodeRole::Leader);
    assert_eq!(node.state, NodeState::Other("asleep".to_owned()));
    assert_eq!(format!("{:8}|", node.state), "asleep  |");
    assert_eq!(json!(node), sent);
}

/// These states are converted by their words, so the compiler does not notice a missing one.
#[test]
fn wider_states_know_the_states_that_they_include() {
    for state in SupervisorState::KNOWN {
        assert!(ServiceState::KNOWN.contains(&state.into()), "{state}");
        assert!(WorkersState::KNOWN.contains(&state.into()), "{state}");
    }
    for state in ServiceState::KNOWN {
        assert!(BridgeState::KNOWN.contains(&state.into()), "{state}");
    }
}

#[test]
fn a_new_role_is_shown_and_not_taken_for_another_role() {
    let caller: CallerInfo =
        read(&json!({"consume": {}, "publish": [], "own": [], "role": "auditor", "novelty": 1}));
    assert_eq!(caller.permissions.role, CredentialRole::Other("auditor".to_owned()));
    assert_eq!(caller.permissions.parse(), None);

    let record: AuditRecord = read(&json!({
        "request": "r", "time": "t", "role": "auditor", "node": "n1", "action": "seek", "target": "mail",
        "arguments": {},
    }));
    assert_eq!(record.role.to_string(), "auditor");
}
