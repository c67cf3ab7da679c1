"""The context of a handler call: the event's metadata, and the effects that commit with its ack."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from time import monotonic
from typing import Any, Generic, TypeAlias

import msgspec
from typing_extensions import TypeVar

from . import _tracing
from ._wire import Delivery, Outcome
from .blocking import Client
from .client import AsyncClient
from .duration import Duration, millis
from .errors import ServiceError
from .event import Event, RawEvent, encode, encode_reply, reply_adapter
from .failure import Unstorable
from .state import State

_Event = TypeVar("_Event")
Db = TypeVar("Db", default=Any, covariant=True)

_TIMER_NAME_BYTES_MAX = 128


@dataclass(slots=True)
class Scope:
    """The part of the context that all events of a lease share."""

    group: str
    clients: tuple[AsyncClient, Client] | None
    # The time of the cluster minus the monotonic clock, in seconds.
    clock_offset: float
    handles_timer: Callable[[str], bool]
    emitted_types: set[type[Event]]
    # A transaction has its own copy of the scope, and sees each exception of its handler first.
    db: Any = None
    on_error: Callable[[BaseException], None] | None = None

    def now(self) -> datetime:
        """The time of the cluster."""
        return datetime.fromtimestamp(monotonic() + self.clock_offset, UTC)


class Cx(Generic[State, Db]):
    """The context of one delivery. In a stateful service, annotate it as `Cx[YourState]`.

    Emitted events, the state, timers and the reply take effect if, and only if, the handler
    returns. They are committed in one transaction with the ack.

    In a service with a database, annotate it with the type of `db`, as in `DbCx[AsyncSession]`.
    """

    __slots__ = ("_ack", "_delivery", "_has_ended", "_scope", "_state")

    _state: State

    def __init__(self, delivery: Delivery, scope: Scope) -> None:
        self._delivery = delivery
        self._scope = scope
        self._ack = Outcome(delivery.topic, delivery.offset, "ack")
        self._has_ended = False

    @property
    def event_id(self) -> str:
        """The id is the same at each attempt, so use it as the idempotency key of effects."""
        return self._delivery.id

    @property
    def event_type(self) -> str:
        """The type of the event, such as `user.signed_up.v1`."""
        return self._delivery.type

    @property
    def topic(self) -> str:
        """The topic of the event."""
        return self._delivery.topic

    @property
    def key(self) -> str:
        """The key of the event, which is empty if the event has no order."""
        return self._delivery.key

    @property
    def offset(self) -> int:
        """The position of the event in its topic."""
        return self._delivery.offset

    @property
    def attempt(self) -> int:
        """The number of this call for the event, starting at 1."""
        return self._delivery.attempt

    @property
    def fence(self) -> int:
        """A token that grows whenever a process joins or leaves the group.

        If your database refuses writes with a lower token than it has seen for the key, a
        process that has lost the event without knowing it changes nothing.
        """
        return self._delivery.fence

    @property
    def time(self) -> datetime:
        """When the event was published."""
        return datetime.fromisoformat(self._delivery.time)

    @property
    def headers(self) -> Sequence[tuple[str, str]]:
        """The names and values of all headers of the event."""
        return self._delivery.headers

    def header(self, name: str) -> str | None:
        """The first value of a header. The case of the name does not matter."""
        return next((value for other, value in self.headers if other.lower() == name.lower()), None)

    @property
    def group(self) -> str:
        """The group of the service. For a broadcast service, it has a suffix for this process."""
        return self._scope.group

    @property
    def client(self) -> AsyncClient:
        """A client, which publishes at once, whatever the result of this call is."""
        return self._clients()[0]

    @property
    def blocking_client(self) -> Client:
        """The client for `def` handlers."""
        return self._clients()[1]

    @property
    def db(self) -> Db:
        """The transaction of this call, which commits with the emitted events if the call returns.

        A handler that rolls it back, or catches an SQL error outside a savepoint, has failed. The
        `commit` of a session only flushes, and the `commit` of a connection is an error.
        """
        if self._scope.db is None:
            raise ServiceError("only the handlers of a Service with `database=` have cx.db")
        db: Db = self._scope.db
        return db

    @property
    def is_cancelled(self) -> bool:
        """Whether the call is over. A thread cannot be interrupted, so `def` handlers ask this."""
        return self._has_ended

    def now(self) -> datetime:
        """The time on which the nodes agree. In a test, `advance` moves it."""
        return self._scope.now()

    def emit(
        self,
        event: Event | RawEvent,
        *,
        delay: Duration | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Publishes an event with the ack, or `delay` later. One call can emit 1 MiB.

        The event inherits the trace, `correlationid` and the headers that the service
        propagates. Its default id derives from the handled event.

        If the events are too large, or JSON would change a value, the handled event becomes a dead
        letter at once, or pauses its key as `on_max_attempts` says.
        """
        ack = self._open_ack()
        try:
            new = encode(event, id, {**_tracing.headers_of_span(), **(headers or {})})
            if delay is not None:
                new.deliver_at = f"{millis(delay)}ms"
            encoded = msgspec.Raw(msgspec.json.encode(new))
        except ValueError as error:
            raise Unstorable(f"the emitted {type(event).__name__} cannot be encoded") from error
        if isinstance(event, Event):
            self._scope.emitted_types.add(type(event))
        if ack.emit is None:
            ack.emit = []
        ack.emit.append(encoded)

    @property
    def state(self) -> State:
        """The state of the event's key, at most 256 KiB as JSON. Change it, or assign a new one."""
        self._check_stateful()
        return self._state

    @state.setter
    def state(self, state: State) -> None:
        self._stateful_ack()
        self._state = state

    def delete_state(self) -> None:
        """Deletes the state, whatever the handler does with it, and the timers set so far."""
        ack = self._stateful_ack()
        ack.delete_state, ack.timers, ack.expire_in_ms = True, None, msgspec.UNSET

    def set_timer(self, name: str, delay: Duration) -> None:
        """Sets or replaces a timer of this key. A key can have 16 timers, including its expiry."""
        self._edit_timer(name, millis(delay))

    def cancel_timer(self, name: str) -> None:
        """Cancels a timer of this key, also if the timer is due already."""
        self._edit_timer(name, None)

    def expire_in(self, delay: Duration) -> None:
        """Deletes the state and the timers of this key after `delay`. No handler runs for that."""
        self._stateful_ack().expire_in_ms = millis(delay)

    def cancel_expiry(self) -> None:
        """Undoes `expire_in`."""
        self._stateful_ack().expire_in_ms = None

    def _edit_timer(self, name: str, delay_ms: int | None) -> None:
        ack = self._stateful_ack()
        if not 1 <= len(name.encode()) <= _TIMER_NAME_BYTES_MAX:
            raise Unstorable(f"the name of a timer must have 1 to {_TIMER_NAME_BYTES_MAX} bytes")
        if delay_ms is not None and not self._scope.handles_timer(name):
            raise Unstorable(f"{self.group} has no handler for the timer {name!r}")
        ack.timers = {**(ack.timers or {}), name: delay_ms}

    def _reply_to(self, event: object, reply: object) -> None:
        """`None` is a reply only if the type of the request allows it."""
        model: type = type(event)
        ack = self._open_ack()
        try:
            if reply is not None or reply_adapter(model):
                ack.reply = msgspec.Raw(encode_reply(model, reply))
        except ValueError as error:
            if reply is not None:
                raise Unstorable("the reply cannot be encoded") from error

    def _clients(self) -> tuple[AsyncClient, Client]:
        if self._scope.clients is None:
            raise ServiceError("a TestCx has no client; test this handler with a TestNode")
        return self._scope.clients

    def _check_stateful(self) -> None:
        if not hasattr(self, "_state"):
            raise Unstorable("only the handlers of a Service with `state=` have state and timers")

    def _stateful_ack(self) -> Outcome:
        self._check_stateful()
        return self._open_ack()

    def _open_ack(self) -> Outcome:
        if self._has_ended:
            raise ServiceError(f"the call for {self.topic}@{self.offset} has ended already")
        return self._ack


