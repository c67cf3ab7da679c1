//! The messages that an instance with a valid credential must not get through.

use std::sync::Arc;

use bytes::Bytes;
use tidings_core::session::{Resume, ResumeBatch, SessionId};
use tidings_core::worker_batches::{BatchId, BatchReport, Outcome, StateChange};
use tidings_types::claim::ClientKey;
use tidings_types::credential::{Credential, Verifier};
use tidings_types::cron::ScheduleChange;
use tidings_types::event::NewEvent;
use tidings_types::id::{Incarnation, InstanceNonce, Sequence, Token, TypeHash, WorkerId};
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::command::{CredentialChange, PoisonEvent, ReplayEmits};
use tidings_types::layout::entries::{EntryWrites, MapEntry};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::{self, CAUSE, SOURCE};
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, RecordsBuilder, renumber};
use tidings_types::layout::row::Row;
use tidings_types::limits::STATE_BYTES_MAX;
use tidings_types::name::ScheduleName;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::schema::RegisteredSchema;
use tidings_types::seam::noise;
use tidings_types::step::{Step, StepAction, StepHistory, StepRecord, StepRequest, StepResult};

use super::*;
use crate::screening::Screened;

const INSTANCE: NodeId = NodeId::instance(1);
const SIBLING: NodeId = NodeId::instance(2);
const OWN: GroupId = GroupId::new(1);
const FOREIGN: GroupId = GroupId::new(2);
const ALLOWED: TopicId = TopicId::new(1);
const PRIVATE: TopicId = TopicId::new(2);
const PRODUCER: ProducerId = ProducerId::new([7; 16]);

/// Two open instances that may read `orders` in the group `billing`, and publish to it. The first has joined.
struct Cluster(StateMachine);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(StateMachine::new());
        cluster.apply(create_group("billing", "orders", GroupStart::Earliest));
        cluster.apply(create_group("audit", "private", GroupStart::Earliest));
        let orders = || ["orders".parse().unwrap()].into();
        let permissions = Permissions {
            consume: [(GroupName::new("billing").unwrap(), orders())].into(),
            publish: orders(),
            ..Permissions::default()
        };
        let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
        let change = CredentialChange::Create(Box::new(Credential::new(permissions, verifier, 0)));
        cluster.apply(Command::ChangeCredential { name: credential(), change });
        for number in [1, 2] {
            cluster.apply(Command::OpenInstance {
                credential: Some(credential()),
                nonce: InstanceNonce::new([number; 16]),
                host: None,
            });
        }
        cluster.apply(Command::JoinGroup {
            group: OWN,
            node: INSTANCE,
            incarnation: cluster.incarnation(INSTANCE),
            n_removals: 0,
        });
        cluster
    }

    fn apply(&mut self, command: Command) {
        let mut entry = EntryBuilder::with_capacity(0);
        entry.push(SectionKind::Command, &command.encode());
        self.0
            .apply(self.0.applied().next(), &entry.finish(NodeId::new(1), 7, 0), &mut Vec::new())
            .unwrap();
    }

    fn incarnation(&self, instance: NodeId) -> Incarnation {
        self.0.instance(instance).unwrap().incarnation
    }

    fn send(&self, message: Message) -> Result<Verdict, BadMessage> {
        let Screened { message, findings } = Screened::new(message);
        Principal::of(&self.0, INSTANCE).unwrap().authorize(message, findings?)
    }

    /// Why a batch or a command is refused.
    fn refusal(&self, message: Message) -> Option<Refused> {
        match self.send(message).unwrap() {
            Verdict::Allow(_) => None,
            Verdict::Refuse(Message::BatchReply(reply)) => reply.result.err(),
            Verdict::Refuse(Message::CommandReply {
                result: Err(CommandFailure::Refused(refused)),
                ..
            }) => Some(refused),
            other => panic!("{other:?} is no refusal"),
        }
    }

    fn run(&self, request: impl Into<LeaderRequest>) -> Option<Refused> {
        self.refusal(Message::Request { id: Token::new(1), request: request.into() })
    }

    /// The message of a member, as the dispatcher gets it.
    fn pass(&self, message: ToLeader) -> Result<ToLeader, BadMessage> {
        let session = SessionId { incarnation: self.incarnation(INSTANCE), number: 1 };
        match self.send(Message::ToLeader { session, message })? {
            Verdict::Allow(Message::ToLeader { message, .. }) => Ok(message),
            other => panic!("{other:?} is not for the dispatcher"),
        }
    }
}

