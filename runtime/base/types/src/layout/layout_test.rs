//! Round-trip tests of all layouts, which must also reject truncated and overlong input.
//!
//! Tests with arbitrary bytes are next to each parser.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::Union;

use super::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use super::command::{Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, PoisonEvent};
use super::dead_letter::{DeadLetterCount, DeadLetterRow, DeadLetterTotals};
use super::entry::{EntryBuilder, EntryData, SectionKind};
use super::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use super::headers;
use super::records::{Records, RecordsBuilder};
use super::scheduled::{ScheduleKey, ScheduledRef};
use super::transaction::Transaction;
use crate::attachment::Attachment;
use crate::credential::Verifier;
use crate::cron::ScheduleChange;
use crate::disk_quota::{BurstAllowance, DiskQuotas, Holder};
use crate::event::NewEvent;
use crate::filter::{EventFilter, EventFilters};
use crate::id::{GroupId, Incarnation, NodeId, ProducerId, Sequence, ShardId, TopicId};
use crate::id::{InstanceNonce, TypeHash};
use crate::layout::command::{CredentialChange, ReplayEmits, TopicCreator};
use crate::memory_scale::MemoryScale;
use crate::name::CredentialName;
use crate::name::{GroupName, ScheduleName, TopicName};
use crate::offset::{GroupEpoch, LogIndex, Offset, Position, Term, TopicOffset};
use crate::retention::{Retention, TopicRetention};
use crate::schema::{RegisteredSchema, SchemaOwner};
use crate::step::{Step, StepHistory, StepRecord, StepResult};

fn offset() -> impl Strategy<Value = Offset> {
    any::<u64>().prop_map(Offset::new)
}

fn topic() -> impl Strategy<Value = TopicId> {
    any::<u32>().prop_map(TopicId::new)
}

fn group() -> impl Strategy<Value = GroupId> {
    any::<u32>().prop_map(GroupId::new)
}

fn epoch() -> impl Strategy<Value = GroupEpoch> {
    any::<u32>().prop_map(GroupEpoch::new)
}

fn topic_name() -> impl Strategy<Value = TopicName> {
    "[a-z0-9_-]{1,9}(\\.[a-z]{1,3}){0,2}".prop_map(|name| TopicName::new(name).unwrap())
}

fn group_name() -> impl Strategy<Value = GroupName> {
    "[a-z0-9_-]{1,9}".prop_map(|name| GroupName::new(name).unwrap())
}

fn content() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..40)
}

fn attachment() -> impl Strategy<Value = Attachment> {
    content().prop_map(|body| Bytes::from(body).into())
}

fn acks() -> impl Strategy<Value = Acks> {
    // A range must not overflow.
    let range = (0..u64::MAX - u64::from(u32::MAX), 1_u32..);
    let range = range.prop_map(|(start, len)| AckRange { start: Offset::new(start), len });
    let classes =
        [FailureClass::Error, FailureClass::Panic, FailureClass::Timeout, FailureClass::RetryIn];
    let failed_attempt = (
        offset(),
        epoch(),
        prop::sample::select(classes.to_vec()),
        any::<bool>(),
        any::<u64>().prop_map(NextAttempt::from),
        "\\PC{0,20}",
    );
    let failed_attempt =
        failed_attempt.prop_map(|(offset, epoch, class, is_counted, next, message)| {
            FailedAttempt { offset, epoch, class, is_counted, next, message }
        });
    let ranges = prop::collection::vec(range, 0..9);
    let failed_attempts = prop::collection::vec(failed_attempt, 0..9);
    (group(), topic(), ranges, failed_attempts).prop_map(
        |(group, topic, ranges, failed_attempts)| Acks {
            group,
            topic,
            ranges,
            failed_attempts,
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        },
    )
}

