"""The context of a handler call: the event's metadata, and the effects that commit with its ack."""

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import ceil
from time import monotonic
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypedDict, Unpack, overload

import msgspec
from pydantic import BaseModel
from typing_extensions import TypeVar

from . import _tracing, cancellation
from ._blocking_io import complete
from ._entries import Entries, Fetch
from ._protocol import REPLY_BYTES_MAX, RESERVED_PREFIX, is_reserved
from ._row import MapDraft, Row
from ._step_guard import CHANGES_STATE, USES_TRANSACTION, Guard, Snapshot, reject, snapshot_of
from ._step_testing import MemoryHost
from ._steps import Host, Steps
from ._values import dump_as
from ._wire import (
    Cancellation,
    Delivery,
    EntryPage,
    EntryQuery,
    NewAsk,
    NewChanges,
    Outcome,
    Progress,
    ReplyLater,
    TicketReply,
    TopicOffset,
)
from .ask import AnsweredTypes, Ask, encode_context, types_of_handler
from .blocking import Client
from .cancellation import Cancelled, EventRef
from .client import AsyncClient, ServiceRef, name_of_service
from .duration import Duration, due_time, millis
from .errors import Refused, ServiceError, Unavailable, UnreadableState
from .event import Event, RawEvent, Request, encode, reply_type_of
from .failure import Interrupted, UnlistedRequest, Unstorable
from .history import History
from .key import Key
from .maps import BlockingKeyMap, KeyMap, Map, Name, Value
from .state import State
from .ticket import VOID, Ticket, typed_ticket

if TYPE_CHECKING:
    from collections.abc import Sized
    from datetime import date
    from decimal import Decimal
    from enum import Enum
    from uuid import UUID

    from _typeshed import DataclassInstance

    # With `object`, mypy would also forget the result of a lambda that returns a coroutine.
    _PlainResult: TypeAlias = (
        float | Sized | date | Decimal | Enum | UUID | BaseModel | DataclassInstance | None
    )

_Event = TypeVar("_Event")
_Reply = TypeVar("_Reply")
_Result = TypeVar("_Result")
Db = TypeVar("Db", default=Any, covariant=True)

SERVICE_NAME = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*")

# The end of the year 9999.
_TIME_MS_MAX = 253_402_300_799_999
_TIMER_NAME_BYTES_MAX = 128
_TICKET_SERVICES_MAX = 8
_SERVICE_NAME_BYTES_MAX = 128
# The least seconds that a read of a handler gets.
_READ_TIMEOUT_MIN = 1.0
_PROGRESS_MESSAGE_BYTES_MAX = 256

# Several threads of a handler may begin its first steps at once.
_first_step_lock = threading.Lock()


@dataclass(slots=True)
class Scope:
    """The part of the context that all events of a push share."""

    service: str
    clients: tuple[AsyncClient, Client] | None
    # The time of the cluster minus the monotonic clock, in seconds.
    clock_offset: float
    handles_timer: Callable[[str], bool]
    # Without a plan, as in a `TestCx`, each request can be asked.
    answered_types: AnsweredTypes | None
    emitted_types: set[type[Event]]
    # A transaction has its own copy of the scope, and sees each exception of its handler first.
    db: Any = None
    on_error: Callable[[BaseException], None] | None = None

    def now(self) -> datetime:
        """The time of the cluster."""
        return datetime.fromtimestamp(monotonic() + self.clock_offset, UTC)


class StepOptions(TypedDict, total=False):
    """A step's retry policy and timeout. Durations are seconds or a `timedelta`.

    Without `attempts` or `retry_for`, only `Fatal` leads to `StepFailed`.

    Attributes:
        attempts: The most calls, including interrupted ones. `Unavailable` and `RetryIn` do not
            count. If the last call fails, the step raises `StepFailed`. If a deploy, a crash or the
            handler's timeout interrupts it, the key pauses or the event becomes a dead letter.
        retry_for: Raises `StepFailed` if the step still fails this long after its first failure.
        backoff: The initial and maximum delay, `(1, 60)` by default. The delay doubles after each
            failure, and jitter shortens it by up to half. A step with none of these three options
            uses its handler's retry policy.
        timeout: Cancels a call after this time, as a failure with an unknown outcome. Python
            cannot stop a thread, so give blocking I/O its own timeout too. A blocking call fails
            at its next `cx.progress` or `cx.raise_if_cancelled`. If it returns first, its result
            counts. That includes a call that awaits `asyncio.to_thread`. If the handler has less
            time left, its timeout is extended.
    """

    attempts: int | None
    retry_for: Duration | None
    backoff: tuple[Duration, Duration] | None
    timeout: Duration | None


