//! A node's requests to the leader, which can be the node itself.

use std::time::Duration;

use bytes::Bytes;
use tidings_core::Leader;
use tidings_replica::CommitMark;
use tidings_types::layout::command::Command;
use tidings_types::limits::{CALL_TIMEOUT, LEADER_WAIT_MAX};
use tokio::time::sleep;

use crate::call::{call, call_within};
use crate::error::CommandError;
use crate::handle::NodeHandle;
use crate::messages::{CommandResult, ToPubSub};
use crate::peer_message::{PeerReply, PeerRequest};
use crate::shared::HttpHandler;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The leader may need one call to answer an HTTP request, and its own refusal must arrive.
const HTTP_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

impl NodeHandle {
    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.shared.leader() == Leader::This
    }

    /// Waits until this node has applied everything that the cluster had committed when this was
    /// called. Reads then include every event and change that was acknowledged before, by any node.
    ///
    /// # Errors
    /// If there is no leader for [`LEADER_WAIT_MAX`], or this node does not catch up in time.
    pub async fn catch_up(&self) -> Result<(), CommandError> {
        if self.shared.carrier.is_none() {
            return Ok(());
        }
        let deadline = self.shared.clock.now() + LEADER_WAIT_MAX;
        loop {
            // The actor fills in the mark.
            match self.ask_leader(PeerRequest::CommitIndex(CommitMark::default())).await {
                Ok(PeerReply::CommitIndex(index)) => {
                    let wait = |port| ToPubSub::WaitUntilApplied(index, port);
                    return Ok(call(&self.pubsub, wait).await?);
                }
                Err(CommandError::Call(error)) => return Err(error.into()),
                _ if deadline <= self.shared.clock.now() => return Err(CommandError::NotProposed),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// As [`NodeHandle::wall_ms`], but a node that has just started waits until it has reached the
    /// leader. Before that, it cannot know whether its own clock is right.
    ///
    /// # Errors
    /// As [`NodeHandle::catch_up`].
    pub async fn agreed_wall_ms(&self) -> Result<u64, CommandError> {
        if self.shared.leader() == Leader::Unknown {
            self.catch_up().await?;
        }
        Ok(self.wall_ms())
    }

    /// Runs a command, and waits until this node has applied it: the caller's next read includes
    /// its effect.
    pub(super) async fn run(&self, command: Command) -> CommandResult {
        let reply = self.commands.run(command).await?;
        self.catch_up().await.map_err(|_| CommandError::Unknown)?;
        Ok(reply)
    }

    /// Sends an HTTP request to the leader, in the layout of the gateway, and returns the response.
    /// `None` if this node leads: then it has to answer itself.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`]. After other
    /// errors the leader may have carried out the request.
    pub async fn forward_http(&self, request: Bytes) -> Result<Option<Bytes>, CommandError> {
        let deadline = self.shared.clock.now() + LEADER_WAIT_MAX;
        loop {
            if self.is_leader() {
                return Ok(None);
            }
            match self.ask_leader(PeerRequest::Http(request.clone())).await {
                Ok(PeerReply::Part { part, .. }) => return Ok(Some(part)),
                Ok(PeerReply::CommitIndex(_)) => return Err(CommandError::Unknown),
                Err(CommandError::NotProposed) if self.shared.clock.now() < deadline => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sets the handler that answers the HTTP requests that other nodes forward to this node while
    /// it leads. Later calls have no effect.
    pub fn set_http_handler(&self, handler: HttpHandler) {
        // The node has one gateway.
        let _ = self.shared.http.set(handler);
    }

    async fn ask_leader(&self, request: PeerRequest) -> Result<PeerReply, CommandError> {
        let is_http = matches!(request, PeerRequest::Http(_));
        let timeout = if is_http { HTTP_TIMEOUT } else { CALL_TIMEOUT };
        call_within(timeout, &self.pubsub, |port| ToPubSub::AskLeader(request, port)).await?
    }
}
