//! Events that this service handles.
//!
//! The types are not shared with the services that publish these events. Each service declares the
//! fields that it needs and ignores the others, so the publisher can add fields at any time.

use tidings::prelude::{Deserialize, Event, JsonSchema, Serialize};

/// A user signed up.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
pub struct UserSignedUp {
    /// Id of the user.
    pub user_id: String,
    /// Mail address of the user.
    pub email: String,
}

/// A mail was sent.
#[derive(Event, Serialize, Deserialize, JsonSchema, Clone, Debug)]
#[event(topic = "mail", type = "mail.sent.v1", key = user_id)]
pub struct MailSent {
    /// Id of the user.
    pub user_id: String,
}