DbCx: TypeAlias = Cx[None, Db]


class Item(Cx[None, Db], Generic[_Event, Db]):
    """One `event` of a batch, with its own context."""

    __slots__ = ("_failure", "event")

    def __init__(self, event: _Event, delivery: Delivery, scope: Scope) -> None:
        super().__init__(delivery, scope)
        self.event = event
        self._failure: Exception | None = None

    def fail(self, failure: Exception) -> None:
        """Fails only this event. Later events of its key in this batch come again after it."""
        self._open_ack()
        self._failure = failure

    def reply(self, reply: object) -> None:
        """Answers the caller of `ask`, if this event succeeds."""
        if self._delivery.wants_reply:
            self._reply_to(self.event, reply)


class Batch(list[Item[_Event, Db]]):
    """Several events of one handler in order, for sinks that commit once for all of them.

    If the handler raises, each event is retried alone. `Fatal` and `Skip` apply only to a batch
    of one, and otherwise count as a failed attempt.
    """

    @property
    def db(self) -> Db:
        """The transaction of all items, for a `Batch[YourEvent, AsyncSession]`; see `Cx.db`.

        After `Item.fail`, it is rolled back, and the handler is called again without that item.
        """
        return self[0].db


def add_event_fields(record: logging.LogRecord) -> bool:
    """A filter for log handlers that adds `group`, `event_id`, `key` and `attempt` to a record.

    The field `tidings` has all of them as text for a format. Outside of handlers, it is empty.
    """
    fields: dict[str, object] = {}
    if current := _tracing.handled.get():
        group, event = current
        fields = {"group": group, "event_id": event.id, "key": event.key, "attempt": event.attempt}
    for name, value in fields.items():
        vars(record).setdefault(name, value)
    record.tidings = "".join(f" {name}={value}" for name, value in fields.items())
    return True
