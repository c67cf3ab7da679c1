//! The interface between the server, which owns the connections, and the code that answers their requests.

use std::future::pending;

use axum::extract::Request;
use axum::response::Response;
use tidings_actors::cluster::BoxFuture;
use tidings_link::instances::Secret;

use crate::connections::Connection;

/// Answers the requests of a server. Its futures are boxed, so that a program compiles the server only once.
pub trait Responder: Send + Sync + 'static {
    /// Answers a request, and always gives a response.
    fn answer<'a>(&'a self, request: Request, client: Client<'a>) -> BoxFuture<'a, Response>;

    /// Resolves once the secret that a connection [is assigned to](Connection::assign_to) is no longer valid.
    fn revoked<'a>(&'a self, _secret: &'a Secret) -> BoxFuture<'a, ()> {
        Box::pin(pending())
    }

    /// Resolves when a process that shuts down needs no further requests. Until then the server accepts them.
    fn drained(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Ends the responses that would never end by themselves.
    fn close_streams(&self) {}
}

/// The sender of a request, as far as the server knows it.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a> {
    pub audience: Audience,
    pub connection: &'a Connection,
    /// Whether its connection had a [permit](crate::connections) when the request began.
    pub has_permit: bool,
}

/// The clients that can reach the port that a request came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Programs and people with access to the own routes of the process.
    Operators,
    /// Everybody. They get only users' routes.
    Everybody,
}