fn transaction() -> impl Strategy<Value = Transaction> {
    let emitted = prop::collection::vec(content().prop_map(Bytes::from), 0..5);
    (group(), topic(), offset(), epoch(), emitted).prop_map(
        |(group, topic, offset, epoch, emitted)| Transaction {
            group,
            topic,
            offset,
            type_hash: TypeHash::default(),
            epoch,
            emitted,
        },
    )
}

fn dead_letter() -> impl Strategy<Value = DeadLetter> {
    let reasons = [
        DeadReason::Fatal,
        DeadReason::AttemptsExhausted,
        DeadReason::Undecodable,
        DeadReason::Operator,
        DeadReason::ProcessCrashed,
        DeadReason::WaitedTooLong,
    ];
    let place = (group(), topic(), offset(), epoch());
    let rest = (prop::sample::select(reasons.to_vec()), "\\PC{0,20}", any::<u32>(), content());
    (place, rest).prop_map(
        |((group, topic, offset, epoch), (reason, message, attempts, records))| DeadLetter {
            trace: (attempts % 2 == 0).then(|| format!("at {message}").into()),
            group,
            topic,
            offset,
            epoch,
            reason,
            message,
            attempts,
            records,
        },
    )
}

fn poison_event() -> impl Strategy<Value = PoisonEvent> {
    (group(), topic(), offset(), any::<u32>()).prop_map(|(group, topic, offset, n_crashes)| {
        PoisonEvent { group, topic, offset, n_crashes }
    })
}

fn filters() -> impl Strategy<Value = EventFilters> {
    let filter = ("[a-z]{1,5}\\*?", prop::option::of("\\PC{0,20}"))
        .prop_map(|(topic, event_type)| EventFilter { topic: topic.parse().unwrap(), event_type });
    prop::collection::vec(filter, 0..4).prop_map(EventFilters::from)
}

fn declared_types() -> impl Strategy<Value = DeclaredTypes> {
    prop_oneof![filters().prop_map(DeclaredTypes::Add), filters().prop_map(DeclaredTypes::Replace)]
}

/// Commands that declare topics, groups and event types.
fn declarations() -> impl Strategy<Value = Command> {
    let start =
        prop::sample::select(vec![GroupStart::Earliest, GroupStart::Now, GroupStart::Replay]);
    let topics = prop::collection::vec(topic_name(), 0..4);
    prop_oneof![
        topic_name().prop_map(|name| Command::CreateTopic { name, creator: None }),
        (group_name(), topics, start, declared_types()).prop_map(|(name, topics, start, types)| {
            Command::CreateGroup { name, topics, start, types, credential: None }
        }),
        (group(), filters()).prop_map(|(group, filters)| Command::ForgetType {
            group,
            filters,
            n_unsettled: 7
        }),
    ]
}

fn purges() -> impl Strategy<Value = Command> {
    let age = || any::<u64>().prop_map(std::time::Duration::from_millis);
    let of_topic = (prop::option::of(age()), any::<Option<u64>>(), any::<bool>())
        .prop_map(|(age, bytes, drops)| TopicRetention { age, bytes, drops, compacts: !drops });
    prop_oneof![
        any::<u64>().prop_map(|index| Command::Purge { index: LogIndex::new(index) }),
        (age(), any::<u64>()).prop_map(|(age, bytes)| Command::Trim {
            retention: Retention { age, bytes, ..Retention::FOREVER }
        }),
        (topic(), of_topic)
            .prop_map(|(topic, retention)| Command::SetRetention { topic, retention }),
        group().prop_map(|group| Command::RemoveGroup { group }),
        topic().prop_map(|topic| Command::RemoveTopic { topic }),
        (topic(), any::<[u64; 2]>()).prop_map(|(topic, [first, end])| Command::GiveUpEvents {
            topic,
            offsets: Vec::from([Offset::new(first)..Offset::new(end)]),
        }),
        (group(), topic()).prop_map(|(group, topic)| Command::Unsubscribe { group, topic }),
        group().prop_map(|group| Command::ResetState { group, emits: ReplayEmits::Again }),
    ]
}

