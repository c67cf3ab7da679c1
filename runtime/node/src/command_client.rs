//! Sends commands to the replicated log and returns their results.

use ractor::{ActorRef, RpcReplyPort};
use tidings_core::Input;
use tidings_core::declaration::Declaration;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;

use crate::call::call;
use crate::messages::{CommandResult, ToPubSub};

/// Proposes commands through the PubSub actor.
#[derive(Clone, Debug)]
pub(crate) struct CommandClient {
    pub(crate) pubsub: ActorRef<ToPubSub>,
}

impl CommandClient {
    /// Runs a command and waits until it is committed and applied.
    pub(crate) async fn run(&self, command: Command) -> CommandResult {
        self.call(|reply| Input::Command { command, reply }).await
    }

    /// Makes this process a member of a group, with the event types and limits of its service.
    pub(crate) async fn join_group(
        &self,
        group: GroupId,
        declaration: Declaration,
    ) -> CommandResult {
        self.call(|reply| Input::JoinGroup { group, declaration, reply }).await
    }

    async fn call(
        &self,
        input: impl FnOnce(RpcReplyPort<CommandResult>) -> Input<RpcReplyPort<CommandResult>>,
    ) -> CommandResult {
        call(&self.pubsub, |reply| ToPubSub::Input(input(reply))).await?
    }
}
