"""Holds a service's runs until a node has confirmed their outcomes, and sends its heartbeats."""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from time import monotonic
from typing import Any, TypeAlias

import msgspec

from . import _tracing
from ._call import Caller
from ._postgres.inbox import Inbox
from ._process import Process
from ._protocol import STALE_TOKEN, check_size
from ._run import Run, Slot, slot_of
from ._subscription import Subscription
from ._transport import PATIENCE, Transport
from ._wire import Grant, Outcome, OutcomeKind, Receipt, Report, Running
from .cx import Scope
from .errors import Refused, Unavailable
from .event import Event
from .failure import Fenced, Unstorable

log = logging.getLogger("tidings")

Post: TypeAlias = Callable[[bytes], Awaitable[Receipt]]

# The heartbeat interval in seconds. An idle service skips every other heartbeat.
HEARTBEAT = 0.8
_RETRY_PAUSE = 0.2
# The most unanswered reports. Further outcomes wait, and share the next report.
_REPORTS_MAX = 8
_REPORT_BYTES_MAX = 1024 * 1024
# Larger heartbeats name one token per run, which extends the others too.
_HEARTBEAT_TOKENS_MAX = 1024
# With these statuses, the report's content is at fault.
_BAD_REPORT = (400, 413, 422)

_encode = msgspec.json.Encoder().encode
_run_of = attrgetter("run")


