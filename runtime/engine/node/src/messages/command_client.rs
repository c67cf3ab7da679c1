//! Requests to the PubSub actor: commands for the replicated log, and reads of its state.

use ractor::{ActorRef, RpcReplyPort};
use tidings_core::declaration::Declaration;
use tidings_core::{Input, Process};
use tidings_replica::Replica;
use tidings_types::cron::ScheduleRequest;
use tidings_types::id::GroupId;
use tidings_types::leader_request::LeaderRequest;

use crate::error::CallError;
use crate::messages::call::{call, send_reply};
use crate::messages::to_pubsub::{CommandResult, ToPubSub};

/// The way to the PubSub actor, for callers that are no actors.
#[derive(Clone, Debug)]
pub(crate) struct CommandClient {
    pub(crate) pubsub: ActorRef<ToPubSub>,
}

impl CommandClient {
    /// Sends a command or another request to the leader, and waits for its result.
    pub(crate) async fn run(&self, request: impl Into<LeaderRequest>) -> CommandResult {
        let request = request.into();
        self.submit(|reply| Input::Request { request, reply }).await
    }

    /// Makes this process a member of a group, with the event types, limits and schedules of its service.
    pub(crate) async fn join_group(
        &self,
        group: GroupId,
        declaration: Declaration,
    ) -> CommandResult {
        // The leader would also learn them from the declaration, but could not tell the service of a refusal.
        if !declaration.schedules.is_empty() {
            let schedules = declaration.schedules.clone();
            self.run(ScheduleRequest::Declare { group, schedules }).await?;
        }
        self.submit(|reply| Input::JoinGroup { group, declaration, reply }).await
    }

    /// Gives the process an input that has no result.
    pub(crate) fn tell(&self, input: Input<RpcReplyPort<CommandResult>>) {
        // This fails only if the node is stopping, and then the input is not needed.
        let _ = self.pubsub.cast(ToPubSub::Input(input));
    }

    /// Runs a closure on the replica, between two steps of the actor.
    pub(crate) async fn inspect_replica<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.inspect(|process| query(process.replica().expect("a node has a replica"))).await
    }

    /// Runs a closure on the process, between two steps of the actor.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Process<RpcReplyPort<CommandResult>>) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let inspect = |port| {
            let inspection = move |process: &Process<_>| send_reply(port, query(process));
            ToPubSub::Inspect(Box::new(inspection))
        };
        call(&self.pubsub, inspect).await
    }

    /// Gives the process an input, and waits until the log has its result.
    pub(crate) async fn submit(
        &self,
        input: impl FnOnce(RpcReplyPort<CommandResult>) -> Input<RpcReplyPort<CommandResult>>,
    ) -> CommandResult {
        call(&self.pubsub, |reply| ToPubSub::Input(input(reply))).await?
    }
}