fn credential() -> CredentialName {
    CredentialName::new("billing").unwrap()
}

fn create_group(name: &str, topic: &str, start: GroupStart) -> Command {
    let name = GroupName::new(name).unwrap();
    let topics = vec![TopicName::new(topic).unwrap()];
    Command::CreateGroup { name, topics, start, types: DeclaredTypes::default(), credential: None }
}

fn section(topic: TopicId, is_scheduled: bool) -> Bytes {
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push(&NewEvent {
        id: "e",
        kind: "t.v1",
        key: b"k",
        time_ms: 0,
        headers: b"",
        payload: b"1",
    });
    if is_scheduled {
        builder.mark_scheduled();
    }
    builder.finish(topic, PRODUCER, Sequence::new(0))
}

/// A section in which one bit of the event is flipped, and whose checksum is right.
fn forged_section(at: usize) -> Bytes {
    let mut section = section(ALLOWED, false).to_vec();
    let (header, events) = section.split_at_mut(RECORDS_HEADER_BYTES);
    events[at] ^= 0x80;
    let bit_step = |crc: u32, _| crc >> 1 ^ (0x82F6_3B78 * (crc & 1));
    let crc32c = !events.iter().fold(!0, |crc, &byte| (0..8).fold(crc ^ u32::from(byte), bit_step));
    header[RECORDS_HEADER_BYTES - 4..].copy_from_slice(&crc32c.to_le_bytes());
    section.into()
}

fn propose(section: Bytes) -> Message {
    Message::Propose { id: Token::new(1), producer: PRODUCER, section }
}

fn report(group: GroupId, results: &[DeliveryResult]) -> ToLeader {
    let offset = Offset::ZERO;
    let epoch = GroupEpoch::FIRST;
    let duration = Duration::ZERO;
    let outcome = |result| Outcome {
        topic: ALLOWED,
        offset,
        epoch,
        attempt: 1,
        result,
        duration,
        change: None,
    };
    let outcomes = results.iter().cloned().map(outcome).collect();
    let report =
        BatchReport { batch: BatchId::new(1), outcomes, n_returned: 0, is_last: true, duration };
    ToLeader::Report { group, worker: WorkerId::new(0), report }
}

fn resume(group: GroupId, results: &[DeliveryResult]) -> ToLeader {
    let offset = Offset::ZERO;
    let epoch = GroupEpoch::FIRST;
    let n_events = results.len() as u32;
    let event = |(position, result)| ResumeEvent {
        position,
        topic: ALLOWED,
        offset,
        key_hash: 0,
        type_hash: TypeHash::default(),
        epoch,
        attempt: 1,
        redrive: None,
        result: Some(result),
        change: None,
    };
    let events = (0..).zip(results.iter().cloned()).map(event).collect();
    let batch = ResumeBatch {
        is_in_doubt: false,
        group,
        worker: WorkerId::new(0),
        batch: BatchId::new(1),
        n_events,
        n_reported: n_events,
        events,
    };
    ToLeader::Resume(Resume { batches: vec![batch], is_last: true, ..Resume::default() })
}

#[test]
fn messages_of_nodes_close_the_link() {
    let cluster = Cluster::new();
    let session = SessionId { incarnation: cluster.incarnation(SIBLING), number: 1 };
    let foreign_ping =
        Message::ToLeader { session, message: ToLeader::Ping { sent: Duration::ZERO } };
    for message in
        [Message::Raft(Bytes::new()), Message::JoinCluster, Message::IsLeader, foreign_ping]
    {
        assert_eq!(cluster.send(message), Err(BadMessage::NotForInstances));
    }
}