fn scheduled() -> impl Strategy<Value = ScheduledRef> {
    (topic(), any::<(u64, u64, u32)>(), "[a-z]{1,20}").prop_map(
        |(topic, (at_ms, sequence, event_bytes), id)| ScheduledRef {
            topic,
            key: ScheduleKey { at_ms, sequence },
            id,
            event_bytes,
        },
    )
}

/// Commands that publish events.
fn publishing() -> impl Strategy<Value = Command> {
    prop_oneof![
        attachment().prop_map(|records| Command::Schedule { records }),
        (any::<(u64, u32)>(), prop::collection::vec(attachment(), 0..4))
            .prop_map(|((ask, end), sections)| Command::SendRequests { ask, end, sections }),
        (any::<(String, u64, u64)>(), content()).prop_map(|((source, after, through), section)| {
            let source_offsets = [(7, section.clone().into())].into();
            Command::AppendFromSource {
                source,
                after,
                through,
                source_offsets,
                sections: vec![Bytes::from(section).into()],
            }
        }),
        (group(), prop::collection::vec(content(), 0..3), attachment()).prop_map(
            |(group, index_keys, records)| Command::FireTimers { group, index_keys, records }
        ),
        (
            any::<u64>(),
            prop::collection::vec(scheduled(), 0..4),
            prop::collection::vec(attachment(), 0..4)
        )
            .prop_map(|(read_at, events, released)| Command::RemoveScheduled {
                read_at: LogIndex::new(read_at),
                events,
                released,
            }),
        (dead_letter(), any::<(u64, bool)>(), prop::collection::vec(attachment(), 0..4)).prop_map(
            |(dead_letter, (wall_ms, is_forced), emitted)| {
                Command::AddDeadLetter { dead_letter, wall_ms, is_forced, emitted }
            }
        ),
        attachment().prop_map(|records| {
            let name = ScheduleName::new("nightly").unwrap();
            Command::ChangeCron(ScheduleChange::Tick { name, advance: None, records })
        }),
    ]
}

/// Commands that change the dead letters in the store.
fn dead_letter_changes() -> impl Strategy<Value = Command> {
    let index = || any::<u64>().prop_map(LogIndex::new);
    let row = || {
        let rest = (any::<u64>(), index(), prop::option::of(content()));
        (dead_letter(), rest).prop_map(|(dead_letter, (dead_at_ms, added_at, original))| {
            let DeadLetter { topic, offset, reason, message, attempts, records, trace, .. } =
                dead_letter;
            let records = records.into();
            let original = original.map(Bytes::from);
            DeadLetterRow {
                topic,
                offset,
                reason,
                message,
                attempts,
                dead_at_ms,
                added_at,
                records,
                original,
                journal: None,
                steps_discarded_ms: 0,
                is_cancelling: false,
                trace,
            }
        })
    };
    let keys = prop::collection::vec(row().prop_map(|row| (row.key(), row.n_bytes())), 0..3);
    let count = (index(), any::<(u64, u64)>()).prop_map(|(read_at, (n_rows, n_bytes))| {
        DeadLetterCount { read_at, totals: DeadLetterTotals { n_rows, n_bytes } }
    });
    prop_oneof![
        (group(), index(), prop::collection::vec(row(), 0..3)).prop_map(
            |(group, read_at, dead_letters)| Command::Redrive { group, read_at, dead_letters }
        ),
        (group(), index(), keys).prop_map(|(group, read_at, dead_letters)| {
            Command::DiscardDeadLetters { group, read_at, dead_letters }
        }),
        (group(), index(), any::<u64>(), row()).prop_map(
            |(group, read_at, n_bytes_before, edited)| {
                Command::EditDeadLetter { group, read_at, n_bytes_before, edited }
            }
        ),
        (group(), topic(), offset(), count).prop_map(|(group, topic, to, dead_letters)| {
            Command::Seek {
                group,
                topic,
                to,
                dead_letters,
                keeps_state: true,
                emits: ReplayEmits::Once,
            }
        }),
        (group(), any::<u64>())
            .prop_map(|(group, n_bytes)| Command::SetDeadLetterQuota { group, n_bytes }),
        (group(), any::<Option<u64>>())
            .prop_map(|(group, n_bytes)| Command::SetStateLimit { group, n_bytes }),
        (group(), any::<(u64, bool)>()).prop_map(|(group, (quota_bytes, is_disk_full))| {
            let used_up = [Holder::State(group)].into();
            let burst_allowances =
                [(GroupName::new("ledger").unwrap(), BurstAllowance::HalfUsed)].into();
            Command::SetDiskQuotas(DiskQuotas {
                quota_bytes,
                used_up,
                burst_allowances,
                reply_limits: [(group, quota_bytes)].into(),
                is_disk_full,
                ..DiskQuotas::default()
            })
        }),
        any::<usize>().prop_map(|it| Command::SetMemoryScale(MemoryScale::of_budget(it))),
        group().prop_map(|group| Command::RenameGroup {
            group,
            name: GroupName::new("ledger").unwrap()
        }),
    ]
}

