//! A model of the leader's delivery: it scans the log for each group, keeps the order of each key, and fires timers.
//!
//! Like the real dispatcher, it learns of partitions only from the snapshots of the groups, applies their filters when it
//! scans, and forgets an event only when the log has settled it.

use std::collections::{BTreeMap, BTreeSet};

use tidings_state_machine::{AskView, EventState};
use tidings_types::ask::{AnswersRef, EndedAsk};
use tidings_types::cell::{LogPlace, SENDER_GROUP};
use tidings_types::effect::{Effect, GroupSnapshot, RedrivenEvent};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{Acks, ack_ranges};
use tidings_types::layout::command::Command;
use tidings_types::layout::emitted_asks::queued_headers;
use tidings_types::layout::headers::{AskPlace, ReplyAddress};
use tidings_types::layout::records::{Event, only_event, single_event};
use tidings_types::layout::row::RowTimer;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::store::Table;
use tidings_types::timer::FiredTimer;

use crate::cells::bank::{Attempt, BANK, Section};
use crate::cells::cell_log::CellLog;
use crate::cells::env::Env;
use crate::cells::ledger::Ledger;

/// The pause after a command of the leader that the log has refused.
const REFUSED_PAUSE_MS: u64 = 20;

/// Work of which only one section is on its way at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    Key { group: GroupId, key_hash: u64 },
    Timers(GroupId),
    Ask(u64),
    Tickets,
}

pub(super) struct Dispatcher {
    groups: BTreeMap<GroupId, Group>,
    /// The time from which each job may propose again.
    busy_until: BTreeMap<Job, u64>,
}

struct Group {
    snapshot: GroupSnapshot,
    /// The next offset to scan in each topic.
    scanned: BTreeMap<TopicId, Offset>,
    /// The unsettled events that were scanned, in the order of their delivery.
    queue: Vec<Queued>,
}

struct Queued {
    position: TopicOffset,
    event: Event,
    /// When its running handler ends.
    done_ms: Option<u64>,
}

/// One look at all work.
pub(super) struct Turn<'a> {
    pub(super) log: &'a CellLog,
    pub(super) env: &'a mut Env,
    pub(super) ledger: &'a mut Ledger,
    pub(super) proposals: Vec<(Option<Job>, Section)>,
    /// When the next turn is due, unless an entry comes first.
    pub(super) wake_ms: u64,
}

impl Dispatcher {
    pub(super) fn new(log: &CellLog) -> Self {
        let mut dispatcher = Self { groups: BTreeMap::new(), busy_until: BTreeMap::new() };
        log.state.groups().snapshots().iter().for_each(|it| dispatcher.apply_snapshot(it));
        dispatcher
    }

    pub(super) fn apply_effect(&mut self, effect: &Effect, env: &mut Env) {
        match effect {
            Effect::GroupChanged(snapshot) => self.apply_snapshot(snapshot),
            Effect::SeekApplied(snapshot) => {
                self.groups.remove(&snapshot.group);
                self.apply_snapshot(snapshot);
            }
            Effect::MembersChanged { group, epoch, .. } => {
                self.groups.entry(*group).and_modify(|it| it.snapshot.epoch = *epoch);
            }
            Effect::Redriven { group, dead_letter } => {
                self.groups.entry(*group).and_modify(|it| it.add_redriven(dead_letter));
            }
            &Effect::Settled { group, topic, range, .. } => {
                let offsets = range.start..range.start.plus(range.len.into());
                let settled = TopicOffset::range(topic, offsets);
                let Some(group) = self.groups.get_mut(&group) else { return };
                let removed = group.queue.extract_if(.., |it| settled.contains(&it.position));
                env.stats.overtaken_outcomes += removed.filter_map(|it| it.done_ms).count() as u64;
            }
            _ => {}
        }
    }

    /// Notes that the section of a job is applied.
    pub(super) fn end_job(&mut self, job: Job, is_refused: bool, now_ms: u64) {
        self.busy_until.remove(&job);
        self.busy_until.extend(is_refused.then_some((job, now_ms + REFUSED_PAUSE_MS)));
    }

