//! Answerer: decides which asks the leader ends next, which queued requests it appends, and when tickets expire.
//!
//! All that it needs is in the replicated state, so it reads nothing, and a new leader goes on where the last one has
//! stopped. It looks at that state after each entry and at each deadline. Its commands do not wait for each other,
//! because a caller may wait for each of them. So it remembers the asks that are in a command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_core::CommandFailure;
use tidings_state_machine::{AskView, QueuedView, StateMachine};
use tidings_types::ask::{AnswersRef, EndedAsk};
use tidings_types::attachment::Attachment;
use tidings_types::derived_id::{late_answers_id, queued_request_id};
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::emitted_asks::queued_headers;
use tidings_types::layout::headers::{AskPlace, ReplyAddress};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::limits::TICK;
use tidings_types::offset::LogIndex;

use crate::held_keys::HeldKeys;
use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};

/// The size up to which one round appends events with answers, and one command appends requests. The log is one queue,
/// so every publisher waits for them.
const STEP_BYTES: usize = 128 << 10;
/// The most asks whose events are proposed at a time.
const DELIVERING_MAX: usize = 2_048;
/// The most asks whose requests are proposed at a time.
const SENDING_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Answerer {
    /// The entry after which the last round has run; `None` if a command has ended since.
    seen: Option<LogIndex>,
    /// The wall time of the next deadline.
    next_ms: Option<u64>,
    /// When to look again at work that had to wait.
    retry_at: Option<Duration>,
    /// The time before which no queue is looked at, because all of them had to wait.
    send_at: Duration,
    is_expiring: bool,
    delivering: BTreeSet<u64>,
    sending: BTreeSet<u64>,
}

/// The events with answers of one group.
struct Delivery {
    topic: TopicId,
    answers: Vec<AnswersRef>,
    records: RecordsBuilder,
}

impl Job for Answerer {
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        let deadline = self.next_ms.map(|at_ms| cx.until(at_ms));
        let retry = self.retry_at.map(|at| at.saturating_sub(cx.now.mono));
        deadline.into_iter().chain(retry).min()
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let JobContext { now, state, .. } = *cx;
        if self.seen == Some(state.applied()) && self.due(cx) != Some(Duration::ZERO) {
            return;
        }
        self.seen = Some(state.applied());
        self.next_ms = state.asks().next_deadline_ms(now.wall_ms);
        self.retry_at = None;
        if !self.is_expiring && state.requests().has_expired_tickets(now.wall_ms) {
            self.is_expiring = true;
            let command = Command::ExpireTickets { wall_ms: now.wall_ms };
            out.proposals.push((JobWork::ExpireTickets, command.into()));
        }
        self.deliver(cx, out);
        if state.asks().with_queue().next().is_some() {
            if now.mono >= self.send_at && (cx.append_bytes_max == 0 || !self.send(cx, out)) {
                self.send_at = now.mono + TICK;
            }
            if now.mono < self.send_at {
                self.retry_at = Some(self.send_at);
            }
        }
    }

    fn finish(
        &mut self,
        cx: &JobContext<'_>,
        work: JobWork,
        failure: Option<CommandFailure>,
        _: &mut JobOutput,
    ) {
        match work {
            JobWork::ExpireTickets => self.is_expiring = false,
            JobWork::DeliverAnswers(asks) => {
                for ask in asks {
                    self.delivering.remove(&ask);
                }
            }
            JobWork::SendRequests(ask) => _ = self.sending.remove(&ask),
            JobWork::LoadAsks
            | JobWork::CatchUp
            | JobWork::Release
            | JobWork::Sweep
            | JobWork::SweepJournals
            | JobWork::Cron => {
                unreachable!("another job's work")
            }
        }
        self.seen = None;
        if failure.is_some() {
            self.retry_at = Some(cx.now.mono);
        }
    }
}

