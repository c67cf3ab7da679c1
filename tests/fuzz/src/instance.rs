//! Messages from service instances that have a valid credential and are hostile.
//!
//! ```text
//!   part   control u8   bits 0 to 3: one of the `ACTIONS`     bit 4: the second hostile instance acts
//!          choices      an encoded message, or one byte for each choice of the action; missing bytes are 0
//! ```

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::Message;
use tidings_core::declaration::{Batching, Declaration, Limit, Period, Rate, TenantLimit};
use tidings_core::session::{MemberService, Resume, ResumeBatch, ResumeEvent, SessionId, ToLeader};
use tidings_core::worker_batches::{
    BatchId, BatchReport, Delivery, DeliveryResult, Outcome, StateChange,
};
use tidings_types::codec::decode;
use tidings_types::event::NewEvent;
use tidings_types::filter::EventFilter;
use tidings_types::id::{
    GroupId, NodeId, ProcessId, ProducerId, Sequence, Token, TypeHash, WorkerId,
};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::{Command, DeadReason, GroupStart, PoisonEvent};
use tidings_types::layout::entries::{EntryWrites, MapEntry, Revision};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::row::{MapTotals, Row, RowTimer, row_hash};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::timer::EXPIRY_TYPE;

use super::platform::{
    AUDIT, BILLING, HONEST, HOSTILE, LEDGER, ORDERS, PRIVATE, Platform, outcome,
};
use super::split::{joined, parts};

const PARTS_MAX: usize = 48;
/// The honest service is stalled if it has events, and handles none of them for this many ticks.
const STALLED_TICKS: usize = 40;

