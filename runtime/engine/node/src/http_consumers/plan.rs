//! The plan of a client: its handlers, and the options that a Rust service has in its own plan.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_actors::service::HandlerPolicy;
use tidings_core::declaration::{Batching, Declaration, Limit, Priority, TenantLimit};
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::credential::TopicPattern;
use tidings_types::cron::DeclaredSchedules;
use tidings_types::event::kind_without_version;
use tidings_types::filter::is_internal_type;
use tidings_types::filter::{ANY_TYPE, EventFilter, EventFilters};
use tidings_types::layout::command::{Command, DeadReason, DeclaredTypes, GroupStart};
use tidings_types::layout::emitted_dead_letter::is_emitted_dead_letter;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::timer::{EXPIRY_TYPE, TIMER_TYPE, is_timer_type};
use tidings_types::workflow::{DeclaredWorkflow, WorkflowSpec};

/// The service of a client. The gateway has checked its limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub handlers: Vec<PlannedHandler>,
    /// The most open runs. `None` if the client takes one event of each key.
    pub workers: Option<usize>,
    /// Whether missing topics are created. Otherwise a missing topic is an error, because it is probably misspelled.
    pub creates_topics: bool,
    pub ignored: BTreeSet<String>,
    pub start: GroupStart,
    pub is_broadcast: bool,
    /// The headers that emitted events inherit.
    pub propagated: Vec<String>,
    pub limit: Limit,
    pub tenant_limit: Option<TenantLimit>,
    pub batching: Batching,
    /// The version of the state's type; `None` unless the service is stateful.
    pub state_version: Option<u32>,
    /// The schedules of the service, each of which has a handler with the pattern [`TopicPattern::ticks`].
    pub schedules: DeclaredSchedules,
    /// Its workflows. Each of their filters has a handler.
    pub workflows: Vec<DeclaredWorkflow>,
    /// The same workflows for the engine. It is empty if the client stores its runs itself.
    pub workflow_specs: Vec<WorkflowSpec>,
}

/// A handler takes each of its types from each of its topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedHandler {
    pub topics: BTreeSet<TopicPattern>,
    /// The event types that it takes. Without types, it takes the events that no other handler takes. Timers and answers
    /// need their type, but no topic.
    pub types: BTreeSet<String>,
    pub policy: HandlerPolicy,
    pub is_batched: bool,
    /// How long it may keep its client from sending heartbeats.
    pub max_silence: Duration,
    pub priority: Priority,
    /// Whether publishers may cancel its events.
    pub is_cancellable: bool,
    /// Whether the node's workflow engine routes its events.
    pub is_routed: bool,
}

impl Plan {
    pub fn handles_timers(&self) -> bool {
        self.handles(TIMER_TYPE)
    }

    /// Whether a handler names this type.
    pub fn handles(&self, kind: &str) -> bool {
        self.handlers.iter().any(|handler| handler.types.contains(kind))
    }

    /// The topics that it names without a pattern.
    pub(super) fn named_topics(&self) -> BTreeSet<TopicName> {
        let topics = self.handlers.iter().flat_map(|it| &it.topics);
        topics.filter(|&it| *it != TopicPattern::ticks()).filter_map(TopicPattern::name).collect()
    }

    /// The command that creates the group, or adds the topics and types of this plan to it.
    pub(super) fn create_group(&self, name: &GroupName) -> Command {
        let timers = self.state_version.and_then(|_| name.timer_topic().ok());
        let ticks = name.tick_topic().ok().filter(|_| !self.schedules.is_empty());
        let topics = self.named_topics().into_iter().chain(timers).chain(ticks).collect();
        let types = DeclaredTypes::Add(self.filters());
        Command::CreateGroup {
            name: name.clone(),
            topics,
            start: self.start,
            types,
            credential: None,
        }
    }

