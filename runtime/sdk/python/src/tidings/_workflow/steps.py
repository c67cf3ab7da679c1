"""Runs a function's steps under the workflow rules."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextvars import Context
from typing import Any, NoReturn, TypeAlias

from msgspec.structs import replace

from .._protocol import end_of, is_finished
from .._step_attempt import Frame, running_loop
from .._step_guard import Guard
from .._step_policy import held_back
from .._step_spec import Spec
from .._step_testing import MemoryHost, StepProbe
from .._step_values import step_key
from .._steps import Steps
from .._wire import OpenSteps, Record, Step
from ..cx import Cx
from ..failure import Diverged, Unstorable
from .fit import PATCH_HASH, Fit, Progress
from .replay import Replay, check_outside_once, overlap, repeated

# Outside an event loop, it is already the result; see `Steps.run`.
_Step: TypeAlias = Coroutine[Any, Any, Any]

# The seconds in which a concurrent branch may reach a recorded step before a new one diverges.
_REACH_TIME = 3.0
# After these seconds, an event's first call is recorded as running.
_SLOW_CALL = 0.2
# Nothing tells when a thread is idle, so its last step is recorded after these seconds.
_THREAD_IDLE = 0.005
_LAST_STEP_BYTES_MAX = 16 << 10


class WorkflowSteps(Steps):
    """A step in the run's journal replays locally. Any other belongs to the waking event."""

    _CONTEXT = "wf"
    _LIMIT_ADVICE = "steps; add a wait, such as `wf.sleep(name, 0)`, which starts a new event"

    def __init__(self, cx: Cx, replay: Replay, handler: asyncio.Task[Any] | None) -> None:
        host = cx._host or MemoryHost(cx.event_id)
        # Only `once` can reach the state, so no step needs a guard.
        super().__init__(host, cx._delivery, Guard(None), handler, is_cancellable=False)
        self._replay = replay
        # The steps that only record a value. They are neither cancelled nor a compensation.
        self._values: set[str] = set()
        self._patches: set[str] = set()
        # These may run before their time, so their results show no progress through the records.
        self._exempt: set[str] = set()
        self._progress_at_call: dict[str, Progress] = {}
        # Whether no earlier attempt can have come this far.
        self._is_ahead = cx._delivery.attempt == 1 and not cx._delivery.has_steps
        # The running calls without a record.
        self._unrecorded: dict[Frame, Step] = {}
        # The new steps that the attempt's suspension has kept from starting.
        self._held_back: list[str] = []
        self._has_inner_steps = False
        # The latest step that may ride with the turn.
        self.last_step: str | None = None
        self._has_ended_turn = False
        self._timers: list[asyncio.TimerHandle] = []

    @property
    def probe(self) -> StepProbe | None:
        return self._log.probe

    async def prepare(self, has_steps: bool) -> None:
        """Call it once the journal is read."""
        info = self._replay.info
        if has_steps:
            await self.records.open()
        elif info.steps_opened:
            # A test may repeat the call, which must find this call's steps.
            info.steps_opened = False
            self.records.adopt(OpenSteps("", info.now_ms, []))
        self.fit = Fit(self._replay, self.records.by_name.values())
        self._last_position = -1 - len(self.fit.positions)

    def run(
        self,
        name: str,
        call: Callable[[str], object],
        returns: object,
        input: object,
        options: Mapping[str, Any],
    ) -> Any:
        if options.get("added"):
            self._exempt.add(name)
        policy = {option: value for option, value in options.items() if option != "added"}
        return super().run(name, call, returns, input, policy)

    def value(self, name: str, make: Callable[[], object], returns: object) -> _Step:
        self._values.add(name)
        step: _Step = self.run(name, lambda _key: make(), returns, ..., {"added": True})
        return step

    def patched(self, name: str) -> _Step:
        self._patches.add(name)
        is_ahead = self._is_ahead or bool(self.probe and self.probe.must_crash)
        return self.value(name, lambda: is_ahead and self._is_past_records(name), bool)

    def deprecate_patch(self, name: str) -> _Step:
        def answer() -> bool:
            if not self._is_past_records(name):
                raise _unpatched(name)
            return True

        record, row = self._replay.records.get(name), self.records.finished(name)
        recorded = record.value if record else row.result if row else b""
        if bytes(recorded) == b"false":
            self.attempt.suspend(_unpatched(name))
        return self.value(name, answer, bool)

    def keep_held_back(self) -> None:
        """Lets a failed attempt record the steps that were about to start, if they fit.

        A retry never reaches the inner steps of a finished sibling, so it would otherwise take such
        a step for a renamed one of those.
        """
        if not self._has_inner_steps or isinstance(self.attempt.suspension, Unstorable):
            return
        self.fit.new_steps |= {name: self._progress_at_call[name] for name in self._held_back}
        if self._replay.has_reached_wait and not self.fit.find_misfit():
            for name in self._held_back:
                self.records.defer(held_back(name, self.records.start_ms()))

    async def end_turn(self) -> None:
        """Commits all steps that the turn lists, except the last step."""
        self._has_ended_turn = True
        await self.records.flush(keep=self.last_step)

    def end(self) -> None:
        super().end()
        # They would keep the journal in memory, and each later wait looks through all timers.
        for timer in self._timers:
            timer.cancel()

    def all_finished(self) -> list[Step]:
        return [step for step in self.records.by_name.copy().values() if is_finished(step)]

    def _is_past_records(self, name: str) -> bool:
        unreached = self.fit.unreached_step(self._progress_at_call[name], of_any_state=True)
        return self._replay.has_reached_wait and not unreached

    def _use_name(self, name: str) -> None:
        if self.attempt.suspension is None:
            check_outside_once(name, "step")
            self._replay.claim(name, "step")
        super()._use_name(name)
        self._progress_at_call[name] = self.fit.progress
        self.attempt.notify()

    async def _finished_record(self, frame: Frame, spec: Spec) -> tuple[Step, int]:
        # A replayed once returns at once, so a step must never overtake a running one.
        if onces := self._replay.active_onces:
            await self.attempt.wait_until(lambda: not onces or self.attempt.suspension is not None)
        return await super()._finished_record(frame, spec)

    async def _suspend(self, frame: Frame, error: Exception) -> NoReturn:
        name = frame.name
        is_known = name in self.records.by_name or name in self._replay.records
        is_guarded = name and not (is_known or frame.parents or name in self._exempt)
        if is_guarded and not (frame.has_begun or self.attempt.is_unwinding):
            self._held_back.append(name)
        await super()._suspend(frame, error)

    def _replayed(self, frame: Frame) -> tuple[Step, int] | None:
        replay = self._replay
        self._has_inner_steps |= bool(frame.parents)
        if frame.name not in self._values:
            replay.unhandled.clear()
        if not frame.parents:
            replay.recent_steps.add(frame.name)
        record = replay.records.get(frame.name)
        if record and frame.parents and replay.has_reached_wait and replay.info.wait:
            # A replay skips inner steps, so `claim` has not seen the earlier use.
            raise repeated(frame.name)
        return (_step_of(record), self.fit.positions[frame.name]) if record else None

    async def _check_fit(self, frame: Frame) -> None:
        replay, fit, name = self._replay, self.fit, frame.name
        # After a forgotten `await`, this step would run before its time.
        replay.check_handles()
        await self._stop_if_suspended(frame)
        if replay.active_wait:
            raise overlap(replay.active_wait, f"the step {name!r}")
        is_cancelled = replay.is_cancelling or replay.cancellation == "raised"
        # A restart may have kept the inner steps of a step that it has dropped.
        is_repeat = name in self.records.by_name or name in (replay.info.step_keys or ())
        if is_cancelled or is_repeat or name in self._exempt:
            return
        fit.check_reached_wait(f"the new step {name!r} would run", is_step=True)
        fit.new_steps[name] = self._progress_at_call[name]
        if fit.find_misfit():
            await self.attempt.wait_until(lambda: not fit.find_misfit(), _REACH_TIME)
            await self.attempt.idle(frame)
            await self._stop_if_suspended(frame)
            if misfit := fit.find_misfit():
                raise misfit

    def _begin_call(self, frame: Frame, running: Step) -> None:
        super()._begin_call(frame, running)
        if frame.name in self.records.by_name or frame.name in self._values:
            return
        self._unrecorded[frame] = replace(running)
        if not self.records.by_name:
            self._call_later(_SLOW_CALL, self._record_running)

    def _end_call(self, frame: Frame) -> None:
        with self._lock:
            self._unrecorded.pop(frame, None)

    def _record_running(self) -> None:
        """A retry then knows these calls, and does not mistake them for new steps."""
        with self._lock:
            while self._unrecorded and not self.attempt.has_ended:
                frame, running = self._unrecorded.popitem()
                self._started[frame] = self.records.by_name[frame.name] = running
                self.records.write_soon(running)

    async def _save(self, frame: Frame, record: Step) -> Step:
        is_patch = record.name in self._patches
        if is_patch and not frame.parents and bytes(record.result) == b"true":
            record.input_hash = PATCH_HASH
        if record.state == "succeeded" and not frame.parents and record.name not in self._exempt:
            self._is_ahead = True
        if is_patch or not self._may_ride(frame, record):
            return await super()._save(frame, record)
        self.records.by_name[record.name], self.last_step = record, record.name
        self.records.defer(record)
        frame.unsaved = None
        self._call_later(0 if running_loop() else _THREAD_IDLE, self._record_if_idle)
        return record

    def _record_if_idle(self) -> None:
        if not self._has_ended_turn:
            self.records.write_results()

    def _may_ride(self, frame: Frame, record: Step) -> bool:
        is_alone = not frame.parents and self.attempt.is_only(frame)
        is_small = record.state == "succeeded" and len(record.result) <= _LAST_STEP_BYTES_MAX
        is_new = self._attempt_number == 1 and record.name not in self.records.by_name
        return is_alone and is_small and is_new and not self.probe

    async def _record(self, record: Step) -> Step:
        self._record_running()
        return await super()._record(record)

    def _call_later(self, delay: float, callback: Callable[[], None]) -> None:
        def set_timer(loop: asyncio.AbstractEventLoop) -> None:
            self._timers.append(loop.call_later(delay, callback, context=Context()))

        if (loop := self._log.loop) and loop is running_loop():
            set_timer(loop)
        elif loop:
            loop.call_soon_threadsafe(set_timer, loop, context=Context())

    def _is_cancelled(self, name: str, opened: OpenSteps) -> bool:
        return self._replay.is_cancelling and name not in self._values

    def _follows_failure(self, name: str) -> bool:
        return name not in self._values and super()._follows_failure(name)

    def _key_of(self, name: str, opened: OpenSteps) -> str:
        info = self._replay.info
        return (info.step_keys or {}).get(name) or step_key(info.key_prefix, name)

    def _note_outcome(self, frame: Frame, record: Step, position: int) -> None:
        super()._note_outcome(frame, record, position)
        self._replay.position = max(self._replay.position, position)
        if not frame.parents:
            self._pass(record, position)
        # The function sees neither inner failures nor those of siblings that it has left behind.
        if record.state != "succeeded" and frame.name in self._replay.recent_steps:
            self._replay.note_failure(record.name, record.state == "cancelled")

    def _drop(self, frame: Frame) -> None:
        super()._drop(frame)
        position = self.records.positions.get(frame.name, -1)
        self._replay.position = max(self._replay.position, position)
        if frame.abandoned and not frame.parents:
            self._pass(frame.abandoned, self.fit.positions.get(frame.name, position))

    def _pass(self, record: Step, position: int) -> None:
        """The function has got this outermost step's outcome, or has abandoned it."""
        if record.name not in self._exempt:
            self.fit.progress = max(self.fit.progress, Progress(position, end_of(record)))
        elif record.name not in self._values:
            self.fit.pass_inner_steps(record)

    async def _raise_failure(self, frame: Frame, record: Step, position: int) -> NoReturn:
        frame.fails_first = record.state == "cancelled"
        await super()._raise_failure(frame, record, position)


def _unpatched(name: str) -> Diverged:
    return Diverged(
        f"the patch {name!r} is deprecated, but this run takes its old branch; "
        "restore `patched` and that branch until such runs have finished"
    )


def _step_of(record: Record) -> Step:
    step = Step(record.name, 0, 0, record.input_hash, result=record.value, error=record.error)
    if record.state != "succeeded":
        step.state = "cancelled" if record.state == "cancelled" else "failed"
        step.outcome_unknown, step.handled = record.outcome_unknown, True
    if record.abandoned:
        step.abandoned, step.duration_ms = True, record.duration_ms or 0
    return step
