//! One value of a newer version must not make a whole response or record unreadable.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::audit::AuditRecord;
use crate::backlog::{WaitInfo, WaitReason};
use crate::credentials::CallerInfo;
use crate::events::SettledAs;
use crate::instances::InstanceState;
use crate::publish::RequestOutcome;

fn read<T: DeserializeOwned>(json: &Value) -> T {
    serde_json::from_str(&json.to_string()).unwrap()
}

#[test]
fn new_values_and_fields_are_read() {
    let new = json!("novelty");
    let wait: WaitInfo = read(&json!({"reason": new, "text": "the moon", "novelty": 1}));
    assert_eq!((wait.reason, wait.text.as_str()), (WaitReason::Unknown, "the moon"));
    assert_eq!(read::<InstanceState>(&new), InstanceState::Unknown);
    assert_eq!(read::<SettledAs>(&new), SettledAs::Unknown);
    assert_eq!(read::<RequestOutcome>(&new), RequestOutcome::Unavailable);
}

#[test]
fn a_new_role_is_shown_and_not_taken_for_another_role() {
    let caller: CallerInfo =
        read(&json!({"consume": {}, "publish": [], "own": [], "role": "auditor", "novelty": 1}));
    assert_eq!(caller.permissions.role, "auditor");
    assert_eq!(caller.permissions.parse(), None);

    let record: AuditRecord = read(&json!({
        "request": "r", "time": "t", "role": "auditor", "node": "n1", "action": "seek", "target": "mail",
        "arguments": {},
    }));
    assert_eq!(record.role, "auditor");
}
