"""The JSON bodies of the HTTP API, in which payloads and states stay unparsed."""

from base64 import b64decode
from typing import Literal, TypeAlias

from msgspec import UNSET, Raw, Struct, UnsetType

from .errors import Refused
from .failure import FinalError

TIMER_TYPE = "tidings.timer.v1"
TIMER_TOPIC_PREFIX = "tidings.timers."
TICK_TOPIC_PREFIX = "tidings.schedules."

ABSENT = Raw()

# The most bytes of one event, of a batch, and of the events that one handler call emits.
EVENTS_BYTES_MAX = 1024 * 1024
# A node reads no larger body. The rest is room for the encoding of its events.
_BODY_BYTES_MAX = 3 * EVENTS_BYTES_MAX

OutcomeKind: TypeAlias = Literal[
    "ack",
    "skip",
    "retry",
    "unavailable",
    "timeout",
    "dead_letter",
    "undecodable",
    "unstorable",
    "unreadable_state",
    "release",
    "overdue",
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


class StoredState(Struct, gc=False):
    version: int
    value: Raw = ABSENT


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


class Grant(Response):
    instance: str
    group: str
    now_ms: int
    events: list[Delivery]
    lease: str | None = None
    expires_in_ms: int | None = None
    is_catching_up: bool = False


class Outcome(Struct, omit_defaults=True, gc=False):
    topic: str
    offset: int
    outcome: OutcomeKind
    error: str | None = None
    duration_us: int | None = None
    delay_ms: int | None = None
    emit: list[Raw] | None = None
    reply: Raw | None = None
    state: Raw | None = None
    delete_state: bool = False
    timers: dict[str, int | None] | None = None
    expire_in_ms: int | UnsetType | None = UNSET


class RefusedAck(Struct):
    topic: str
    offset: int
    detail: str


class Receipt(Response):
    expires_in_ms: int
    refused: tuple[RefusedAck, ...] = ()


def check_size(body: bytes) -> None:
    """A node would close the connection in the middle of the body, which looks like an outage."""
    if len(body) > _BODY_BYTES_MAX:
        raise Refused(
            f"the request has {len(body)} bytes; "
            f"the events of one call may take {EVENTS_BYTES_MAX} bytes",
            413,
            "T0205",
        )
