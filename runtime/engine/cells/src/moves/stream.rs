//! Sends the numbered parts of one attempt, and sends them again until the receiver has stored them.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use tidings_types::codec;
use tidings_types::layout::transfer::BATCH_BYTES;
use tidings_types::store::StoreWrite;
use tokio::time::sleep;

use crate::link::CellLink;
use crate::moves::common::{MoveError, PendingReply, call, post};
use crate::status::Part;
use crate::wire::{MoveMessage, MovePart, MoveReply};

/// The most parts that the receiver has not confirmed.
const WINDOW_PARTS: usize = 8;
/// The time without a reply after which the receiver is asked what it has.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after the receiver or the broker has failed.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Stream<'a> {
    link: &'a CellLink,
    to: u16,
    attempt: u64,
    next_number: u64,
    window: VecDeque<Unconfirmed>,
    /// The writes for the next part.
    writes: Vec<StoreWrite>,
    write_bytes: usize,
    pub(super) n_confirmed_bytes: u64,
}

struct Unconfirmed {
    number: u64,
    part: MovePart,
    /// `None` if the broker has not taken it.
    reply: Option<PendingReply>,
}

impl<'a> Stream<'a> {
    pub(super) const fn new(link: &'a CellLink, to: u16, attempt: u64) -> Self {
        Self {
            link,
            to,
            attempt,
            next_number: 0,
            window: VecDeque::new(),
            writes: Vec::new(),
            write_bytes: 0,
            n_confirmed_bytes: 0,
        }
    }

    /// Adds a write. Many of them share a part.
    pub(super) async fn write(&mut self, write: StoreWrite) -> Result<(), MoveError> {
        let n_bytes = codec::encoded_bytes(&write);
        if self.write_bytes + n_bytes > BATCH_BYTES {
            self.send_writes().await?;
        }
        self.write_bytes += n_bytes;
        self.writes.push(write);
        Ok(())
    }

    /// Sends a part after all earlier writes.
    pub(super) async fn send(&mut self, part: MovePart) -> Result<(), MoveError> {
        self.send_writes().await?;
        self.push(part).await
    }

    /// Waits until the receiver has stored everything.
    pub(super) async fn flush(&mut self) -> Result<(), MoveError> {
        self.send_writes().await?;
        while !self.window.is_empty() {
            self.confirm().await?;
        }
        Ok(())
    }

    async fn send_writes(&mut self) -> Result<(), MoveError> {
        if self.writes.is_empty() {
            return Ok(());
        }
        self.write_bytes = 0;
        let writes = mem::take(&mut self.writes);
        self.push(MovePart::Rows(writes)).await
    }

    async fn push(&mut self, part: MovePart) -> Result<(), MoveError> {
        while self.window.len() >= WINDOW_PARTS {
            self.confirm().await?;
        }
        let number = self.next_number;
        self.next_number += 1;
        self.transmit(number, part).await;
        Ok(())
    }

    async fn transmit(&mut self, number: u64, part: MovePart) {
        let message = MoveMessage::Part { attempt: self.attempt, number, part: part.clone() };
        let posted = post(self.link, self.to, message).await;
        let reply = posted.inspect_err(|error| self.report(error)).ok();
        self.window.push_back(Unconfirmed { number, part, reply });
    }

    /// Waits for the confirmation of the oldest part. Without it, the parts that the receiver lacks are sent again.
    async fn confirm(&mut self) -> Result<(), MoveError> {
        let Some(oldest) = self.window.front_mut() else { return Ok(()) };
        let number = oldest.number;
        let reply = match oldest.reply.take() {
            Some(reply) => reply.within(REPLY_TIMEOUT).await,
            None => {
                // A broker can refuse a part and still take the probe, for example if it is nearly full.
                sleep(FAILURE_PAUSE).await;
                None
            }
        };
        match reply {
            Some(MoveReply::Stored { next }) if next > number => {
                self.link.set_failure(Part::Export, None);
                return self.forget_before(next);
            }
            Some(MoveReply::Refused(refused)) => return Err(refused.into()),
            Some(MoveReply::Blocked(reason)) => {
                self.report(&MoveError::Blocked { cell: self.to, reason });
                sleep(FAILURE_PAUSE).await;
            }
            _ => {}
        }
        let next = self.probe().await?;
        self.forget_before(next)?;
        for Unconfirmed { number, part, .. } in mem::take(&mut self.window) {
            self.transmit(number, part).await;
        }
        Ok(())
    }

    /// The number of the part that the receiver needs next, after it has read all that was sent.
    async fn probe(&mut self) -> Result<u64, MoveError> {
        loop {
            match call(self.link, self.to, MoveMessage::Probe { attempt: self.attempt }).await {
                Ok(MoveReply::Stored { next }) => return Ok(next),
                Ok(_) => return Err(MoveError::Lost(self.to)),
                Err(error) => self.report(&error),
            }
            sleep(FAILURE_PAUSE).await;
        }
    }

    fn forget_before(&mut self, next: u64) -> Result<(), MoveError> {
        // Only a restore takes back what a cell has confirmed.
        if self.window.front().is_some_and(|oldest| next < oldest.number) {
            return Err(MoveError::Lost(self.to));
        }
        let n_stored = self.window.partition_point(|it| it.number < next);
        let stored = self.window.drain(..n_stored);
        self.n_confirmed_bytes +=
            stored.map(|it| codec::encoded_bytes(&it.part) as u64).sum::<u64>();
        Ok(())
    }

    fn report(&self, error: &MoveError) {
        self.link.set_failure(Part::Export, Some(error.to_string()));
    }
}
