//! Publishes events: `POST /v1/topics/{topic}/events`, and the native frame `publish`.
//!
//! A batch is stored completely or not at all. A duplicate is not stored again, and gets the answer of
//! its original. An event that reuses an ID with another type or key gets 409.
//! The status is a promise: 201 is sent only after the events are committed, and an error after
//! which events may be stored is a 504. Nothing is published before the body is complete; after
//! that, a client that disconnects does not cancel the publish.

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use memchr::memchr_iter;
use tidings_actors::publish::RawPublisher;
use tidings_admin::error::FindError;
use tidings_api::error_codes;
use tidings_api::routes::Publish;
use tidings_api::{EventResult, PublishQuery, PublishedInfo, time_text};
use tidings_core::error::PublishError;
use tidings_core::stored::StoredEvent;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::headers::program_as_publisher;
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;
use tokio::time::{Instant, timeout};

use crate::api::replies::ReplyWait;
use crate::api::retries::{Arrival, Retry};
use crate::api::{Api, ApiResult, Call, json};
use crate::body::RequestBody;
use crate::caller::Caller;
use crate::event_check::{check_events, warnings};
use crate::event_request::{
    EventRequest, TraceContext, inherit_trace_context, name_publisher, read_cloud_events,
    read_lines, read_one,
};
use crate::limits::{
    ADMISSION_TIMEOUT, BODY_BYTES_MAX, MEMORY_WAIT, PARSED_EVENT_BYTES, REQUEST_ENCODED_BYTES_MAX,
    UNCOUNTED_BYTES_MAX,
};
use crate::params::{PublishFormat, publish_content, topic};
use crate::problem::Problem;

/// Time limit for the answer of the publisher. The publisher has its own deadline; this timeout only guards against a
/// defect in the publisher.
const ANSWER_TIMEOUT: Duration = PUBLISH_TIMEOUT.saturating_add(Duration::from_secs(2));

fn stored_result(StoredEvent { position, is_duplicate }: StoredEvent) -> EventResult {
    let EventPosition { partition, offset } = position;
    EventResult { partition, offset: Some(offset.get()), deliver_at: None, is_duplicate }
}

fn scheduled_result(time_ms: u64, is_duplicate: bool) -> EventResult {
    EventResult { deliver_at: Some(time_text(time_ms)), is_duplicate, ..EventResult::default() }
}

pub(crate) async fn publish(api: Api, call: Call<Publish>) -> ApiResult<PublishedInfo> {
    let name = topic(call.path.topic)?;
    let (head, body) = call.request.http.into_parts();
    let caller = Caller::of(&head.extensions);
    let options = PublishOptions {
        format: publish_content(&head.headers)?,
        query: call.query,
        trace: TraceContext::of(&head.headers),
    };
    let publication = Publication::begin(&api, name, &head.headers).await?;
    let body = api.read_body(&caller, body, BODY_BYTES_MAX).await?;
    publication.run(&api, &caller, options, body).await
}

/// The options that both a request and a native frame can have.
#[derive(Debug)]
pub(crate) struct PublishOptions {
    pub(crate) format: PublishFormat,
    pub(crate) query: PublishQuery,
    pub(crate) trace: TraceContext,
}

/// An authorized publish to an existing topic.
pub(crate) struct Publication<'a> {
    name: TopicName,
    id: TopicId,
    /// The request's headers. A native frame has those of its socket.
    headers: &'a HeaderMap,
    retry: Option<Retry>,
    arrival: Arrival,
}

impl<'a> Publication<'a> {
    /// Call this before reading the body, because a slow body adds to the request's age.
    pub(crate) async fn begin(
        api: &Api,
        name: TopicName,
        headers: &'a HeaderMap,
    ) -> Result<Self, Problem> {
        let arrived_at = api.handle().earliest_arrival();
        let id = match api.publisher().known_topic(&name) {
            Some(id) => id,
            None => Box::pin(find_new_topic(api, &name)).await?,
        };
        let retry = Retry::of(api.handle(), headers, id)?;
        let arrival = Arrival::new(arrived_at, retry.as_ref());
        Ok(Self { name, id, headers, retry, arrival })
    }