#[test]
fn steps_are_json_of_an_own_group_and_never_bypass_the_leader() {
    let cluster = Cluster::new();
    let event = TopicOffset::new(ALLOWED, Offset::ZERO);
    let step = |json: &'static str| Step {
        name: "charge".to_owned(),
        input_hash: None,
        result: StepResult::Value(json.into()),
        started_ms: 1,
        duration_ms: 2,
        attempt: 1,
        history: StepHistory::default(),
    };
    let request = |group, json| {
        let action = StepAction::Record { step: step(json), tag: Default::default() };
        StepRequest { group, event, attempt: 1, action }
    };
    assert_eq!(cluster.run(request(OWN, "7")), None);
    assert!(matches!(cluster.run(request(FOREIGN, "7")), Some(Refused::Forbidden(_))));
    let malformed = Message::Request { id: Token::new(1), request: request(OWN, "{").into() };
    assert_eq!(cluster.send(malformed), Err(BadMessage::InvalidStep));
    let record = StepRecord {
        group: OWN,
        event,
        key_hash: 0,
        client: ClientKey::new(None, 7),
        tag: Default::default(),
        step: step("7"),
    };
    assert_eq!(cluster.run(Command::RecordStep(record)), Some(Forbidden::Command.into()));
}

#[test]
fn an_instance_runs_only_its_own_commands() {
    let cluster = Cluster::new();
    let of = |node, incarnation| {
        [
            Command::JoinGroup { group: OWN, node, incarnation, n_removals: 0 },
            Command::JoinGroup { group: OWN, node, incarnation, n_removals: 1 },
            Command::LeaveGroup { group: OWN, node, incarnation },
            Command::CloseInstance { instance: node, incarnation },
        ]
    };
    let own = cluster.incarnation(INSTANCE);
    let siblings = cluster.incarnation(SIBLING);
    assert!(of(INSTANCE, own).into_iter().all(|command| cluster.run(command).is_none()));
    let administration = [
        Command::Purge { index: LogIndex::new(1) },
        Command::Seek {
            group: OWN,
            topic: ALLOWED,
            to: Offset::ZERO,
            dead_letters: Default::default(),
            keeps_state: false,
            emits: ReplayEmits::Again,
        },
        Command::SetPaused { group: OWN, is_paused: true },
        Command::CreateAuditTopic,
        Command::AppendAudit { records: Bytes::new().into() },
        Command::RemoveGroup { group: OWN },
        Command::ReportCrash { events: Vec::new(), may_be_late: false, client: None },
        Command::RetractCrash { events: Vec::new() },
        Command::AppendFromSource {
            source: "shop".to_owned(),
            after: 0,
            through: 1,
            source_offsets: [].into(),
            sections: Vec::new(),
        },
        Command::RemoveScheduled {
            read_at: LogIndex::ZERO,
            events: Vec::new(),
            released: Vec::new(),
        },
        Command::ChangeCredential { name: credential(), change: CredentialChange::Revoke },
        Command::OpenInstance {
            credential: Some(credential()),
            nonce: InstanceNonce::new([9; 16]),
            host: None,
        },
        create_group("billing", "orders", GroupStart::Replay),
    ];
    let as_others =
        [of(SIBLING, siblings), of(INSTANCE, siblings), of(NodeId::new(1), own)].concat();
    for command in administration.into_iter().chain(as_others) {
        assert_eq!(cluster.run(command.clone()), Some(Forbidden::Command.into()), "{command:?}");
    }
}

#[test]
fn an_instance_may_blame_only_a_few_events_of_its_own_groups_for_a_hang() {
    let cluster = Cluster::new();
    let report = |groups: &[GroupId]| {
        let event =
            |&group| PoisonEvent { group, topic: ALLOWED, offset: Offset::ZERO, n_crashes: 0 };
        cluster.run(Command::ReportCrash {
            events: groups.iter().map(event).collect(),
            may_be_late: false,
            client: None,
        })
    };
    assert_eq!(report(&[OWN]), None);
    assert_eq!(report(&[OWN, FOREIGN]), Some(Forbidden::Command.into()));
    assert_eq!(report(&[OWN; HUNG_EVENTS_MAX + 1]), Some(Forbidden::Command.into()));
}

