//! Questions to other cells, and the answers to theirs.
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
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_actors::messages::peer_message::{PeerReply, PeerRequest};
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_api::AuditRecord;
use tidings_cells::link::{Link, LinkError};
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
use crate::handle::cell_question::CellQuestion;
use crate::handle::parts::ServerParts;

/// The time for a question to another cell. It outlasts the pause of a move, and ends before an instance gives up.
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
    /// Whether the question may have changed something nevertheless.
    pub is_outcome_unknown: bool,
}

/// Where a question goes, and how.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CellCall {
    pub channel: Channel,
    pub kind: CallKind,
    pub within: Duration,
}

/// What a node needs of the link, which only its leader has.
#[derive(Serialize, Deserialize)]
enum LinkRequest {
    /// The bytes are the channel and the question.
    Call(CellCall, Bytes),
    ListCells,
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

    fn undecodable(self, error: impl ToString) -> CellError {
        LinkRequest::Call(self, Bytes::new()).unanswered(error)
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
        None => "the broker of the cells".to_owned(),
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

    async fn run(&self, link: &Link) -> Result<Bytes, CellError> {
        let within = self.within();
        let late = || format!("no reply within {within:?}");
        let Self::Call(call, body) = self else {
            let cells = timeout(within, link.cells()).await;
            let cells = cells.map_err(|_| self.unsent(late()))?.map_err(|it| self.unsent(it))?;
            return Ok(encode(&cells).into());
        };
        let reply = link.call(call.channel, call.kind, body.clone(), within).await;
        reply.map_err(|error| match error {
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
    pub(crate) fn cell_link(&self) -> Option<Arc<Link>> {
        self.cell.link.borrow().upgrade().filter(|_| self.replica.is_leader())
    }

    pub(crate) async fn ask_cell<T: DeserializeOwned>(
        &self,
        call: CellCall,
        question: &CellQuestion,
    ) -> Result<T, CellError> {
        decode(&self.call_cell(call, question).await?).map_err(|error| call.undecodable(error))
    }

    /// Asks all other cells at once. The question may run twice.
    pub(crate) async fn ask_other_cells<T: DeserializeOwned>(
        &self,
        question: &CellQuestion,
    ) -> Result<Vec<Result<T, CellError>>, CellError> {
        let ask = |number| self.ask_cell(CellCall::repeatable(Channel::Cell(number)), question);
        Ok(join_all(self.other_cells().await?.into_iter().map(ask)).await)
    }

    async fn other_cells(&self) -> Result<Vec<u16>, CellError> {
        let request = LinkRequest::ListCells;
        let cells = decode::<Vec<u16>>(&self.use_link(&request).await?);
        let own = self.catalog.cell.borrow().as_ref().map(|it| it.cell.number);
        let cells = cells.map_err(|error| request.unsent(error))?;
        Ok(cells.into_iter().filter(|&number| Some(number) != own).collect())
    }

    async fn call_cell(&self, call: CellCall, question: &CellQuestion) -> Result<Bytes, CellError> {
        self.use_link(&LinkRequest::Call(call, encode(&(call.channel, question)).into())).await
    }

    /// Runs a request on the link of this node or of its leader. A new leader needs a moment to open the link.
    async fn use_link(&self, request: &LinkRequest) -> Result<Bytes, CellError> {
        let deadline = self.replica.clock.now() + request.within();
        while self.replica.clock.now() < deadline {
            if let Some(link) = self.cell_link() {
                return request.run(&link).await;
            }
            if !self.replica.is_leader() {
                let forwarded = PeerRequest::Cell(encode(request).into());
                match self.pubsub.ask_leader(forwarded, request.within() + FORWARD_TIME).await {
                    Ok(PeerReply::Part { part, .. }) => {
                        return decode(&part).unwrap_or_else(|it| Err(request.unanswered(it)));
                    }
                    Ok(PeerReply::CommitIndex(_)) | Err(CommandError::NotProposed) => {}
                    Err(error) => return Err(request.unanswered(error)),
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(request.unsent("this cell has no leader, or its bridge `cell` does not run"))
    }

    /// Whether this cell owns a partition.
    pub(crate) async fn owns(&self, partition: u16) -> bool {
        let owns =
            move |state: &StateMachine| state.ownership().is_some_and(|it| it.owns(partition));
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
    pub(crate) async fn learn_retirements(&self, link: &Link) {
        link.until_running().await;
        while !self.ask_for_retirements().await {
            sleep(RETIREMENTS_INTERVAL).await;
        }
    }

    /// Returns whether all answers have come and are recorded.
    async fn ask_for_retirements(&self) -> bool {
        let answers = self.parts.ask_other_cells::<BTreeSet<u16>>(&CellQuestion::Retired).await;
        let known = self.read_state(|state| state.link().retired.clone()).await;
        let Some((answers, known)) = answers.ok().zip(known.ok()) else { return false };
        let mut is_complete = answers.iter().all(Result::is_ok);
        let retired: BTreeSet<u16> = answers.into_iter().flatten().flatten().collect();
        for &cell in retired.difference(&known) {
            is_complete &= self.retire_cell(cell).await.is_ok();
        }
        is_complete
    }

    /// Asks the admin of the leader of a cell. A question to a partition reaches its owner, after the events that this
    /// cell has stored.
    ///
    /// # Errors
    /// If no answer has come in time.
    pub async fn ask_cell_admin<T: DeserializeOwned>(
        &self,
        call: CellCall,
        question: &impl Serialize,
    ) -> Result<T, CellError> {
        let question = serde_json::to_vec(question).expect("questions are plain data");
        let answer = self.parts.call_cell(call, &CellQuestion::Admin(question.into())).await?;
        serde_json::from_slice(&answer).map_err(|error| call.undecodable(error))
    }

    /// Asks the admins of several cells at once. The question may run twice.
    pub async fn ask_cell_admins<T: DeserializeOwned>(
        &self,
        cells: &[u16],
        question: &(impl Serialize + Sync),
        within: Duration,
    ) -> BTreeMap<u16, Result<T, CellError>> {
        let ask = |&number: &u16| {
            let call = CellCall { within, ..CellCall::repeatable(Channel::Cell(number)) };
            self.ask_cell_admin(call, question)
        };
        let answers = join_all(cells.iter().map(ask).collect::<Vec<_>>()).await;
        cells.iter().copied().zip(answers).collect()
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

    /// Runs the request of a follower on the link. The reply is empty if this node has no link.
    pub(crate) async fn use_link_for_peer(&self, request: &[u8]) -> Vec<u8> {
        match (decode::<LinkRequest>(request), self.cell_link()) {
            (Ok(request), Some(link)) => encode(&request.run(&link).await),
            _ => Vec::new(),
        }
    }

    /// See [`Host::answer`](tidings_cells::host::Host::answer).
    pub(crate) async fn answer_cell(&self, call: &[u8]) -> Option<Bytes> {
        let call = decode::<(Channel, CellQuestion)>(call);
        let call = call.inspect_err(|error| warn!(%error, "cannot decode the question of a cell"));
        let (channel, question) = call.ok()?;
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
        let answer = match question {
            CellQuestion::Read(query) => encode(&parts.read_here(Arc::new(query)).await),
            CellQuestion::Settled(group, event) => encode(&parts.wait_for_cell(group, event).await),
            CellQuestion::Cancel(cancel) => encode(&self.cancel_for_cell(*cancel).await),
            CellQuestion::CancelScheduled(request) => {
                encode(&parts.cancel_scheduled_in_cell(request).await)
            }
            CellQuestion::FlushOutboxes { key } => encode(&parts.flush_for_cell(key).await),
            CellQuestion::Barrier => encode(&true),
            CellQuestion::Retired => {
                encode(&self.read_state(|state| state.link().retired.clone()).await.ok()?)
            }
            // Only the admin knows whether its question may go to the next owner.
            CellQuestion::Admin(question) => {
                let answer = parts.peers.admin.get()?(question).await;
                return (!answer.is_empty()).then(|| answer.into());
            }
        };
        // A partition that has left meanwhile has taken its rows and its unsettled events along.
        is_receiver().await.then(|| answer.into())
    }
}
