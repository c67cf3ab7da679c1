//! Encodes the emitted events, the asks and the replies of a consumer's ack, as a Rust handler would.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;
use std::time::Duration;
use std::vec;

use bytes::Bytes;
use serde_json::value::{RawValue, to_raw_value};
use tidings_actors::publish::RawPublisher;
use tidings_actors::service::asks::{
    AskingCall, Asks, NewRequest, Replies, Route, check_topic, ticket_within, wants_reply,
};
use tidings_actors::service::headers::{is_reserved, of_emitted};
use tidings_actors::service::keyed_copy;
use tidings_actors::telemetry::spans::PublishSpans;
use tidings_api::error_codes;
use tidings_api::{
    AskRequest, AskedEvent, EmittedEvent, NewDeadLetter, ReplyLaterRequest, ReportedOutcome,
    TicketReplyRequest,
};
use tidings_core::error::PublishError;
use tidings_core::worker_batches::Delivery;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::{Consumer, LeasedEvent, Outcome};
use tidings_schema::CheckedEvents;
use tidings_types::ask::answers_type;
use tidings_types::derived_id::DerivedIds;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::name::FormerNames;
use tidings_types::name::{GroupName, INTERNAL_PREFIX, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::ticket::Ticket;
use tidings_types::workflow::{PARENT_HEADER, WORKFLOW_ASK_TYPE};
use tidings_workflow::{Changes, SentAsk};
use tokio::task::coop::consume_budget;

use crate::caller::{Action, Caller};
use crate::consumer::wrong;
use crate::event_check::{check_events, warnings};
use crate::event_request::{json_problem, read_one};
use crate::payload::value_or_null;
use crate::problem::Problem;

/// The handler call that an ack ends.
#[derive(Clone, Copy)]
pub(crate) struct HandlerCall<'a> {
    pub(crate) node: &'a NodeHandle,
    pub(crate) caller: &'a Caller,
    pub(crate) consumer: &'a Consumer,
    /// The handled event.
    pub(crate) cause: &'a LeasedEvent,
}

/// What an outcome commits besides its own fields.
pub(crate) enum Effects {
    None,
    /// With the workflow engine's changes, if it has routed the event.
    Emitted(Box<Emitted>, Option<Box<Changes>>),
    /// The workflow engine has turned an ack into this outcome.
    Replaced(Box<Outcome>),
}

/// A workflow's `once`, and its share of an ack's emitted events and asks.
pub(crate) struct OnceEffects {
    pub(crate) name: String,
    pub(crate) n_emitted: usize,
    pub(crate) n_asks: usize,
}

/// The addressee of a request, and the token of the workflow ask that sends it.
#[derive(Clone, Copy)]
struct Asked<'a> {
    group: &'a GroupName,
    parent: Option<&'a str>,
}

/// The checked events, asks and replies of one ack.
#[derive(Debug, Default)]
pub(crate) struct Emitted {
    /// One section for each topic, and another one for its scheduled events.
    sections: BTreeMap<(TopicName, EventTiming), RecordsBuilder>,
    asks: Asks,
    replies: Replies,
    /// The section with the handled event's keyed copy.
    keyed_copy: Option<Bytes>,
    /// The topics to which the caller is known to be allowed to publish.
    allowed_topics: BTreeSet<TopicName>,
    /// The source of the ids of emitted events, which the first event or ask sets.
    ids: Option<DerivedIds>,
    /// For a workflow: its run's ID prefix, and the operation to which `ids` belong.
    id_prefix: String,
    operation: Option<String>,
    pub(crate) warnings: BTreeSet<String>,
}

impl Emitted {
    /// Checks and encodes the parts of an ack. It changes nothing in the cluster.
    pub(crate) async fn of(ack: &ReportedOutcome, call: HandlerCall<'_>) -> Result<Self, Problem> {
        Self::of_turn(ack, String::new(), &[], call).await
    }

