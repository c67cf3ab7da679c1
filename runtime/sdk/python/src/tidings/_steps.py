"""Runs an attempt's steps. Each returns its recorded result or raises its recorded failure.

Anything else suspends the attempt, so handler code never acts on an outcome that a retry forgets.

One coroutine serves both kinds of handlers. In a `def` handler's thread it never yields, and blocks
while the event loop talks to the node.
"""

import asyncio
import concurrent.futures
import inspect
import math
import random
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from types import CodeType, FunctionType
from typing import Any, NoReturn, Protocol, TypeVar

from msgspec import Raw
from msgspec.structs import replace

from ._blocking_io import complete
from ._protocol import StartedStep, is_finished
from ._step_attempt import Attempt, Frame, running_loop, yield_to_siblings
from ._step_guard import Guard
from ._step_policy import StepPolicy, cancelled, remaining_backoff, suspended
from ._step_testing import StepProbe
from ._step_values import (
    RenamedField,
    ResultType,
    decode_result,
    encode_result,
    input_hash,
    result_type,
    step_key,
)
from ._stragglers import CLEAN_UP, waits_for_pool
from ._wire import Delivery, OpenSteps, Progress, Step
from .errors import ServiceError, Unavailable
from .failure import (
    Fenced,
    Interrupted,
    Skip,
    StepCancelled,
    StepFailed,
    Suspended,
    Unstorable,
    unwrap,
)

_Result = TypeVar("_Result")

_NAME_BYTES_MAX = 128
_STEPS_MAX = 1000
# The seconds of a drain that are kept for the record of a step and for the report.
_DRAIN_MARGIN = 0.25
_NO_POLICY = StepPolicy.of()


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

    def is_interrupted(self) -> bool:
        """Whether a timeout, shutdown, cancellation or stale token has cancelled the handler.

        The caller must stop its work if so.
        """

    def takes_late_result(self) -> bool:
        """Whether only a timeout has cancelled the handler, and that has cut no work short."""

    async def open(self) -> OpenSteps: ...

    async def record(self, step: Step) -> Step | None:
        """Returns the record that counts, if that is an earlier one."""


class Host(Protocol):
    """The run of a call, as far as its context needs it."""

    progress: Progress | None
    # The newest step that is running.
    step: StartedStep | None
    has_timed_out: bool
    # The handler has learned that it must stop, so it may return with its work half done.
    was_told_to_stop: bool

    def step_log(self, delivery: Delivery) -> StepLog: ...

    def outlast_timeout(self) -> bool:
        """Keeps the cancelled call open if its success would still count. Returns whether so."""


@dataclass(slots=True)
class _Spec:
    """The checked arguments of `cx.step`."""

    name: str
    call: Callable[[str], object]
    adapter: ResultType
    input_hash: str | None
    policy: StepPolicy


@dataclass(slots=True)
class _Closure:
    """A step's call, and the values of its captured variables at `cx.step`."""

    step: str
    task: asyncio.Task[Any] | None
    call: FunctionType
    values: dict[str, object]


