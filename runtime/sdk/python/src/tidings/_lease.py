"""A lease starts its runs, reports their outcomes, and cancels them if it is lost."""

import asyncio
import logging
from collections.abc import Callable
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
from ._wire import Grant, Outcome, OutcomeKind, Receipt, check_size
from .cx import Scope
from .errors import Refused, Unavailable

log = logging.getLogger("tidings")

# A lease without a report for so many seconds needs a heartbeat.
HEARTBEAT_AFTER = 0.8

_REPORT_BYTES_MAX = 1024 * 1024
# With these statuses, the content of a report is at fault.
_BAD_REPORT = (400, 413, 422)

_run_of = attrgetter("run")
_kind_of = attrgetter("outcome")


class Lease:
    """`outcomes` only grows and a repeated report is harmless, so two threads can report."""

    def __init__(
        self,
        grant: Grant,
        asked_at: float,
        caller: Caller,
        inbox: Inbox | None,
        process: Process,
        on_end: Callable[["Lease"], None],
    ) -> None:
        self.caller = caller
        self.inbox = inbox
        self.process = process
        self.scope = Scope(
            grant.group,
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
        self._path = f"/v1/leases/{grant.lease}"
        self._n_events = len(grant.events)
        self._n_reported = 0
        # The timeouts whose handlers still run, by topic and offset. Their events stay open.
        self._withheld: dict[tuple[str, int], Outcome] = {}
        # The thread of the heartbeats has called the event loop, which has not answered yet.
        self.is_loop_silent = False
        self._is_lost = False
        self._on_end = on_end
        self._has_news = False
        self._news: asyncio.Future[None] | None = None
        self._runs = [Run(events, self) for _, events in groupby(grant.events, _run_of)]
        # This task starts after the runs, so one report covers all handlers that never wait.
        self.task = asyncio.create_task(self._report_until_closed())

    @property
    def is_open(self) -> bool:
        return not self._is_lost and (self._n_reported < self._n_events or bool(self._withheld))

    @property
    def is_stuck(self) -> bool:
        """Whether the event loop is blocked, and all its calls are beyond their timeouts."""
        return self.is_loop_silent and not any(run.is_within_timeout for run in self._runs)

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
        running = [run for run in self._runs if not run.task.done()]
        for run in running:
            run.cancel()
        return [run.task for run in running]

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
            if self._withheld or "timeout" in map(_kind_of, outcomes):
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
        """Reports a timeout only when its handler has ended, so that no retry runs beside it."""
        known = self._withheld.copy()
        pending = known | {(outcome.topic, outcome.offset): outcome for outcome in outcomes}
        running = {
            event: outcome
            for event, outcome in pending.items()
            if outcome.outcome == "timeout" and self.caller.stragglers.is_handling(*event)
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
        body = msgspec.json.encode({"outcomes": outcomes})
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
                    return await self._post(msgspec.json.encode({"outcomes": [failure]}), transport)
        middle = len(outcomes) // 2
        await self._send(outcomes[:middle], transport)
        await self._send(outcomes[middle:], transport)

    async def _post(self, body: bytes, transport: Transport, is_lazy: bool = False) -> None:
        sent_at = monotonic()
        # `valid_until` is cautious, so even a late report is worth a try.
        deadline = max(self.valid_until, sent_at + 1)
        receipt = await transport.request(
            "POST", self._path, body, Receipt, deadline=deadline, is_lazy=is_lazy
        )
        self.reported_at = sent_at
        self.valid_until = max(self.valid_until, sent_at + receipt.expires_in_ms / 1000)
        # A run is reported only when it has no unstarted events, so none must be released here.
        for refused in receipt.refused:
            self._log_refusal(refused.topic, refused.offset, refused.detail)

    def _log_refusal(self, topic: str, offset: int, reason: str) -> None:
        log.warning(
            "the ack of %s for %s@%d was refused: %s", self.scope.group, topic, offset, reason
        )

    def _lose(self, error: Exception) -> None:
        # A lease also ends with its last outcome, so a repeat of that report gets 410.
        is_gone = isinstance(error, Refused) and error.status == 410
        if is_gone and len(self.outcomes) == self._n_events:
            log.debug("a lease of %s had ended before its last report", self.scope.group)
        elif self.is_open:
            log.warning(
                "%s has lost a lease, whose open events come again: %s", self.scope.group, error
            )
        self._is_lost = True
        self.release_unstarted()