/// All commands. A new variant that is missing here fails to compile in [`kind_of`].
fn command() -> impl Strategy<Value = Command> {
    let member = || (group(), any::<u32>(), any::<u64>());
    let event = (topic(), offset()).prop_map(|(topic, offset)| TopicOffset { topic, offset });
    let events = prop::collection::vec(event, 0..9);
    Union::new([
        declarations().boxed(),
        member()
            .prop_map(|(group, node, start)| {
                let node = NodeId::new(node);
                let incarnation = Incarnation::new(start);
                Command::LeaveGroup { group, node, incarnation }
            })
            .boxed(),
        (member(), any::<u32>())
            .prop_map(|((group, node, start), n_removals)| {
                let node = NodeId::new(node);
                let incarnation = Incarnation::new(start);
                Command::JoinGroup { group, node, incarnation, n_removals }
            })
            .boxed(),
        dead_letter_changes().boxed(),
        (group(), events).prop_map(|(group, events)| Command::RetryNow { group, events }).boxed(),
        (group(), any::<bool>())
            .prop_map(|(group, is_paused)| Command::SetPaused { group, is_paused })
            .boxed(),
        prop::collection::vec(poison_event(), 0..9)
            .prop_map(|events| match events.len() % 2 {
                0 => Command::ReportCrash { events, may_be_late: false, client: None },
                _ => Command::RetractCrash { events },
            })
            .boxed(),
        purges().boxed(),
        publishing().boxed(),
        instances().boxed(),
        schemas().boxed(),
        step_records().boxed(),
        Just(Command::Checkpoint).boxed(),
        Just(Command::CreateAuditTopic).boxed(),
        (group_name(), topic_name())
            .prop_map(|(outbox, name)| Command::CreateTopic {
                name,
                creator: Some(TopicCreator::Outbox(outbox)),
            })
            .boxed(),
        attachment().prop_map(|records| Command::AppendAudit { records }).boxed(),
    ])
}

fn step_records() -> impl Strategy<Value = Command> {
    let fields = any::<(String, Option<u64>, u64, u32)>();
    (group(), topic(), offset(), content(), fields).prop_map(
        |(group, topic, offset, value, (name, input_hash, key_hash, attempt))| {
            let result = StepResult::Value(value.into());
            let step = Step {
                name,
                input_hash,
                result,
                started_ms: 1,
                duration_ms: 2,
                attempt,
                history: StepHistory::default(),
            };
            let event = TopicOffset { topic, offset };
            Command::RecordStep(StepRecord {
                client: crate::claim::ClientKey::new(None, 7),
                group,
                event,
                key_hash,
                tag: Default::default(),
                step,
            })
        },
    )
}