class Steps:
    """Only the first step of a call creates this. Tasks and threads of the call share it.

    An `Exception` from a private method suspends the attempt. Workflows use a subclass.
    """

    def __init__(
        self,
        host: Host,
        delivery: Delivery,
        guard: Guard,
        handler: asyncio.Task[Any] | None,
        is_cancellable: bool,
    ) -> None:
        self._host = host
        self._log = host.step_log(delivery)
        self.attempt = Attempt(handler, self._log.is_interrupted)
        self.guard = guard
        self.has_recorded = False
        self._attempt_number = delivery.attempt
        self._is_cancellable = is_cancellable
        self._opening = threading.Lock()
        self._opened: OpenSteps | None = None
        self._clock_offset_ms = 0.0
        self._lock = threading.Lock()
        self._records: dict[str, Step] = {}
        self._names: set[str] = set()
        # The names that count towards the event's step limit.
        self._counted: set[str] = set()
        # By name, the newest last.
        self._running: dict[str, StartedStep] = {}
        # The committed `running` records whose calls have not ended.
        self._started: dict[Frame, Step] = {}
        # The failures that handler code has seen.
        self._raised: list[Step] = []
        # The original errors behind this attempt's recorded failures.
        self._errors: dict[str, Exception] = {}
        # An outermost step that handler code has cancelled before it had an outcome.
        self._dropped: str | None = None
        self._longest_ms = 0
        self._unawaited: dict[str, Coroutine[Any, Any, Any]] = {}
        # For each closure in the handler's code, its latest step.
        self._closures: dict[CodeType, _Closure] = {}

    def run(
        self,
        name: str,
        call: Callable[[str], object],
        returns: object,
        input: object,
        options: Mapping[str, Any],
    ) -> Any:
        """Returns a coroutine in an event loop, and the result in any other thread."""
        step: Coroutine[Any, Any, Any]
        try:
            self._use_name(name)
            self._check_loop_variables(name, call)
            step = self._unawaited[name] = self._run(_spec_of(name, call, returns, input, options))
        except Unstorable as error:
            self.attempt.suspend(error)
            step = self.unwind(error)
        return step if running_loop() else complete(step)

    async def wait_for_earlier_events(self) -> None:
        """Returns once the earlier events of the key are committed, which an opening ensures."""
        try:
            await self._open()
        except Exception as error:
            await self.unwind(error)

    async def unwind(self, error: Exception) -> NoReturn:
        """Suspends the attempt from outside a step."""
        with self.attempt.enter("") as frame:
            await self._suspend(frame, error)

    def check_none_dropped(self, name: str) -> None:
        """Nothing may start after a step that the handler has cancelled."""
        if self._dropped is not None:
            raise ServiceError(
                f"the handler cancelled the running step {self._dropped!r} and then started "
                f"{name!r}, but a retry might take another branch; use the step's "
                "`timeout` option, or wrap the race in a step"
            )

    def check_awaited(self, context: str = "cx") -> None:
        """An ack must not hide that the handler has forgotten an `await`."""
        for name, step in self._unawaited.copy().items():
            if inspect.getcoroutinestate(step) == inspect.CORO_CREATED:
                raise Unstorable(
                    f"the step {name!r} has not run; write `await {context}.step(...)`"
                )
        if names := self.attempt.unawaited:
            raise Unstorable(
                f"the handler returned while the step {names[0]!r} was running; await every step, "
                "and use its `timeout` option instead of a race"
            )

    def unreached(self) -> list[str]:
        """The finished steps that the call has not reached, unless a replayed step has them."""
        earlier = [it for it in self._opened.steps if is_finished(it)] if self._opened else []
        others = [it for it in earlier if it.name not in self._names]
        replayed = [it for it in earlier if it.name in self._names]
        return [it.name for it in others if not any(_ran_inside(it, outer) for outer in replayed)]

    def is_unhandled(self, error: BaseException) -> bool:
        """Whether this is a step's final failure, and no compensation has started."""
        record = self._records.get(error.name) if isinstance(error, StepFailed) else None
        return record is not None and record.state == "failed" and not record.handled

    def end(self) -> None:
        """Cancels the steps that still run. None is recorded from now on."""
        self.attempt.end()
        self._unawaited.clear()
        self._closures.clear()
        self.guard.close()

    async def _run(self, spec: _Spec) -> Any:
        self._unawaited.pop(spec.name, None)
        with self.attempt.enter(spec.name) as frame:
            try:
                record = await self._finished_record(frame, spec)
                _check_input(spec, record)
                if record.state == "succeeded":
                    return _result_of(spec, record)
            except asyncio.CancelledError:
                if not frame.parents:
                    self._dropped = spec.name
                raise
            except Exception as error:
                await self._suspend(frame, error)
            finally:
                if not frame.parents and self.attempt.suspension is None:
                    self.guard.note_handler_code()
            await self._raise_failure(frame, record)

    async def _suspend(self, frame: Frame, error: Exception) -> NoReturn:
        self.attempt.suspend(error)
        if not isinstance(error, Unstorable):
            # The next attempt would mistake an enclosing step's `running` record for a crash.
            for enclosing in frame.lineage:
                if running := self._started.pop(enclosing, None):
                    with suppress(Unavailable, Unstorable):
                        await self._record(suspended(running))
        await self.attempt.unwind(frame, error)

    async def _raise_failure(self, frame: Frame, record: Step) -> NoReturn:
        await self.attempt.wait_to_fail(frame)
        await self._stop_if_suspended(frame)
        self._note_failure(frame, record)
        failure = failure_of(record)
        # The trace shows the original, but all attempts get the same error without a cause.
        failure.__context__ = self._errors.get(record.name)
        raise failure

    async def _finished_record(self, frame: Frame, spec: _Spec) -> Step:
        # A running step may need its inner steps in order to finish.
        if not frame.parents or frame.parents[-1].is_suspended:
            await self._stop_if_suspended(frame)
            if self.attempt.is_unwinding:
                raise Interrupted
        if replayed := self._replayed(frame):
            return replayed
        opened = self._opened or await self._open()
        earlier = self._records.get(spec.name)
        if earlier and is_finished(earlier):
            return earlier
        await self._admit(frame)
        record = spec.policy.before_call(spec.name, earlier, self._attempt_number, self._now_ms())
        record.input_hash = spec.input_hash
        if self._is_cancelled(spec.name, opened):
            record = cancelled(record, earlier)
        else:
            spec.policy.check_attempts_left(earlier)
        if is_finished(record):
            return await self._record(record)
        if earlier and (backoff := remaining_backoff(earlier, self._now_ms())):
            await yield_to_siblings()
            raise backoff
        self._show_in_heartbeats(StartedStep(spec.name, record.started_ms))
        try:
            finished = await self._record_start(frame, spec, record)
            return finished or await self._call_and_record(frame, spec, record)
        finally:
            self._hide_from_heartbeats(spec.name)

    async def _stop_if_suspended(self, frame: Frame) -> None:
        if self.attempt.suspension is not None:
            await self._suspend(frame, self.attempt.suspension)

    async def _open(self) -> OpenSteps:
        while not self._opening.acquire(blocking=False):
            await self.attempt.wait_until(lambda: not self._opening.locked())
        try:
            if self._opened is None:
                if self.attempt.suspension is not None:
                    raise self.attempt.suspension
                opened = await self._use_log(self._log.open)
                self._clock_offset_ms = opened.now_ms - monotonic() * 1000
                self._records = {step.name: step for step in opened.steps}
                self._counted = set(self._records)
                self._longest_ms = max((step.duration_ms for step in opened.steps), default=0)
                self._opened = opened
            return self._opened
        finally:
            self._opening.release()
            self.attempt.notify()

    async def _admit(self, frame: Frame) -> None:
        """Raises the reason why a step without a finished record must not start."""
        if not frame.parents:
            if self._running:
                # The handler may just have cancelled one of them.
                await yield_to_siblings()
            self.check_none_dropped(frame.name)
            if self._is_too_late():
                raise Fenced("the instance is stopping", False)
        with self._lock:
            if frame.name not in self._counted and len(self._counted) >= _STEPS_MAX:
                raise Unstorable(
                    f"the step {frame.name!r} was not run, because an event can have only "
                    f"{_STEPS_MAX} steps; emit an event that continues the work"
                )
            self._counted.add(frame.name)

    def _is_too_late(self) -> bool:
        """Whether the end of a drain would probably interrupt a new step."""
        deadline = self._log.drain_deadline
        needed = 2 * self._longest_ms / 1000 + _DRAIN_MARGIN
        return deadline is not None and deadline - monotonic() < needed

    async def _record_start(self, frame: Frame, spec: _Spec, running: Step) -> Step | None:
        """Records `running` if anything depends on it. Returns a finished record that won."""
        after_failure = self._follows_failure(spec.name)
        # A cancellation and repeated crashes both treat work that has begun differently.
        must_show_work = not self._records and (self._is_cancellable or self._attempt_number > 1)
        if not (spec.policy.is_bounded or after_failure or must_show_work):
            return None
        finished = [it for it in self._records.copy().values() if after_failure and is_finished(it)]
        counting = await self._record(replace(running, after_failure=after_failure))
        for record in finished:
            record.handled = record.state != "succeeded"
        if is_finished(counting):
            return counting
        self._started[frame] = running
        return None

    async def _call_and_record(self, frame: Frame, spec: _Spec, running: Step) -> Step:
        self._raise_if_over()
        value, error = None, None
        try:
            value = await self._call(frame, spec)
        except Exception as raised:
            error = unwrap(raised)
        except Suspended:
            # An inner step in a thread pool does not know this step.
            if frame in self._started:
                await self._stop_if_suspended(frame)
            raise
        # The call may have turned an interruption or a suspension into an error or a fallback.
        if error is not None or not self._log.takes_late_result():
            self._raise_if_over()
        self.guard.check_copy(frame)
        if frame.is_suspended:
            await self._stop_if_suspended(frame)
        self._started.pop(frame, None)
        if isinstance(error, Unstorable | Skip):
            raise error
        running.duration_ms = self._now_ms() + 1 - running.started_ms
        if monotonic() >= frame.deadline and (error is not None or frame.was_told_to_stop):
            running.outcome_unknown = True
            error = TimeoutError(
                f"the step {spec.name!r} exceeded its timeout of {spec.policy.timeout_ms} ms"
            )
        if error is not None:
            return await self._record_error(spec, running, error)
        if frame.was_told_to_stop:
            # The timeout of an enclosing step has cut the call short.
            raise Interrupted
        self.attempt.abandon_inner_steps(frame)
        try:
            result = Raw(encode_result(spec.adapter, value))
        except Exception as cause:
            raise unrecordable(spec.name) from cause
        return await self._record(replace(running, state="succeeded", result=result))

    async def _call(self, frame: Frame, spec: _Spec) -> object:
        assert self._opened
        if probe := self._log.probe:
            probe.start_call(spec.name, self._now_ms())
        if spec.policy.timeout_ms is not None:
            frame.deadline = monotonic() + spec.policy.timeout_ms / 1000
        task = frame.task
        n_cancellations = task.cancelling() if task else 0
        try:
            key = step_key(self._key_prefix(self._opened), spec.name)
            value = self.guard.call(frame, spec.call, key)
            return await self._await(frame, value) if inspect.isawaitable(value) else value
        except asyncio.CancelledError as error:
            is_task_cancelled = task is not None and task.cancelling() > n_cancellations
            if is_task_cancelled or (frame.parents and frame.parents[-1].is_overdue):
                raise
            # The call has awaited a cancelled task, or `cx.progress` has noticed its timeout.
            raise ServiceError(f"the step {spec.name!r} was interrupted") from error

    async def _await(self, frame: Frame, awaitable: Awaitable[object]) -> object:
        if running_loop() is None:
            if inspect.iscoroutine(awaitable):
                awaitable.close()
            raise Unstorable(
                f"the step {frame.name!r} is asynchronous, so its handler must be an `async def`"
            )
        if frame.deadline == math.inf:
            return await self.guard.wait(frame, awaitable)
        loop, timeout = asyncio.get_running_loop(), asyncio.timeout(None)

        limit = frame.deadline - monotonic()
        timer: asyncio.TimerHandle

        def expire(was_waiting: bool = False) -> None:
            nonlocal timer
            # An event loop's timer can fire slightly early.
            frame.deadline = -math.inf
            # A cancellation would discard the pool's work, and leave it running beside the retry.
            is_waiting = waits_for_pool(frame.task)
            if is_waiting or was_waiting:
                timer = loop.call_later(max(limit, CLEAN_UP), expire, is_waiting)
            else:
                timeout.reschedule(loop.time())

        timer = loop.call_later(limit, expire)
        try:
            async with timeout:
                return await self.guard.wait(frame, awaitable)
        finally:
            timer.cancel()

    async def _record_error(self, spec: _Spec, running: Step, error: Exception) -> Step:
        now_ms = self._now_ms()
        record = spec.policy.after_error(running, error, now_ms, random.random())
        if record.state == "failed" and not spec.policy.is_bounded:
            # Only bounded steps record every start, so an earlier call may have left no trace.
            assert self._opened
            record.outcome_unknown |= self._attempt_number > 1 or bool(self._opened.steps)
        if spec.policy.must_record(record, self._records.get(spec.name)):
            counting = await self._record(record)
            if is_finished(counting):
                self._errors[spec.name] = error
                return counting
        # A step that always fails immediately must not starve the steps beside it.
        await yield_to_siblings()
        raise spec.policy.suspension(record, error, now_ms)

    async def _record(self, record: Step) -> Step:
        """Returns the record that counts."""
        counting = await self._use_log(lambda: self._log.record(record)) or record
        with self._lock:
            self._records[record.name] = counting
            self._longest_ms = max(self._longest_ms, record.duration_ms)
        if is_finished(record):
            self.has_recorded = True
            if self._log.probe and self._log.probe.must_crash:
                raise Fenced(f"the test crashes the handler after the step {record.name!r}")
        return counting

    async def _use_log(self, request: Callable[[], Awaitable[_Result]]) -> _Result:
        loop, own_loop = self._log.loop, running_loop()
        if loop is None or loop is own_loop:
            return await request()

        async def send() -> _Result:
            if not self._log.takes_late_result():
                self._raise_if_over()
            task = asyncio.current_task()
            assert task
            self.attempt.tasks.append(task)
            try:
                return await request()
            finally:
                self.attempt.tasks.remove(task)

        running = asyncio.run_coroutine_threadsafe(send(), loop)
        try:
            return await asyncio.wrap_future(running) if own_loop else running.result()
        except concurrent.futures.CancelledError:
            raise Interrupted from None

    def _replayed(self, frame: Frame) -> Step | None:
        """The step's record from an earlier event, which only a workflow has."""
        return None

    def _is_cancelled(self, name: str, opened: OpenSteps) -> bool:
        return opened.cancelling and not self._raised

    def _follows_failure(self, name: str) -> bool:
        return not all(it.handled for it in self._raised)

    def _key_prefix(self, opened: OpenSteps) -> str:
        return opened.key_prefix

    def _note_failure(self, frame: Frame, record: Step) -> None:
        self._raised.append(record)

    def _use_name(self, name: str) -> None:
        check_name(name, "a step")
        # A loop that catches `Suspended` and tries again must not turn a retry into a broken rule.
        frame = self.attempt.frame
        is_doomed = frame.is_suspended if frame else self.attempt.is_unwinding
        with self._lock:
            if name in self._names and not is_doomed:
                raise Unstorable(
                    f"the step {name!r} is used twice in one attempt; give each step its own name"
                )
            self._names.add(name)

    def _check_loop_variables(self, name: str, call: object) -> None:
        """Closures that a loop creates for `gather` would all run with its last item."""
        if not isinstance(call, FunctionType) or not running_loop():
            return
        earlier, task = self._closures.get(call.__code__), asyncio.current_task()
        self._closures[call.__code__] = _Closure(name, task, call, _captured(call))
        if earlier is None or earlier.task is not task or earlier.step not in self._unawaited:
            return
        for variable, value in _captured(earlier.call).items():
            if earlier.values.get(variable, value) is not value:
                raise Unstorable(
                    f"the step {earlier.step!r} captures the variable {variable!r}, which changed "
                    "before its call ran; bind the value with `functools.partial`"
                )

    def _show_in_heartbeats(self, step: StartedStep) -> None:
        with self._lock:
            self._host.step = self._running[step.name] = step

    def _hide_from_heartbeats(self, name: str) -> None:
        with self._lock:
            del self._running[name]
            if not self.attempt.has_ended:
                self._host.step = next(reversed(self._running.values()), None)

    def _raise_if_over(self) -> None:
        if self.attempt.is_over:
            raise Interrupted

    def _now_ms(self) -> int:
        return math.floor(monotonic() * 1000 + self._clock_offset_ms)


