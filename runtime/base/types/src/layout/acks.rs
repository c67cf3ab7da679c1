//! An acks section: outcomes of one group for events of one topic.
//!
//! ```text
//!   group u32 · topic u32 · n_ranges u32 · n_failures u32 · n_ignored u32 · n_skipped u32 · n_types u32 · are gaps u8
//!   range    start u64 · len u32                                            (n_ranges times)
//!   failure  offset u64 · epoch u32 · class u8 · is counted u8 · next attempt u64
//!            message len u16 · message                                      (n_failures times)
//!   ignored  offset u64 · type hash u32                                     (n_ignored times)
//!   skipped  offset u64                                                     (n_skipped times)
//!   type     type hash u32                                                  (n_types times)
//! ```
//!
//! Ranges contain successful events. A failure says how its event continues: see [`NextAttempt`].
//! A dead letter is a command instead, because it includes the payload.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::byte_reader::{ByteReader, Malformed};
use super::dead_letter::DeadReason;
use crate::id::{GroupId, TopicId, TypeHash};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::offset::{GroupEpoch, Offset};

/// Why an attempt failed. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum FailureClass {
    Error = 1,
    Panic = 2,
    /// The handler exceeded its timeout.
    Timeout = 3,
    /// The handler chose when the event is retried.
    RetryIn = 4,
    /// The process crashed while the handler ran.
    ProcessCrashed = 5,
    /// The process cannot decode the state of the event's key, so no handler ran.
    UnreadableState = 6,
    /// A system that the handler needs is down, which is no fault of the event.
    Unavailable = 7,
    /// The service's state has no capacity for the handler's asks, which is no fault of the event.
    StateFull = 8,
    /// The handler did not handle a step's final failure, or a job with steps has a result that cannot be stored.
    /// Every further attempt would fail in the same way.
    StepFailed = 9,
}

impl FailureClass {
    const fn of(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Error),
            2 => Some(Self::Panic),
            3 => Some(Self::Timeout),
            4 => Some(Self::RetryIn),
            5 => Some(Self::ProcessCrashed),
            6 => Some(Self::UnreadableState),
            7 => Some(Self::Unavailable),
            8 => Some(Self::StateFull),
            9 => Some(Self::StepFailed),
            _ => None,
        }
    }

    /// The name in the API and in logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Panic => "panic",
            Self::Timeout => "timeout",
            Self::RetryIn => "retry_in",
            Self::UnreadableState => "unreadable_state",
            Self::Unavailable => "unavailable",
            Self::StateFull => "state_full",
            Self::StepFailed => "step_failed",
            Self::ProcessCrashed => "process_crashed",
        }
    }
}

/// How an event continues after a failed attempt.
///
/// The log and checkpoints store it in one `u64`: 1 to 8 are the reasons for giving up, the largest
/// number is a pause, and every other number is a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub enum NextAttempt {
    /// The next attempt may start at this time, in milliseconds of cluster time.
    At(u64),
    /// The event and its key wait until an operator retries the event.
    Paused,
    /// There is no further attempt. The event is delivered once more, so that its service can
    /// react, and then becomes a dead letter.
    GivenUp(DeadReason),
}

impl NextAttempt {
    /// The next attempt may start at once.
    pub const NOW: Self = Self::At(0);

    /// The next attempt follows after a back-off. An endless back-off is a pause.
    pub const fn after(now_ms: u64, back_off_ms: u64) -> Self {
        match now_ms.saturating_add(back_off_ms) {
            u64::MAX => Self::Paused,
            at_ms => Self::At(at_ms),
        }
    }

    /// Whether the event was told to wait, for a back-off or for an operator.
    pub const fn is_waiting(self) -> bool {
        matches!(self, Self::At(1..) | Self::Paused)
    }

    /// Why the event is given up, if it is.
    pub const fn given_up(self) -> Option<DeadReason> {
        match self {
            Self::GivenUp(reason) => Some(reason),
            Self::At(_) | Self::Paused => None,
        }
    }

    /// The cluster time from which the event can be delivered again; `None` while it is paused.
    pub const fn due_ms(self) -> Option<u64> {
        match self {
            Self::At(at_ms) => Some(at_ms),
            Self::Paused => None,
            Self::GivenUp(_) => Some(0),
        }
    }
}

impl Default for NextAttempt {
    fn default() -> Self {
        Self::NOW
    }
}