type Action = fn(&mut Attacker<'_>);

const ACTIONS: [Action; 12] = [
    |it| it.send_decoded(),
    |it| it.join(),
    |it| it.resume(),
    |it| it.report(),
    |it| it.publish(),
    |it| it.wait(),
    |it| it.declare(),
    |it| it.break_link(),
    |it| it.run_command(),
    |it| it.create_group(),
    |it| it.change_workers(),
    |it| it.let_honest_publish(),
];

/// Whatever the hostile instances send, the leader does not panic, and the honest service gets and settles each
/// of its events once.
pub fn run(bytes: &[u8]) {
    let mut platform = Platform::start();
    let mut session = [0; 2];
    for part in parts(bytes).into_iter().take(PARTS_MAX) {
        let Some((&control, choices)) = part.split_first() else { continue };
        let id = HOSTILE[usize::from(control >> 4 & 1)];
        let mut attacker = Attacker { platform: &mut platform, id, session: &mut session, choices };
        ACTIONS[usize::from(control & 15) % ACTIONS.len()](&mut attacker);
    }
    // A possible poison event needs a turn, which a hostile group must not be able to keep.
    platform.command(Command::SetPaused { group: AUDIT, is_paused: true });
    platform.publish(PRIVATE, 2);
    let poison_event =
        PoisonEvent { group: AUDIT, topic: PRIVATE, offset: Offset::ZERO, n_crashes: 0 };
    platform.command(Command::ReportCrash {
        events: vec![poison_event],
        may_be_late: false,
        client: None,
    });
    platform.command(Command::SetPaused { group: AUDIT, is_paused: false });
    let audit = |platform: &Platform| {
        platform.state().groups().all().find(|it| it.id == AUDIT).expect("the group exists")
    };
    let is_settled =
        |platform: &Platform| audit(platform).subscriptions.iter().all(|it| it.lag == 0);
    let mut attacker =
        Attacker { platform: &mut platform, id: HOSTILE[0], session: &mut session, choices: &[] };
    let mut n_idle_ticks = 0;
    while n_idle_ticks < STALLED_TICKS && !is_settled(attacker.platform) {
        let n_before = attacker.platform.n_handled;
        attacker.tick(true);
        n_idle_ticks = if attacker.platform.n_handled == n_before { n_idle_ticks + 1 } else { 0 };
    }
    let audit = audit(&platform);
    assert!(is_settled(&platform), "the honest service is stalled: {audit:?}");
    assert_eq!(
        audit.members,
        [ProcessId { node: HONEST, incarnation: platform.incarnation(HONEST) }]
    );
    let ends: Vec<_> = audit.subscriptions.iter().map(|it| it.end.get()).collect();
    assert_eq!(ends[1], 2, "a hostile instance has published to the private topic");
    assert_eq!(platform.n_handled, ends[0] + ends[1], "each event is handled once");
}

/// Named inputs that reach each action, a group with possible poison events, and a stateful group.
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let id = Token::new(1);
    let checkpoint =
        tidings_types::codec::encode(&Message::Request { id, request: Command::Checkpoint.into() });
    let serve: [&[u8]; 3] = [&[11, 40], &[1], &[2, 0, 3]];
    let with = |more: &[&[u8]]| joined(&[&serve, more].concat());
    vec![
        (
            "reports",
            with(&[
                &[3, 0, 0, 0, 0, 1],
                &[3, 0, 0, 0, 0, 2, 1, 1],
                &[3, 0, 0, 0, 0, 3],
                &[5, 3],
                &[3, 0, 0, 0, 0, 4],
                &[5, 9],
                &[3, 0, 0, 0, 0, 5, 1],
                &[3, 0, 0, 0, 1],
            ]),
        ),
        (
            "resumes",
            with(&[
                &[
                    2, 0, 2, 0, 0, 2, 1, 3, 1, 0, 1, 0, 0, 2, 1, 1, 35, 1, 1, 0, 3, 1, 0, 2, 2, 1,
                    36, 0, 1, 0, 4,
                ],
                &[5, 2],
                &[11, 9],
                &[3],
                &[2, 0, 1],
            ]),
        ),
        (
            "crash",
            with(&[&[7, 1], &[5, 25, 1], &[7], &[1, 0, 1], &[2, 0, 0], &[5, 2], &[10, 0, 2], &[3]]),
        ),
        ("held_turn", with(&[&[7, 1], &[5, 25, 1], &[7], &[1, 0, 1], &[2, 0, 0]])),
        (
            "two",
            with(&[
                &[17],
                &[18, 0, 2],
                &[22, 0, 1, 2, 1, 1, 2, 9],
                &[6, 0, 2, 3, 0, 0, 0, 0, 1, 1],
                &[11, 20],
                &[19],
                &[8, 0],
                &[19],
            ]),
        ),
        (
            "publishes",
            with(&[
                &[4, 0, 2],
                &[4, 1, 1, 0, 1],
                &[4, 1, 1, 0, 0, 1, 200],
                &[8, 2, 1, 0, 0, 1, 5],
                &[5, 3],
                &[&[0][..], &checkpoint].concat(),
            ]),
        ),
        (
            "state",
            joined(&[
                &[11, 3],
                &[1, 4],
                &[2, 4, 3, 0, 1, 17],
                &[3, 0, 0, 0, 0, 0, 0, 0, 0, 2, 5, 0, 6, 1],
                &[3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 9],
                &[3, 0, 0, 0, 0, 0, 1],
                &[5, 2],
                &[3],
                &[3],
                &[2, 4, 3, 0, 1, 17, 0, 0, 0, 0, 0, 0, 0, 0, 1, 9, 1, 1, 1, 0, 1],
            ]),
        ),
        (
            "broadcast",
            with(&[
                &[9, 0, 0],
                &[1, 2],
                &[2, 2, 2],
                &[3],
                &[9, 0, 2],
                &[2, 2, 2],
                &[5, 2],
                &[8, 1],
            ]),
        ),
    ]
}

/// One action of one hostile instance.
struct Attacker<'a> {
    platform: &'a mut Platform,
    id: NodeId,
    /// The number of the newest session of each hostile instance. Each resume opens a new session.
    session: &'a mut [u64; 2],
    choices: &'a [u8],
}