    /// Like [`of`](Self::of), for a run with this ID prefix. The IDs derive from the `onces`, if there are any.
    pub(crate) async fn of_turn(
        ack: &ReportedOutcome,
        id_prefix: String,
        onces: &[OnceEffects],
        call: HandlerCall<'_>,
    ) -> Result<Self, Problem> {
        let mut emitted = Self { id_prefix, ..Self::default() };
        let total = |count: fn(&OnceEffects) -> usize| onces.iter().map(count).sum::<usize>();
        if !onces.is_empty()
            && (total(|it| it.n_emitted), total(|it| it.n_asks)) != (ack.emit.len(), ack.asks.len())
        {
            return Err(wrong(
                "the records' n_emitted and n_asks must add up to the ack's emit and asks",
            ));
        }
        let mut emitters = names_of(onces, |once| once.n_emitted);
        let mut askers = names_of(onces, |once| once.n_asks);
        if let Some(json) = value_or_null("reply", ack.reply.as_deref(), ack.reply_is_null)? {
            let body = ReplyBody::Json(json.get().into());
            emitted.reply(body, call).map_err(|it| call.blame(it, "the reply"))?;
        }
        if let Some(failure) = &ack.reply_failure {
            emitted.reply(failure.into(), call).map_err(|it| call.blame(it, "reply_failure"))?;
        }
        if let Some(later) = &ack.reply_later {
            emitted.reply_later(later, call).map_err(|it| call.blame(it, "reply_later"))?;
        }
        for (number, reply) in (1..).zip(&ack.ticket_replies) {
            // Thousands of brief checks in a row would hold up the thread.
            consume_budget().await;
            let replied = emitted.reply_to_ticket(reply, call);
            replied.map_err(|it| call.blame(it, &format!("ticket reply {number}")))?;
        }
        for (number, dead_letter) in (1..).zip(&ack.dead_letters) {
            consume_budget().await;
            let pushed = emitted.dead_letter(dead_letter, call);
            pushed.map_err(|it| call.blame(it, &format!("dead letter {number}")))?;
        }
        if let Some(key) = &ack.copy_to_key {
            let copied = emitted.copy_to_key(key, call).await;
            copied.map_err(|problem| call.blame(problem, "copy_to_key"))?;
        }
        // A request keeps its place among the emitted events, because both can have the same key.
        let place = |ask: &AskRequest| ask.n_emitted_before.unwrap_or(ack.emit.len());
        let mut asks: Vec<(usize, &AskRequest)> = (1..).zip(&ack.asks).collect();
        asks.sort_by_key(|&(_, ask)| place(ask));
        let mut asks = asks.into_iter().peekable();
        for n_emitted in 0..=ack.emit.len() {
            while let Some(&(number, ask)) = asks.peek()
                && place(ask) <= n_emitted
            {
                asks.next();
                emitted.enter(askers.next());
                let asked = emitted.ask(ask, None, call).await;
                asked.map_err(|it| call.blame(it, &format!("ask {number}")))?;
            }
            if let Some(json) = ack.emit.get(n_emitted) {
                consume_budget().await;
                emitted.enter(emitters.next());
                let pushed = emitted.emit(json, call).await;
                pushed.map_err(|it| call.blame(it, &format!("emit {}", n_emitted + 1)))?;
            }
        }
        if let Some((number, _)) = asks.next() {
            let problem = bad_ask("n_emitted_before exceeds the length of emit");
            return Err(call.blame(problem, &format!("ask {number}")));
        }
        Ok(emitted)
    }

    /// Adds the workflow engine's replies and dead letters, and the requests of its new asks.
    pub(crate) async fn add_changes(
        &mut self,
        changes: &Changes,
        mut asks: BTreeMap<String, AskRequest>,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        for SentAsk { name, token } in &changes.asks {
            let ask = asks.remove(name).ok_or_else(|| wrong("a new ask needs its requests"))?;
            self.enter(Some(name));
            let context = to_raw_value(token).expect("a string is JSON");
            let kind = WORKFLOW_ASK_TYPE.to_owned();
            let ask = AskRequest { kind: Some(kind), context: Some(context), ..ask };
            let asked = self.ask(&ask, Some(token), call).await;
            asked.map_err(|problem| call.blame(problem, "the ask"))?;
        }
        for reply in &changes.replies {
            self.push_reply(reply, call).map_err(|problem| call.blame(problem, "a reply"))?;
        }
        for expired in &changes.dead_letters {
            // Only a timer expires signals, so this is the timer topic.
            let Delivery { topic, event, .. } = &call.cause.delivery;
            self.replies.push_dead_letter(*topic, &expired.event(event.key()), &expired.error)?;
        }
        Ok(())
    }

