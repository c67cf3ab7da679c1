//! Accepts the upgrade of a connection to a WebSocket (RFC 6455, section 4.2): `GET /v1/socket`.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::Extension;
use axum::http::header::{
    AUTHORIZATION, CONNECTION, HOST, ORIGIN, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE, USER_AGENT,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidings_api::error_codes;
use tidings_api::routes::OpenSocket;

use crate::api::{Api, ApiResult, Call, untyped};
use crate::caller::Caller;
use crate::problem::Problem;

const SUBPROTOCOL: &str = "tidings.v1";
/// The constant of RFC 6455 by which a server proves that it has understood the upgrade.
const ACCEPT_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The facts of an accepted upgrade that hold for each request on its socket.
#[derive(Clone)]
pub(crate) struct Handshake {
    pub(crate) caller: Caller,
    pub(crate) headers: HeaderMap,
}

pub(crate) async fn open(_: Api, call: Call<OpenSocket>) -> ApiResult {
    let request = &call.request.http;
    let key = checked_key(request.version(), request.headers())?;
    check_origin(request.headers())?;
    // A copy, because a value of hyper would keep its whole read buffer.
    let copy = |name| {
        let value = HeaderValue::from_bytes(request.headers().get(&name)?.as_bytes()).ok()?;
        Some((name, value))
    };
    let headers = [AUTHORIZATION, HOST, USER_AGENT].into_iter().filter_map(copy).collect();
    let handshake = Handshake { caller: call.request.caller(), headers };
    let accept = accept_value(key);
    let headers = [
        (CONNECTION, "upgrade"),
        (UPGRADE, "websocket"),
        (SEC_WEBSOCKET_ACCEPT, accept.as_str()),
        (SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL),
    ];
    untyped((StatusCode::SWITCHING_PROTOCOLS, headers, Extension(handshake), ()))
}

/// The key of a request that asks for a WebSocket with our subprotocol.
fn checked_key(version: Version, headers: &HeaderMap) -> Result<&[u8], Problem> {
    let refusal = |detail: String| Problem::new(error_codes::NO_UPGRADE, detail);
    if version != Version::HTTP_11 {
        return Err(refusal(format!("an upgrade needs HTTP/1.1, but the request has {version:?}")));
    }
    for (name, token) in [
        (UPGRADE, "websocket"),
        (CONNECTION, "upgrade"),
        (SEC_WEBSOCKET_VERSION, "13"),
        (SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL),
    ] {
        if !has_token(headers, &name, token) {
            return Err(refusal(format!("the request is missing the header `{name}: {token}`")));
        }
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes);
    key.ok_or_else(|| refusal(format!("the request is missing the header `{SEC_WEBSOCKET_KEY}`")))
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|it| it.trim().eq_ignore_ascii_case(token))
}

/// Refuses the pages of other sites. Browsers let every page open a WebSocket to every address, and only say which
/// page it is. A node without a token would serve it, and so would a node whose proxy adds the token.
fn check_origin(headers: &HeaderMap) -> Result<(), Problem> {
    let Some(origin) = headers.get(ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().unwrap_or_default();
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let authority = origin.split_once("://").map(|(_, authority)| authority);
    if authority.zip(host).is_some_and(|(authority, host)| authority.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    let shown: String = origin.chars().take(80).collect();
    let detail = format!("the origin {shown:?} is not the host of the request");
    Err(Problem::new(error_codes::FOREIGN_ORIGIN, detail))
}

fn accept_value(key: &[u8]) -> String {
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, ACCEPT_SUFFIX].concat()))
}
