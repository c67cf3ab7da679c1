//! Converts between the workflow engine's activations and turns, and their JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde_json::value::RawValue;
use tidings_api::{
    ActivationInfo, ActivationPage, AskRequest, NewOperationKind, NewRecord, NewWaitRequest,
    OpenWaitInfo, OperationState, RecordInfo, SignalInfo, SignalReplyRequest, TurnEnding,
    TurnRequest,
};
use tidings_node::runs::status::operation_kind;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::seam::millis;
use tidings_types::step::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX, Step};
use tidings_types::workflow::{Cancellation, Operation, Outcome, Record, Wait};
use tidings_workflow::{
    Activation, Candidate, Ending, EngineError, Finished, NewWait, Page, RecordPlace, SignalPlace,
    SignalReply, Turn, WaitEnd,
};

use crate::api::steps::parse_step;
use crate::consumer::{check_mistakes, within, wrong};
use crate::emit::OnceEffects;
use crate::problem::Problem;

/// The `place` of a signal that is the leased event.
const EVENT_PLACE: &str = "event";
/// About the size of a record or a signal without its value.
const ITEM_BYTES: usize = 128;
/// A reply's name extends that of its `receive`.
const NAME_BYTES_MAX: usize = STEP_NAME_BYTES_MAX + "/reply".len();

/// Where a page of an activation begins. Clients treat its text as opaque.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PagePlace {
    Records(RecordPlace),
    Signals(SignalPlace),
}

/// A turn, and the parts of its request that the host handles.
pub(super) struct ParsedTurn {
    pub(super) turn: Turn,
    /// The step that only the ack makes durable. The turn has a copy.
    pub(super) last_step: Option<Step>,
    /// The asks that have requests, by name.
    pub(super) asks: BTreeMap<String, AskRequest>,
    pub(super) onces: Vec<OnceEffects>,
}

pub(super) fn activation_info(
    activation: &Activation,
    input: String,
    records: Page<Record, RecordPlace>,
    signals: Page<Candidate, SignalPlace>,
    now_ms: u64,
) -> Result<ActivationInfo, EngineError> {
    let run = activation.run();
    let wait_info = |wait: &Wait| OpenWaitInfo {
        name: wait.name.clone(),
        kind: operation_kind(wait.kind),
        until_ms: wait.until_ms,
        timed_out: activation.has_timed_out(wait),
    };
    let ActivationPage { records, next: next_records, .. } = page_of_records(records)?;
    let ActivationPage { signals, next: next_signals, .. } = page_of_signals(signals)?;
    Ok(ActivationInfo {
        run: run.id.clone(),
        workflow: run.workflow.clone(),
        input: raw(input)?,
        key_prefix: run.key_prefix(),
        step_keys: run.step_keys.clone(),
        steps_opened: false,
        now_ms,
        wait: run.wait.as_ref().map(wait_info),
        other_waits: run.other_waits.iter().map(wait_info).collect(),
        losing_asks: run.losing_asks.iter().map(|ask| ask.name.clone()).collect(),
        cancelling: run.cancellation == Some(Cancellation::Requested),
        records,
        next_records,
        signals,
        next_signals,
    })
}

/// About the size of an activation's JSON.
pub(super) fn activation_bytes(info: &ActivationInfo) -> usize {
    let mut values = vec![&info.input];
    for record in &info.records {
        values.extend(&record.value);
        values.extend(record.answers.iter().filter_map(|answer| answer.reply.as_ref()));
    }
    values.extend(info.signals.iter().map(|signal| &signal.data));
    let n_items = 1 + info.records.len() + info.signals.len();
    n_items * ITEM_BYTES + values.iter().map(|json| json.get().len()).sum::<usize>()
}

pub(super) fn page_of_records(
    page: Page<Record, RecordPlace>,
) -> Result<ActivationPage, EngineError> {
    Ok(ActivationPage {
        records: page.items.into_iter().map(record_info).collect::<Result<_, _>>()?,
        signals: Vec::new(),
        next: page.next.map(|place| PagePlace::Records(place).to_string()),
    })
}

pub(super) fn page_of_signals(
    page: Page<Candidate, SignalPlace>,
) -> Result<ActivationPage, EngineError> {
    Ok(ActivationPage {
        records: Vec::new(),
        signals: page.items.into_iter().map(signal_info).collect::<Result<_, _>>()?,
        next: page.next.map(|place| PagePlace::Signals(place).to_string()),
    })
}