    /// Stores the body's events, and waits for a reply if the options ask for one.
    pub(crate) async fn run(
        self,
        api: &Api,
        caller: &Caller,
        options: PublishOptions,
        body: RequestBody,
    ) -> ApiResult<PublishedInfo> {
        let Self { name, id, headers, mut retry, arrival } = self;
        let PublishOptions { format, query, trace } = options;
        let scratch = match scratch_bytes(format, &body.bytes) {
            ..=UNCOUNTED_BYTES_MAX => None,
            n_bytes => Some(
                api.scratch()
                    .take(caller.credential(), n_bytes, Instant::now() + MEMORY_WAIT)
                    .await?,
            ),
        };
        let parser = || {
            let mut events = match format {
                PublishFormat::One => vec![read_one(&body.bytes)?],
                PublishFormat::Lines => read_lines(&body.bytes)?,
                PublishFormat::CloudEvent => read_cloud_events(headers, &body.bytes, false)?,
                PublishFormat::CloudEventBatch => read_cloud_events(headers, &body.bytes, true)?,
            };
            inherit_trace_context(&mut events, &trace);
            Ok(events)
        };
        let mut events = caller.parse(api.handle(), body.bytes.len(), parser).await?;
        caller.check_emitters(api.handle(), &events).await?;
        let is_one = matches!(format, PublishFormat::One | PublishFormat::CloudEvent);
        let only = if is_one { events.first_mut() } else { None };
        let wait = ReplyWait::prepare(api, caller, &name, query, only).await?;
        // CloudEvents allows an empty batch.
        if events.is_empty() {
            let topic = name.into();
            let count = Some(0);
            return json(
                StatusCode::CREATED,
                &PublishedInfo { topic, count, ..Default::default() },
            );
        }
        let client = caller.name(headers);
        api.publisher().add_client(id, client);
        match client {
            Some(credential) if caller.sent_secret().is_some() => {
                name_publisher(&mut events, credential)
            }
            Some(program) => name_publisher(&mut events, &program_as_publisher(program)),
            None => {}
        }
        // Boxed, because most publishes are no retries, and their futures should stay small.
        if let Some(retry) = &mut retry {
            Box::pin(retry.admit(api.handle(), wait.as_ref().map(ReplyWait::group))).await?;
        }
        let mut published = if is_one {
            let event = events.into_iter().next().expect("only a batch can be empty");
            publish_one(api, caller, name, id, event, arrival).await?
        } else {
            Box::pin(publish_all(api, caller, name, id, events, arrival)).await?
        };
        // A request that waits must not hold the memory for bodies.
        drop((body, scratch));
        if let Some(retry) = &retry {
            Box::pin(retry.warn_if_forgotten(api.handle(), &mut published)).await;
        }
        match wait {
            Some(wait) => Box::pin(wait.respond(api, caller, published)).await,
            None => json(StatusCode::CREATED, &published),
        }
    }
}

/// An estimate of the memory that a body's events take until they are stored.
fn scratch_bytes(format: PublishFormat, body: &[u8]) -> usize {
    /// No CloudEvent is shorter.
    const CLOUD_EVENT_BYTES_MIN: usize = 50;
    let n_events = match format {
        PublishFormat::One | PublishFormat::CloudEvent => 1,
        PublishFormat::Lines => 1 + memchr_iter(b'\n', body).count(),
        PublishFormat::CloudEventBatch => body.len() / CLOUD_EVENT_BYTES_MIN,
    };
    // The section, and its compressed form.
    n_events * PARSED_EVENT_BYTES + 2 * body.len()
}