fn schemas() -> impl Strategy<Value = Command> {
    prop_oneof![
        any::<[String; 3]>().prop_map(|[event_type, name, json]| {
            let owner = SchemaOwner::Consumer(name);
            let schema = RegisteredSchema::new(event_type, owner, json.into());
            Command::RegisterSchema { topic: TopicName::new("users").unwrap(), schema }
        }),
        (topic(), any::<(String, Option<String>, bool)>()).prop_map(
            |(topic, (event_type, owner, keeps_newest))| {
                Command::RemoveSchemas { topic, event_type, owner, keeps_newest }
            }
        ),
    ]
}

fn instances() -> impl Strategy<Value = Command> {
    let name = || CredentialName::new("billing").unwrap();
    let rotate = |(keys, wall_ms, keep_old_ms): ([[u8; 32]; 2], u64, u64)| {
        let verifier = Verifier { stored_key: keys[0], server_key: keys[1] };
        CredentialChange::Rotate { verifier, wall_ms, keep_old_ms }
    };
    prop_oneof![
        any::<([[u8; 32]; 2], u64, u64)>()
            .prop_map(move |it| Command::ChangeCredential { name: name(), change: rotate(it) }),
        topic_name().prop_map(move |topic| {
            Command::CreateTopic { name: topic, creator: None }.on_behalf_of(Some(&name()))
        }),
        any::<[u8; 16]>().prop_map(move |it| Command::OpenInstance {
            credential: Some(name()),
            nonce: InstanceNonce::new(it),
            host: None
        }),
        any::<(u32, u64)>().prop_map(|(number, start)| Command::CloseInstance {
            instance: NodeId::instance(number),
            incarnation: Incarnation::new(start),
        }),
    ]
}

/// The persisted variant number.
fn kind_of(command: &Command) -> u8 {
    match command {
        Command::CreateTopic { .. } => 0,
        Command::SetRetention { .. } => 1,
        Command::RemoveTopic { .. } => 2,
        Command::RegisterSchema { .. } => 3,
        Command::RemoveSchemas { .. } => 4,
        Command::CreateGroup { .. } => 5,
        Command::ForgetType { .. } => 6,
        Command::Unsubscribe { .. } => 7,
        Command::SetPaused { .. } => 8,
        Command::Seek { .. } => 9,
        Command::RemoveGroup { .. } => 10,
        Command::JoinGroup { .. } => 11,
        Command::LeaveGroup { .. } => 12,
        Command::RetryNow { .. } => 13,
        Command::ReportCrash { .. } => 14,
        Command::RetractCrash { .. } => 15,
        Command::AddDeadLetter { .. } => 16,
        Command::EditDeadLetter { .. } => 17,
        Command::Redrive { .. } => 18,
        Command::DiscardDeadLetters { .. } => 19,
        Command::SetDeadLetterQuota { .. } => 20,
        Command::FireTimers { .. } => 21,
        Command::SetStateLimit { .. } => 22,
        Command::ResetState { .. } => 23,
        Command::Schedule { .. } => 24,
        Command::RemoveScheduled { .. } => 25,
        Command::ChangeCron(_) => 26,
        Command::AppendFromSource { .. } => 27,
        Command::Cell(_) => 28,
        Command::ChangeCredential { .. } => 29,
        Command::OpenInstance { .. } => 30,
        Command::CloseInstance { .. } => 31,
        Command::CreateAuditTopic => 32,
        Command::AppendAudit { .. } => 33,
        Command::SkipEvents { .. } => 34,
        Command::Erase { .. } => 35,
        Command::ReportWipes { .. } => 36,
        Command::Trim { .. } => 37,
        Command::ShrinkTopics(_) => 38,
        Command::SetDiskQuotas(_) => 39,
        Command::ExpireTickets { .. } => 40,
        Command::DeliverAnswers { .. } => 41,
        Command::SendRequests { .. } => 42,
        Command::DiscardAsks { .. } => 43,
        Command::Checkpoint => 44,
        Command::Purge { .. } => 45,
        Command::RaiseVersion(_) => 46,
        Command::RecordStep(_) => 47,
        Command::Cancel(_) => 48,
        Command::DeclareHandlers { .. } => 49,
        Command::Claim { .. } => 50,
        Command::EndClaims { .. } => 51,
        Command::Fence { .. } => 52,
        Command::GiveUpEvents { .. } => 53,
        Command::DiscardJournals { .. } => 54,
        Command::LoadAsks { .. } => 55,
        Command::SetMemoryScale(_) => 56,
        Command::RenameGroup { .. } => 57,
        Command::CatchUp { .. } => 58,
    }
}

