"""A run is the batch of one worker, whose events one task handles one after the other."""

import asyncio
import itertools
import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from time import monotonic
from typing import Protocol, TypeAlias

from . import _tracing
from ._call import Caller, failed, released, timed_out
from ._postgres.inbox import Inbox, InboxCall
from ._process import Process
from ._protocol import TIMER_TYPE, flag_nulls, payload_of
from ._row import Row
from ._step_log import LeasedStepLog
from ._step_records import StepLog
from ._stragglers import CLEAN_UP, HOLD_MAX, waits_for_pool
from ._wire import Delivery, Outcome, Progress, Running, Step
from .cx import Scope
from .plan import Handler

log = logging.getLogger("tidings")

# A key in any topic, or a keyless event's topic and offset. A slot has one attempt at a time.
Slot: TypeAlias = str | tuple[str, int]

# After so many seconds, the other events of a run no longer wait for a slow handler.
_SLOW_AFTER = 0.02
# A reaction that is unavailable comes again at once, so its outcome waits for up to these seconds.
_REACTION_PAUSE = 1.0
# No event starts if its lease may expire within so many seconds.
_EXPIRY_MARGIN = 2.0
# The inbox keeps its own time, and gets so many further seconds for that.
_INBOX_MARGIN = 3 * CLEAN_UP

_numbers = itertools.count()


def slot_of(event: Delivery) -> Slot:
    return event.key or (event.topic, event.offset)


class Owner(Protocol):
    """What a run needs from its service."""

    caller: Caller
    inbox: Inbox | None
    process: Process
    slow_runs: dict[Slot, "Run"]

    def report_soon(self, run: "Run") -> None: ...

    async def wait_until(self, condition: Callable[[], bool], deadline: float) -> bool: ...


