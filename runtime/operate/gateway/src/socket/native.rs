//! Runs native frames. They share their routes' checks and operations, but build no HTTP request.

use std::pin::pin;
use std::time::Instant;

use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use bytes::Bytes;
use tidings_actors::telemetry::spans::Parent;
use tidings_api::FrameOp;
use tidings_http::routers::{panicked_change, unless_panic};
use tidings_node::http_consumers::{Hosting, Notifier};

use crate::access::{Target, authorize};
use crate::api::leases::Feed;
use crate::api::publish::Publication;
use crate::api::service_call::ServiceCall;
use crate::api::{Api, reports, steps};
use crate::availability::{check_disk, explain_stall};
use crate::body::HeldMemory;
use crate::caller::Caller;
use crate::limits::{BODY_BYTES_MAX, COMMAND_BYTES_MAX, LEASE_REQUEST_BYTES_MAX, REPORT_BYTES_MAX};
use crate::params::{group, topic};
use crate::problem::Problem;
use crate::socket::message::NativeHead;
use crate::socket::requests::Answer;

/// The state that a socket's native frames share.
pub(super) struct Operations<'a> {
    pub(super) api: &'a Api,
    /// The caller at the upgrade. Each frame checks its credential again.
    pub(super) caller: &'a Caller,
    /// The upgrade's headers.
    pub(super) headers: &'a HeaderMap,
    pub(super) notifier: Notifier,
}

pub(super) struct NativeFrame {
    pub(super) head: NativeHead,
    pub(super) body: Bytes,
    /// A large message's memory, until its body counts instead.
    pub(super) memory: Option<HeldMemory>,
}

/// The result of a native frame.
pub(super) enum Output {
    Answer(Answer),
    Subscribed(Box<Feed>),
}

impl Operations<'_> {
    /// Runs a frame within its caller's trace, and counts it as a request to its route.
    pub(super) async fn run(&self, frame: NativeFrame) -> Output {
        let began = Instant::now();
        let route = frame.head.route();
        let parent = Parent::of_request(|name| frame.head.options.trace.header(name));
        let result = unless_panic(parent.around(pin!(self.execute(frame)))).await;
        let output = match result.unwrap_or_else(|| Err(panicked_change().into())) {
            Ok(output) => output,
            Err(problem) => Output::Answer(self.failure(problem).await),
        };
        let status = match &output {
            Output::Answer(answer) => answer.status,
            Output::Subscribed(_) => StatusCode::OK,
        };
        self.api.admin().gauges().count_request(route.pattern(), status.as_u16(), began.elapsed());
        output
    }

    pub(super) async fn failure(&self, problem: Problem) -> Answer {
        Answer::read(explain_stall(self.api.handle(), problem.into_response())).await
    }

    async fn execute(&self, frame: NativeFrame) -> Result<Output, Problem> {
        let Self { api, headers, .. } = *self;
        let NativeFrame { head, body, memory } = frame;
        let route = head.route();
        let NativeHead { op, name, options } = head;
        // An idle subscriber's heartbeat neither reads nor changes anything, so it need not cost the leader an RPC.
        let needs_leader = op != FrameOp::Report || body != "{}";
        let target = Target { permission: route.permission(), name: &name, needs_leader };
        let (caller, identity) = authorize(self.caller, target, api.handle()).await?;
        check_disk(api.handle(), route)?;
        drop(memory);
        let body = api.memory_of(&caller).hold(body, body_bytes_max(op))?;
        let call = |name, caller, body| {
            group(name).map(|service| ServiceCall {
                service,
                caller,
                identity,
                hosting: Hosting::AnyNode,
                body,
            })
        };
        // The rarer operations are boxed, so that a job's futures stay small.
        let content = match op {
            FrameOp::Publish => {
                let publication = Publication::begin(api, topic(name)?, headers).await?;
                publication.run(api, &caller, options, body).await?.into_content()
            }
            FrameOp::Report => {
                reports::apply(api, &call(name, caller, body)?).await?.into_content()
            }
            FrameOp::OpenSteps => {
                Box::pin(steps::open_steps(api, &call(name, caller, body)?)).await?.into_content()
            }
            FrameOp::RecordStep => {
                Box::pin(steps::record_step(api, &call(name, caller, body)?)).await?.into_content()
            }
            FrameOp::Subscribe => {
                let call = call(name, caller, body)?;
                let feed =
                    Box::pin(Feed::subscribe(api, call, headers, self.notifier.clone())).await?;
                return Ok(Output::Subscribed(Box::new(feed)));
            }
        };
        Ok(Output::Answer(Answer::of(content).await))
    }
}

const fn body_bytes_max(op: FrameOp) -> usize {
    match op {
        FrameOp::Publish => BODY_BYTES_MAX,
        FrameOp::Report | FrameOp::RecordStep => REPORT_BYTES_MAX,
        FrameOp::Subscribe => LEASE_REQUEST_BYTES_MAX,
        FrameOp::OpenSteps => COMMAND_BYTES_MAX,
    }
}
