"""The `asyncio` client, which publishes events, asks for replies and reads keyed state."""

import json
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, Protocol, Self, Unpack, overload
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from . import _tracing, _wire, cancellation
from ._async_io import AsyncTransport
from ._key_reader import KeyReader
from ._old_readers import OldReaderReports
from ._postgres.outbox import Publication
from ._protocol import CALLER_HEADER, PAGE_ITEMS_MAX, EndedAsk, check_size
from ._schemas import AsyncSchemas, Schemas
from ._transport import Body, Slots, Transport
from ._watchers import Watchers
from .cancellation import Cancelled, EventRef
from .duration import Duration, due_time, millis, seconds
from .errors import (
    AskCancelled,
    AskedByHandler,
    AskError,
    AskExpired,
    AskTimeout,
    DeadLettered,
    NoReply,
    Refused,
    RequestFailed,
    RunNotFound,
    Unavailable,
)
from .event import Event, RawEvent, Reply, Request, declaration_of, decode_reply, encode, new_id
from .failure import Unstorable, describe
from .history import History, HistoryReader
from .key import Key, text_of_key, text_of_prefix
from .maps import Map, MapReader, Name, Range, StateWithEntries, Value
from .postgres import AsyncTransaction
from .run_handle import RunHandle, RunRef
from .settings import Nodes, Settings
from .state import State, StateType
from .updates import StateUpdate

_REQUESTS_MAX = 64
_ASKS_MAX = 256
# A long wait is cut into parts of so many seconds, so that a hung node is noticed.
_WAIT_MAX = 3.0
# The seconds that a node gets to say that a wait has timed out.
_WAIT_MARGIN = 1.0

_NO_TOPIC = "T0122"
_NOT_FOUND = "T0301"
_NOT_YET = "T0310"
_ASK_GONE = "T0318"

_encoder = msgspec.json.Encoder()


@dataclass(frozen=True, slots=True)
class Published:
    """A stored event. For a duplicate, nothing was stored and `offset` belongs to the original."""

    id: str
    topic: str
    offset: int
    is_duplicate: bool


@dataclass(frozen=True, slots=True)
class Scheduled:
    """A scheduled event, which will be published at `deliver_at`."""

    id: str
    topic: str
    deliver_at: datetime
    is_duplicate: bool


@dataclass(frozen=True, slots=True)
class _StoredRequest:
    """A request that is in the log, and the service that was asked."""

    service: str
    topic: str
    offset: int
    id: str


class ServiceRef(Protocol[State]):
    """A `Service`, as far as a client needs it."""

    name: str
    state_type: StateType[State] | None


def name_of_service(service: str | ServiceRef) -> str:
    """The name of a service, or the name itself."""
    return service if isinstance(service, str) else service.name


