"""Coordinates an attempt's concurrent steps, across tasks, threads and event loops.

A failure reaches handler code only when no sibling step runs. Otherwise a `TaskGroup` would cancel
the siblings, and a compensation could overlap them.
"""

import asyncio
import math
import threading
from bisect import insort
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, NoReturn, Self

from . import _tracing
from ._step_gate import Gate
from ._step_policy import most_urgent
from ._wire import Step
from .failure import Interrupted, Suspended, describe


@dataclass(slots=True, eq=False)
class Frame:
    """One `cx.step`, from its start until it returns or raises."""

    attempt: "Attempt"
    name: str
    # The enclosing steps, outermost first.
    parents: "tuple[Frame, ...]"
    # False in a plain thread, which inherits no context variables and cannot know its parents.
    has_context: bool
    deadline: float = math.inf
    # The call has learned of a step's timeout, so it may return with its work half done.
    was_told_to_stop: bool = False
    # How many steps wait for their siblings, among this step and its inner steps.
    n_waiting: int = 0
    # The call may have caught a suspension and returned a fallback, which must not be recorded.
    is_suspended: bool = False
    # Its failure is raised before those of its siblings, which handler code may never see.
    fails_first: bool = False
    # Its call has begun in this attempt.
    has_begun: bool = False
    # The rank of that call in the finish order.
    position: int | None = None
    # It has a final outcome, which handler code has yet to get.
    has_result: bool = False
    # Its record, if handler code has dropped its call, in this attempt or an earlier one.
    abandoned: Step | None = None
    # The uncommitted record of a call that is running or has ended.
    unsaved: Step | None = None
    task: asyncio.Task[Any] | None = None
    # How often the task had been cancelled, and whether anything awaited it, at the step's start.
    n_cancellations: int = 0
    was_awaited: bool = False
    _token: "Token[Frame | None]" = field(init=False)

    def __enter__(self) -> Self:
        self._token = current_frame.set(self)
        self.task = current_task()
        if self.task:
            self.attempt.tasks.append(self.task)
            self.n_cancellations = self.task.cancelling()
            self.was_awaited = self.is_awaited and not self.attempt.is_handler(self.task)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.attempt.forget([self])
        if self.task:
            self.attempt.tasks.remove(self.task)
        # The garbage collector closes an abandoned coroutine in another context.
        if kind is not GeneratorExit:
            current_frame.reset(self._token)

    @property
    def lineage(self) -> "tuple[Frame, ...]":
        return (*self.parents, self)

    @property
    def is_overdue(self) -> bool:
        return any(monotonic() >= it.deadline for it in self.lineage)

    @property
    def is_being_cancelled(self) -> bool:
        return self.task is not None and self.task.cancelling() > self.n_cancellations

    @property
    def is_awaited(self) -> bool:
        """asyncio has no public way to tell. Without this attribute, a race is an error."""
        return bool(getattr(self.task, "_callbacks", None))

    def can_wait_for(self, other: "Frame") -> bool:
        """A step in a plain thread may be nested in the other step, so a wait could deadlock."""
        return self.has_context or not other.has_context


current_frame = ContextVar[Frame | None]("tidings_step", default=None)