    pub(super) fn declaration(&self) -> Declaration {
        let batched = self.handlers.iter().filter(|handler| handler.is_batched);
        let cancellable = self.handlers.iter().filter(|handler| handler.is_cancellable);
        Declaration {
            handled: Some(self.filters()),
            ignored: self.ignored.iter().map(|kind| EventFilter::of_type(kind)).collect(),
            batched: batched.flat_map(PlannedHandler::filters).collect(),
            client: None,
            batching: self.batching,
            limit: self.limit,
            tenant_limit: self.tenant_limit,
            schedules: self.schedules.clone(),
            high: self.filters_with(Priority::High),
            low: self.filters_with(Priority::Low),
            cancellable: cancellable.flat_map(PlannedHandler::filters).collect(),
            workflows: self.workflows.clone(),
        }
        .with_state_version(self.state_version)
    }

    /// The filters of the handlers with this priority.
    fn filters_with(&self, priority: Priority) -> EventFilters {
        let handlers = self.handlers.iter().filter(|handler| handler.priority == priority);
        handlers.flat_map(PlannedHandler::filters).collect()
    }

    /// The handler of an event.
    ///
    /// # Errors
    /// The result of an event without a handler, by the rules of Rust services.
    pub(super) fn handler(
        &self,
        topic: &TopicName,
        kind: &str,
    ) -> Result<&PlannedHandler, DeliveryResult> {
        let matches = |it: &TopicPattern| {
            it.matches(topic) || (it.is_internal() && it.includes(topic.as_str()))
        };
        let reads = |handler: &&PlannedHandler| handler.topics.iter().any(matches);
        let mut of_type = self.handlers.iter().filter(|handler| handler.types.contains(kind));
        // No publisher can forge a timer, an answer or a keyed copy, because internal topics are closed.
        let is_internal = is_internal_type(kind);
        let is_genuine = topic.is_timer_topic() || topic.is_keyed_topic();
        let takes = |it: &&PlannedHandler| {
            if is_internal {
                is_genuine
            } else {
                reads(it) || is_emitted_dead_letter(topic.as_str(), kind)
            }
        };
        if let Some(handler) = of_type.clone().find(takes) {
            return Ok(handler);
        }
        let is_forged = is_internal && !is_genuine;
        if self.ignored.contains(kind) || is_timer_type(kind) || is_forged {
            return Err(DeliveryResult::Ignored);
        }
        if let Some(catch_all) = self.handlers.iter().filter(reads).find(|it| it.types.is_empty()) {
            return Ok(catch_all);
        }
        if let Some(declared) = of_type.find_map(|handler| handler.topics.first()) {
            let message = format!(
                "publish it to {declared}: the handler of {kind} does not take it from {topic}"
            );
            return Err(DeliveryResult::DeadLetter {
                reason: DeadReason::WrongTopic,
                message,
                trace: None,
            });
        }
        let mut types = self.handlers.iter().flat_map(|handler| &handler.types);
        let known = types.find(|known| kind_without_version(known) == kind_without_version(kind));
        Err(known.map_or(DeliveryResult::Ignored, |known| DeliveryResult::DeadLetter {
            reason: DeadReason::Undecodable,
            message: format!("version {kind} is unknown; {known} is handled"),
            trace: None,
        }))
    }

    pub(super) fn filters(&self) -> EventFilters {
        let expiry = self.state_version.map(|_| EventFilter::of_type(EXPIRY_TYPE));
        self.handlers.iter().flat_map(PlannedHandler::filters).chain(expiry).collect()
    }
}

impl PlannedHandler {
    /// The number of its pairs of a topic and a type.
    pub fn n_filters(&self) -> usize {
        self.topics.len().max(1) * self.types.len().max(1)
    }

    fn filters(&self) -> impl Iterator<Item = EventFilter> {
        let kinds =
            self.types.iter().map(String::as_str).chain(self.types.is_empty().then_some(ANY_TYPE));
        kinds.flat_map(|kind| {
            if is_internal_type(kind) {
                return vec![EventFilter::of_type(kind)];
            }
            self.topics.iter().map(|topic| EventFilter::new(topic.clone(), kind)).collect()
        })
    }
}