impl Attacker<'_> {
    fn byte(&mut self) -> u8 {
        self.choices.split_off_first().copied().unwrap_or_default()
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::from(self.byte()) % items.len()]
    }

    /// A small number, or a number at a limit.
    fn number(&mut self) -> u64 {
        let limits = [
            1_024,
            1_025,
            4_096,
            u32::MAX.into(),
            (1 << 62) - 1,
            i64::MAX as u64,
            u64::MAX - 1,
            u64::MAX,
        ];
        let byte = self.byte();
        byte.checked_sub(0xf8).map_or(byte.into(), |idx| limits[usize::from(idx)])
    }

    fn duration(&mut self) -> Duration {
        match self.number() {
            u64::MAX => Duration::MAX,
            ms => Duration::from_millis(ms),
        }
    }

    /// Its own group, the honest group, a group that it may have created, or its stateful group.
    fn group(&mut self) -> GroupId {
        self.pick(&[BILLING, AUDIT, GroupId::new(4), GroupId::new(5), LEDGER])
    }

    fn section(&mut self, producer: ProducerId, sequence: u64) -> Bytes {
        let mut builder = RecordsBuilder::with_capacity(0);
        let n_events = self.byte() % 4;
        let topic = self.pick(&[ORDERS, PRIVATE]);
        let flipped = usize::from(self.byte());
        let is_scheduled = self.byte() % 2 == 1;
        let time_ms = self.number().min(1_000) | u64::from(self.byte()) << 56;
        for _ in 0..n_events {
            builder.push(&NewEvent {
                id: "x",
                kind: "b.v1",
                key: b"k",
                time_ms,
                headers: b"",
                payload: b"1",
            });
        }
        if is_scheduled {
            builder.mark_scheduled();
        }
        let mut section = builder.finish(topic, producer, Sequence::new(sequence)).to_vec();
        section.get_mut(flipped.wrapping_sub(1)).into_iter().for_each(|byte| *byte ^= 0x82);
        section.into()
    }

    fn result(&mut self) -> DeliveryResult {
        let class = FailureClass::Error;
        let reason = DeadReason::AttemptsExhausted;
        let message = "ü".repeat(300);
        match self.byte() % 9 {
            0 => DeliveryResult::Done,
            1 => DeliveryResult::Retry { after: self.duration(), class, message },
            2 => DeliveryResult::DoneEmitting(vec![self.section(ProducerId::NONE, 0)]),
            3 => DeliveryResult::GiveUp { reason, class, message, trace: None },
            4 => DeliveryResult::DeadLetter {
                reason: self.pick(&[DeadReason::Fatal, reason]),
                message,
                trace: None,
            },
            5 => DeliveryResult::Reacted(vec![self.section(ProducerId::NONE, 0)]),
            6 => DeliveryResult::Retry {
                after: self.duration(),
                class: FailureClass::RetryIn,
                message,
            },
            7 => DeliveryResult::Ignored,
            _ => DeliveryResult::NotStarted,
        }
    }

    /// Without further choices, a valid change by one event with this key, which has seen this row.
    fn change(&mut self, key: &[u8], row: Option<&Bytes>) -> Option<Arc<StateChange>> {
        let n_events = (self.number() as u32).wrapping_add(1);
        let key = Bytes::copy_from_slice(self.pick(&[key, b"", b"l", &[b'k'; 2_000]]));
        let seen = row_hash(row.map_or(&[], |row| row)) ^ u64::from(self.byte());
        let timers = (0..self.byte() % 3).map(|token| RowTimer {
            due_ms: self.number(),
            token: token.into(),
            name: self.pick(&["t", RowTimer::EXPIRY]).to_owned(),
        });
        let mut valid = Row {
            version: 1,
            timers: timers.collect(),
            state: Bytes::from_static(b"1"),
            ..Row::default()
        };
        let choice = self.byte();
        let mut entries = EntryWrites::default();
        if choice >= 128 {
            let entry = MapEntry { version: 1, json: Bytes::from_static(b"1") };
            let map = self.pick(&["m", "n", ""]);
            let name = self.pick(&["a", "b"]).to_owned();
            entries.clears_all = self.byte() == 1;
            entries.set(map, name, (self.byte() != 1).then_some(entry));
            valid.revision = Some(Revision::default().after(&entries));
            valid.maps = vec![MapTotals {
                name: "m".to_owned(),
                n_entries: self.number(),
                n_bytes: u64::MAX,
            }];
        }
        let row = match choice % 5 {
            0 => Some(valid.encode()),
            1 => Some(Bytes::new()),
            2 => Some(Bytes::copy_from_slice(self.choices)),
            3 => None,
            _ => return None,
        };
        Some(Arc::new(StateChange { key, seen, n_events, row, entries }))
    }

    fn outcome(&mut self, group: GroupId, delivery: &Delivery) -> Outcome {
        let outcome = outcome(delivery, self.result());
        let change = || self.change(delivery.event.key(), delivery.row.as_deref());
        Outcome { change: (group == LEDGER).then(change).flatten(), ..outcome }
    }

    fn limit(&mut self) -> Limit {
        let concurrency = NonZeroU32::new(self.number() as u32);
        let n_attempts = self.number() as u32;
        let period = match n_attempts % 3 {
            0 => Period::Second,
            1 => Period::Minute,
            _ => Period::Hour,
        };
        Limit { concurrency, rate: Rate::new(n_attempts, period) }
    }

    fn declaration(&mut self) -> Declaration {
        let mut types = || {
            let bits = self.byte();
            let types = ["a.v1", "a.v2", "b.v1", "*", EXPIRY_TYPE].into_iter().enumerate();
            types
                .filter(|(bit, _)| bits >> bit & 1 == 1)
                .map(|(_, name)| EventFilter::of_type(name))
                .collect()
        };
        let handled = Some(types());
        let ignored = types();
        let batched = types();
        let batching =
            Batching { size: (self.number() as usize).wrapping_add(1), wait: self.duration() };
        let limit = self.limit();
        let tenant_limit = self.limit();
        let tenant_limit = (tenant_limit != Limit::default())
            .then_some(TenantLimit { separator: 'k', limit: tenant_limit });
        Declaration {
            handled,
            ignored,
            batched,
            batching,
            limit,
            tenant_limit,
            ..Declaration::default()
        }
    }

    fn send_command(&mut self, command: Command) {
        self.platform
            .receive(self.id, Message::Request { id: Token::new(1), request: command.into() });
    }

    fn session(&mut self, instance: NodeId) -> &mut u64 {
        &mut self.session[usize::from(instance == HOSTILE[1])]
    }

    fn send_as(&mut self, from: NodeId, message: ToLeader) {
        let session =
            SessionId { incarnation: self.platform.incarnation(from), number: *self.session(from) };
        self.platform.receive(from, Message::ToLeader { session, message });
    }

    fn tick(&mut self, pings: bool) {
        self.platform.tick();
        for instance in HOSTILE.into_iter().filter(|_| pings) {
            self.send_as(instance, ToLeader::Ping { sent: Duration::MAX });
        }
    }

    fn send_decoded(&mut self) {
        decode(self.choices)
            .into_iter()
            .for_each(|message| self.platform.receive(self.id, message));
    }

    fn join(&mut self) {
        let group = self.group();
        let n_removals = self.number() as u32;
        let node = self.pick(&[self.id, HONEST]);
        self.send_command(Command::JoinGroup {
            group,
            node,
            incarnation: self.platform.incarnation(node),
            n_removals,
        });
    }

    fn resume(&mut self) {
        let group = self.group();
        let n_workers = self.number() as u32;
        let newest_batch = BatchId::new(self.number());
        let declaration =
            if self.byte() % 2 == 1 { self.declaration() } else { Declaration::default() };
        let services = vec![MemberService { group, is_draining: false, declaration, n_workers }];
        let batches = (0..self.byte() % 4).map(|_| self.resume_batch(group)).collect();
        *self.session(self.id) += 1;
        self.send_as(
            self.id,
            ToLeader::Resume(Resume {
                services,
                batches,
                newest_batch,
                part_idx: 0,
                is_last: true,
            }),
        );
    }

    fn resume_batch(&mut self, group: GroupId) -> ResumeBatch {
        let batch = BatchId::new(self.number());
        let n_events = u32::from(self.byte() % 4);
        let n_reported = u32::from(self.byte()) % (n_events + 1);
        let event = |position| ResumeEvent {
            position,
            topic: ORDERS,
            offset: Offset::new(self.number()),
            key_hash: key_hash(self.pick(&[b"k", b"l", b"m"]), ""),
            type_hash: TypeHash::default(),
            epoch: GroupEpoch::FIRST,
            attempt: self.number() as u32,
            redrive: self.number().checked_sub(1),
            result: (position < n_reported).then(|| self.result()),
            change: (group == LEDGER).then(|| self.change(b"k", None)).flatten(),
        };
        let events = (0..n_events).map(event).collect();
        let is_in_doubt = batch.get() % 4 == 3;
        ResumeBatch {
            group,
            worker: WorkerId::new(0),
            batch,
            n_events,
            n_reported,
            is_in_doubt,
            events,
        }
    }

    /// Reports on a batch that one of the hostile instances has got.
    fn report(&mut self) {
        let Some(idx) = usize::from(self.byte()).checked_rem(self.platform.held.len()) else {
            return;
        };
        let mut held = self.platform.held.remove(idx);
        let n_open = usize::from(self.byte() % 4);
        let duration = self.duration();
        let n_returned = self.number() as u32;
        let n_ended = held.deliveries.len().saturating_sub(n_open + n_returned as usize);
        let outcomes =
            held.deliveries.drain(..n_ended).map(|it| self.outcome(held.group, &it)).collect();
        let report =
            BatchReport { batch: held.batch, outcomes, n_returned, is_last: n_open == 0, duration };
        self.send_as(
            held.instance,
            ToLeader::Report { group: held.group, worker: WorkerId::new(0), report },
        );
        self.platform.held.extend((n_open > 0).then_some(held));
    }

    fn publish(&mut self) {
        let producer = ProducerId::new([9; 16]);
        let sequence = self.number();
        let section = self.section(producer, sequence);
        self.platform.receive(self.id, Message::Propose { id: Token::new(1), producer, section });
    }

    fn wait(&mut self) {
        let n_ticks = self.byte() % 32;
        let pings = self.byte().is_multiple_of(2);
        (0..n_ticks).for_each(|_| self.tick(pings));
    }

    fn declare(&mut self) {
        let group = self.group();
        let declaration = self.declaration();
        self.send_as(self.id, ToLeader::ServiceUp { group, declaration: Box::new(declaration) });
    }

    fn break_link(&mut self) {
        let comes_back = self.byte().is_multiple_of(2);
        self.platform.break_link(self.id, comes_back);
    }

    fn run_command(&mut self) {
        let kind = self.byte() % 3;
        let command = if kind == 2 {
            Command::Schedule { records: self.section(ProducerId::NONE, 0).into() }
        } else {
            let node = self.pick(&[self.id, HONEST]);
            let group = self.group();
            let incarnation = self.platform.incarnation(node);
            match kind {
                0 => Command::LeaveGroup { group, node, incarnation },
                _ => Command::CloseInstance { instance: node, incarnation },
            }
        };
        self.send_command(command);
    }

    fn create_group(&mut self) {
        let name = self.pick(&[
            "billing.i2",
            "billing.d0000000000000001",
            "billing",
            "audit",
            "billing.i1",
        ]);
        let start = self.pick(&[GroupStart::Earliest, GroupStart::Now, GroupStart::Replay]);
        let topics =
            vec![TopicName::new(self.pick(&["orders", "private"])).expect("the name is valid")];
        let name = GroupName::new(name).expect("the name is valid");
        self.send_command(Command::CreateGroup {
            name,
            topics,
            start,
            types: Default::default(),
            credential: None,
        });
    }

    fn change_workers(&mut self) {
        let group = self.group();
        let number = self.number();
        let message = match self.byte() % 3 {
            0 => ToLeader::Workers { group, n_workers: number as u32 },
            1 => ToLeader::ServiceDraining { group },
            _ => ToLeader::Received { n_bytes: number },
        };
        self.send_as(self.id, message);
    }

    fn let_honest_publish(&mut self) {
        let n_events = 1 + usize::from(self.byte() % 48);
        self.platform.publish(ORDERS, n_events);
    }
}
