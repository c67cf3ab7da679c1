"""Watches the leases from another thread, because a handler may block its event loop."""

import asyncio
import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

from ._async_io import AsyncTransport
from ._lease import HEARTBEAT_AFTER, Lease
from ._process import REPORTS_MAX
from ._threads import background_loop
from .settings import Nodes

log = logging.getLogger("tidings")

# The seconds between two looks at a lease that needs a heartbeat. The event loop has one to answer.
_TICK = 0.2
# So many seconds after the latest lease, the thread sleeps until it is woken.
_LINGER = 10.0
# A minute. Ticks are counted instead of time, because a suspended process has not hung.
_STUCK_TICKS_MAX = 300


class Heartbeats:
    """Tells the event loop that has made it when a lease needs a heartbeat.

    If that loop does not answer, the thread sends the heartbeat on a connection of its own. If the
    loop hangs, its events are blamed.
    """

    def __init__(self, nodes: Nodes, owns_process: bool) -> None:
        # The services change their sets.
        self.leases_of_services: list[set[Lease]] = []
        self._transport = AsyncTransport(nodes)
        self._owns_process = owns_process
        self._loop_thread = threading.get_ident()
        self._background = background_loop()
        self._slots = asyncio.Semaphore(REPORTS_MAX)
        self._standing_in: dict[Lease, asyncio.Task[None]] = {}
        self._leased_at = -_LINGER
        self._is_asleep = False
        self._alarm = asyncio.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        watching = asyncio.run_coroutine_threadsafe(self._watch(), self._background)
        try:
            yield
        finally:
            watching.cancel()

    def note(self, lease: Lease) -> None:
        """Follows each new lease. Only the first one after a quiet time wakes the thread."""
        self._leased_at = lease.reported_at
        if self._is_asleep:
            self._is_asleep = False
            self._background.call_soon_threadsafe(self._alarm.set)

    async def _watch(self) -> None:
        n_stuck_ticks = 0
        try:
            while True:
                leases, now = self._open_leases(), monotonic()
                for lease in leases:
                    if now >= lease.reported_at + HEARTBEAT_AFTER:
                        self._keep_alive(lease)
                is_stuck = leases and all(lease.is_stuck for lease in leases)
                n_stuck_ticks = n_stuck_ticks + 1 if is_stuck else 0
                if n_stuck_ticks == _STUCK_TICKS_MAX:
                    _end_hang(leases, self._loop_thread, self._owns_process)
                if any(lease.is_loop_silent for lease in leases) or self._standing_in:
                    await asyncio.sleep(_TICK)
                else:
                    await self._transport.close()
                    await self._sleep(min((lease.reported_at for lease in leases), default=now))
        finally:
            for task in self._standing_in.values():
                task.cancel()
            await self._transport.close()

    def _open_leases(self) -> list[Lease]:
        return [it for leases in self.leases_of_services for it in leases.copy() if it.is_open]

    async def _sleep(self, oldest_report: float) -> None:
        await asyncio.sleep(max(oldest_report + HEARTBEAT_AFTER - monotonic(), _TICK))
        self._alarm.clear()
        # The flag is set before the check, so a lease that the check misses rings the alarm.
        self._is_asleep = True
        if monotonic() > self._leased_at + _LINGER and not self._open_leases():
            await self._alarm.wait()
        self._is_asleep = False

    def _keep_alive(self, lease: Lease) -> None:
        if not lease.is_loop_silent:
            lease.call_loop()
        elif lease not in self._standing_in:
            self._standing_in[lease] = asyncio.create_task(self._stand_in(lease))

    async def _stand_in(self, lease: Lease) -> None:
        try:
            async with self._slots:
                await lease.stand_in(self._transport)
        finally:
            del self._standing_in[lease]


def _end_hang(leases: list[Lease], loop_thread: int, owns_process: bool) -> None:
    stack = traceback.extract_stack(sys._current_frames().get(loop_thread))
    if any(os.path.basename(frame.filename) == "bdb.py" for frame in stack):
        # The program waits in a debugger.
        return
    log.critical(
        "a handler has blocked the event loop for a minute beyond its timeout, "
        "which counts as a crash:\n%s",
        "".join(stack.format()),
    )
    if owns_process:
        os._exit(1)
    for lease in leases:
        lease.abandon()
