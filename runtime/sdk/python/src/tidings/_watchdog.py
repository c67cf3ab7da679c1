"""Sends heartbeats from another thread while a handler blocks the event loop."""

import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import monotonic

from ._attempts import HEARTBEAT, Attempts
from ._blocking_io import BlockingTransport, complete
from ._run import Run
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
    stopped = threading.Event()
    arguments = services, BlockingTransport(nodes), stopped, threading.get_ident(), owns_process
    threading.Thread(target=_watch, args=arguments, name="tidings-watchdog", daemon=True).start()
    try:
        yield
    finally:
        stopped.set()


def _watch(
    services: list[Attempts],
    transport: BlockingTransport,
    stopped: threading.Event,
    loop_thread: int,
    owns_process: bool,
) -> None:
    n_stuck_beats, wake_at = 0, 0.0
    while not stopped.wait(max(wake_at - monotonic(), _GRACE)):
        now, wake_at = monotonic(), min(it.beat_due_at for it in services) + _GRACE
        runs = [run for it in services for run in it.runs.copy() if not run.is_settled]
        if now < wake_at or not any(now > run.granted_at + HEARTBEAT for run in runs):
            n_stuck_beats = 0
            complete(transport.close())
            continue
        has_time_left = any(run.running and not run.has_timed_out for run in runs)
        n_stuck_beats = 0 if has_time_left else n_stuck_beats + 1
        if n_stuck_beats == _STUCK_BEATS_MAX:
            _end_hang(runs, loop_thread, owns_process)
        for service in services:
            with suppress(Unavailable):
                complete(service.stand_in(transport))
        wake_at = now + HEARTBEAT
    complete(transport.close())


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
