//! Random histories of deploys, outcomes, seeks and checkpoints, against a count of what each event has emitted.

use bytes::Bytes;
use proptest::prelude::*;
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::acks::{AckKind, Acks, Exception, IgnoredEvent, ack_ranges};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart, ReplayEmits};
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions, SettledEvent};
use tidings_types::layout::transaction::Transaction;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{GROUP, TOPIC, apply, command, event_state, filters};

const TYPES: [&str; 3] = ["a.v1", "b.v1", "c.v1"];

/// For each type, whether a version of the service has a handler.
type Version = [bool; TYPES.len()];

#[derive(Clone, Debug)]
enum Op {
    Publish {
        kind: usize,
    },
    Deploy(Version),
    /// Commits the outcomes of these unsettled events. The version before the last deploy may still report some.
    Deliver {
        picks: Vec<usize>,
        is_old_version: bool,
    },
    GiveUp {
        pick: usize,
    },
    Seek {
        pick: usize,
        emits: ReplayEmits,
    },
    Checkpoint,
    /// The limit of all marks cuts those of this group.
    Shrink {
        n_marks_max: usize,
    },
}

fn op() -> impl Strategy<Value = Op> {
    let pick = || 0..64_usize;
    let deliver = (prop::collection::vec(pick(), 1..4), prop::bool::weighted(0.2));
    prop_oneof![
        24 => (0..TYPES.len()).prop_map(|kind| Op::Publish { kind }),
        8 => any::<Version>().prop_map(Op::Deploy),
        24 => deliver.prop_map(|(picks, is_old_version)| Op::Deliver { picks, is_old_version }),
        3 => pick().prop_map(|pick| Op::GiveUp { pick }),
        6 => pick().prop_map(|pick| Op::Seek { pick, emits: ReplayEmits::Once }),
        1 => pick().prop_map(|pick| Op::Seek { pick, emits: ReplayEmits::Again }),
        2 => Just(Op::Checkpoint),
        1 => (0..8_usize).prop_map(|n_marks_max| Op::Shrink { n_marks_max }),
    ]
}

/// A published event.
struct ModelEvent {
    kind: usize,
    has_emitted: bool,
}

struct World {
    state: StateMachine,
    is_stateful: bool,
    output: TopicId,
    events: Vec<ModelEvent>,
    version: Version,
    old_version: Version,
    /// The choice of the latest seek.
    emits: ReplayEmits,
    has_shrunk: bool,
}

impl World {
    fn new(is_stateful: bool) -> Self {
        let mut world = Self {
            state: StateMachine::new(),
            is_stateful,
            output: TOPIC,
            events: Vec::new(),
            version: Version::default(),
            old_version: Version::default(),
            emits: ReplayEmits::Once,
            has_shrunk: false,
        };
        world.deploy([true, true, false]);
        let name = TopicName::new("output").unwrap();
        let create = Command::CreateTopic { name: name.clone(), creator: None };
        command(&mut world.state, create).unwrap();
        world.output = world.state.topics.id(&name).unwrap();
        world
    }

    fn run(&mut self, op: Op) {
        match op {
            Op::Publish { kind } => {
                let section = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
                apply(&mut self.state, SectionKind::Records, &section);
                self.events.push(ModelEvent { kind, has_emitted: false });
            }
            Op::Deploy(version) => self.deploy(version),
            Op::Deliver { picks, is_old_version } => {
                let version = if is_old_version { self.old_version } else { self.version };
                self.deliver(&self.unsettled(&picks), version);
            }
            Op::GiveUp { pick } => {
                for idx in self.unsettled(&[pick]) {
                    let found = group_mut(&mut self.state.groups, GROUP).unwrap();
                    found.settle_unhandled(at(idx), Exception::DeadLettered, &mut self.state.quota);
                }
            }
            Op::Seek { pick, emits } => {
                self.seek(pick % (self.events.len() + 1), emits);
            }
            Op::Checkpoint => self.state = StateMachine::decode(&self.state.encode()).unwrap(),
            Op::Shrink { n_marks_max } => {
                let found = group_mut(&mut self.state.groups, GROUP).unwrap();
                found.subscriptions.get_mut(&TOPIC).unwrap().marks.shrink_to(n_marks_max);
                self.has_shrunk = true;
            }
        }
    }

    fn deploy(&mut self, version: Version) {
        let name = GroupName::new("group").unwrap();
        let mut topics = vec![TopicName::new("input").unwrap()];
        topics.extend(self.is_stateful.then(|| name.timer_topic().unwrap()));
        let handled = TYPES.iter().zip(version).filter(|(_, has_handler)| *has_handler);
        let types = DeclaredTypes::Replace(filters("input", handled.map(|(kind, _)| kind)));
        let start = GroupStart::Earliest;
        let create = Command::CreateGroup { name, topics, start, types, credential: None };
        command(&mut self.state, create).unwrap();
        self.old_version = self.version;
        self.version = version;
    }

    /// Different unsettled events, one for each pick as long as there are any.
    fn unsettled(&self, picks: &[usize]) -> Vec<usize> {
        let is_open = |idx: &usize| event_state(&self.state, *idx as u64) != EventState::Settled;
        let mut open: Vec<_> = (0..self.events.len()).filter(is_open).collect();
        picks.iter().filter_map(|pick| Some(open.remove(pick.checked_rem(open.len())?))).collect()
    }

