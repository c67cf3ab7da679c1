"""A run is the batch of one worker, whose events one task handles one after the other."""

import asyncio
import itertools
import sys
import threading
from collections import deque
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from . import _tracing
from ._call import failed, released, timed_out
from ._postgres.inbox import InboxCall
from ._row import Row
from ._step_log import LeasedStepLog
from ._steps import StepLog
from ._stragglers import CLEAN_UP
from ._wire import TIMER_TYPE, Delivery, Outcome, Place, Progress, Running, StartedStep
from .cx import Scope
from .plan import Handler

if TYPE_CHECKING:
    from ._lease import Lease

# After so many seconds, the other events of a run no longer wait for a slow handler.
_SLOW_AFTER = 0.02
# A reaction that is unavailable comes again at once, so its outcome waits for up to these seconds.
_REACTION_PAUSE = 1.0
# No event starts if its lease may expire within so many seconds.
_EXPIRY_MARGIN = 2.0
# The inbox keeps its own time, and gets so many further seconds for that.
_INBOX_MARGIN = 3 * CLEAN_UP

_numbers = itertools.count()


class Run:
    """Gives each event exactly one outcome.

    Under the lock, an event moves from `_unstarted` through `_running` to the outcomes of the
    lease. The thread of the heartbeats does that too, if the event loop does not.

    After a hand-over, the running call goes on, and each of its events belongs to the lease that
    has resumed it.
    """

    # Few runs need these, so the others do not pay for setting them.
    _resumed_by: "dict[Place, Lease] | None" = None
    _is_cancelled = False
    _slow_events: tuple[Place, ...] = ()

    def __init__(self, deliveries: list[Delivery], lease: "Lease") -> None:
        self.has_several_events = len(deliveries) > 1
        self.progress: Progress | None = None
        self.step: StartedStep | None = None
        self._lease = lease
        self._journal = lease.process.journal
        self._number = next(_numbers)
        self._lock = threading.Lock()
        self._unstarted = deque(deliveries)
        self._running: list[Delivery] = []
        self._row: Row | None = None
        self._call_began = 0.0
        self._timeout = 0.0
        self._deadline = 0.0
        self._is_interrupted = False
        self._slow_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.task = asyncio.create_task(self._work(), name=f"tidings {lease.scope.service}")

    @property
    def is_within_timeout(self) -> bool:
        """Whether a call is running that has not been given up."""
        return bool(self._running)

    @property
    def last_request_at(self) -> float:
        """A request of the running call that has no response by then leaves it time to end."""
        deadline = self._deadline - (_INBOX_MARGIN if self._lease.inbox else 0)
        return deadline - min(self._timeout / 10, CLEAN_UP)

    def step_log(self, delivery: Delivery) -> StepLog:
        return LeasedStepLog(self, delivery)

    def lease_of(self, event: Delivery) -> "Lease":
        if self._resumed_by is None:
            return self._lease
        return self._resumed_by.get((event.topic, event.offset), self._lease)

    def running_for(self, lease: "Lease") -> list[Running]:
        """The events of the running call that belong to a lease."""
        for_ms = int((monotonic() - self._call_began) * 1000)
        # The thread of a handler may end the step meanwhile.
        step = self.step
        name, started_ms = (step.name, step.started_ms) if step else (None, None)
        return [
            Running(event.topic, event.offset, for_ms, self.progress, name, started_ms)
            for event in self._running
            if self.lease_of(event) is lease
        ]

    def has_left(self, lease: "Lease") -> bool:
        """Whether other leases have resumed all that the run has done for this one."""
        return self._resumed_by is not None and not self.running_for(lease)

    def is_running(self, place: Place) -> bool:
        return any((event.topic, event.offset) == place for event in self._running)

    def move(self, place: Place, lease: "Lease") -> bool:
        """Binds an event to the lease that resumes it. Returns `False` if it is not running."""
        with self._lock:
            if is_running := self.is_running(place):
                self._resumed_by = {**(self._resumed_by or {}), place: lease}
            return is_running

    def cancel_event(self, place: Place) -> list[Place]:
        """Keeps an event from starting, or interrupts its call. Returns the events of that call."""
        with self._lock:
            is_unstarted = any((it.topic, it.offset) == place for it in self._unstarted)
        if is_unstarted:
            self.release_unstarted()
        if not self.is_running(place):
            return []
        self.release_unstarted()
        if not self._is_interrupted:
            self._deadline = monotonic()
            self._interrupt()
        self._is_interrupted = self._is_cancelled = True
        return [(event.topic, event.offset) for event in self._running]

    def watch(self) -> None:
        """Sets the timer after the first step of the task. Most runs have ended by then."""
        if not self.task.done() and self._timer is None:
            self._timer = self.task.get_loop().call_later(
                self._slow_at - monotonic(), self._on_slow
            )

    def release_unstarted(self) -> None:
        with self._lock:
            self._lease.outcomes.extend(map(released, self._unstarted))
            self._unstarted.clear()

    def time_out_if_stuck(self) -> None:
        """Fails a call that its timeout could not cancel. No event may be unstarted."""
        if self._running and monotonic() > self._deadline + CLEAN_UP:
            self._lease.caller.stragglers.add(self._running, self.task)
            self._end_interrupted(
                "; the event loop is blocked, or the handler ignores its cancellation"
            )

    def cancel(self) -> None:
        """Cancels the handler, and gives all open events back."""
        self.release_unstarted()
        self._interrupt()
        self._finish([released(delivery) for delivery in self._running])

    async def _work(self) -> None:
        lease, caller, scope = self._lease, self._lease.caller, self._lease.scope
        calls = range(2 if lease.process.repeats_every_event else 1)
        try:
            last_start = lease.valid_until - _EXPIRY_MARGIN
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
                    elif inbox := lease.inbox:
                        handle = partial(caller.call, handler, host=self)
                        outcomes = await InboxCall(
                            inbox, handle, deliveries, scope, handler.timeout, self._follow_inbox
                        ).run()
                    else:
                        outcomes = await caller.call(handler, deliveries, scope, self._row, self)
                    if self._is_interrupted:
                        return
                if first.given_up and outcomes[0].outcome == "unavailable":
                    await asyncio.sleep(min(_REACTION_PAUSE, (self._deadline - monotonic()) / 4))
                self._finish(outcomes)
                call = self._start_next(last_start) if self._unstarted else None
        finally:
            if self._timer:
                self._timer.cancel()
                for place in self._slow_events:
                    if caller.slow_events.get(place) == self._number:
                        del caller.slow_events[place]
            self.release_unstarted()
            if self._is_interrupted:
                self._end_interrupted(cancellation=sys.exception())
            elif self._running:
                reason = "the task of the handler was cancelled or has crashed"
                self._finish([failed(event, scope, "retry", reason) for event in self._running])
            lease.report_soon()
            if self._resumed_by:
                for other in self._resumed_by.values():
                    other.report_soon()

    def _start_next(self, last_start: float) -> tuple[Handler | None, list[Delivery]] | None:
        with self._lock:
            now, unstarted = monotonic(), self._unstarted
            # If a handler has cancelled this task, the next handler would get that cancellation.
            if not unstarted or now > last_start or self.task.cancelling():
                return None
            deliveries = [unstarted.popleft()]
            self._choose_row(deliveries[0])
            handler = self._lease.caller.handler_of(deliveries[0])
            if handler and handler.is_batch and self._fits_batch(deliveries[0], handler):
                while unstarted and self._fits_batch(unstarted[0], handler):
                    deliveries.append(unstarted.popleft())
            self._timeout = handler.timeout if handler else 0
            self._call_began, self._deadline = now, now + self._timeout
            self._running = deliveries
            self.progress = self.step = None
            if self._journal:
                for delivery in deliveries:
                    self._journal.start(self._lease.scope.service, self._number, delivery)
            return handler, deliveries

    def _fits_batch(self, delivery: Delivery, handler: Handler) -> bool:
        is_first_attempt = delivery.attempt == 1 and not delivery.given_up
        return is_first_attempt and self._lease.caller.handler_of(delivery) is handler

    def _finish(self, outcomes: list[Outcome]) -> None:
        """Records the outcomes of the running call, unless that call has ended otherwise."""
        with self._lock:
            deliveries, self._running = self._running, []
            if not deliveries:
                return
            duration_us = int((monotonic() - self._call_began) * 1e6 / len(deliveries))
            failed_key = None
            for index, delivery in enumerate(deliveries):
                outcome = released(delivery) if delivery.key == failed_key else outcomes[index]
                outcome.duration_us = duration_us
                if outcome.outcome not in ("ack", "skip") and delivery.key:
                    failed_key = delivery.key
                if self._journal:
                    self._journal.end(
                        self._lease.scope.service, self._number, delivery, outcome.outcome
                    )
                lease = self.lease_of(delivery) if self._resumed_by else self._lease
                lease.outcomes.append(outcome)
            while failed_key and self._unstarted and self._unstarted[0].key == failed_key:
                self._lease.outcomes.append(released(self._unstarted.popleft()))
            if self._row and (version := self._lease.caller.plan.state_version) is not None:
                self._row.apply(outcome, version)

    def _choose_row(self, delivery: Delivery) -> None:
        """The events of a key are adjacent, and only the first of them comes with the state."""
        if delivery.state:
            self._row = Row(delivery.key, delivery.state)
        elif self._row and self._row.key != delivery.key:
            self._row = None

    def _follow_inbox(self, deadline: float) -> None:
        """The inbox keeps its own time, so the run steps in only if the event loop is blocked."""
        if not self._is_interrupted:
            self._deadline = deadline + _INBOX_MARGIN

    def _on_slow(self) -> None:
        self.release_unstarted()
        self._slow_events = tuple((event.topic, event.offset) for event in self._running)
        self._lease.caller.slow_events.update(dict.fromkeys(self._slow_events, self._number))
        self._lease.report_soon()
        self._set_timeout()

    def _set_timeout(self) -> None:
        time_left = self._deadline - monotonic()
        self._timer = asyncio.get_running_loop().call_later(time_left, self._on_timeout)

    def _on_timeout(self) -> None:
        if monotonic() < self._deadline:
            return self._set_timeout()
        if not self._is_interrupted:
            self._is_interrupted = True
            self._interrupt()

    def _interrupt(self) -> None:
        self._lease.caller.stragglers.add(self._running, self.task)
        self.task.cancel()

    def _end_interrupted(self, detail: str = "", cancellation: BaseException | None = None) -> None:
        if self._is_cancelled:
            return self._finish([released(event) for event in self._running])
        scope, timeout = self._lease.scope, self._timeout
        self._finish([timed_out(it, scope, timeout, detail, cancellation) for it in self._running])


def _without_handler(delivery: Delivery, scope: Scope) -> Outcome:
    """Another version of the service may have set this timer, and a retry can reach it."""
    name = (
        f"the timer {delivery.payload().decode(errors='replace')}"
        if delivery.type == TIMER_TYPE
        else delivery.type
    )
    return failed(delivery, scope, "retry", f"this version has no handler for {name}")
