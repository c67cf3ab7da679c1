"""Starts the command again when its code changes.

The reloader of Django runs a command in a child, and kills that child when it is told to stop. Here
the services keep the main thread with its signals, another thread watches the files, and the
process replaces itself once its handlers have finished.
"""

import asyncio
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from django.apps import apps
from django.utils import autoreload

from .._stop import on_stop

log = logging.getLogger("tidings")


def run(serve: Callable[[], Awaitable[None]]) -> None:
    """Returns after a signal. `serve` must stop gracefully when it is cancelled."""
    if asyncio.run(_serve_until_change(serve)):
        _restart()


async def _serve_until_change(serve: Callable[[], Awaitable[None]]) -> bool:
    """Returns whether the process should start again."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task
    signalled = threading.Event()

    def stop() -> None:
        # A cancellation would interrupt a stop that is under way.
        if not (signalled.is_set() or task.cancelling()):
            task.cancel()

    def on_change() -> None:
        # The loop may have been closed a moment ago.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(stop)

    threading.Thread(target=_watch, args=[on_change], name="tidings-reloader", daemon=True).start()
    with on_stop(signalled.set, patience=0), suppress(asyncio.CancelledError):
        await serve()
    return not signalled.is_set()


def _watch(on_change: Callable[[], None]) -> None:
    def hold_back(file_path: Path, **_: object) -> bool:
        """Django ends the reloader unless a receiver returns `True`, as one does for templates."""
        is_broken = file_path.suffix == ".py" and not _can_start()
        if is_broken:
            log.error("%s has changed, but does not load; the old code keeps running", file_path)
        return is_broken

    reloader = autoreload.get_reloader()
    # The mistake in a change may be in a module that this process has never imported.
    for config in apps.get_app_configs():
        if not {"site-packages", "dist-packages"} & set(Path(config.path).parts):
            reloader.watch_dir(config.path, "**/*.py")
    autoreload.file_changed.connect(hold_back)
    with suppress(SystemExit):
        reloader.run(threading.main_thread())
    log.info("restarting once the running handlers have finished")
    on_change()


def _can_start() -> bool:
    """Loads the new code in another process, which prints its errors."""
    command = [*autoreload.get_child_arguments(), "--list"]
    return subprocess.run(command, stdout=subprocess.DEVNULL).returncode == 0


def _restart() -> NoReturn:
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, autoreload.get_child_arguments())