fn record_info(record: Record) -> Result<RecordInfo, EngineError> {
    let mut value = None;
    let mut error = None;
    let mut answers = Vec::new();
    let abandoned = record.is_abandoned();
    match record.kind {
        Operation::Step if record.outcome != Outcome::Succeeded => {
            error = Some(record.step_error())
        }
        _ if record.value.is_none() => {}
        Operation::Ask => answers = serde_json::from_str(record.json()).map_err(unreadable)?,
        _ => value = Some(raw(record.json().to_owned())?),
    }
    Ok(RecordInfo {
        name: record.name,
        kind: operation_kind(record.kind),
        state: match record.outcome {
            Outcome::Succeeded => OperationState::Succeeded,
            Outcome::Failed => OperationState::Failed,
            Outcome::TimedOut => OperationState::TimedOut,
            Outcome::Cancelled => OperationState::Cancelled,
        },
        value,
        error,
        answers,
        event_type: record.event_type,
        ticket: record.ticket,
        input_hash: record.input_hash,
        outcome_unknown: record.outcome_unknown,
        abandoned,
        duration_ms: abandoned.then_some(record.duration_ms),
    })
}

fn signal_info(Candidate { place, signal }: Candidate) -> Result<SignalInfo, EngineError> {
    Ok(SignalInfo {
        place: place_text(&place).to_owned(),
        kind: signal.event_type,
        data: raw(signal.json)?,
        sent_ms: signal.arrived_ms,
        leftover: signal.left_ms.is_some(),
        ticket: signal.ticket,
    })
}

