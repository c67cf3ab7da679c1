//! Entry points for the fuzz targets; built only with the feature `fuzz`.

use axum::http::HeaderMap;
use tidings_api::{FrameOp, OpenStepsRequest, RecordStepRequest};
use tidings_node::http_consumers::Token;
use tidings_types::event::NewEvent;

use crate::api::{reports, steps};
use crate::consumer::{consumer, lease_call};
use crate::event_request;
use crate::params::{PublishFormat, group, topic};
use crate::socket::message::{ClientMessage, Head, NativeHead};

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
    let Ok(ClientMessage::Request { head, body, .. }) = ClientMessage::parse(message) else {
        return None;
    };
    match head {
        Head::Generic(head) => drop(head.into_request(&HeaderMap::new()).ok()?),
        Head::Native(head) => read_native(head, body)?,
    }
    Some(body.len())
}

/// Parses a token, and prints it again.
pub fn reprint_token(text: &str) -> Option<String> {
    text.parse::<Token>().ok().map(|token| token.to_string())
}

/// Runs all checks of a native frame that need no node.
fn read_native(NativeHead { op, name, options }: NativeHead, body: &[u8]) -> Option<()> {
    match op {
        FrameOp::Publish => {
            topic(name).ok()?;
            let mut events = match options.format {
                PublishFormat::Lines => event_request::read_lines(body).ok()?,
                _ => vec![event_request::read_one(body).ok()?],
            };
            event_request::inherit_trace_context(&mut events, &options.trace);
        }
        FrameOp::Subscribe => {
            let request = serde_json::from_slice(body).ok()?;
            consumer(group(name).ok()?, &request, None, "").ok()?;
            lease_call(&request, None).ok()?;
        }
        FrameOp::Report => {
            reports::tokens(&serde_json::from_slice(body).ok()?).ok()?;
        }
        FrameOp::OpenSteps => {
            let request: OpenStepsRequest = serde_json::from_slice(body).ok()?;
            reprint_token(&request.token)?;
        }
        FrameOp::RecordStep => {
            let request: RecordStepRequest = serde_json::from_slice(body).ok()?;
            steps::parse_step(request.step).ok()?;
            reprint_token(&request.token)?;
        }
    }
    Some(())
}
