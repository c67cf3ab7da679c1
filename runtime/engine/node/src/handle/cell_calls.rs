//! Sends RPCs to other cells, and serves theirs.
//!
//! ```text
//!   any node ──▶ its leader ──▶ channel of a partition or a cell ──▶ leader of that cell
//! ```
//!
//! The asking cell has authenticated and authorized the caller, and the answering cell trusts it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_actors::cluster::{CancelScheduled, StoreQuery};
use tidings_actors::error::CommandError;
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_actors::messages::rpc::{Rpc, RpcRequest, rpc};
use tidings_api::AuditRecord;
use tidings_cells::link::{CellLink, LinkError};
use tidings_cells::wire::CallKind;
use tidings_state_machine::StateMachine;
use tidings_types::cell::Channel;
use tidings_types::codec::{decode, encode};
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::Command;
use tidings_types::retry::RetryClass;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::handle::NodeHandle;
use crate::handle::cell_pages::{CellPage, SortedPage};
use crate::handle::cell_rpcs::{
    AwaitRun, AwaitSettled, Barrier, FlushForCell, ForwardedCancel, ListKeys, RetiredCells,
    WatchAtOwner,
};
use crate::handle::parts::ServerParts;

/// The time for an RPC to another cell. It outlasts the pause of a move, and ends before an instance gives up.
pub const CELL_CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The further time in which the leader's own error must reach a follower.
const FORWARD_TIME: Duration = Duration::from_millis(500);

/// How often a new leader asks again whether a cell that does not answer is retired.
const RETIREMENTS_INTERVAL: Duration = Duration::from_secs(60);

/// Another cell has not answered.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{} does not answer: {reason}", receiver_text(*channel))]
pub struct CellError {
    /// `None` if the broker has not named the cells.
    pub channel: Option<Channel>,
    pub reason: String,
    /// Whether the RPC may have changed something nevertheless.
    pub is_outcome_unknown: bool,
}

/// Where an RPC goes, and how.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CellCall {
    pub channel: Channel,
    pub kind: CallKind,
    pub within: Duration,
}

/// What a node needs of the link, which only its leader has.
#[derive(Serialize, Deserialize)]
enum LinkRequest {
    /// The bytes are the channel and the RPC.
    Call(CellCall, Bytes),
    ListCells,
}
rpc!(LinkRequest, "use_link", Result<LinkReply, CellError>, Binary);

#[derive(Serialize, Deserialize)]
enum LinkReply {
    Call(Bytes),
    Cells(Vec<u16>),
}

impl CellCall {
    /// A call that may run twice.
    pub const fn repeatable(channel: Channel) -> Self {
        Self { channel, kind: CallKind::Repeatable, within: CELL_CALL_TIMEOUT }
    }

    /// A call that runs once at most.
    pub const fn once(channel: Channel) -> Self {
        Self { channel, kind: CallKind::Once, within: CELL_CALL_TIMEOUT }
    }

    fn decode<R: Rpc>(self, reply: Result<Bytes, CellError>) -> Result<R::Reply, CellError> {
        R::decode_reply(&reply?).map_err(|it| LinkRequest::Call(self, Bytes::new()).unanswered(it))
    }
}

impl CellError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        if self.is_outcome_unknown { RetryClass::Unknown } else { RetryClass::SameRequest }
    }
}

fn receiver_text(channel: Option<Channel>) -> String {
    match channel {
        Some(Channel::Partition(partition)) => format!("the owner of partition {partition}"),
        Some(Channel::Cell(number) | Channel::Moves(number)) => format!("cell {number}"),
        None => "the broker between cells".to_owned(),
    }
}

impl LinkRequest {
    const fn within(&self) -> Duration {
        match self {
            Self::Call(call, _) => call.within,
            Self::ListCells => CELL_CALL_TIMEOUT,
        }
    }

    /// The error of a request that has not left this cell.
    fn unsent(&self, reason: impl ToString) -> CellError {
        CellError { is_outcome_unknown: false, ..self.unanswered(reason) }
    }

    fn unanswered(&self, reason: impl ToString) -> CellError {
        let call = match self {
            Self::Call(call, _) => Some(call),
            Self::ListCells => None,
        };
        CellError {
            channel: call.map(|it| it.channel),
            reason: reason.to_string(),
            is_outcome_unknown: call.is_some_and(|it| it.kind == CallKind::Once),
        }
    }

