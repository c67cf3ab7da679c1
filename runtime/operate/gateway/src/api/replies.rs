//! Waits for the answer of a group: in a publish with `reply_from`, and later by the position of the stored request.
//!
//! Every refusal of a publish comes before the event is stored. Afterwards the response is a success that names the event.

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode};
use serde_json::value::RawValue;
use tidings_actors::process::waits::StoredRequest;
use tidings_api::error_codes;
use tidings_api::routes::WaitForReply;
use tidings_api::{EventResult, PublishQuery, PublishedInfo, ReplyQuery, RequestOutcome};
use tidings_core::error::PublishError;
use tidings_node::credentials::quotas::Reservation;
use tidings_types::answer::Answer;
use tidings_types::event::ID_BYTES;
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::quota::Quota;

use crate::api::{Api, ApiResult, Call, json};
use crate::caller::Caller;
use crate::event_request::EventRequest;
use crate::limits::{REPLY_WAIT_MS_DEFAULT, REPLY_WAIT_MS_MAX, WAITING_REQUESTS_MAX};
use crate::params;
use crate::problem::Problem;

/// The shortest wait for an answer. A repeat with `wait_ms=0` needs a moment to find the answer that exists already.
const WAIT_MIN: Duration = Duration::from_millis(50);

const UNAVAILABLE: &str = "the answer is no longer kept, the service has left the topic, or the first event with this \
                           ID was not a request from this caller to this service";

/// Waits for the answer to a request that is stored already.
pub(crate) async fn wait(api: Api, call: Call<WaitForReply>) -> ApiResult<PublishedInfo> {
    let caller = call.request.caller();
    let topic = params::topic(call.path.topic)?;
    let Ok(offset) = call.path.offset.parse().map(Offset::new) else {
        return Err(Problem::new(error_codes::BAD_PATH, "the offset must be a whole number"));
    };
    let ReplyQuery { reply_from, id, wait_ms } = call.query;
    let wait = ReplyWait::new(&api, &caller, topic.clone(), reply_from, wait_ms)?;
    let name = topic.clone();
    let end = api.handle().read_state(move |state| Some(state.topic(state.topic_id(&name)?)?.end));
    // This node is up to date, so an offset beyond the end comes from another history.
    let answer = if end.await?.is_some_and(|end| offset < end) {
        wait.answer(&api, &caller, offset, &id).await?
    } else {
        Some(Answer::Unavailable)
    };
    let result = EventResult { offset: Some(offset.get()), ..EventResult::default() };
    wait.response(
        PublishedInfo { id: Some(id), topic: topic.into(), result, ..Default::default() },
        answer,
    )
}

/// A request that may wait.
pub(super) struct ReplyWait {
    group: GroupName,
    topic: TopicName,
    wait_max: Duration,
    _quota: Option<Reservation>,
}

impl ReplyWait {
    /// Checks the parameters, and takes a place in the caller's quota of the waiting requests.
    fn new(
        api: &Api,
        caller: &Caller,
        topic: TopicName,
        reply_from: String,
        wait_ms: Option<u64>,
    ) -> Result<Self, Problem> {
        let group =
            GroupName::new(reply_from).map_err(|why| bad_query(format!("`reply_from`: {why}")))?;
        let wait_ms = wait_ms.unwrap_or(REPLY_WAIT_MS_DEFAULT);
        if wait_ms > REPLY_WAIT_MS_MAX {
            return Err(bad_query(format!(
                "`wait_ms` is {wait_ms}; choose 0 to {REPLY_WAIT_MS_MAX}"
            )));
        }
        let quotas = api.handle().quotas();
        let reserve = |name| quotas.reservation(name, Quota::WaitingRequests, WAITING_REQUESTS_MAX);
        let mut quota = caller.credential().map(reserve);
        quota.iter_mut().try_for_each(|quota| quota.grow(1))?;
        let wait_max = Duration::from_millis(wait_ms).max(WAIT_MIN);
        Ok(Self { group, topic, wait_max, _quota: quota })
    }

