"""How runs are stored; `runtime/base/types/src/workflow.rs` documents each name and field."""

from hashlib import sha256
from typing import Literal, TypeAlias

from msgspec import Raw, Struct

from .._protocol import ANSWERS_TYPE_PREFIX
from .._wire import ABSENT

RESERVED_PREFIX = "tidings."

OPEN_RUN_MAP = "tidings.run"
OPEN_RUN_ENTRY = "run"
RUNS_MAP = "tidings.runs"
QUEUE_MAP = "tidings.queue"
FAILED_MAP = "tidings.failed"
SIGNALS_MAP = "tidings.signals"
JOURNAL_MAP = "tidings.journal"
EXPIRY_MAP = "tidings.expiry"

WAKE_TIMER = "tidings.wake"
SIGNALS_TIMER = "tidings.signals"
EXPIRY_TIMER = "tidings.expiry"
CANCEL_TIMER_PREFIX = "tidings.cancel:"
TERMINATE_TIMER_PREFIX = "tidings.terminate:"

WORKFLOW_TIMER_TYPE = "tidings.workflow.timer.v1"
WORKFLOW_ASK_TYPE = "tidings.workflow.v1"
WORKFLOW_ANSWERS_TYPE = ANSWERS_TYPE_PREFIX + WORKFLOW_ASK_TYPE
PARENT_HEADER = "workflowparent"
RUN_HEADER = "workflowrun"
CALLER_HEADER = "workflowcaller"

_HOUR_MS = 3_600_000
RUN_KEPT_MS = 24 * _HOUR_MS
TOMBSTONE_KEPT_MS = 90 * 24 * _HOUR_MS
EARLY_SIGNAL_KEPT_MS = _HOUR_MS
# The longest life of a ticket or an ask.
REQUEST_MS_MAX = 90 * 24 * _HOUR_MS

QUEUED_RUNS_MAX = 10_000
TICKETS_MAX = 64
SIGNALS_MAX = 1_000
SIGNAL_BYTES_MAX = 240 << 10
RECORDS_MAX = 10_000
JOURNAL_BYTES_MAX = 64 << 20

TAIL_BYTES_MAX = 4 << 10
PAGE_BYTES_MAX = 192 << 10
INLINE_VALUE_BYTES_MAX = 16 << 10
INLINE_TOTAL_BYTES_MAX = 128 << 10
CHUNK_BYTES = 96 << 10

Operation: TypeAlias = Literal["step", "once", "sleep", "receive", "ask"]
RecordOutcome: TypeAlias = Literal["succeeded", "failed", "timed_out", "cancelled"]
FinalState: TypeAlias = Literal["completed", "failed", "cancelled"]
Expiry: TypeAlias = Literal["run", "journal", "tombstone"]


class Chunks(Struct, gc=False):
    hash: str
    bytes: int


class Value(Struct, omit_defaults=True, gc=False):
    """Exactly one field is set."""

    json: str | None = None
    chunks: Chunks | None = None


class Record(Struct, omit_defaults=True, gc=False):
    name: str
    kind: Operation
    outcome: RecordOutcome
    started_ms: int
    duration_ms: int
    value: Value | None = None
    type: str | None = None
    ticket: str | None = None
    input_hash: str | None = None
    outcome_unknown: bool = False


class Wait(Struct, omit_defaults=True):
    name: str
    kind: Operation
    started_ms: int
    until_ms: int | None = None
    types: list[str] = []
    service: str | None = None
    token: str | None = None


class Run(Struct, omit_defaults=True):
    id: str
    workflow: str
    topic: str
    seed: str
    state: Literal["queued", "open", FinalState]
    input: Value
    started_ms: int
    dequeued_ms: int | None = None
    finished_ms: int | None = None
    parent: str | None = None
    caller: str | None = None
    tickets: list[str] = []
    signal_tickets: list[str] = []
    generation: int = 0
    has_journal: bool = False
    tail: list[Record] = []
    wait: Wait | None = None
    cancellation: Literal["requested", "raised"] | None = None
    result: Raw = ABSENT
    error: str | None = None

    def __str__(self) -> str:
        return f"the run {self.id!r} of the workflow {self.workflow}"

    @property
    def token(self) -> str:
        return token_of(self.id)

    @property
    def key_prefix(self) -> str:
        return f"{self.seed}/{self.generation}"

    @property
    def journal_prefix(self) -> str:
        return f"{self.token}/{padded(self.generation)}/"

    @property
    def is_finished(self) -> bool:
        return self.state not in ("queued", "open")

    @property
    def has_begun(self) -> bool:
        """Whether an open run has committed an activation."""
        return self.wait is not None or self.generation > 0


class AskResult(Struct, omit_defaults=True, gc=False):
    outcome: str
    reply: Raw = ABSENT
    error: str | None = None


class QueuedRun(Struct, omit_defaults=True, gc=False):
    run: str
    parent: str | None = None


class Signal(Struct, omit_defaults=True, gc=False):
    topic: str
    offset: int
    id: str
    type: str
    json: str
    arrived_ms: int
    run: str | None = None
    ticket: str | None = None
    expires_ms: int | None = None


def token_of(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]


def padded(number: int) -> str:
    return f"{number:014d}"


def is_reserved(name: str) -> bool:
    return name.startswith(RESERVED_PREFIX)