class Cx(Generic[State, Db]):
    """The context of one delivery. In a stateful service, annotate it as `Cx[YourState]`.

    Emitted events, state, map entries, appended changes, timers, asks and replies take effect only
    if the handler returns. They commit atomically with the ack.

    In a service with a database, annotate it with the type of `db`, as in `DbCx[AsyncSession]`.
    """

    __slots__ = (
        "_ack",
        "_delivery",
        "_drafts",
        "_failed_read",
        "_handler_timeout",
        "_has_ended",
        "_host",
        "_is_cancellable",
        "_row",
        "_scope",
        "_state",
        "_steps",
        "_stored_at",
        "_task",
        "_threads",
        "_tickets",
    )

    _state: State
    _row: Row

    def __init__(self, delivery: Delivery, scope: Scope, host: Host | None = None) -> None:
        self._host = host
        self._steps: Steps | None = None
        self._delivery = delivery
        self._scope = scope
        self._ack = Outcome(delivery.token, "ack")
        self._has_ended = False
        self._handler_timeout = 0.0
        self._is_cancellable = False
        # The task of an `async def` handler.
        self._task: asyncio.Task[Any] | None = None
        # The threads that hold a reference to the state or to the transaction.
        self._threads: set[int] = set()
        self._tickets: dict[str, ReplyLater] = {}
        self._drafts: dict[str, MapDraft] = {}
        self._stored_at: datetime | None = None
        # It decides the outcome, whatever the handler has made of it.
        self._failed_read: Exception | None = None

    @property
    def event_id(self) -> str:
        """The event's ID. It is stable across attempts, so use it as an idempotency key."""
        return self._delivery.id

    @property
    def event_type(self) -> str:
        """The event type, such as `user.signed_up.v1`."""
        return self._delivery.type

    @property
    def topic(self) -> str:
        """The event's topic."""
        return self._delivery.topic

    @property
    def key(self) -> str:
        """The event's key, or an empty string if the event is unordered."""
        return self._delivery.key

    @property
    def offset(self) -> int:
        """The position of the event in its topic."""
        return self._delivery.offset

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self._delivery.attempt

    @property
    def fence(self) -> int:
        """A fencing token. It increases when an instance joins or leaves, or a lease expires.

        Have your database reject writes whose token is lower than the highest it has seen for the
        key. A process that has unknowingly lost the event then cannot change anything.
        """
        return self._delivery.fence

    @property
    def time(self) -> datetime:
        """When the event was published."""
        return datetime.fromisoformat(self._delivery.time)

    @property
    def headers(self) -> Sequence[tuple[str, str]]:
        """All of the event's headers, as names and values."""
        return self._delivery.headers

    def header(self, name: str) -> str | None:
        """Returns a header's first value. The name is case-insensitive."""
        return next((value for other, value in self.headers if other.lower() == name.lower()), None)

    @property
    def service(self) -> str:
        """The service name. A broadcast service's name has a per-instance suffix."""
        return self._scope.service

    @property
    def client(self) -> AsyncClient:
        """A client that publishes immediately, regardless of this call's outcome.

        Without `force`, its cancellations spare the current event, and are never an operator's.
        """
        return self._clients()[0]

    @property
    def blocking_client(self) -> Client:
        """The client for `def` handlers."""
        return self._clients()[1]

    @property
    def db(self) -> Db:
        """This call's transaction, which commits with the emitted events if the handler returns.

        The attempt fails if the handler rolls it back, or catches an SQL error outside a savepoint.
        Calling `commit` only flushes a session, and is an error on a connection.
        """
        if self._scope.db is None:
            raise ServiceError("only the handlers of a Service with `database=` have cx.db")
        self._check_outside_step(USES_TRANSACTION)
        self._threads.add(threading.get_ident())
        db: Db = self._scope.db
        return db

    @property
    def is_cancelled(self) -> bool:
        """Whether the call is over or has timed out, or the enclosing step has timed out.

        A thread cannot be interrupted, so `def` handlers poll this. Once it has been true, a
        `return` does not count as a success, because the work may be half done.
        """
        host = self._host
        if self._has_ended or (host and host.has_timed_out):
            if host:
                host.was_told_to_stop = True
            return True
        frame = self._steps.attempt.frame if self._steps else None
        if frame is None or not frame.is_overdue:
            return False
        for step in frame.lineage:
            step.was_told_to_stop |= step.is_overdue
        return True

    def raise_if_cancelled(self) -> None:
        """Raises `Interrupted` if `is_cancelled` is true, as `step` and `progress` do."""
        if self.is_cancelled:
            raise Interrupted(f"the call for {self.topic}@{self.offset} is over")

    def progress(self, done: float, total: float | None = None, message: str | None = None) -> None:
        """Reports progress to operators: `cx.progress(n, len(rows), "copying")`.

        It is cheap enough to call on every loop iteration. The latest values are sent with the next
        heartbeat, and are not stored. The message is truncated to 256 bytes.

        Raises `Interrupted` if the call is over, which stops a cancelled `def` handler.
        """
        self.raise_if_cancelled()
        if message is not None:
            encoded = str(message).encode(errors="replace")
            message = encoded[:_PROGRESS_MESSAGE_BYTES_MAX].decode(errors="ignore")
        if self._host:
            total = None if total is None else _plain_number(total)
            self._host.progress = Progress(_plain_number(done), total, message)

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], Awaitable[object]],
        *,
        returns: type[_Result],
        input: object = ...,
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, _Result]: ...

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], Awaitable[_Result]],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, _Result]: ...

    # A plain function suits both kinds of handlers, and only an `async def` awaits its step.
    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], "_PlainResult"],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[StepOptions],
    ) -> Any: ...

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], _Result],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[StepOptions],
    ) -> _Result: ...

    def step(
        self,
        name: str,
        call: Callable[[str], object],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[StepOptions],
    ) -> Any:
        """Runs a durable step: records the call's result, which later attempts replay.

        Example:
            charge = await cx.step("charge", lambda key: bank.charge(cents, key), returns=Charge)

        In a `def` handler, omit `await`. In an `async def`, pass blocking code to
        `asyncio.to_thread`. Steps can run concurrently, and can be nested. To a type checker, the
        result of a plain function is `Any`, so annotate its variable.

        A step returns its recorded result or raises its recorded `StepFailed`. A failure is final
        when the call raises `Fatal` or exhausts the step's retry policy:

            try:
                await cx.step("ship", ship, attempts=5)
            except tidings.StepFailed:
                await cx.step("refund", refund)
                raise

        The handler never sees any other error. Running sibling steps finish, the attempt ends (see
        `Suspended`), and the next attempt replays the finished steps and repeats the call. Acquire
        resources such as locks inside the step, because `finally` and `with` run in every attempt.

        A replay hands over concurrent results in the order in which they first finished, except
        in threads. A step that the handler cancels during its call is never called again.

        A finished step resets its event's attempts. The handler's timeout covers all steps of one
        attempt. Batch handlers and dead-letter reactions cannot run steps.

        Only the result is replayed. So a call can read the state and maps, but cannot change them,
        set timers, emit, ask, reply, or use the inbox transaction. Breaking this rule dead-letters
        the event or pauses its key. So do an invalid or repeated name, a changed input, more than
        1,000 steps, and a result that does not round-trip through JSON.

        Args:
            name: Identifies the recorded result, so a deploy can add, remove and reorder steps. It
                must be 1 to 128 bytes long and unique within the event, such as `f"page-{n}"` in a
                loop.
            call: Receives an idempotency key that is stable across attempts. Pass it on, because a
                crash before the commit repeats the call.
            returns: The result type, which can be any type that Pydantic supports. Defaults to the
                return annotation of `call`, or to plain JSON if there is none, as with a lambda. A
                model, tuple, `Decimal` or date needs an explicit type. A result is limited to 1 MiB
                of JSON.
            input: What the result depends on. Its hash is recorded, so that a later attempt with a
                different input never gets this result.
            options: `attempts`, `retry_for`, `backoff` and `timeout`; see `StepOptions`.
        """
        self.raise_if_cancelled()
        return (self._steps or self._begin_steps()).run(name, call, returns, input, options)

    async def cancel_event(
        self, service: str | ServiceRef, event: EventRef | str, *, topic: str | None = None
    ) -> Cancelled:
        """Cancels an event immediately, regardless of this call's outcome.

        The current event is never cancelled. See `AsyncClient.cancel_event`.
        """
        return await self._cancel(service, self._sparing(cancellation.of_event(event, topic)))

    async def cancel_key(
        self, service: str | ServiceRef, key: Key, *, topic: str | None = None
    ) -> Cancelled:
        """Cancels a key's unsettled events immediately, except for the current event."""
        request = cancellation.of_key(key, topic)
        await self._commit_handled_events(service, request)
        return await self._cancel(service, self._sparing(request))

    def blocking_cancel_event(
        self, service: str | ServiceRef, event: EventRef | str, *, topic: str | None = None
    ) -> Cancelled:
        """Like `cancel_event`, for `def` handlers."""
        return self._cancel_blocking(service, self._sparing(cancellation.of_event(event, topic)))

    def blocking_cancel_key(
        self, service: str | ServiceRef, key: Key, *, topic: str | None = None
    ) -> Cancelled:
        """Like `cancel_key`, for `def` handlers."""
        request = cancellation.of_key(key, topic)
        complete(self._commit_handled_events(service, request))
        return self._cancel_blocking(service, self._sparing(request))

    def now(self) -> datetime:
        """Returns the cluster time. In a test, `advance` moves it forward."""
        return self._scope.now()

    async def stored_at(self) -> datetime:
        """Returns when the cluster stored the event. Use it to check a deadline.

        Unlike `time`, no publisher can choose it. Unlike `now`, it does not move with an outage.
        A stateful service usually gets it with the event, and otherwise it costs a request. During
        an outage, the event is then redelivered without using an attempt, even if the handler
        catches the error. If the topic no longer holds the event, this raises `Unstorable`.
        """
        return await self._read_stored_time(is_blocking=False)

    def blocking_stored_at(self) -> datetime:
        """Like `stored_at`, for `def` handlers."""
        return complete(self._read_stored_time(is_blocking=True))

    def emit(
        self,
        event: Event | RawEvent,
        *,
        delay: Duration | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Publishes an event with the ack, or `delay` later. A call can emit up to 1 MiB.

        The event inherits the trace, `correlationid` and the headers that the service propagates.
        By default, its ID is derived from the current event.

        If the events are too large, or a value does not round-trip through JSON, the current event
        is immediately dead-lettered or pauses its key, depending on `on_max_attempts`.
        """
        ack = self._writable_ack("emits an event")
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

    @overload
    def ticket(
        self,
        request: Request[_Reply],
        within: Duration,
        *,
        services: Iterable[str | ServiceRef] = (),
    ) -> Ticket[_Reply]: ...

    @overload
    def ticket(
        self, request: Event, within: Duration, *, services: Iterable[str | ServiceRef] = ()
    ) -> Ticket[Any]: ...

    def ticket(
        self, request: Event, within: Duration, *, services: Iterable[str | ServiceRef] = ()
    ) -> Ticket[Any]:
        """Creates a ticket (a reply token) for `request`. Return it to keep the request open.

        Example:
            @carts.on
            async def checkout(request: Checkout, cx: tidings.Cx) -> tidings.Ticket[Receipt]:
                ticket = cx.ticket(request, within=600, services=["orders"])
                cx.emit(Placed(order_id=request.order_id, ticket=ticket))
                return ticket

        This service and up to 8 other `services` can answer it with `reply_to`. `within` sets how
        long after publication the request expires, up to 90 days. Every attempt gets the same
        ticket. If nobody asked, or in a dead-letter reaction, answering the ticket has no effect.
        """
        self._writable_ack("takes a ticket")
        delivery, within_ms = self._delivery, millis(within)
        text = f"{delivery.ticket}.{delivery.asked_ms + within_ms}" if delivery.ticket else VOID
        # All tickets of a call name one request, so they share the list of their services.
        names = next((later.services for later in self._tickets.values()), [])
        names[:] = _services_of_ticket(names, services)
        self._tickets[text] = ReplyLater(within_ms, names)
        return typed_ticket(reply_type_of(type(request)), text)

    def reply_to(self, ticket: Ticket[_Reply], reply: _Reply) -> bool:
        """Answers a ticket's request, atomically with the ack. Only the first answer counts.

        Returns `False`, and sends nothing, if the ticket has expired. The call's other effects
        still commit.
        """
        ack = self._writable_ack("replies to a ticket")
        if not isinstance(ticket, Ticket):
            raise Unstorable(f"reply_to takes a tidings.Ticket, not a {type(ticket).__name__}")
        if (deadline := ticket.deadline) and deadline <= self.now():
            return False
        if ticket != VOID:
            encoded = _encode_reply(ticket._reply_type, reply)
            if ack.ticket_replies is None:
                ack.ticket_replies = []
            ack.ticket_replies.append(TicketReply(str(ticket), encoded))
        return True

    def ask(
        self,
        service: str | ServiceRef,
        request: Request[Any],
        *,
        timeout: Duration,
        context: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Ask:
        """Emits a request, whose answer this key receives as an event; see `ask_all`."""
        return self.ask_all(
            service,
            [request],
            timeout=timeout,
            request_type=type(request),
            context=context,
            headers=headers,
        )

    def ask_all(
        self,
        service: str | ServiceRef,
        requests: Iterable[Request[Any]],
        *,
        timeout: Duration,
        request_type: type[Request[Any]] | None = None,
        context: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Ask:
        """Scatter-gather: emits requests without waiting, and delivers the answers as one event.

        Example:
            cx.ask_all("stock", [Reserve(sku=sku) for sku in order.skus], timeout=300)

        The service's `Answers[Reserve]` handler runs for this key once all answers have arrived, or
        after `timeout`. With an empty list, it runs immediately, and the request type cannot be
        inferred. A service with several answer handlers must therefore always pass `request_type`.

        `context` is returned with the answers, and is limited to 64 KiB of JSON. The requests count
        toward the 1 MiB that a call can emit.
        """
        ack, answered = self._stateful_ack("sends an ask"), self._scope.answered_types
        types = None if answered is None else types_of_handler(self.service, answered, request_type)
        new = NewAsk(millis(timeout), len(ack.emit or ()), [], min(types) if types else None)
        new.context = encode_context(context)
        ask = Ask(self, new, types, headers or {}).add_all(service, requests)
        if ack.asks is None:
            ack.asks = []
        ack.asks.append(new)
        return ask

    @property
    def state(self) -> State:
        """This key's state, up to 256 KiB as JSON. Mutate it in place, or assign a new value."""
        self._check_stateful()
        if self._steps and (frame := self._steps.attempt.frame):
            copy: State = self._steps.guard.copy_of_state(frame, self._state)
            return copy
        if self._steps:
            self._steps.guard.note_handler_code()
        self._threads.add(threading.get_ident())
        return self._state

    @state.setter
    def state(self, state: State) -> None:
        self._stateful_ack(CHANGES_STATE)
        self._threads.add(threading.get_ident())
        self._state = state

    def map(self, map: Map[Name, Value]) -> KeyMap[Name, Value]:
        """Returns this key's entries in a map: `order = await cx.map(OPEN).get("7")`."""
        return self._open_map(map, is_blocking=False)

    def blocking_map(self, map: Map[Name, Value]) -> BlockingKeyMap[Name, Value]:
        """Like `map`, but with blocking reads, for `def` handlers."""
        return BlockingKeyMap(self._open_map(map, is_blocking=True))

    def append(self, history: History[Value], change: Value) -> None:
        """Appends a change to this key's history. It commits with the state, and is then numbered.

        A change is limited to 128 KiB of JSON, and counts toward the 1 MiB that a call can write.
        Steps and workflows cannot append.
        """
        ack, changes = self._stateful_ack("appends to the history"), history._changes
        if self._delivery.activation:
            raise Unstorable("a workflow cannot append to the history; emit an event to a handler")
        if ack.history and ack.history.version != changes.version:
            raise Unstorable("one call has appended changes of two versions")
        encoded = msgspec.Raw(changes.encode(change, None))
        if ack.history is None:
            ack.history = NewChanges([], changes.version)
        ack.history.changes.append(encoded)
        ack.history.keep = history.keep

    def delete_state(self) -> None:
        """Deletes the state, even if the handler changes it, and all entries and timers so far.

        It also deletes the history, so a later `append` begins again at number 1. Answers to open
        asks still arrive, and workflow runs are kept.
        """
        ack = self._stateful_ack(CHANGES_STATE)
        ack.delete_state = True
        ack.timers = ack.timers_at = ack.cancel_timers = ack.expire_in_ms = None
        ack.cancel_expiry = False
        ack.history = None
        self._drafts.clear()

    def set_timer(self, name: str, delay: Duration) -> None:
        """Sets or replaces one of this key's timers. A key can have 16, including its expiry."""
        delay_ms = millis(delay)
        ack = self._clear_timer(name, needs_handler=True)
        ack.timers = (ack.timers or {}) | {name: delay_ms}

    def set_timer_at(self, name: str, time: datetime) -> None:
        """Like `set_timer`, for a timezone-aware time. If that has passed, it is due at once."""
        if not isinstance(time, datetime):
            raise TypeError(f"the timer {name!r} needs a datetime, not {time!r}")
        time_ms = min(max(0, ceil(due_time(time).timestamp() * 1000)), _TIME_MS_MAX)
        ack = self._clear_timer(name, needs_handler=True)
        ack.timers_at = (ack.timers_at or {}) | {name: time_ms}

    def cancel_timer(self, name: str) -> None:
        """Cancels one of this key's timers, even if it is already due."""
        ack = self._clear_timer(name, needs_handler=False)
        ack.cancel_timers = [*(ack.cancel_timers or ()), name]

    def expire_in(self, delay: Duration) -> None:
        """Deletes this key's state, entries, history and timers after `delay`, without a call."""
        ack = self._stateful_ack("changes a timer")
        ack.expire_in_ms = millis(delay)
        ack.cancel_expiry = False

    def cancel_expiry(self) -> None:
        """Undoes `expire_in`."""
        ack = self._stateful_ack("changes a timer")
        ack.expire_in_ms = None
        ack.cancel_expiry = True

    def _begin_steps(self) -> Steps:
        if isinstance(self, Item) or self._delivery.given_up:
            reason = "batch handlers and dead-letter handlers cannot run steps"
            self._failed_read = Unstorable(reason)
            raise self._failed_read
        with _first_step_lock:
            if self._steps is None:
                host = self._host or MemoryHost(self.event_id)
                is_guarded = hasattr(self, "_state") or self._scope.db is not None
                guard = Guard(self._snapshot if is_guarded else None)
                self._steps = Steps(host, self._delivery, guard, self._task, self._is_cancellable)
        if self._failed_read:
            self._steps.attempt.suspend(self._failed_read)
        # The call may have ended in another thread, which has not seen these steps.
        self.raise_if_cancelled()
        return self._steps

    def _end(self) -> None:
        self._has_ended = True
        if self._steps:
            self._steps.end()

    async def _commit_handled_events(
        self, service: str | ServiceRef, request: Cancellation
    ) -> None:
        """A cancellation of its own key must not reach the events that ran before this call."""
        is_own = name_of_service(service) == self.service and request.key == self._delivery.key
        if is_own and not isinstance(self, Item) and not self._delivery.given_up:
            await (self._steps or self._begin_steps()).wait_for_earlier_events()

    def _sparing(self, request: Cancellation) -> Cancellation:
        request.spared = TopicOffset(self.topic, self.offset)
        return request

    async def _cancel(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        return await self.client._cancel(service, request)

    def _cancel_blocking(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        return self.blocking_client._cancel(service, request)

    def _clear_timer(self, name: str, *, needs_handler: bool) -> Outcome:
        """Checks a timer's name, and returns the ack without earlier changes to that timer."""
        ack = self._stateful_ack("changes a timer")
        if not 1 <= len(name.encode()) <= _TIMER_NAME_BYTES_MAX:
            raise Unstorable(f"a timer name must be 1 to {_TIMER_NAME_BYTES_MAX} bytes")
        if is_reserved(name):
            raise Unstorable(
                f"rename the timer {name!r}: the prefix {RESERVED_PREFIX!r} is reserved"
            )
        if needs_handler and not self._scope.handles_timer(name):
            raise Unstorable(f"{self.service} has no handler for the timer {name!r}")
        for timers in (ack.timers, ack.timers_at):
            if timers:
                timers.pop(name, None)
        ack.cancel_timers = [other for other in ack.cancel_timers or () if other != name] or None
        return ack

    def _set_reply(self, event: object, reply: object) -> None:
        """`None` is a reply only if the type of the request allows it."""
        ack = self._open_ack()
        if not self._delivery.wants_reply:
            return
        model: type = type(event)
        reply_type = reply_type_of(model)
        ack.reply, ack.reply_later = None, None
        if isinstance(reply, Ticket):
            if reply not in self._tickets:
                raise Unstorable("the handler returned a ticket that this call did not create")
            ack.reply_later = self._tickets[reply]
        elif reply is not None:
            ack.reply = _encode_reply(reply_type, reply)
        elif reply_type is not Any:
            with suppress(Unstorable):
                ack.reply = _encode_reply(reply_type, None)

    def _is_ticket_forgotten(self) -> bool:
        """Whether the call has taken a ticket for a caller, and left neither it nor a reply."""
        has_reply = self._ack.reply is not None or self._ack.reply_later is not None
        return bool(self._tickets) and self._delivery.wants_reply and not has_reply

    def _note_requests(self, ask: Ask, service: str, requests: list[Request[Any]]) -> None:
        self._writable_ack("sends an ask")
        self._scope.emitted_types.update(map(type, requests))

    def _open_map(self, map: Map[Name, Value], is_blocking: bool) -> KeyMap[Name, Value]:
        async def fetch(query: EntryQuery) -> EntryPage:
            reader, timeout = self._reader(is_blocking), self._read_timeout()
            return await reader._read_entries(self.service, self.key, map.name, query, timeout)

        self._check_stateful()
        return KeyMap(map, fetch, self)

    async def _read_stored_time(self, is_blocking: bool) -> datetime:
        if (stored_ms := self._delivery.stored_ms) is not None:
            return datetime.fromtimestamp(stored_ms / 1000, UTC)
        if self._stored_at is None:
            with self._reading():
                read = self._reader(is_blocking)._read_stored_time
                self._stored_at = await read(self.service, self._delivery, self._read_timeout())
        return self._stored_at

    def _draft_of(self, map: str) -> MapDraft:
        self._open_ack()
        return self._drafts.setdefault(map, MapDraft())

    def _entries_of(self, map: str, fetch: Fetch) -> Entries:
        return self._row.entries(map, self._draft_of(map), self._ack.delete_state, fetch)

    def _reader(self, is_blocking: bool) -> AsyncClient:
        client, blocking_client = self._clients()
        return blocking_client._of_process() if is_blocking else client

    def _read_timeout(self) -> float:
        """A read gives up before its handler times out, so that an outage uses no attempt."""
        return max(self._handler_timeout / 2, _READ_TIMEOUT_MIN)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Notes a failed read, because a handler must not go on as if nothing were stored."""
        try:
            yield
        except Refused as refused:
            raise self._fail_read(Unavailable(f"a read was refused: {refused}", False)) from None
        except (Unavailable, UnreadableState, UnlistedRequest, Unstorable) as error:
            self._fail_read(error)
            raise

    def _fail_read(self, error: Exception) -> Exception:
        """No step may act on a failure that the next attempt will not see."""
        self._failed_read = error
        if self._steps:
            self._steps.attempt.suspend(error)
        return error

    def _clients(self) -> tuple[AsyncClient, Client]:
        if self._scope.clients is None:
            raise ServiceError("a TestCx has no client; test this handler with a TestNode")
        return self._scope.clients

    def _check_stateful(self) -> None:
        if not hasattr(self, "_state"):
            raise Unstorable(
                "only the handlers of a Service with `state=` have state, maps, timers and asks, "
                "or a history"
            )

    def _check_outside_step(self, action: str) -> None:
        if self._steps and (frame := self._steps.attempt.frame):
            raise reject(frame, action)
        if self._steps:
            self._steps.guard.note_handler_code()

    def _snapshot(self) -> Snapshot:
        if self._threads != {threading.get_ident()}:
            return {}
        return snapshot_of(getattr(self, "_state", None), self._scope.db)

    def _stateful_ack(self, action: str) -> Outcome:
        self._check_stateful()
        return self._writable_ack(action)

    def _writable_ack(self, action: str) -> Outcome:
        if self._steps:
            self._check_outside_step(action)
        return self._open_ack()

    def _open_ack(self) -> Outcome:
        if self._has_ended:
            raise ServiceError(f"the call for {self.topic}@{self.offset} has already ended")
        return self._ack


def _plain_number(number: float) -> float:
    """The numbers of other libraries, such as NumPy, have no JSON."""
    return number if type(number) is int else float(number)


def _encode_reply(reply_type: Any, reply: object) -> msgspec.Raw:
    try:
        encoded = dump_as(reply_type, reply, "reply")
    except ValueError as error:
        raise Unstorable("the reply cannot be encoded") from error
    if len(encoded) > REPLY_BYTES_MAX:
        raise Unstorable(f"the reply has {len(encoded)} bytes; the limit is {REPLY_BYTES_MAX}")
    return msgspec.Raw(encoded)


def _services_of_ticket(earlier: list[str], services: Iterable[str | ServiceRef]) -> list[str]:
    """A node checks the names too, but only after the transaction of an inbox has committed."""
    added = [services] if isinstance(services, str) else map(name_of_service, services)
    names = list(dict.fromkeys([*earlier, *added]))
    if len(names) > _TICKET_SERVICES_MAX:
        raise Unstorable(
            f"a ticket names {len(names)} services; the limit is {_TICKET_SERVICES_MAX}"
        )
    for name in names:
        if not SERVICE_NAME.fullmatch(name) or len(name) > _SERVICE_NAME_BYTES_MAX:
            raise Unstorable(f"a ticket names {name!r}, which cannot be a service")
    return names


DbCx: TypeAlias = Cx[None, Db]


class Item(Cx[None, Db], Generic[_Event, Db]):
    """One `event` in a batch, with its own context."""

    __slots__ = ("_failure", "event")

    def __init__(
        self, event: _Event, delivery: Delivery, scope: Scope, host: Host | None = None
    ) -> None:
        super().__init__(delivery, scope, host)
        self.event = event
        self._failure: Exception | None = None

    def fail(self, failure: Exception) -> None:
        """Fails only this event.

        Later events with its key in this batch are redelivered after it.
        """
        self._open_ack()
        self._failure = failure

    def reply(self, reply: object) -> None:
        """Replies to the caller of `ask` if this event succeeds. Pass its ticket to reply later."""
        self._set_reply(self.event, reply)


class Batch(list[Item[_Event, Db]]):
    """An ordered batch of events for one handler, for sinks that commit once per batch.

    If the handler raises, each event is retried individually. `Fatal` and `Skip` apply only to a
    batch of one, and otherwise count as a failed attempt.
    """

    @property
    def db(self) -> Db:
        """The items' shared transaction, in a `Batch[YourEvent, AsyncSession]`; see `Cx.db`.

        After `Item.fail`, it is rolled back, and the handler is called again without that item.
        """
        return self[0].db


def add_event_fields(record: logging.LogRecord) -> bool:
    """A log handler filter that adds `service`, `event_id`, `key` and `attempt` to each record.

    The `tidings` field combines them into one string for log formats. It is empty outside handlers.
    """
    fields: dict[str, object] = {}
    if current := _tracing.handled.get():
        service, event = current
        fields = {
            "service": service,
            "event_id": event.id,
            "key": event.key,
            "attempt": event.attempt,
        }
    for name, value in fields.items():
        vars(record).setdefault(name, value)
    record.tidings = "".join(f" {name}={value}" for name, value in fields.items())
    return True