#[test]
fn foreign_groups_and_topics_are_refused() {
    let cluster = Cluster::new();
    assert_eq!(cluster.run(create_group("billing.i1", "orders", GroupStart::Replay)), None);
    for command in [
        Command::JoinGroup {
            group: FOREIGN,
            node: INSTANCE,
            incarnation: cluster.incarnation(INSTANCE),
            n_removals: 0,
        },
        create_group("audit", "orders", GroupStart::Now),
        create_group("billing", "private", GroupStart::Now),
        create_group("billing.i2", "orders", GroupStart::Now),
        create_group("billing.n1", "orders", GroupStart::Now),
        Command::CreateTopic { name: TopicName::new("other").unwrap(), creator: None },
        Command::Schedule { records: section(PRIVATE, true).into() },
    ] {
        assert!(matches!(cluster.run(command.clone()), Some(Refused::Forbidden(_))), "{command:?}");
    }
    assert!(matches!(
        cluster.refusal(propose(section(PRIVATE, false))),
        Some(Refused::Forbidden(_))
    ));
    let group = FOREIGN;
    let done = [DeliveryResult::Done];
    let service_up = ToLeader::ServiceUp { group, declaration: Box::default() };
    for message in [
        report(group, &done),
        resume(group, &done),
        service_up,
        ToLeader::ServiceDraining { group },
    ] {
        assert_eq!(cluster.pass(message), Err(BadMessage::ForeignGroup { group }));
    }
}

#[test]
fn an_instance_cannot_publish_in_the_name_of_another_group() {
    let is_refused = ["audit", "billing", "shop"].map(|source| {
        let headers = headers::encode([(CAUSE, "c"), (SOURCE, source)].into_iter()).unwrap();
        let event = NewEvent {
            id: "e",
            kind: "t.v1",
            key: b"",
            time_ms: 0,
            headers: &headers,
            payload: b"",
        };
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&event);
        Cluster::new()
            .refusal(propose(builder.finish(ALLOWED, PRODUCER, Sequence::new(0))))
            .is_some()
    });
    assert_eq!(is_refused, [true, false, false]);
}

#[test]
fn an_instance_cancels_only_in_its_own_name_and_its_own_topics() {
    let cancel = |topic, credential| LeaderRequest::CancelScheduled {
        topic,
        id: "e".to_owned(),
        key: None,
        credential,
    };
    let cluster = Cluster::new();
    assert!(matches!(cluster.run(cancel(PRIVATE, None)), Some(Refused::Forbidden(_))));
    for claimed in [None, CredentialName::new("other").ok()] {
        let message = |request| Message::Request { id: Token::new(1), request };
        let allowed = Verdict::Allow(message(cancel(ALLOWED, Some(credential()))));
        assert_eq!(cluster.send(message(cancel(ALLOWED, claimed))).unwrap(), allowed);
    }
}

#[test]
fn an_instance_cannot_name_another_publisher_of_an_event() {
    let headers = &headers::with_publisher(&[], "shop");
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push(&NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers, payload: b"" });
    let section = builder.finish(ALLOWED, PRODUCER, Sequence::new(0));
    assert!(Cluster::new().refusal(propose(section)).is_some());
}

#[test]
fn an_instance_cannot_ask_in_the_name_of_another_caller() {
    let own = credential();
    let is_refused = [Some(own.as_str()), Some("other"), None].map(|caller| {
        let address = headers::ReplyAddress { group: "audit", caller, asked_ms: 0, ask: None };
        let headers = &address.before(&[]);
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&NewEvent {
            id: "e",
            kind: "t.v1",
            key: b"",
            time_ms: 0,
            headers,
            payload: b"",
        });
        let section = builder.finish(ALLOWED, PRODUCER, Sequence::new(0));
        Cluster::new().refusal(propose(section)).is_some()
    });
    assert_eq!(is_refused, [false, true, true]);
}