    /// Lets the following IDs derive from this operation of a run.
    fn enter(&mut self, operation: Option<&String>) {
        if let Some(name) = operation.filter(|&name| self.operation.as_ref() != Some(name)) {
            self.ids = Some(DerivedIds::of_operation(&self.id_prefix, name));
            self.operation = Some(name.clone());
        }
    }

    /// Sets the reply to the handled event, if it is wanted.
    fn reply(&mut self, body: ReplyBody, call: HandlerCall<'_>) -> Result<(), Problem> {
        let delivery = &call.cause.delivery;
        if !wants_reply(delivery, call.group(), &call.former_names()) {
            return Ok(());
        }
        let position = TopicOffset::new(delivery.topic, delivery.offset);
        self.push_reply(&Reply::Now { position, body }, call)
    }

    /// Keeps the handled event open, if a reply is wanted.
    fn reply_later(
        &mut self,
        later: &ReplyLaterRequest,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let groups = later.services.iter().map(|name| GroupName::new(name.as_str()));
        let groups = groups.collect::<Result<Vec<_>, _>>().map_err(bad_ticket)?;
        let within = Duration::from_millis(later.within_ms);
        let cell = call.node.cell_number();
        match ticket_within(within, &call.cause.delivery, call.group(), &call.former_names(), cell)
        {
            Some(ticket) => self.push_reply(&Reply::Later { ticket, groups }, call),
            None => Ok(()),
        }
    }

    fn reply_to_ticket(
        &mut self,
        TicketReplyRequest { ticket, reply, failure }: &TicketReplyRequest,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let body = match failure {
            Some(failure) => failure.into(),
            None => ReplyBody::Json(reply.as_deref().unwrap_or(RawValue::NULL).get().into()),
        };
        let dropped = match Ticket::parse(ticket).map_err(bad_ticket) {
            Ok(None) => return Ok(()),
            Ok(Some(ticket)) if !ticket.is_expired(call.node.wall_ms()) => {
                return self.push_reply(&Reply::ToTicket { ticket, body }, call);
            }
            Ok(Some(_)) => "the ticket has expired".to_owned(),
            // A reaction to a dead letter is not repeated, so its other effects would be lost.
            Err(problem) if call.is_reaction() => problem.detail().to_owned(),
            Err(problem) => return Err(problem),
        };
        self.warnings
            .insert(format!("{} has dropped a reply to a ticket: {dropped}", call.group()));
        Ok(())
    }

    fn push_reply(&mut self, reply: &Reply, call: HandlerCall<'_>) -> Result<(), Problem> {
        self.replies.push(reply, &call.cause.delivery)?;
        self.check_size(call)
    }

    fn dead_letter(
        &mut self,
        dead_letter: &NewDeadLetter,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let invalid = |detail: &str| Problem::new(error_codes::BAD_EVENT, detail);
        let Some(topic) = call.timer_topic() else {
            return Err(invalid(
                "dead_letters needs a stateful service, and cannot be in a reaction",
            ));
        };
        if dead_letter.kind.starts_with(INTERNAL_PREFIX) {
            return Err(invalid(&format!("the type {} is reserved for tidings", dead_letter.kind)));
        }
        if let Some(name) = dead_letter.headers.keys().find(|name| is_reserved(name)) {
            return Err(invalid(&format!("the header {name} is set by tidings")));
        }
        let pairs = dead_letter.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let event = NewEvent {
            id: &dead_letter.id,
            kind: &dead_letter.kind,
            key: call.cause.delivery.event.key(),
            time_ms: call.node.wall_ms(),
            headers: &headers::encode(pairs)?,
            payload: dead_letter.data.as_deref().unwrap_or(RawValue::NULL).get().as_bytes(),
        };
        self.replies.push_dead_letter(topic, &event, &dead_letter.error)?;
        self.check_size(call)
    }

