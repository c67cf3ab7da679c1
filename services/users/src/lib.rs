//! The users service: sign-up over HTTP, and a directory of users as a read model.
//!
//! ```text
//!   POST /users ──▶ topic users ──▶ Users (a projection) ──▶ users.redb ──▶ GET /users/{id}
//! ```
//!
//! - The sign-up event is the only thing that `POST` writes. With a second write, a crash in
//!   between would leave one without the other. So 201 means that the event is stored, and all
//!   services derive their data from it.
//! - The directory is derived from events and can be rebuilt from them; see
//!   [`tidings::projection`].
//! - The directory is some milliseconds behind. So `GET` waits up to a second for an unknown user,
//!   who may have just signed up.
//! - Two users can have the same address. To refuse that, sign-ups would have to be ordered by
//!   address, which needs another service with the address as key.

// Each module uses only those above it.
pub mod event;

pub mod address;

pub mod directory;

pub mod service;

pub mod routes;

#[cfg(test)]
mod service_test;

use tidings::prelude::Node;

use crate::directory::Directory;
use crate::routes::routes;
use crate::service::Users;

/// Adds the service and its routes to a node.
#[must_use]
pub fn add_to(node: Node) -> Node {
    let directory = Directory::at(node.services_dir().join("users.redb"));
    let shown = directory.clone();
    node.service_with(move |_| {
        let directory = directory.clone();
        async move {
            directory.open()?;
            Ok(Users::new(directory))
        }
    })
    .routes(move |publisher| routes(publisher, shown))
}
