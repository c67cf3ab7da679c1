"""Keeps the events of a test in memory, and calls their handlers in the thread of the test."""

import asyncio
from base64 import b64encode
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from time import monotonic, time
from typing import Any, NoReturn, TypeVar, cast, overload

import msgspec
from asgiref.sync import async_to_sync, sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.test import TestCase
from msgspec.structs import replace

from .. import _django, cancellation
from .._call import Caller
from .._postgres import with_django
from .._postgres.outbox import to_rows
from .._protocol import KEYED_TOPIC_PREFIX, KEYED_TYPE_PREFIX
from .._row import Row
from .._step_testing import MemoryHost, StepProbe
from .._wire import Cancellation, Delivery, NewEvent, Outcome, StoredState, TopicOffset
from .._workflow.memory import MemoryKey
from ..cancellation import Cancelled, EventRef
from ..client import Published, Scheduled, ServiceRef, name_of_service
from ..cx import Scope
from ..duration import Duration, due_time
from ..errors import IdInUse, Refused, ServiceError
from ..event import Event, RawEvent, Request, declaration_of, decode_reply, encode, new_id
from ..failure import Fatal, Skip, StepCancelled, StepRetry
from ..key import Key, text_of_key
from ..run_handle import BlockingRunHandle, RunHandle, RunRef
from ..service import Service
from ..ticket import made_up_text
from . import _clients
from ._database import Database
from ._discovery import find_services

_Event = TypeVar("_Event", bound=Event)
_Reply = TypeVar("_Reply")

# More calls than this in one `deliver` mean that handlers emit in a cycle.
_CALLS_MAX = 10_000


class _Released(Exception):
    """The handler has crashed after a step, which rolls its transaction back."""


@dataclass(slots=True, eq=False)
class _Record:
    event: NewEvent
    offset: int
    # The connection, until its transaction has committed.
    db: Any = None
    handled_by: set[str] = field(default_factory=set)
    cancelled_for: set[str] = field(default_factory=set)
    # The steps of each service, which outlast a call that has failed.
    hosts: dict[str, MemoryHost] = field(default_factory=dict)
    time: datetime = field(default_factory=lambda: datetime.now(UTC))

    def note_commit(self) -> None:
        self.db = None

    @property
    def is_kept(self) -> bool:
        """Django drops the hooks of a transaction or a savepoint that is rolled back."""
        return self.db is None or any(it[1] == self.note_commit for it in self.db.run_on_commit)


