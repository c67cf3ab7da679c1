"""Keeps leases alive from another thread, because a handler may block its event loop."""

import asyncio
import logging
import os
import sys
import traceback
from collections.abc import Sequence
from time import monotonic

from ._async_io import AsyncTransport
from ._lease import Lease
from ._process import REPORTS_MAX
from .settings import Nodes

log = logging.getLogger("tidings")

_INTERVAL = 1.0
_TICK = 0.2
# A minute. Ticks are counted instead of time, because a suspended process has not hung.
_STUCK_TICKS_MAX = 300


async def send_heartbeats(
    nodes: Nodes, leases_of_services: Sequence[set[Lease]], loop_thread: int, owns_process: bool
) -> None:
    """Runs in the background loop until it is cancelled. The services change their sets.

    `loop_thread` identifies the thread of their event loop. If that hangs, its events are blamed.
    """
    transport = AsyncTransport(nodes)
    slots = asyncio.Semaphore(REPORTS_MAX)
    beating: dict[Lease, asyncio.Task[None]] = {}

    async def beat(lease: Lease) -> None:
        try:
            async with slots:
                await lease.heartbeat(transport)
        finally:
            del beating[lease]

    n_stuck_ticks = 0
    try:
        while True:
            await asyncio.sleep(_TICK)
            due = monotonic() - _INTERVAL + _TICK
            leases = [it for leases in leases_of_services for it in leases.copy() if it.is_open]
            for lease in leases:
                if lease.reported_at < due and lease not in beating:
                    beating[lease] = asyncio.create_task(beat(lease))
            is_stuck = leases and all(lease.is_stuck for lease in leases)
            n_stuck_ticks = n_stuck_ticks + 1 if is_stuck else 0
            if n_stuck_ticks == _STUCK_TICKS_MAX:
                _end_hang(leases, loop_thread, owns_process)
    finally:
        for task in beating.values():
            task.cancel()
        await transport.close()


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
