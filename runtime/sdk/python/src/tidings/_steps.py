"""Runs an attempt's steps. Each returns its recorded result or raises its recorded failure.

Anything else suspends the attempt, so handler code never acts on an outcome that a retry forgets.

One coroutine serves both kinds of handlers. In a `def` handler's thread it never yields, and blocks
while the event loop talks to the node.
"""

import asyncio
import inspect
import math
import random
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from types import CodeType, FunctionType
from typing import Any, NoReturn, Protocol

from msgspec import Raw
from msgspec.structs import replace

from ._blocking_io import complete
from ._protocol import end_of, is_finished
from ._step_attempt import Attempt, Frame, running_loop
from ._step_guard import Guard
from ._step_policy import abandoned, cancelled, remaining_backoff, suspended
from ._step_races import Races
from ._step_records import StepLog, StepRecords
from ._step_spec import Spec, check_input, check_name, result_of, spec_of, unrecordable
from ._step_values import encode_result, step_key
from ._stragglers import CLEAN_UP, waits_for_pool
from ._wire import Delivery, OpenSteps, Progress, Step
from .errors import ServiceError, Unavailable
from .failure import (
    Diverged,
    Fenced,
    Interrupted,
    Skip,
    StepCancelled,
    StepFailed,
    Suspended,
    Unstorable,
    unwrap,
)

_STEPS_MAX = 1000
# The seconds of a drain that are kept for the record of a step and for the report.
_DRAIN_MARGIN = 0.25
# The seconds that an attempt keeps after a step's timeout, to record the step and report.
_TIMEOUT_MARGIN = 3 * CLEAN_UP