class Run:
    """Gives each event exactly one outcome, and keeps it until a node has confirmed it.

    Under the lock, an event moves from `_unstarted` through `running` to `_outcomes`. The watchdog
    does that too while the event loop is blocked.

    A call that has timed out stays in `running`, because it may still succeed. One that is
    interrupted, or whose transaction has timed out, cannot. Either is the last call of its run.
    """

    # Few runs need these, so the others do not pay for setting them.
    has_timed_out = False
    was_told_to_stop = False
    has_called_workflow = False
    # The call goes on after its timeout, so the node should replace its worker.
    is_overdue = False
    _is_interrupted = False
    _is_cancelled = False
    _fenced: frozenset[str] = frozenset()
    _slots: tuple[Slot, ...] = ()
    _timer: asyncio.TimerHandle | None = None
    _inbox_call: InboxCall | None = None

    def __init__(
        self, deliveries: list[Delivery], scope: Scope, expires_at: float, owner: Owner
    ) -> None:
        self.deliveries = deliveries
        self.granted_at = monotonic()
        self.running: list[Delivery] = []
        self.progress: Progress | None = None
        self.step: Step | None = None
        self._scope = scope
        self._owner = owner
        self._caller = owner.caller
        self._journal = owner.process.journal
        self._number = next(_numbers)
        self._lock = threading.Lock()
        self._unstarted = deque(deliveries)
        self._outcomes: dict[str, Outcome] = {}
        self._row: Row | None = None
        self._call_began = self._timeout = self._deadline = 0.0
        self._slow_at = self.granted_at + _SLOW_AFTER
        work = self._work(expires_at - _EXPIRY_MARGIN)
        self.task = asyncio.create_task(work, name=f"tidings {scope.service}")

    @property
    def has_outcomes(self) -> bool:
        """Outcomes wait for the last start, because a rejected ack invalidates later events."""
        return (bool(self._outcomes) or self.is_overdue) and not self._unstarted

    @property
    def may_succeed(self) -> bool:
        """Whether the running call's success would count."""
        return not (self._is_interrupted or self.was_told_to_stop)

    @property
    def is_settled(self) -> bool:
        with self._lock:
            return not (self._unstarted or self.running or self._outcomes)

    @property
    def last_request_at(self) -> float:
        """A request of the running call that has no response by then leaves it time to end."""
        return self._deadline - (_INBOX_MARGIN if self._owner.inbox else 0) - self._time_to_end

    @property
    def _time_to_end(self) -> float:
        return min(self._timeout / 10, CLEAN_UP)

    def extend_deadline(self, deadline: float) -> None:
        """Gives the running call time for a step's timeout, or for a replayed timer."""
        deadline += self._time_to_end
        if self._inbox_call:
            self._inbox_call.extend(deadline)
        elif not (self._is_interrupted or self.has_timed_out):
            self._deadline = max(self._deadline, deadline)

    def step_log(self, delivery: Delivery) -> StepLog:
        return LeasedStepLog(self, delivery.token, self._caller, self._owner.process)

    def outlast_timeout(self) -> bool:
        if self._is_interrupted or not self.has_timed_out:
            return False
        self.is_overdue = True
        self._owner.report_soon(self)
        return True

    def tokens(self) -> list[str]:
        with self._lock:
            return [*self._outcomes, *(it.token for it in (*self.running, *self._unstarted))]

    def heartbeat(self) -> list[Running]:
        for_ms = int((monotonic() - self._call_began) * 1000)
        # The handler's thread may end the step meanwhile.
        step = self.step
        name, started_ms = (step.name, step.started_ms) if step else (None, None)
        return [Running(it.token, for_ms, self.progress, name, started_ms) for it in self.running]

    def outcomes(self) -> list[Outcome]:
        """A cancelled handler that still runs is `overdue`, so that its key waits for it."""
        with self._lock:
            outcomes = list(self._outcomes.values())
            if self.is_overdue:
                outcomes += [Outcome(event.token, "overdue") for event in self.running]
        if self._caller.stragglers.holds:
            return [Outcome(it.token, "overdue") if self._is_overdue(it) else it for it in outcomes]
        return outcomes

    def confirm(self, outcomes: list[Outcome]) -> None:
        with self._lock:
            if outcomes == list(self._outcomes.values()):
                return self._outcomes.clear()
            for outcome in outcomes:
                if outcome.outcome != "overdue":
                    self._outcomes.pop(outcome.token, None)

    def abandon(self) -> None:
        """Lets the events expire, which the node counts as a crash."""
        with self._lock:
            self._is_interrupted = True
            self.running = []
            self._outcomes.clear()

    async def flush(self, deadline: float) -> bool:
        """Waits until only the running call is open, and returns whether that was in time."""
        self.release_unstarted()
        if not self._outcomes:
            return True
        self._owner.report_soon(self)
        return await self._owner.wait_until(lambda: not self._outcomes, deadline)

    def interrupt(self, tokens: Collection[str]) -> bool:
        """Ends the run if one of the tokens is unfinished. Returns whether that stopped a call."""
        with self._lock:
            is_running = any(it.token in tokens for it in self.running)
            is_unstarted = any(it.token in tokens for it in self._unstarted)
        if is_running or is_unstarted:
            self.release_unstarted()
        self._is_cancelled |= is_running
        if not is_running or self._is_interrupted:
            return False
        self._is_interrupted, self._deadline = True, monotonic()
        self._cancel_task()
        return True

    def fence(self, tokens: frozenset[str]) -> None:
        self._fenced |= tokens.intersection(self.tokens())
        # A node reclaims only each key's first event, which keeps the others from moving.
        # So a batch can continue.
        pairs = itertools.pairwise(self.running)
        followers = {it.token for before, it in pairs if slot_of(it) == slot_of(before)}
        if self.interrupt(tokens - followers):
            log.warning("%s interrupts a handler whose token is stale", self._scope.service)

    def watch(self) -> None:
        """Sets the timer after the task's first step. Most runs have ended by then."""
        if self._timer is None:
            time_left = self._slow_at - monotonic()
            self._timer = self.task.get_loop().call_later(time_left, self._on_slow)

    def release_unstarted(self) -> None:
        if self._unstarted:
            with self._lock:
                self._outcomes |= {it.token: released(it) for it in self._unstarted}
                self._unstarted.clear()

    def time_out_if_stuck(self) -> None:
        """Marks a call that its timeout could not cancel. Fails it once it cannot succeed."""
        late_by = monotonic() - self._deadline
        if not self.running or late_by <= CLEAN_UP:
            return
        self._time_out()
        self.is_overdue = True
        self._is_interrupted |= late_by > HOLD_MAX
        if self._is_interrupted:
            self._end_interrupted(
                "; the event loop is blocked, or the handler ignores its cancellation"
            )

    def stop(self) -> None:
        """Cancels the handler, and releases all open events without waiting for it."""
        self.release_unstarted()
        self._is_interrupted = True
        self._cancel_task()
        self._finish([released(delivery) for delivery in self.running])

    def _is_overdue(self, outcome: Outcome) -> bool:
        return (
            (self._is_cancelled or outcome.outcome == "timeout")
            and outcome.token not in self._fenced
            and self._caller.stragglers.is_handling(outcome.token)
        )

    async def _work(self, last_start: float) -> None:
        owner, caller, scope = self._owner, self._caller, self._scope
        calls = range(2 if owner.process.repeats_every_event else 1)
        try:
            call = self._start_next(last_start)
            self._slow_at = self._call_began + _SLOW_AFTER
            # The timer cannot fire between handlers that never wait.
            last_start = min(self._slow_at, last_start)
            while call:
                handler, deliveries = call
                first = deliveries[0]
                _tracing.handled.set((scope.service, first))
                for _ in calls:
                    if handler is None:
                        outcomes = [_without_handler(first, scope)]
                    elif inbox := owner.inbox:
                        handle = partial(caller.call, handler, host=self)
                        self._inbox_call = InboxCall(
                            inbox, handle, deliveries, scope, handler.timeout, self._follow_inbox
                        )
                        outcomes = await self._inbox_call.run()
                    elif handler.is_batch:
                        outcomes = await caller.call(handler, deliveries, scope, self._row, self)
                    else:
                        outcomes = [await caller.call_one(handler, first, scope, self._row, self)]
                    if self._is_interrupted:
                        return
                    if self.has_timed_out:
                        outcomes = list(map(self._late_outcome, deliveries, outcomes))
                        break
                if first.given_up and outcomes[0].outcome == "unavailable":
                    await asyncio.sleep(min(_REACTION_PAUSE, (self._deadline - monotonic()) / 4))
                self._finish(outcomes)
                call = self._start_next(last_start) if self._unstarted else None
        finally:
            if self._timer:
                self._timer.cancel()
                for slot in self._slots:
                    if owner.slow_runs.get(slot) is self:
                        del owner.slow_runs[slot]
            # A decoded state that waited for the commit would slow every garbage collection.
            self._inbox_call = self._row = None
            self.release_unstarted()
            if self._is_interrupted or self.has_timed_out:
                self._end_interrupted(cancellation=sys.exception())
            elif self.running:
                reason = "the task of the handler was cancelled or has crashed"
                self._finish([failed(event, scope, "retry", reason) for event in self.running])
            owner.report_soon(self)

    def _start_next(self, last_start: float) -> tuple[Handler | None, list[Delivery]] | None:
        with self._lock:
            now, unstarted = monotonic(), self._unstarted
            # If a handler has cancelled this task, the next handler would get that cancellation.
            if not unstarted or now > last_start or self.task.cancelling():
                return None
            first = unstarted.popleft()
            # A key's events are adjacent, and only the first of them comes with the state.
            if first.state:
                self._row = Row(first.key, first.state)
            elif self._row and self._row.key != first.key:
                self._row = None
            handler, deliveries = self._caller.handler_of(first), [first]
            if handler and handler.is_batch and self._fits_batch(first, handler):
                while unstarted and self._fits_batch(unstarted[0], handler):
                    deliveries.append(unstarted.popleft())
            self._timeout = handler.timeout if handler else 0
            self._call_began, self._deadline = now, now + self._timeout
            self.running = deliveries
            self.progress = self.step = None
            self.has_called_workflow = False
            if self._journal:
                for delivery in deliveries:
                    self._journal.start(self._scope.service, self._number, delivery)
            return handler, deliveries

    def _fits_batch(self, delivery: Delivery, handler: Handler) -> bool:
        is_first_attempt = delivery.attempt == 1 and not delivery.given_up
        return is_first_attempt and self._caller.handler_of(delivery) is handler

    def _finish(self, outcomes: list[Outcome]) -> None:
        """Records the outcomes of the running call, unless that call has ended otherwise."""
        with self._lock:
            deliveries, self.running = self.running, []
            if not deliveries:
                return
            duration_us = int((monotonic() - self._call_began) * 1e6 / len(deliveries))
            failed_key = None
            for index, delivery in enumerate(deliveries):
                outcome = released(delivery) if delivery.key == failed_key else outcomes[index]
                # A workflow's release with a duration says that its function may have had effects.
                is_untouched = delivery.activation and not self.has_called_workflow
                if not (is_untouched and outcome.outcome == "release"):
                    outcome.duration_us = duration_us
                if outcome.outcome not in ("ack", "skip") and delivery.key:
                    failed_key = delivery.key
                if self._journal:
                    self._journal.end(self._scope.service, self._number, delivery, outcome.outcome)
                if on_outcome := self._owner.process.on_outcome:
                    on_outcome(self._caller.plan.name, delivery, outcome)
                if outcome.reply or outcome.state:
                    flag_nulls(outcome)
                self._outcomes[delivery.token] = outcome
            while failed_key and self._unstarted and self._unstarted[0].key == failed_key:
                skipped = self._unstarted.popleft()
                self._outcomes[skipped.token] = released(skipped)
            if self._row and (version := self._caller.plan.state_version) is not None:
                self._row.apply(outcome, version)

    def _follow_inbox(self, deadline: float) -> None:
        """The inbox keeps its own time, so the run steps in only if the event loop is blocked."""
        if not self._is_interrupted:
            self._deadline = deadline + _INBOX_MARGIN

    def _on_slow(self) -> None:
        self.release_unstarted()
        self._slots = tuple(slot_of(it) for it in self.running)
        self._owner.slow_runs |= dict.fromkeys(self._slots, self)
        if self._outcomes:
            self._owner.report_soon(self)
        self._set_timeout()

    def _set_timeout(self) -> None:
        time_left = self._deadline - monotonic()
        self._timer = asyncio.get_running_loop().call_later(time_left, self._on_timeout)

    def _on_timeout(self, was_waiting: bool = False) -> None:
        if self._is_cancelled:
            return
        if monotonic() < self._deadline:
            return self._set_timeout()
        self._time_out()
        # A cancellation would not stop a pool's work, and only discard it. So an `async def` gets
        # another timeout after that work. A `def` handler's caller catches the cancellation itself.
        handler = self._caller.handler_of(self.running[0]) if self.running else None
        is_waiting = bool(handler and handler.function.is_async) and waits_for_pool(self.task)
        if (is_waiting or was_waiting) and self.outlast_timeout():
            delay = max(self._timeout, CLEAN_UP)
            self._timer = self.task.get_loop().call_later(delay, self._on_timeout, is_waiting)
        else:
            self.task.cancel()

    def _time_out(self) -> None:
        self.release_unstarted()
        if not self.has_timed_out:
            self._caller.stragglers.add(self.running, self.task)
            self._is_interrupted |= self._owner.inbox is not None
            self.has_timed_out = True

    def _late_outcome(self, event: Delivery, outcome: Outcome) -> Outcome:
        """Only a success counts after the timeout, which may have caused any failure."""
        if outcome.outcome != "ack" or not self.may_succeed:
            return timed_out(event, self._scope, self._timeout)
        text = "%s has finished %s@%d after its timeout of %g s; raise the handler's timeout"
        log.warning(text, self._scope.service, event.topic, event.offset, self._timeout)
        return outcome

    def _cancel_task(self) -> None:
        self._caller.stragglers.add(self.running, self.task)
        self.task.cancel()

    def _end_interrupted(self, detail: str = "", cancellation: BaseException | None = None) -> None:
        if self._is_cancelled:
            return self._finish([released(event) for event in self.running])
        scope, timeout = self._scope, self._timeout
        self._finish([timed_out(it, scope, timeout, detail, cancellation) for it in self.running])


def _without_handler(delivery: Delivery, scope: Scope) -> Outcome:
    """Another version of the service may have set this timer, and a retry can reach it."""
    name = (
        f"the timer {payload_of(delivery).decode(errors='replace')}"
        if delivery.type == TIMER_TYPE
        else delivery.type
    )
    return failed(delivery, scope, "retry", f"this version has no handler for {name}")
