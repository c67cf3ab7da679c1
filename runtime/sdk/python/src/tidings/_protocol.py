"""The protocol's constants and rules that the generated wire types cannot express."""

from base64 import b64decode
from hashlib import sha256

from msgspec import Raw, Struct

from ._wire import Delivery, Outcome, Step, StoredEvent
from .errors import Refused

TIMER_TYPE = "tidings.timer.v1"
ANSWERS_TYPE_PREFIX = "tidings.answers."
KEYED_TYPE_PREFIX = "tidings.keyed."
KEYED_TOPIC_PREFIX = "tidings.keyed."
TIMER_TOPIC_PREFIX = "tidings.timers."
TICK_TOPIC_PREFIX = "tidings.schedules."
# Only the node may use map and timer names with this prefix.
RESERVED_PREFIX = "tidings."

# Addresses a signal to one run, by the `token_of` its ID.
RUN_HEADER = "workflowrun"
CALLER_HEADER = "workflowcaller"

# The size limit of one event, of a batch, and of the events that one handler call emits.
EVENTS_BYTES_MAX = 1024 * 1024
# A node reads no larger body. The rest is capacity for encoding its events.
_BODY_BYTES_MAX = 3 * EVENTS_BYTES_MAX
REPLY_BYTES_MAX = 64 * 1024
# The most entries, changes, keys or answers on one page.
PAGE_ITEMS_MAX = 1000

# The error code of a request whose tokens are all stale.
STALE_TOKEN = "T0312"

_NULL = Raw(b"null")


class EndedAsk(Struct):
    """The payload of the event that delivers an ask's answers."""

    class Late(Struct):
        start: int
        end: int

    ask: int
    late: Late | None = None


def payload_of(event: Delivery | StoredEvent) -> bytes:
    return bytes(event.data) if event.data_base64 is None else b64decode(event.data_base64)


def is_tombstone(event: Delivery | StoredEvent) -> bool:
    return event.data_base64 == "" and any(name == "kafka-tombstone" for name, _ in event.headers)


def is_reserved(name: str) -> bool:
    return name.startswith(RESERVED_PREFIX)


def token_of(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]


def is_finished(step: Step) -> bool:
    return step.state not in ("running", "retrying")


def end_of(step: Step) -> int:
    return step.started_ms + step.duration_ms


def flag_nulls(outcome: Outcome) -> None:
    """Marks the values that are `null`, which a node would otherwise treat as absent."""
    outcome.reply_is_null = outcome.reply == _NULL
    outcome.state_is_null = outcome.state == _NULL


def check_size(body: bytes) -> None:
    """A node would close the connection in the middle of the body, which looks like an outage."""
    if len(body) > _BODY_BYTES_MAX:
        raise Refused(
            f"the request is {len(body)} bytes; "
            f"the events of one call are limited to {EVENTS_BYTES_MAX} bytes",
            413,
            "T0205",
        )