    pub(super) fn work(&mut self, turn: &mut Turn<'_>) {
        let now_ms = turn.env.now_ms();
        self.busy_until.retain(|_, until_ms| !turn.has_reached(*until_ms, now_ms));
        let is_free = |job| !self.busy_until.contains_key(&job);
        let served = |it: &&mut Group| !it.snapshot.awaits_cell && !it.snapshot.is_paused;
        for group in self.groups.values_mut().filter(served) {
            group.scan(turn);
            group.run_handlers(is_free, turn);
            if is_free(Job::Timers(group.snapshot.group)) {
                group.fire_timer(turn);
            }
        }
        advance_asks(is_free, turn);
        let jobs = turn.proposals.iter().filter_map(|(job, _)| *job);
        self.busy_until.extend(jobs.map(|job| (job, u64::MAX)));
    }

    fn apply_snapshot(&mut self, snapshot: &GroupSnapshot) {
        if snapshot.name.as_str() == SENDER_GROUP {
            return;
        }
        let group = self.groups.entry(snapshot.group).or_insert_with(|| Group {
            snapshot: snapshot.clone(),
            scanned: BTreeMap::new(),
            queue: Vec::new(),
        });
        group.snapshot = snapshot.clone();
        for subscription in &snapshot.subscriptions {
            group.scanned.entry(subscription.topic).or_insert(subscription.floor);
        }
        snapshot.redriven.iter().for_each(|it| group.add_redriven(it));
    }
}

impl Group {
    fn add_redriven(&mut self, redriven: &RedrivenEvent) {
        let position = TopicOffset::new(redriven.topic, redriven.offset);
        if self.queue.iter().all(|it| it.position != position) {
            let event = only_event(redriven.records.clone()).expect("a dead letter has its event");
            self.queue.insert(0, Queued { position, event, done_ms: None });
        }
    }

    /// Queues the new events in the order of the log, and acks those that are not for this cell.
    fn scan(&mut self, turn: &mut Turn<'_>) {
        let group = self.snapshot.group;
        let has_handler = self.snapshot.name.owner().is_none();
        let mut found = Vec::new();
        for (&topic, next) in &mut self.scanned {
            let filter = self.snapshot.cell_filters.get(&topic);
            let mut skipped = Vec::new();
            for block in turn.log.blocks_from(topic, *next) {
                let place = LogPlace { index: block.index, at: block.at };
                for offset in
                    (block.offsets().start.max(*next).get()..block.end().get()).map(Offset::new)
                {
                    if turn.log.state.subscriptions().n_settled(group, topic, offset..offset.next())
                        != Some(0)
                    {
                        continue;
                    }
                    match block.event(offset) {
                        Some(event)
                            if has_handler && filter.is_none_or(|it| it.accepts(&event, place)) =>
                        {
                            let position = TopicOffset { topic, offset };
                            found.push((place, Queued { position, event, done_ms: None }));
                        }
                        _ => skipped.push(offset),
                    }
                }
                *next = block.end();
            }
            if !skipped.is_empty() {
                let ranges = ack_ranges(&mut skipped);
                let acks = Acks {
                    group,
                    topic,
                    ranges,
                    failed_attempts: Vec::new(),
                    ignored: Vec::new(),
                    skipped: Vec::new(),
                    handled_types: Vec::new(),
                    are_gaps: false,
                };
                turn.proposals.push((None, acks.into()));
            }
        }
        found.sort_by_key(|(place, _)| *place);
        self.queue.extend(found.into_iter().map(|(_, queued)| queued));
    }

    /// Starts or ends the handler of the first event of each key.
    fn run_handlers(&mut self, is_free: impl Fn(Job) -> bool, turn: &mut Turn<'_>) {
        let now_ms = turn.env.now_ms();
        let group = self.snapshot.group;
        let mut seen = BTreeSet::new();
        for Queued { position, event, done_ms } in &mut self.queue {
            let job = Job::Key { group, key_hash: event.key_hash };
            if !seen.insert(job) || !is_free(job) {
                continue;
            }
            let state =
                turn.log.state.subscriptions().event_state(group, position.topic, position.offset);
            let (n_failures, due_ms) = match state {
                EventState::Waiting { attempts, next, .. } => (attempts, next.due_ms()),
                EventState::Redriven => (0, Some(0)),
                EventState::Settled | EventState::Unknown => {
                    panic!("the log has settled {} without an effect", event.id())
                }
            };
            if !turn.has_reached(due_ms.unwrap_or(u64::MAX), now_ms) {
                continue;
            }
            let is_slow = done_ms.is_none() && turn.env.rng.percent(turn.env.faults.slow_percent);
            let end_ms = *done_ms
                .get_or_insert_with(|| now_ms + turn.env.rng.below(if is_slow { 600 } else { 4 }));
            if !turn.has_reached(end_ms, now_ms) {
                continue;
            }
            *done_ms = None;
            let attempt = Attempt {
                log: turn.log,
                group: &self.snapshot,
                position: *position,
                event,
                n_failures,
                is_redriven: state == EventState::Redriven,
                env: turn.env,
                ledger: turn.ledger,
            };
            let section = attempt.run();
            turn.proposals.push((Some(job), section));
        }
    }

