"""Tracks a function's way through its journal, and runs its steps under the workflow rules."""

import asyncio
import inspect
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any, Literal, NoReturn

from .._protocol import is_finished
from .._step_attempt import Frame, yield_to_siblings
from .._step_guard import Guard
from .._step_testing import MemoryHost, StepProbe
from .._steps import Steps
from .._wire import ActivationInfo, NewRecord, OpenSteps, Record, SignalReply, Step
from ..cx import Cx
from ..failure import Unstorable

# The node checks this only at a wait, which a runaway loop never reaches.
_RECORDS_MAX = 10_000

# The name of the `once` whose function contains the running code.
current_once = ContextVar[str | None]("tidings_once", default=None)


class Replay:
    """What one activation has passed so far. Its checks raise `Unstorable`."""

    def __init__(self, info: ActivationInfo) -> None:
        self.info = info
        self.records = {record.name: record for record in info.records}
        # The names outside the journal in order of use, each with its record once it has one.
        self.added: dict[str, NewRecord | None] = {}
        self.replies: list[SignalReply] = []
        self.has_reached_wait = info.wait is None
        # Replaying a cancelled record raises it again, so the node need not report that state.
        self.cancellation: Literal["requested", "raised"] | None = (
            "requested" if info.cancelling else None
        )
        # The raised failures that no step, once or wait has followed yet.
        self.unhandled: set[str] = set()
        # Steps and asks may be a compensation, so a cancellation skips them.
        self.is_shielded = False
        # The outermost steps since the latest sleep or receive.
        self.recent_steps: set[str] = set()
        # The wait that is about to finish or suspend.
        self.active_wait: str | None = None
        self.active_onces: set[str] = set()
        # The waits and onces that were called, but have not started.
        self.unawaited: dict[str, tuple[str, Coroutine[Any, Any, Any]]] = {}
        self._names: set[str] = set()

    @property
    def is_cancelling(self) -> bool:
        is_due = self.has_reached_wait and not self.is_shielded
        return is_due and self.cancellation == "requested"

    def claim(self, name: str, kind: str) -> None:
        if outer := current_once.get():
            raise Unstorable(f"the {kind} {name!r} is inside the once {outer!r}; move it out")
        if name in self._names:
            raise _repeated(name)
        self._names.add(name)
        record, wait = self.records.get(name), self.info.wait
        if earlier := record or (wait if wait and wait.name == name else None):
            check_kind(name, earlier.kind, kind)
        elif len(self.records) + len(self.added) >= _RECORDS_MAX:
            raise Unstorable(
                f"the {kind} {name!r} exceeds the limit of {_RECORDS_MAX} records; "
                "call wf.continue_as_new to start with an empty journal"
            )
        if record is None:
            self.added[name] = None

    def new_records(self, steps: list[Step]) -> list[NewRecord]:
        """The newly finished operations in order of use, followed by any unreached steps."""
        names = [step.name for step in steps if step.name not in self.records]
        added = self.added | {name: NewRecord(name, "step") for name in names}
        return [record for record in added.values() if record]

    def note_failure(self, name: str, is_cancellation: bool) -> None:
        self.is_shielded = True
        if is_cancellation:
            self.cancellation = "raised"
        else:
            self.unhandled.add(name)

    def end_shield(self) -> None:
        self.is_shielded = False
        self.recent_steps.clear()

    def check_reached_wait(self, place: str) -> None:
        if (wait := self.info.wait) and not self.has_reached_wait:
            raise Unstorable(
                f"the function reached {place}, but the run is waiting at the {wait.kind} "
                f"{wait.name!r}; restore that wait, and guard the change with wf.patched"
            )

    def check_awaited(self, only_waits: bool = False) -> None:
        for name, (kind, operation) in self.unawaited.copy().items():
            is_unstarted = inspect.getcoroutinestate(operation) == inspect.CORO_CREATED
            if is_unstarted and not (only_waits and kind == "once"):
                raise Unstorable(f"the {kind} {name!r} was never awaited; add the missing `await`")


class WorkflowSteps(Steps):
    """A step in the run's journal replays locally. Any other belongs to the waking event."""

    def __init__(self, cx: Cx, replay: Replay, handler: asyncio.Task[Any] | None) -> None:
        host = cx._host or MemoryHost(cx.event_id)
        # Only `once` can reach the state, so no step needs a guard.
        super().__init__(host, cx._delivery, Guard(None), handler, is_cancellable=False)
        self._replay = replay
        # The steps that only record a value. They are neither cancelled nor a compensation.
        self.values: set[str] = set()

    @property
    def probe(self) -> StepProbe | None:
        return self._log.probe

    async def open(self) -> None:
        await self._open()

    def finished(self, name: str) -> Step | None:
        """A finished step of the waking event."""
        step = self._records.get(name)
        return step if step and is_finished(step) else None

    def all_finished(self) -> list[Step]:
        return [step for step in self._records.copy().values() if is_finished(step)]

    def _use_name(self, name: str) -> None:
        if self.attempt.suspension is None:
            self._replay.claim(name, "step")
        super()._use_name(name)

    def _replayed(self, frame: Frame) -> Step | None:
        replay = self._replay
        if frame.name not in self.values:
            replay.unhandled.clear()
        if not frame.parents:
            replay.recent_steps.add(frame.name)
        record = replay.records.get(frame.name)
        if record and frame.parents and replay.has_reached_wait:
            # A replay skips inner steps, so `claim` has not seen the earlier use.
            raise _repeated(frame.name)
        return _step_of(record) if record else None

    async def _admit(self, frame: Frame) -> None:
        replay = self._replay
        if replay.unawaited:
            # After a forgotten `await`, this step would run before its time.
            await yield_to_siblings()
            replay.check_awaited(only_waits=True)
            if not frame.parents:
                await self._stop_if_suspended(frame)
        if replay.active_wait:
            raise overlap(replay.active_wait, f"the step {frame.name!r}")
        await super()._admit(frame)

    def _is_cancelled(self, name: str, opened: OpenSteps) -> bool:
        return self._replay.is_cancelling and name not in self.values

    def _follows_failure(self, name: str) -> bool:
        return name not in self.values and super()._follows_failure(name)

    def _key_prefix(self, opened: OpenSteps) -> str:
        return self._replay.info.key_prefix

    async def _raise_failure(self, frame: Frame, record: Step) -> NoReturn:
        frame.fails_first = record.state == "cancelled"
        await super()._raise_failure(frame, record)

    def _note_failure(self, frame: Frame, record: Step) -> None:
        super()._note_failure(frame, record)
        # The function sees neither inner failures nor those of siblings that it has left behind.
        if frame.name in self._replay.recent_steps:
            self._replay.note_failure(record.name, record.state == "cancelled")


def check_kind(name: str, recorded: str, used: str) -> None:
    if recorded != used:
        raise Unstorable(
            f"the name {name!r} was recorded as `{recorded}`, but is now used for `{used}`; "
            "give the new operation another name"
        )


def overlap(wait: str, other: str) -> Unstorable:
    return Unstorable(
        f"the wait {wait!r} overlaps {other}; finish all steps first, and wait outside of them"
    )


def _repeated(name: str) -> Unstorable:
    return Unstorable(
        f"the name {name!r} is used twice; give each operation its own name, "
        "for example with a loop counter"
    )


def _step_of(record: Record) -> Step:
    step = Step(record.name, 0, 0, record.input_hash, result=record.value, error=record.error)
    if record.state != "succeeded":
        step.state = "cancelled" if record.state == "cancelled" else "failed"
        step.outcome_unknown, step.handled = record.outcome_unknown, True
    return step
