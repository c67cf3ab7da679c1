"""Sends heartbeats from another thread while a handler blocks the event loop."""

import asyncio
import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from time import monotonic

from ._async_io import AsyncTransport
from ._attempts import HEARTBEAT, Attempts
from ._run import Run
from ._subscription import post_report
from ._threads import background_loop
from .errors import Unavailable
from .settings import Nodes

log = logging.getLogger("tidings")

# An event loop whose heartbeat is this many seconds late counts as blocked.
_GRACE = 0.2
# A minute. Heartbeats are counted instead of time, because a suspended process has not hung.
_STUCK_BEATS_MAX = 75


@contextmanager
def watching(services: list[Attempts], nodes: Nodes, owns_process: bool) -> Iterator[None]:
    """Watches the calling thread's event loop. If that loop hangs, its events are blamed."""
    watch = _watch(services, AsyncTransport(nodes), threading.get_ident(), owns_process)
    task = asyncio.run_coroutine_threadsafe(watch, background_loop())
    try:
        yield
    finally:
        task.cancel()


async def _watch(
    services: list[Attempts], transport: AsyncTransport, loop_thread: int, owns_process: bool
) -> None:
    n_stuck_beats = 0
    try:
        while True:
            time_left = min(it.beat_due_at for it in services) + _GRACE - monotonic()
            watched = services if time_left < 0 else []
            runs = [run for it in watched for run in it.runs.copy() if not run.is_settled]
            if not any(monotonic() > run.granted_at + HEARTBEAT for run in runs):
                n_stuck_beats = 0
                await transport.close()
                await asyncio.sleep(max(time_left, _GRACE))
                continue
            # A call leaves `running` when it has exceeded its timeout.
            n_stuck_beats = 0 if any(run.running for run in runs) else n_stuck_beats + 1
            if n_stuck_beats == _STUCK_BEATS_MAX:
                _end_hang(runs, loop_thread, owns_process)
            await asyncio.gather(
                asyncio.sleep(HEARTBEAT), *(_stand_in(it, transport) for it in services)
            )
    finally:
        await transport.close()


async def _stand_in(service: Attempts, transport: AsyncTransport) -> None:
    node = transport.nodes.current
    try:
        await service.stand_in(partial(post_report, transport, node, service.caller.plan.name))
    except Unavailable:
        transport.nodes.leave(node)


def _end_hang(runs: list[Run], loop_thread: int, owns_process: bool) -> None:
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
    for run in runs:
        run.abandon()