fn frame_header() -> impl Strategy<Value = (FrameHeader, Vec<u8>)> {
    let kinds = [
        FrameKind::Head,
        FrameKind::Entry,
        FrameKind::HardState,
        FrameKind::Purge,
        FrameKind::Reset,
        FrameKind::Mark,
    ];
    let kind = prop::sample::select(kinds.to_vec());
    let places = (any::<u32>(), any::<u64>(), any::<u64>(), any::<u64>());
    (kind, any::<u8>(), places, content()).prop_map(
        |(kind, flags, (shard, term, index, durable), body)| {
            let header = FrameHeader {
                kind,
                flags,
                shard: ShardId::new(shard),
                term: Term::new(term),
                index: LogIndex::new(index),
                durable: Position::new(durable),
                body_bytes: body.len() as u32,
            };
            (header, body)
        },
    )
}

/// Checks that neither a truncated input nor an input with a trailing byte is accepted.
fn only_whole<T>(
    whole: &[u8],
    cut: usize,
    behind: u8,
    parse: impl Fn(Bytes) -> Option<T>,
) -> Result<(), TestCaseError> {
    let shorter = whole.get(..cut).unwrap_or_default().to_vec();
    prop_assert!(parse(shorter.into()).is_none(), "{} of {} bytes", cut, whole.len());
    let longer = [whole, &[behind]].concat();
    prop_assert!(parse(longer.into()).is_none(), "a trailing byte");
    Ok(())
}

