"""Test helpers: a real node for whole services, and a context for individual handlers."""

import asyncio
import json
import os
import re
import shutil
import sysconfig
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol, Self, TypeVar
from urllib.parse import quote, urlencode
from uuid import uuid4

import aiohttp
import msgspec

from ._protocol import end_of, is_finished, is_tombstone, payload_of
from ._row import Row
from ._step_testing import MemoryHost, StepProbe
from ._step_values import decode_result
from ._steps import failure_of
from ._threads import HandlerThreads
from ._transport import Body
from ._values import dump_untyped
from ._wire import (
    Cancellation,
    DeadLetterPage,
    Delivery,
    EventPage,
    Response,
    RunDetail,
    RunResult,
    Status,
    Step,
    StoredEvent,
    StoredState,
)
from .ask import Ask
from .cancellation import Cancelled
from .client import AsyncClient, ServiceRef, name_of_service
from .cx import Cx, Db, Scope
from .duration import Duration, millis
from .errors import AskTimeout, Refused, ServiceError, TidingsError
from .event import AnyEvent, Event, RawEvent, Request, declaration_of, reply_type_of
from .failure import Fatal, StepCancelled, StepFailed, describe
from .history import History
from .instance import Instance, Runnable
from .maps import Map, Name, Value
from .run_handle import RunRef
from .settings import TEST_TOKEN
from .state import State
from .ticket import Ticket, made_up_text, typed_ticket

__all__ = [
    "DeadLetter",
    "RecordedAsk",
    "RecordedCancellation",
    "StartNode",
    "TestCx",
    "TestNode",
    "make_ticket",
]

_Event = TypeVar("_Event", bound=Event)
_Reply = TypeVar("_Reply")

