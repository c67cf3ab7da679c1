//! The interface between the server, which owns the connections, and the code that answers their requests.

use std::future::pending;

use axum::extract::Request;
use axum::http::Extensions;
use axum::response::Response;
use tidings_actors::cluster::BoxFuture;
use tidings_link::instances::Secret;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::connections::Connection;

/// Answers the requests of a server. Its futures are boxed, so that a program compiles the server only once.
pub trait Responder: Send + Sync + 'static {
    /// Answers a request, and always gives a response.
    fn answer<'a>(&'a self, request: Request, client: Client<'a>) -> BoxFuture<'a, Response>;

    /// Serves a connection to whose last request it has responded with the status 101. The connection closes when
    /// this resolves. The responder must itself watch for the connection's eviction, for the end of its credential, and
    /// for the stop of the server.
    fn serve_upgraded<'a>(&'a self, _upgraded: Upgraded, _client: Client<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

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

/// A connection that has left HTTP for another protocol.
pub struct Upgraded {
    /// Its writes fail if the client stops reading, and its shutdown lingers until the client has closed too.
    pub stream: Box<dyn Stream>,
    /// The extensions of the response that has switched the protocol.
    pub extensions: Extensions,
    pub stop: Stop,
}

/// The bytes of a connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Tells a connection that the server stops. The server waits until all of these are dropped.
#[derive(Clone, Debug)]
pub struct Stop(pub(crate) watch::Receiver<bool>);

impl Stop {
    /// Resolves when the connection must finish its running requests, and close.
    pub async fn requested(&mut self) {
        // This fails only if the server is gone, which is a stop too.
        let _ = self.0.wait_for(|&is_stopping| is_stopping).await;
    }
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