proptest! {
    #[test]
    fn acks_round_trip(acks in acks(), cut in any::<prop::sample::Index>(), behind in any::<u8>()) {
        let bytes = acks.encode();
        prop_assert_eq!(Acks::parse(bytes.clone()), Ok(acks));
        only_whole(&bytes, cut.index(bytes.len()), behind, |bytes| Acks::parse(bytes).ok())?;
    }

    #[test]
    fn transactions_round_trip(
        transaction in transaction(),
        cut in any::<prop::sample::Index>(),
        behind in any::<u8>(),
    ) {
        let bytes = transaction.encode();
        prop_assert_eq!(Transaction::parse(bytes.clone()), Ok(transaction));
        only_whole(&bytes, cut.index(bytes.len()), behind, |bytes| Transaction::parse(bytes).ok())?;
    }

    #[test]
    fn commands_round_trip(
        command in command(),
        cut in any::<prop::sample::Index>(),
        behind in any::<u8>(),
    ) {
        let bytes = Bytes::from(command.clone().encode());
        // The variant number follows the length.
        prop_assert_eq!(&bytes[4..8], &[kind_of(&command), 0, 0, 0]);
        prop_assert_eq!(Command::parse(&bytes), Ok(command));
        only_whole(&bytes, cut.index(bytes.len()), behind, |bytes| Command::parse(&bytes).ok())?;
    }

    #[test]
    fn entries_round_trip(
        sections in prop::collection::vec((0_usize..4, content()), 0..6),
        leader in any::<u32>(),
        (ts_ms, stored_ms) in any::<(u64, u64)>(),
        cut in any::<prop::sample::Index>(),
        behind in any::<u8>(),
    ) {
        let kinds = [
            SectionKind::Records,
            SectionKind::Acks,
            SectionKind::Transaction,
            SectionKind::Command,
        ];
        let mut builder = EntryBuilder::with_capacity(0);
        for (kind_idx, body) in &sections {
            builder.push(kinds[*kind_idx], body);
        }
        let data = builder.finish(NodeId::new(leader), ts_ms, stored_ms);
        let entry = EntryData::parse(data.clone()).unwrap();
        prop_assert_eq!((entry.leader, entry.ts_ms), (NodeId::new(leader), ts_ms));
        prop_assert_eq!(entry.stored_ms, stored_ms);
        prop_assert_eq!(entry.sections.len(), sections.len());
        for (section, (kind_idx, body)) in entry.sections.iter().zip(&sections) {
            prop_assert_eq!((section.kind, &section.body[..]), (kinds[*kind_idx], &body[..]));
            let at = section.at as usize;
            prop_assert_eq!(&data[at..at + body.len()], &body[..]);
        }
        only_whole(&data, cut.index(data.len()), behind, |bytes| EntryData::parse(bytes).ok())?;
    }

    /// A frame must only validate with its own salt, and any flipped bit must be detected.
    #[test]
    fn frames_round_trip_and_detect_bit_flips(
        (header, body) in frame_header(),
        salt in any::<u32>(),
        flip in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let bytes = header.encode(salt, &body);
        prop_assert_eq!(FrameHeader::peek(&bytes), Some(header));
        prop_assert!(FrameHeader::is_intact(&bytes, salt, &body));
        prop_assert!(!FrameHeader::is_intact(&bytes, salt ^ 1, &body));
        let mut flipped = [&bytes[..], &body].concat();
        flipped[flip.index(bytes.len() + body.len())] ^= 1 << bit;
        let (bytes, body) = flipped.split_first_chunk().unwrap();
        prop_assert!(!FrameHeader::is_intact(bytes, salt, body));
    }

    #[test]
    fn parsing_arbitrary_frame_headers_never_panics(
        bytes in any::<[u8; FRAME_HEADER_BYTES - 4]>(),
    ) {
        // Without the magic number the parser would stop at once.
        let bytes: Vec<u8> = b"TFRM".iter().copied().chain(bytes).collect();
        let bytes: [u8; FRAME_HEADER_BYTES] = bytes.try_into().unwrap();
        let _ = (FrameHeader::peek(&bytes), FrameHeader::is_intact(&bytes, 0, b""));
    }

    /// Parsing reads only the header of a records section, so the check must detect missing and
    /// trailing bytes.
    #[test]
    fn truncated_and_overlong_records_are_rejected(
        payloads in prop::collection::vec(content(), 1..5),
        cut in any::<prop::sample::Index>(),
        behind in any::<u8>(),
    ) {
        let mut builder = RecordsBuilder::with_capacity(0);
        for payload in &payloads {
            let id = "i";
let kind = "t.v1";
let key = b"k".as_slice();
let headers = b"".as_slice();
            builder.push(&NewEvent { id, kind, key, time_ms: 1, headers, payload });
        }
        let bytes = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let checked = |bytes| Records::parse(bytes).and_then(|records| records.check()).ok();
        prop_assert_eq!(checked(bytes.clone()), Some(()));
        only_whole(&bytes, cut.index(bytes.len()), behind, checked)?;
    }

    #[test]
    fn headers_round_trip(
        pairs in prop::collection::vec(("\\PC{0,9}", "\\PC{0,20}"), 0..9),
        cut in any::<prop::sample::Index>(),
        noise in content(),
    ) {
        let mut bytes = Vec::new();
        let mut ends = vec![0];
        for (name, value) in &pairs {
            headers::put(&mut bytes, name, value);
            ends.push(bytes.len());
        }
        let expected: Vec<_> = pairs.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        prop_assert_eq!(headers::parse(&bytes), Ok(expected));
        let n_bytes = cut.index(bytes.len() + 1);
        let is_whole = ends.contains(&n_bytes);
        prop_assert_eq!(headers::parse(&bytes[..n_bytes]).is_ok(), is_whole);
        let _ = headers::parse(&noise);
    }
}
