"""The steps of one handler call: which names it has used, and how a step is replayed or recorded.

One coroutine serves both kinds of handlers. In the thread of a `def` handler it never suspends, and
blocks while the event loop talks to the node.
"""

import asyncio
import concurrent.futures
import inspect
import math
import threading
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, is_dataclass
from time import monotonic
from typing import Any, NoReturn, Protocol, TypeVar

from msgspec import Raw
from pydantic import BaseModel

from ._blocking_io import complete
from ._step_values import (
    ResultType,
    decode_result,
    encode_result,
    input_hash,
    result_type,
    step_key,
)
from ._transport import warn_once
from ._wire import Delivery, OpenSteps, Progress, StartedStep, Step
from .errors import Unavailable
from .failure import Fatal, Interrupted, StepFailed, Unstorable, describe, unwrap

_Result = TypeVar("_Result")

_NAME_BYTES_MAX = 128
_STEPS_MAX = 1000
# The seconds of a drain that are kept for the record of a step and for the report.
_DRAIN_MARGIN = 0.25

# The name of the step to whose call the running code belongs.
_enclosing_step = ContextVar[str | None]("tidings_step", default=None)


class Fenced(Unavailable):
    """The attempt no longer counts, so its event is given back."""


class Crash(BaseException):
    """Ends a handler in a test as a crash would, past its `except Exception`."""


@dataclass(slots=True)
class StepProbe:
    """The means by which a test counts the calls of steps, and crashes their handlers."""

    must_crash: bool = False
    calls: Counter[str] = field(default_factory=Counter)


class StepLog(Protocol):
    """Keeps the steps of one event. Its methods raise `Unavailable` or `Unstorable`."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop in which the methods must run. Without one, they never wait."""

    @property
    def probe(self) -> StepProbe | None: ...

    @property
    def drain_deadline(self) -> float | None:
        """When the stop of the instance interrupts the call. It is `None` before a stop."""

    def give_back(self) -> None:
        """Interrupts the call, and releases its event without using an attempt."""

    async def open(self) -> OpenSteps: ...

    async def record(self, step: Step) -> Step | None:
        """Returns the record that counts, if that is an earlier one."""


class Host(Protocol):
    """The run of a call, as far as its context needs it."""

    progress: Progress | None
    # The newest step that is running.
    step: StartedStep | None

    def step_log(self, delivery: Delivery) -> StepLog: ...


@dataclass(slots=True)
class MemoryHost:
    """Keeps the steps of one event in a test without a node."""

    key_prefix: str
    probe: StepProbe = field(default_factory=StepProbe)
    records: dict[str, Step] = field(default_factory=dict)
    progress: Progress | None = None
    step: StartedStep | None = None
    loop: None = None
    drain_deadline: None = None

    def give_back(self) -> None:
        raise AssertionError("a test without a node never drains")

    def step_log(self, delivery: Delivery) -> StepLog:
        return self

    async def open(self) -> OpenSteps:
        return OpenSteps(self.key_prefix, list(self.records.values()))

    async def record(self, step: Step) -> Step | None:
        counting = self.records.setdefault(step.name, step)
        return None if counting is step else counting


