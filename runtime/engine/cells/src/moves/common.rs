//! What the tasks of moves share: their errors, their commands and calls, and the reading of tables.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tidings_types::cell::Channel;
use tidings_types::cell::moves::{MoveLoad, MoveRefused, Offer};
use tidings_types::codec;
use tidings_types::effect::Refused;
use tidings_types::layout::transfer::{BATCH_BYTES, MoveCommand};
use tidings_types::store::{KeyRange, Table, successor};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::host::HostError;
use crate::link::{CellLink, LinkError, OpenCall, RETRY_PAUSE};
use crate::status::Part;
use crate::wire::{Message, MoveMessage, MoveReply};

/// The longest wait for the reply to an RPC.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The most rows that are read at a time.
pub(super) const PAGE_ROWS: usize = 4_096;

/// Why a move was not started, or has to wait.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MoveError {
    #[error(transparent)]
    Refused(#[from] MoveRefused),
    #[error(transparent)]
    Link(LinkError),
    #[error("cell {0} no longer has the data that it confirmed, so the copy restarts")]
    Lost(u16),
    #[error("cell {cell} cannot store the data: {reason}")]
    Blocked { cell: u16, reason: String },
    #[error("a record of the move cannot be decoded; run the same release in all cells")]
    Malformed,
}

impl From<LinkError> for MoveError {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Host(HostError::Refused(Refused::Move(refused))) => Self::Refused(*refused),
            LinkError::NoSuchCell(cell) => Self::Refused(MoveRefused::NoSuchCell { cell }),
            error => Self::Link(error),
        }
    }
}

impl From<HostError> for MoveError {
    fn from(error: HostError) -> Self {
        LinkError::from(error).into()
    }
}

impl From<codec::DecodeError> for MoveError {
    fn from(_: codec::DecodeError) -> Self {
        Self::Malformed
    }
}

impl MoveError {
    /// Whether the node has failed, so that a command may have been applied.
    pub(super) const fn is_unavailable(&self) -> bool {
        matches!(self, Self::Link(LinkError::Host(HostError::Unavailable(_))))
    }

    /// Whether the log has refused a command because another one came first.
    pub(super) const fn is_stale(&self) -> bool {
        matches!(self, Self::Link(LinkError::Host(HostError::Refused(Refused::CellChanged))))
    }
}

pub(super) async fn run(link: &CellLink, command: MoveCommand) -> Result<(), MoveError> {
    link.run(command.into()).await?;
    Ok(())
}

/// Runs a command until its result is known. Repeating it must do no harm.
pub(super) async fn commit(
    link: &CellLink,
    part: Part,
    command: MoveCommand,
) -> Result<(), MoveError> {
    loop {
        match run(link, command.clone()).await {
            Err(error) if error.is_unavailable() => link.set_failure(part, Some(error.to_string())),
            result => return result.inspect(|()| link.set_failure(part, None)),
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The reply to a message that the broker has confirmed.
pub(super) struct PendingReply(oneshot::Receiver<Bytes>);

impl PendingReply {
    /// `None` if it has not come within this time.
    pub(super) async fn within(self, time: Duration) -> Option<MoveReply> {
        codec::decode(&timeout(time, self.0).await.ok()?.ok()?).ok()
    }
}

pub(super) async fn post(
    link: &CellLink,
    to: u16,
    body: MoveMessage,
) -> Result<PendingReply, MoveError> {
    let OpenCall { id, reply } = link.begin_call()?;
    link.send(Channel::Moves(to), &Message::Move { id, body: Box::new(body) }).await?;
    Ok(PendingReply(reply))
}

/// Asks another cell. Its refusal is an error.
pub(super) async fn call(
    link: &CellLink,
    to: u16,
    body: MoveMessage,
) -> Result<MoveReply, MoveError> {
    match post(link, to, body).await?.within(CALL_TIMEOUT).await {
        None => Err(LinkError::NoReply(Channel::Cell(to)).into()),
        Some(MoveReply::Refused(refused)) => Err(refused.into()),
        Some(MoveReply::Blocked(reason)) => Err(MoveError::Blocked { cell: to, reason }),
        Some(reply) => Ok(reply),
    }
}

/// Lets another cell check whether it can take some partitions.
pub(super) async fn make_offer(
    link: &CellLink,
    to: u16,
    offer: Offer,
    load: MoveLoad,
) -> Result<(), MoveError> {
    call(link, to, MoveMessage::Offer { offer, load }).await.map(drop)
}

/// Reads a range of a table page by page. Each page is of one moment.
pub(super) struct Pages {
    table: Table,
    /// `None` at the end.
    unread: Option<KeyRange>,
}

impl Pages {
    pub(super) const fn new(table: Table, keys: KeyRange) -> Self {
        Self { table, unread: Some(keys) }
    }

    /// The next rows, or `None` at the end.
    pub(super) async fn next(
        &mut self,
        link: &CellLink,
    ) -> Result<Option<Vec<(Bytes, Bytes)>>, HostError> {
        let Some(keys) = self.unread.clone() else { return Ok(None) };
        let page =
            link.host.read_rows(self.table, keys.clone(), PAGE_ROWS, BATCH_BYTES).await?.value;
        let last = page.rows.last().filter(|_| page.has_more);
        self.unread = last.map(|(key, _)| KeyRange { start: successor(key), end: keys.end });
        Ok(Some(page.rows).filter(|rows| !rows.is_empty()))
    }
}

/// Reads many small ranges of a table that does not change, in ascending order. Close ranges share a page.
pub(super) struct Ranges {
    pages: Pages,
    rows: VecDeque<(Bytes, Bytes)>,
}

impl Ranges {
    pub(super) const fn new(table: Table) -> Self {
        Self { pages: Pages::new(table, KeyRange::ALL), rows: VecDeque::new() }
    }

    /// The next row of this range, or `None` at its end.
    pub(super) async fn next_in(
        &mut self,
        link: &CellLink,
        keys: &KeyRange,
    ) -> Result<Option<(Bytes, Bytes)>, HostError> {
        while self.rows.front().is_some_and(|(key, _)| *key < keys.start) {
            self.rows.pop_front();
        }
        if self.rows.is_empty() {
            if let Some(unread) = self.pages.unread.as_mut().filter(|it| it.start < keys.start) {
                unread.start = keys.start.clone();
            }
            self.rows = self.pages.next(link).await?.unwrap_or_default().into();
        }
        let is_wanted = self.rows.front().is_some_and(|(key, _)| keys.contains(key));
        Ok(is_wanted.then(|| self.rows.pop_front()).flatten())
    }
}
