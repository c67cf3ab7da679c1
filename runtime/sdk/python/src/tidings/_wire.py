"""The HTTP API's JSON bodies. Do not edit: `generate_wire.py` generates this file."""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Raw, Struct, field

ABSENT = Raw()

CancellationOutcome: TypeAlias = Literal[
    "cancelled",
    "cancelling",
    "too_late",
    "outbox_behind",
]

FrameOp: TypeAlias = Literal[
    "publish",
    "subscribe",
    "report",
    "open_steps",
    "record_step",
]

OperationKindInput: TypeAlias = Literal[
    "step",
    "once",
    "sleep",
    "receive",
    "ask",
    "select",
]

OutcomeKind: TypeAlias = Literal[
    "ack",
    "retry",
    "dead_letter",
    "skip",
    "timeout",
    "undecodable",
    "unstorable",
    "unreadable_state",
    "diverged",
    "unavailable",
    "step_retry",
    "step_failed",
    "no_capacity",
    "checkpoint",
    "release",
    "overdue",
]

RunStatus: TypeAlias = Literal[
    "queued",
    "running",
    "waiting",
    "retrying",
    "paused",
    "cancelling",
    "completed",
    "failed",
    "cancelled",
]

StepState: TypeAlias = Literal[
    "succeeded",
    "failed",
    "cancelled",
    "running",
    "retrying",
]

TurnEnding: TypeAlias = Literal[
    "waiting",
    "completed",
    "failed",
    "cancelled",
    "continued",
]


class Response(Struct, kw_only=True, gc=False):
    warnings: tuple[str, ...] = ()


class WrongField(Struct, omit_defaults=True, gc=False):
    detail: str
    pointer: str


class Problem(Struct, omit_defaults=True, gc=False):
    code: str
    detail: str
    retry: str
    help: str = ""
    retry_after_ms: int | None = None
    line: int | None = None
    errors: tuple[WrongField, ...] = ()


class ClientHead(Struct, omit_defaults=True, gc=False):
    op: FrameOp | None = None
    batch: bool = False
    headers: dict[str, str] | None = None
    id: int | None = None
    lazy: bool = False
    method: str | None = None
    path: str | None = None
    reply_from: str | None = None
    service: str | None = None
    topic: str | None = None
    traceparent: str | None = None
    tracestate: str | None = None
    wait_ms: int | None = None


class NodeHead(Struct, omit_defaults=True, gc=False):
    id: int = 0
    notice: str | None = None
    push: int | None = None
    status: int = 0


class CancelNotice(Struct, omit_defaults=True, gc=False):
    service: str
    token: str


class NodesNotice(Struct, omit_defaults=True, gc=False):
    cluster: str
    urls: list[str]


class NewEvent(Struct, omit_defaults=True, gc=False):
    topic: str
    type: str
    key: str | None = None
    id: str | None = None
    data: Raw = ABSENT
    data_base64: bytes | None = None
    deliver_at: str | None = None
    headers: list[tuple[str, str]] | None = None
    time: str | None = None


class EventResult(Struct, omit_defaults=True, gc=False):
    offset: int
    duplicate: bool = False


class Position(Response):
    offset: int
    duplicate: bool = False


class Positions(Response):
    first_offset: int
    events: tuple[EventResult, ...] = ()


class Schedule(Response):
    deliver_at: str
    duplicate: bool = False


class Answer(Response):
    offset: int
    outcome: str
    reply: Raw = ABSENT
    error: str | None = None


class RunResult(Response):
    status: RunStatus
    error: str | None = None
    result: Raw = ABSENT


class TopicOffset(Struct, omit_defaults=True, gc=False):
    topic: str
    offset: int


class Cancellation(Struct, omit_defaults=True, gc=False):
    topic: str | None = None
    spared: TopicOffset | None = field(name="except", default=None)
    force: bool = False
    id: str | None = None
    key: str | None = None
    offset: int | None = None
    run: str | None = None


class CancellationResult(Response):
    cancelled: int
    outcome: CancellationOutcome
    in_other_cells: int = 0
    is_outbox_behind: bool = False
    may_continue: int = 0
    refused: int = 0
    was_running: bool = False


class KeyState(Response):
    key: str = ""
    version: int | None = None
    state: Raw = ABSENT


class KeyPage(Response):
    keys: list[KeyState]
    cursor: str | None = None


class StoredState(Struct, omit_defaults=True, gc=False):
    version: int
    value: Raw = ABSENT
    revision: str | None = None
    maps: dict[str, int] | None = None


class Entry(Struct, omit_defaults=True, gc=False):
    name: str
    version: int
    value: Raw = ABSENT


class EntryQuery(Struct, omit_defaults=True, gc=False):
    changes: int | None = None
    start: str | None = field(name="from", default=None)
    key: str | None = None
    limit: int | None = None
    map: str | None = None
    names: list[str] | None = None
    prefix: str | None = None
    reverse: bool = False
    revision: str | None = None
    to: str | None = None
    with_state: bool = False


