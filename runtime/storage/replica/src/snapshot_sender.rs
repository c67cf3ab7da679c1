//! Snapshot sender: sends one checkpoint file to one follower, and then the events and rows that it requests.
//!
//! ```text
//!   raft-rs needs a snapshot ─▶ read a part ─▶ send it ─▶ … ─▶ installed, or failed
//!                                ▲  ≤ 4 in flight │
//!                                └── "received" ──┘
//! ```
//!
//! The follower reports how much it has received. So a lost part is sent again from there, and
//! nothing else. Until the transfer ends raft-rs sends the follower nothing else, so it must learn
//! of every failure.

use bytes::Bytes;
use tidings_types::offset::EntryId;

use crate::snapshot_wire::{PART_BYTES_MAX, SNAPSHOT_BYTES_MAX, Wanted};

/// Maximum number of parts in flight.
const PARTS_MAX: u64 = 4;
/// Ticks without progress after which the parts in flight count as lost.
const RESEND_TICKS: u32 = 4;
/// Ticks after which a repeated request is answered again. The first answer may be on a slow network.
const ANSWER_AGAIN_TICKS: u32 = 12;
/// Ticks without a reply after which the transfer has failed.
const SILENCE_TICKS: u32 = 20;
/// Ticks that a follower may take to write events or rows, or the complete snapshot.
const INSTALL_TICKS: u32 = 1_200;

/// A transfer to one follower.
#[derive(Debug)]
pub(crate) struct SnapshotSender {
    /// The id of the follower in raft-rs.
    pub(crate) to: u64,
    /// Index and term of the snapshot.
    pub(crate) position: EntryId,
    /// Size of the file, once a part was read.
    total: Option<u64>,
    /// Start of the next part.
    next: u64,
    /// The number of bytes that the follower has received.
    received: u64,
    /// The latest request, and whether it is waiting for its answer.
    request: Option<(Wanted, bool)>,
    answered_ticks: u32,
    silent_ticks: u32,
    stalled_ticks: u32,
    waiting_ticks: u32,
}

/// The action of the sender after a tick.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SenderTick {
    Nothing,
    /// Ask the follower for its progress.
    Ask,
    /// The transfer has failed.
    Failed(&'static str),
}

impl SnapshotSender {
    pub(crate) const fn new(to: u64, position: EntryId) -> Self {
        Self {
            to,
            position,
            total: None,
            next: 0,
            received: 0,
            request: None,
            answered_ticks: 0,
            silent_ticks: 0,
            stalled_ticks: 0,
            waiting_ticks: 0,
        }
    }

    /// Start of the next part to read, if it may be sent.
    pub(crate) fn next_read(&self) -> Option<u64> {
        let is_open = match self.total {
            None => self.next == 0,
            Some(total) => {
                self.next < total && self.next - self.received < PARTS_MAX * PART_BYTES_MAX as u64
            }
        };
        is_open.then_some(self.next)
    }

