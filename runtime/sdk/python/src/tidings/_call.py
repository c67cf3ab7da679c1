"""Calls a handler: decodes its event and its state, and turns its result into an outcome."""

import inspect
import logging
import os
import sys
import threading
from asyncio import CancelledError, current_task, wrap_future
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from functools import lru_cache, partial
from time import monotonic
from types import TracebackType

from msgspec import Raw
from msgspec.structs import replace

from . import _django, _tracing
from ._answer_reader import AnswerReader, AnswersType
from ._isolation import isolate
from ._protocol import TIMER_TYPE, EndedAsk, is_tombstone, payload_of
from ._row import Row
from ._steps import Host, Steps
from ._stragglers import CLEAN_UP, Stragglers
from ._threads import HandlerThreads
from ._transport import warn_once
from ._wire import Delivery, Outcome, OutcomeKind
from ._workflow.runner import Start, WorkflowCall
from .cx import Batch, Cx, Item, Scope
from .errors import Unavailable, UnreadableState
from .event import Timer
from .failure import (
    Diverged,
    Fatal,
    Fenced,
    FinalError,
    NoCapacity,
    RetryIn,
    Skip,
    StepCancelled,
    StepFailed,
    StepRetry,
    Suspended,
    Unstorable,
    describe,
    trace_of,
    unwrap,
)
from .plan import Function, Handler, Next, Plan, Retry
from .state import Loaded, StateType
from .supervision import is_cancelling

log = logging.getLogger("tidings")

_RETRY_DELAY_MS_MAX = 24 * 3600 * 1000
# The seconds within which a `def` handler counts as quick.
_QUICK = 0.0005
# The seconds for which the event loop waits for such a handler, whose thread must wake up first.
_QUICK_WAIT = 0.002
_FORGOTTEN_TICKET = "the handler took a ticket, but its caller would get no reply"

_WARNED_ATTEMPTS = 20

# These outcomes use an attempt, and those end the event at once.
_COUNTED = ("retry", "timeout")
_FINAL = ("dead_letter", "step_failed", "unstorable", "undecodable")


