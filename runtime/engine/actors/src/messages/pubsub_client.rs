//! Requests to the PubSub actor of any process: inputs, commands for the replicated log, and RPCs for the leader.

use std::time::Duration;

use tidings_core::Input;
use tidings_core::declaration::Declaration;
use tidings_types::cron::ScheduleRequest;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::leader_request::LeaderRequest;

use crate::error::CommandError;
use crate::messages::address::Address;
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::messages::pending_requests::PeerResult;
use crate::messages::rpc::Rpc;
use crate::messages::to_pubsub::{CommandPort, CommandResult, ToPubSub};

/// The pause before a request is repeated that has found no leader.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The way to the PubSub actor. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct PubSubClient {
    pub address: Address<ToPubSub>,
}

impl PubSubClient {
    /// Sends a command or another request to the leader, and waits for its result.
    pub async fn run(&self, request: impl Into<LeaderRequest>) -> CommandResult {
        let request = request.into();
        self.submit(|reply| Input::Request { request, reply }).await
    }

    /// Makes this process a member of a group, with the event types, limits and schedules of its service.
    pub async fn join_group(&self, group: GroupId, declaration: Declaration) -> CommandResult {
        // The leader would also learn them from the declaration, but could not tell the service of a refusal.
        if !declaration.schedules.is_empty() {
            let schedules = declaration.schedules.clone();
            self.run(ScheduleRequest::Declare { group, schedules }).await?;
        }
        // The log keeps this, so that it also holds while no instance runs.
        if let Some(handled) = declaration.handled.clone() {
            let cancellable = declaration.cancellable.clone();
            let workflows = declaration.workflows.clone();
            self.run(Command::DeclareHandlers { group, handled, cancellable, workflows }).await?;
        }
        self.submit(|reply| Input::JoinGroup { group, declaration: Box::new(declaration), reply })
            .await
    }

    /// Gives the process an input that has no result.
    pub fn tell(&self, input: Input<CommandPort>) {
        self.address.tell(ToPubSub::Input(input));
    }

    /// Sends a request to the leader, if that is another process, and waits this long for its reply.
    pub async fn ask_leader(&self, request: PeerRequest, waited_max: Duration) -> PeerResult {
        self.address.call_within(waited_max, |port| ToPubSub::AskLeader(request, port)).await?
    }

    /// Calls the leader once, if that is another process.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no leader or it declines. After other errors the RPC may have run.
    pub async fn call_leader<R: Rpc>(
        &self,
        rpc: &R,
        waited_max: Duration,
    ) -> Result<R::Reply, CommandError> {
        match self.ask_leader(PeerRequest::Rpc(rpc.to_request()), waited_max).await? {
            PeerReply::Part { part, .. } => {
                R::decode_reply(&part).map_err(|_| CommandError::Unknown)
            }
            PeerReply::CommitIndex(_) => Err(CommandError::Unknown),
        }
    }

    /// Gives the process an input, and waits until the log has its result.
    async fn submit(&self, input: impl FnOnce(CommandPort) -> Input<CommandPort>) -> CommandResult {
        self.address.call(|reply| ToPubSub::Input(input(reply))).await?
    }
}
