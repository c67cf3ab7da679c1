//! The context that a supervisor needs from its node, to join its group and to create its workers.

use std::sync::{Arc, Mutex};

use ractor::ActorRef;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::command::{Command, DeclaredTypes};
use tidings_types::name::GroupName;
use tidings_types::seam::SplitMix;
use tidings_types::timer::TIMER_TYPE;
use tracing::warn;

use crate::actors::supervisor::child::Child;
use crate::error::CommandError;
use crate::handle::NodeHandle;
use crate::handle::reader::FORGET_SEARCH_BYTES;
use crate::messages::report_sender::ReportSender;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::worker_inbox::WorkerInbox;
use crate::service::spec::{ServiceEnv, ServiceSpec};
use crate::service::worker_events::WorkerParts;
use crate::shared::Shared;

#[derive(Clone)]
pub(crate) struct SupervisorContext {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pubsub: ActorRef<ToPubSub>,
    pub(crate) env: ServiceEnv,
    pub(crate) seed: u64,
}

impl SupervisorContext {
    pub(crate) fn new_worker(&self, spec: &ServiceSpec, group: GroupId, idx: usize) -> Child {
        let worker = WorkerId::new(u32::try_from(idx).expect("workers are bounded"));
        let seed = self.seed ^ (u64::from(group.get()) << 32) ^ u64::from(worker.get());
        // While its broker is away, a bridge always has events in hand. They do not end the process.
        let running = match spec.bridge {
            Some(_) => Arc::default(),
            None => Arc::clone(&self.shared.running),
        };
        let parts = WorkerParts {
            worker,
            inbox: Arc::new(WorkerInbox::new()),
            slot: Arc::new(running.slot(group)),
            reports: ReportSender::new(group, self.pubsub.clone()),
            member_lease: Arc::clone(&self.shared.member_lease),
            policy: Arc::clone(&spec.policy),
            decode_failures: self.shared.registry.decode_failures(&self.env.group),
            clock: Arc::clone(&self.shared.clock),
            publisher: self.env.publisher.clone(),
            rng: Arc::new(Mutex::new(SplitMix::new(seed))),
            source: spec.source.clone(),
        };
        Child::worker(group, parts, Arc::clone(&spec.new_handler))
    }
}

/// Creates the group if it does not exist, declares the service's event types and their schemas, and joins the group.
pub(crate) async fn join_group(
    node: &NodeHandle,
    name: GroupName,
    spec: ServiceSpec,
) -> Result<Option<GroupId>, CommandError> {
    // The settings of a node say what its bridges send. Events that they no longer name must not wait for another node.
    let is_sending_bridge = spec.bridge.is_some() && spec.declaration.handled.is_some();
    let ServiceSpec { topics, start, is_broadcast, declaration, schemas, source, .. } = spec;
    if is_broadcast {
        node.shared.read_models.begin_join(&name, node.shared.clock.now());
    }
    let handled = declaration.handled.clone().unwrap_or_default();
    let create = |types| Command::CreateGroup {
        name: name.clone(),
        topics: topics.clone(),
        start,
        types,
        credential: None,
    };
    // If no other process can run the group, no other version of the service can handle an event.
    let is_only_member = is_broadcast || node.shared.timeout_factor.is_none();
    if is_sending_bridge {
        node.catch_up().await?;
    }
    if (is_only_member || is_sending_bridge) && !node.shared.is_instance() {
        forget_retired_types(node, &name, &handled, create(DeclaredTypes::Add(handled.clone())))
            .await?;
    }
    let types =
        if is_only_member { DeclaredTypes::Replace(handled) } else { DeclaredTypes::Add(handled) };
    let CommandReply::Group(group) = node.commands.run(create(types)).await? else {
        return Err(CommandError::Unknown);
    };
    for (topic, schema) in schemas {
        node.register_schema(topic, schema).await?;
    }
    if node.shared.is_instance() {
        // An instance has no log from which it would learn these names.
        node.shared.groups.insert(group, &name);
        node.refresh_view().await?;
    } else {
        // From here on, this node must know the group and its topics.
        node.catch_up().await?;
    }
    if let Some(source) = source {
        source.start(node, group).await?;
    }
    node.commands.join_group(group, declaration).await?;
    node.shared.read_models.end_join(&name);
    Ok(Some(group))
}

/// The pending events of a type that the group forgets are acknowledged without a handler, which is a loss.
async fn forget_retired_types(
    node: &NodeHandle,
    group: &GroupName,
    handled: &EventFilters,
    add_handled: Command,
) -> Result<(), CommandError> {
    let name = group.clone();
    let known = node.read_state(move |state| state.group(&name)).await?;
    let Some(known) = known else { return Ok(()) };
    let has_timers = known.state.is_some_and(|totals| totals.n_timers > 0);
    let retired =
        known.filters.select(|it| !(handled.covers(it) || (has_timers && it.kind() == TIMER_TYPE)));
    // Otherwise the group would leave the topics of a retired pattern that the new handlers take over.
    if !retired.patterns().is_empty() {
        node.run(add_handled).await?;
    }
    for filter in retired.iter() {
        warn!(
            %group,
            event_type = filter.kind(),
            topic = %filter.topic,
            "the service no longer handles this type; its pending and later events are skipped"
        );
        let group = known.id;
        let filters = EventFilters::from(vec![filter.clone()]);
        let unsettled =
            node.reader().unsettled_of_type(group, &filters, handled, FORGET_SEARCH_BYTES).await?;
        match node
            .run(Command::ForgetType { group, filters, n_unsettled: unsettled.n_events })
            .await
        {
            // Another node with the same bridge has been faster.
            Ok(_) | Err(CommandError::Refused(Refused::NoSuchType)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
