//! Starts the gateway of a node.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use tidings_actors::cluster::BoxFuture;
use tidings_admin::Admin;
use tidings_http::server::{self, BindError, RunningServer, ServerOptions};

use crate::access::{AccessControl, Token};
use crate::local_accounts::LocalAccounts;
use crate::request_handler::RequestHandler;
use crate::ui_failover::NodeOrigins;

/// Serves HTTP until `shutdown`: the node's routes, and users' routes at all other paths.
///
/// Every request must send the `token`. Without a token, the node listens only on loopback, and serves its own account
/// and root. If the node drains, the gateway keeps serving until all leases have ended.
///
/// # Errors
/// If the token is missing or invalid, if an address cannot be listened on, or if the certificate cannot be used.
pub fn serve(
    options: &ServerOptions,
    token: Option<&str>,
    admin: Arc<Admin>,
    user_routes: Router,
    shutdown: BoxFuture<'static, ()>,
) -> Result<RunningServer, BindError> {
    let address = options.listen;
    let access = match checked_token(token, address)? {
        Some(token) => AccessControl::Token(token),
        None => AccessControl::Local(
            LocalAccounts::open(address).map_err(|error| BindError::Io { address, error })?,
        ),
    };
    let handle = admin.node().clone();
    let origins = NodeOrigins::new(&options.node_origins);
    let handler = Arc::new(RequestHandler::new(access, origins, admin, user_routes));
    // Weak, because the handler holds the node.
    let weak = Arc::downgrade(&handler);
    handle.set_http_handler(Box::new(move |request| {
        let handler = weak.upgrade();
        Box::pin(async move {
            match handler {
                Some(handler) => handler.answer_forwarded(request).await,
                None => Vec::new(),
            }
        })
    }));
    let server = server::start(options, handle.core(), handler, shutdown)?;
    handle.announce_http(server.local_addr(), options.tls.is_some());
    Ok(server)
}

fn checked_token(token: Option<&str>, listen: SocketAddr) -> Result<Option<Token>, BindError> {
    match token {
        Some(token) => Token::new(token.to_owned()).map(Some).ok_or(BindError::BadToken),
        None if listen.ip().is_loopback() => Ok(None),
        None => Err(BindError::Exposed { address: listen }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without a token only loopback addresses are accepted.
    #[test]
    fn exposure_needs_a_token() {
        let check = |listen: &str, token| checked_token(token, listen.parse().unwrap());
        for listen in ["127.0.0.1:0", "[::1]:0"] {
            assert!(matches!(check(listen, None), Ok(None)));
        }
        for listen in ["0.0.0.0:0", "[::]:0", "10.0.0.1:7270"] {
            let error = check(listen, None).unwrap_err();
            assert!(matches!(error, BindError::Exposed { .. }) && error.is_configuration());
            assert!(matches!(check(listen, Some("0123456789abcdef")), Ok(Some(_))));
        }
        assert!(matches!(check("127.0.0.1:0", Some("secret")), Err(BindError::BadToken)));
    }
}