_PROCESS_TIMEOUT = 60.0
_POLL_INTERVAL = 0.005


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead-lettered event. `reason` is a code such as `fatal` or `undecodable`."""

    topic: str
    offset: int
    event_id: str
    event_type: str
    key: str
    event: AnyEvent
    reason: str
    error: str
    attempts: int
    trace: str | None = None


class TestNode(AsyncClient):
    """A client for an empty node with a virtual clock. With pytest, use `tidings_node`.

    Example:
        async with await TestNode.start(ordering) as node:
            await node.publish(Requested(order_id="7"))
            await node.advance(minutes=2)

    The node is the binary in `TIDINGS_BIN`, the one bundled in the wheel, or `tidings` on the
    `PATH`.
    """

    __test__ = False

    def __init__(self, url: str, repeats_every_event: bool) -> None:
        super().__init__(server=url, token=TEST_TOKEN, ca_file="")
        self.url = url
        self._repeats_every_event = repeats_every_event
        self._step_probe = StepProbe()
        self._has_outbox = False
        self._ids_of_asks: list[str] = []
        self._node = AsyncExitStack()
        self._instances = AsyncExitStack()

    @classmethod
    async def start(
        cls,
        *services: Runnable,
        repeat_every_event: bool = False,
        crash_after_each_step: bool = False,
        outbox: str | None = None,
    ) -> Self:
        """Starts a node and the services, and waits until they are ready.

        With `repeat_every_event`, each handler is called twice and its first outcome is discarded,
        as after a crash. This exposes handlers that are not idempotent.

        With `crash_after_each_step`, a handler is interrupted after each recorded step, and its
        event is redelivered without using an attempt. This exposes side effects outside steps. A
        workflow also crashes once at each wait and at its end.

        `outbox` is the URL of a test database, with the tables from `tidings bridge outbox-sql`.
        The node clears any rows that earlier tests left in those tables, then relays the outbox.
        """
        async with AsyncExitStack() as stack:
            node = cls(await stack.enter_async_context(_serve(outbox)), repeat_every_event)
            node._step_probe.must_crash = crash_after_each_step
            node._has_outbox = outbox is not None
            stack.push_async_callback(node.stop_services)
            if services:
                await node.start_services(*services)
            node._node = stack.pop_all()
        return node

    async def start_services(self, *services: Runnable) -> None:
        """Starts another instance with these services, and waits until it is ready."""
        instance = Instance(
            *services, server=self.url, token=TEST_TOKEN, ca_file="", drain_timeout=1
        )
        instance._http_port = None
        instance._repeats_every_event = self._repeats_every_event
        instance._step_probe = self._step_probe
        await self._instances.enter_async_context(instance)
        await instance.wait_until_ready()

    async def stop_services(self) -> None:
        """Stops all services, for example to start their next version on the same data."""
        await self._instances.aclose()

    async def close(self) -> None:
        """Stops the services and the node, and deletes its data."""
        await super().close()
        await self._node.aclose()

    async def ask(
        self,
        service: str | ServiceRef,
        request: Request[_Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> _Reply:
        """Asks like any client. An `AskTimeout` also names any problems that the node reports.

        To test a timeout, start the ask with `asyncio.create_task`, call `advance`, and then await
        the task.
        """
        id = id or str(uuid4())
        self._ids_of_asks.append(id)
        try:
            return await super().ask(service, request, id=id, headers=headers, timeout=timeout)
        except AskTimeout as error:
            reason = error.reason + await self._describe_problems()
            raise AskTimeout(error.event_id, error.offset, reason) from error.__cause__
        finally:
            self._ids_of_asks.remove(id)

    async def advance(
        self,
        seconds: Duration = 0,
        *,
        minutes: float = 0,
        hours: float = 0,
        days: float = 0,
        timeout: Duration = 100,
    ) -> None:
        """Advances the clock, and waits for all timers, retries, deadlines and scheduled events.

        The clock moves only after all in-flight calls to `ask` have stored their requests.

        Raises `TimeoutError`, listing the unsettled events, if that takes more real time than
        `timeout`.
        """
        ms = millis(seconds) + millis(timedelta(minutes=minutes, hours=hours, days=days))
        await self._wait_until_asks_are_stored()
        # A handler may block the event loop of the test while the request is half sent.
        with closing(HandlerThreads("clock", 1)) as thread:
            advancing = _advance(self.url, ms, millis(timeout))
            await asyncio.wrap_future(thread.call(asyncio.run, advancing))

    async def wait_until_settled(self) -> None:
        """Waits until every event is settled or not yet due."""
        await self.advance()

    async def published(self, model: type[_Event]) -> list[_Event]:
        """All stored events of a type in order, including emitted events.

        A node with an outbox first waits until it has relayed all rows and settled their events.
        """
        if self._has_outbox:
            await self.wait_until_settled()
        declared = declaration_of(model)
        path = f"/v1/topics/{declared.topic}/events?limit=10000"
        try:
            page = await self._get(path, EventPage)
        except Refused as refused:
            if refused.status == 404:
                return []
            raise
        events: list[StoredEvent] = []
        while page.events:
            events += [event for event in page.events if event.type == declared.type]
            page = await self._get(f"{path}&from={page.next}", EventPage)
        events = [event for event in events if not is_tombstone(event)]
        return [model.model_validate_json(payload_of(event)) for event in events]

    async def dead_letters(self, service: str | ServiceRef) -> list[DeadLetter]:
        """All dead letters of a service."""
        path = f"/v1/services/{name_of_service(service)}/dead"
        pages = [await self._get(path, DeadLetterPage)]
        while after := pages[-1].next:
            pages.append(await self._get(f"{path}?after={after}", DeadLetterPage))
        return [
            DeadLetter(
                topic=dead.topic,
                offset=dead.event.offset,
                event_id=dead.event.id,
                event_type=dead.event.type,
                key=dead.event.key,
                event=AnyEvent(payload_of(dead.event)),
                reason=dead.reason,
                error=dead.message,
                attempts=dead.attempts,
                trace=dead.trace,
            )
            for page in pages
            for dead in page.dead_letters
        ]

    def fail_step(
        self,
        name: str,
        *,
        times: int | None = None,
        during: Duration | None = None,
        error: Exception | None = None,
    ) -> None:
        """Fails the steps with this name, either a number of `times` or `during` a period.

        Example:
            node.fail_step("ship", during=timedelta(minutes=10))
            await node.publish(Ordered(order_id="7"))
            await node.advance(minutes=15)

        The real call does not run, but `step_calls` counts it. The period starts at the first
        failed call, in the node's virtual time. `error` defaults to a `ConnectionError`; pass a
        `Fatal` or an `Unavailable` to test those paths.
        """
        self._step_probe.fail(name, times, during, error)

    def step_calls(self, name: str) -> int:
        """Returns how many times steps with this name were called. Replays do not count."""
        return self._step_probe.calls[name]

    async def _read_run(self, run: RunRef, timeout: Duration | None) -> RunResult:
        """Adds why the run is unfinished, which only operators may read."""
        found = await super()._read_run(run, timeout)
        if found.status != "completed" and not found.error:
            query = urlencode({"key": run.key, "id": run.id})
            with suppress(TidingsError):
                info = (await self._get(f"/v1/services/{run.service}/run?{query}", RunDetail)).run
                place = f"at the {info.wait.kind} {info.wait.name!r}" if info.wait else None
                found.error = info.error or place
        return found

    async def _wait_until_asks_are_stored(self) -> None:
        await asyncio.sleep(0)  # A task that the test has just created begins its ask.
        for id in list(self._ids_of_asks):
            while id in self._ids_of_asks and not await self._is_stored(id):
                await asyncio.sleep(_POLL_INTERVAL)

    async def _is_stored(self, id: str) -> bool:
        try:
            await self._get(f"/v1/events/{quote(id, safe='')}?related=false", Response)
        except Refused as refused:
            if refused.status == 404:
                return False
            raise
        return True

    async def _describe_problems(self) -> str:
        """A line for each problem of `tidings status`, which a test has no other way to show."""
        try:
            status = await self._get("/v1/status", Status)
        except TidingsError:
            return ""
        return "".join(
            f"\n  {problem.title}: {problem.error}" if problem.error else f"\n  {problem.title}"
            for problem in status.problems
        )

    async def _get(self, path: str, expected: type[Body]) -> Body:
        return await self._request("GET", path, None, expected)


class StartNode(Protocol):
    """The type of the fixture `tidings_node`."""

    async def __call__(
        self,
        *services: Runnable,
        repeat_every_event: bool = False,
        crash_after_each_step: bool = False,
        outbox: str | None = None,
    ) -> TestNode:
        """Starts a node that stops when the test ends; see `TestNode.start`."""


@dataclass(slots=True)
class RecordedAsk:
    """An ask made through a `TestCx`. `services` lists each request's target service."""

    requests: list[Request[Any]] = field(default_factory=list)
    services: list[str] = field(default_factory=list)
    timeout: timedelta = timedelta()
    context: object = None