class Host(Protocol):
    """The run of a call, as far as its context needs it."""

    progress: Progress | None
    # The newest step that is running.
    step: Step | None
    has_timed_out: bool
    # The handler has learned that it must stop, so it may return with its work half done.
    was_told_to_stop: bool
    has_called_workflow: bool

    @property
    def last_request_at(self) -> float:
        """Shortly before the handler's timeout."""

    def extend_deadline(self, deadline: float) -> None:
        """Postpones `last_request_at`, unless that is later already."""

    def step_log(self, delivery: Delivery) -> StepLog: ...

    def outlast_timeout(self) -> bool:
        """Keeps the cancelled call open if its success would still count. Returns whether so."""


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

    _CONTEXT = "cx"
    _LIMIT_ADVICE = "steps; emit an event that continues the work"

    def __init__(
        self,
        host: Host,
        delivery: Delivery,
        guard: Guard,
        handler: asyncio.Task[Any] | None,
        is_cancellable: bool,
    ) -> None:
        self.host = host
        self._log = host.step_log(delivery)
        self.attempt = Attempt(handler, self._log.is_interrupted)
        self.guard = guard
        self.records = StepRecords(self._log, self.attempt)
        self.races = Races(self.attempt)
        self._attempt_number = delivery.attempt
        self._is_cancellable = is_cancellable
        self._lock = threading.RLock()
        self._names: set[str] = set()
        self._n_new = 0
        # By name, the newest last.
        self._running: dict[str, Step] = {}
        # The committed `running` records whose calls have not ended.
        self._started: dict[Frame, Step] = {}
        # The failures that handler code has seen.
        self._raised: list[Step] = []
        # The original errors behind this attempt's recorded failures.
        self._errors: dict[str, Exception] = {}
        self._last_position = -1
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
            step = self._unawaited[name] = self._run(spec_of(name, call, returns, input, options))
        except Unstorable as error:
            self.attempt.suspend(error)
            step = self.unwind(error)
        return step if running_loop() else complete(step)

    async def wait_for_earlier_events(self) -> None:
        """Returns once the earlier events of the key are committed, which an opening ensures."""
        try:
            await self.records.open()
        except Exception as error:
            await self.unwind(error)

    async def unwind(self, error: Exception) -> NoReturn:
        """Suspends the attempt from outside a step."""
        with self.attempt.enter("") as frame:
            await self._suspend(frame, error)

    async def finish(self) -> None:
        """Checks that the handler may end here, and commits what an ack must not overtake."""
        await self.races.abandon_losers()
        self.check_awaited()
        self.races.check_timers(is_end=True)
        await self.records.flush()

    def name_of(self, step: object) -> str | None:
        """The name of a step that was called and has not started."""
        return next((name for name, it in self._unawaited.items() if it is step), None)

    def check_awaited(self) -> None:
        """An ack must not hide that the handler has forgotten an `await`."""
        for name, step in self._unawaited.copy().items():
            if inspect.getcoroutinestate(step) == inspect.CORO_CREATED:
                raise Unstorable(
                    f"the step {name!r} has not run; write `await {self._CONTEXT}.step(...)`"
                )
        if names := self.attempt.unawaited:
            raise Unstorable(
                f"the handler returned while the step {names[0]!r} was running; await every step, "
                "and use its `timeout` option instead of a timer"
            )

    def unreached(self) -> list[str]:
        """The finished steps that the call has not reached, unless a replayed step has them."""
        opened = self.records.opened
        earlier = [it for it in opened.steps if is_finished(it)] if opened else []
        others = [it for it in earlier if it.name not in self._names]
        replayed = [it for it in earlier if it.name in self._names]
        return [it.name for it in others if not any(_ran_inside(it, outer) for outer in replayed)]

    def is_unhandled(self, error: BaseException) -> bool:
        """Whether this is a step's final failure, and no compensation has started."""
        record = self.records.by_name.get(error.name) if isinstance(error, StepFailed) else None
        return record is not None and record.state == "failed" and not record.handled

    def end(self) -> None:
        """Cancels the steps that still run. None is recorded from now on."""
        self.attempt.end()
        self.records.close()
        self._unawaited.clear()
        self._closures.clear()
        self.guard.close()

    async def _run(self, spec: Spec) -> Any:
        self._unawaited.pop(spec.name, None)
        with self.attempt.enter(spec.name) as frame:
            try:
                record, position = await self._finished_record(frame, spec)
                if record.abandoned:
                    await self._park(frame, record)
                frame.has_result = True
                check_input(spec, record)
                if record.state == "succeeded":
                    result = result_of(spec, record)
                    await self._release(frame, record, position)
                    return result
            except asyncio.CancelledError:
                self._drop(frame)
                raise
            except Exception as error:
                await self._suspend(frame, error)
            finally:
                if frame.position is not None and (gate := self.attempt.gate):
                    gate.leave(frame.position)
                if not frame.parents and self.attempt.suspension is None:
                    self.guard.note_handler_code()
            await self._raise_failure(frame, record, position)

    async def _release(self, frame: Frame, record: Step, position: int) -> None:
        """Returns when it is this result's turn."""
        is_next, gate = position == self._last_position + 1, self.attempt.gate
        if gate and not self.attempt.is_sequential(frame, guess=is_next):
            try:
                await gate.wait_for_turn(position)
            finally:
                gate.leave(position)
        self.races.note_winner(frame)
        self._note_outcome(frame, record, position)

    def _drop(self, frame: Frame) -> None:
        """Handler code has cancelled a step, and a replay must come to the same point."""
        record = frame.unsaved
        if frame.parents or self.attempt.is_over:
            return
        if frame.abandoned:
            return self.races.note_abandoned(frame)
        if record and not is_finished(record):
            record = frame.abandoned = abandoned(record)
            self.records.stamp(record)
        if record:
            self.records.defer(record)
        if record and record.abandoned and frame.has_begun:
            self.races.note_abandoned(frame)
        else:
            self.races.note_drop(frame)

    async def _park(self, frame: Frame, record: Step) -> NoReturn:
        """Replays an abandoned step, which waits until handler code drops it again."""
        attempt, host = self.attempt, self.host
        frame.abandoned, time_left = record, host.last_request_at - monotonic()
        # A timer takes as long as before, and all timers of a journal must fit into one attempt.
        host.extend_deadline(monotonic() + record.duration_ms / 1000 + CLEAN_UP)
        try:
            while not await attempt.wait_until(
                lambda: attempt.suspension is not None or attempt.is_unwinding,
                max(host.last_request_at - monotonic(), _DRAIN_MARGIN),
            ):
                if monotonic() >= host.last_request_at and not self._running:
                    raise Diverged(
                        f"the step {frame.name!r} was abandoned in a race, so it has no result, "
                        "but the function still awaits it; restore that race, or shorten its timer"
                    )
        except asyncio.CancelledError:
            host.extend_deadline(monotonic() + time_left)
            raise
        await self._stop_if_suspended(frame)
        raise Interrupted

    async def _suspend(self, frame: Frame, error: Exception) -> NoReturn:
        self.attempt.suspend(error)
        if not isinstance(error, Unstorable):
            # The next attempt would mistake an enclosing step's `running` record for a crash.
            for enclosing in frame.lineage:
                if running := self._started.pop(enclosing, None):
                    with suppress(Unavailable, Unstorable):
                        await self._record(suspended(running))
        await self.attempt.unwind(frame, error)

    async def _raise_failure(self, frame: Frame, record: Step, position: int) -> NoReturn:
        await self.attempt.wait_to_fail(frame)
        await self._stop_if_suspended(frame)
        if gate := self.attempt.gate:
            gate.settle()
        self._note_outcome(frame, record, position)
        failure = failure_of(record)
        # The trace shows the original, but all attempts get the same error without a cause.
        failure.__context__ = self._errors.get(record.name)
        raise failure

    async def _finished_record(self, frame: Frame, spec: Spec) -> tuple[Step, int]:
        # A running step may need its inner steps in order to finish.
        if not frame.parents or frame.parents[-1].is_suspended:
            await self._stop_if_suspended(frame)
            if self.attempt.is_unwinding:
                raise Interrupted
        if replayed := self._replayed(frame):
            return replayed
        opened = await self.records.open()
        record = self.records.finished(spec.name) or await self._new_record(frame, spec, opened)
        return record, self.records.positions[spec.name]

    async def _new_record(self, frame: Frame, spec: Spec, opened: OpenSteps) -> Step:
        records = self.records
        earlier = records.by_name.get(spec.name)
        record = spec.policy.before_call(spec.name, earlier, self._attempt_number, records.now_ms())
        record.input_hash = spec.input_hash
        if earlier:
            frame.unsaved = replace(record, state="running", calls=earlier.calls)
        await self._admit(frame)
        record.started_ms = records.start_ms()
        if self._is_cancelled(spec.name, opened):
            record = cancelled(record, earlier)
        else:
            spec.policy.check_attempts_left(earlier)
        if is_finished(record):
            records.stamp(record)
            return await self._save(frame, record)
        if earlier and (backoff := remaining_backoff(earlier, records.now_ms())):
            await self.attempt.idle(frame)
            raise backoff
        self._show_in_heartbeats(record)
        try:
            finished = await self._record_start(frame, spec, record)
            return finished or await self._call_and_record(frame, spec, record)
        finally:
            self._hide_from_heartbeats(spec.name)

    async def _stop_if_suspended(self, frame: Frame) -> None:
        if self.attempt.suspension is not None:
            await self._suspend(frame, self.attempt.suspension)

    async def _admit(self, frame: Frame) -> None:
        """Waits until a step without a finished record may start, or raises why it must not."""
        await self.attempt.idle(frame)
        if not frame.parents:
            await self.races.admit(frame)
            await self._check_fit(frame)
            await self.records.flush()
            if self._is_too_late():
                raise Fenced("the instance is stopping", False)
        assert self.records.opened
        with self._lock:
            if frame.name not in self.records.by_name:
                if len(self.records.opened.steps) + self._n_new >= _STEPS_MAX:
                    raise Unstorable(
                        f"the step {frame.name!r} was not run, because an event can have only "
                        f"{_STEPS_MAX} {self._LIMIT_ADVICE}"
                    )
                self._n_new += 1

    def _is_too_late(self) -> bool:
        """Whether the end of a drain would probably interrupt a new step."""
        deadline = self._log.drain_deadline
        needed = 2 * self.records.longest_ms / 1000 + _DRAIN_MARGIN
        return deadline is not None and deadline - monotonic() < needed

    async def _record_start(self, frame: Frame, spec: Spec, running: Step) -> Step | None:
        """Records `running` if anything depends on it. Returns a finished record that won."""
        after_failure = self._follows_failure(spec.name)
        recorded = self.records.by_name
        # A cancellation and repeated crashes both treat work that has begun differently.
        must_show_work = not recorded and (self._is_cancellable or self._attempt_number > 1)
        if not (spec.policy.is_bounded or after_failure or must_show_work):
            return None
        finished = [it for it in recorded.copy().values() if after_failure and is_finished(it)]
        counting = await self._record(replace(running, after_failure=after_failure))
        for record in finished:
            record.handled = record.state != "succeeded"
        if is_finished(counting):
            return counting
        self._started[frame] = running
        return None

    async def _call_and_record(self, frame: Frame, spec: Spec, running: Step) -> Step:
        self._raise_if_over()
        value, error = None, None
        self._begin_call(frame, running)
        try:
            value = await self._call(frame, spec)
        except Exception as raised:
            error = unwrap(raised)
        except Suspended:
            # An inner step in a thread pool does not know this step.
            if frame in self._started:
                await self._stop_if_suspended(frame)
            raise
        finally:
            self._end_call(frame)
        # The call may have turned an interruption or a suspension into an error or a fallback.
        if error is not None or not self._log.takes_late_result():
            self._raise_if_over()
        self.guard.check_copy(frame)
        if frame.is_suspended:
            await self._stop_if_suspended(frame)
        self._started.pop(frame, None)
        if isinstance(error, Unstorable | Skip):
            raise error
        frame.position = self.records.stamp(running)
        if monotonic() >= frame.deadline and (error is not None or frame.was_told_to_stop):
            running.outcome_unknown = True
            error = TimeoutError(
                f"the step {spec.name!r} exceeded its timeout of {spec.policy.timeout_ms} ms"
            )
        if error is not None:
            return await self._record_error(frame, spec, running, error)
        if frame.was_told_to_stop:
            # The timeout of an enclosing step has cut the call short.
            raise Interrupted
        self.attempt.abandon_inner_steps(frame)
        try:
            result = Raw(encode_result(spec.adapter, value))
        except Exception as cause:
            raise unrecordable(spec.name) from cause
        if gate := self.attempt.gate:
            gate.hold(frame.position)
        return await self._save(frame, replace(running, state="succeeded", result=result))

    async def _call(self, frame: Frame, spec: Spec) -> object:
        assert self.records.opened
        if probe := self._log.probe:
            probe.start_call(spec.name, self.records.now_ms())
        if spec.policy.timeout_ms is not None:
            frame.deadline = monotonic() + spec.policy.timeout_ms / 1000
            self.host.extend_deadline(frame.deadline + _TIMEOUT_MARGIN)
        try:
            key = self._key_of(spec.name, self.records.opened)
            value = self.guard.call(frame, spec.call, key)
            return await self._await(frame, value) if inspect.isawaitable(value) else value
        except asyncio.CancelledError as error:
            if frame.is_being_cancelled or (frame.parents and frame.parents[-1].is_overdue):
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

    async def _record_error(
        self, frame: Frame, spec: Spec, running: Step, error: Exception
    ) -> Step:
        now_ms, opened = self.records.now_ms(), self.records.opened
        record = spec.policy.after_error(running, error, now_ms, random.random())
        if record.state == "failed" and not spec.policy.is_bounded:
            # Only bounded steps record every start, so an earlier call may have left no trace.
            record.outcome_unknown |= self._attempt_number > 1 or bool(opened and opened.steps)
        if spec.policy.must_record(record, self.records.by_name.get(spec.name)):
            counting = await self._save(frame, record)
            if is_finished(counting):
                self._errors[spec.name] = error
                return counting
        # A step that always fails immediately must not starve the steps beside it.
        await self.attempt.idle(frame)
        raise spec.policy.suspension(record, error, now_ms)

    def _begin_call(self, frame: Frame, running: Step) -> None:
        frame.unsaved = running
        frame.has_begun = True

    def _end_call(self, frame: Frame) -> None:
        """Only a workflow tracks its running calls."""

    async def _save(self, frame: Frame, record: Step) -> Step:
        """Commits how a call has ended, and returns the record that counts."""
        frame.unsaved, frame.has_result = record, is_finished(record)
        counting = await self._record(record)
        frame.unsaved = None
        return counting

    async def _record(self, record: Step) -> Step:
        return await self.records.write(record)

    def _replayed(self, frame: Frame) -> tuple[Step, int] | None:
        """The step's record and position from an earlier event, which only a workflow has."""
        return None

    async def _check_fit(self, frame: Frame) -> None:
        """Only a workflow stops a new step that does not fit the records."""

    def _note_outcome(self, frame: Frame, record: Step, position: int) -> None:
        self._last_position = position
        if record.state != "succeeded":
            self._raised.append(record)

    def _is_cancelled(self, name: str, opened: OpenSteps) -> bool:
        return opened.cancelling and not self._raised

    def _follows_failure(self, name: str) -> bool:
        return not all(it.handled for it in self._raised)

    def _key_of(self, name: str, opened: OpenSteps) -> str:
        return step_key(opened.key_prefix, name)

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

    def _show_in_heartbeats(self, step: Step) -> None:
        with self._lock:
            self.host.step = self._running[step.name] = step

    def _hide_from_heartbeats(self, name: str) -> None:
        with self._lock:
            del self._running[name]
            if not self.attempt.has_ended:
                self.host.step = next(reversed(self._running.values()), None)

    def _raise_if_over(self) -> None:
        if self.attempt.is_over:
            raise Interrupted


def failure_of(record: Step) -> StepFailed:
    kind = StepCancelled if record.state == "cancelled" else StepFailed
    return kind(record.name, record.error or "", record.outcome_unknown)


def _captured(call: FunctionType) -> dict[str, object]:
    values = {}
    for name, cell in zip(call.__code__.co_freevars, call.__closure__ or (), strict=True):
        # A variable may not be assigned yet.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def _ran_inside(inner: Step, outer: Step) -> bool:
    """Whether a step may be nested in another step, as far as their attempts and times tell."""
    # The outer call may have failed after the inner step, which a later attempt has then replayed.
    if inner.attempt < outer.attempt:
        return True
    is_within = outer.started_ms <= inner.started_ms < end_of(outer)
    return inner.attempt == outer.attempt and is_within and end_of(inner) <= end_of(outer)