#[test]
fn malformed_sections_do_not_reach_the_log() {
    const KEY_HASH_AT: usize = 4;
    const TIME_AT: usize = 12;
    const ID_AT: usize = 28;
    let cluster = Cluster::new();
    let valid = section(ALLOWED, false);
    assert_eq!(cluster.refusal(propose(forged_section(TIME_AT))), None);
    let cut = valid.slice(..valid.len() - 1);
    let unknown_topic = section(TopicId::new(3), false);
    for section in
        [cut, unknown_topic, forged_section(0), forged_section(KEY_HASH_AT), forged_section(ID_AT)]
    {
        assert_eq!(cluster.refusal(propose(section)), Some(Refused::Malformed));
    }
    // A scheduled batch is invalid: only a command or a handler can schedule events.
    let other_producer =
        Message::Propose { id: Token::new(1), producer: ProducerId::NONE, section: valid };
    for message in [propose(section(ALLOWED, true)), propose(Bytes::new()), other_producer] {
        assert_eq!(cluster.send(message), Err(BadMessage::InvalidSection));
    }
}

/// Changes the uncompressed size that a compressed block declares at this position.
fn with_size_changed(bytes: &[u8], at: usize, change: i32) -> Bytes {
    let mut bytes = bytes.to_vec();
    let size = bytes[at..].first_chunk_mut().unwrap();
    *size = (i32::from_le_bytes(*size) + change).to_le_bytes();
    bytes.into()
}

#[test]
fn a_compressed_section_that_lies_about_its_size_does_not_reach_the_log() {
    let cluster = Cluster::new();
    let text = noise(500).repeat(4);
    let mut builder = RecordsBuilder::with_capacity(0);
    let payload = text.as_bytes();
    builder.push(&NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload });
    let section = renumber(builder.finish_compressed(ALLOWED), PRODUCER, Sequence::new(0));
    let changed = |change| with_size_changed(&section, RECORDS_HEADER_BYTES, change);
    assert_eq!(cluster.refusal(propose(changed(0))), None);
    assert_eq!(cluster.send(propose(changed(1 << 30))), Err(BadMessage::InvalidSection));
    let reaction = |sections| report(OWN, &[DeliveryResult::Reacted(sections)]);
    for change in [-1, 1] {
        assert_eq!(cluster.refusal(propose(changed(change))), Some(Refused::Malformed));
        assert_eq!(cluster.pass(reaction(vec![changed(change)])), Ok(reaction(Vec::new())));
    }
    assert_eq!(cluster.pass(reaction(vec![section; 600])), Ok(reaction(Vec::new())));
}

#[test]
fn compressed_rows_are_checked_with_their_uncompressed_size() {
    const STATE_AT: usize = 5;
    let send = |row: Bytes, n_rows| {
        let mut message = report(OWN, &vec![DeliveryResult::Done; n_rows]);
        let change = StateChange {
            key: "k".into(),
            seen: 0,
            n_events: 1,
            row: Some(row),
            entries: EntryWrites::default(),
        };
        if let ToLeader::Report { report, .. } = &mut message {
            report.outcomes = with_change(report.outcomes.clone(), &change);
        }
        Cluster::new().pass(message).err()
    };
    let row =
        Row { state: vec![b'1'; STATE_BYTES_MAX].into(), ..Row::default() }.encode_compressed();
    assert_eq!(send(row.clone(), 1), None);
    for change in [-1, 1] {
        let refusal = send(with_size_changed(&row, STATE_AT, change), 1);
        assert!(matches!(refusal, Some(BadMessage::InvalidRow(_))), "{refusal:?}");
    }
    assert_eq!(send(row, 8), Some(BadMessage::TooLarge));
}

fn with_change(outcomes: Outcomes, change: &StateChange) -> Outcomes {
    let changed = |outcome| Outcome { change: Some(Arc::new(change.clone())), ..outcome };
    outcomes.into_vec().into_iter().map(changed).collect()
}