def check_name(name: str, subject: str) -> None:
    try:
        is_valid = 1 <= len(name.encode()) <= _NAME_BYTES_MAX
    except (AttributeError, UnicodeError):
        is_valid = False
    if not is_valid:
        raise Unstorable(f"the name of {subject} must be a string of 1 to {_NAME_BYTES_MAX} bytes")


def failure_of(record: Step) -> StepFailed:
    kind = StepCancelled if record.state == "cancelled" else StepFailed
    return kind(record.name, record.error or "", record.outcome_unknown)


def _spec_of(
    name: str,
    call: Callable[[str], object],
    returns: object,
    input: object,
    options: Mapping[str, Any],
) -> _Spec:
    if not _takes_key(call):
        raise Unstorable(
            f"the step {name!r} needs a function of its idempotency key; write `lambda key: ...`"
        )
    try:
        adapter = result_type(call, returns)
    except Exception as error:
        reason = f"the step {name!r} needs `returns=` with a type that Pydantic supports"
        raise Unstorable(reason) from error
    try:
        hash = None if input is ... else input_hash(input)
    except ValueError as error:
        raise Unstorable(f"the input of the step {name!r} cannot be encoded") from error
    try:
        return _Spec(name, call, adapter, hash, StepPolicy.of(**options) if options else _NO_POLICY)
    except (ValueError, TypeError, OverflowError) as error:
        raise Unstorable(f"the step {name!r} has an invalid option") from error


