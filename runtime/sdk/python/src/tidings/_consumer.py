"""A consumer is a running service: it opens the resources, runs the tasks, and asks for leases."""

import asyncio
import logging
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import lru_cache, partial
from time import monotonic

import msgspec

from . import _tracing
from ._call import Caller
from ._heartbeats import Heartbeats
from ._lease import HOLD, Lease
from ._postgres.emitted import Emitter
from ._postgres.inbox import Inbox
from ._process import Process
from ._signature import name_of
from ._stragglers import CLEAN_UP
from ._transport import PATIENCE
from ._wire import Grant, Place, TopicOffset
from .errors import PlanError, Refused, Unavailable
from .event import Event
from .plan import Plan
from .supervision import Supervisor

log = logging.getLogger("tidings")

_EVENTS_MAX = 256
_LEASE_MS = 10_000
# A short wait reveals a hung node, and bounds the age of a grant well below the time of its lease.
_WAIT_MS = 3_000
# Without any wait, a read model would send requests as fast as it can until it has caught up.
_CATCH_UP_WAIT_MS = 100
_REFUSAL_PAUSE = 1.0
# After so many seconds without an answer, a read model may have missed events.
_CURRENT_FOR = _WAIT_MS / 1000 + 2
# The seconds between two looks at the read models, while one of them is behind.
_READ_MODEL_PAUSE = 0.02
# The seconds between the requests of a service whose resource does not open.
_DOWN_INTERVAL = 2.0
# The seconds between two looks for a hand-over, while the service drains.
_DRAIN_PAUSE = 0.05


class RequestNumbers:
    """Numbers the attempts to get a lease, so that a node can end the leases that got lost."""

    def __init__(self) -> None:
        self._latest = 0
        self._answered = 0

    def next_headers(self) -> dict[str, str]:
        self._latest += 1
        headers = {"tidings-request-number": str(self._latest)}
        if self._latest > self._answered + 1:
            headers["tidings-unanswered-from"] = str(self._answered + 1)
        return headers

    def note_answer(self) -> None:
        self._answered = self._latest