#[test]
fn entries_keep_their_limits() {
    let send = |map: &str, n_entries: usize, n_bytes: usize| {
        let mut entries = EntryWrites::default();
        let entry = MapEntry { version: 1, json: vec![b'1'; n_bytes].into() };
        (0..n_entries).for_each(|name| entries.set(map, name.to_string(), Some(entry.clone())));
        let mut message = report(OWN, &[DeliveryResult::Done]);
        let change = StateChange { key: "k".into(), seen: 0, n_events: 1, row: None, entries };
        if let ToLeader::Report { report, .. } = &mut message {
            report.outcomes = with_change(report.outcomes.clone(), &change);
        }
        Cluster::new().pass(message).err()
    };
    assert_eq!(send("m", 1, STATE_BYTES_MAX), None);
    assert_eq!(send("m", 1, STATE_BYTES_MAX + 1), Some(BadMessage::InvalidEntries));
    assert_eq!(send(&"m".repeat(300), 1, 1), Some(BadMessage::InvalidEntries));
    assert_eq!(send("m", 8, STATE_BYTES_MAX), Some(BadMessage::TooLarge));
}

#[test]
fn a_forbidden_emit_is_a_failed_attempt_in_reports_and_in_resumes() {
    let cluster = Cluster::new();
    let emit = |topic| DeliveryResult::DoneEmitting(vec![section(topic, false)]);
    let refused =
        Forbidden::Publish { credential: credential(), topic: TopicName::new("private").unwrap() };
    let message = format!("the emitted events were rejected: {}", Refused::from(refused));
    let failure = DeliveryResult::Retry {
        after: Duration::from_secs(1),
        class: FailureClass::Error,
        message,
    };
    let sent = [
        emit(ALLOWED),
        DeliveryResult::Reacted(vec![section(PRIVATE, false)]),
        emit(PRIVATE),
        emit(ALLOWED),
    ];
    let passed = [emit(ALLOWED), DeliveryResult::Reacted(Vec::new()), failure, emit(ALLOWED)];
    for message in [report, resume] {
        let mut expected = message(OWN, &passed);
        if let ToLeader::Report { report, .. } = &mut expected {
            report.outcomes = Outcomes::listed(report.outcomes.clone().into_vec());
        }
        assert_eq!(cluster.pass(message(OWN, &sent)), Ok(expected));
    }
}

#[test]
fn an_ask_needs_the_permissions_of_emitted_events_and_exactly_its_own_requests() {
    let ask = |topic, source, n_requests| {
        let request = QueuedRequest { key: "k".into(), headers: Bytes::new(), payload: "1".into() };
        let group = GroupName::new("audit").unwrap();
        let queued =
            [QueuedRequests { topic, group, kind: "t.v1".into(), requests: vec![request] }];
        let headers = headers::encode([(CAUSE, "e"), (SOURCE, source)].into_iter()).unwrap();
        let ask = NewAsk {
            number: 1,
            n_requests,
            deadline_ms: 1,
            origin: None,
            priority: Priority::Normal,
            context: b"",
            id: "a",
            kind: "tidings.answers.t.v1",
            key: b"k",
            headers: &headers,
            queued: &queued,
        };
        ask.section()
    };
    let request = |caller| {
        let ask = Some(headers::AskPlace { number: 1, idx: 0, priority: Priority::Normal });
        let headers =
            &headers::ReplyAddress { group: "audit", caller, asked_ms: 0, ask }.before(&[]);
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&NewEvent {
            id: "e",
            kind: "t.v1",
            key: b"",
            time_ms: 0,
            headers,
            payload: b"",
        });
        builder.finish(ALLOWED, ProducerId::NONE, Sequence::new(0))
    };
    let cluster = Cluster::new();
    let passes = |sections: Vec<Bytes>| {
        let sent = [DeliveryResult::DoneEmitting(sections)];
        cluster.pass(report(OWN, &sent)) == Ok(report(OWN, &sent))
    };
    assert!(passes(vec![ask(ALLOWED, "billing", 2), request(None)]));
    assert!(!passes(vec![ask(PRIVATE, "billing", 2), request(None)]));
    assert!(!passes(vec![ask(ALLOWED, "audit", 2), request(None)]));
    assert!(!passes(vec![ask(ALLOWED, "billing", 2), request(Some("billing"))]));
    assert!(!passes(vec![ask(ALLOWED, "billing", 3), request(None), request(None)]));
    assert!(!passes(vec![ask(ALLOWED, "billing", u32::MAX)]));
    assert!(!passes(vec![request(None)]));
    let published = renumber(request(Some("billing")), PRODUCER, Sequence::new(0));
    assert_eq!(cluster.refusal(propose(published)), Some(Refused::Malformed));
}

