//! A plan without its service's type: what it declares to the cluster, and which handler receives an event.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::service::{ActorSpec, TaskSpec};
use tidings_core::declaration::{Batching, Declaration, Priority, TenantLimit};
use tidings_core::supervision::Strategy;
use tidings_types::ask::ANSWERS_TYPE_PREFIX;
use tidings_types::credential::TopicPattern;
use tidings_types::cron::DeclaredSchedules;
use tidings_types::event::kind_without_version;
use tidings_types::filter::{ANY_TYPE, EventFilter, EventFilters};
use tidings_types::layout::command::GroupStart;

#[cfg(feature = "postgres")]
use crate::erased::FindDatabase;
use crate::erased::{ErasedBatch, ErasedHandler, ErasedSingle};
use crate::hook::HookFn;
use crate::limit::Limit;
use crate::planned_handler::{PlannedHandler, PlannedReaction};
use crate::planned_workflow::PlannedWorkflow;

/// The settings and handlers that a [`Plan`](crate::plan::Plan) has collected.
pub(crate) struct ErasedPlan {
    /// The service's name.
    pub(crate) name: &'static str,
    pub(crate) workers: usize,
    pub(crate) is_broadcast: bool,
    /// Whether the plan says that its broadcast resumes after a restart.
    pub(crate) resumes_on_start: bool,
    /// `None` unless the plan names a start.
    pub(crate) start: Option<GroupStart>,
    pub(crate) handlers: Vec<PlannedHandler>,
    pub(crate) workflows: Vec<PlannedWorkflow>,
    pub(crate) reactions: Vec<PlannedReaction>,
    pub(crate) hooks: Vec<HookFn>,
    pub(crate) propagated: Vec<&'static str>,
    pub(crate) ignored: Vec<&'static str>,
    /// The types that are ignored in some topics, each as a topic and an event type.
    pub(crate) ignored_in: Vec<(&'static str, &'static str)>,
    pub(crate) limits: Vec<Limit>,
    /// The limits for each tenant, each with the character that ends a tenant's prefix.
    pub(crate) tenant_limits: Vec<(char, Limit)>,
    pub(crate) batching: Option<Batching>,
    pub(crate) actors: Vec<ActorSpec>,
    pub(crate) tasks: Vec<TaskSpec>,
    pub(crate) strategy: Strategy,
    pub(crate) escalate_after: Option<Duration>,
    #[cfg(feature = "postgres")]
    pub(crate) database: Option<FindDatabase>,
}