class Caller:
    """Calls the handlers of one service."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.threads = HandlerThreads(plan.name, plan.workers)
        self.stragglers = Stragglers()
        self.is_traced = False
        # The latest push had only one event, so no backlog waits for the event loop.
        self.is_calm = False
        self._was_thread_quick = False
        self._pid = os.getpid()
        self._find = lru_cache(maxsize=4096)(plan.find)

    def handler_of(self, delivery: Delivery) -> Handler | None:
        handler = self._find(delivery.topic, delivery.type)
        if handler is None and delivery.activation:
            return self.plan.wake_handler
        if handler is None and delivery.type == TIMER_TYPE:
            handler = self.plan.timers.get(None)
            with suppress(ValueError):
                name = Timer.model_validate_json(payload_of(delivery)).name
                handler = self.plan.timers.get(name, handler)
        return handler

    async def call(
        self,
        handler: Handler,
        deliveries: list[Delivery],
        scope: Scope,
        row: Row | None = None,
        host: Host | None = None,
    ) -> list[Outcome]:
        """Returns the outcomes in the order of the events. A stateful service needs the `row`."""
        if handler.is_batch and not deliveries[0].given_up:
            return await self._call_batch(handler, deliveries, scope, host)
        return [await self.call_one(handler, deliveries[0], scope, row, host)]

    async def call_one(
        self, handler: Handler, delivery: Delivery, scope: Scope, row: Row | None, host: Host | None
    ) -> Outcome:
        """Calls the handler of a single event, or the reaction to its dead letter."""
        if postponed := self.stragglers.postpone(delivery):
            return postponed
        if handler.workflow_role and not delivery.given_up:
            return await self._call_workflow(handler, Cx(delivery, scope, host), row)
        try:
            event = handler.decode(delivery)
        except Exception as error:
            return _undecodable(delivery, scope, error)
        cx: Cx = Cx(delivery, scope, host)
        cx._handler_timeout = handler.timeout
        cx._is_cancellable = handler.options.get("cancellable", False)
        if handler.function.is_async:
            cx._task = current_task()
        try:
            if isinstance(event, EndedAsk) and isinstance(handler.model, AnswersType):
                event = await AnswerReader(handler.model, event, cx).read()
            if delivery.given_up:
                reaction = self.plan.reactions[handler.model]
                final = FinalError(delivery.given_up.reason, delivery.given_up.error)
                await self._isolate(self._start, reaction, (event, final, cx))
                return _outcome_of_failed_read(cx) or cx._ack
            if handler.key_by_role == "original":
                # Hooks see the event once, as its copy, and the original key's state is not needed.
                await self._isolate(self._start, handler.function, (event, cx))
                return cx._ack
            if state_type := self.plan.state_type:
                before = _load_state(state_type, row, cx)
            reply = await self._isolate(self._start_in_hooks, handler.function, (event, cx))
            if cx._steps and cx._steps.attempt.suspension is not None:
                raise cx._steps.attempt.suspension
            if cx._failed_read and (failure := _outcome_of_failed_read(cx)):
                return failure
            if delivery.wants_reply:
                cx._set_reply(event, reply)
                if cx._is_ticket_forgotten():
                    raise Unstorable(f"{_FORGOTTEN_TICKET}; return the ticket, or a reply")
            if cx._steps:
                await cx._steps.finish()
                cx._ack.unreached_steps = cx._steps.unreached() or None
            elif delivery.has_steps:
                cx._ack.steps_unopened = True
            if state_type:
                _store_state(state_type, before, cx)
            return cx._ack
        except (Exception, CancelledError) as error:
            if cx._steps:
                return await _fail_with_steps(error, handler, cx, cx._steps)
            if isinstance(error, CancelledError) and is_cancelling():
                return outcome_of(error, delivery, scope)
            return _outcome_of_failed_read(cx) or outcome_of(error, delivery, scope)
        finally:
            cx._end()

    async def _call_workflow(self, handler: Handler, cx: Cx, row: Row | None) -> Outcome:
        delivery, scope = cx._delivery, cx._scope
        cx._handler_timeout = handler.timeout
        try:
            call = WorkflowCall(self.plan, handler, cx, self._start)
            if state_type := self.plan.state_type:
                before = _load_state(state_type, row, cx)
            try:
                handle = Function(call.handle, slice(0, 0), is_async=True)
                await self._isolate(self._start_in_hooks, handle, (cx,))
            except Exception as error:
                call.check_hooks(error)
            else:
                call.check_hooks(None)
            if cx._failed_read:
                raise cx._failed_read
            if state_type:
                _store_state(state_type, before, cx)
            return call.outcome()
        except (Exception, CancelledError) as error:
            if cx._steps:
                await cx._steps.records.salvage(CLEAN_UP if is_cancelling() else None)
                _renew_attempts(handler, delivery, cx._steps)
            if isinstance(error, CancelledError) and is_cancelling():
                return outcome_of(error, delivery, scope)
            # `unstorable` would open the circuit breaker, which retries runs instead of pausing.
            if isinstance(error, StepFailed | Unstorable):
                kind: OutcomeKind = "diverged" if isinstance(error, Diverged) else "step_failed"
                return _paused(error, delivery, scope, kind)
            return _outcome_of_failed_read(cx) or outcome_of(error, delivery, scope)
        finally:
            cx._end()

    async def _call_batch(
        self, handler: Handler, deliveries: list[Delivery], scope: Scope, host: Host | None
    ) -> list[Outcome]:
        decoded = _decode_batch(handler, deliveries, scope, self.stragglers, host)
        items = [item for item in decoded if isinstance(item, Item)]
        failure = None
        try:
            if items:
                await self._isolate(self._start_in_hooks, handler.function, (Batch(items),))
        except (Exception, CancelledError) as error:
            # Only a call with one event shows which event is to blame.
            failure = outcome_of(error, items[0]._delivery, scope, is_final=len(items) == 1)
        finally:
            for item in items:
                item._has_ended = True

        def outcome_of_item(item: Item[object]) -> Outcome:
            if (own := item._failed_read or item._failure) is not None:
                return outcome_of(own, item._delivery, scope)
            if failure:
                return replace(failure, token=item._delivery.token)
            if item._is_ticket_forgotten():
                error = Unstorable(f"{_FORGOTTEN_TICKET}; give it to `item.reply`")
                return outcome_of(error, item._delivery, scope)
            return item._ack

        return [outcome_of_item(item) if isinstance(item, Item) else item for item in decoded]

    async def run_task(self, task: Callable[[], Awaitable[object]]) -> object:
        """Runs a background task of the service once."""
        if _django.is_in_use():
            return await _django.CallThread(self.threads).run(task)
        return await task()

    def _isolate(
        self, start: Start, function: Function, offered: tuple[object, ...]
    ) -> Awaitable[object]:
        if _django.needs_thread():
            return isolate(self._call_with_django(start, function, offered), self._pid)
        return isolate(start(function, offered), self._pid)

    async def _call_with_django(
        self, start: Start, function: Function, offered: tuple[object, ...]
    ) -> object:
        thread = _django.CallThread(self.threads)
        try:
            return await thread.run(partial(start, function, offered))
        except CancelledError:
            if thread.loan:
                self.stragglers.add((cx._delivery for cx in _contexts(offered)), thread.loan)
            raise

    def _start_in_hooks(self, function: Function, offered: tuple[object, ...]) -> Awaitable[object]:
        if self.plan.hooks or self.is_traced:
            return self._call_in_hooks(function, offered, _contexts(offered)[0])
        return self._start(function, offered)

    async def _call_in_hooks(
        self, function: Function, offered: tuple[object, ...], cx: Cx
    ) -> object:
        reply = None

        async def innermost() -> None:
            nonlocal reply
            reply = await self._start(function, offered)

        call_next: Next = innermost
        for hook in reversed(self.plan.hooks):
            call_next = partial(hook, cx, call_next)
        with _tracing.span(cx.service, cx._delivery) if self.is_traced else nullcontext():
            await call_next()
        return reply

    def _start(self, function: Function, offered: tuple[object, ...]) -> Awaitable[object]:
        if not function.is_async:
            return self._call_in_thread(function, offered)
        started: Awaitable[object] = function.call(*offered[function.taken])
        return started

    async def _call_in_thread(self, function: Function, offered: tuple[object, ...]) -> object:
        threads = _django.current_thread.get() or self.threads
        is_quick, self._was_thread_quick = self._was_thread_quick, False
        thread_ids: list[int] = []
        running = threads.call(self._call_timed, function, offered, thread_ids)
        if is_quick and self.is_calm:
            # Waiting here saves three turns of the event loop, and a write to the node.
            with suppress(TimeoutError):
                running.exception(_QUICK_WAIT)
        try:
            result = running.result() if running.done() else await wrap_future(running)
        except CancelledError as cancellation:
            contexts = _contexts(offered)
            self.stragglers.add((cx._delivery for cx in contexts), running)
            if thread_ids and not running.done():
                cancellation.__traceback__ = _frames_of_handler(thread_ids[0])
            host = contexts[0]._host
            if host is None or running.cancelled() or not host.outlast_timeout():
                raise
            if isinstance(threads, _django.CallThread):
                threads.interrupt()
            result = await _late_result(running, host, cancellation)
        # A decorator can hide an `async def` behind a plain function.
        return await result if result is not None and inspect.isawaitable(result) else result

    def _call_timed(
        self, function: Function, offered: tuple[object, ...], thread_ids: list[int]
    ) -> object:
        thread_ids.append(threading.get_ident())
        began = monotonic()
        result = function.call(*offered[function.taken])
        self._was_thread_quick = monotonic() < began + _QUICK
        return result


async def _late_result(running: Future[object], host: Host, timeout: CancelledError) -> object:
    """Waits for a thread that has timed out. Raises `timeout` unless it finishes its work."""
    with suppress(Exception, Suspended):
        result = await wrap_future(running)
        if not host.was_told_to_stop:
            if task := current_task():
                task.uncancel()
            return result
    raise timeout


def _frames_of_handler(thread_id: int) -> TracebackType | None:
    """The place at which the thread of a `def` handler is now, for the trace of its timeout."""
    frame, frames = sys._current_frames().get(thread_id), None
    while frame and frame.f_code is not Caller._call_timed.__code__:
        frames = TracebackType(frames, frame, frame.f_lasti, frame.f_lineno or 0)
        frame = frame.f_back
    return frames


def _contexts(offered: tuple[object, ...]) -> list[Cx]:
    values = offered[0] if isinstance(offered[0], Batch) else offered
    return [value for value in values if isinstance(value, Cx)]


def released(delivery: Delivery) -> Outcome:
    return Outcome(delivery.token, "release")


def failed(
    delivery: Delivery,
    scope: Scope,
    kind: OutcomeKind,
    reason: str,
    crash: BaseException | None = None,
    is_counted: bool = True,
) -> Outcome:
    """Logs a failure, and returns its outcome. Error trackers get only the last failure."""
    is_last = kind in _FINAL or (kind in _COUNTED and delivery.is_last_attempt and is_counted)
    level = logging.ERROR if is_last else logging.INFO if kind == "skip" else logging.WARNING
    # A day of retries would otherwise log thousands of warnings for each event.
    if level == logging.WARNING and delivery.attempt > _WARNED_ATTEMPTS:
        level = logging.DEBUG
    place = f"{delivery.topic}@{delivery.offset}"
    what = "the last failed attempt" if is_last and kind in _COUNTED else kind
    log.log(level, "%s reports %s for %s: %s", scope.service, what, place, reason, exc_info=crash)
    trace = trace_of(crash) if crash is not None and is_last else None
    return Outcome(delivery.token, kind, reason, trace=trace)


def timed_out(
    delivery: Delivery,
    scope: Scope,
    timeout: float,
    detail: str = "",
    cancellation: BaseException | None = None,
) -> Outcome:
    """The trace of the `cancellation` shows where the handler was waiting."""
    reason = f"the handler has exceeded its timeout of {timeout:g} s{detail}"
    crash = None
    if delivery.is_last_attempt:
        frames = cancellation.__traceback__ if cancellation else None
        crash = TimeoutError(reason).with_traceback(frames)
    return failed(delivery, scope, "timeout", reason, crash)


def outcome_of(
    error: BaseException, delivery: Delivery, scope: Scope, is_final: bool = True
) -> Outcome:
    error = unwrap(error)
    if isinstance(error, Fenced):
        log.info("%s gives %s@%d back: %s", scope.service, delivery.topic, delivery.offset, error)
        return released(delivery)
    if scope.on_error:
        scope.on_error(error)
    match error:
        case CancelledError() if is_cancelling():
            raise error
        case Unstorable() if is_final:
            return failed(delivery, scope, "unstorable", describe(error), error)
        case StepCancelled() if is_final:
            # The node settles this outcome as cancelled, so error trackers must not see it.
            topic, offset = delivery.topic, delivery.offset
            log.info("%s has ended the cancelled job %s@%d", scope.service, topic, offset)
            return Outcome(delivery.token, "dead_letter", describe(error))
        case Fatal() if is_final:
            return failed(delivery, scope, "dead_letter", describe(error), error)
        case Skip() if is_final:
            return failed(delivery, scope, "skip", describe(error))
        case NoCapacity():
            return failed(delivery, scope, "no_capacity", describe(error))
        case Unavailable():
            return failed(delivery, scope, "unavailable", describe(error))
        case RetryIn():
            is_bounded = isinstance(error, StepRetry) and error.is_bounded
            kind: OutcomeKind = "step_retry" if is_bounded else "retry"
            outcome = failed(delivery, scope, kind, describe(error), is_counted=False)
            outcome.delay_ms = min(error.delay_ms, _RETRY_DELAY_MS_MAX)
            return outcome
        case _:
            return failed(delivery, scope, "retry", describe(error), error)


def _undecodable(delivery: Delivery, scope: Scope, error: Exception) -> Outcome:
    if is_tombstone(delivery):
        reason = "the event is a tombstone, which its handler does not accept"
        return failed(delivery, scope, "skip", reason)
    return failed(
        delivery, scope, "undecodable", f"cannot decode {delivery.type}: {describe(error)}"
    )


def _decode_batch(
    handler: Handler,
    deliveries: list[Delivery],
    scope: Scope,
    stragglers: Stragglers,
    host: Host | None,
) -> list[Item[object] | Outcome]:
    decoded: list[Item[object] | Outcome] = []
    failed_keys = set[str]()
    for delivery in deliveries:
        if delivery.key and delivery.key in failed_keys:
            decoded.append(released(delivery))
            continue
        if postponed := stragglers.postpone(delivery):
            decoded.append(postponed)
            failed_keys.add(delivery.key)
            continue
        try:
            decoded.append(Item(handler.decode(delivery), delivery, scope, host))
        except Exception as error:
            decoded.append(_undecodable(delivery, scope, error))
            if not is_tombstone(delivery):
                failed_keys.add(delivery.key)
    return decoded


async def _fail_with_steps(error: BaseException, handler: Handler, cx: Cx, steps: Steps) -> Outcome:
    """Waits for the running steps. A suspension takes precedence over the handler's error."""
    attempt, delivery, scope = steps.attempt, cx._delivery, cx._scope
    try:
        await attempt.drain()
        await steps.records.salvage(CLEAN_UP if is_cancelling() else None)
    finally:
        _renew_attempts(handler, delivery, steps)
    if isinstance(error, CancelledError) and attempt.is_over and is_cancelling():
        return outcome_of(error, delivery, scope)
    if failure := _outcome_of_failed_read(cx):
        return failure
    error = unwrap(error) if attempt.suspension is None else attempt.suspension
    if not steps.is_unhandled(error):
        return outcome_of(error, delivery, scope)
    return _paused(error, delivery, scope, "step_failed")