class Steps:
    """Only the first step of a call creates this. Tasks and threads of the call share it."""

    def __init__(self, host: Host, delivery: Delivery, clock_offset: float) -> None:
        # The first broken rule, or refusal of the log. It decides the outcome of the call.
        self.problem: Exception | None = None
        self.has_recorded = False
        self._host = host
        self._log = host.step_log(delivery)
        self._clock_offset = clock_offset
        self._opening = asyncio.Lock()
        self._key_prefix: str | None = None
        self._earlier: dict[str, Step] = {}
        self._lock = threading.Lock()
        self._names: set[str] = set()
        # By name, the newest last.
        self._running: dict[str, StartedStep] = {}
        # It exists once a step waits for the end of the running steps, in the loop of the log.
        self._none_running: asyncio.Event | None = None
        self._n_new = 0
        self._longest_ms = 0
        self._unawaited: dict[str, Coroutine[Any, Any, Any]] = {}
        self._tasks: list[asyncio.Task[Any]] = []
        self._has_ended = False

    def run(self, name: str, call: Callable[[str], object], returns: object, input: object) -> Any:
        """Returns a coroutine in an event loop, and the result in any other thread."""
        self._use_name(name)
        try:
            adapter = result_type(call, returns)
        except Exception as error:
            reason = f"the step {name!r} needs `returns=` with a type that Pydantic knows"
            raise self._refuse(Unstorable(reason)) from error
        try:
            hash = None if input is ... else input_hash(input)
        except ValueError as error:
            reason = f"the input of the step {name!r} cannot be encoded"
            raise self._refuse(Unstorable(reason)) from error
        if _running_loop() is None:
            return complete(self._replay_or_call(name, call, adapter, hash))
        step = self._unawaited[name] = self._run_in_task(name, call, adapter, hash)
        return step

    async def wait_for_earlier_events(self) -> None:
        """Returns once the earlier events of the key are committed, which an opening ensures."""
        await self._use_log(self._open())

    def check_awaited(self) -> None:
        """An ack must not hide that the handler has forgotten an `await`."""
        for name, step in self._unawaited.items():
            if inspect.getcoroutinestate(step) == inspect.CORO_CREATED:
                raise Unstorable(f"the step {name!r} has not run; write `await cx.step(...)`")

    def unreached(self) -> list[str]:
        """The recorded steps that the call has not reached, unless a replayed step has them."""
        others = [it for it in self._earlier.values() if it.name not in self._names]
        replayed = [it for it in self._earlier.values() if it.name in self._names]
        return [it.name for it in others if not any(_ran_inside(it, outer) for outer in replayed)]

    def end(self) -> None:
        """Cancels the steps that still run. None is recorded from now on."""
        self._has_ended = True
        self._unawaited.clear()
        loop = _running_loop()
        for task in set(self._tasks):
            if task.get_loop() is loop:
                task.cancel()

    async def _run_in_task(
        self, name: str, call: Callable[[str], object], adapter: ResultType, hash: str | None
    ) -> Any:
        self._unawaited.pop(name, None)
        return await self._until_end(self._replay_or_call(name, call, adapter, hash))

    async def _until_end(self, work: Coroutine[Any, Any, _Result]) -> _Result:
        task = asyncio.current_task()
        assert task
        if self._has_ended:
            work.close()
            raise Interrupted
        self._tasks.append(task)
        try:
            return await work
        finally:
            self._tasks.remove(task)

    async def _replay_or_call(
        self, name: str, call: Callable[[str], object], adapter: ResultType, hash: str | None
    ) -> Any:
        self._check()
        if self._key_prefix is None:
            await self._use_log(self._open())
            self._check()
        if record := self._earlier.get(name):
            return self._replay(record, adapter, hash)
        if self._is_too_late():
            await self._use_log(self._give_back())
        self._start(name)
        enclosing = _enclosing_step.set(name)
        try:
            return await self._call(name, call, adapter, hash)
        finally:
            self._finish(name)
            # The garbage collector closes an abandoned coroutine in another context.
            with suppress(ValueError):
                _enclosing_step.reset(enclosing)

    def _is_too_late(self) -> bool:
        """Whether the end of a drain would probably interrupt a new outermost step."""
        deadline = self._log.drain_deadline
        if deadline is None:
            return False
        time_left = deadline - monotonic()
        is_short = time_left < 2 * self._longest_ms / 1000 + _DRAIN_MARGIN
        return is_short and _enclosing_step.get() not in self._running

    async def _give_back(self) -> NoReturn:
        """Interrupts the handler once the running steps have recorded their results."""
        with self._lock:
            if self._running and not self._none_running:
                self._none_running = asyncio.Event()
        try:
            if self._none_running:
                await self._none_running.wait()
        finally:
            # A timeout of the handler's own may end the wait, and must not fail the attempt.
            if not self._has_ended:
                self._has_ended = True
                self._log.give_back()
        # If this is the task of the handler, its cancellation arrives here and spares its clean-up.
        await asyncio.sleep(0)
        raise Interrupted

    async def _open(self) -> None:
        async with self._opening:
            self._check()
            if self._key_prefix is None:
                opened = await self._log.open()
                self._earlier = {step.name: step for step in opened.steps}
                self._longest_ms = max((step.duration_ms for step in opened.steps), default=0)
                self._key_prefix = opened.key_prefix

    async def _call(
        self, name: str, call: Callable[[str], object], adapter: ResultType, hash: str | None
    ) -> Any:
        assert self._key_prefix is not None
        if probe := self._log.probe:
            probe.calls[name] += 1
        record, copy, cause = Step(name, math.floor(self._now_ms()), 0, hash), None, None
        try:
            value = call(step_key(self._key_prefix, name))
            if inspect.isawaitable(value):
                self._require_loop(name, value)
                value = await value
        except Exception as error:
            cause = unwrap(error)
            if not isinstance(cause, Fatal) or isinstance(cause, Unstorable):
                raise
            record.error = describe(cause)
        else:
            record.result, copy = self._encode(name, adapter, value)
        record.duration_ms = math.ceil(self._now_ms()) - record.started_ms
        # The call may have caught the problem of an inner step, and then its result is a fallback.
        self._check()
        earlier = await self._use_log(self._log.record(record))
        with self._lock:
            self._n_new += 1
            self._longest_ms = max(self._longest_ms, record.duration_ms)
        self.has_recorded = True
        if probe and probe.must_crash:
            self._refuse(Fenced(f"the test crashes the handler after the step {name!r}"))
            raise Crash
        if earlier:
            return self._replay(earlier, adapter, hash)
        if record.error is not None:
            failure = StepFailed(name, record.error)
            # The trace shows the original, but all attempts get the same error without a cause.
            failure.__context__ = cause
            raise failure
        return copy

    def _encode(self, name: str, adapter: ResultType, value: object) -> tuple[Raw, object]:
        if adapter is None and (isinstance(value, BaseModel) or is_dataclass(value)):
            kind = type(value).__name__
            warn_once(f"a step gives back its {kind} as a dict; pass `returns={kind}` to cx.step")
        try:
            encoded = encode_result(adapter, value)
            return Raw(encoded), decode_result(adapter, encoded)
        except Exception as error:
            raise self._refuse(unrecordable(name)) from error

    def _replay(self, record: Step, adapter: ResultType, hash: str | None) -> Any:
        # A deploy may add or remove the input of a step, so only two hashes can differ.
        if hash and record.input_hash and hash != record.input_hash:
            reason = (
                f"the step {record.name!r} was recorded with another input, "
                "so its result does not belong to this call"
            )
            raise self._refuse(Unstorable(reason))
        if record.error is not None:
            raise StepFailed(record.name, record.error)
        try:
            return decode_result(adapter, bytes(record.result) or b"null")
        except Exception as error:
            reason = f"the recorded result of the step {record.name!r} does not fit its type"
            raise self._refuse(Unstorable(reason)) from error

    async def _use_log(self, request: Coroutine[Any, Any, _Result]) -> _Result:
        loop, own_loop = self._log.loop, _running_loop()
        try:
            if loop is None or loop is own_loop:
                return await request
            running = asyncio.run_coroutine_threadsafe(self._until_end(request), loop)
            return await asyncio.wrap_future(running) if own_loop else running.result()
        except concurrent.futures.CancelledError:
            raise Interrupted from None
        except (Unavailable, Unstorable) as error:
            self._refuse(error)
            raise

    def _use_name(self, name: str) -> None:
        self._check()
        try:
            is_valid = 1 <= len(name.encode()) <= _NAME_BYTES_MAX
        except (AttributeError, UnicodeError):
            is_valid = False
        if not is_valid:
            reason = f"the name of a step must be a text of 1 to {_NAME_BYTES_MAX} bytes"
            raise self._refuse(Unstorable(reason))
        with self._lock:
            if name in self._names:
                reason = (
                    f"the step {name!r} is used twice in one attempt; give each step its own name"
                )
                raise self._refuse(Unstorable(reason))
            self._names.add(name)

    def _start(self, name: str) -> None:
        with self._lock:
            if len(self._earlier) + self._n_new + len(self._running) >= _STEPS_MAX:
                reason = (
                    f"the step {name!r} was not run, because an event can have only {_STEPS_MAX} "
                    "steps; emit an event that continues the work"
                )
                raise self._refuse(Unstorable(reason))
            self._running[name] = StartedStep(name, math.floor(self._now_ms()))
            self._host.step = self._running[name]

    def _finish(self, name: str) -> None:
        with self._lock:
            del self._running[name]
            if not self._has_ended:
                self._host.step = next(reversed(self._running.values()), None)
            if self._none_running and not self._running and self._log.loop:
                # The thread of a step can outlast the loop.
                with suppress(RuntimeError):
                    self._log.loop.call_soon_threadsafe(self._none_running.set)

    def _require_loop(self, name: str, awaitable: object) -> None:
        if _running_loop() is None:
            if inspect.iscoroutine(awaitable):
                awaitable.close()
            reason = f"the step {name!r} is asynchronous, so its handler must be an `async def`"
            raise self._refuse(Unstorable(reason))

    def _check(self) -> None:
        if self._has_ended:
            raise Interrupted
        if self.problem:
            raise self.problem

    def _refuse(self, problem: Exception) -> Exception:
        self.problem = self.problem or problem
        return problem

    def _now_ms(self) -> float:
        return (monotonic() + self._clock_offset) * 1000


def unrecordable(name: str) -> Unstorable:
    return Unstorable(
        f"the step {name!r} has run and its effect has happened, but its result cannot be recorded"
    )


def _ran_inside(inner: Step, outer: Step) -> bool:
    """Whether a step may be nested in another step, as far as their attempts and times tell."""
    # The outer call may have failed after the inner step, which a later attempt has then replayed.
    if inner.attempt < outer.attempt:
        return True
    end_ms = outer.started_ms + outer.duration_ms
    return (
        inner.attempt == outer.attempt
        and outer.started_ms <= inner.started_ms < end_ms
        and inner.started_ms + inner.duration_ms <= end_ms
    )


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