#[test]
fn a_closed_or_revoked_instance_is_nobody() {
    let mut cluster = Cluster::new();
    cluster.apply(Command::CloseInstance {
        instance: INSTANCE,
        incarnation: cluster.incarnation(INSTANCE),
    });
    assert!(
        Principal::of(&cluster.0, INSTANCE).is_none()
            && Principal::of(&cluster.0, SIBLING).is_some()
    );
    cluster
        .apply(Command::ChangeCredential { name: credential(), change: CredentialChange::Revoke });
    assert!(Principal::of(&cluster.0, SIBLING).is_none());
}

/// An instance must not set rules for foreign topics, act for a foreign group, or displace another publisher.
#[test]
fn schemas_are_registered_only_for_own_topics_and_under_own_names() {
    let cluster = Cluster::new();
    let register = |topic: &str, owner| {
        let schema = RegisteredSchema::new("t.v1".to_owned(), owner, "true".into());
        Command::RegisterSchema { topic: TopicName::new(topic).unwrap(), schema }
    };
    let publisher = |name: &str| SchemaOwner::Publisher(name.to_owned());
    let consumer = |name: &str| SchemaOwner::Consumer(name.to_owned());
    assert_eq!(cluster.run(register("orders", consumer("billing"))), None);
    for (topic, owner) in [
        ("private", publisher("billing")),
        ("private", consumer("billing")),
        ("orders", consumer("audit")),
        ("orders", consumer("billing.i1")),
    ] {
        assert!(cluster.run(register(topic, owner.clone())).is_some(), "{topic}, {owner}");
    }
    let event_type = "t.v1".to_owned();
    let remove =
        Command::RemoveSchemas { topic: ALLOWED, event_type, owner: None, keeps_newest: false };
    assert_eq!(cluster.run(remove), Some(Forbidden::Command.into()));
    let message =
        |command: Command| Message::Request { id: Token::new(1), request: command.into() };
    let passed = register("orders", publisher("billing")).on_behalf_of(Some(&credential()));
    let verdict = cluster.send(message(register("orders", publisher("shop"))));
    assert_eq!(verdict, Ok(Verdict::Allow(message(passed.clone()))));
    let other = CredentialName::new("other").unwrap();
    let disguised = register("orders", publisher("billing")).on_behalf_of(Some(&other));
    assert_eq!(cluster.send(message(disguised)), Ok(Verdict::Allow(message(passed))));
}

#[test]
fn an_instance_may_only_declare_the_schedules_of_its_own_group() {
    let cluster = Cluster::new();
    let name = ScheduleName::new("billing.nightly").unwrap();
    let declare = |group| {
        cluster.run(ScheduleRequest::Declare { group, schedules: DeclaredSchedules::new() })
    };
    let read = |topic| cluster.run(create_group("billing", topic, GroupStart::Earliest));
    assert_eq!((declare(OWN), read("tidings.schedules.billing")), (None, None));
    for refusal in [
        declare(FOREIGN),
        read("tidings.schedules.audit"),
        cluster.run(ScheduleRequest::Run { name: name.clone() }),
        cluster.run(Command::ChangeCron(ScheduleChange::Remove { name })),
    ] {
        assert!(matches!(refusal, Some(Refused::Forbidden(_))), "{refusal:?}");
    }
}
