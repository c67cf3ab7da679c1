"""An event's step records: their finish order, and the writes that may wait for the next effect."""

import asyncio
import concurrent.futures
import math
import threading
from collections.abc import Awaitable, Callable
from contextvars import Context
from itertools import count
from time import monotonic
from typing import Protocol, TypeVar

from ._blocking_io import complete
from ._protocol import end_of, is_finished
from ._step_attempt import Attempt, running_loop
from ._step_testing import StepProbe
from ._wire import OpenSteps, Step
from .failure import Fenced, Interrupted

_Result = TypeVar("_Result")


class StepLog(Protocol):
    """Keeps the steps of one event. Its methods raise `Unavailable` or `Unstorable`."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop in which the methods must run. Without one, they never wait."""

    @property
    def probe(self) -> StepProbe | None: ...

    @property
    def drain_deadline(self) -> float | None:
        """When the stop of the instance interrupts the call. It is `None` before a stop."""

    def is_interrupted(self) -> bool:
        """Whether a timeout, shutdown, cancellation or stale token has cancelled the handler.

        The caller must stop its work if so.
        """

    def takes_late_result(self) -> bool:
        """Whether only a timeout has cancelled the handler, and that has cut no work short."""

    async def open(self) -> OpenSteps: ...

    async def record(self, step: Step) -> Step | None:
        """Returns the record that counts, if that is an earlier one."""


class StepRecords:
    """Tasks and threads share it. A failed background write suspends the attempt."""

    def __init__(self, log: StepLog, attempt: Attempt) -> None:
        self.opened: OpenSteps | None = None
        self.by_name: dict[str, Step] = {}
        # Each finished step's rank in the finish order.
        self.positions: dict[str, int] = {}
        self.has_recorded = False
        self.longest_ms = 0
        self._log = log
        self._attempt = attempt
        self._lock = threading.Lock()
        self._opening = threading.Lock()
        self._ranks = count()
        self._clock_offset_ms = 0.0
        self._last_end_ms = 0
        # The finished records that must commit before the next effect.
        self._deferred: dict[str, Step] = {}
        self._writes: set[concurrent.futures.Future[None]] = set()
        self._write_error: Exception | None = None

    def now_ms(self) -> int:
        return math.floor(monotonic() * 1000 + self._clock_offset_ms)

    def start_ms(self) -> int:
        return max(self.now_ms(), self._last_end_ms)

    def stamp(self, record: Step) -> int:
        """Ends a call after its own start and after all other calls, and returns its position."""
        with self._lock:
            # Without a duration, a restart could not tell that an outer step contains this one.
            self._last_end_ms = max(self.now_ms(), self._last_end_ms + 1, record.started_ms + 1)
            record.duration_ms = self._last_end_ms - record.started_ms
            position = self.positions[record.name] = next(self._ranks)
        return position

    def finished(self, name: str) -> Step | None:
        step = self.by_name.get(name)
        return step if step and is_finished(step) else None

    def adopt(self, opened: OpenSteps) -> None:
        self._clock_offset_ms = opened.now_ms - monotonic() * 1000
        self.by_name = {step.name: step for step in sorted(opened.steps, key=end_of)}
        for step in self.by_name.values():
            self._last_end_ms = end_of(step)
            self.longest_ms = max(self.longest_ms, step.duration_ms)
            if is_finished(step):
                self.positions[step.name] = next(self._ranks)
        self.opened = opened

    async def open(self) -> OpenSteps:
        while self.opened is None:
            if not self._opening.acquire(blocking=False):
                await self._attempt.wait_until(lambda: not self._opening.locked())
                continue
            try:
                if self.opened is None:
                    if self._attempt.suspension is not None:
                        raise self._attempt.suspension
                    self.adopt(await self._use_log(self._log.open))
            finally:
                self._opening.release()
                self._attempt.notify()
        return self.opened

    async def write(self, record: Step) -> Step:
        """Follows all background writes, and returns the record that counts."""
        await self._wait_for_writes()
        return await self._write(record)

    def write_soon(self, record: Step) -> None:
        if (loop := self._log.loop) is None:
            return complete(self._write_or_suspend(record))
        # The write must outlive a cancelled step, and not pass for handler code.
        write = Context().run(
            asyncio.run_coroutine_threadsafe, self._write_or_suspend(record), loop
        )
        self._writes.add(write)
        write.add_done_callback(self._end_write)

    def defer(self, record: Step) -> None:
        with self._lock:
            self._deferred[record.name] = record

    def take_deferred(self, name: str | None) -> Step | None:
        with self._lock:
            return self._deferred.pop(name or "", None)

    def write_results(self) -> None:
        """Leaves out abandoned steps, so that the retry of a failed attempt calls them."""
        self._write_deferred(lambda record: not record.abandoned)

    async def flush(self, keep: str | None = None) -> None:
        """Commits the deferred records, except the one to `keep`."""
        self._write_deferred(lambda record: record.name != keep)
        await self._wait_for_writes()

    async def salvage(self, timeout: float | None) -> None:
        """Tries to commit the deferred results of a failed attempt. Runs in the log's loop."""
        self.write_results()
        if writes := self._writes.copy():
            await asyncio.wait(map(asyncio.wrap_future, writes), timeout=timeout)

    def close(self) -> None:
        self._deferred.clear()
        for write in self._writes.copy():
            write.cancel()

    def _write_deferred(self, is_due: Callable[[Step], bool]) -> None:
        with self._lock:
            for record in list(filter(is_due, self._deferred.values())):
                self.write_soon(self._deferred.pop(record.name))

    async def _wait_for_writes(self) -> None:
        if self._writes:
            await self._attempt.wait_until(lambda: not self._writes)
        if self._write_error:
            raise self._write_error

    def _end_write(self, write: concurrent.futures.Future[None]) -> None:
        self._writes.discard(write)
        self._attempt.notify()

    async def _write_or_suspend(self, record: Step) -> None:
        try:
            await self._write(record)
        except Exception as error:
            self._write_error = error
            self._attempt.suspend(error)

    async def _write(self, record: Step) -> Step:
        counting = await self._use_log(lambda: self._log.record(record)) or record
        if is_finished(counting) or not self.finished(record.name):
            self.by_name[record.name] = counting
        self.longest_ms = max(self.longest_ms, record.duration_ms)
        if is_finished(counting) and record.name not in self.positions:
            self.positions[record.name] = next(self._ranks)
        if is_finished(record):
            self.has_recorded = True
            if self._log.probe and self._log.probe.must_crash:
                raise Fenced(f"the test crashes the handler after the step {record.name!r}")
        return counting

    async def _use_log(self, request: Callable[[], Awaitable[_Result]]) -> _Result:
        loop, own_loop, attempt = self._log.loop, running_loop(), self._attempt
        if loop is None or loop is own_loop:
            return await request()

        async def send() -> _Result:
            if not self._log.takes_late_result() and attempt.is_over:
                raise Interrupted
            task = asyncio.current_task()
            assert task
            attempt.tasks.append(task)
            try:
                return await request()
            finally:
                attempt.tasks.remove(task)

        running = asyncio.run_coroutine_threadsafe(send(), loop)
        try:
            return await asyncio.wrap_future(running) if own_loop else running.result()
        except concurrent.futures.CancelledError:
            raise Interrupted from None