fn raw(json: String) -> Result<Box<RawValue>, EngineError> {
    RawValue::from_string(json).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> EngineError {
    EngineError::Unreadable(format!("a value of the run cannot be read: {error}"))
}

impl ParsedTurn {
    pub(super) fn new(body: TurnRequest) -> Result<Self, Problem> {
        let TurnRequest {
            records, steps, last_step, replies, wait, other_waits, value, error, ..
        } = body;
        let has_right_waits = if body.ending == TurnEnding::Waiting {
            wait.is_some()
        } else {
            wait.is_none() && other_waits.is_empty()
        };
        check_mistakes(&[(
            !has_right_waits,
            "a turn has a wait if, and only if, its ending is waiting",
        )])?;
        within("the length of steps", steps.len() as u64, 0..=EVENT_STEPS_MAX as u64)?;
        let mut asks = BTreeMap::new();
        let ending = match body.ending {
            TurnEnding::Waiting => {
                let waits = wait.into_iter().chain(other_waits).map(|it| new_wait(it, &mut asks));
                Ending::Waiting(waits.collect::<Result<_, _>>()?)
            }
            TurnEnding::Completed => Ending::Completed(json_of(value)),
            TurnEnding::Continued => Ending::Continued(json_of(value)),
            TurnEnding::Failed => {
                Ending::Failed(error.unwrap_or_else(|| "the function gave no reason".to_owned()))
            }
            TurnEnding::Cancelled => Ending::Cancelled(error),
        };
        let mut onces = Vec::new();
        for NewRecord { name, n_emitted, n_asks, .. } in &records {
            if *n_emitted > 0 || *n_asks > 0 {
                let n_emitted = *n_emitted as usize;
                let n_asks = *n_asks as usize;
                onces.push(OnceEffects { name: name.clone(), n_emitted, n_asks });
            }
        }
        let last_step = last_step.map(parse_step).transpose()?;
        if let Some(step) = &last_step {
            step.check().map_err(|refused| wrong(refused.to_string()))?;
        }
        let steps = steps.into_iter().map(parse_step).chain(last_step.clone().map(Ok));
        let reply =
            |SignalReplyRequest { ticket, reply }| SignalReply { ticket, json: json_of(reply) };
        let turn = Turn {
            finished: records
                .into_iter()
                .map(|it| finished(it, &mut asks))
                .collect::<Result<_, _>>()?,
            steps: steps.collect::<Result<_, _>>()?,
            replies: replies.into_iter().map(reply).collect(),
            has_raised_cancellation: body.cancellation_raised,
            ending,
        };
        Ok(Self { turn, last_step, asks, onces })
    }
}

fn finished(
    record: NewRecord,
    asks: &mut BTreeMap<String, AskRequest>,
) -> Result<Finished, Problem> {
    use NewOperationKind::{Ask, Once, Receive, Select, Sleep, Step};
    let NewRecord { name, kind, value, signal, timed_out, cancelled, losers, .. } = record;
    check_name(&name)?;
    Ok(match (kind, signal, timed_out, cancelled) {
        (Select, None, false, false) => {
            let winner = serde_json::from_str(&json_of(value)).map_err(|_| {
                wrong(format!("the value of the select {name:?} must be its winner's name"))
            })?;
            let losers =
                losers.into_iter().map(|it| new_wait(it, asks)).collect::<Result<_, _>>()?;
            Finished::Selected { name, winner, losers }
        }
        _ if !losers.is_empty() => {
            return Err(wrong("only a select with a winner can have losers"));
        }
        (Step, None, false, false) => Finished::Step { name },
        (Once, None, false, false) => Finished::Once { name, json: json_of(value) },
        (Receive, Some(place), false, false) => {
            Finished::Received { name, signal: signal_place(&place) }
        }
        (Receive, None, true, false) => Finished::TimedOut { name },
        (Sleep | Receive | Ask | Select, None, false, true) => {
            Finished::Cancelled { name, kind: operation(kind) }
        }
        _ => {
            return Err(wrong(format!(
                "the record {name:?} must be a step, a once, a select, a cancelled wait, or a receive with signal or \
                 timed_out"
            )));
        }
    })
}

fn take_ask(wait: &mut NewWaitRequest) -> Option<AskRequest> {
    if wait.kind != NewOperationKind::Ask {
        return None;
    }
    let longest_ms = millis(REQUEST_OPEN_MAX);
    let timeout_ms = *wait.timeout_ms.insert(wait.timeout_ms.unwrap_or(longest_ms).min(longest_ms));
    (!wait.requests.is_empty()).then(|| AskRequest {
        kind: None,
        timeout_ms,
        context: None,
        context_is_null: false,
        n_emitted_before: None,
        requests: std::mem::take(&mut wait.requests),
    })
}

/// Moves the requests of an ask into `asks`.
fn new_wait(
    mut wait: NewWaitRequest,
    asks: &mut BTreeMap<String, AskRequest>,
) -> Result<NewWait, Problem> {
    asks.extend(take_ask(&mut wait).map(|ask| (wait.name.clone(), ask)));
    let NewWaitRequest { name, timeout_ms, until_ms, types, service, keys, .. } = wait;
    let kind = operation(wait.kind);
    let end = timeout_ms.map(|delay_ms| WaitEnd::After { delay_ms });
    let end = end.or(until_ms.map(|time_ms| WaitEnd::At { time_ms }));
    check_name(&name)?;
    check_mistakes(&[
        (
            matches!(kind, Operation::Step | Operation::Once | Operation::Select),
            "a wait is a sleep, a receive or an ask",
        ),
        (
            timeout_ms.is_some() && until_ms.is_some(),
            "until_ms replaces a sleep's or a receive's timeout_ms",
        ),
        (kind == Operation::Sleep && end.is_none(), "a sleep needs timeout_ms or until_ms"),
        (kind == Operation::Receive && types.is_empty(), "a receive needs types"),
        (kind != Operation::Receive && wait.ready, "only a receive can be ready"),
        (kind == Operation::Ask && service.is_none(), "an ask needs a service"),
        (kind != Operation::Ask && !wait.requests.is_empty(), "only an ask can have requests"),
    ])?;
    let is_ready = wait.ready;
    Ok(NewWait {
        name,
        kind,
        end,
        types,
        is_ready,
        service,
        keys,
        cancels_requests: wait.cancel_requests,
    })
}

fn check_name(name: &str) -> Result<u64, Problem> {
    within("the length of an operation's name", name.len() as u64, 1..=NAME_BYTES_MAX as u64)
}

const fn operation(kind: NewOperationKind) -> Operation {
    match kind {
        NewOperationKind::Step => Operation::Step,
        NewOperationKind::Once => Operation::Once,
        NewOperationKind::Sleep => Operation::Sleep,
        NewOperationKind::Receive => Operation::Receive,
        NewOperationKind::Ask => Operation::Ask,
        NewOperationKind::Select => Operation::Select,
    }
}

fn json_of(value: Option<Box<RawValue>>) -> String {
    value.map_or_else(|| "null".to_owned(), |json| Box::<str>::from(json).into())
}

fn place_text(place: &SignalPlace) -> &str {
    match place {
        SignalPlace::Buffered(name) => name,
        SignalPlace::Event => EVENT_PLACE,
    }
}

fn signal_place(text: &str) -> SignalPlace {
    if text == EVENT_PLACE { SignalPlace::Event } else { SignalPlace::Buffered(text.to_owned()) }
}

impl fmt::Display for PagePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Records(RecordPlace { page, idx }) => write!(f, "r{page}.{idx}"),
            Self::Signals(place) => write!(f, "s{}", place_text(place)),
        }
    }
}

impl FromStr for PagePlace {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        if let Some(place) = text.strip_prefix('s') {
            return Ok(Self::Signals(signal_place(place)));
        }
        if let Some((page, idx)) =
            text.strip_prefix('r').and_then(|numbers| numbers.split_once('.'))
            && let (Ok(page), Ok(idx)) = (page.parse::<u32>(), idx.parse())
        {
            return Ok(Self::Records(RecordPlace { page: page.into(), idx }));
        }
        Err(wrong("page must be a next_records, a next_signals, or a page's next"))
    }
}