    /// Returns whether the seek was accepted.
    fn seek(&mut self, to: usize, emits: ReplayEmits) -> bool {
        let totals = self.state.groups[&GROUP].dead_letters.stored();
        let seek = Command::Seek {
            group: GROUP,
            topic: TOPIC,
            to: at(to).offset,
            dead_letters: DeadLetterCount { read_at: self.state.applied(), totals },
            keeps_state: true,
            emits,
        };
        if let Err(refused) = command(&mut self.state, seek) {
            assert_eq!(refused, Refused::AppliesTwice);
            assert!(self.has_shrunk, "only forgotten marks refuse a seek");
            return false;
        }
        self.emits = emits;
        true
    }

    /// Lets a version settle these events, and checks what they emit.
    fn deliver(&mut self, delivered: &[usize], version: Version) {
        let outcome = |&idx: &usize| {
            let kind = self.events[idx].kind;
            let type_hash = TypeHash::of(TYPES[kind]);
            let kind = if version[kind] { AckKind::Handled } else { AckKind::Ignored };
            SettledEvent { position: at(idx), type_hash, kind }
        };
        let outcomes: Vec<_> = delivered.iter().map(outcome).collect();
        let effects =
            if self.is_stateful { self.commit_keyed(&outcomes) } else { self.commit(&outcomes) };
        let is_problem_shown = !self.state.replays().repeating(0).is_empty();
        assert!(self.has_shrunk || !is_problem_shown, "only forgotten marks are a problem");
        for (&idx, outcome) in delivered.iter().zip(outcomes) {
            assert_eq!(event_state(&self.state, idx as u64), EventState::Settled);
            let emits = effects.iter().any(
                |it| matches!(it, Effect::Accepted(it) if it.records.n_events as usize == idx + 1),
            );
            let event = &mut self.events[idx];
            if outcome.is_ignored() {
                assert!(!emits);
            } else if !event.has_emitted || self.emits == ReplayEmits::Again {
                assert!(emits, "the event at {idx} has lost its emitted events");
            } else {
                assert!(!emits || is_problem_shown, "the event at {idx} repeats without a problem");
            }
            event.has_emitted |= emits;
        }
    }

    /// What the handler of an event emits. The number of the emitted events tells which event that was.
    fn emitted(&self, event: &SettledEvent) -> Vec<Bytes> {
        let n_events = event.position.offset.get() as u32 + 1;
        let section = || records(self.output, n_events, ProducerId::NONE, Sequence::new(0));
        (!event.is_ignored()).then(section).into_iter().collect()
    }

    fn commit(&mut self, outcomes: &[SettledEvent]) -> Vec<Effect> {
        let ignored = outcomes.iter().filter(|it| it.is_ignored());
        let ignored: Vec<_> = ignored
            .map(|it| IgnoredEvent { offset: it.position.offset, type_hash: it.type_hash })
            .collect();
        let mut offsets = ignored.iter().map(|it| it.offset).collect();
        let acks = Acks {
            group: GROUP,
            topic: TOPIC,
            ranges: ack_ranges(&mut offsets),
            failed_attempts: Vec::new(),
            ignored,
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        };
        let mut effects = apply(&mut self.state, SectionKind::Acks, &acks.encode());
        for event in outcomes.iter().filter(|it| !it.is_ignored()) {
            let transaction = Transaction {
                group: GROUP,
                topic: TOPIC,
                offset: event.position.offset,
                type_hash: event.type_hash,
                epoch: self.state.groups[&GROUP].epoch,
                emitted: self.emitted(event),
            };
            effects.extend(apply(&mut self.state, SectionKind::Transaction, &transaction.encode()));
        }
        effects
    }

    fn commit_keyed(&mut self, outcomes: &[SettledEvent]) -> Vec<Effect> {
        let transaction = |event: &SettledEvent| KeyTransaction {
            key: event.position.offset.get().to_string().into(),
            events: vec![*event],
            write: None,
            emitted: self.emitted(event),
        };
        let section = KeyTransactions {
            group: GROUP,
            epoch: self.state.groups[&GROUP].epoch,
            transactions: outcomes.iter().map(transaction).collect(),
        };
        apply(&mut self.state, SectionKind::KeyTransactions, &section.encode())
    }
}

const fn at(idx: usize) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(idx as u64))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// An event must emit when it first meets a handler. It may emit again only if the seek has asked for that, or a
    /// problem is shown. So after a replay with all handlers, each event has emitted.
    #[test]
    fn each_event_emits_once_unless_a_problem_is_shown(
        is_stateful in any::<bool>(),
        ops in prop::collection::vec(op(), 0..100),
    ) {
        let mut world = World::new(is_stateful);
        for op in ops {
            world.run(op);
        }
        world.deploy([true; TYPES.len()]);
        if !world.seek(0, ReplayEmits::Once) {
            prop_assert!(world.seek(0, ReplayEmits::Again));
        }
        let all: Vec<_> = (0..world.events.len()).collect();
        world.deliver(&all, world.version);
        prop_assert!(world.events.iter().all(|it| it.has_emitted));
    }
}