    /// Records that a part was read. Returns whether it is the next part to send.
    pub(crate) fn part_read(
        &mut self,
        at: u64,
        bytes: Option<&Bytes>,
        total: u64,
    ) -> Result<bool, &'static str> {
        let bytes = bytes.ok_or("the checkpoint cannot be read")?;
        if !(1..=SNAPSHOT_BYTES_MAX).contains(&total) {
            return Err("the checkpoint is empty or too large");
        }
        if at != self.next {
            return Ok(false);
        }
        if bytes.is_empty() || bytes.len() > PART_BYTES_MAX || total - at < bytes.len() as u64 {
            return Err("the checkpoint does not match its size");
        }
        self.total = Some(total);
        self.next = at + bytes.len() as u64;
        Ok(true)
    }

    /// Records that the follower has everything before `at`.
    pub(crate) fn received(&mut self, at: u64) {
        self.silent_ticks = 0;
        if self.total.is_none_or(|total| at > total) || at == self.received {
            return;
        }
        // Less than before: the follower has restarted.
        let has_restarted = at < self.received;
        self.received = at;
        self.next = if has_restarted { at } else { self.next.max(at) };
        self.stalled_ticks = 0;
    }

    /// Records that the follower needs events or rows.
    pub(crate) fn requested(&mut self, wanted: Wanted) {
        self.silent_ticks = 0;
        if self.request.as_ref().is_none_or(|(latest, _)| *latest != wanted) {
            self.stalled_ticks = 0;
            self.waiting_ticks = 0;
        } else if self.answered_ticks < ANSWER_AGAIN_TICKS {
            return;
        }
        self.request = Some((wanted, true));
    }

    /// Takes the request that waits for its answer.
    pub(crate) fn take_request(&mut self) -> Option<Wanted> {
        let (wanted, is_waiting) = self.request.as_mut().filter(|(_, is_waiting)| *is_waiting)?;
        *is_waiting = false;
        self.answered_ticks = 0;
        Some(wanted.clone())
    }

    pub(crate) const fn total(&self) -> Option<u64> {
        self.total
    }

    pub(crate) fn tick(&mut self) -> SenderTick {
        self.silent_ticks += 1;
        self.stalled_ticks += 1;
        self.answered_ticks = self.answered_ticks.saturating_add(1);
        if self.silent_ticks >= SILENCE_TICKS {
            return SenderTick::Failed("the follower does not reply");
        }
        let is_complete = Some(self.received) == self.total;
        self.waiting_ticks = if is_complete { self.waiting_ticks + 1 } else { 0 };
        if self.waiting_ticks >= INSTALL_TICKS {
            return SenderTick::Failed("the follower does not finish");
        }
        if self.stalled_ticks < RESEND_TICKS {
            return SenderTick::Nothing;
        }
        self.stalled_ticks = 0;
        self.next = self.received;
        if is_complete { SenderTick::Ask } else { SenderTick::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::offset::{LogIndex, Term};

    use super::*;

    const PART: u64 = PART_BYTES_MAX as u64;

    fn sender() -> SnapshotSender {
        SnapshotSender::new(2, EntryId { index: LogIndex::new(9), term: Term::new(1) })
    }

    fn read(sender: &mut SnapshotSender, total: u64) {
        let at = sender.next_read().unwrap();
        let bytes = Bytes::from(vec![0; (total - at).min(PART) as usize]);
        assert_eq!(sender.part_read(at, Some(&bytes), total), Ok(true));
    }

    /// Few parts must be in flight, and a lost part must be read again from the position that the
    /// follower has reached.
    #[test]
    fn lost_parts_are_sent_again_within_the_window() {
        let mut sender = sender();
        let total = 6 * PART + 5;
        (0..4).for_each(|_| read(&mut sender, total));
        assert_eq!(sender.next_read(), None, "four are in flight");
        sender.received(PART);
        assert_eq!(sender.next_read(), Some(4 * PART));
        sender.received(PART);
        for _ in 1..RESEND_TICKS {
            assert_eq!(sender.tick(), SenderTick::Nothing);
            sender.received(PART);
        }
        assert_eq!(sender.tick(), SenderTick::Nothing);
        assert_eq!(sender.next_read(), Some(PART), "the second part is lost");
        sender.received(6 * PART);
        assert_eq!(sender.next_read(), Some(6 * PART), "it has received the others before");
        read(&mut sender, total);
        sender.received(total);
        assert_eq!(sender.next_read(), None);
        sender.received(0);
        assert_eq!(sender.next_read(), Some(0), "the follower has restarted");
    }

    /// A transfer must not wait for a follower forever, and a part must be the part that was
    /// requested.
    #[test]
    fn every_transfer_ends() {
        let mut silent = sender();
        let n_ticks =
            (0..99).take_while(|_| !matches!(silent.tick(), SenderTick::Failed(_))).count();
        assert_eq!(n_ticks + 1, SILENCE_TICKS as usize);
        let mut slow = sender();
        read(&mut slow, 7);
        let mut n_asked = 0;
        let n_ticks = (0..9_999).take_while(|_| {
            slow.received(7);
            let tick = slow.tick();
            n_asked += usize::from(tick == SenderTick::Ask);
            !matches!(tick, SenderTick::Failed(_))
        });
        assert_eq!(n_ticks.count() + 1, INSTALL_TICKS as usize);
        assert!(n_asked > 200);
        assert!(sender().part_read(0, None, 7).is_err());
        assert!(sender().part_read(0, Some(&Bytes::new()), 7).is_err());
        assert!(sender().part_read(0, Some(&Bytes::from_static(b"12")), 1).is_err());
        assert!(sender().part_read(0, Some(&Bytes::from_static(b"12")), u64::MAX).is_err());
        assert_eq!(sender().part_read(5, Some(&Bytes::from_static(b"12")), 7), Ok(false));
    }
}
