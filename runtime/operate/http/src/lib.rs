//! The HTTP server of every process: connections, TLS, probes, and the routes of services.
//!
//! The [`server`] accepts connections and keeps them within their limits, and a [`Responder`](responder::Responder)
//! answers their requests. This crate has the responder of an [`instance`]. The responder of a node is the gateway.
//!
//! There are no actors here, only tasks on the core runtime of the process, so a handler that blocks its thread
//! cannot delay a probe. Users' routes run on the application's runtime.

// In dependency order: each module uses only the modules above it.
pub mod limits;

pub mod error_response;

pub mod probes;

pub mod connections;

pub mod responder;

mod user_routes;

pub mod routers;

mod client_timeouts;

mod self_wakes;

mod tls;

pub mod server;

pub mod instance;

pub mod waiting;