class EntryPage(Response):
    entries: list[Entry]
    more: bool
    count: int
    revision: str | None = None
    state: StoredState | None = None


class OldReader(Struct, omit_defaults=True, gc=False):
    version: int
    supported: int


class StoredChange(Struct, omit_defaults=True, gc=False):
    number: int
    position: str
    time: str
    version: int
    value: Raw = ABSENT


class ChangePage(Response):
    changes: list[StoredChange]
    more: bool


class PastState(Response):
    state: StoredState | None = None


class UpdateItem(Struct, omit_defaults=True, gc=False):
    kind: str
    number: int
    position: str
    change: StoredChange | None = None
    state: StoredState | None = None


class UpdatePage(Response):
    updates: list[UpdateItem]


class Identity(Struct, omit_defaults=True, gc=False):
    id: str
    drain_timeout_ms: int | None = None
    host: str | None = None
    pid: int | None = None
    program: str | None = None
    services: list[str] | None = None
    version: str | None = None


class Crash(Struct, omit_defaults=True, gc=False):
    reason: str
    is_down: bool = False


class LeaseRequest(Struct, omit_defaults=True, gc=False):
    plan: Raw
    client: Identity | None = None
    crash: Crash | None = None
    holding: list[str] | None = None
    lease_ms: int | None = None
    max_events: int | None = None
    sequence: int | None = None
    topics: list[str] | None = None
    types: list[str] | None = None
    wait_ms: int | None = None


class GivenUp(Struct, omit_defaults=True, gc=False):
    error: str
    reason: str


class AnswerItem(Struct, omit_defaults=True, gc=False):
    index: int
    outcome: str
    data: Raw = ABSENT
    data_base64: str | None = None
    error: str | None = None
    key: str | None = None
    reply: Raw = ABSENT
    service: str = ""
    type: str = ""


class AnswersPage(Response):
    items: list[AnswerItem]
    context: Raw = ABSENT
    next: int | None = None


class Delivery(Struct, omit_defaults=True, gc=False):
    attempt: int
    fence: int
    id: str
    offset: int
    time: str
    token: str
    topic: str
    type: str
    activation: ActivationInfo | None = None
    answers: AnswersPage | None = None
    asked_ms: int = 0
    data: Raw = ABSENT
    data_base64: str | None = None
    given_up: GivenUp | None = None
    has_steps: bool = False
    headers: tuple[tuple[str, str], ...] = ()
    is_last_attempt: bool = False
    key: str = ""
    run: int | None = None
    state: StoredState | None = None
    stored_ms: int | None = None
    ticket: str | None = None
    unchecked_key: str | None = None
    wants_reply: bool = False


class Grant(Response):
    events: list[Delivery]
    instance: str
    now_ms: int
    service: str
    expires_in_ms: int = 0
    fenced: tuple[str, ...] = ()
    is_catching_up: bool = False


class StoredTime(Response):
    stored_ms: int


class AskedRequest(Struct, omit_defaults=True, gc=False):
    service: str
    topic: str
    type: str
    key: str | None = None
    data: Raw = ABSENT
    headers: list[tuple[str, str]] | None = None


class NewAsk(Struct, omit_defaults=True, gc=False):
    timeout_ms: int
    n_emitted_before: int
    requests: list[Raw]
    type: str | None = None
    context: Raw | None = None


class ReplyLater(Struct, gc=False):
    within_ms: int
    services: list[str] = []


class TicketReply(Struct, omit_defaults=True, gc=False):
    ticket: str
    reply: Raw = ABSENT


class MapWrites(Struct, omit_defaults=True, gc=False):
    version: int
    clear: bool = False
    set: dict[str, Raw] = {}
    remove: list[str] = []


class NewChanges(Struct, omit_defaults=True, gc=False):
    changes: list[Raw]
    version: int | None = None
    keep: int | None = None


class Outcome(Struct, omit_defaults=True, gc=False):
    token: str
    outcome: OutcomeKind
    error: str | None = None
    asks: list[NewAsk] | None = None
    cancel_expiry: bool = False
    cancel_timers: list[str] | None = None
    copy_to_key: str | None = None
    delay_ms: int | None = None
    delete_state: bool = False
    duration_us: int | None = None
    emit: list[Raw] | None = None
    expire_in_ms: int | None = None
    history: NewChanges | None = None
    maps: dict[str, MapWrites] | None = None
    reply: Raw | None = None
    reply_is_null: bool = False
    reply_later: ReplyLater | None = None
    state: Raw | None = None
    state_is_null: bool = False
    steps_unopened: bool = False
    ticket_replies: list[TicketReply] | None = None
    timers: dict[str, int] | None = None
    timers_at: dict[str, int] | None = None
    trace: str | None = None
    turn: Turn | None = None
    unreached_steps: list[str] | None = None


class Progress(Struct, omit_defaults=True, gc=False):
    done: float
    total: float | None = None
    message: str | None = None


class Running(Struct, omit_defaults=True, gc=False):
    token: str
    for_ms: int | None = None
    progress: Progress | None = None
    step: str | None = None
    step_started_ms: int | None = None