impl From<NextAttempt> for u64 {
    fn from(next: NextAttempt) -> Self {
        match next {
            NextAttempt::GivenUp(DeadReason::AttemptsExhausted) => 1,
            NextAttempt::GivenUp(DeadReason::Fatal) => 2,
            NextAttempt::GivenUp(DeadReason::Undecodable) => 3,
            NextAttempt::GivenUp(DeadReason::Operator) => 4,
            NextAttempt::GivenUp(DeadReason::ProcessCrashed) => 5,
            NextAttempt::GivenUp(DeadReason::WaitedTooLong) => 6,
            NextAttempt::GivenUp(DeadReason::WrongTopic) => 7,
            NextAttempt::GivenUp(DeadReason::Unstorable) => 8,
            // These times are long past, like 0, and must not be read as reasons.
            NextAttempt::At(0..=8) => 0,
            NextAttempt::At(at_ms) => at_ms,
            NextAttempt::Paused => Self::MAX,
        }
    }
}

impl From<u64> for NextAttempt {
    fn from(number: u64) -> Self {
        match number {
            1 => Self::GivenUp(DeadReason::AttemptsExhausted),
            2 => Self::GivenUp(DeadReason::Fatal),
            3 => Self::GivenUp(DeadReason::Undecodable),
            4 => Self::GivenUp(DeadReason::Operator),
            5 => Self::GivenUp(DeadReason::ProcessCrashed),
            6 => Self::GivenUp(DeadReason::WaitedTooLong),
            7 => Self::GivenUp(DeadReason::WrongTopic),
            8 => Self::GivenUp(DeadReason::Unstorable),
            u64::MAX => Self::Paused,
            at_ms => Self::At(at_ms),
        }
    }
}

/// The failed attempts on an event that is not settled. The default is an event without any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureRecord {
    /// All failed attempts so far.
    pub attempts: u32,
    /// How many of these failures do not count against the retry policy.
    pub n_uncounted: u32,
    /// How many of the latest failures were crash reports that have been withdrawn.
    pub n_withdrawn: u8,
    pub next: NextAttempt,
    /// Time of the first failure, in milliseconds of cluster time.
    pub since_ms: u64,
}

impl FailureRecord {
    /// Adds a failure that happened at the cluster time `now_ms`.
    pub const fn add(&mut self, is_counted: bool, next: NextAttempt, now_ms: u64) {
        if self.attempts == 0 {
            self.since_ms = now_ms;
        }
        self.attempts = self.attempts.saturating_add(1);
        self.n_uncounted = self.n_uncounted.saturating_add(!is_counted as u32);
        self.n_withdrawn = 0;
        self.next = next;
    }

    /// Withdraws the failure that followed `before`, if it is the latest one. Its number stays used, because another
    /// process may already be running the next attempt.
    pub const fn withdraw(&mut self, before: Self) {
        if self.attempts == before.attempts.saturating_add(1) {
            self.n_uncounted = before.n_uncounted.saturating_add(1);
            self.n_withdrawn = before.n_withdrawn.saturating_add(1);
        }
    }

    /// Whether the attempt with this number may still be running, because nothing has failed since it started.
    pub const fn is_current(&self, attempt: u32) -> bool {
        let next = self.attempts.saturating_add(1);
        attempt <= next && next - attempt <= self.n_withdrawn as u32
    }

    /// Notes that the event has made progress at the cluster time `now_ms`, so that no failure so far counts.
    pub const fn renew(&mut self, now_ms: u64) {
        self.n_uncounted = self.attempts;
        self.since_ms = now_ms;
    }
}

/// Consecutive events that were handled successfully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckRange {
    pub start: Offset,
    /// Number of events; never 0.
    pub len: u32,
}

/// Folds offsets into ascending ranges.
pub fn ack_ranges(offsets: &mut Vec<Offset>) -> Vec<AckRange> {
    offsets.sort_unstable();
    offsets.dedup();
    let mut ranges: Vec<AckRange> = Vec::new();
    for &offset in offsets.iter() {
        match ranges.last_mut() {
            Some(range) if range.start.plus(range.len.into()) == offset => range.len += 1,
            _ => ranges.push(AckRange { start: offset, len: 1 }),
        }
    }
    ranges
}

/// A failed attempt on an event that is not settled by it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub offset: Offset,
    /// The group's epoch at the delivery.
    pub epoch: GroupEpoch,
    pub class: FailureClass,
    /// Whether the failure uses one of the attempts that the retry policy allows.
    pub is_counted: bool,
    pub next: NextAttempt,
    /// The error text, truncated to [`MESSAGE_BYTES_MAX`].
    pub message: String,
}