class Attempts:
    """Reports overlap, but each run is in only one at a time, which keeps its outcomes in order."""

    def __init__(
        self, caller: Caller, inbox: Inbox | None, process: Process, subscription: Subscription
    ) -> None:
        self.caller = caller
        self.inbox = inbox
        self.process = process
        self.runs: set[Run] = set()
        self.slow_runs: dict[Slot, Run] = {}
        # If the event loop misses this time, the watchdog steps in.
        self.beat_due_at = monotonic()
        self._name = caller.plan.name
        self._subscription = subscription
        self._post_lazily = partial(subscription.report, is_lazy=True)
        self._emitted_types: set[type[Event]] = set()
        # The runs that need a report, in order, and those that are in one.
        self._changed: dict[Run, None] = {}
        self._reporting: set[Run] = set()
        self._n_reports = 0
        self._will_report = False
        self._has_reported = False
        self._progress = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.Context()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> asyncio.Task[None]:
        """Returns the heartbeat task. Cancelling it ends all reporting."""
        self._beating = asyncio.create_task(self._beat())
        return self._beating

    def accept(self, grant: Grant, expires_at: float) -> None:
        """Starts the grant's runs, but no event that is close to `expires_at`."""
        events, process, plan = grant.events, self.process, self.caller.plan
        self.caller.is_traced = _tracing.is_enabled()
        self.caller.is_calm = len(events) == 1
        # A redelivery can arrive before a heartbeat reveals that its earlier attempt is stale.
        for event in events if self.slow_runs else ():
            if earlier := self.slow_runs.get(slot_of(event)):
                self.fence([it.token for it in earlier.running if slot_of(it) == slot_of(event)])
        scope = Scope(
            grant.service,
            (process.client, process.blocking_client),
            grant.now_ms / 1000 - monotonic(),
            plan.handles_timer,
            plan.answered_types,
            self._emitted_types,
        )
        for _, deliveries in groupby(events, _run_of):
            run = Run(list(deliveries), scope, expires_at, self)
            self.runs.add(run)
            self._changed[run] = None
        # The report starts after the runs, so it covers all handlers that never wait.
        self._start_report()

    def cancel(self, tokens: Collection[str]) -> None:
        """Interrupts handlers. Their events are released once they have ended."""
        for run in self.runs:
            run.interrupt(tokens)

    def fence(self, tokens: Collection[str]) -> None:
        """Interrupts the handlers of stale tokens. Tokens with an outcome need nothing."""
        stale = frozenset(tokens)
        for run in self.runs:
            run.fence(stale)

    def report_soon(self, run: Run) -> None:
        self._changed[run] = None
        self._start_report()

    async def wait_until(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Checks the condition after each report, and returns whether it was met in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - monotonic()):
                while not (condition() or self._beating.done()):
                    self._progress.clear()
                    await self._progress.wait()
        return condition()

    async def stand_in(self, transport: Transport) -> None:
        """Does a blocked event loop's work in the watchdog's thread. Raises `Unavailable`."""
        runs = list(self.runs.copy())
        post = partial(self._subscription.report_or_rejoin, transport)
        for run in runs:
            run.release_unstarted()
            run.time_out_if_stuck()
        await self._send_outcomes(runs, post)
        if running := _heartbeat_of(runs):
            await self._send(Report(running=running), post)

    async def _beat(self) -> None:
        heartbeat = None
        try:
            while True:
                self.beat_due_at = monotonic() + HEARTBEAT
                await asyncio.sleep(HEARTBEAT)
                self._subscription.refresh()
                for run in self.runs:
                    run.time_out_if_stuck()
                    if run.is_overdue or not run.running:
                        self.report_soon(run)
                is_quiet, self._has_reported = not self._has_reported, False
                is_working = any(run.running for run in self.runs)
                is_needed = is_working or (is_quiet and self._subscription.is_streaming)
                if is_needed and (heartbeat is None or heartbeat.done()):
                    heartbeat = self._spawn(self._send_heartbeat())
        finally:
            for task in self._tasks:
                task.cancel()
            self._progress.set()

    async def _send_heartbeat(self) -> None:
        running = _heartbeat_of(self.runs)
        with suppress(Unavailable):
            await self._send(Report(running=running), self._subscription.report)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        if len(self._tasks) > 2 * _REPORTS_MAX:
            # A callback for each finished task would cost a turn of the event loop.
            self._tasks = {task for task in self._tasks if not task.done()}
        task = self._loop.create_task(work, context=self._context)
        self._tasks.add(task)
        return task

    def _start_report(self) -> None:
        if not (self._will_report or self._n_reports == _REPORTS_MAX or self._beating.cancelling()):
            self._will_report = True
            self._n_reports += 1
            self._spawn(self._report())

    async def _report(self) -> None:
        self._will_report = False
        # Only a full queue, a stop or a run's later outcomes wait for the response.
        is_lazy = self._n_reports < _REPORTS_MAX and self.process.drain_deadline is None
        runs = []
        for run in [run for run in self._changed if run not in self._reporting]:
            del self._changed[run]
            if not run.task.done():
                run.watch()
                if not run.has_outcomes:
                    continue
                is_lazy = False
            runs.append(run)
        self._reporting.update(runs)
        try:
            try:
                if not self._emitted_types <= self.process.schemas.published:
                    await self._register_schemas()
                post = self._post_lazily if is_lazy else self._subscription.report
                await self._send_outcomes(runs, post)
            finally:
                self._reporting.difference_update(runs)
        except Unavailable:
            self._changed |= dict.fromkeys(runs)
            await asyncio.sleep(_RETRY_PAUSE)
        finally:
            self._n_reports -= 1
        for run in runs:
            if run.is_settled:
                self.runs.discard(run)
        self._progress.set()
        if not self._reporting.issuperset(self._changed):
            self._start_report()

    async def _register_schemas(self) -> None:
        for model in self._emitted_types.copy():
            # The next handler that emits this type tries again, and `_send` fails a rejected one.
            with suppress(Refused, Unavailable):
                await self.process.schemas.register_publisher(model, monotonic() + PATIENCE)
            self._emitted_types.discard(model)

    async def _send_outcomes(self, runs: list[Run], post: Post) -> None:
        report, sent = Report(), []
        for run in runs:
            outcomes = run.outcomes()
            report.outcomes += outcomes
            sent.append((run, outcomes))
        if report.outcomes:
            has_dropped = await self._send(report, post)
            for run, outcomes in sent:
                run.confirm(outcomes)
            if has_dropped:
                # The node releases an event once it is missing from `holding`.
                self._call_soon(self._subscription.renew)

    async def _send(self, report: Report, post: Post, may_replace: bool = True) -> bool:
        """Halves a report that is too large or rejected, until the outcome at fault is alone.

        Returns whether it gave up on a token that may still be open.
        """
        outcomes, body = report.outcomes, _encode(report)
        self._has_reported = True
        if len(body) <= _REPORT_BYTES_MAX or len(outcomes) <= 1:
            try:
                check_size(body)
                self.process.schemas.check_outcomes(outcomes)
                self._follow(await post(body))
                return False
            except Refused as refused:
                if not (refused.status in _BAD_REPORT and outcomes and may_replace):
                    self._give_up(report, refused)
                    return refused.code != STALE_TOKEN
                if len(outcomes) == 1:
                    token = outcomes[0].token
                    self._log_refusal(token, str(refused))
                    await self._keep_last_step(outcomes[0])
                    # A proxy's limit, whose response has no code, may be raised in time.
                    is_too_large = refused.status == 413 and refused.code
                    kind: OutcomeKind = "unstorable" if is_too_large else "retry"
                    failure = Outcome(token, kind, f"the outcome was refused: {refused}")
                    return await self._send(Report([failure]), post, may_replace=False)
        middle = len(outcomes) // 2
        has_dropped = await self._send(Report(outcomes[:middle]), post)
        return await self._send(Report(outcomes[middle:]), post) or has_dropped

    async def _keep_last_step(self, rejected: Outcome) -> None:
        """Otherwise each retry would call that step again."""
        if rejected.turn and (step := rejected.turn.last_step):
            for run in self.runs.copy():
                for delivery in (it for it in run.deliveries if it.token == rejected.token):
                    with suppress(Fenced, Unstorable):
                        await run.step_log(delivery).record(step)

    def _give_up(self, report: Report, refused: Refused) -> None:
        if not refused.code:
            # Some proxies answer with 404 while they have no node.
            raise Unavailable(str(refused))
        if refused.code != STALE_TOKEN:
            log.warning("a report of %s was rejected: %s", self._name, refused)
        tokens = [it.token for it in report.outcomes]
        # An invalid heartbeat says nothing about its tokens.
        if refused.status not in _BAD_REPORT:
            tokens += [it.token for it in report.running]
        self._follow(Receipt(fenced=tuple(tokens)))

    def _follow(self, receipt: Receipt) -> None:
        for refused in receipt.refused:
            self._log_refusal(refused.token, refused.detail)
        if receipt.cancelled or receipt.fenced:
            self._call_soon(partial(self.cancel, frozenset(receipt.cancelled)))
            self._call_soon(partial(self.fence, receipt.fenced))

    def _call_soon(self, callback: Callable[[], None]) -> None:
        # This may be the watchdog's thread, and the program may have closed its event loop.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def _log_refusal(self, token: str, reason: str) -> None:
        events = (it for run in self.runs.copy() for it in run.deliveries if it.token == token)
        place = next((f"{it.topic}@{it.offset}" for it in events), token)
        log.warning("the ack of %s for %s was refused: %s", self._name, place, reason)


def _heartbeat_of(runs: Iterable[Run]) -> list[Running]:
    by_run = [running for run in runs if (running := run.heartbeat())]
    if sum(map(len, by_run)) > _HEARTBEAT_TOKENS_MAX:
        return [running[0] for running in by_run]
    return [it for running in by_run for it in running]
