//! Entry points for the fuzz targets; built only with the feature `fuzz`.

use axum::http::HeaderMap;
use tidings_types::event::NewEvent;

use crate::event_request;
use crate::socket::message::ClientMessage;

/// The id of events that were sent without one.
const ID: &str = "fresh";

/// Parses a body of one event and passes the result on.
pub fn read_one(body: &[u8], take: impl FnOnce(&NewEvent<'_>)) {
    if let Ok(event) = event_request::read_one(body) {
        take(&event.as_new(ID, 0));
    }
}

/// Parses a body of one event per line. The number of events; `None` if the body was refused.
pub fn read_lines(body: &[u8], mut take: impl FnMut(&NewEvent<'_>)) -> Option<usize> {
    let events = event_request::read_lines(body).ok()?;
    events.iter().for_each(|event| take(&event.as_new(ID, 0)));
    Some(events.len())
}

/// Parses a message of a socket. The number of bytes in its body, if it is a valid request.
pub fn read_socket_message(message: &[u8]) -> Option<usize> {
    let Ok(ClientMessage::Request { head, body }) = ClientMessage::parse(message) else {
        return None;
    };
    head.into_request(&HeaderMap::new()).ok().map(|_| body.len())
}
