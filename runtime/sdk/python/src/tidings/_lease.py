"""A lease starts its runs, reports their outcomes, and cancels them if it is lost.

A node that stops hands its leases over instead. Such a lease sends nothing more, and holds its
calls and their outcomes until later leases have resumed their events.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from time import monotonic

import msgspec

from ._call import Caller
from ._postgres.inbox import Inbox
from ._process import REPORTS_MAX, Process
from ._run import Run
from ._transport import PATIENCE, Transport
from ._wire import Delivery, Grant, Outcome, OutcomeKind, Place, Receipt, Report, check_size
from .cx import Scope
from .errors import Refused, Unavailable

log = logging.getLogger("tidings")

# A lease without a report for so many seconds needs a heartbeat.
HEARTBEAT_AFTER = 0.8

# The nodes reserve the events of a lease that was handed over for a little more than these seconds.
HOLD = 55.0

_REPORT_BYTES_MAX = 1024 * 1024
# With these statuses, the content of a report is at fault.
_BAD_REPORT = (400, 413, 422)

_run_of = attrgetter("run")
_kind_of = attrgetter("outcome")


class Lease:
    """`outcomes` only grows and a repeated report is harmless, so two threads can report."""

    # Few leases need these, so the others do not pay for setting them.
    _held_until: float | None = None
    # The events whose calls were interrupted by a cancellation.
    _cancelled: frozenset[Place] = frozenset()
    # The events that a later lease has.
    _passed_on: frozenset[Place] = frozenset()

    def __init__(
        self,
        grant: Grant,
        asked_at: float,
        caller: Caller,
        inbox: Inbox | None,
        process: Process,
        on_end: Callable[["Lease"], None],
        others: Collection["Lease"],
    ) -> None:
        self.id = grant.lease
        self.caller = caller
        self.inbox = inbox
        self.process = process
        self.scope = Scope(
            grant.service,
            (process.client, process.blocking_client),
            grant.now_ms / 1000 - monotonic(),
            caller.plan.handles_timer,
            caller.plan.answered_types,
            emitted_types=set(),
        )
        self.outcomes: list[Outcome] = []
        # The grant may have lain unread while this process was suspended or blocked.
        self.valid_until = asked_at + (grant.expires_in_ms or 0) / 1000
        self.reported_at = monotonic()
        self.path = f"/v1/leases/{grant.lease}"
        self._n_events = len(grant.events)
        self._n_reported = 0
        # The outcomes of interrupted handlers that still run. Their events stay open.
        self._withheld: dict[Place, Outcome] = {}
        # The thread of the heartbeats has called the event loop, which has not answered yet.
        self.is_loop_silent = False
        self._is_lost = False
        self._on_end = on_end
        self._has_news = False
        self._news: asyncio.Future[None] | None = None
        self._runs: list[Run] = []
        for _, grouped in groupby(grant.events, _run_of):
            events = list(grouped)
            if not (events[0].is_resumed and self._resume(events[0], others)):
                self._runs.append(Run(events, self))
        # This task starts after the runs, so one report covers all handlers that never wait.
        self.task = asyncio.create_task(self._report_until_closed())

    @property
    def is_open(self) -> bool:
        if self._is_lost or self._held_until:
            return False
        return self._n_reported < self._n_events or bool(self._withheld)

    @property
    def is_handed_over(self) -> bool:
        return self._held_until is not None

    @property
    def awaits_resumption(self) -> bool:
        """Whether it was handed over, and has a call or an outcome that no later lease has."""
        if self._held_until is None or monotonic() >= self._held_until:
            return False
        return any(run.running_for(self) for run in self._runs) or bool(self._unreported())

    @property
    def is_stuck(self) -> bool:
        """Whether the event loop is blocked, and all its calls are beyond their timeouts."""
        return self.is_loop_silent and not any(run.is_within_timeout for run in self._runs)

    def held(self) -> list[Place]:
        """The events that wait for a lease that resumes them."""
        if not self.is_handed_over:
            return []
        running = [it for run in self._runs for it in run.running_for(self)]
        return [*((it.topic, it.offset) for it in running), *self._unreported()]

    def abandon(self) -> None:
        """Lets the lease expire, which the node counts as a crash."""
        self._is_lost = True

    def report_soon(self) -> None:
        self.is_loop_silent = False
        self._has_news = True
        if self._news and not self._news.done():
            self._news.set_result(None)

    def release_unstarted(self) -> None:
        for run in self._runs:
            run.release_unstarted()

    def cancel_handlers(self) -> list[asyncio.Task[None]]:
        """Returns the tasks of the handlers, which may still clean up."""
        running = [run for run in self._runs if not (run.task.done() or run.has_left(self))]
        for run in running:
            run.cancel()
        return [run.task for run in running]

    def cancel_event(self, place: Place) -> None:
        """Follows a cancellation. The event is released once its handler has ended."""
        for run in self._runs:
            self._cancelled = self._cancelled.union(run.cancel_event(place))
        self.report_soon()

    def follow_hand_over(self, hold_ms: int | None) -> None:
        """Follows the notice of a hand-over."""
        self._hand_over(monotonic() + (HOLD if hold_ms is None else min(hold_ms / 1000, HOLD)))
        self.report_soon()

    def give_up(self, places: Collection[Place]) -> None:
        """Ends the calls of events that are cancelled, or have come again without being resumed."""
        for run in self._runs:
            if any((it.topic, it.offset) in places for it in run.running_for(self)):
                run.cancel()
                # At its end, the lease would cancel the handler again, which may be cleaning up.
                self._runs = [other for other in self._runs if other is not run]
                self.report_soon()
        if self.is_handed_over:
            self._passed_on = self._passed_on.union(self._unreported().keys() & places)
            self.report_soon()

    async def flush(self, is_forced: bool = False) -> None:
        """Waits until the node has the outcomes so far, or the lease is no longer open."""
        n_outcomes = len(self.outcomes)
        if self.scope.emitted_types:
            await self._register_schemas()
        while self.is_open and (is_forced or self._n_reported < n_outcomes):
            is_forced = False
            await self._report(self.process.transport)
        self.report_soon()

    def _resume(self, event: Delivery, others: Collection["Lease"]) -> bool:
        """Takes the call or the outcome of an event from an earlier lease, if there is one."""
        place = (event.topic, event.offset)
        for other in others:
            if other._is_lost:
                continue
            runs = (run for run in other._runs if run.lease_of(event) is other)
            if run := next((run for run in runs if run.move(place, self)), None):
                if run not in self._runs:
                    self._runs.append(run)
            elif outcome := other._unreported().get(place):
                self.outcomes.append(outcome)
                self._has_news = True
            else:
                continue
            self._cancelled |= other._cancelled & {place}
            other._passed_on |= {place}
            # This grant may be the first sign of the hand-over.
            other._hand_over(other.reported_at + HOLD)
            other.report_soon()
            return True
        return False

    def _unreported(self) -> dict[Place, Outcome]:
        """The outcomes of started events that no node has, and that no later lease has taken."""
        new = {(it.topic, it.offset): it for it in self.outcomes[self._n_reported :]}
        return {
            place: outcome
            for place, outcome in (self._withheld | new).items()
            if outcome.outcome != "release" and place not in self._passed_on
        }

    def _hand_over(self, held_until: float) -> None:
        if self._is_lost:
            return
        if self.is_open:
            log.info("%s keeps its running handlers while their node stops", self.scope.service)
        self.process.drain_seen_at = monotonic()
        self._held_until = max(held_until, self._held_until or held_until)
        self.release_unstarted()

    async def _hold(self) -> None:
        while self._held_until and self.awaits_resumption:
            self._news = self.task.get_loop().create_future()
            await asyncio.wait([self._news], timeout=self._held_until - monotonic())
        if self._unreported() or any(run.running_for(self) for run in self._runs):
            log.warning(
                "no node has resumed a lease of %s, whose events come again", self.scope.service
            )

    def call_loop(self) -> None:
        """Runs in the thread of the heartbeats, and lets the event loop send one."""
        self.is_loop_silent = True
        # The program may have closed its event loop without a stop.
        with suppress(RuntimeError):
            self.task.get_loop().call_soon_threadsafe(self._answer_thread)

    async def stand_in(self, transport: Transport) -> None:
        """Runs in the thread of the heartbeats, and does the work of a blocked event loop."""
        self._end_delays()
        await self._report(transport)
        self.call_loop()

    def _answer_thread(self) -> None:
        self._end_delays()
        self.report_soon()

    def _end_delays(self) -> None:
        for run in self._runs:
            run.release_unstarted()
            run.time_out_if_stuck()

    async def _report_until_closed(self) -> None:
        try:
            for run in self._runs:
                run.watch()
            while self.is_open:
                if not self._has_news:
                    self._news = self.task.get_loop().create_future()
                    await self._news
                self._has_news = False
                has_outcomes = self._n_reported < len(self.outcomes)
                if not has_outcomes and monotonic() < self.reported_at + HEARTBEAT_AFTER:
                    continue
                if self.scope.emitted_types:
                    await self._register_schemas()
                await self._report_in_turn()
            if self._held_until:
                await self._hold()
            self.cancel_handlers()
            # The runs refer to the lease, whose payloads should not wait for the garbage collector.
            self._runs = []
        finally:
            self._on_end(self)

    async def _report_in_turn(self) -> None:
        """A report is lazy if neither a later one nor a stop waits for its response."""
        process, is_last = self.process, len(self.outcomes) == self._n_events
        if not is_last or process.is_stopping or process.n_lazy_reports == REPORTS_MAX:
            async with process.report_slots:
                return await self._report(process.transport)
        process.n_lazy_reports += 1
        try:
            await self._report(process.transport, is_lazy=True)
        finally:
            process.n_lazy_reports -= 1

    async def _register_schemas(self) -> None:
        # The next lease that emits the type tries again.
        with suppress(Unavailable):
            while self.scope.emitted_types:
                model = self.scope.emitted_types.pop()
                await self.process.schemas.register_publisher(model, monotonic() + PATIENCE)

    async def _report(self, transport: Transport, is_lazy: bool = False) -> None:
        if not self.is_open:
            return
        began, n_outcomes = monotonic(), len(self.outcomes)
        outcomes = self.outcomes[self._n_reported : n_outcomes]
        try:
            if self._withheld or self._cancelled or "timeout" in map(_kind_of, outcomes):
                await self._send_withholding(outcomes, transport)
            else:
                await self._send(outcomes, transport, is_lazy)
            self._n_reported = max(self._n_reported, n_outcomes)
        except Refused as error:
            self._lose(error)
        except Unavailable as error:
            # The other thread may have extended the lease meanwhile. If native code has held the
            # GIL during this report, the node has kept the lease, and the next report succeeds.
            if began >= self.valid_until:
                self._lose(error)

    async def _send_withholding(self, outcomes: list[Outcome], transport: Transport) -> None:
        """Reports an interrupted handler only when it has ended, so that its key waits for it."""
        known = self._withheld.copy()
        pending = known | {(outcome.topic, outcome.offset): outcome for outcome in outcomes}
        running = {
            event: outcome
            for event, outcome in pending.items()
            if (outcome.outcome == "timeout" or event in self._cancelled)
            and self.caller.stragglers.is_handling(*event)
        }
        ended = [outcome for event, outcome in pending.items() if event not in running]
        overdue = [Outcome(*event, "overdue") for event in running if event not in known]
        await self._send(ended + overdue, transport)
        self._withheld.update(running)
        for event in pending.keys() - running.keys():
            self._withheld.pop(event, None)

    async def _send(
        self, outcomes: list[Outcome], transport: Transport, is_lazy: bool = False
    ) -> None:
        """Halves a report that is too large or refused, until the outcome at fault is alone."""
        for outcome in outcomes:
            outcome.flag_nulls()
        report = Report(outcomes)
        if len(self.outcomes) < self._n_events:
            report.running = [it for run in self._runs for it in run.running_for(self)]
        body = msgspec.json.encode(report)
        if len(body) <= _REPORT_BYTES_MAX or len(outcomes) == 1:
            try:
                check_size(body)
                return await self._post(body, transport, is_lazy)
            except Refused as refused:
                if refused.status not in _BAD_REPORT or not outcomes:
                    raise
                if len(outcomes) == 1:
                    topic, offset = outcomes[0].topic, outcomes[0].offset
                    self._log_refusal(topic, offset, str(refused))
                    # The limit of a proxy, whose answer has no code, may be raised in time.
                    is_too_large = refused.status == 413 and refused.code
                    kind: OutcomeKind = "unstorable" if is_too_large else "retry"
                    failure = Outcome(topic, offset, kind, f"the outcome was refused: {refused}")
                    return await self._post(msgspec.json.encode(Report([failure])), transport)
        middle = len(outcomes) // 2
        await self._send(outcomes[:middle], transport)
        await self._send(outcomes[middle:], transport)

    async def _post(self, body: bytes, transport: Transport, is_lazy: bool = False) -> None:
        sent_at = monotonic()
        # `valid_until` is cautious, so even a late report is worth a try.
        deadline = max(self.valid_until, sent_at + 1)
        receipt = await transport.request(
            "POST", self.path, body, Receipt, deadline=deadline, is_lazy=is_lazy
        )
        self.reported_at = sent_at
        self.valid_until = max(self.valid_until, sent_at + receipt.expires_in_ms / 1000)
        if receipt.is_draining:
            self.process.drain_seen_at = monotonic()
        for event in receipt.cancelled:
            # This may be the thread of the heartbeats.
            with suppress(RuntimeError):
                place = (event.topic, event.offset)
                self.task.get_loop().call_soon_threadsafe(self.cancel_event, place)
        # A run is reported only when it has no unstarted events, so none must be released here.
        for refused in receipt.refused:
            self._log_refusal(refused.topic, refused.offset, refused.detail)

    def _log_refusal(self, topic: str, offset: int, reason: str) -> None:
        log.warning(
            "the ack of %s for %s@%d was refused: %s", self.scope.service, topic, offset, reason
        )

    def _lose(self, error: Exception) -> None:
        status = error.status if isinstance(error, Refused) else None
        # A node that drains may be gone before it has told of the hand-over.
        is_promised = self.process.drain_seen_at >= self.reported_at
        if self.is_handed_over or status == 409 or (is_promised and status in (None, 410)):
            return self._hand_over(self.reported_at + HOLD)
        # A lease also ends with its last outcome, so a repeat of that report gets 410.
        if status == 410 and len(self.outcomes) == self._n_events:
            log.debug("a lease of %s had ended before its last report", self.scope.service)
        elif self.is_open:
            log.warning(
                "%s has lost a lease, whose open events come again: %s", self.scope.service, error
            )
        self._is_lost = True
        self.release_unstarted()