class CapturedEvents:
    """The events captured from the shared clients, `publish_on_commit` and the handlers it calls.

    An event published in a transaction counts unless that transaction or its savepoint was rolled
    back.
    """

    def __init__(self, crash_after_each_step: bool = False) -> None:
        self._step_probe = StepProbe(crash_after_each_step)
        self._records: list[_Record] = []
        self._rows: dict[str, dict[str, Row]] = defaultdict(dict)
        self._runs: dict[tuple[str, str], MemoryKey] = {}
        self._client = _Client(self)
        self._async_client = _AsyncClient(self._client)

    def published(self, model: type[_Event]) -> list[_Event]:
        """Returns the events of a type in order, excluding scheduled ones."""
        return self._decode(model, is_scheduled=False)

    def scheduled(self, model: type[_Event]) -> list[_Event]:
        """The events of a type that were scheduled, or emitted with a delay, and not cancelled."""
        return self._decode(model, is_scheduled=True)

    def step_calls(self, name: str) -> int:
        """Returns how many times steps with this name were called. Replays do not count."""
        return self._step_probe.calls[name]

    def fail_step(self, name: str, *, times: int, error: Exception | None = None) -> None:
        """Fails a step's next calls; see `TestNode.fail_step`. Each `deliver` is one attempt."""
        self._step_probe.fail(name, times, None, error)

    def deliver(self, *services: Service[Any]) -> None:
        """Runs the handlers for the published events, and then for the events that they emit.

        Defaults to all of the project's services. Each service receives each event once, as with
        `handle`. After an exception, the next `deliver` retries that event with its recorded steps.
        """
        chosen = services or find_services().values()
        index = n_calls = 0
        while index < len(self._records):
            record, index = self._records[index], index + 1
            event = record.event
            if event.deliver_at or not record.is_kept:
                continue
            for service in chosen:
                is_new = service.name not in record.handled_by | record.cancelled_for
                if is_new and service._plan.find(event.topic, event.type):
                    n_calls += 1
                    if n_calls > _CALLS_MAX:
                        raise ServiceError(
                            f"the handlers are still emitting after {_CALLS_MAX} calls"
                        )
                    try:
                        self._call(service, record)
                    except StepCancelled:
                        record.cancelled_for.add(service.name)

    @overload
    def handle(self, service: Service[Any], event: Request[_Reply]) -> _Reply: ...

    @overload
    def handle(self, service: Service[Any], event: Event | RawEvent) -> Any: ...

    def handle(self, service: Service[Any], event: Event | RawEvent) -> Any:
        """Calls an event's handler and its hooks, and returns the reply or `None`.

        The handler runs in the test's transaction, even if it is an `async def`. If it raises, the
        exception propagates, and with a `Database` its changes are rolled back. Otherwise its
        `on_commit` hooks run. Keyed state lasts until the test ends. Timers, answers to `cx.ask`,
        resources and retries require a `live_node`.
        """
        record = _Record(encode(event, new_id(), None), len(self._records))
        return self._reply(service, record, type(event))

    def _decode(self, model: type[_Event], is_scheduled: bool) -> list[_Event]:
        declared = declaration_of(model)
        return [
            model.model_validate_json(bytes(it.data))
            for it in (record.event for record in self._records if record.is_kept)
            if (it.topic, it.type) == (declared.topic, declared.type)
            and bool(it.deliver_at) == is_scheduled
        ]

    def _add(self, event: NewEvent) -> _Record:
        """Raises `ValueError` for an event that a node would refuse."""
        to_rows([event])
        self._records.append(_Record(event, len(self._records)))
        return self._records[-1]

    def _find(self, event: NewEvent) -> _Record | None:
        """The earlier event with the same ID, type and key, which makes this one a duplicate."""
        same = (record for record in self._records if record.is_kept)
        return next((record for record in same if _is_repeat(event, record.event)), None)

    def _check_ids(self, events: Sequence[NewEvent]) -> None:
        """Raises `IdInUse` for a publish that a node would reject."""
        earlier = [record.event for record in self._records if record.is_kept]
        for event in events:
            same_id = [other for other in earlier if _id_of(other) == _id_of(event)]
            if same_id and not any(_is_repeat(event, other) for other in same_id):
                reason = f"the ID {event.id!r} is in use by an event with another type or key"
                raise IdInUse(reason, 409, "T0147")
            earlier.append(event)

    def _reply(self, service: Service[Any], record: _Record, model: type) -> Any:
        delivery, outcome = self._call(service, record)
        reply = outcome.reply
        if outcome.outcome == "ack" and (runs := self._runs_of(service, delivery)):
            reply = runs.reply_to(delivery, outcome.turn)
        return decode_reply(model, bytes(reply)) if reply else None

    def _runs_of(self, service: Service[Any], delivery: Delivery) -> MemoryKey | None:
        """The runs of the event's key, if it starts or signals a workflow."""
        handler = service._plan.find(delivery.topic, delivery.type)
        if handler is None or not handler.workflow_role:
            return None
        if not delivery.key:
            raise Fatal(f"{delivery.type} belongs to a workflow, so the event needs a key")
        return self._runs.setdefault((service.name, delivery.key), MemoryKey(service._plan))

    def _cancel(self, service: Service[Any], request: Cancellation) -> Cancelled:
        """Acts as for a publisher, who can cancel only the events of `cancellable` handlers."""
        if service._plan.workflows:
            raise ServiceError(f"{service.name} has workflows, so cancelling needs a live_node")
        chosen = [it for it in self._records if it.is_kept and _is_meant(it, request)]
        is_single = request.key is None
        if is_single and not chosen:
            raise Refused(f"{request.topic} has no such event", 404)
        n_cancelled = n_refused = 0
        is_cancelling = False
        for record in chosen:
            handler = service._plan.find(record.event.topic, record.event.type)
            is_spared = request.spared == TopicOffset(record.event.topic, record.offset)
            if handler is None or is_spared or service.name in record.handled_by:
                continue
            if not handler.options.get("cancellable"):
                n_refused += 1
            elif service.name in record.cancelled_for:
                n_cancelled += is_single
            elif (host := record.hosts.get(service.name)) and host.records and not request.force:
                # The next `deliver` lets the handler compensate.
                n_cancelled += is_single or not host.is_cancelling
                host.is_cancelling = is_cancelling = True
            else:
                record.cancelled_for.add(service.name)
                n_cancelled += 1
        if is_single and n_refused:
            raise Refused(f"this handler of {service.name} is not cancellable", 403)
        if is_cancelling:
            return Cancelled("cancelling", n_cancelled, False, n_refused)
        return Cancelled("cancelled" if n_cancelled else "too_late", n_cancelled, False, n_refused)

    def _call(self, service: Service[Any], record: _Record) -> tuple[Delivery, Outcome]:
        new_host = MemoryHost(f"{service.name}\n{record.event.id}", self._step_probe)
        host = record.hosts.setdefault(service.name, new_host)
        while True:
            delivery = _delivery_of(record, has_steps=bool(host.records))
            with suppress(_Released):
                outcome = self._attempt(service, delivery, host)
                if key := outcome.copy_to_key:
                    delivery = _keyed_copy_of(delivery, service, key)
                    outcome = self._attempt(service, delivery, host)
                record.handled_by.add(service.name)
                return delivery, outcome

    def _attempt(self, service: Service[Any], delivery: Delivery, host: MemoryHost) -> Outcome:
        database = service._plan.database
        if database and not isinstance(database, Database):
            raise ServiceError(f"{service.name} has a database outside Django; use live_node")
        using = database.using if isinstance(database, Database) else DEFAULT_DB_ALIAS
        with (
            TestCase.captureOnCommitCallbacks(using=using, execute=True),
            transaction.atomic(using) if database else nullcontext(),
            with_django.closed_to_steps(connections[using]) if database else nullcontext(),
        ):
            db = connections[using] if database else None
            outcome = async_to_sync(self._call_handler)(service, delivery, db, host)
            if db and outcome.outcome == "skip":
                db.set_rollback(True)
            elif db:
                db.validate_no_broken_transaction()
            for emitted in outcome.emit or ():
                self._add(_emitted_event(emitted, delivery, service))
        return outcome

    async def _call_handler(
        self, service: Service[Any], delivery: Delivery, db: object, host: MemoryHost
    ) -> Outcome:
        plan, caller = service._plan, Caller(service._plan)
        handler = caller.handler_of(delivery)
        if handler is None:
            raise ServiceError(f"{plan.name} has no handler for {delivery.type}")
        clients: Any = (self._async_client, self._client)
        scope = Scope(
            plan.name, clients, time() - monotonic(), plan.handles_timer, None, set(), db, _reraise
        )
        row = None
        if (version := plan.state_version) is not None:
            empty = Row(delivery.key, StoredState(version))
            row = self._rows[plan.name].setdefault(delivery.key, empty)
        if runs := self._runs_of(service, delivery):
            delivery.activation = runs.activation_for(delivery)
        token = _django.current_thread.set(_ThreadOfTest())
        try:
            [outcome] = await caller.call(handler, [delivery], scope, row, host)
        finally:
            _django.current_thread.reset(token)
        if row and version is not None:
            row.apply(outcome, version)
        if runs and outcome.outcome == "ack":
            runs.commit(delivery, outcome.turn, host.records)
        if outcome.outcome == "release":
            raise _Released
        if outcome.outcome not in ("ack", "skip"):
            raise ServiceError(f"{plan.name} reports {outcome.outcome}: {outcome.error}")
        return outcome