/// Finds a topic whose creation this node may not have applied yet.
async fn find_new_topic(api: &Api, name: &TopicName) -> Result<TopicId, Problem> {
    api.handle().catch_up().await?;
    match api.admin().topics().get(name).await {
        Ok(_) => Ok(api.publisher().topic(name).await?),
        Err(FindError::NotFound { .. }) => {
            Err(PublishError::NoSuchTopic { name: name.clone() }.into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn publish_one(
    api: &Api,
    caller: &Caller,
    name: TopicName,
    topic: TopicId,
    request: EventRequest<'_>,
    arrival: Arrival,
) -> Result<PublishedInfo, Problem> {
    let publisher = api.publisher();
    let now_ms = now_ms(api, std::slice::from_ref(&request)).await?;
    let mut id = [0; ID_BYTES];
    let id = new_id(publisher, &request, now_ms, &mut id)?;
    let mut event = request.as_new(id, now_ms);
    event.check()?;
    let checked = check_events(api.handle(), caller, topic, &[event], |_, problem| problem).await?;
    checked.set_keys(std::slice::from_mut(&mut event));
    caller.count_published(api.handle(), 1).await?;
    let check = request.duplicate_check();
    arrival.admit(api.handle(), topic, &[check]).await?;
    let explain = |error| publish_problem(&error, std::slice::from_ref(&request));
    let result = if request.deliver_at.is_some() {
        let results = Box::pin(schedule(publisher, topic, &[event], &[check])).await;
        results.map_err(explain)?.pop().unwrap_or_default()
    } else {
        let receipt = timeout(ADMISSION_TIMEOUT, publisher.submit(topic, &event, check)).await;
        let receipt = receipt.map_err(|_| PublishError::Busy)??;
        let stored = timeout(ANSWER_TIMEOUT, receipt).await.map_err(|_| PublishError::Unknown)?;
        stored_result(stored.map_err(explain)?)
    };
    let id = Some(event.id.to_owned());
    let topic = name.into();
    let warnings = warnings(&checked);
    Ok(PublishedInfo { id, topic, result, warnings, ..Default::default() })
}

async fn publish_all(
    api: &Api,
    caller: &Caller,
    name: TopicName,
    topic: TopicId,
    request: Vec<EventRequest<'_>>,
    arrival: Arrival,
) -> Result<PublishedInfo, Problem> {
    let publisher = api.publisher();
    let mut buffers = vec![[0; ID_BYTES]; request.len()];
    let now_ms = now_ms(api, &request).await?;
    let ids = buffers.iter_mut().zip(&request);
    let ids = ids.map(|(buffer, event)| new_id(publisher, event, now_ms, buffer));
    let events = request.iter().zip(ids).map(|(event, id)| Ok(event.as_new(id?, now_ms)));
    let mut events = events.collect::<Result<Vec<_>, Problem>>()?;
    check_all(&request, &events)?;
    let blame = |idx: usize, problem| request.get(idx).expect("it was checked").blame(problem);
    let checked = check_events(api.handle(), caller, topic, &events, blame).await?;
    checked.set_keys(&mut events);
    caller.count_published(api.handle(), events.len()).await?;
    let checks: Vec<_> = request.iter().map(EventRequest::duplicate_check).collect();
    arrival.admit(api.handle(), topic, &checks).await?;
    let explain = |error| publish_problem(&error, &request);
    let mut results = if request.iter().any(|event| event.deliver_at.is_some()) {
        schedule(publisher, topic, &events, &checks).await.map_err(explain)?
    } else {
        let answer = timeout(ANSWER_TIMEOUT, publisher.publish_all(topic, &events, &checks)).await;
        let stored = answer.map_err(|_| PublishError::Unknown)?.map_err(explain)?;
        stored.into_iter().map(stored_result).collect()
    };
    let (partition, first_offset) =
        results.first().map_or((0, None), |it| (it.partition, it.offset));
    if results.iter().all(|result| !result.is_duplicate) {
        results.clear();
    }
    let topic = name.into();
    let count = Some(events.len() as u64);
    let warnings = warnings(&checked);
    let result = EventResult { partition, ..EventResult::default() };
    Ok(PublishedInfo {
        topic,
        result,
        first_offset,
        count,
        events: results,
        warnings,
        ..Default::default()
    })
}

/// The problem of a failed publish. For a reused ID, it names the event.
fn publish_problem(error: &PublishError, request: &[EventRequest<'_>]) -> Problem {
    if let &PublishError::IdInUse { idx } = error
        && let Some(event) = request.get(idx)
        && let Some(id) = &event.id
    {
        let detail = format!("the ID {:?} is in use by an event with another type or key", id.0);
        return event.blame(Problem::new(error_codes::ID_IN_USE, detail));
    }
    error.into()
}

/// The time from which delays count.
async fn now_ms(api: &Api, request: &[EventRequest<'_>]) -> Result<u64, PublishError> {
    if request.iter().any(|event| event.deliver_at.is_some()) {
        return api.handle().agreed_wall_ms().await.map_err(|_| PublishError::Unavailable);
    }
    Ok(api.publisher().wall_ms())
}

/// A new id for an event that has none, otherwise an empty text. The time in the id tells a lookup
/// where to start.
fn new_id<'b>(
    publisher: &RawPublisher,
    event: &EventRequest<'_>,
    now_ms: u64,
    buffer: &'b mut [u8; ID_BYTES],
) -> Result<&'b str, Problem> {
    let appended_ms = event.appended_ms(now_ms)?;
    Ok(if event.id.is_some() { "" } else { publisher.new_id(appended_ms, buffer) })
}

async fn schedule(
    publisher: &RawPublisher,
    topic: TopicId,
    events: &[NewEvent<'_>],
    checks: &[DuplicateCheck],
) -> Result<Vec<EventResult>, PublishError> {
    let answer = timeout(ANSWER_TIMEOUT, publisher.schedule(topic, events, checks)).await;
    let mut duplicates = answer.unwrap_or(Err(PublishError::Unknown))?.into_iter().peekable();
    let mut results = Vec::new();
    for (idx, event) in (0..).zip(events) {
        results.push(match duplicates.next_if(|it| it.idx == idx) {
            Some(duplicate) => scheduled_result(duplicate.original, true),
            None => scheduled_result(event.time_ms, false),
        });
    }
    Ok(results)
}

/// Checks the size of each event, to name the line of the first bad event, and of the whole batch.
fn check_all(request: &[EventRequest<'_>], events: &[NewEvent<'_>]) -> Result<(), Problem> {
    let is_scheduled = |event: &&EventRequest<'_>| event.deliver_at.is_some();
    let n_scheduled = request.iter().filter(is_scheduled).count();
    if let Some(other) = request.iter().find(|event| !is_scheduled(event))
        && n_scheduled > 0
    {
        let detail = "deliver_at is missing, but another event of the request has it";
        return Err(other.blame(Problem::new(error_codes::BAD_EVENT, detail)));
    }
    for (came, event) in request.iter().zip(events) {
        event.check().map_err(|error| came.blame(error.into()))?;
    }
    let n_bytes: usize = events.iter().map(NewEvent::encoded_bytes).sum();
    if n_bytes > REQUEST_ENCODED_BYTES_MAX {
        let detail =
            format!("encoded batch of {n_bytes} bytes exceeds {REQUEST_ENCODED_BYTES_MAX} bytes");
        return Err(Problem::new(error_codes::BATCH_TOO_LARGE, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(body: &str) -> Result<(), Problem> {
        let request = read_lines(body.as_bytes())?;
        let events: Vec<_> = request.iter().map(|event| event.as_new("e-1", 1)).collect();
        check_all(&request, &events)
    }

    /// A bad batch is refused as a whole, with the line of the bad event or the size of the batch.
    #[test]
    fn batches_are_checked_as_a_whole() {
        let good = r#"{"type":"a","data":1}"#;
        assert_eq!(checked(&format!("{good}\n{good}")), Ok(()));
        for bad in [
            r#"{"type":"a","data":1,"key":"a\nb"}"#,
            r#"{"type":"a b","data":1}"#,
            r#"{"type":"a","data":1,"id":""}"#,
        ] {
            let problem = checked(&format!("{good}\n\n{bad}\n{good}")).unwrap_err();
            assert_eq!(problem.status(), 422, "{bad}");
            assert_eq!(problem.line(), Some(3), "{}", problem.detail());
        }
        let half =
            format!(r#"{{"type":"a","data":"{}"}}"#, "x".repeat(REQUEST_ENCODED_BYTES_MAX / 2));
        assert_eq!(checked(&half), Ok(()));
        let problem = checked(&format!("{half}\n{half}")).unwrap_err();
        assert_eq!(problem.code(), error_codes::BATCH_TOO_LARGE);
        let whole = format!(r#"{{"type":"a","data":"{}"}}"#, "x".repeat(REQUEST_ENCODED_BYTES_MAX));
        let problem = checked(&format!("{good}\n{whole}")).unwrap_err();
        assert_eq!(problem.status(), 413);
        assert_eq!(problem.line(), Some(2), "{}", problem.detail());
    }
}
