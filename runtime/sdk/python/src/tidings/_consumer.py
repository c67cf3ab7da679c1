"""A consumer is a running service: it opens the resources, runs the tasks, and takes events."""

import asyncio
import contextvars
import logging
import math
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from functools import partial
from time import monotonic
from typing import Any

from ._attempts import Attempts
from ._call import Caller
from ._postgres.emitted import Emitter
from ._postgres.inbox import Inbox
from ._process import Process
from ._signature import name_of
from ._stragglers import CLEAN_UP
from ._subscription import Demand, Subscription
from ._transport import PATIENCE
from ._wire import Crash, Grant
from .event import Event
from .plan import Plan
from .supervision import Supervisor

log = logging.getLogger("tidings")

_EVENTS_MAX = 256


class Consumer:
    def __init__(self, plan: Plan, process: Process) -> None:
        self.plan = plan
        self.process = process
        # Each instance of a broadcast service gets its own name when it joins.
        self.service = plan.name
        self._caller = Caller(plan)
        inbox = None
        if plan.database:
            emitter = Emitter(plan.name, plan.propagate)
            inbox = Inbox(plan.database, emitter, process.schemas, self._caller.stragglers)
        self._supervisor = Supervisor(plan.name, plan.escalate_after)
        self._subscription = Subscription(plan, process.identity, process.transport, self)
        process.subscriptions.append(self._subscription)
        self.attempts = Attempts(self._caller, inbox, process, self._subscription)
        # What the service waits for until its resources are open.
        self._opening: str | None = "it has not started"
        self._context = contextvars.copy_context()
        self._instance: str | None = None
        self._has_registered = False
        self._is_draining = False
        self._has_drained = False
        self._children: set[asyncio.Task[None]] = set()
        self._closing: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Gets the error that must end the process.
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    @property
    def obstacle(self) -> str | None:
        """Why the service is not ready."""
        if self._opening:
            return self._opening
        if self._instance is None and (behind := self._awaited_read_model()):
            return f"it waits for the read model {behind}"
        if self._subscription.error or not self._has_registered:
            return self._subscription.error or "it is joining"
        return "it is catching up" if self._subscription.is_catching_up else None

    @property
    def is_ready(self) -> bool:
        return self.obstacle is None and not self._is_draining and not self.failure.done()

    @property
    def is_connected(self) -> bool:
        return self._subscription.is_connected

    @property
    def is_serving(self) -> bool:
        """Whether the service has joined and caught up. Unlike `is_ready`, it ignores outages."""
        is_rejected = self._subscription.error is not None and self._subscription.is_rejected
        return self._has_registered and not is_rejected and not self._subscription.is_catching_up

    @property
    def n_restarts(self) -> int:
        return self._supervisor.n_restarts

    def start(self) -> None:
        self._task = asyncio.create_task(self._hold_resources())
        self._task.add_done_callback(self._escalate)
        self._adopt(self.attempts.start())
        self._adopt(self._subscription.run())

    def stop_taking_events(self) -> None:
        self._is_draining = True
        for run in self.attempts.runs:
            run.release_unstarted()
        self._subscription.refresh()

    async def drain(self, deadline: float) -> None:
        """Lets the running handlers finish until the deadline, and cancels the rest."""
        await self.attempts.wait_until(lambda: not self.attempts.runs, deadline)
        self._has_drained = True
        if handlers := self._stop_handlers():
            log.warning("%s cancels %d handlers in order to stop", self.plan.name, len(handlers))
            await asyncio.wait(handlers, timeout=CLEAN_UP)

    async def close(self) -> None:
        """Ends the requests and the tasks, and then closes the resources."""
        self._supervisor.is_stopping = True
        self._stop_handlers()
        tasks = [*self._children, self._task] if self._opening else [*self._children]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=PATIENCE)
        self._caller.threads.close()
        self._closing.set_result(None)
        await asyncio.wait([self._task], timeout=PATIENCE)
        if self._task.cancel():
            log.warning("the resources of %s have not closed in %g s", self.plan.name, PATIENCE)

    def demand(self) -> Demand | None:
        """A service that takes no events stays subscribed for its attempts, or to show a crash."""
        reason = self._supervisor.crash_reason()
        crash = Crash(reason, is_down=bool(self._opening)) if reason else None
        if self._is_draining:
            return Demand(0, crash) if self.attempts.runs and not self._has_drained else None
        if self._opening:
            return Demand(0, crash) if crash else None
        if self._awaited_read_model():
            return Demand(0, crash) if self._instance else None
        # A node may yet reject a handler's schema.
        return Demand(_EVENTS_MAX if self._has_registered else 0, crash)

    def holding(self) -> list[str]:
        return [token for run in self.attempts.runs for token in run.tokens()]

    def accept(self, grant: Grant, expires_at: float) -> None:
        if grant.fenced:
            self.attempts.fence(grant.fenced)
        is_paused = self._is_draining or self._opening or self._awaited_read_model()
        if grant.instance != self._instance and not (self._is_draining or self._opening):
            self._instance, self.service = grant.instance, grant.service
            self._adopt(self._register_schemas())
        if grant.events:
            # A paused service releases the events as if they had expired.
            self._context.run(self.attempts.accept, grant, -math.inf if is_paused else expires_at)
        if is_paused or self._subscription.is_read_model:
            for subscription in self.process.subscriptions:
                subscription.refresh()

    def cancel(self, token: str) -> None:
        self.attempts.cancel([token])

    def _stop_handlers(self) -> list[asyncio.Task[None]]:
        """Returns their tasks, which may still clean up."""
        runs = [run for run in self.attempts.runs if not run.task.done()]
        for run in runs:
            run.stop()
        return [run.task for run in runs]

    async def _hold_resources(self) -> None:
        """One task opens and closes the resources, because many context managers require that."""
        plan, stack = self.plan, AsyncExitStack()
        try:
            for resource in plan.resources:
                self._opening = f"the resource {resource.name} of {plan.name} is not open"
                await self._supervisor.open(resource, stack)
            self._opening, self._context = None, contextvars.copy_context()
            self._subscription.refresh()
            for function, restart in plan.tasks:
                start = partial(self._caller.run_task, function)
                self._adopt(self._supervisor.run(f"task {name_of(function)}", start, restart))
            await asyncio.shield(self._closing)
        finally:
            # The generators get no exception, so that their code after `yield` always runs.
            await stack.aclose()

    def _adopt(self, work: asyncio.Task[None] | Coroutine[Any, Any, None]) -> None:
        child = asyncio.ensure_future(work)
        self._children.add(child)
        child.add_done_callback(self._escalate)

    def _escalate(self, task: asyncio.Task[None]) -> None:
        self._children.discard(task)
        if not task.cancelled() and (error := task.exception()) and not self.failure.done():
            self.failure.set_result(error)

    def _awaited_read_model(self) -> str | None:
        """While a broadcast service of this process is behind, the others take no events."""
        for other in () if self._subscription.is_read_model else self.process.subscriptions:
            if other.is_read_model and monotonic() > other.current_until:
                return other.name
        return None

    async def _register_schemas(self) -> None:
        for handler in self.plan.handlers:
            model, topic = handler.model, handler.topic
            if isinstance(model, type) and issubclass(model, Event) and not topic.endswith("*"):
                await self.process.schemas.register_consumer(model, topic, self.service, math.inf)
        self._has_registered = True
        self._subscription.refresh()
        log.info("%s has joined as the instance %s", self.service, self._instance)
