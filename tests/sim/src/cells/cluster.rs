//! One cell: its log, the sections on their way into it, and its leaders. It checks each entry that it applies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::future::AbortHandle;
use tidings_cells::link::CellLink;
use tidings_state_machine::StateMachine;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::cell::Way;
use tidings_types::effect::{Accepted, CommandReply, Effect, Refused};
use tidings_types::erasure::KeyDigest;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::limits::{ENTRY_BYTES_MAX, SECTION_BYTES_MAX};
use tidings_types::name::GroupName;
use tidings_types::offset::TopicOffset;
use tidings_types::ownership::Role;
use tidings_types::store::{StoreWrite, Table};
use tokio::sync::{Notify, oneshot, watch};

use crate::cells::bank::{Account, BANK, GUEST, Section, TOPICS};
use crate::cells::cell_log::CellLog;
use crate::cells::dispatcher::{Dispatcher, Job, Turn};
use crate::cells::env::Env;
use crate::cells::ledger::Ledger;

/// The longest time from the publication of an event to its effect, in a run without faults.
const PAUSE_MAX_MS: u64 = 2_000;

pub(super) type CommandResult = Result<CommandReply, Refused>;

pub(super) struct Cluster {
    pub(super) number: u16,
    pub(super) log: CellLog,
    /// Its backups, the oldest first. Each is an earlier state of the present log.
    pub(super) backups: Vec<CellLog>,
    /// Whether its nodes have the settings of a cell.
    pub(super) is_cell: bool,
    /// Whether it is lost, and waits for its restore.
    pub(super) is_lost: bool,
    /// Counts its restores. No command reaches a later cluster.
    pub(super) life: u64,
    /// The links that run, by their terms.
    pub(super) leaders: BTreeMap<u64, Leader>,
    pub(super) term: u64,
    /// Is notified when [`Self::work`] has something to do.
    pub(super) wake: Arc<Notify>,
    /// `None` while the cell is down.
    dispatcher: Option<Dispatcher>,
    proposals: VecDeque<Proposal>,
}

/// A node that runs a link.
pub(super) struct Leader {
    pub(super) task: AbortHandle,
    /// `None` until it is open.
    pub(super) link: Option<Arc<CellLink>>,
    pub(super) changes: watch::Sender<()>,
    /// What the node had applied when it was cut off from the others.
    pub(super) cut_off: Option<CellLog>,
}

struct Proposal {
    section: Section,
    commit_ms: u64,
    job: Option<Job>,
    result: Option<oneshot::Sender<CommandResult>>,
}

impl Cluster {
    pub(super) fn new(number: u16) -> Self {
        Self {
            number,
            log: CellLog::default(),
            backups: Vec::new(),
            is_cell: false,
            is_lost: false,
            life: 0,
            leaders: BTreeMap::new(),
            term: 0,
            wake: Arc::default(),
            dispatcher: None,
            proposals: VecDeque::new(),
        }
    }

    pub(super) const fn is_up(&self) -> bool {
        self.dispatcher.is_some()
    }

    /// The link of the present leader.
    pub(super) fn link(&self) -> Option<Arc<CellLink>> {
        self.leaders.get(&self.term).filter(|_| self.is_up())?.link.clone()
    }

    pub(super) fn bank(&self) -> GroupId {
        let name = GroupName::new(BANK).expect("it is a valid name");
        self.log.state.groups().stateful(&name).expect("each cell begins with its services")
    }

    /// Whether it handles the events of a partition, or will when it is up again.
    pub(super) fn owns(&self, partition: u16) -> bool {
        let state = &self.log.state;
        let role = state.cells().ownership().and_then(|it| it.tenure(partition)).map(|it| it.role);
        !self.is_lost
            && state.cells().is_running()
            && matches!(role, Some(Role::Arriving | Role::Owned))
    }

    pub(super) fn partitions_with(&self, role: Role) -> Vec<u16> {
        self.log.state.cells().ownership().iter().flat_map(|it| it.with_role(role)).collect()
    }

    pub(super) fn begin_term(&mut self) {
        self.term += 1;
        self.dispatcher = Some(Dispatcher::new(&self.log));
        self.wake.notify_one();
    }

    /// Ends the term of the leader. The first of its proposals are committed, and the others are lost.
    pub(super) fn end_term(&mut self, env: &mut Env, ledger: &mut Ledger) {
        self.proposals.truncate(env.rng.between(0, self.proposals.len() as u64) as usize);
        while !self.proposals.is_empty() {
            self.commit_entry(u64::MAX, env, ledger);
        }
        self.dispatcher = None;
    }

    /// Proposes a section. The result is lost if the cell is down, or if the section is.
    pub(super) fn propose(
        &mut self,
        section: Section,
        env: &mut Env,
    ) -> oneshot::Receiver<CommandResult> {
        let (result, receiver) = oneshot::channel();
        if self.is_up() {
            self.push(section, None, Some(result), env);
            self.wake.notify_one();
        }
        receiver
    }