    async fn copy_to_key(&mut self, key: &str, call: HandlerCall<'_>) -> Result<(), Problem> {
        let invalid = |detail: String| Problem::new(error_codes::BAD_EVENT, detail);
        if call.is_reaction() {
            return Err(invalid("copy_to_key cannot be in a reaction".to_owned()));
        }
        let catalog = call.node.catalog();
        let topic = keyed_copy::topic_of(&call.consumer.group, catalog).map_err(invalid)?;
        let original = &call.cause.delivery;
        let stored_ms =
            catalog.stored_ms(original, |event| call.node.cluster().stored_times(event)).await?;
        let ids = self.ids.get_or_insert_with(|| call.derived_ids());
        let section = keyed_copy::section(original, stored_ms, key, call.group(), topic, ids);
        self.keyed_copy = Some(section.map_err(invalid)?);
        self.check_size(call)
    }

    /// Adds an ask. That of a workflow has a `parent` token.
    async fn ask(
        &mut self,
        ask: &AskRequest,
        parent: Option<&str>,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let plan = &call.consumer.plan;
        if plan.state_version.is_none() {
            return Err(bad_ask("only a stateful service can ask; set plan.state_version"));
        }
        if call.is_reaction() {
            return Err(bad_ask("a reaction to a dead letter cannot ask"));
        }
        let request_type = match (&ask.kind, ask.requests.first()) {
            (Some(kind), _) => kind.clone(),
            (None, Some(first)) => read_asked(first)?.kind,
            (None, None) => return Err(bad_ask("an ask without requests needs a type")),
        };
        let kind = answers_type(&request_type);
        if !plan.handles(&kind) {
            return Err(bad_ask(format!("the plan has no handler for the type {kind}")));
        }
        let propagated = call.propagated();
        let ids = self.ids.get_or_insert_with(|| call.derived_ids());
        let timeout = Duration::from_millis(ask.timeout_ms);
        self.asks.begin(&request_type, timeout, ids, &call.asking(&propagated))?;
        if let Some(context) =
            value_or_null("context", ask.context.as_deref(), ask.context_is_null)?
        {
            self.asks.set_context(context.get().as_bytes().to_vec())?;
        }
        for (number, json) in (1..).zip(&ask.requests) {
            consume_budget().await;
            let pushed = self.request(json, parent, call).await;
            pushed.map_err(|it| it.at_part(&format!("request {number}")))?;
        }
        self.check_size(call)
    }

    /// Adds a request to the ask that has begun last.
    async fn request(
        &mut self,
        json: &RawValue,
        parent: Option<&str>,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let parser = || Ok((read_asked(json)?, without_service(json)?));
        let (AskedEvent { service: group, topic, .. }, event) =
            call.caller.parse(call.node, json.get().len(), parser).await?;
        self.allow(&topic, call).await?;
        check_topic(call.node, &topic)?;
        self.push(&event, topic, Some(Asked { group: &group, parent }), call).await
    }

    async fn emit(&mut self, json: &RawValue, call: HandlerCall<'_>) -> Result<(), Problem> {
        let EmittedEvent { topic } =
            serde_json::from_str(json.get()).map_err(|it| json_problem(&it))?;
        self.allow(&topic, call).await?;
        self.push(json.get(), topic, None, call).await
    }

    /// Checks the permission for a topic. This comes first, because the errors of a schema are only for callers that
    /// may publish to its topic.
    async fn allow(&mut self, topic: &TopicName, call: HandlerCall<'_>) -> Result<(), Problem> {
        if !self.allowed_topics.contains(topic) {
            call.caller.check(call.node, Action::Publish(topic.clone())).await?;
            self.allowed_topics.insert(topic.clone());
        }
        Ok(())
    }