@contextmanager
def capture_events(*, crash_after_each_step: bool = False) -> Iterator[CapturedEvents]:
    """Captures events in memory, so tests can run without a node or a PostgreSQL outbox.

    Example:
        class OrderTests(django.test.TestCase):
            def test_an_order_is_billed(self):
                with capture_events() as events:
                    self.client.post("/orders", {"customer": "ada", "cents": 950})
                    self.assertEqual(len(events.published(OrderPlaced)), 1)
                    events.deliver()
                self.assertEqual(Invoice.objects.count(), 1)

    `client.ask` calls the handler immediately. Reading a state through a client needs a
    `live_node`. A workflow starts and receives signals, but its sleeps, asks, queued runs and
    result need one too.

    Steps are kept in memory. With `crash_after_each_step`, a handler is interrupted after each
    recorded step and called again, which exposes side effects outside steps.
    """
    events = CapturedEvents(crash_after_each_step)
    with _clients.replaced(events._client, events._async_client):
        yield events


class _Client:
    """Has the methods of `tidings.Client` that need no node."""

    def __init__(self, events: CapturedEvents) -> None:
        self._events = events

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"client.{name} needs a node; use live_node, not capture_events")

    def _of_process(self) -> "_AsyncClient":
        return _AsyncClient(self)

    def record_on_commit(self, event: NewEvent, using: str | None) -> None:
        if not self._events._find(event):
            record = self._events._add(event)
            record.db = connections[using or DEFAULT_DB_ALIAS]
            record.db.on_commit(record.note_commit)

    def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Published | str:
        id = id or new_id()
        if within is ...:
            return self.publish_all([event], ids=[id], headers=headers)[0]
        self._record_within(encode(event, id, headers), within)
        return id

    def _record_within(self, event: NewEvent, within: object) -> None:
        alias = with_django.alias_of(within)
        with_django.require_transaction(connections[alias])
        self.record_on_commit(event, alias)

    def publish_all(
        self,
        events: Iterable[Event | RawEvent],
        *,
        ids: Sequence[str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> list[Published]:
        events, results = list(events), []
        ids = ids or [new_id() for _ in events]
        encoded = [encode(event, id, headers) for event, id in zip(events, ids, strict=True)]
        self._events._check_ids(encoded)
        for new, id in zip(encoded, ids, strict=True):
            earlier = self._events._find(new)
            offset = self._events._records.index(earlier or self._events._add(new))
            results.append(Published(id, new.topic, offset, earlier is not None))
        return results

    def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Scheduled | str:
        when = due_time(when)
        id = id or new_id()
        new = encode(event, id, headers)
        new.deliver_at = when.isoformat()
        if within is not ...:
            self._record_within(new, within)
            return id
        self._events._check_ids([new])
        if not (earlier := self._events._find(new)):
            self._events._add(new)
        return Scheduled(id, new.topic, when, earlier is not None)

    def cancel(self, id: str, *, topic: str | None = None) -> Cancelled:
        for record in self._events._records:
            event = record.event
            if event.deliver_at and event.id == id and topic in (None, event.topic):
                # `deliver` may be walking through the list, so the record keeps its place.
                record.event = NewEvent(event.topic, "", deliver_at=event.deliver_at)
                return Cancelled("cancelled", 1)
        return Cancelled("too_late")

    def cancel_event(
        self,
        service: str | ServiceRef,
        event: EventRef | str,
        *,
        topic: str | None = None,
        force: bool = False,
    ) -> Cancelled:
        return self._cancel(service, cancellation.of_event(event, topic, force))

    def cancel_key(
        self, service: str | ServiceRef, key: Key, *, topic: str | None = None, force: bool = False
    ) -> Cancelled:
        return self._cancel(service, cancellation.of_key(key, topic, force))

    def _cancel(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        return self._events._cancel(_find_service(service), request)

    def ask(
        self,
        service: str | ServiceRef,
        request: Request[Any],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        asked = _find_service(service)
        record = self._events._add(encode(request, id or new_id(), headers))
        return self._events._reply(asked, record, type(request))

    def start_workflow(
        self, service: str | ServiceRef, event: Event, *, id: str | None = None, **options: Any
    ) -> BlockingRunHandle[Any]:
        run = RunRef.of_start(name_of_service(service), event, id)
        self.publish(event, id=run.id, **options)
        return self.workflow_run(service, run.start_type, run.key, run.id)

    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Event], key: Key, id: str
    ) -> BlockingRunHandle[Any]:
        run = RunRef(name_of_service(service), start_type, text_of_key(key), id)
        return BlockingRunHandle(cast(Any, self), run)

    def _read_run(self, run: RunRef, timeout: Duration | None) -> NoReturn:
        raise ServiceError("reading a run needs a node; use live_node, not capture_events")

    def close(self) -> None:
        pass


class _AsyncClient:
    def __init__(self, client: _Client) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return sync_to_async(getattr(self._client, name))

    async def _read_stored_time(self, service: str, event: Delivery, timeout: float) -> datetime:
        return datetime.fromisoformat(event.time)

    async def start_workflow(self, *arguments: Any, **options: Any) -> RunHandle[Any]:
        started = await sync_to_async(self._client.start_workflow)(*arguments, **options)
        return RunHandle(cast(Any, self), started._run)

    def workflow_run(self, *arguments: Any, **options: Any) -> RunHandle[Any]:
        return RunHandle(cast(Any, self), self._client.workflow_run(*arguments, **options)._run)


class _ThreadOfTest(_django.PinnedThread):
    """Below `async_to_sync`, `sync_to_async` runs in the thread of the test."""

    def call(self, handler: Callable[..., object], *arguments: object) -> Future[object]:
        running = sync_to_async(lambda: handler(*arguments))()
        return asyncio.run_coroutine_threadsafe(running, asyncio.get_running_loop())


def _find_service(service: str | ServiceRef) -> Service[Any]:
    name = name_of_service(service)
    found = service if isinstance(service, Service) else find_services().get(name)
    if found is None:
        raise ServiceError(f"{name} is not a service in this project")
    return found


def _is_meant(record: _Record, request: Cancellation) -> bool:
    event = record.event
    if event.deliver_at or request.topic not in (None, event.topic):
        return False
    if request.key is None:
        return record.offset == request.offset or event.id == request.id
    return event.key == request.key


def _id_of(event: NewEvent) -> tuple[object, ...]:
    """An ID with its scope. A cancelled event has no ID."""
    source = next((value for name, value in event.headers or () if name == "source"), "")
    return event.topic, bool(event.deliver_at), source, event.id


def _is_repeat(event: NewEvent, other: NewEvent) -> bool:
    is_alike = (event.type, event.key or "") == (other.type, other.key or "")
    return is_alike and _id_of(event) == _id_of(other)


def _emitted_event(encoded: msgspec.Raw, cause: Delivery, service: Service[Any]) -> NewEvent:
    """Stands in for the node, with a random ID and the headers that handlers read."""
    event = msgspec.json.decode(encoded, type=NewEvent)
    own = {name.lower() for name, _ in event.headers or ()}
    if reserved := own & {"causationid", "source", "causationrounds", "chosenid"}:
        raise ValueError(f"the header {min(reserved)} is set by tidings")
    propagated = ("traceparent", "tracestate", "correlationid", *service._plan.propagate)
    inherited = {name.lower() for name in propagated} - own
    event.id = event.id or new_id()
    event.headers = [("causationid", cause.id), ("source", service.name), *(event.headers or ())]
    event.headers += [header for header in cause.headers if header[0].lower() in inherited]
    if event.deliver_at:
        event.deliver_at = due_time(int(event.deliver_at.removesuffix("ms")) / 1000).isoformat()
    return event


def _delivery_of(record: _Record, has_steps: bool) -> Delivery:
    event = record.event
    return Delivery(
        token=f"{event.topic}@{record.offset}",
        topic=event.topic,
        offset=record.offset,
        id=event.id or "",
        type=event.type,
        key=event.key or "",
        time=record.time.isoformat(),
        has_steps=has_steps,
        headers=tuple(event.headers or ()),
        data=event.data,
        data_base64=None if event.data_base64 is None else b64encode(event.data_base64).decode(),
        attempt=1,
        fence=1,
        run=0,
        wants_reply=True,
        ticket=made_up_text(),
        asked_ms=round(time() * 1000),
    )


def _keyed_copy_of(original: Delivery, service: Service[Any], key: str) -> Delivery:
    topic, keyed_type = KEYED_TOPIC_PREFIX + service.name, KEYED_TYPE_PREFIX + original.type
    return replace(original, topic=topic, type=keyed_type, key=key)


def _reraise(error: BaseException) -> None:
    if isinstance(error, StepRetry) and error.__cause__:
        raise error.__cause__
    if not isinstance(error, Skip):
        raise error