/// Why an event is acked. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum AckKind {
    /// Its handler succeeded.
    Handled = 0,
    /// Its type had no handler.
    Ignored = 1,
    /// Its handler chose to skip it.
    Skipped = 2,
}

/// How a group settled an event without handling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Exception {
    /// Its handler skipped it, or a seek did after it had failed.
    Skipped,
    /// Its type had no handler.
    Ignored,
    DeadLettered,
    Cancelled,
    /// The group started after it, or a seek passed it.
    NeverDelivered,
    /// The group no longer knows. The event may have been handled.
    Unknown,
}

/// An event that is acked although no handler has got it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IgnoredEvent {
    pub offset: Offset,
    pub type_hash: TypeHash,
}

/// Outcomes of one group for events of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acks {
    pub group: GroupId,
    pub topic: TopicId,
    /// The events that are acked, in ascending order.
    pub ranges: Vec<AckRange>,
    pub failed_attempts: Vec<FailedAttempt>,
    /// The events of the ranges whose type had no handler.
    pub ignored: Vec<IgnoredEvent>,
    /// The events in the ranges that their handlers skipped.
    pub skipped: Vec<Offset>,
    /// The distinct types of the acked events that reached a handler.
    pub handled_types: Vec<TypeHash>,
    /// Whether the events of the ranges were compacted or erased, so that no handler has got them.
    pub are_gaps: bool,
}

impl Acks {
    pub fn encode(&self) -> Bytes {
        let n_bytes = 29
            + (self.ranges.len() + self.ignored.len()) * 12
            + self.skipped.len() * 8
            + self.handled_types.len() * 4
            + self.failed_attempts.len() * 64;
        let mut bytes = BytesMut::with_capacity(n_bytes);
        let length = |n| u32::try_from(n).expect("limits bound the number of outcomes");
        bytes.put_u32_le(self.group.get());
        bytes.put_u32_le(self.topic.get());
        bytes.put_u32_le(length(self.ranges.len()));
        bytes.put_u32_le(length(self.failed_attempts.len()));
        bytes.put_u32_le(length(self.ignored.len()));
        bytes.put_u32_le(length(self.skipped.len()));
        bytes.put_u32_le(length(self.handled_types.len()));
        bytes.put_u8(self.are_gaps.into());
        for range in &self.ranges {
            bytes.put_u64_le(range.start.get());
            bytes.put_u32_le(range.len);
        }
        for failed_attempt in &self.failed_attempts {
            let message = cut_message(&failed_attempt.message);
            bytes.put_u64_le(failed_attempt.offset.get());
            bytes.put_u32_le(failed_attempt.epoch.get());
            bytes.put_u8(failed_attempt.class as u8);
            bytes.put_u8(failed_attempt.is_counted.into());
            bytes.put_u64_le(failed_attempt.next.into());
            bytes.put_u16_le(u16::try_from(message.len()).expect("just truncated"));
            bytes.put_slice(message.as_bytes());
        }
        for IgnoredEvent { offset, type_hash } in &self.ignored {
            bytes.put_u64_le(offset.get());
            bytes.put_u32_le(type_hash.get());
        }
        for offset in &self.skipped {
            bytes.put_u64_le(offset.get());
        }
        for type_hash in &self.handled_types {
            bytes.put_u32_le(type_hash.get());
        }
        bytes.freeze()
    }

    pub fn parse(section: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("acks section", section);
        let group = GroupId::new(reader.u32()?);
        let topic = TopicId::new(reader.u32()?);
        let n_ranges = reader.u32()?;
        let n_failures = reader.u32()?;
        let n_ignored = reader.u32()?;
        let n_skipped = reader.u32()?;
        let n_types = reader.u32()?;
        let are_gaps = read_flag(&mut reader)?;
        let mut ranges = Vec::new();
        for _ in 0..n_ranges {
            let range = AckRange { start: Offset::new(reader.u64()?), len: reader.u32()? };
            let is_sound =
                range.len > 0 && range.start.get().checked_add(range.len.into()).is_some();
            if !is_sound {
                return Err(reader.malformed("range is empty or overflows"));
            }
            ranges.push(range);
        }
        let mut failed_attempts = Vec::new();
        for _ in 0..n_failures {
            failed_attempts.push(read_failure(&mut reader)?);
        }
        let mut ignored = Vec::new();
        for _ in 0..n_ignored {
            let offset = Offset::new(reader.u64()?);
            ignored.push(IgnoredEvent { offset, type_hash: TypeHash::new(reader.u32()?) });
        }
        let mut skipped = Vec::new();
        for _ in 0..n_skipped {
            skipped.push(Offset::new(reader.u64()?));
        }
        let mut handled_types = Vec::new();
        for _ in 0..n_types {
            handled_types.push(TypeHash::new(reader.u32()?));
        }
        reader.end()?;
        Ok(Self {
            group,
            topic,
            ranges,
            failed_attempts,
            ignored,
            skipped,
            handled_types,
            are_gaps,
        })
    }
}

