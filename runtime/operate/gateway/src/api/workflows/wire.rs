//! Converts between the workflow engine's activations and turns, and their JSON.

use std::fmt;
use std::str::FromStr;

use serde_json::value::RawValue;
use tidings_api::{
    ActivationInfo, ActivationPage, AskRequest, NewOperationKind, NewRecord, NewWaitRequest,
    OpenWaitInfo, OperationKind, OperationState, RecordInfo, SignalInfo, SignalReplyRequest,
    TurnEnding, TurnRequest,
};
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::seam::millis;
use tidings_types::step::{STEP_NAME_BYTES_MAX, Step};
use tidings_types::workflow::{Cancellation, Operation, Outcome, Record};
use tidings_workflow::{
    Activation, Candidate, Ending, EngineError, Finished, NewWait, Page, RecordPlace, SignalPlace,
    SignalReply, Turn, WaitEnd,
};

use crate::api::steps::parse_step;
use crate::consumer::{check_mistakes, within, wrong};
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
    /// Present if the client has copied its steps.
    pub(super) steps: Option<Vec<Step>>,
    /// Present if the wait has requests.
    pub(super) ask: Option<AskRequest>,
}

pub(super) fn activation_info(
    activation: &Activation,
    input: String,
    records: Page<Record, RecordPlace>,
    signals: Page<Candidate, SignalPlace>,
) -> Result<ActivationInfo, EngineError> {
    let run = activation.run();
    let ActivationPage { records, next: next_records, .. } = page_of_records(records)?;
    let ActivationPage { signals, next: next_signals, .. } = page_of_signals(signals)?;
    Ok(ActivationInfo {
        run: run.id.clone(),
        workflow: run.workflow.clone(),
        input: raw(input)?,
        key_prefix: run.key_prefix(),
        wait: run.wait.as_ref().map(|wait| OpenWaitInfo {
            name: wait.name.clone(),
            kind: kind_info(wait.kind),
            until_ms: wait.until_ms,
            timed_out: activation.has_timed_out(),
        }),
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
        kind: kind_info(record.kind),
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
    })
}

fn signal_info(Candidate { place, signal }: Candidate) -> Result<SignalInfo, EngineError> {
    Ok(SignalInfo {
        place: place_text(&place).to_owned(),
        kind: signal.event_type,
        data: raw(signal.json)?,
        sent_ms: signal.arrived_ms,
        ticket: signal.ticket,
    })
}

const fn kind_info(kind: Operation) -> OperationKind {
    match kind {
        Operation::Step => OperationKind::Step,
        Operation::Once => OperationKind::Once,
        Operation::Sleep => OperationKind::Sleep,
        Operation::Receive => OperationKind::Receive,
        Operation::Ask => OperationKind::Ask,
    }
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
            records,
            steps,
            replies,
            cancellation_raised,
            ending,
            wait,
            value,
            error,
        } = body;
        let mut ask = None;
        let ending = match (ending, wait) {
            (TurnEnding::Waiting, Some(mut wait)) => {
                ask = take_ask(&mut wait);
                Ending::Waiting(new_wait(wait)?)
            }
            (TurnEnding::Waiting, None) | (_, Some(_)) => {
                return Err(wrong("a turn has a wait if, and only if, its ending is waiting"));
            }
            (TurnEnding::Completed, None) => Ending::Completed(json_of(value)),
            (TurnEnding::Continued, None) => Ending::Continued(json_of(value)),
            (TurnEnding::Failed, None) => {
                Ending::Failed(error.unwrap_or_else(|| "the function gave no reason".to_owned()))
            }
            (TurnEnding::Cancelled, None) => Ending::Cancelled(error),
        };
        let reply =
            |SignalReplyRequest { ticket, reply }| SignalReply { ticket, json: json_of(reply) };
        let turn = Turn {
            finished: records.into_iter().map(finished).collect::<Result<_, _>>()?,
            replies: replies.into_iter().map(reply).collect(),
            has_raised_cancellation: cancellation_raised,
            ending,
        };
        let steps: Vec<_> = steps.into_iter().map(parse_step).collect::<Result<_, _>>()?;
        Ok(Self { turn, steps: (!steps.is_empty()).then_some(steps), ask })
    }
}

fn finished(record: NewRecord) -> Result<Finished, Problem> {
    use NewOperationKind::{Ask, Once, Receive, Sleep, Step};
    let NewRecord { name, kind, value, signal, timed_out, cancelled } = record;
    check_name(&name)?;
    Ok(match (kind, signal, timed_out, cancelled) {
        (Step, None, false, false) => Finished::Step { name },
        (Once, None, false, false) => Finished::Once { name, json: json_of(value) },
        (Receive, Some(place), false, false) => {
            Finished::Received { name, signal: signal_place(&place) }
        }
        (Receive, None, true, false) => Finished::TimedOut { name },
        (Sleep | Receive | Ask, None, false, true) => {
            Finished::Cancelled { name, kind: operation(kind) }
        }
        _ => {
            return Err(wrong(format!(
                "the record {name:?} must be a step, a once, a cancelled wait, or a receive with signal or timed_out"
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

fn new_wait(wait: NewWaitRequest) -> Result<NewWait, Problem> {
    let NewWaitRequest { name, timeout_ms, until_ms, types, service, keys, .. } = wait;
    let kind = operation(wait.kind);
    let end = timeout_ms.map(|delay_ms| WaitEnd::After { delay_ms });
    let end = end.or(until_ms.map(|time_ms| WaitEnd::At { time_ms }));
    check_name(&name)?;
    check_mistakes(&[
        (
            matches!(kind, Operation::Step | Operation::Once),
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
