//! Events that this service handles and publishes.

use tidings::prelude::{Deserialize, Event, JsonSchema, Serialize};

/// A user signed up. Only the fields that the mail needs.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
pub struct UserSignedUp {
    /// Id of the user.
    pub user_id: String,
    /// Mail address of the user.
    pub email: String,
    /// Name of the user; may be empty.
    #[serde(default)]
    pub name: String,
}

/// A mail was sent.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[event(topic = "mail", type = "mail.sent.v1", key = user_id)]
pub struct MailSent {
    /// Id of the user.
    pub user_id: String,
    /// Id of the sign-up event.
    pub about: String,
}