pub(super) fn read_flag(reader: &mut ByteReader) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(reader.malformed("flag is neither 0 nor 1")),
    }
}

fn read_failure(reader: &mut ByteReader) -> Result<FailedAttempt, Malformed> {
    let offset = Offset::new(reader.u64()?);
    let epoch = GroupEpoch::new(reader.u32()?);
    let class = FailureClass::of(reader.u8()?).ok_or(reader.malformed("unknown failure class"))?;
    let is_counted = read_flag(reader)?;
    let next = NextAttempt::from(reader.u64()?);
    let n_bytes = reader.u16()?;
    let message = reader.bytes(n_bytes.into())?;
    let message = String::from_utf8(message.to_vec());
    let message = message.map_err(|_| reader.malformed("message is not UTF-8"))?;
    Ok(FailedAttempt { offset, epoch, class, is_counted, next, message })
}

/// Truncates an error text to [`MESSAGE_BYTES_MAX`], between characters.
pub fn cut_message(message: &str) -> &str {
    let mut end = message.len().min(MESSAGE_BYTES_MAX);
    while !message.is_char_boundary(end) {
        end -= 1;
    }
    message.split_at(end).0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample(message: &str) -> Acks {
        Acks {
            group: GroupId::new(1),
            topic: TopicId::new(2),
            ranges: vec![AckRange { start: Offset::new(3), len: 4 }],
            failed_attempts: vec![FailedAttempt {
                offset: Offset::new(5),
                epoch: GroupEpoch::new(6),
                class: FailureClass::Panic,
                is_counted: true,
                next: NextAttempt::At(10),
                message: message.to_owned(),
            }],
            ignored: vec![IgnoredEvent { offset: Offset::new(4), type_hash: TypeHash::new(9) }],
            skipped: vec![Offset::new(6)],
            handled_types: vec![TypeHash::new(7)],
            are_gaps: true,
        }
    }

    #[test]
    fn acks_have_their_golden_bytes() {
        let golden = b"\x01\0\0\0\x02\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\
            \x03\0\0\0\0\0\0\0\x04\0\0\0\
            \x05\0\0\0\0\0\0\0\x06\0\0\0\x02\x01\x0a\0\0\0\0\0\0\0\x02\0no\
            \x04\0\0\0\0\0\0\0\x09\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0";
        assert_eq!(sample("no").encode(), &golden[..]);
        assert_eq!(Acks::parse(Bytes::from_static(golden)), Ok(sample("no")));
    }

    /// Every state must be read back as it was written, and a time must never be read as a reason
    /// for giving up.
    #[test]
    fn next_attempts_keep_their_numbers() {
        let given_up = [
            DeadReason::AttemptsExhausted,
            DeadReason::Fatal,
            DeadReason::Undecodable,
            DeadReason::Operator,
            DeadReason::ProcessCrashed,
            DeadReason::WaitedTooLong,
            DeadReason::WrongTopic,
            DeadReason::Unstorable,
        ];
        let given_up = given_up.map(NextAttempt::GivenUp);
        let others =
            [(0, NextAttempt::NOW), (9, NextAttempt::At(9)), (u64::MAX, NextAttempt::Paused)];
        for (number, next) in (1..).zip(given_up).chain(others) {
            assert_eq!((u64::from(next), NextAttempt::from(number)), (number, next));
            assert_eq!(next.is_waiting(), number >= 9);
        }
        for at_ms in 1..9 {
            assert_eq!(NextAttempt::from(u64::from(NextAttempt::At(at_ms))), NextAttempt::NOW);
        }
    }

    #[test]
    fn long_messages_are_truncated_between_characters() {
        let acks = Acks::parse(sample(&"ü".repeat(400)).encode()).unwrap();
        assert_eq!(acks.failed_attempts[0].message, "ü".repeat(256));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = Acks::parse(bytes.into());
        }
    }
}