    /// Commits what is due, and lets the dispatcher work. Returns the time of the next call.
    pub(super) fn work(&mut self, env: &mut Env, ledger: &mut Ledger) -> Option<u64> {
        let now_ms = env.now_ms();
        while self.proposals.front().is_some_and(|it| it.commit_ms <= now_ms) {
            self.commit_entry(now_ms, env, ledger);
        }
        let mut turn =
            Turn { log: &self.log, env, ledger, proposals: Vec::new(), wake_ms: u64::MAX };
        self.dispatcher.as_mut()?.work(&mut turn);
        let Turn { proposals, wake_ms, .. } = turn;
        proposals.into_iter().for_each(|(job, section)| self.push(section, job, None, env));
        let wake_ms = self.proposals.front().map_or(wake_ms, |it| it.commit_ms.min(wake_ms));
        (wake_ms < u64::MAX).then_some(wake_ms)
    }

    /// Commits a command ahead of all proposals.
    pub(super) fn run_now(&mut self, command: Command, env: &mut Env, ledger: &mut Ledger) {
        let (result, mut receiver) = oneshot::channel();
        let proposal =
            Proposal { section: command.into(), commit_ms: 0, job: None, result: Some(result) };
        self.apply(vec![proposal], env, ledger);
        receiver.try_recv().expect("it is applied").expect("the simulator runs valid commands");
    }

    /// Goes on with the decoded checkpoint of the state.
    pub(super) fn checkpoint(&mut self, env: &mut Env, ledger: &mut Ledger) {
        self.run_now(Command::Checkpoint, env, ledger);
        env.stats.checkpoints += 1;
        match StateMachine::decode(&self.log.state.encode()) {
            Ok(decoded) if decoded == self.log.state => self.log.state = decoded,
            other => env.violate(
                "I62",
                format!(
                    "the checkpoint of cell {} differs from its state: {:?}",
                    self.number,
                    other.err()
                ),
            ),
        }
    }

    fn push(
        &mut self,
        section: Section,
        job: Option<Job>,
        result: Option<oneshot::Sender<CommandResult>>,
        env: &mut Env,
    ) {
        assert!(section.body.len() <= SECTION_BYTES_MAX, "a section fits an entry");
        let is_slow = env.faults.host_percent > 0 && env.rng.percent(1);
        let commit_ms = env.now_ms() + env.rng.between(1, if is_slow { 400 } else { 4 });
        self.proposals.push_back(Proposal { section, commit_ms, job, result });
    }

    /// Applies the first proposals that are due at this time, as far as they fit into one entry.
    fn commit_entry(&mut self, now_ms: u64, env: &mut Env, ledger: &mut Ledger) {
        let mut n_bytes = 0;
        let fitting = self.proposals.iter().take_while(|it| {
            n_bytes += it.section.body.len();
            it.commit_ms <= now_ms && n_bytes <= ENTRY_BYTES_MAX - 4_096
        });
        let n_fitting = fitting.count();
        let proposals = self.proposals.drain(..n_fitting).collect();
        self.apply(proposals, env, ledger);
    }

    fn apply(&mut self, proposals: Vec<Proposal>, env: &mut Env, ledger: &mut Ledger) {
        let number = self.number;
        let index = self.log.state.applied().next();
        let wall_ms = env.wall_ms();
        let mut builder = EntryBuilder::with_capacity(0);
        for Proposal { section, .. } in &proposals {
            builder.push(section.kind, &section.body);
            env.trace.note(section.body.len() as u64);
            env.note(|| format!("cell {number} @{index}: {}", describe(section)));
        }
        let data = builder.finish(NodeId::new(1), env.now_ms(), wall_ms);
        let mut effects = Vec::new();
        self.log.state.apply(index, &data, &mut effects).expect("the entry is well-formed");
        env.stats.entries += 1;

        let mut results = BTreeMap::new();
        for effect in &effects {
            self.check_effect(effect, env, ledger);
            self.log.store(effect, wall_ms);
            self.dispatcher.iter_mut().for_each(|it| it.apply_effect(effect, env));
            if let Effect::CommandApplied { section, reply } = effect {
                results.insert(*section, reply.clone());
            }
        }
        for (section, proposal) in (0..).zip(proposals) {
            let result = results.remove(&section).unwrap_or(Ok(CommandReply::Done));
            self.conclude(proposal, result, env, ledger);
        }
        self.answer_callers(env, ledger);
        let is_news = |effect: &Effect| match effect {
            Effect::Accepted(accepted) => {
                self.log.state.cells().is_shared(accepted.offset_range.topic)
            }
            Effect::CellChanged
            | Effect::Erased(_)
            | Effect::GroupChanged(_)
            | Effect::GroupRemoved { .. } => true,
            _ => false,
        };
        if effects.iter().any(is_news) {
            let connected = self.leaders.values().filter(|it| it.cut_off.is_none());
            connected.for_each(|leader| leader.changes.send_replace(()));
        }
        self.wake.notify_one();
    }