    async fn run(&self, link: &CellLink) -> Result<LinkReply, CellError> {
        let within = self.within();
        let late = || format!("no reply within {within:?}");
        let Self::Call(call, body) = self else {
            let cells = timeout(within, link.cells()).await;
            let cells = cells.map_err(|_| self.unsent(late()))?.map_err(|it| self.unsent(it))?;
            return Ok(LinkReply::Cells(cells));
        };
        let reply = link.call(call.channel, call.kind, body.clone(), within).await;
        reply.map(LinkReply::Call).map_err(|error| match error {
            LinkError::NoReply(_) => self.unanswered(late()),
            LinkError::TooLarge | LinkError::TooManyCalls | LinkError::NoSuchCell(_) => {
                self.unsent(error)
            }
            error => self.unanswered(error),
        })
    }
}

impl ServerParts {
    /// The link of this cell. `None` unless this node leads and runs it.
    pub(crate) fn cell_link(&self) -> Option<Arc<CellLink>> {
        self.cell.link.borrow().upgrade().filter(|_| self.replica.is_leader())
    }

    /// See [`NodeHandle::call_cell`].
    pub(crate) async fn call_cell<R: Rpc>(
        &self,
        call: CellCall,
        rpc: &R,
    ) -> Result<R::Reply, CellError> {
        call.decode::<R>(self.send_to_cell(call, &rpc.to_request()).await)
    }

    /// Calls all other cells at once. The RPC may run twice.
    pub(crate) async fn call_other_cells<R: Rpc>(
        &self,
        rpc: &R,
    ) -> Result<Vec<Result<R::Reply, CellError>>, CellError> {
        let cells = self.other_cells().await?;
        let replies = self.send_to_cells(&cells, &rpc.to_request(), CELL_CALL_TIMEOUT).await;
        Ok(replies.into_iter().map(|(call, reply)| call.decode::<R>(reply)).collect())
    }

    /// See [`NodeHandle::page_of_all_cells`].
    pub(crate) async fn page_of_all_cells<T, E>(
        &self,
        own: CellPage<T>,
        rpc: &impl Rpc<Reply = Result<CellPage<T>, E>>,
        limit: usize,
    ) -> Result<Result<SortedPage<T>, E>, CellError> {
        let mut pages = Vec::new();
        let mut unanswered = None;
        for reply in self.call_other_cells(rpc).await? {
            match reply {
                Ok(Ok(page)) => pages.push(page),
                Ok(Err(error)) => return Ok(Err(error)),
                // A cell without partitions may be down.
                Err(error) => unanswered = Some(error),
            }
        }
        own.merge(pages, limit).map(Ok).map_err(|partition| {
            unanswered.unwrap_or_else(|| CellError {
                channel: Some(Channel::Partition(partition)),
                reason: "the partition is moving, or its cell has not started; try again"
                    .to_owned(),
                is_outcome_unknown: false,
            })
        })
    }

    async fn other_cells(&self) -> Result<Vec<u16>, CellError> {
        let request = LinkRequest::ListCells;
        let LinkReply::Cells(cells) = self.use_link(&request).await? else {
            return Err(request.unsent("unexpected reply"));
        };
        let own = self.catalog.cell.borrow().as_ref().map(|it| it.cell.number);
        Ok(cells.into_iter().filter(|&number| Some(number) != own).collect())
    }

    async fn send_to_cell(&self, call: CellCall, rpc: &RpcRequest) -> Result<Bytes, CellError> {
        let request = LinkRequest::Call(call, encode(&(call.channel, rpc)).into());
        match self.use_link(&request).await? {
            LinkReply::Call(reply) => Ok(reply),
            LinkReply::Cells(_) => Err(request.unanswered("unexpected reply")),
        }
    }

    async fn send_to_cells(
        &self,
        cells: &[u16],
        rpc: &RpcRequest,
        within: Duration,
    ) -> Vec<(CellCall, Result<Bytes, CellError>)> {
        let mut calls = Vec::new();
        for &number in cells {
            let call = CellCall { within, ..CellCall::repeatable(Channel::Cell(number)) };
            calls.push(async move { (call, self.send_to_cell(call, rpc).await) });
        }
        join_all(calls).await
    }