def _paused(error: BaseException, delivery: Delivery, scope: Scope, kind: OutcomeKind) -> Outcome:
    if scope.on_error:
        scope.on_error(error)
    return failed(delivery, scope, kind, describe(error), error)


def _renew_attempts(handler: Handler, delivery: Delivery, steps: Steps) -> None:
    """After a new record, the node counts this attempt as the first."""
    if steps.records.has_recorded and handler.options.get("retry", Retry()).attempts != 1:
        delivery.is_last_attempt = False


def _outcome_of_failed_read(cx: Cx) -> Outcome | None:
    error = cx._failed_read
    if isinstance(error, UnreadableState):
        return failed(cx._delivery, cx._scope, "unreadable_state", str(error))
    return outcome_of(error, cx._delivery, cx._scope) if error else None


def _load_state(state_type: StateType, row: Row | None, cx: Cx) -> Loaded:
    """Gives the call its own copy of the state."""
    try:
        if row is None:
            raise UnreadableState("the node did not send the key's state")
        loaded = row.take_state(state_type)
    except UnreadableState as error:
        cx._failed_read = error
        raise
    if loaded.unknown:
        for warning in loaded.warnings(f"a state of {cx.service}"):
            warn_once(warning)
    cx._state, cx._row = loaded.state, row
    return loaded


def _store_state(state_type: StateType, before: Loaded, cx: Cx) -> None:
    """Adds the changes of the state and of the maps to the ack."""
    ack = cx._ack
    if not ack.delete_state:
        change = state_type.encode_change(cx._state, before)
        ack.state = None if change.stored is None else Raw(change.stored)
        cx._row.stage(change.following)
    if cx._drafts:
        changed = {map: it for map, it in cx._drafts.items() if it.is_cleared or it.writes}
        ack.maps = {map: draft.to_wire() for map, draft in changed.items()} or None