impl Answerer {
    /// Adds one command for each group with due asks.
    fn deliver(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let JobContext { now, state, .. } = *cx;
        let held = cx.dispatcher.held_keys();
        let mut deliveries = BTreeMap::new();
        let mut n_bytes = 0;
        for ask in state.asks().due(now.wall_ms) {
            if n_bytes >= STEP_BYTES || self.delivering.len() >= DELIVERING_MAX {
                break;
            }
            if self.delivering.contains(&ask.ask) {
                continue;
            }
            // An event can move an ask from memory into the store, where a running erasure may have searched already.
            if ask.keys().any(|key| held.contains_in(key.topic, key.hash)) {
                self.retry_at = Some(now.mono + TICK);
            } else {
                self.delivering.insert(ask.ask);
                let delivery = deliveries.entry(ask.group).or_insert_with(|| Delivery {
                    topic: ask.topic,
                    answers: Vec::new(),
                    records: RecordsBuilder::with_capacity(0),
                });
                n_bytes += delivery.push(ask, now.wall_ms);
            }
        }
        for (group, Delivery { topic, answers, records }) in deliveries {
            let work = JobWork::DeliverAnswers(answers.iter().map(|it| it.ask).collect());
            let records = finish(topic, records);
            out.proposals.push((work, Command::DeliverAnswers { group, answers, records }.into()));
        }
    }

    /// Adds a command for each of the oldest asks whose next request need not wait. `false`: requests wait, and no
    /// others are on their way.
    fn send(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) -> bool {
        let held = cx.dispatcher.held_keys();
        for ask in cx.state.asks().with_queue() {
            if self.sending.len() >= SENDING_MAX {
                break;
            }
            if !self.sending.contains(&ask.ask)
                && !held.contains_in(ask.topic, ask.key_hash)
                && let Some(command) = next_requests(&ask, cx.now.wall_ms, cx.state, held)
            {
                self.sending.insert(ask.ask);
                out.proposals.push((JobWork::SendRequests(ask.ask), command.into()));
            }
        }
        !self.sending.is_empty()
    }
}

impl Delivery {
    /// Adds the next event of an ask, and returns its size.
    fn push(&mut self, view: AskView<'_>, wall_ms: u64) -> usize {
        let AskView { ask, event, n_requests, n_awaited, late, origin, .. } = view;
        let mut buffer = [0; ID_BYTES];
        let id = match &late {
            Some(late) => late_answers_id(event.id, late.start, &mut buffer),
            None => event.id,
        };
        let ended = EndedAsk {
            key: String::from_utf8_lossy(event.key).into_owned(),
            ask,
            requests: n_requests,
            timed_out: n_awaited > 0 || late.is_some(),
            late,
            origin,
        };
        let payload = serde_json::to_vec(&ended).expect("an ended ask is plain data");
        let event = NewEvent { id, time_ms: wall_ms, payload: &payload, ..event };
        self.records.push(&event);
        self.answers.push(AnswersRef { ask, late: ended.late });
        event.encoded_bytes()
    }
}

/// The command for the first queued requests of an ask, up to one whose key is held or whose topic is full.
fn next_requests(
    ask: &AskView<'_>,
    wall_ms: u64,
    state: &StateMachine,
    held: &HeldKeys,
) -> Option<Command> {
    let mut sections = BTreeMap::new();
    let mut n_bytes = 0;
    let mut end = None;
    for QueuedView { idx, topic, group, key_hash, event } in state.asks().queued_requests(ask.ask) {
        n_bytes += event.encoded_bytes() + ID_BYTES + ask.event.headers.len();
        if end.is_some() && n_bytes > STEP_BYTES {
            break;
        }
        if let Some(group) = group {
            if held.contains_in(topic, key_hash)
                || state.disk().disk_quotas().check_topic(topic, EventTiming::Immediate).is_err()
            {
                break;
            }
            // The command names the ask, so the number of the ask in its call no longer matters.
            let place = Some(AskPlace { number: 1, idx, priority: ask.priority });
            let address =
                ReplyAddress { group: group.as_str(), caller: None, asked_ms: wall_ms, ask: place };
            let headers = address.before(&queued_headers(&event, &ask.event));
            let mut buffer = [0; ID_BYTES];
            let id = queued_request_id(ask.event.id, idx, &mut buffer);
            let records = sections.entry(topic).or_insert_with(|| RecordsBuilder::with_capacity(0));
            records.push(&NewEvent { id, time_ms: wall_ms, headers: &headers, ..event });
        }
        end = Some(idx + 1);
    }
    let sections = sections.into_iter().map(|(topic, records)| finish(topic, records)).collect();
    Some(Command::SendRequests { ask: ask.ask, end: end?, sections })
}

fn finish(topic: TopicId, records: RecordsBuilder) -> Attachment {
    records.finish(topic, ProducerId::NONE, Sequence::new(0)).into()
}