class Report(Struct, omit_defaults=True, gc=False):
    outcomes: list[Outcome] = []
    running: list[Running] = []


class RefusedAck(Struct, omit_defaults=True, gc=False):
    detail: str
    token: str


class Receipt(Response):
    refused: tuple[RefusedAck, ...] = ()
    cancelled: tuple[str, ...] = ()
    fenced: tuple[str, ...] = ()


class Step(Struct, omit_defaults=True, gc=False):
    name: str
    started_ms: int
    duration_ms: int
    input_hash: str | None = None
    abandoned: bool = False
    after_failure: bool = False
    attempt: int = 0
    calls: int = 1
    error: str | None = None
    failing_since_ms: int | None = None
    failures: int = 0
    handled: bool = False
    outcome_unknown: bool = False
    result: Raw = ABSENT
    retry_at_ms: int | None = None
    state: StepState = "succeeded"


class OpenStepsRequest(Struct, omit_defaults=True, gc=False):
    token: str
    from_step: int | None = None


class OpenSteps(Response):
    key_prefix: str
    now_ms: int
    steps: list[Step]
    cancelling: bool = False
    next_step: int | None = None


class RecordStepRequest(Struct, omit_defaults=True, gc=False):
    token: str
    step: Step


class RecordedStep(Response):
    step: Step | None = None


class ActivationInfo(Struct, omit_defaults=True, gc=False):
    run: str
    workflow: str
    key_prefix: str
    records: list[Record]
    signals: list[Signal]
    input: Raw = ABSENT
    cancelling: bool = False
    losing_asks: tuple[str, ...] = ()
    next_records: str | None = None
    next_signals: str | None = None
    now_ms: int = 0
    other_waits: tuple[OpenWait, ...] = ()
    step_keys: dict[str, str] | None = None
    steps_opened: bool = False
    wait: OpenWait | None = None


class OpenWait(Struct, omit_defaults=True, gc=False):
    name: str
    kind: str
    timed_out: bool = False
    until_ms: int | None = None


class Record(Struct, omit_defaults=True, gc=False):
    name: str
    kind: str
    state: str
    value: Raw = ABSENT
    abandoned: bool = False
    answers: tuple[RecordedAnswer, ...] = ()
    duration_ms: int | None = None
    error: str | None = None
    input_hash: str | None = None
    outcome_unknown: bool = False
    ticket: str | None = None
    type: str | None = None


class RecordedAnswer(Struct, omit_defaults=True, gc=False):
    outcome: str
    error: str | None = None
    reply: Raw = ABSENT


class Signal(Struct, omit_defaults=True, gc=False):
    place: str
    type: str
    sent_ms: int
    data: Raw = ABSENT
    ticket: str | None = None
    leftover: bool = False


class ActivationPageRequest(Struct, omit_defaults=True, gc=False):
    token: str
    page: str


class ActivationPage(Response):
    records: list[Record]
    signals: list[Signal]
    next: str | None = None


class NewRecord(Struct, omit_defaults=True, gc=False):
    name: str
    kind: OperationKindInput
    value: Raw = ABSENT
    cancelled: bool = False
    losers: list[NewWait] | None = None
    n_asks: int = 0
    n_emitted: int = 0
    signal: str | None = None
    timed_out: bool = False


class NewWait(Struct, omit_defaults=True, gc=False):
    name: str
    kind: OperationKindInput
    cancel_requests: bool = False
    keys: list[str] = []
    ready: bool = False
    requests: list[Raw] = []
    service: str | None = None
    timeout_ms: int | None = None
    types: list[str] = []
    until_ms: int | None = None


class Turn(Struct, omit_defaults=True, gc=False):
    ending: TurnEnding
    wait: NewWait | None = None
    cancellation_raised: bool = False
    error: str | None = None
    last_step: Step | None = None
    other_waits: list[NewWait] = []
    records: list[NewRecord] = []
    replies: list[TicketReply] = []
    steps: list[Step] = []
    value: Raw = ABSENT


class StoredEvent(Struct, omit_defaults=True, gc=False):
    id: str
    offset: int
    time: str
    type: str
    data: Raw = ABSENT
    data_base64: str | None = None
    headers: tuple[tuple[str, str], ...] = ()
    key: str = ""


class EventPage(Response):
    events: list[StoredEvent]
    next: int | None = None


class StoredDeadLetter(Struct, omit_defaults=True, gc=False):
    topic: str
    reason: str
    message: str
    attempts: int
    event: StoredEvent
    trace: str | None = None


class DeadLetterPage(Response):
    dead_letters: list[StoredDeadLetter]
    next: str | None = None


class StatusProblem(Struct, omit_defaults=True, gc=False):
    title: str
    error: str | None = None


class Status(Response):
    problems: list[StatusProblem]


class RunWait(Struct, omit_defaults=True, gc=False):
    kind: str
    name: str


class RunInfo(Struct, omit_defaults=True, gc=False):
    wait: RunWait | None = None
    error: str | None = None


class RunDetail(Response):
    run: RunInfo
