//! The context that a supervisor needs from its process, to join its group and to create its workers.

use std::sync::Arc;

use parking_lot::Mutex;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::command::{Command, DeclaredTypes};
use tidings_types::name::GroupName;
use tidings_types::seam::SplitMix;

use crate::actors::supervisor::child::Child;
use crate::delivery::worker_inbox::WorkerInbox;
use crate::error::{CommandError, JoinFailure};
use crate::messages::report_sender::ReportSender;
use crate::process::ProcessHandle;
use crate::service::spec::{ServiceEnv, ServiceSpec};
use crate::service::worker_events::WorkerParts;

#[derive(Clone)]
pub(crate) struct SupervisorContext {
    pub(crate) env: ServiceEnv,
    pub(crate) seed: u64,
}

impl SupervisorContext {
    pub(crate) fn new_worker(&self, spec: &ServiceSpec, group: GroupId, idx: usize) -> Child {
        let process = &self.env.handle;
        let worker = WorkerId::new(u32::try_from(idx).expect("workers are bounded"));
        let seed = self.seed ^ (u64::from(group.get()) << 32) ^ u64::from(worker.get());
        // While its broker is away, a bridge always has events in hand. They do not end the process.
        let running = match spec.bridge {
            Some(_) => Arc::default(),
            None => Arc::clone(process.running_file()),
        };
        let parts = WorkerParts {
            worker,
            inbox: Arc::new(WorkerInbox::new()),
            slot: Arc::new(running.slot(group)),
            reports: ReportSender::new(group, process.pubsub().clone()),
            member_lease: Arc::clone(process.member_lease()),
            policy: Arc::clone(&spec.policy),
            is_broadcast: spec.is_broadcast,
            timeout_streaks: process.registry().timeout_streaks(&self.env.group),
            decode_failures: process.registry().decode_failures(&self.env.group),
            clock: Arc::clone(process.clock()),
            publisher: self.env.publisher.clone(),
            rng: Arc::new(Mutex::new(SplitMix::new(seed))),
            source: spec.source.clone(),
            process: process.clone(),
        };
        Child::worker(group, parts, Arc::clone(&spec.new_handler))
    }
}

/// Creates the group if it does not exist, declares the service's event types and their schemas, and joins the group.
pub(crate) async fn join_group(
    process: &ProcessHandle,
    name: GroupName,
    spec: ServiceSpec,
) -> Result<Option<GroupId>, JoinFailure> {
    // The settings of a node say what its bridges send. Events that they no longer name must not wait for another node.
    let is_sending_bridge = spec.bridge.is_some() && spec.declaration.handled.is_some();
    let ServiceSpec { topics, start, is_broadcast, declaration, schemas, source, .. } = spec;
    if is_broadcast {
        process.read_models().begin_join(&name, process.now());
    }
    let handled = declaration.handled.clone().unwrap_or_default();
    let create = |types| Command::CreateGroup {
        name: name.clone(),
        topics: topics.clone(),
        start,
        types,
        credential: None,
    };
    if is_sending_bridge {
        process.cluster().catch_up().await?;
    }
    // A broadcast service has a group in each process, so an operator could hardly forget a type in all of them.
    if is_broadcast || is_sending_bridge {
        let add_handled = create(DeclaredTypes::Add(handled.clone()));
        process.cluster().forget_retired_types(&name, &handled, add_handled).await?;
    }
    let types =
        if is_broadcast { DeclaredTypes::Replace(handled) } else { DeclaredTypes::Add(handled) };
    let CommandReply::Group(group, former_names) = process.pubsub().run(create(types)).await?
    else {
        return Err(CommandError::Unknown.into());
    };
    process.catalog().groups.set_former_names(&name, former_names);
    for (topic, schema) in schemas {
        process.check_schema(&topic, &schema).await?;
        process.register_schema(topic, schema).await?;
    }
    // From here on, this process must know the group and its topics.
    process.cluster().learn_group(&name, group);
    process.cluster().catch_up().await?;
    if let Some(source) = source {
        source.start(process, group).await?;
    }
    process.pubsub().join_group(group, declaration).await?;
    process.read_models().end_join(&name);
    Ok(Some(group))
}
