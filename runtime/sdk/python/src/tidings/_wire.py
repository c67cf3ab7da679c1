"""The JSON bodies of the HTTP API, in which payloads and states stay unparsed."""

from base64 import b64decode
from typing import Literal, TypeAlias

from msgspec import Raw, Struct, field

from .errors import Refused
from .failure import FinalError

TIMER_TYPE = "tidings.timer.v1"
ANSWERS_TYPE_PREFIX = "tidings.answers."
TIMER_TOPIC_PREFIX = "tidings.timers."
TICK_TOPIC_PREFIX = "tidings.schedules."

ABSENT = Raw()
_NULL = Raw(b"null")

# The topic and the offset of an event.
Place: TypeAlias = tuple[str, int]

# The most bytes of one event, of a batch, and of the events that one handler call emits.
EVENTS_BYTES_MAX = 1024 * 1024
# A node reads no larger body. The rest is capacity for the encoding of its events.
_BODY_BYTES_MAX = 3 * EVENTS_BYTES_MAX

REPLY_BYTES_MAX = 64 * 1024
# The most entries, keys or answers of one page.
PAGE_ITEMS_MAX = 1000

OutcomeKind: TypeAlias = Literal[
    "ack",
    "skip",
    "retry",
    "step_retry",
    "step_failed",
    "no_capacity",
    "unavailable",
    "timeout",
    "dead_letter",
    "undecodable",
    "unstorable",
    "unreadable_state",
    "release",
    "overdue",
    "checkpoint",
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


class Response(Struct, kw_only=True):
    warnings: tuple[str, ...] = ()


class WrongField(Struct):
    pointer: str
    detail: str


class Problem(Struct):
    code: str
    detail: str
    retry: str
    help: str | None = None
    retry_after_ms: int | None = None
    line: int | None = None
    errors: tuple[WrongField, ...] = ()


class NewEvent(Struct, omit_defaults=True):
    topic: str
    type: str
    key: str | None = None
    id: str | None = None
    data: Raw = ABSENT
    data_base64: bytes | None = None
    headers: list[tuple[str, str]] | None = None
    deliver_at: str | None = None


class AskedRequest(NewEvent, kw_only=True):
    service: str


class NewAsk(Struct, omit_defaults=True):
    timeout_ms: int
    n_emitted_before: int
    requests: list[Raw]
    # Chooses the answers' handler. The default is the first request's type.
    type: str | None = None
    context: Raw | None = None


class EndedAsk(Struct):
    class Late(Struct):
        start: int
        end: int

    ask: int
    late: Late | None = None


class AnswerItem(Struct, gc=False):
    index: int
    outcome: str
    service: str = ""
    type: str = ""
    data: Raw = ABSENT
    reply: Raw = ABSENT
    error: str | None = None


class AnswersPage(Response):
    items: list[AnswerItem]
    context: Raw = ABSENT
    next: int | None = None


class ReplyLater(Struct):
    within_ms: int
    services: list[str] = []


class ReplyFailure(Struct):
    outcome: Literal["failed", "cancelled"]
    error: str


class TicketReply(Struct, omit_defaults=True):
    ticket: str
    reply: Raw = ABSENT
    failure: ReplyFailure | None = None


class AckedDeadLetter(Struct, omit_defaults=True):
    id: str
    type: str
    data: Raw
    error: str
    headers: dict[str, str] | None = None


class RunResult(Response):
    status: RunStatus
    result: Raw = ABSENT
    error: str | None = None


class Position(Response):
    offset: int
    duplicate: bool = False


class Positions(Response):
    first_offset: int
    events: tuple[Position, ...] = ()


class Schedule(Response):
    deliver_at: str
    duplicate: bool = False


class Answer(Response):
    offset: int
    outcome: str
    reply: Raw = ABSENT
    error: str | None = None


class KeyState(Response):
    version: int | None = None
    state: Raw = ABSENT


class ListedKey(Struct):
    key: str
    version: int | None = None
    state: Raw = ABSENT


class KeyPage(Response):
    keys: list[ListedKey]
    cursor: str | None = None


class StoredState(Struct, gc=False):
    version: int
    value: Raw = ABSENT
    revision: str | None = None
    # The number of entries in each map that has any.
    maps: dict[str, int] | None = None
    # The pending timers that cancel workflow runs.
    cancellations: tuple[str, ...] = ()
    # The key's open run, if the node has read it.
    open_run: Raw = ABSENT


class Entry(Struct, gc=False):
    name: str
    version: int
    # It is absent if the stored bytes are not JSON.
    value: Raw = ABSENT


class EntryQuery(Struct, omit_defaults=True):
    key: str | None = None
    map: str | None = None
    names: list[str] | None = None
    start: str | None = field(name="from", default=None)
    to: str | None = None
    prefix: str | None = None
    reverse: bool = False
    limit: int | None = None
    revision: str | None = None
    changes: int | None = None
    with_state: bool = False


class EntryPage(Response):
    entries: list[Entry]
    more: bool
    count: int
    revision: str | None = None
    state: StoredState | None = None


class MapWrites(Struct, omit_defaults=True):
    version: int
    clear: bool = False
    set: dict[str, Raw] = {}
    remove: list[str] = []


class StoredEvent(Struct, kw_only=True, gc=False):
    offset: int
    id: str
    type: str
    time: str
    key: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    data: Raw = ABSENT
    data_base64: str | None = None

    def payload(self) -> bytes:
        return bytes(self.data) if self.data_base64 is None else b64decode(self.data_base64)

    def is_tombstone(self) -> bool:
        return self.data_base64 == "" and any(name == "kafka-tombstone" for name, _ in self.headers)


class Delivery(StoredEvent, kw_only=True, gc=False):
    topic: str
    attempt: int
    fence: int
    run: int
    state: StoredState | None = None
    given_up: FinalError | None = None
    wants_reply: bool = False
    ticket: str | None = None
    asked_ms: int = 0
    answers: AnswersPage | None = None
    has_steps: bool = False
    is_last_attempt: bool = False
    is_resumed: bool = False


class Grant(Response):
    instance: str
    service: str
    now_ms: int
    events: list[Delivery]
    lease: str | None = None
    expires_in_ms: int | None = None
    is_catching_up: bool = False
    cancelled: "tuple[TopicOffset, ...]" = ()


class Outcome(Struct, omit_defaults=True, gc=False):
    topic: str
    offset: int
    outcome: OutcomeKind
    error: str | None = None
    duration_us: int | None = None
    delay_ms: int | None = None
    emit: list[Raw] | None = None
    reply: Raw | None = None
    reply_later: ReplyLater | None = None
    ticket_replies: list[TicketReply] | None = None
    asks: list[NewAsk] | None = None
    maps: dict[str, MapWrites] | None = None
    state: Raw | None = None
    delete_state: bool = False
    timers: dict[str, int] | None = None
    cancel_timers: list[str] | None = None
    expire_in_ms: int | None = None
    cancel_expiry: bool = False
    trace: str | None = None
    unreached_steps: list[str] | None = None
    steps_unopened: bool = False
    reply_is_null: bool = False
    state_is_null: bool = False
    reply_failure: ReplyFailure | None = None
    dead_letters: list[AckedDeadLetter] | None = None

    def flag_nulls(self) -> None:
        """Marks the values that are `null`, which a node would otherwise treat as absent."""
        self.reply_is_null = self.reply == _NULL
        self.state_is_null = self.state == _NULL


class Progress(Struct, omit_defaults=True, gc=False):
    done: float
    total: float | None = None
    message: str | None = None


class StartedStep(Struct, gc=False):
    name: str
    started_ms: int


class Running(Struct, omit_defaults=True, gc=False):
    topic: str
    offset: int
    for_ms: int
    progress: Progress | None = None
    step: str | None = None
    step_started_ms: int | None = None


class Report(Struct, omit_defaults=True, gc=False):
    outcomes: list[Outcome]
    running: list[Running] | None = None


class Step(Struct, omit_defaults=True, gc=False):
    name: str
    started_ms: int
    duration_ms: int
    input_hash: str | None = None
    result: Raw = ABSENT
    error: str | None = None
    state: Literal["succeeded", "failed", "cancelled", "running", "retrying"] = "succeeded"
    calls: int = 1
    failures: int = 0
    outcome_unknown: bool = False
    retry_at_ms: int | None = None
    failing_since_ms: int | None = None
    # Asks the node to mark all recorded failures as handled.
    after_failure: bool = False
    # These two are never sent to the node.
    attempt: int = 0
    handled: bool = False

    @property
    def is_finished(self) -> bool:
        return self.state not in ("running", "retrying")


class OpenSteps(Response):
    key_prefix: str
    now_ms: int
    steps: list[Step] = []
    cancelling: bool = False
    # The next page's `from_step`. The last page has none.
    next_step: int | None = None


class RecordedStep(Response):
    step: Step | None = None


class TopicOffset(Struct, frozen=True):
    topic: str
    offset: int


class Cancellation(Struct, omit_defaults=True):
    topic: str | None = None
    offset: int | None = None
    id: str | None = None
    key: str | None = None
    spared: TopicOffset | None = field(name="except", default=None)
    force: bool = False
    run: str | None = None
    parent: str | None = None


class CancellationResult(Response):
    outcome: Literal["cancelled", "cancelling", "too_late", "outbox_behind"]
    cancelled: int = 0
    was_running: bool = False
    refused: int = 0
    is_outbox_behind: bool = False
    in_other_cells: int = 0
    may_continue: int = 0


class LeaseNotice(Struct):
    """The body of the notices `cancel` and `handed_over`."""

    lease: str
    topic: str = ""
    offset: int = 0
    hold_ms: int | None = None


class RefusedAck(Struct):
    topic: str
    offset: int
    detail: str


class Receipt(Response):
    expires_in_ms: int
    refused: tuple[RefusedAck, ...] = ()
    cancelled: tuple[TopicOffset, ...] = ()
    is_draining: bool = False


def check_size(body: bytes) -> None:
    """A node would close the connection in the middle of the body, which looks like an outage."""
    if len(body) > _BODY_BYTES_MAX:
        raise Refused(
            f"the request has {len(body)} bytes; "
            f"the events of one call may take {EVENTS_BYTES_MAX} bytes",
            413,
            "T0205",
        )