    fn conclude(
        &mut self,
        proposal: Proposal,
        result: CommandResult,
        env: &mut Env,
        ledger: &mut Ledger,
    ) {
        if let Err(refused) = &result {
            env.note(|| format!("cell {} refuses: {refused:?}", self.number));
            assert_ne!(*refused, Refused::Malformed, "{}", describe(&proposal.section));
        }
        if matches!(result, Ok(CommandReply::StepRecorded { .. }))
            && let Ok(Command::RecordStep(record)) = Command::parse(&proposal.section.body)
        {
            ledger.with_step.insert(record.step.name);
        }
        if let Some((job, dispatcher)) = proposal.job.zip(self.dispatcher.as_mut()) {
            dispatcher.end_job(job, result.is_err(), env.now_ms());
        }
        if let Some(sender) = proposal.result {
            _ = sender.send(result);
        }
    }

    fn check_effect(&mut self, effect: &Effect, env: &mut Env, ledger: &mut Ledger) {
        match effect {
            Effect::Accepted(accepted) => self.note_events(accepted, env, ledger),
            Effect::Write(StoreWrite::Put { table: Table::State(_), key, value }) => {
                let history = Account::of(value).history;
                let Some((id, earlier)) = history.split_last() else { return };
                env.note(|| format!("cell {}   {key:?} ends with {id}", self.number));
                if earlier.contains(id) {
                    env.violate("I54", format!("{id} has changed {key:?} twice: {history:?}"));
                }
                let sending = ledger.sendings.get_mut(id).filter(|it| it.cell.is_some());
                let since_ms =
                    sending.map_or(u64::MAX, |it| std::mem::replace(&mut it.at_ms, u64::MAX));
                let pause_ms = env.now_ms().saturating_sub(since_ms);
                if pause_ms > PAUSE_MAX_MS && env.plan.is_calm() {
                    env.violate(
                        "I60",
                        format!("{id} has waited for {pause_ms} ms without a fault"),
                    );
                }
            }
            _ => {}
        }
    }

    fn note_events(&mut self, accepted: &Accepted, env: &mut Env, ledger: &mut Ledger) {
        let topic = accepted.offset_range.topic;
        let is_shared =
            self.log.state.topic_name(topic).is_some_and(|it| TOPICS.contains(&it.as_str()));
        for (idx, event) in (0..).zip(accepted.records.events().flatten()) {
            let position = TopicOffset::new(topic, accepted.offset_range.first.plus(idx));
            let id = event.id();
            env.note(|| {
                let partition =
                    self.log.state.cells().ownership().map(|it| it.partition_of(&event));
                let way = if event.is_from_broker() { "receives" } else { "stores" };
                format!(
                    "cell {}   {way} {id} of partition {partition:?} at {topic}/{}",
                    self.number, position.offset
                )
            });
            // A move or a mirror brings what another cell has, which an erasure may not have reached.
            if event.way() == Way::Received {
                ledger.received(id, self.number, env);
            }
            if !is_shared || event.is_from_broker() {
                continue;
            }
            ledger.sent(id, self.number, env.now_ms());
            if id.contains('.') {
                continue;
            }
            env.stats.published += 1;
            if event.key().starts_with(GUEST.as_bytes()) {
                ledger.guests.insert(id.to_owned(), KeyDigest::of(event.key()));
            } else {
                ledger.owed.insert(id.to_owned());
            }
            if event.reply_address().is_some() {
                self.log.callers.insert(position, event);
            }
        }
    }

    fn answer_callers(&mut self, env: &mut Env, ledger: &Ledger) {
        if self.log.callers.is_empty() {
            return;
        }
        let bank = self.bank();
        let mut callers = std::mem::take(&mut self.log.callers);
        callers.retain(|&position, request| {
            let id = request.id();
            let Some(answer) = self.log.answer(bank, position, IdHash::of(id)) else {
                return true;
            };
            env.note(|| format!("cell {}   answers {id} with {answer:?}", self.number));
            match answer {
                Answer::Replied(json) if *json == *id => {
                    env.stats.answers += 1;
                    if ledger.lost_tickets.contains(id) {
                        env.stats.restored_tickets += 1;
                    }
                }
                // A move asks for a ticket by its position alone, at which the restored cell has another event.
                Answer::Unavailable if ledger.lost_tickets.contains(id) => {
                    env.stats.lost_answers += 1
                }
                // A ticket that was open in the backup expires if only the lost cell had its answer.
                Answer::Unavailable | Answer::Expired
                    if ledger.may_lose_answer(id, request.key(), env) =>
                {
                    env.stats.lost_answers += 1
                }
                other => env.violate("I57", format!("the request {id} has got {other:?}")),
            }
            false
        });
        self.log.callers = callers;
    }
}

fn describe(section: &Section) -> String {
    match section.kind {
        SectionKind::Command => format!("{:.700}", format!("{:?}", Command::parse(&section.body))),
        other => format!("{other:?}"),
    }
}
