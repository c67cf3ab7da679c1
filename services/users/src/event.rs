//! The event that this service publishes.

use tidings::prelude::{Deserialize, Event, JsonSchema, Serialize};

/// A user signed up.
///
/// Other services do not use this type. They declare the fields that they need, so that services
/// share only the event's JSON and can be upgraded independently.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
pub struct UserSignedUp {
    /// Id of the new user. As the key it orders all events of one user.
    pub user_id: String,
    /// Mail address of the user.
    pub email: String,
    /// Name of the user; may be empty.
    #[serde(default)]
    pub name: String,
}