class AsyncClient:
    """Publishes events, asks for replies, and reads and watches keyed state.

    Example:
        async with tidings.AsyncClient() as client:
            await client.publish(OrderPaid(order_id="7", cents=1200))

    A failed request is retried on the next node until `timeout` expires, and then raises
    `Unavailable`. Each event is assigned an ID up front, so retries are deduplicated; they stop
    early if the cluster may have forgotten that ID. A request that can never succeed raises
    `Refused`. See `Settings` for the other arguments.

    Each event loop that uses the client gets its own connections, which close when that loop ends.
    """

    # `Client` runs the same methods with parts that block, so they must not use `asyncio`.
    _transport_type: Callable[[Nodes], Transport] = AsyncTransport
    _schemas_type: Callable[[Transport], Schemas] = AsyncSchemas
    # It is the client of an instance, which handlers get from their context.
    _serves_handlers = False

    def __init__(self, *, timeout: Duration = 15, **settings: Unpack[Settings]) -> None:
        self._timeout = seconds(timeout)
        self._transport = self._transport_type(Nodes(**settings))
        self._schemas = self._schemas_type(self._transport)
        self._requests = self._transport.slots(_REQUESTS_MAX)
        # Waiting callers must not hold up the handlers for which they wait.
        self._asks = self._transport.slots(_ASKS_MAX)
        self._watchers = Watchers(partial(self._transport_type, self._transport.nodes))
        self._old_reader_reports = OldReaderReports(self._transport)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends all watches, and closes the connections."""
        self._schemas.cancel()
        await self._watchers.close()
        await self._transport.close()

    @overload
    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Published: ...

    @overload
    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: AsyncTransaction,
    ) -> str: ...

    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Published | str:
        """Publishes an event of at most 1 MiB, and waits until a majority has it on disk.

        The topic is created if it does not exist. A retry with the same `id` is deduplicated for
        ten minutes, and an event with that `id` and another type or key raises `IdInUse`. Raises
        `ValueError`, naming the field, if a value does not round-trip through JSON.

        `within` takes a SQLAlchemy, psycopg or Django session or connection. The event is then
        written to the outbox, even if no node is reachable, and is published if that transaction
        commits. In that case, the method returns the event ID. Raises `TransactionError` if there
        is no transaction or no outbox, and `ValueError` if the event exceeds a limit. The relay
        drops an event with the same ID and content as a recent one.
        """
        if within is not ...:
            return await self._write(Publication(event, id, headers), type(event), within)
        id = id or new_id()
        new = encode(event, id, headers)
        deadline = time.monotonic() + self._timeout
        with await self._admit([event], self._requests, deadline):
            stored = await self._post(new, _wire.Position, deadline)
        return Published(id, new.topic, stored.offset, stored.duplicate)

    async def publish_all(
        self,
        events: Iterable[Event | RawEvent],
        *,
        ids: Sequence[str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> list[Published]:
        """Publishes events atomically and in order. They must share a topic and fit in 1 MiB."""
        events = list(events)
        if not events:
            return []
        ids = ids or [new_id() for _ in events]
        new = [encode(event, id, headers) for event, id in zip(events, ids, strict=True)]
        topic, *others = sorted({event.topic for event in new})
        if others:
            raise ValueError(f"the events must share one topic, but use {topic} and {others[0]}")
        deadline = time.monotonic() + self._timeout
        with await self._admit(events, self._requests, deadline):
            stored = await self._post(new, _wire.Positions, deadline)
        positions = stored.events or [
            _wire.EventResult(stored.first_offset + n) for n in range(len(new))
        ]
        return [
            Published(id, topic, position.offset, position.duplicate)
            for id, position in zip(ids, positions, strict=True)
        ]

    @overload
    async def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Scheduled: ...

    @overload
    async def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: AsyncTransaction,
    ) -> str: ...

    async def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Scheduled | str:
        """Schedules an event to be published after a delay, or at a timezone-aware time.

        With `within`, the event is scheduled only if that transaction commits, and the method
        returns its ID; see `publish`. A delay then counts from this call, on this machine's clock.
        """
        if within is not ...:
            return await self._write(Publication(event, id, headers, when), type(event), within)
        id = id or new_id()
        new = encode(event, id, headers)
        if isinstance(when, datetime):
            new.deliver_at = due_time(when).isoformat()
        else:
            new.deliver_at = f"{millis(when)}ms"
        deadline = time.monotonic() + self._timeout
        with await self._admit([event], self._requests, deadline):
            stored = await self._post(new, _wire.Schedule, deadline)
        return Scheduled(id, new.topic, datetime.fromisoformat(stored.deliver_at), stored.duplicate)

    async def _write(self, publication: Publication, model: type, within: object) -> str:
        await self._schemas.offer(model)
        await publication.write(within)
        return publication.id

    async def cancel(self, id: str, *, topic: str | None = None) -> Cancelled:
        """Deletes a scheduled event, so that it is never published.

        The outcome is `too_late` if no such event is pending, for example because it was already
        due. It is `outbox_behind` if the event may still be in an outbox, where it cannot be
        cancelled. A credential can cancel only the events that it scheduled, or that its services
        emitted with a delay. If the ID exists in several topics, this raises `Refused` unless you
        pass `topic`. After `Unavailable`, the event may have been cancelled.
        """
        query = "?" + urlencode({"topic": topic}) if topic else ""
        path = f"/v1/scheduled/{quote(id, safe='')}{query}"
        try:
            result = await self._request("DELETE", path, None, _wire.CancellationResult)
        except Refused as refused:
            if refused.code != _NOT_FOUND:
                raise
            if refused.follows_unknown_outcome:
                reason = f"{id} is not pending, but an unanswered attempt may have cancelled it"
                raise Unavailable(reason) from None
            return Cancelled("too_late")
        return Cancelled(result.outcome, result.cancelled, is_outbox_behind=result.is_outbox_behind)

    async def cancel_event(
        self,
        service: str | ServiceRef,
        event: EventRef | str,
        *,
        topic: str | None = None,
        force: bool = False,
    ) -> Cancelled:
        """Cancels an event for one service, and interrupts its handler if it is running.

        Example:
            export = await client.publish(ExportRequested(user_id="7"))
            if await client.cancel_event(exports, export):
                print("it will not finish")

        `event` is the result of `publish`, or an ID with its `topic`. The ack or the cancellation
        wins, whichever commits first. Raises `Refused` if the event is unknown, or if the handler
        is not `cancellable` and the caller is not an operator of the service.

        An event with recorded steps runs again so that its handler can compensate, and the outcome
        is `cancelling`. An operator can pass `force=True` to settle it without the compensation.
        """
        return await self._cancel(service, cancellation.of_event(event, topic, force))

    async def cancel_key(
        self, service: str | ServiceRef, key: Key, *, topic: str | None = None, force: bool = False
    ) -> Cancelled:
        """Cancels all of a key's stored, unsettled events; see `cancel_event`."""
        return await self._cancel(service, cancellation.of_key(key, topic, force))

    async def _cancel(self, service: str | ServiceRef, request: _wire.Cancellation) -> Cancelled:
        if self._serves_handlers and not request.force and (handled := _tracing.handled.get()):
            _, event = handled
            # Otherwise a node without credentials would take the handler for an operator.
            request.spared = request.spared or _wire.TopicOffset(event.topic, event.offset)
        path, body = f"{_path_of(name_of_service(service))}/cancellations", _encoder.encode(request)
        result = await self._request("POST", path, body, _wire.CancellationResult, wait=_WAIT_MAX)
        return Cancelled(
            result.outcome,
            result.cancelled,
            result.was_running,
            result.refused,
            result.is_outbox_behind,
            result.in_other_cells,
            result.may_continue,
        )

    async def wait_for(
        self, service: str | ServiceRef, event: EventRef, *, timeout: Duration | None = None
    ) -> None:
        """Waits until a service has handled, skipped or dead-lettered an event.

        Example:
            placed = await client.publish(OrderPlaced(order_id="7"))
            await client.wait_for("orders", placed, timeout=2)

        Raises `Unavailable` after `timeout`, which defaults to the client's; the event is still
        stored, and will be handled. Raises `Refused` if the service does not subscribe to the
        event, and `AskedByHandler` in a handler. For a broadcast service, use `Service.wait_for`.
        """
        await self._wait_for_service(partial(name_of_service, service), event, timeout)

    async def _wait_for_service(
        self, current_name: Callable[[], str], event: EventRef, timeout: Duration | None
    ) -> None:
        """A broadcast service's name can change during the wait."""
        _refuse_in_handler(current_name())
        query = urlencode({"event": f"{event.topic}@{event.offset}"})
        deadline = time.monotonic() + (self._timeout if timeout is None else seconds(timeout))
        with await self._asks.take(deadline):
            while True:
                name = current_name()
                path = f"{_path_of(name)}/settled?{query}"
                try:
                    await self._transport.request(
                        "GET", path, None, _wire.Response, deadline=deadline, wait=_WAIT_MAX
                    )
                    return
                except Refused as refused:
                    is_replaced = refused.code == _NOT_FOUND and current_name() != name
                    if refused.code != _NOT_YET and not is_replaced:
                        raise
                    if time.monotonic() >= deadline:
                        raise Unavailable(str(refused), False) from None

    async def ask(
        self,
        service: str | ServiceRef,
        request: Request[Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Reply:
        """Publishes a request and returns the reply from `service`, direct or through a ticket.

        The request is published once, however long the wait takes. A retry with the same `id`
        returns the same reply without running the handler again, for up to ten minutes after that
        reply. `timeout` defaults to the client's.

        After an `AskError`, such as `AskTimeout`, `NoReply`, `RequestFailed` or `DeadLettered`, the
        event is stored. `TooManyRequests` means that this caller has too many open requests. Inside
        a handler, this raises `AskedByHandler`, because waiting handlers could tie up every worker.
        """
        id, name = id or new_id(), name_of_service(service)
        _refuse_in_handler(name)
        new = encode(request, id, headers)
        limit = self._timeout if timeout is None else seconds(timeout)
        end = time.monotonic() + limit
        with await self._admit([request], self._asks, end + _WAIT_MARGIN):
            answer = await self._post(new, _wire.Answer, end + _WAIT_MARGIN, reply_from=name)
            stored = _StoredRequest(name, new.topic, answer.offset, id)
            if answer.outcome == "pending" and time.monotonic() < end:
                answer = await self._wait(stored, end)
        return _reply_of(answer, type(request), stored, limit)

    async def wait_for_reply(
        self,
        service: str | ServiceRef,
        request_type: type[Request[Reply]],
        *,
        id: str,
        offset: int,
        timeout: Duration | None = None,
    ) -> Reply:
        """Waits for the reply to a stored request, without publishing anything.

        Pass an `AskTimeout`'s `event_id` and `offset` as `id` and `offset`. They may come from
        another process with the same credential. Returns and raises the same as `ask`.
        """
        name = name_of_service(service)
        _refuse_in_handler(name)
        stored = _StoredRequest(name, declaration_of(request_type).topic, offset, id)
        limit = self._timeout if timeout is None else seconds(timeout)
        end = time.monotonic() + limit
        with await self._asks.take(end + _WAIT_MARGIN):
            answer = await self._wait(stored, end)
        return _reply_of(answer, request_type, stored, limit)

    async def _wait(self, request: _StoredRequest, end: float) -> _wire.Answer:
        """Waits by the position of the request, until it has an answer or `end` has passed."""
        route = f"{_path_of_events(request.topic)}/{request.offset}/reply"

        def path() -> str:
            return route + _wait_query({"reply_from": request.service, "id": request.id}, end)

        try:
            while True:
                answer = await self._transport.request(
                    "GET", path, None, _wire.Answer, deadline=end + _WAIT_MARGIN, wait=_WAIT_MAX
                )
                if answer.outcome != "pending" or time.monotonic() >= end:
                    return answer
        except Unavailable as error:
            reason = "no node returned its reply in time"
            raise AskTimeout(request.id, request.offset, reason) from error
        except Refused as error:
            reason = f"the wait for its reply was rejected: {error}"
            raise AskError(request.id, request.offset, reason) from error

    @overload
    async def start_workflow(
        self,
        service: str | ServiceRef,
        event: Request[Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: AsyncTransaction = ...,
    ) -> RunHandle[Reply]: ...

    @overload
    async def start_workflow(
        self,
        service: str | ServiceRef,
        event: Event,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: AsyncTransaction = ...,
    ) -> RunHandle[Any]: ...

    async def start_workflow(
        self,
        service: str | ServiceRef,
        event: Event,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> RunHandle[Any]:
        """Publishes a workflow's start event, and returns a handle to its run.

        Example:
            run = await client.start_workflow(approval, Claim(claim_id="7"), id="claim-7")
            await run.signal(Decide(claim_id="7", is_approved=True))
            print(await run.result(timeout=60))

        `id` becomes the run's ID, and must be unique within the topic. Starting is idempotent: the
        same ID names the same run while it is open, and for `keep_for` afterwards. Raises
        `ValueError` if the event has no key, and `IdInUse` if another has recently used the ID.

        With `within`, the run starts only if that transaction commits; see `publish`. The handle
        finds it once the outbox has relayed the event.
        """
        run = RunRef.of_start(name_of_service(service), event, id)
        if within is not ...:
            headers = self._with_caller(headers)
        await self.publish(event, id=run.id, headers=headers, within=within)
        return RunHandle(self, run)

    def _with_caller(self, headers: Mapping[str, str] | None) -> Mapping[str, str] | None:
        """An outbox doesn't know who wrote a row, so a start event there names its caller."""
        credential = self._transport.nodes.access().credential
        return {CALLER_HEADER: credential, **(headers or {})} if credential else headers

    @overload
    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Request[Reply]], key: Key, id: str
    ) -> RunHandle[Reply]: ...

    @overload
    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Event], key: Key, id: str
    ) -> RunHandle[Any]: ...

    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Event], key: Key, id: str
    ) -> RunHandle[Any]:
        """Returns a handle to an existing run, without sending a request."""
        return RunHandle(self, RunRef(name_of_service(service), start_type, text_of_key(key), id))

    async def _read_run(self, run: RunRef, timeout: Duration | None) -> _wire.RunResult:
        """Waits until the run has finished or the timeout has passed."""
        limit = self._timeout if timeout is None else seconds(timeout)
        if limit > 0:
            _refuse_in_handler(run.service)
        end = time.monotonic() + limit
        deadline = end + (_WAIT_MARGIN if limit > 0 else self._timeout)
        get = partial(self._transport.request, "GET", deadline=deadline, wait=_WAIT_MAX)

        def path() -> str:
            query = _wait_query({"key": run.key, "id": run.id}, end)
            return f"{_path_of(run.service)}/run/result{query}"

        with await (self._asks if limit > 0 else self._requests).take(deadline):
            while True:
                try:
                    found = await get(path, None, _wire.RunResult)
                except Refused as refused:
                    if refused.code != _NOT_FOUND:
                        raise
                    raise RunNotFound(run.key, run.id, f"was not found: {refused}") from None
                if found.status in ("completed", "failed", "cancelled") or time.monotonic() >= end:
                    return found

    @overload
    async def state(
        self, service: ServiceRef[State], key: Key, *, after: Published | None = None
    ) -> State | None: ...

    @overload
    async def state(self, service: str, key: Key, *, after: Published | None = None) -> Any: ...

    async def state(
        self, service: str | ServiceRef, key: Key, *, after: Published | None = None
    ) -> Any:
        """Returns a key's committed state, or `None` if it has none.

        Given a `Service`, this returns its state type or raises `UnreadableState`. Given a service
        name, it returns plain JSON. With `after`, the read waits until that event is settled. You
        can pass a composite key as a tuple.
        """
        stored = await self._read_state(name_of_service(service), text_of_key(key), after)
        return self._decode_state(service, stored.version, stored.state)

    @overload
    def states(
        self, service: ServiceRef[State], prefix: Key = "", *, limit: int | None = None
    ) -> AsyncIterator[tuple[str, State | None]]: ...

    @overload
    def states(
        self, service: str, prefix: Key = "", *, limit: int | None = None
    ) -> AsyncIterator[tuple[str, Any]]: ...

    def states(
        self, service: str | ServiceRef, prefix: Key = "", *, limit: int | None = None
    ) -> AsyncIterator[tuple[str, Any]]:
        """Yields the keys that start with `prefix` in order, each with its state; see `state`.

        Example:
            async for key, order in client.states(orders, prefix=("acme",)):
                print(tidings.split_key(key), order)

        A tuple matches the leading fields of composite keys. A key that has only timers or entries
        has the state `None`. Pages are fetched lazily, so the result is not a consistent snapshot.
        """
        return self._states(service, prefix, limit)

    async def _states(
        self, service: str | ServiceRef, prefix: Key, limit: int | None
    ) -> AsyncGenerator[tuple[str, Any]]:
        route, text = f"{_path_of_state(service)}/keys", text_of_prefix(prefix)
        n_left = sys.maxsize if limit is None else limit
        cursor: str | None = ""
        while cursor is not None and n_left > 0:
            query = {"prefix": text, "cursor": cursor, "limit": min(n_left, PAGE_ITEMS_MAX)}
            page = await self._request("GET", f"{route}?{urlencode(query)}", None, _wire.KeyPage)
            cursor, n_left = page.cursor, n_left - len(page.keys)
            for it in page.keys:
                yield it.key, self._decode_state(service, it.version, it.state)

    def map(
        self, service: str | ServiceRef, key: Key, map: Map[Name, Value]
    ) -> MapReader[Name, Value]:
        """Reads the committed entries of a key: `await client.map(sellers, "7", OPEN).len()`."""
        fetch = partial(self._read_entries, name_of_service(service), text_of_key(key), map.name)
        return MapReader(map, fetch)

    @overload
    async def state_with_entries(
        self,
        service: ServiceRef[State],
        key: Key,
        map: Map[Name, Value],
        **selection: Unpack[Range[Name]],
    ) -> StateWithEntries[Name, Value, State]: ...

    @overload
    async def state_with_entries(
        self, service: str, key: Key, map: Map[Name, Value], **selection: Unpack[Range[Name]]
    ) -> StateWithEntries[Name, Value, Any]: ...

    async def state_with_entries(
        self,
        service: str | ServiceRef,
        key: Key,
        map: Map[Name, Value],
        **selection: Unpack[Range[Name]],
    ) -> StateWithEntries[Name, Value, Any]:
        """Reads a key's state and a range of its entries as one consistent snapshot.

        Returns one page, of up to 1,000 entries or about 256 KiB.
        """
        query = map._query(selection)
        limit = PAGE_ITEMS_MAX if query.limit is None else query.limit
        query.with_state, query.limit = True, max(1, min(limit, PAGE_ITEMS_MAX))
        page = await self._read_entries(name_of_service(service), text_of_key(key), map.name, query)
        stored = page.state
        return StateWithEntries(
            self._decode_state(service, stored.version, stored.value) if stored else None,
            [(map._name_of(it.name), map._load(it).state) for it in page.entries[:limit]],
            n_entries=page.count,
            has_more=page.more or len(page.entries) > limit,
        )

    @overload
    def history(
        self, service: ServiceRef[State], key: Key, history: History[Value]
    ) -> HistoryReader[Value, State]: ...

    @overload
    def history(
        self, service: str, key: Key, history: History[Value]
    ) -> HistoryReader[Value, Any]: ...

    def history(
        self, service: str | ServiceRef, key: Key, history: History[Value]
    ) -> HistoryReader[Value, Any]:
        """Reads or watches a key's changes: `await client.history(auctions, "7", BIDS).range()`."""
        return HistoryReader(history, partial(self._open_key, service, key))

    @overload
    def watch(
        self, service: ServiceRef[State], key: Key, *, after: str | int | None = None
    ) -> AsyncGenerator[StateUpdate[State]]: ...

    @overload
    def watch(
        self, service: str, key: Key, *, after: str | int | None = None
    ) -> AsyncGenerator[StateUpdate[Any]]: ...

    def watch(
        self, service: str | ServiceRef, key: Key, *, after: str | int | None = None
    ) -> AsyncGenerator[StateUpdate[Any]]:
        """Yields a key's current state, and then its latest state whenever that changes.

        Example:
            async for update in client.watch(auctions, "7"):
                print(update.state)

        It may skip intermediate states, but never yields an older one. It resumes and ends like
        `HistoryReader.watch`, which also yields every change.
        """
        return self._open_key(service, key).watch(after, None)

    def _open_key(self, service: str | ServiceRef, key: Key) -> KeyReader:
        state_type = _state_type_of(service)
        return KeyReader(
            _path_of_state(service),
            text_of_key(key),
            self._request,
            self._watchers,
            state_type.adapter if state_type else None,
            partial(self._decode_state, service),
        )

    def _decode_state(
        self, service: str | ServiceRef, version: int | None, stored: msgspec.Raw
    ) -> Any:
        if version is None or not stored:
            return None
        state_type = _state_type_of(service)
        if state_type is None:
            return json.loads(bytes(stored))
        if version > state_type.version:
            report = _wire.OldReader(version, state_type.version)
            self._old_reader_reports.send(_path_of_state(service), report)
        return state_type.decode(version, bytes(stored))

    async def _read_state(self, service: str, key: str, after: Published | None) -> _wire.KeyState:
        query = {"key": key} | ({"after": f"{after.topic}@{after.offset}"} if after else {})
        path = _path_of(service)
        deadline = time.monotonic() + self._timeout
        get = partial(
            self._transport.request, "GET", deadline=deadline, wait=_WAIT_MAX if after else 0
        )
        with await (self._asks if after else self._requests).take(deadline):
            while True:
                try:
                    return await get(f"{path}/state?{urlencode(query)}", None, _wire.KeyState)
                except Refused as refused:
                    if refused.code == _NOT_FOUND:
                        # A misspelled service has the same code as a key without a state.
                        await get(path, None, _wire.Response)
                        return _wire.KeyState()
                    if refused.code != _NOT_YET:
                        raise
                    if deadline < time.monotonic() + _WAIT_MAX:
                        raise Unavailable(str(refused), False) from None

    async def _read_entries(
        self,
        service: str,
        key: str,
        map: str,
        query: _wire.EntryQuery,
        timeout: float | None = None,
    ) -> _wire.EntryPage:
        body = _encoder.encode(replace(query, key=key, map=map))
        path = f"{_path_of_state(service)}/entries"
        return await self._request("POST", path, body, _wire.EntryPage, timeout)

    async def _read_stored_time(
        self, service: str, event: _wire.Delivery, timeout: float
    ) -> datetime:
        """Raises `Unstorable` if the event is gone, since no later attempt could find it."""
        query = urlencode({"event": f"{event.topic}@{event.offset}"})
        path = f"{_path_of(service)}/stored-time?{query}"
        try:
            found = await self._request("GET", path, None, _wire.StoredTime, timeout)
        except Refused as refused:
            if refused.code == _NOT_FOUND:
                raise Unstorable(f"the stored time cannot be read: {refused}") from None
            raise
        return datetime.fromtimestamp(found.stored_ms / 1000, UTC)

    async def _read_answers(
        self, service: str, ended: EndedAsk, start: int, timeout: float
    ) -> _wire.AnswersPage:
        """Raises `Unstorable` if the ask is gone, since no later attempt could read its answers."""
        late = {"late_from": ended.late.start, "late_to": ended.late.end} if ended.late else {}
        path = f"{_path_of(service)}/asks/{ended.ask}/answers?{urlencode({'from': start, **late})}"
        try:
            return await self._request("GET", path, None, _wire.AnswersPage, timeout)
        except Refused as refused:
            if refused.code == _ASK_GONE:
                raise Unstorable(f"the answers cannot be read: {refused}") from None
            raise

    async def _read_activation(
        self, service: str, token: str, page: str, timeout: float
    ) -> _wire.ActivationPage:
        body = _encoder.encode(_wire.ActivationPageRequest(token, page))
        path = f"{_path_of(service)}/activation"
        # The answers of one ask can make a page many MiB, so a slow node need not be a hung one.
        return await self._request("POST", path, body, _wire.ActivationPage, timeout, timeout / 2)

    async def _request(
        self,
        method: str,
        path: str,
        body: bytes | None,
        expected: type[Body],
        timeout: float | None = None,
        wait: float = 0,
    ) -> Body:
        deadline = time.monotonic() + (timeout or self._timeout)
        with await self._requests.take(deadline):
            return await self._transport.request(
                method, path, body, expected, deadline=deadline, wait=wait
            )

    async def _admit(
        self, events: Sequence[Event | RawEvent], slots: Slots, deadline: float
    ) -> AbstractContextManager[None]:
        """Registers the schemas of the events, and takes one of the slots."""
        try:
            for model in set(map(type, events)) - self._schemas.published:
                if issubclass(model, Event):
                    await self._schemas.register_publisher(model, deadline)
        except Unavailable as error:
            raise Unavailable(f"no event was sent; for its schema, {error}", False) from None
        return await slots.take(deadline)

    async def _post(
        self,
        new: _wire.NewEvent | list[_wire.NewEvent],
        expected: type[Body],
        deadline: float,
        reply_from: str | None = None,
    ) -> Body:
        headers = _tracing.headers_of_request()
        if isinstance(new, list):
            topic, body = new[0].topic, _encoder.encode_lines(new)
            headers["content-type"] = "application/x-ndjson"
        else:
            topic, body = new.topic, _encoder.encode(new)
        check_size(body)
        route, end = _path_of_events(topic), deadline - _WAIT_MARGIN
        head = _wire.ClientHead(
            "publish",
            topic=topic,
            batch=isinstance(new, list),
            traceparent=headers.get("traceparent"),
            tracestate=headers.get("tracestate"),
            reply_from=reply_from,
        )
        path = (
            (lambda: route + _wait_query({"reply_from": reply_from}, end)) if reply_from else route
        )
        frame = (lambda: replace(head, wait_ms=_wait_ms(end))) if reply_from else head
        post = partial(
            self._transport.request, "POST", deadline=deadline, wait=_WAIT_MAX if reply_from else 0
        )
        try:
            try:
                return await post(path, body, expected, headers=headers, head=frame)
            except Refused as refused:
                if refused.code != _NO_TOPIC:
                    raise
            await post("/v1/topics", _encoder.encode({"name": topic}), _wire.Response)
            return await post(path, body, expected, headers=headers, head=frame)
        except Unavailable as error:
            error.event_ids = [it.id for it in (new if isinstance(new, list) else [new]) if it.id]
            raise