    fn fire_timer(&self, turn: &mut Turn<'_>) {
        let group = self.snapshot.group;
        let Some(topic) = self.snapshot.timer_topic else { return };
        let index_keys =
            turn.log.rows(Table::Timers(group)).map(|(index_key, _)| index_key.clone());
        let ownership = self.snapshot.ownership.as_ref();
        let mut timers = index_keys.flat_map(RowTimer::parse_index_key);
        let first = timers.find(|(_, key)| ownership.is_none_or(|it| !it.is_moving(key)));
        let Some((timer, key)) = first else { return };
        let index_keys = vec![timer.index_key(&key).to_vec()];
        if !turn.has_reached_wall(timer.due_ms) {
            return;
        }
        let fired = FiredTimer::new(timer, &key);
        let event = NewEvent {
            id: &fired.name,
            kind: fired.event_type(),
            key: &key,
            time_ms: fired.due_ms,
            headers: &[],
            payload: &serde_json::to_vec(&fired).expect("a timer is plain data"),
        };
        let records = single_event(topic, &event).into();
        let command = Command::FireTimers { group, index_keys, records };
        turn.proposals.push((Some(Job::Timers(group)), command.into()));
    }
}

impl Turn<'_> {
    /// Whether a time has come. If not, the next turn is no later.
    fn has_reached(&mut self, at_ms: u64, now_ms: u64) -> bool {
        if at_ms > now_ms {
            self.wake_ms = self.wake_ms.min(at_ms);
        }
        at_ms <= now_ms
    }

    fn has_reached_wall(&mut self, wall_ms: u64) -> bool {
        let now_ms = self.env.now_ms();
        self.has_reached(now_ms + wall_ms.saturating_sub(self.env.wall_ms()), now_ms)
    }
}

/// Does the work of the leader's answerer.
fn advance_asks(is_free: impl Fn(Job) -> bool, turn: &mut Turn<'_>) {
    let state = &turn.log.state;
    let wall_ms = turn.env.wall_ms();
    for ask in state.asks().due(wall_ms).filter(|it| is_free(Job::Ask(it.ask))) {
        turn.proposals.push((Some(Job::Ask(ask.ask)), deliver_answers(&ask).into()));
    }
    for ask in state.asks().with_queue().filter(|it| is_free(Job::Ask(it.ask))) {
        let request = state.asks().queued_requests(ask.ask).next().expect("it has a queue");
        let place = Some(AskPlace { number: 1, idx: request.idx, priority: Priority::Normal });
        let address = ReplyAddress { group: BANK, caller: None, asked_ms: wall_ms, ask: place };
        let event = NewEvent {
            id: &format!("{}.{}", ask.event.id, request.idx),
            time_ms: wall_ms,
            headers: &address.before(&queued_headers(&request.event, &ask.event)),
            ..request.event
        };
        let sections = vec![single_event(request.topic, &event).into()];
        let command = Command::SendRequests { ask: ask.ask, end: request.idx + 1, sections };
        turn.proposals.push((Some(Job::Ask(ask.ask)), command.into()));
    }
    if state.requests().has_expired_tickets(wall_ms) && is_free(Job::Tickets) {
        turn.proposals.push((Some(Job::Tickets), Command::ExpireTickets { wall_ms }.into()));
    }
    if let Some(deadline_ms) = state.asks().next_deadline_ms(wall_ms) {
        turn.has_reached_wall(deadline_ms);
    }
}

fn deliver_answers(ask: &AskView<'_>) -> Command {
    let ended = EndedAsk {
        origin: None,
        key: String::from_utf8_lossy(ask.event.key).into_owned(),
        ask: ask.ask,
        requests: ask.n_requests,
        timed_out: ask.n_awaited > 0,
        late: ask.late.clone(),
    };
    let payload = serde_json::to_vec(&ended).expect("an ended ask is plain data");
    let records = single_event(ask.topic, &NewEvent { payload: &payload, ..ask.event }).into();
    let answers = vec![AnswersRef { ask: ask.ask, late: ended.late }];
    Command::DeliverAnswers { group: ask.group, answers, records }
}