class Attempt:
    """`handler` is the task of an `async def` handler, which a suspension may have to cancel."""

    def __init__(
        self, handler: asyncio.Task[Any] | None, is_interrupted: Callable[[], bool]
    ) -> None:
        self.suspension: Exception | None = None
        self.has_ended = False
        # The handler has ended or is about to, so no outermost step may start.
        self.is_unwinding = False
        # The tasks that `end` cancels.
        self.tasks: list[asyncio.Task[Any]] = []
        self._handler = handler
        self._has_cancelled_handler = False
        self._is_interrupted = is_interrupted
        self._lock = threading.RLock()
        self._gates: dict[asyncio.AbstractEventLoop, Gate] = {}
        self._has_other_tasks = False
        self._frames: set[Frame] = set()
        self._busy: set[Frame] = set()
        # The steps that wait to raise `StepFailed`, in the order in which they will.
        self._failing: list[Frame] = []
        # Maps the function that wakes a waiter to its condition.
        self._waiters: dict[Callable[[], object], Callable[[], bool]] = {}

    @property
    def is_over(self) -> bool:
        return self.has_ended or self._is_interrupted()

    @property
    def frame(self) -> Frame | None:
        """The step whose call contains the running code."""
        frame = current_frame.get()
        return frame if frame and frame.attempt is self else None

    @property
    def frames(self) -> list[Frame]:
        with self._lock:
            return list(self._frames)

    @property
    def outermost(self) -> list[Frame]:
        """The outermost steps that are still running."""
        with self._lock:
            return [it for it in self._busy if not it.parents]

    @property
    def unawaited(self) -> list[str]:
        """The outermost steps that are still running, and that nobody has cancelled."""
        return sorted(it.name for it in self.outermost if not it.is_being_cancelled)

    @property
    def gate(self) -> Gate | None:
        """A thread has none, because nothing tells when other threads are idle."""
        loop = running_loop()
        if loop and loop not in self._gates:
            self._gates[loop] = Gate(loop)
        return self._gates[loop] if loop else None

    def is_only(self, frame: Frame | None) -> bool:
        """Whether no step is active except this one and those around it."""
        return len(self._frames) == (len(frame.parents) + 1 if frame else 0)

    def is_sequential(self, frame: Frame | None, guess: bool = True) -> bool:
        """Whether neither another step nor other handler code could run now."""
        gate = self.gate
        if gate is None:
            return True
        self._has_other_tasks |= current_task() is not self._handler
        return self.is_only(frame) and gate.is_quiet(guess and not self._has_other_tasks)

    async def idle(self, frame: Frame | None = None) -> None:
        """Lets other handler code run as far as it can, with all results that are ready."""
        if not self.is_sequential(frame) and (gate := self.gate):
            await gate.idle()

    def is_handler(self, task: asyncio.Task[Any] | None) -> bool:
        return task is self._handler

    def enter(self, name: str) -> Frame:
        """Use the frame in a `with` block. Raises `Interrupted` once the attempt is over."""
        if self.is_over:
            raise Interrupted
        parent = self.frame
        if parent:
            frame = Frame(self, name, parent.lineage, parent.has_context)
        else:
            has_context = (
                _tracing.handled.get() is not None
                or threading.current_thread() is threading.main_thread()
            )
            frame = Frame(self, name, (), has_context)
        with self._lock:
            self._frames.add(frame)
            self._busy.add(frame)
        return frame

    def abandon_inner_steps(self, outer: Frame) -> None:
        """Nothing waits for the losers of a race once the enclosing step has its result."""
        if len(self._frames) > 1:
            self.forget([it for it in self.frames if outer in it.parents])

    def suspend(self, failure: Exception) -> None:
        """Decides the attempt's outcome. The steps around the running code will not finish."""
        with self._lock:
            earlier = self.suspension
            self.suspension = failure if earlier is None else most_urgent([earlier, failure])
        for frame in self.frame.lineage if self.frame else ():
            frame.is_suspended = True
        self.notify()

    async def unwind(self, frame: Frame, failure: Exception) -> NoReturn:
        """Suspends the attempt, lets the sibling steps finish, and then ends the handler."""
        self.suspend(failure)
        with self._waiting(frame):
            await self.wait_until(partial(self._is_alone, frame))
        handler = self._handler
        if handler is None or handler is current_task():
            self.is_unwinding = True
        elif handler.get_loop() is running_loop():
            # `gather(return_exceptions=True)` would pass any exception on to handler code.
            self._cancel_handler()
            await asyncio.sleep(0)
            raise Interrupted
        elif frame.has_context:
            handler.get_loop().call_soon_threadsafe(self._cancel_handler)
        raise Suspended(describe(failure)) from failure

    async def wait_to_fail(self, frame: Frame) -> None:
        """Orders failures by depth and name, so that every attempt sees the same one first."""

        def is_next() -> bool:
            with self._lock:
                waiting = filter(frame.can_wait_for, self._failing)
                return self._is_alone(frame) and next(waiting) is frame

        with self._lock:
            insort(
                self._failing, frame, key=lambda it: (-len(it.parents), not it.fails_first, it.name)
            )
        try:
            with self._waiting(frame):
                while True:
                    await self.wait_until(is_next)
                    await self.idle(frame)
                    if is_next():
                        return
        finally:
            with self._lock:
                self._failing.remove(frame)

    async def drain(self) -> None:
        """Lets the running steps finish after the handler has failed. Runs in its task."""
        self.is_unwinding = True
        self.notify()
        if self._handler and self._has_cancelled_handler:
            self._has_cancelled_handler = False
            self._handler.uncancel()
        with suppress(Interrupted):
            await self.wait_until(lambda: not self._busy)

    def end(self) -> None:
        self.has_ended = self.is_unwinding = True
        self.notify()
        for task in set(self.tasks):
            if task.get_loop() is running_loop():
                task.cancel()

    async def wait_until(self, condition: Callable[[], bool], timeout: float = math.inf) -> bool:
        """Returns whether the condition was met in time, and blocks outside an event loop.

        Raises `Interrupted` once the attempt is over.
        """
        loop, deadline = running_loop(), monotonic() + timeout
        while True:
            event = asyncio.Event() if loop else threading.Event()
            wake = partial(loop.call_soon_threadsafe, event.set) if loop else event.set
            with self._lock:
                if self.is_over:
                    raise Interrupted
                if (is_met := condition()) or monotonic() >= deadline:
                    return is_met
                self._waiters[wake] = condition
            time_left = None if deadline == math.inf else deadline - monotonic()
            timer = loop.call_later(time_left, event.set) if loop and time_left else None
            try:
                if isinstance(event, asyncio.Event):
                    await event.wait()
                else:
                    event.wait(time_left)
            finally:
                if timer:
                    timer.cancel()
                with self._lock:
                    self._waiters.pop(wake, None)

    def notify(self) -> None:
        with self._lock:
            for wake, condition in list(self._waiters.items()):
                if self.has_ended or condition():
                    del self._waiters[wake]
                    # A step's thread can outlast the waiter's event loop.
                    with suppress(RuntimeError):
                        wake()

    def _is_alone(self, frame: Frame) -> bool:
        return not any(map(frame.can_wait_for, self._busy))

    def forget(self, frames: list[Frame]) -> None:
        with self._lock:
            self._frames.difference_update(frames)
            self._busy.difference_update(frames)
            if self._waiters:
                self.notify()

    @contextmanager
    def _waiting(self, frame: Frame) -> Iterator[None]:
        with self._lock:
            for it in frame.lineage:
                it.n_waiting += 1
                self._busy.discard(it)
        self.notify()
        try:
            yield
        finally:
            with self._lock:
                for it in frame.lineage:
                    it.n_waiting -= 1
                    if not it.n_waiting and it in self._frames:
                        self._busy.add(it)

    def _cancel_handler(self) -> None:
        if self._handler and not self.is_unwinding:
            self.is_unwinding = self._has_cancelled_handler = True
            self._handler.cancel()


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def current_task() -> asyncio.Task[Any] | None:
    return asyncio.current_task() if running_loop() else None
