"""Calls a workflow's function once, and turns the way it ends into the turn of an ack."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import msgspec

from .._bridged_key import UnconfirmedKey
from .._protocol import is_tombstone
from .._wire import ActivationInfo, Outcome, Step, Turn
from ..cx import Cx, _encode_reply
from ..event import reply_type_of
from ..failure import (
    Diverged,
    Fatal,
    Fenced,
    Interrupted,
    Skip,
    StepCancelled,
    StepFailed,
    Suspended,
    Unstorable,
    describe,
    unwrap,
)
from ..plan import Function, Handler, Plan
from ..workflow import BlockingWorkflow, Workflow
from .activation import Activation, ends_run
from .replay import Replay
from .steps import WorkflowSteps
from .timers import current_function
from .waits import CANCELLED

log = logging.getLogger("tidings")

# Calls a function in the event loop or in a thread, with a part of the offered arguments.
Start: TypeAlias = Callable[[Function, tuple[object, ...]], Awaitable[object]]

# A report may have 1.5 MiB, and adds a last step and a few fields to its ack.
_ACK_BYTES_MAX = 1518 << 10
# Larger steps cost more to send again than the node's read that they would save.
_COPIED_STEPS_BYTES_MAX = 64 << 10
_HOOK_SETTLES = (
    "a hook skipped or rejected an event that a run depends on; let it await `call_next`"
)

_encode = msgspec.json.Encoder().encode


class WorkflowCall:
    """Handles one event. `Fatal` and `Skip` settle only that event, and leave all runs alone."""

    def __init__(self, plan: Plan, handler: Handler, cx: Cx, start: Start) -> None:
        if is_tombstone(cx._delivery):
            raise Skip("the event is a tombstone, which workflows ignore")
        self._handler = handler
        self._cx = cx
        info = cx._delivery.activation
        self._runner = _Runner(plan, info, cx, start) if info else None
        # An event with steps has had effects, so only its run may settle it.
        self._is_new = handler.workflow_role != "wake" and not cx._delivery.has_steps
        self._has_begun = False
        self._failure: BaseException | None = None

    async def handle(self) -> None:
        """Hooks run around this, and may call it again or not at all."""
        if not self._has_begun:
            self._has_begun = True
            try:
                if self._is_new:
                    self._check_payload()
                if self._runner:
                    await self._runner.activate()
            except BaseException as error:
                self._failure = error
        if self._failure is not None:
            raise self._failure

    def check_hooks(self, error: Exception | None) -> None:
        """Raises the failure to report. A run would hang if a hook could settle its events."""
        if error is not None and not isinstance(unwrap(error), Fatal | Skip):
            raise error
        if isinstance(self._failure, Exception | asyncio.CancelledError):
            raise self._failure
        if self._has_begun and self._failure is None and error is None:
            return
        if self._has_begun or not self._is_new:
            raise Unstorable(_HOOK_SETTLES) from error
        # After an ack, the node would pass the event on to its run.
        raise error or Skip("a hook returned without awaiting `call_next`")

    def outcome(self) -> Outcome:
        if self._runner:
            self._runner.complete_ack()
        else:
            self._cx._ack.steps_unopened = self._cx._delivery.has_steps
        return self._cx._ack

    def _check_payload(self) -> None:
        try:
            self._handler.decode(self._cx._delivery)
        except UnconfirmedKey as error:
            raise Fatal(str(error)) from None
        except Exception as error:
            raise Fatal(f"cannot decode {self._cx.event_type}") from error


class _Runner:
    def __init__(self, plan: Plan, info: ActivationInfo, cx: Cx, start: Start) -> None:
        self._start = start
        self._cx = cx
        self._name = f"the run {info.run!r} of the workflow {info.workflow}"
        self._workflow = workflow = plan.workflows[info.workflow]
        function = workflow.handler.function
        # A decorator can hide an `async def` behind a plain function.
        unwrapped = inspect.unwrap(function.call)
        self._is_async = function.is_async or inspect.iscoroutinefunction(unwrapped)
        self._replay = Replay(info)
        self._state_type = plan.state_type
        self._failure: BaseException | None = None

    async def activate(self) -> None:
        """Raises `StepFailed` only for a failure that the function has not handled."""
        cx, replay = self._cx, self._replay
        try:
            if cx._steps:
                raise Unstorable(
                    "a hook runs a step around the workflow; move it into the function"
                )
            task = asyncio.current_task() if self._is_async else None
            cx._steps = self._steps = steps = WorkflowSteps(cx, replay, task)
            activation = Activation(cx, replay, steps, self._workflow, self._state_type)
            await activation.read_records()
            await steps.prepare(cx._delivery.has_steps)
            turn = cx._ack.turn = await self._call(activation)
            skipped = steps.fit.find_skipped_patch(f"the run would be {turn.ending}")
            if skipped and turn.ending != "cancelled":
                raise skipped
            await steps.end_turn()
        except Unstorable as error:
            kind = Diverged if isinstance(error, Diverged) else Unstorable
            raise kind(f"{self._name} cannot continue") from error
        cx._ack.unreached_steps = steps.unreached() or None
        positions = steps.records.positions
        turn.records = replay.new_records(
            (positions[it.name], it.name) for it in steps.all_finished()
        )
        turn.replies = replay.replies
        turn.cancellation_raised = replay.cancellation == "raised"

    def complete_ack(self) -> None:
        """Raises `Unstorable` if it is too large, or `Fenced` if a test wants to lose it."""
        cx, probe, turn = self._cx, self._steps.probe, self._cx._ack.turn
        assert turn
        n_bytes = len(_encode(cx._ack))
        if n_bytes > _ACK_BYTES_MAX:
            raise Unstorable(
                f"{self._name} cannot continue: its `once` results, emitted events, requests and "
                f"state changes since its last wait have {n_bytes} bytes, and the limit is "
                f"{_ACK_BYTES_MAX}; return large values from steps, or commit with a `wf.sleep`"
            )
        turn.last_step = self._steps.records.take_deferred(self._steps.last_step)
        recorded = [it for it in self._steps.all_finished() if it is not turn.last_step]
        # If earlier attempts have recorded steps, the node reads them all anyway.
        if not cx._delivery.has_steps:
            capacity = min(_COPIED_STEPS_BYTES_MAX, _ACK_BYTES_MAX - n_bytes)
            turn.steps = _copies(recorded, capacity)
        if probe and probe.loses_ack(cx.service, cx.event_id):
            raise Fenced("the test crashes the workflow before its commit")
        if turn.ending == "failed":
            text = "%s reports that %s failed: %s"
            log.error(text, cx.service, self._name, turn.error, exc_info=self._failure)

    async def _call(self, activation: Activation) -> Turn:
        attempt, handler = self._steps.attempt, self._workflow.handler
        try:
            event = handler.parse(bytes(self._replay.info.input))
        except Exception as cause:
            raise Diverged("its input no longer matches its type; restore the type") from cause
        context: object = (Workflow if self._is_async else BlockingWorkflow)(activation)
        completed = Turn("completed")
        error: BaseException | None = None
        self._steps.host.has_called_workflow = True
        token = current_function.set(attempt)
        try:
            result = await self._start(handler.function, (event, context, self._cx))
            if attempt.suspension is None:
                await activation.check_ending(has_returned=True)
                model: type = type(event)
                completed.value = _encode_reply(reply_type_of(model), result)
        except (Exception, Suspended, asyncio.CancelledError, BaseExceptionGroup) as raised:
            error = unwrap(raised)
        current_function.reset(token)
        if ends_run(error) and attempt.suspension is None and not attempt.is_over:
            await self._steps.races.abandon_losers()
        await attempt.drain()
        if attempt.is_over:
            raise error if isinstance(error, asyncio.CancelledError) else Interrupted
        if activation.stop is not None:
            return activation.stop
        if attempt.suspension is not None:
            error = attempt.suspension
            self._steps.keep_held_back()
        return completed if error is None else await self._turn_after(error, activation)

    async def _turn_after(self, error: BaseException, activation: Activation) -> Turn:
        """Raises the error unless it ends the run."""
        if isinstance(error, asyncio.CancelledError) and str(error) in self._steps.races.abandoned:
            raise Diverged(str(error))
        if not ends_run(error):
            raise error
        cancellation = self._replay.cancellation
        is_unhandled = isinstance(error, StepFailed) and self._is_unhandled(error.name)
        if is_unhandled and cancellation != "requested":
            raise error
        if not is_unhandled and self._steps.attempt.suspension is None:
            await activation.check_ending(has_returned=False)
        self._failure = error
        if isinstance(error, StepCancelled):
            return Turn("cancelled", error=f"{CANCELLED} at {error.name!r}")
        # A failed compensation must not look like a clean cancellation.
        is_cancelled = is_unhandled if isinstance(error, StepFailed) else cancellation == "raised"
        return Turn("cancelled" if is_cancelled else "failed", error=describe(error))

    def _is_unhandled(self, name: str) -> bool:
        step = self._steps.records.finished(name)
        return name in self._replay.unhandled and not (step and step.handled)


def _copies(steps: list[Step], capacity: int) -> list[Step]:
    """All steps or none, because the node takes the copies for complete."""
    if any(step.abandoned for step in steps):
        return []
    # Only the node may set these fields.
    copies = [msgspec.structs.replace(step, attempt=0, handled=False) for step in steps]
    for copy in copies:
        capacity -= len(_encode(copy)) + len(",")
        if capacity < 0:
            return []
    return copies
