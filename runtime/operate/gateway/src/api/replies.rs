//! A publish with `reply_from`, which waits for the answer of a group.
//!
//! Every refusal comes before the event is stored. Afterwards the response is a success that names the event.

use std::time::Duration;

use axum::http::StatusCode;
use serde_json::value::RawValue;
use tidings_api::{PublishQuery, PublishedInfo, RequestOutcome};
use tidings_core::error::PublishError;
use tidings_node::handle::waits::Answer;
use tidings_node::shared::shares::Reservation;
use tidings_types::event::ID_BYTES;
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::share::Share;

use crate::api::{Api, ApiResult, json};
use crate::caller::Caller;
use crate::error_codes;
use crate::event_request::EventRequest;
use crate::limits::{REPLY_WAIT_MS_DEFAULT, REPLY_WAIT_MS_MAX, WAITING_REQUESTS_MAX};
use crate::problem::Problem;

/// A repeat with `wait_ms=0` needs a moment to find the answer that exists already.
const WAIT_MIN: Duration = Duration::from_millis(50);

const UNAVAILABLE: &str = "the answer is no longer kept, the group has left the topic, or the first event with \
                           this id was no request of this caller to this group";

/// A request that may wait.
pub(super) struct ReplyWait {
    group: GroupName,
    topic: TopicName,
    wait_max: Duration,
    _share: Option<Reservation>,
}

impl ReplyWait {
    /// Makes the event a request, if the query asks for a reply. `event` is `None` for a batch.
    pub(super) async fn prepare(
        (api, caller): (&Api, &Caller),
        (topic, query): (&TopicName, PublishQuery),
        event: Option<&mut EventRequest<'_>>,
    ) -> Result<Option<Self>, Problem> {
        let Some((group, wait_max)) = checked(query)? else { return Ok(None) };
        let event = event.filter(|event| event.deliver_at.is_none());
        let event = event
            .ok_or_else(|| bad_query("`reply_from` needs a single event without `deliver_at`"))?;
        let (node, credential) = (api.handle(), caller.credential());
        if node.topic_store().is_some_and(|store| store.address_of(topic).is_some()) {
            let detail =
                format!("`reply_from` needs a topic of this cluster; a broker stores {topic}");
            return Err(bad_query(detail));
        }
        // Boxed, because most publishes ask nobody, and their futures should stay small.
        let is_subscribed = Box::pin(node.is_subscribed(&group, topic)).await;
        if !is_subscribed.map_err(|_| PublishError::Unavailable)? {
            let detail = format!("no group {group} reads the topic {topic}; nothing was stored");
            return Err(Problem::new(error_codes::NOT_FOUND, detail));
        }
        let reserve =
            |name| node.shares().reservation(name, Share::WaitingRequests, WAITING_REQUESTS_MAX);
        let mut share = credential.map(reserve);
        share.iter_mut().try_for_each(|share| share.grow(1))?;
        let address =
            ReplyAddress { group: group.as_str(), caller: credential.map(CredentialName::as_str) };
        event
            .ask(address, || api.publisher().new_id(node.wall_ms(), &mut [0; ID_BYTES]).to_owned());
        Ok(Some(Self { group, topic: topic.clone(), wait_max, _share: share }))
    }

    /// Waits for the answer to the stored event. A shutdown or a revocation ends the wait early.
    pub(super) async fn respond(
        self,
        (api, caller): (&Api, &Caller),
        published: PublishedInfo,
    ) -> ApiResult<PublishedInfo> {
        let offset = Offset::new(published.result.offset.expect("a request is not scheduled"));
        let (node, address) = (api.handle(), (self.group, caller.credential()));
        let answered = node.wait_for_answer(address, (self.topic, offset), self.wait_max);
        let answer = tokio::select! {
            biased;
            answer = caller.until_revoked(node, answered) => answer.ok().flatten(),
            () = api.live().closed() => None,
        };
        let status = if answer.is_some() { StatusCode::OK } else { StatusCode::ACCEPTED };
        let unavailable = |why: &str| (RequestOutcome::Unavailable, None, Some(why.to_owned()));
        let (outcome, reply, error) = match answer {
            Some(Answer::Replied(text)) => match RawValue::from_string(text.to_string()) {
                Ok(reply) => (RequestOutcome::Replied, Some(reply), None),
                Err(_) => unavailable("the reply of the handler is not JSON"),
            },
            Some(Answer::NoReply) => (RequestOutcome::NoReply, None, None),
            Some(Answer::DeadLetter(why)) => {
                (RequestOutcome::DeadLetter, None, Some(why.to_string()))
            }
            Some(Answer::Unavailable) => unavailable(UNAVAILABLE),
            None => (RequestOutcome::Pending, None, None),
        };
        json(status, &PublishedInfo { outcome: Some(outcome), reply, error, ..published })
    }
}

fn checked(query: PublishQuery) -> Result<Option<(GroupName, Duration)>, Problem> {
    let Some(group) = query.reply_from else {
        return query.wait_ms.map_or(Ok(None), |_| Err(bad_query("`wait_ms` needs `reply_from`")));
    };
    let group = GroupName::new(group).map_err(|why| bad_query(format!("`reply_from`: {why}")))?;
    let wait_ms = query.wait_ms.unwrap_or(REPLY_WAIT_MS_DEFAULT);
    if REPLY_WAIT_MS_MAX < wait_ms {
        return Err(bad_query(format!("`wait_ms` is {wait_ms}; choose 0 to {REPLY_WAIT_MS_MAX}")));
    }
    Ok(Some((group, Duration::from_millis(wait_ms).max(WAIT_MIN))))
}

fn bad_query(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::BAD_QUERY, detail)
}