    /// Adds an event to an [allowed](Self::allow) topic. If it is `asked`, the event is a request of the last ask.
    async fn push(
        &mut self,
        json: &str,
        topic: TopicName,
        asked: Option<Asked<'_>>,
        call: HandlerCall<'_>,
    ) -> Result<(), Problem> {
        let HandlerCall { node, caller, cause, .. } = call;
        let publisher = node.publisher();
        let request = caller.parse(node, json.len(), || read_one(json.as_bytes())).await?;
        let now_ms = publisher.wall_ms();
        let mut id = [0; ID_BYTES];
        let delay_ms = request.appended_ms(now_ms)? - now_ms;
        let id = if asked.is_some_and(|asked| asked.parent.is_some()) {
            self.asks.next_request_id(&mut id)
        } else {
            let ids = self.ids.get_or_insert_with(|| call.derived_ids());
            ids.make(topic.as_str(), request.kind(), &mut id)
        };
        let mut event = request.as_new(id, now_ms);
        event.check()?;
        let checked = match publisher.known_topic(&topic) {
            Some(topic) => {
                check_events(node, caller, topic, &[event], |_, problem| problem).await?
            }
            None => CheckedEvents::default(),
        };
        checked.set_keys(std::slice::from_mut(&mut event));
        self.warnings.extend(warnings(&checked));
        // The inherited headers depend on the key, which may come from the schema.
        let propagated = call.propagated();
        let is_delayed = request.deliver_at.is_some();
        let headers = if let Some(Asked { group, parent }) = asked {
            let mut own_headers = Vec::new();
            if let Some(parent) = parent {
                headers::put(&mut own_headers, PARENT_HEADER, parent);
            }
            own_headers.extend_from_slice(event.headers);
            let event = NewEvent { headers: &own_headers, ..event };
            let has_chosen_id = request.id.is_some();
            let new = NewRequest { group, topic: &topic, event, has_chosen_id, is_delayed };
            let n_emitted_bytes = self.n_bytes();
            match self.asks.push(&new, n_emitted_bytes, &call.asking(&propagated))? {
                Route::Direct { headers } => headers,
                Route::Queued => return self.check_size(call),
            }
        } else {
            let check = request.duplicate_check();
            of_emitted(&event, check, delay_ms, &cause.delivery, call.group(), &propagated)
                .map_err(|reason| Problem::new(error_codes::BAD_EVENT, reason))?
        };
        let event = NewEvent { headers: &headers, ..event };
        event.check()?;
        let spans = PublishSpans::start(|| topic.to_string(), &[event]);
        let event = spans.traced_one(&event);

        let timing = EventTiming::of(is_delayed);
        let section = self.sections.entry((topic, timing));
        let section = section.or_insert_with(|| RecordsBuilder::with_capacity(0));
        if timing == EventTiming::Scheduled {
            section.mark_scheduled();
        }
        section.push_with(&event, request.duplicate_check());
        self.check_size(call)
    }

    fn check_size(&self, call: HandlerCall<'_>) -> Result<(), Problem> {
        // A dead letter is stored in one transaction with the events of its reaction.
        let dead_letter = call.is_reaction().then(|| call.cause.delivery.event.encoded_bytes());
        let n_bytes = self.n_bytes() + dead_letter.unwrap_or_default();
        if n_bytes > TRANSACTION_BYTES_MAX {
            let detail = format!("{n_bytes} emitted bytes exceed {TRANSACTION_BYTES_MAX} bytes");
            return Err(Problem::new(error_codes::BATCH_TOO_LARGE, detail));
        }
        Ok(())
    }

    pub(crate) fn n_bytes(&self) -> usize {
        let of_events: usize = self.sections.values().map(RecordsBuilder::n_bytes).sum();
        of_events
            + self.asks.n_bytes()
            + self.replies.n_bytes()
            + self.keyed_copy.as_ref().map_or(0, Bytes::len)
    }

