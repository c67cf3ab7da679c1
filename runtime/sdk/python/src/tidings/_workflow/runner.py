"""Calls a workflow's function once, and turns the way it ends into the run's next state."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import TypeAlias

from .._wire import Cancellation
from ..cx import _encode_reply
from ..errors import Refused, ServiceError
from ..event import reply_type_of
from ..failure import (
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
from ..plan import Function, Plan, WorkflowPlan
from ..workflow import BlockingWorkflow, Workflow
from .activation import Activation, Continuing, Trigger, Waiting
from .format import (
    CANCEL_TIMER_PREFIX,
    JOURNAL_BYTES_MAX,
    TERMINATE_TIMER_PREFIX,
    WAKE_TIMER,
    FinalState,
    Run,
)
from .journal import Journal
from .replay import Replay, WorkflowSteps
from .store import CANCELLED, RunStore

log = logging.getLogger("tidings")

# Calls a function in the event loop or in a thread, with a part of the offered arguments.
Start: TypeAlias = Callable[[Function, tuple[object, ...]], Awaitable[object]]

_CONCURRENT_CANCELLATIONS = 16


def is_affected(run: Run, prefix: str, cancellations: Collection[str]) -> bool:
    """Whether a pending timer with this prefix names the run or its parent."""
    if not cancellations:
        return False
    return any(token and prefix + token in cancellations for token in (run.token, run.parent))


class Runner:
    def __init__(self, plan: Plan, store: RunStore, run: Run, start: Start) -> None:
        self._plan = plan
        self._store = store
        self._run = run
        self._start = start
        self._cx = store.draft.cx
        self._journal = Journal(store.draft, run)
        self._replay = Replay(run, self._journal)
        self._workflow = workflow = plan.workflows.get(run.workflow)
        task = asyncio.current_task() if workflow and _is_async(workflow) else None
        self._steps = WorkflowSteps(self._cx, self._replay, task)
        self._failure: BaseException | None = None

    async def activate(self, trigger: Trigger, cancellations: Collection[str]) -> None:
        """Raises `StepFailed` only for a failure that the function has not handled."""
        try:
            await self._activate(trigger, cancellations)
        except Unstorable as error:
            raise Unstorable(f"{self._run} cannot continue") from error

    def before_ack(self) -> None:
        """Raises `Fenced` if a test wants to lose this ack."""
        cx, probe = self._cx, self._steps.probe
        if probe and probe.loses_ack(cx.service, cx.event_id):
            raise Fenced("the test crashes the workflow before its commit")
        if self._run.state == "failed":
            run, error = self._run, self._failure
            log.error("%s reports that %s failed: %s", cx.service, run, run.error, exc_info=error)

    async def _activate(self, trigger: Trigger, cancellations: Collection[str]) -> None:
        cx, run, steps = self._cx, self._run, self._steps
        if cx._steps:
            raise Unstorable("a hook runs a step around the workflow; move it into the function")
        cx._steps = steps
        await self._journal.load()
        if cx._delivery.has_steps:
            await steps.open()
        was_cancelled_in_queue = run.cancellation is not None and not run.has_begun
        if was_cancelled_in_queue or is_affected(run, TERMINATE_TIMER_PREFIX, cancellations):
            await self._journal.append(steps.terminated_records(self._store.draft.now_ms()))
            return await self._store.finish(run, "cancelled", CANCELLED)
        if self._workflow is None:
            raise ServiceError(f"this version has no workflow function for {run}")
        activation = Activation(self._store, self._replay, steps, trigger, self._plan.state_type)
        if is_affected(run, CANCEL_TIMER_PREFIX, cancellations):
            run.cancellation = run.cancellation or "requested"
        ending = await self._call(self._workflow, activation)
        cx._ack.unreached_steps = steps.unreached() or None
        if isinstance(ending, Waiting):
            await self._wait(ending)
        elif isinstance(ending, Continuing):
            await self._continue(ending)
        else:
            await self._append_records()
            error = None if self._failure is None else describe(self._failure)
            if isinstance(self._failure, StepCancelled):
                error = f"{CANCELLED} at {self._failure.name!r}"
            await self._store.finish(run, ending, error)

    async def _call(
        self, workflow: WorkflowPlan, activation: Activation
    ) -> Waiting | Continuing | FinalState:
        attempt, json = self._steps.attempt, self._journal.json_of(self._run.input)
        try:
            event = workflow.handler.parse(json)
        except Exception as cause:
            raise Unstorable("its input no longer matches its type; restore the type") from cause
        context: object = (Workflow if _is_async(workflow) else BlockingWorkflow)(activation)
        error: BaseException | None = None
        try:
            result = await self._start(workflow.handler.function, (event, context, self._cx))
            if attempt.suspension is None:
                activation.check_ending()
                model: type = type(event)
                reply = _encode_reply(reply_type_of(model), result)
                if bytes(reply) != b"null":
                    self._run.result = reply
        except (Exception, Suspended, asyncio.CancelledError, BaseExceptionGroup) as raised:
            error = unwrap(raised)
        await attempt.drain()
        if attempt.is_over:
            raise error if isinstance(error, asyncio.CancelledError) else Interrupted
        if isinstance(activation.stop, Continuing) and self._run.cancellation == "raised":
            # A loop that catches every `StepFailed` must not outlive its cancellation.
            self._failure = Fatal(CANCELLED)
            return "cancelled"
        if activation.stop is not None:
            return activation.stop
        if attempt.suspension is not None:
            error = attempt.suspension
        return "completed" if error is None else self._state_after(error, activation)

    def _state_after(self, error: BaseException, activation: Activation) -> FinalState:
        """Raises the error unless it ends the run."""
        if isinstance(error, Unstorable) or not isinstance(error, Fatal | Skip):
            raise error
        cancellation = self._run.cancellation
        is_unhandled = isinstance(error, StepFailed) and self._is_unhandled(error.name)
        if is_unhandled and cancellation != "requested":
            raise error
        if not is_unhandled and self._steps.attempt.suspension is None:
            activation.check_ending()
        self._failure = error
        if isinstance(error, StepFailed):
            return "cancelled" if is_unhandled or isinstance(error, StepCancelled) else "failed"
        return "cancelled" if cancellation == "raised" else "failed"

    def _is_unhandled(self, name: str) -> bool:
        step = self._steps.finished(name)
        return name in self._replay.unhandled and not (step and step.handled)

    async def _append_records(self) -> None:
        records = self._replay.added | self._steps.new_records()
        await self._journal.append(filter(None, records.values()))
        if self._journal.n_bytes > JOURNAL_BYTES_MAX:
            raise Unstorable(
                f"its journal has {self._journal.n_bytes} bytes, and the limit is "
                f"{JOURNAL_BYTES_MAX}; call wf.continue_as_new to start with an empty journal"
            )

    async def _wait(self, waiting: Waiting) -> None:
        await self._append_records()
        self._run.wait = waiting.wait
        self._store.save(self._run)
        if waiting.cancelled_keys:
            await self._forward_cancellation(waiting)

    async def _forward_cancellation(self, waiting: Waiting) -> None:
        keys, wait = iter(waiting.cancelled_keys), waiting.wait

        async def forward() -> None:
            for key in keys:
                try:
                    request = Cancellation(key=key, parent=wait.token)
                    await self._cx._cancel(wait.service or "", request)
                except Refused as refused:
                    log.warning(
                        "%s waits for a request that it cannot cancel: %s", self._run, refused
                    )

        workers = [forward() for _ in range(_CONCURRENT_CANCELLATIONS)]
        for error in await asyncio.gather(*workers, return_exceptions=True):
            if error is not None:
                raise error

    async def _continue(self, continuing: Continuing) -> None:
        run, store = self._run, self._store
        if run.has_journal:
            await store.add_expiry(run, "journal", 0)
        run.generation += 1
        run.input, run.tail, run.has_journal, run.wait = continuing.input, [], False, None
        await Journal(store.draft, run).append()
        store.save(run)
        store.draft.timers[WAKE_TIMER] = 0


def _is_async(workflow: WorkflowPlan) -> bool:
    function = workflow.handler.function
    # A decorator can hide an `async def` behind a plain function.
    return function.is_async or inspect.iscoroutinefunction(inspect.unwrap(function.call))