def _state_type_of(service: str | ServiceRef) -> StateType | None:
    return None if isinstance(service, str) else service.state_type


def _path_of(service: str) -> str:
    return f"/v1/services/{quote(service, safe='')}"


def _path_of_state(service: str | ServiceRef) -> str:
    return f"{_path_of(name_of_service(service))}/state"


@lru_cache(maxsize=1024)
def _path_of_events(topic: str) -> str:
    return f"/v1/topics/{quote(topic, safe='')}/events"


def _refuse_in_handler(service: str) -> None:
    if _tracing.handled.get():
        raise AskedByHandler(
            f"a handler cannot ask {service}: two services waiting for each other would deadlock; "
            "use cx.ask, or emit an event"
        )


def _wait_query(fields: Mapping[str, str], end: float) -> str:
    """The query of the next part of a wait."""
    return "?" + urlencode({**fields, "wait_ms": _wait_ms(end)})


def _wait_ms(end: float) -> int:
    return millis(min(_WAIT_MAX, end - time.monotonic()))


def _reply_of(
    answer: _wire.Answer, request_type: type[Request[Reply]], request: _StoredRequest, limit: float
) -> Reply:
    """Decodes the reply, or raises the error of the outcome."""
    id, offset, service = request.id, request.offset, request.service
    match answer.outcome:
        case "replied":
            try:
                reply: Reply = decode_reply(request_type, bytes(answer.reply))
            except ValueError as error:
                reason = f"its reply cannot be decoded: {describe(error)}"
                raise AskError(id, offset, reason) from error
            return reply
        case "pending":
            raise AskTimeout(id, offset, f"{service} did not reply within {limit:g} s")
        case "no_reply":
            raise NoReply(id, offset, f"{service} settled it without a reply")
        case "expired":
            raise AskExpired(id, offset, f"nobody answered the ticket from {service} in time")
        case "dead_letter":
            raise DeadLettered(id, offset, f"it was dead-lettered by {service}: {answer.error}")
        case "failed":
            raise RequestFailed(id, offset, f"it failed in {service}: {answer.error}")
        case "cancelled":
            raise AskCancelled(id, offset, f"it was cancelled for {service}")
        case other:
            raise AskError(id, offset, f"its reply is unavailable: {answer.error or other}")