@dataclass(frozen=True, slots=True)
class RecordedCancellation:
    """A cancellation of a key or a single event, made through a `TestCx`."""

    service: str
    key: str | None = None
    topic: str | None = None
    offset: int | None = None
    id: str | None = None


def make_ticket(
    request_type: type[Request[_Reply]], *, deadline: datetime | None = None
) -> Ticket[_Reply]:
    """Creates a ticket for a test's event or state. Without a `deadline`, it never expires."""
    suffix = f".{_ms_of(deadline)}" if deadline else ""
    return typed_ticket(reply_type_of(request_type), made_up_text() + suffix)


class TestCx(Cx[State, Db]):
    """A context for calling a handler directly in a test, without a node.

    Example:
        cx = TestCx(state=Order(), key="7")
        await requested(Requested(order_id="7"), cx)
        assert cx.timers == {"grace": timedelta(minutes=1)}

    The maps are in memory, and `maps` populates them, as in `{OPEN: {"7": OpenOrder()}}`. For an
    answer handler, build the argument with `Answers([Answer(request, reply)], context=...)`.
    `stored_at` defaults to `now`.

    `steps` holds the results recorded by earlier attempts, with a `Fatal` for each failed step, so
    `TestCx(steps=cx.steps)` simulates the next attempt after `cx`. Call a `def` handler with steps
    from a `def` test, because in an event loop a step must be awaited.

    If a step needs a retry or breaks a rule, the handler raises `tidings.Suspended`, whose
    `__cause__` is the error. The next attempt skips the backoff. With `cancelling`, the first
    unfinished step raises `StepCancelled`.

    Attributes:
        cancellations: The cancellations that the handler made. All of them succeed.
        asks: The asks that the handler made.
        replies: The first reply to each ticket that has not expired.
        emitted: The events that were emitted without a delay.
        scheduled: The other emitted events, each with its delay.
    """

    __test__ = False

    def __init__(
        self,
        *,
        state: State | None = None,
        maps: Mapping[Map[Any, Any], Mapping[Any, object]] | None = None,
        db: Db | None = None,
        key: str = "",
        event_id: str | None = None,
        event_type: str = "test.v1",
        topic: str = "test",
        attempt: int = 1,
        headers: Mapping[str, str] | None = None,
        now: datetime | None = None,
        stored_at: datetime | None = None,
        steps: Mapping[str, object] | None = None,
        cancelling: bool = False,
    ) -> None:
        self._now = now or datetime.now(UTC)
        delivery = Delivery(
            token="",
            topic=topic,
            offset=0,
            id=event_id or str(uuid4()),
            type=event_type,
            key=key,
            time=self._now.isoformat(),
            headers=tuple((headers or {}).items()),
            attempt=attempt,
            fence=1,
            run=0,
            wants_reply=True,
            ticket=made_up_text(),
            asked_ms=_ms_of(self._now),
        )
        records = {name: _record_of(name, result) for name, result in (steps or {}).items()}
        if isinstance(steps, _StepResults):
            records = steps.unfinished | records
        self._memory = MemoryHost(delivery.id, records=records, is_cancelling=cancelling)
        scope = Scope("test", None, 0, lambda _name: True, None, set(), db)
        super().__init__(delivery, scope, self._memory)
        self._stored_at = stored_at or self._now
        self.cancellations: list[RecordedCancellation] = []
        if state is not None:
            self._state, self._row = state, Row(key, StoredState(1))
        for map, entries in (maps or {}).items():
            for name, value in entries.items():
                self.map(map).set(name, value)
        self.asks: list[RecordedAsk] = []
        self.replies: dict[Ticket[Any], Any] = {}
        self._asks: dict[Ask, RecordedAsk] = {}
        self.emitted: list[Event | RawEvent] = []
        self.scheduled: list[tuple[Event | RawEvent, timedelta]] = []

    def now(self) -> datetime:
        """The fixed time of this context."""
        return self._now

    def emit(
        self,
        event: Event | RawEvent,
        *,
        delay: Duration | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Checks that the event can be encoded, and records it."""
        super().emit(event, delay=delay, id=id, headers=headers)
        if delay is None:
            self.emitted.append(event)
        else:
            self.scheduled.append((event, timedelta(milliseconds=millis(delay))))

    def reply_to(self, ticket: Ticket[_Reply], reply: _Reply) -> bool:
        """Checks that the reply can be encoded, and records it."""
        if is_sent := super().reply_to(ticket, reply):
            self.replies.setdefault(ticket, reply)
        return is_sent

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
        """Checks that the requests and the context can be encoded, and records them."""
        ask = super().ask_all(service, requests, timeout=timeout, context=context, headers=headers)
        recorded = self._asks[ask]
        recorded.timeout, recorded.context = timedelta(milliseconds=millis(timeout)), context
        self.asks.append(recorded)
        return ask

    def entries(self, map: Map[Name, Value]) -> dict[Name, Value]:
        """Returns all of a map's entries, in order."""
        return dict(self.blocking_map(map).range())

    def changes(self, history: History[Value]) -> list[Value]:
        """Returns the changes that the handler has appended, in order."""
        appended, changes = self._ack.history, history._changes
        encoded = appended.changes if appended else []
        return [changes.decode(changes.version, bytes(change)) for change in encoded]

    @property
    def timers(self) -> dict[str, timedelta | None]:
        """The delay of each timer that was set, and `None` for each timer that was cancelled."""
        delays = {name: _delay(ms) for name, ms in (self._ack.timers or {}).items()}
        return delays | dict.fromkeys(self._ack.cancel_timers or ())

    @property
    def timers_at(self) -> dict[str, datetime]:
        """The time of each timer that was set with `set_timer_at`."""
        times = self._ack.timers_at or {}
        return {name: datetime.fromtimestamp(ms / 1000, UTC) for name, ms in times.items()}

    @property
    def expiry(self) -> timedelta | None:
        """The delay of `expire_in`."""
        return _delay(self._ack.expire_in_ms)

    @property
    def is_state_deleted(self) -> bool:
        """Whether the handler has called `delete_state`."""
        return self._ack.delete_state

    @property
    def steps(self) -> dict[str, Any]:
        """Each finished step's result as plain JSON, or its `StepFailed`."""
        results = _StepResults()
        results.unfinished = {}
        for step in sorted(self._memory.records.values(), key=end_of):
            if is_finished(step) and not step.abandoned:
                results[step.name] = _result_of(step)
            else:
                results.unfinished[step.name] = step
        return results

    def fail_step(self, name: str, *, error: Exception | None = None) -> None:
        """Replaces this step's call with an error, by default a `ConnectionError`."""
        self._memory.probe.fail(name, 1, None, error)

    def step_calls(self, name: str) -> int:
        """Returns 1 if this step's call started, or 0 if it was replayed or never reached."""
        return self._memory.probe.calls[name]

    @property
    def last_progress(self) -> tuple[float, float | None, str | None] | None:
        """The latest arguments of `progress`."""
        progress = self._memory.progress
        return (progress.done, progress.total, progress.message) if progress else None

    def interrupt(self) -> None:
        """Simulates a cancellation, so that `step` and `progress` raise."""
        self._end()

    async def _cancel(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        return self._cancel_blocking(service, request)

    def _cancel_blocking(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        name = name_of_service(service)
        self.cancellations.append(
            RecordedCancellation(name, request.key, request.topic, request.offset, request.id)
        )
        return Cancelled("cancelled", 1)

    def _note_requests(self, ask: Ask, service: str, requests: list[Request[Any]]) -> None:
        super()._note_requests(ask, service, requests)
        recorded = self._asks.setdefault(ask, RecordedAsk())
        recorded.requests += requests
        recorded.services += [service] * len(requests)


class _StepResults(dict[str, Any]):
    """Also carries unfinished and abandoned steps to the next attempt's `TestCx`."""

    unfinished: dict[str, Step]


def _record_of(name: str, result: object) -> Step:
    if isinstance(result, StepFailed):
        record = Step(name, 0, 0, error=result.text, outcome_unknown=result.outcome_unknown)
        record.state = "cancelled" if isinstance(result, StepCancelled) else "failed"
        return record
    if isinstance(result, Fatal):
        return Step(name, 0, 0, error=describe(result), state="failed")
    return Step(name, 0, 0, result=msgspec.Raw(dump_untyped(result, "result")))


def _result_of(step: Step) -> Any:
    if step.state != "succeeded":
        return failure_of(step)
    return decode_result(None, bytes(step.result))


def _ms_of(time: datetime) -> int:
    return round(time.timestamp() * 1000)


def _delay(ms: object) -> timedelta | None:
    return timedelta(milliseconds=ms) if isinstance(ms, int) else None


async def _advance(url: str, ms: int, wait_ms: int) -> None:
    body = {"ms": ms, "wait_ms": wait_ms}
    limit = aiohttp.ClientTimeout(wait_ms / 1000 + _PROCESS_TIMEOUT)
    # The transport would repeat a failed request, and so move the clock twice.
    async with aiohttp.request(
        "POST", f"{url}/v1/test/advance", json=body, timeout=limit
    ) as response:
        answer = await response.json(content_type=None)
    if answer.get("code") == "T0340":
        raise TimeoutError(f"{answer['detail']}\nTo wait longer, pass `timeout=` to `advance`.")
    if not response.ok:
        raise Refused(answer["detail"], response.status, answer["code"])


@asynccontextmanager
async def _serve(outbox: str | None) -> AsyncIterator[str]:
    """Runs a node, and yields its URL. The node ends when its standard input closes."""
    name = os.getenv("TIDINGS_BIN") or "tidings"
    binary = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name)
    if binary is None:
        raise ServiceError(f"{name} was not found; put tidings on the PATH, or set TIDINGS_BIN")
    env = {name: value for name, value in os.environ.items() if not name.startswith("TIDINGS_")}
    # A URL of SQLAlchemy names its driver.
    options = [] if outbox is None else ["--outbox", re.sub(r"^(\w+)\+\w+:", r"\1:", outbox)]
    pipe = asyncio.subprocess.PIPE
    node = await asyncio.create_subprocess_exec(
        binary, "serve", "--test", *options, stdin=pipe, stdout=pipe, env=env
    )
    assert node.stdin and node.stdout
    try:
        line = await asyncio.wait_for(node.stdout.readline(), _PROCESS_TIMEOUT)
        if not line:
            raise ServiceError(f"`{binary} serve --test` exited with code {await node.wait()}")
        yield json.loads(line)["url"]
    finally:
        node.stdin.close()
        try:
            await asyncio.wait_for(node.wait(), _PROCESS_TIMEOUT)
        except TimeoutError:
            node.kill()
            await node.wait()