class Consumer:
    def __init__(self, plan: Plan, process: Process, heartbeats: Heartbeats) -> None:
        self.plan = plan
        self.process = process
        # Each instance of a broadcast service gets its own name when it joins.
        self.service = plan.name
        self.leases: set[Lease] = set()
        self._heartbeats = heartbeats
        heartbeats.leases_of_services.append(self.leases)
        # The reason why the service is not ready.
        self.obstacle: str | None = "it has not started"
        self._caller = Caller(plan)
        self._inbox = None
        if plan.database:
            emitter = Emitter(plan.name, plan.propagate)
            self._inbox = Inbox(plan.database, emitter, process.schemas, self._caller.stragglers)
        self._supervisor = Supervisor(plan.name, plan.escalate_after)
        self._plan_json = msgspec.Raw(msgspec.json.encode(plan.to_json()))
        self._cached_request = lru_cache(maxsize=1)(self._encode_request)
        # The events that were cancelled during a hand-over. Their keys wait for their handlers.
        self._cancelled_held: set[Place] = set()
        self._request_numbers = RequestNumbers()
        self._instance: str | None = None
        self._is_draining = False
        self._has_drained = False
        self._is_read_model = bool(plan.options["broadcast"])
        if self._is_read_model:
            process.read_models.set_behind(plan.name)
        self._children: list[asyncio.Task[None]] = []
        self._closing: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Gets the error that must end the process.
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    @property
    def is_ready(self) -> bool:
        return self.obstacle is None and not self._is_draining and not self.failure.done()

    def start(self) -> None:
        self._task = asyncio.create_task(self._hold_resources())
        self._task.add_done_callback(self._escalate)

    def stop_taking_events(self) -> None:
        self._is_draining = True
        for lease in self.leases:
            lease.release_unstarted()

    async def drain(self, deadline: float) -> None:
        """Lets the running handlers finish until the deadline, and cancels the rest."""
        while monotonic() < deadline and (
            reporting := [lease.task for lease in self.leases if not lease.task.done()]
        ):
            await asyncio.wait(reporting, timeout=deadline - monotonic())
        self._has_drained = True
        if handlers := [task for lease in self.leases for task in lease.cancel_handlers()]:
            log.warning("%s cancels %d handlers in order to stop", self.plan.name, len(handlers))
            await asyncio.wait(handlers, timeout=CLEAN_UP)

    async def close(self) -> None:
        """Ends the requests and the tasks, and then closes the resources."""
        self._supervisor.is_stopping = True
        for lease in self.leases:
            lease.cancel_handlers()
        # Without children, the service still tries to open its resources.
        tasks = [*(self._children or [self._task]), *(lease.task for lease in self.leases)]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=PATIENCE)
        self._caller.threads.close()
        self._closing.set_result(None)
        await asyncio.wait([self._task], timeout=PATIENCE)
        if self._task.cancel():
            log.warning("the resources of %s have not closed in %g s", self.plan.name, PATIENCE)

    async def _hold_resources(self) -> None:
        """One task opens and closes the resources, because many context managers require that."""
        plan, stack = self.plan, AsyncExitStack()
        try:
            await self._open_resources(stack)
            self.obstacle = "no node has answered"
            for function, restart in plan.tasks:
                start = partial(self._caller.run_task, function)
                supervised = self._supervisor.run(f"task {name_of(function)}", start, restart)
                self._children.append(asyncio.create_task(supervised))
            self._children.append(asyncio.create_task(self._poll()))
            for child in self._children:
                child.add_done_callback(self._escalate)
            await asyncio.shield(self._closing)
        finally:
            # The generators get no exception, so that their code after `yield` always runs.
            await stack.aclose()

    async def _open_resources(self, stack: AsyncExitStack) -> None:
        reporting = asyncio.create_task(self._report_down())
        try:
            for resource in self.plan.resources:
                self.obstacle = f"the resource {resource.name} of {self.plan.name} is not open"
                await self._supervisor.open(resource, stack)
        finally:
            reporting.cancel()

    async def _report_down(self) -> None:
        """Shows operators why a resource does not open. These requests get no events."""
        while not self._is_draining:
            if self._supervisor.crash_reason():
                # The first request for events deals with these errors.
                with suppress(Refused, Unavailable):
                    await self._lease(self._request(wait_ms=0, is_down=True))
            await asyncio.sleep(_DOWN_INTERVAL)

    def _escalate(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) and not self.failure.done():
            self.failure.set_result(error)

    async def _poll(self) -> None:
        """Keeps one request waiting. The node grants no more runs than the plan has workers.

        A service that takes no new events still asks for those whose calls it holds.
        """
        while not self._has_drained:
            behind = self._awaited_read_model()
            only_resumed = self._is_draining or behind is not None
            if only_resumed and not any(lease.awaits_resumption for lease in self.leases):
                if behind and self.obstacle:
                    self.obstacle = f"it waits for the read model {behind}"
                await asyncio.sleep(_READ_MODEL_PAUSE if behind else _DRAIN_PAUSE)
                continue
            try:
                grant = await self._lease(self._request(self._wait_ms(), only_resumed=only_resumed))
                if grant.instance != self._instance and not self._is_draining:
                    await self._register_schemas(grant.service)
                    self._instance = grant.instance
                    self.service = grant.service
                    log.info("%s has joined as the instance %s", grant.service, grant.instance)
                self.obstacle = "it is catching up" if grant.is_catching_up else None
            except Unavailable as error:
                self._note(error)
            except Refused as error:
                if error.code and error.status in (400, 422) and self._instance is None:
                    raise PlanError(f"the plan of {self.plan.name} is refused: {error}") from None
                self._note(error)
                if not error.code or error.status == 409:
                    # This URL leads to no node, or to a node that runs a Rust service of this name.
                    nodes = self.process.transport.nodes
                    nodes.leave(nodes.current)
                await asyncio.sleep(_REFUSAL_PAUSE * random.uniform(0.5, 1.5))

    def _wait_ms(self) -> int:
        """With a short wait, the service soon learns that it has become ready."""
        if self.process.read_models.first_behind():
            return _CATCH_UP_WAIT_MS
        return 0 if self.obstacle else _WAIT_MS

    def _awaited_read_model(self) -> str | None:
        return None if self._is_read_model else self.process.read_models.first_behind()

    def _follow_read_model(self, grant: Grant, asked_at: float) -> None:
        """A late answer may have lain unread while this process was suspended or blocked."""
        now = monotonic()
        if grant.is_catching_up or now > asked_at + _CURRENT_FOR:
            self.process.read_models.set_behind(self.plan.name)
        else:
            self.process.read_models.set_current(self.plan.name, now + _CURRENT_FOR)

    def _request(self, wait_ms: int, is_down: bool = False, only_resumed: bool = False) -> bytes:
        crash_reason = self._supervisor.crash_reason()
        if monotonic() > self.process.drain_seen_at + HOLD:
            return self._cached_request(wait_ms, crash_reason, is_down, only_resumed)
        held = [place for lease in self.leases for place in lease.held()]
        is_handling = self._caller.stragglers.is_handling
        released = [place for place in self._cancelled_held if not is_handling(*place)]
        self._cancelled_held.difference_update(released)
        return self._encode_request(wait_ms, crash_reason, is_down, only_resumed, held, released)

    def _encode_request(
        self,
        wait_ms: int,
        crash_reason: str,
        is_down: bool,
        only_resumed: bool,
        held: Sequence[Place] = (),
        released: Sequence[Place] = (),
    ) -> bytes:
        request = {
            "client": self.process.identity,
            "plan": self._plan_json,
            "max_events": _EVENTS_MAX,
            "lease_ms": _LEASE_MS,
            "wait_ms": wait_ms,
        }
        if only_resumed:
            request["only_resumed"] = True
        if held:
            request["held"] = [TopicOffset(*place) for place in held]
        if released:
            request["released"] = [TopicOffset(*place) for place in released]
        if crash_reason:
            request["crash"] = {"reason": crash_reason, "is_down": is_down}
        return msgspec.json.encode(request)

    async def _lease(self, request: bytes) -> Grant:
        asked_at, wait = monotonic(), _WAIT_MS / 1000
        path, deadline = f"/v1/services/{self.plan.name}/lease", asked_at + wait + PATIENCE
        numbers = self._request_numbers
        grant = await self.process.transport.request(
            "POST", path, request, Grant, deadline=deadline, wait=wait, headers=numbers.next_headers
        )
        numbers.note_answer()
        if self._is_read_model:
            self._follow_read_model(grant, asked_at)
        if grant.cancelled:
            self._cancelled_held.update((it.topic, it.offset) for it in grant.cancelled)
            for earlier in self.leases:
                earlier.give_up(self._cancelled_held)
        if grant.events:
            self._caller.is_traced = _tracing.is_enabled()
            self._caller.is_calm = len(grant.events) == 1
            if asked_at < self.process.drain_seen_at + HOLD or self._repeats_slow_event(grant):
                new = {(it.topic, it.offset) for it in grant.events if not it.is_resumed}
                for earlier in self.leases:
                    earlier.give_up(new)
            lease = Lease(
                grant,
                asked_at,
                self._caller,
                self._inbox,
                self.process,
                self.leases.discard,
                self.leases,
            )
            self.leases.add(lease)
            self._heartbeats.note(lease)
            if self._is_draining or self._awaited_read_model():
                lease.release_unstarted()
        return grant

    def _repeats_slow_event(self, grant: Grant) -> bool:
        """The event of a lost lease can come again before a heartbeat has told of the loss."""
        slow = self._caller.slow_events
        return bool(slow) and any((it.topic, it.offset) in slow for it in grant.events)

    async def _register_schemas(self, service: str) -> None:
        for handler in self.plan.handlers:
            model = handler.model
            if handler.topic.endswith("*"):
                continue
            if isinstance(model, type) and issubclass(model, Event):
                deadline = monotonic() + PATIENCE
                await self.process.schemas.register_consumer(
                    model, handler.topic, service, deadline
                )

    def _note(self, error: Exception) -> None:
        if self._is_read_model:
            self.process.read_models.set_behind(self.plan.name)
        if self.obstacle != str(error):
            log.warning("%s gets no events, and keeps trying: %s", self.plan.name, error)
        self.obstacle = str(error)