    /// Finishes the sections, and creates the topics that do not exist. So the whole report must be checked before.
    pub(crate) async fn seal(
        self,
        group: &GroupName,
        cause: &LeasedEvent,
        publisher: &RawPublisher,
        caller: &Caller,
    ) -> Result<Vec<Bytes>, Problem> {
        // A queued request needs no capacity now, because the leader appends it when its topic has capacity.
        let mut asked_topics = BTreeMap::new();
        for name in self.asks.topics() {
            let topic = publisher.topic_on_behalf_of(name, caller.credential()).await?;
            publisher.add_publisher(topic, group.as_str());
            asked_topics.insert(name.clone(), topic);
        }
        let id_of = |name: &TopicName| *asked_topics.get(name).expect("each topic was looked up");
        let mut sealed = self.asks.seal(&cause.delivery, id_of);

        let n_bytes = self.sections.values().map(RecordsBuilder::n_bytes).sum();
        let emission = cause.delivery.emission(group.as_str(), n_bytes);
        for ((name, timing), section) in self.sections {
            let topic = publisher.topic_on_behalf_of(&name, caller.credential()).await?;
            // A reaction to a dead letter is not repeated, so its events would be lost.
            if cause.delivery.given_up.is_none()
                && let Err(refused) = publisher.check_emission(topic, timing, &emission)
            {
                let detail = format!("cannot emit an event to {name}: {refused}");
                let code = error_codes::find(PublishError::from(refused).code());
                return Err(Problem::new(code.unwrap_or(error_codes::PUBLISH_REFUSED), detail));
            }
            publisher.add_publisher(topic, group.as_str());
            sealed.push(section.finish_compressed(topic));
        }
        sealed.extend(self.keyed_copy.into_iter().chain(self.replies.seal()));
        Ok(sealed)
    }
}

impl<'a> HandlerCall<'a> {
    fn group(self) -> &'a str {
        self.consumer.group.as_str()
    }

    fn former_names(self) -> FormerNames {
        self.node.catalog().groups.former_names(self.group())
    }

    /// The service's timer topic, unless it has none or the call is a reaction.
    fn timer_topic(self) -> Option<TopicId> {
        if self.is_reaction() {
            return None;
        }
        self.node.publisher().known_topic(&self.consumer.group.timer_topic().ok()?)
    }

    /// Whether the handler reacts to a dead letter.
    fn is_reaction(self) -> bool {
        self.cause.delivery.given_up.is_some()
    }

    fn derived_ids(self) -> DerivedIds {
        let former_names = self.former_names();
        let ids = DerivedIds::new(
            former_names.original(self.group()),
            &self.cause.topic,
            &self.cause.delivery.event,
        );
        if self.is_reaction() { ids.for_dead_letter() } else { ids }
    }

    fn propagated(self) -> Vec<&'a str> {
        self.consumer.plan.propagated.iter().map(String::as_str).collect()
    }

    fn asking(self, propagated: &'a [&'a str]) -> AskingCall<'a> {
        let now_ms = self.node.wall_ms();
        AskingCall { group: self.group(), cause: &self.cause.delivery, propagated, now_ms }
    }

    /// Names a part of the ack as the place of a problem.
    fn blame(self, problem: Problem, part: &str) -> Problem {
        problem.at_part(&format!("{part} of {}@{}", self.cause.topic, self.cause.delivery.offset))
    }
}

/// Each name, as often as `count` says.
fn names_of(onces: &[OnceEffects], count: fn(&OnceEffects) -> usize) -> vec::IntoIter<&String> {
    Vec::from_iter(onces.iter().flat_map(|once| repeat_n(&once.name, count(once)))).into_iter()
}

fn read_asked(request: &RawValue) -> Result<AskedEvent, Problem> {
    serde_json::from_str(request.get()).map_err(|it| json_problem(&it))
}

/// The JSON of a request as that of an emitted event, whose parser refuses unknown fields. No payload changes.
fn without_service(request: &RawValue) -> Result<String, Problem> {
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(request.get()).map_err(|it| json_problem(&it))?;
    fields.remove("service");
    Ok(serde_json::to_string(&fields).expect("it was read from JSON"))
}

fn bad_ticket(error: impl ToString) -> Problem {
    Problem::new(error_codes::BAD_TICKET, error.to_string())
}

fn bad_ask(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::BAD_ASK, detail)
}