    /// Runs a request on the link of this node or of its leader. A new leader needs a moment to open the link.
    async fn use_link(&self, request: &LinkRequest) -> Result<LinkReply, CellError> {
        let deadline = self.replica.clock.now() + request.within();
        while self.replica.clock.now() < deadline {
            if let Some(link) = self.cell_link() {
                return request.run(&link).await;
            }
            if !self.replica.is_leader() {
                match self.pubsub.call_leader(request, request.within() + FORWARD_TIME).await {
                    Ok(reply) => return reply,
                    Err(CommandError::NotProposed) => {}
                    Err(error) => return Err(request.unanswered(error)),
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(request.unsent("this cell has no leader, or its bridge `cell` does not run"))
    }

    /// Whether this cell owns a partition.
    pub(crate) async fn owns(&self, partition: u16) -> bool {
        let owns = move |state: &StateMachine| {
            state.cells().ownership().is_some_and(|it| it.owns(partition))
        };
        self.replica.read_state(owns).await == Ok(true)
    }
}

impl NodeHandle {
    /// The numbers of the other cells that the broker knows of and that are not retired, in ascending order.
    ///
    /// # Errors
    /// If the link does not run, or the broker does not answer.
    pub async fn other_cells(&self) -> Result<Vec<u16>, CellError> {
        self.parts.other_cells().await
    }

    /// Records that a cell has left for good. Repeating it changes nothing.
    ///
    /// # Errors
    /// If it is this cell and has partitions, or the command fails.
    pub async fn retire_cell(&self, cell: u16) -> Result<(), CommandError> {
        self.run(Command::Cell(CellCommand::Retire { cell })).await.map(drop)
    }

    /// Learns the retirements that this cell has missed, because it is new, was restored, or was down. It returns when
    /// all cells have answered.
    pub(crate) async fn learn_retirements(&self, link: &CellLink) {
        link.until_running().await;
        while !self.ask_for_retirements().await {
            sleep(RETIREMENTS_INTERVAL).await;
        }
    }

    /// Returns whether all answers have come and are recorded.
    async fn ask_for_retirements(&self) -> bool {
        let answers = self.parts.call_other_cells(&RetiredCells).await;
        let known = self.read_state(|state| state.cells().link().retired.clone()).await;
        let Some((answers, known)) = answers.ok().zip(known.ok()) else { return false };
        let mut is_complete = answers.iter().all(Result::is_ok);
        let retired: BTreeSet<u16> = answers.into_iter().flatten().flatten().collect();
        for &cell in retired.difference(&known) {
            is_complete &= self.retire_cell(cell).await.is_ok();
        }
        is_complete
    }

    /// Calls a cell's leader. An RPC to a partition reaches its owner, after the events that this
    /// cell has stored.
    ///
    /// # Errors
    /// If no answer has come in time.
    pub async fn call_cell<R: Rpc>(&self, call: CellCall, rpc: &R) -> Result<R::Reply, CellError> {
        self.parts.call_cell(call, rpc).await
    }

    /// Asks the other cells for their pages, and merges them with this cell's into a page of at most `limit` items.
    ///
    /// # Errors
    /// If a cell with partitions has not answered, or partitions have moved during the reads. The inner error is one
    /// that a cell has returned.
    pub async fn page_of_all_cells<T, E>(
        &self,
        own: CellPage<T>,
        rpc: &impl Rpc<Reply = Result<CellPage<T>, E>>,
        limit: usize,
    ) -> Result<Result<SortedPage<T>, E>, CellError> {
        self.parts.page_of_all_cells(own, rpc, limit).await
    }

    /// Calls several cells at once. The RPC may run twice.
    pub async fn call_cells<R: Rpc>(
        &self,
        cells: &[u16],
        rpc: &R,
        within: Duration,
    ) -> BTreeMap<u16, Result<R::Reply, CellError>> {
        let replies = self.parts.send_to_cells(cells, &rpc.to_request(), within).await;
        let replies = replies.into_iter().map(|(call, reply)| call.decode::<R>(reply));
        cells.iter().copied().zip(replies).collect()
    }

    /// Makes a change that an operator has asked of another cell, between its two records in the audit topic of this
    /// cell. `retry` tells the status of a failure.
    ///
    /// # Errors
    /// If the first record cannot be stored. Nothing was done.
    pub async fn audit_for_cell<T, E>(
        &self,
        record: Option<AuditRecord>,
        change: impl Future<Output = Result<T, E>>,
        retry: fn(&E) -> RetryClass,
    ) -> Result<Result<T, E>, CommandError> {
        let Some(mut record) = record else { return Ok(change.await) };
        self.append_record(&record).await?;
        let result = change.await;
        record.status = Some(match result.as_ref().map_err(retry) {
            Ok(_) => 200,
            Err(RetryClass::AfterRefresh) => 404,
            Err(RetryClass::Never) => 409,
            Err(RetryClass::SameRequest) => 503,
            Err(RetryClass::Unknown) => 504,
        });
        if let Err(error) = self.append_record(&record).await {
            warn!(%error, request = record.request, "the audit topic may lack a record");
        }
        Ok(result)
    }

    async fn append_record(&self, record: &AuditRecord) -> Result<(), CommandError> {
        let json = serde_json::to_vec(record).expect("a record is always JSON");
        self.append_audit(record.kind(), &json).await
    }

    /// Runs a follower's request on the cell link, and passes any other RPC to the admin. `None` declines the request.
    pub(crate) async fn serve_peer(&self, request: RpcRequest) -> Option<Bytes> {
        if let Some((request, reply)) = request.parse::<LinkRequest>() {
            let link = self.cell_link()?;
            return Some(reply.encode(&request.run(&link).await));
        }
        self.parts.peers.admin.get()?(request).await
    }

    /// See [`Host::answer`](tidings_cells::host::Host::answer).
    pub(crate) async fn answer_cell(&self, call: &[u8]) -> Option<Bytes> {
        let call = decode::<(Channel, RpcRequest)>(call);
        let call =
            call.inspect_err(|error| warn!(%error, "cannot decode an RPC from another cell"));
        let (channel, request) = call.ok()?;
        let parts = &self.parts;
        let is_receiver = || async move {
            match channel {
                Channel::Partition(partition) => parts.owns(partition).await,
                Channel::Cell(_) | Channel::Moves(_) => true,
            }
        };
        // A leader that was suspended may have been replaced, and finds out here.
        if self.catch_up().await.is_err() || !is_receiver().await {
            return None;
        }
        let answer = if let Some((query, reply)) = request.parse::<StoreQuery>() {
            reply.encode(&parts.read_here(Arc::new(query)).await)
        } else if let Some((ListKeys(query), reply)) = request.parse() {
            reply.encode(&Box::pin(parts.own_keys(query)).await)
        } else if let Some((AwaitSettled { group, event }, reply)) = request.parse() {
            reply.encode(&parts.wait_for_cell(group, event).await)
        } else if let Some((AwaitRun(query), reply)) = request.parse() {
            reply.encode(&Box::pin(parts.watch_run_for_cell(query)).await)
        } else if let Some((watch, reply)) = request.parse::<WatchAtOwner>() {
            reply.encode(&Box::pin(parts.watch_for_cell(watch)).await)
        } else if let Some((cancel, reply)) = request.parse::<ForwardedCancel>() {
            reply.encode(&self.cancel_for_cell(cancel).await)
        } else if let Some((cancel, reply)) = request.parse::<CancelScheduled>() {
            reply.encode(&parts.cancel_scheduled_in_cell(cancel).await)
        } else if let Some((FlushForCell { key }, reply)) = request.parse() {
            reply.encode(&parts.flush_for_cell(key).await)
        } else if let Some((Barrier, reply)) = request.parse() {
            reply.encode(&self.cell_number())
        } else if let Some((RetiredCells, reply)) = request.parse() {
            reply.encode(&self.read_state(|state| state.cells().link().retired.clone()).await.ok()?)
        } else {
            // Only the admin knows whether its RPC may go to the next owner.
            return parts.peers.admin.get()?(request).await;
        };
        // A partition that has left meanwhile has taken its rows and its unsettled events along.
        is_receiver().await.then_some(answer)
    }
}