def _takes_key(call: object) -> bool:
    """Finds the common mistakes without the cost of `inspect.signature`."""
    if isinstance(call, FunctionType):
        return bool(call.__code__.co_argcount or call.__code__.co_flags & inspect.CO_VARARGS)
    return callable(call)


def _captured(call: FunctionType) -> dict[str, object]:
    values = {}
    for name, cell in zip(call.__code__.co_freevars, call.__closure__ or (), strict=True):
        # A variable may not be assigned yet.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def _check_input(spec: _Spec, record: Step) -> None:
    # A deploy may add or remove the input of a step, so only two hashes can differ.
    if spec.input_hash and record.input_hash and spec.input_hash != record.input_hash:
        raise Unstorable(
            f"the step {record.name!r} was recorded with a different input, "
            "so its result does not belong to this call"
        )


def _result_of(spec: _Spec, record: Step) -> Any:
    try:
        return decode_result(spec.adapter, bytes(record.result) or b"null")
    except Exception as error:
        reason = f"the recorded result of the step {record.name!r} does not match its type"
        # During a rolling deploy, another instance may know both fields.
        kind = ServiceError if isinstance(error, RenamedField) else Unstorable
        raise kind(reason) from error


def unrecordable(name: str) -> Unstorable:
    return Unstorable(f"the step {name!r} ran and took effect, but its result cannot be recorded")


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