    /// Makes the event a request, if the query asks for a reply. `event` is `None` for a batch.
    pub(super) async fn prepare(
        api: &Api,
        caller: &Caller,
        topic: &TopicName,
        query: PublishQuery,
        event: Option<&mut EventRequest<'_>>,
    ) -> Result<Option<Self>, Problem> {
        let Some(reply_from) = query.reply_from else {
            return query
                .wait_ms
                .map_or(Ok(None), |_| Err(bad_query("`wait_ms` needs `reply_from`")));
        };
        let wait = Self::new(api, caller, topic.clone(), reply_from, query.wait_ms)?;
        let group = &wait.group;
        let event = event.filter(|event| event.deliver_at.is_none());
        let event = event
            .ok_or_else(|| bad_query("`reply_from` needs a single event without `deliver_at`"))?;
        let node = api.handle();
        let credential = caller.credential();
        if node.topic_store().is_some_and(|store| store.address_of(topic).is_some()) {
            let detail =
                format!("`reply_from` needs a topic of this cluster; a broker stores {topic}");
            return Err(bad_query(detail));
        }
        // Boxed, because most publishes ask nobody, and their futures should stay small.
        let is_subscribed = Box::pin(node.is_subscribed(group, topic)).await;
        if !is_subscribed.map_err(|_| PublishError::Unavailable)? {
            let detail = format!("no service {group} reads the topic {topic}; nothing was stored");
            return Err(Problem::new(error_codes::NOT_FOUND, detail));
        }
        // The deadline of a ticket counts from this time, so a wrong clock of a new node must not set it.
        let asked_ms =
            Box::pin(node.agreed_wall_ms()).await.map_err(|_| PublishError::Unavailable)?;
        let caller = credential.map(CredentialName::as_str);
        let address = ReplyAddress { group: group.as_str(), caller, asked_ms, ask: None };
        event.ask(address, || api.publisher().new_id(asked_ms, &mut [0; ID_BYTES]).to_owned());
        Ok(Some(wait))
    }

    pub(super) const fn group(&self) -> &GroupName {
        &self.group
    }

    /// Waits for the answer to the stored event. A shutdown or a revocation ends the wait early.
    pub(super) async fn respond(
        self,
        api: &Api,
        caller: &Caller,
        published: PublishedInfo,
    ) -> ApiResult<PublishedInfo> {
        let offset = Offset::new(published.result.offset.expect("a request is not scheduled"));
        let id = published.id.as_deref().expect("a single event has its id");
        let answer = self.answer(api, caller, offset, id).await.ok().flatten();
        self.response(published, answer)
    }

    /// Waits for the answer, and returns `None` if the time is over. A shutdown or a revocation is an error.
    async fn answer(
        &self,
        api: &Api,
        caller: &Caller,
        offset: Offset,
        id: &str,
    ) -> Result<Option<Answer>, Problem> {
        let node = api.handle();
        let request =
            StoredRequest { group: self.group.clone(), topic: self.topic.clone(), offset, id };
        let answered = node.wait_for_answer(request, caller.credential(), self.wait_max);
        tokio::select! {
            biased;
            answer = caller.until_revoked(node, answered) => answer,
            () = api.live().closed() => Err(PublishError::Stopping.into()),
        }
    }

    fn response(
        &self,
        published: PublishedInfo,
        answer: Option<Answer>,
    ) -> ApiResult<PublishedInfo> {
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
            Some(Answer::Failed(why)) => (RequestOutcome::Failed, None, Some(why.to_string())),
            Some(Answer::Expired) => (RequestOutcome::Expired, None, None),
            Some(Answer::Cancelled) => (RequestOutcome::Cancelled, None, None),
            Some(Answer::Unavailable) => unavailable(UNAVAILABLE),
            None => (RequestOutcome::Pending, None, None),
        };
        let published = PublishedInfo { outcome: Some(outcome), reply, error, ..published };
        if published.outcome != Some(RequestOutcome::Pending) {
            return json(StatusCode::OK, &published);
        }
        Ok(json(StatusCode::ACCEPTED, &published)?.with_location(self.location(&published)))
    }

    /// The path and the query with which the caller waits again.
    fn location(&self, published: &PublishedInfo) -> HeaderValue {
        let id = published.id.clone().unwrap_or_default();
        let offset = published.result.offset.unwrap_or_default().to_string();
        let query = ReplyQuery { reply_from: self.group.to_string(), id, wait_ms: None };
        let path = WaitForReply::request(self.topic.as_str(), &offset, &query).path;
        HeaderValue::try_from(path).expect("the path is percent-encoded")
    }
}

fn bad_query(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::BAD_QUERY, detail)
}