/// How the plan handles an event type.
pub(crate) enum HandlerMatch<'a> {
    /// By a handler of single events, whose newest version is `kind`.
    Single { kind: &'static str, handler: &'a ErasedSingle },
    /// By a handler of batches, with this index in the plan.
    Batch(usize, &'a ErasedBatch),
    /// Only this other version of the type has a handler.
    OtherVersion(&'static str),
    /// The handler of the type takes it only from this other topic.
    OtherTopic(&'static str),
    /// The type has no handler, or the plan ignores it.
    Unknown,
}

impl ErasedPlan {
    pub(crate) const fn new(name: &'static str, workers: usize) -> Self {
        Self {
            name,
            workers,
            is_broadcast: false,
            resumes_on_start: false,
            start: None,
            handlers: Vec::new(),
            workflows: Vec::new(),
            reactions: Vec::new(),
            hooks: Vec::new(),
            propagated: Vec::new(),
            ignored: Vec::new(),
            ignored_in: Vec::new(),
            limits: Vec::new(),
            tenant_limits: Vec::new(),
            batching: None,
            actors: Vec::new(),
            tasks: Vec::new(),
            strategy: Strategy::OneForOne,
            escalate_after: None,
            #[cfg(feature = "postgres")]
            database: None,
        }
    }

    /// Whether this is a broadcast that does not say what a restart does. Only a projection may leave that out.
    pub(crate) const fn needs_projection(&self) -> bool {
        self.is_broadcast
            && !self.resumes_on_start
            && !matches!(self.start, Some(GroupStart::Replay | GroupStart::Now))
    }

    pub(crate) fn has_only_batch_handlers(&self) -> bool {
        self.handlers.iter().all(|planned| matches!(planned.handler, ErasedHandler::Batch(_)))
    }

    pub(crate) fn is_stateful(&self) -> bool {
        !self.workflows.is_empty() || self.handlers.iter().any(PlannedHandler::is_stateful)
    }

    /// Whether a handler or a reaction takes a transaction.
    #[cfg(feature = "postgres")]
    pub(crate) fn needs_database(&self) -> bool {
        self.handlers.iter().any(|planned| planned.needs_database)
            || self.reactions.iter().any(|planned| planned.needs_database)
    }

    /// The topic and the wire name of each type that has a handler.
    pub(crate) fn types(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.handlers.iter().flat_map(PlannedHandler::types)
    }

    /// For each type of requests whose answers have a handler, the place of that handler.
    pub(crate) fn answer_handlers(&self) -> BTreeMap<&'static str, usize> {
        let mut places = BTreeMap::new();
        for (place, planned) in self.handlers.iter().enumerate() {
            let kinds = planned.types().filter_map(|(_, it)| it.strip_prefix(ANSWERS_TYPE_PREFIX));
            places.extend(kinds.map(|kind| (kind, place)));
        }
        places
    }

    /// The event types and limits, as the leader gets them.
    pub(crate) fn declaration(&self) -> Declaration {
        // The check of the plan reports an invalid topic.
        let filter =
            |(topic, kind): (&str, &str)| Some(EventFilter::new(topic.parse().ok()?, kind));
        let ignored = self.ignored.iter().map(|kind| EventFilter::of_type(kind));
        let batched =
            self.handlers.iter().filter(|it| matches!(it.handler, ErasedHandler::Batch(_)));
        let with_priority = |priority: Priority| -> EventFilters {
            let handlers = self.handlers.iter().filter(|it| it.priority == priority);
            handlers.flat_map(PlannedHandler::types).filter_map(filter).collect()
        };
        let cancellable = self.handlers.iter().filter(|it| it.is_cancellable);
        let tenant_limit = self.tenant_limits.first().map(|&(separator, _)| TenantLimit {
            separator,
            limit: Limit::strictest(self.tenant_limits.iter().map(|&(_, limit)| limit)),
        });
        Declaration {
            handled: Some(self.types().filter_map(filter).collect()),
            batched: batched.flat_map(PlannedHandler::types).filter_map(filter).collect(),
            ignored: ignored.chain(self.ignored_in.iter().copied().filter_map(filter)).collect(),
            client: None,
            batching: self.batching.unwrap_or_default(),
            limit: Limit::strictest(self.limits.iter().copied()),
            tenant_limit,
            // They are added once they are checked.
            schedules: DeclaredSchedules::new(),
            high: with_priority(Priority::High),
            low: with_priority(Priority::Low),
            cancellable: cancellable.flat_map(PlannedHandler::types).filter_map(filter).collect(),
            workflows: self.workflows.iter().flat_map(PlannedWorkflow::declared).collect(),
        }
        .with_state_version(self.state_version())
    }

    /// The newest state that it can read. Workflows alone read no state, so any version suits them.
    fn state_version(&self) -> Option<u32> {
        let of_handlers = self.handlers.iter().find_map(PlannedHandler::state_version);
        of_handlers.or_else(|| self.is_stateful().then_some(u32::MAX))
    }

    /// The handler that takes a type from a topic, with its index.
    pub(crate) fn handler(&self, topic: &str, kind: &str) -> Option<(usize, &PlannedHandler)> {
        if let Some(exact) = self.first_handler(topic, kind) {
            return Some(exact);
        }
        if self.ignores(topic, kind) {
            return None;
        }
        self.first_handler(topic, ANY_TYPE)
    }

    /// The reaction to dead letters of this type.
    pub(crate) fn reaction(&self, topic: &str, kind: &str) -> Option<&PlannedReaction> {
        let (_, handler) = self.handler(topic, kind)?;
        self.reactions.iter().find(|reaction| reaction.kind == handler.reaction_kind())
    }

    fn first_handler(&self, topic: &str, kind: &str) -> Option<(usize, &PlannedHandler)> {
        self.handlers.iter().enumerate().find(|(_, planned)| planned.takes(topic, kind))
    }

    fn ignores(&self, topic: &str, kind: &str) -> bool {
        self.ignored.contains(&kind)
            || self
                .ignored_in
                .iter()
                .any(|&(own, ignored)| ignored == kind && TopicPattern::text_includes(own, topic))
    }

    pub(crate) fn find(&self, topic: &str, kind: &str) -> HandlerMatch<'_> {
        if let Some((idx, planned)) = self.handler(topic, kind) {
            return match &planned.handler {
                ErasedHandler::Single(handler) => {
                    HandlerMatch::Single { kind: planned.kind(), handler }
                }
                ErasedHandler::Batch(handler) => HandlerMatch::Batch(idx, handler),
            };
        }
        if self.ignores(topic, kind) {
            return HandlerMatch::Unknown;
        }
        if let Some(declared) = self.handlers.iter().find_map(|planned| planned.topic_of(kind)) {
            return HandlerMatch::OtherTopic(declared);
        }
        let mut handled = self.handlers.iter().flat_map(|planned| &planned.versions);
        let other_version = handled
            .find(|version| kind_without_version(version.name) == kind_without_version(kind));
        other_version
            .map_or(HandlerMatch::Unknown, |version| HandlerMatch::OtherVersion(version.name))
    }
}
