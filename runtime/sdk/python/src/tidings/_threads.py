"""The threads of the library, which are daemons so that a hung handler cannot prevent an exit."""

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial
from queue import SimpleQueue

from .errors import ServiceError

# Python cannot end a thread, so a call that has timed out keeps its thread until it returns.
_ABANDONED_MAX = 256


def background_loop() -> asyncio.AbstractEventLoop:
    """The event loop of heartbeats and blocking clients. A forked process gets its own."""
    return _loop_of(os.getpid())


@cache
def _loop_of(_pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="tidings", daemon=True).start()
    return loop


class HandlerThreads:
    """Runs `def` handlers. A `ThreadPoolExecutor` would wait for a hung handler at the exit."""

    def __init__(self, group: str, n_workers: int) -> None:
        self._group = group
        self._n_threads = 0
        self._n_threads_max = n_workers + _ABANDONED_MAX
        self._idle = threading.Semaphore(0)
        self._calls: SimpleQueue[tuple[Callable[[], object], Future[object]] | None] = SimpleQueue()

    def call(self, function: Callable[..., object], *arguments: object) -> Future[object]:
        if not self._idle.acquire(blocking=False):
            if self._n_threads == self._n_threads_max:
                raise ServiceError(
                    f"handlers that do not return hold all {self._n_threads} threads"
                )
            threading.Thread(target=self._work, name=f"tidings-{self._group}", daemon=True).start()
            self._n_threads += 1
        result: Future[object] = Future()
        self._calls.put((partial(contextvars.copy_context().run, function, *arguments), result))
        return result

    def close(self) -> None:
        for _ in range(self._n_threads):
            self._calls.put(None)

    def _work(self) -> None:
        while call := self._calls.get():
            function, result = call
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(function())
                except StopIteration:
                    # A future of asyncio cannot carry this exception.
                    result.set_exception(RuntimeError("the handler has raised StopIteration"))
                except BaseException as error:
                    result.set_exception(error)
            self._idle.release()
