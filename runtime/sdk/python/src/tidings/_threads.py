"""The threads of the library, which are daemons so that a hung handler cannot prevent an exit."""

import contextvars
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue

from ._isolation import aborted, end_if_forked
from .errors import ServiceError
from .failure import Suspended

# Python cannot end a thread, so a call that has timed out keeps its thread until it returns.
_ABANDONED_MAX = 256


def require_real_threads() -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        raise ServiceError(
            "gevent has patched this process's threads, so a service could not send its "
            "heartbeats; run services in a separate process, and use tidings.Client here"
        )


@dataclass(frozen=True, slots=True)
class Job:
    """A function that another thread calls."""

    function: Callable[[], object]
    result: Future[object] = field(default_factory=Future)

    def run(self, on_return: Callable[[], None]) -> None:
        """Calls `on_return` before the caller learns of the result."""
        if not self.result.set_running_or_notify_cancel():
            return on_return()
        pid = os.getpid()
        try:
            value = self.function()
        except BaseException as error:
            end_if_forked(pid, error)
            on_return()
            self.result.set_exception(_portable(error))
        else:
            end_if_forked(pid)
            on_return()
            self.result.set_result(value)


def _portable(error: BaseException) -> BaseException:
    """Other exceptions have a meaning of their own for a future or a coroutine."""
    if isinstance(error, StopIteration):
        return RuntimeError("the handler raised StopIteration")
    return error if isinstance(error, Exception | Suspended) else aborted(error)


class HandlerThreads:
    """Runs `def` handlers. A `ThreadPoolExecutor` would wait for a hung handler at the exit."""

    def __init__(self, service: str, n_workers: int) -> None:
        self._service = service
        self._lock = threading.Lock()
        self._n_threads = 0
        self._n_threads_max = n_workers + _ABANDONED_MAX
        self._is_closed = False
        self._n_idle = 0
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()

    def call(self, function: Callable[..., object], *arguments: object) -> Future[object]:
        job = Job(partial(contextvars.copy_context().run, function, *arguments))
        with self._lock:
            if self._is_closed:
                raise ServiceError(f"{self._service} has stopped, and so have its threads")
            if self._n_idle:
                self._n_idle -= 1
            else:
                self._start_thread()
            self._jobs.put(job)
        return job.result

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for _ in range(self._n_threads):
                self._jobs.put(None)

    def _start_thread(self) -> None:
        if self._n_threads == self._n_threads_max:
            raise ServiceError(
                f"all {self._n_threads} threads are held by handlers that have not returned"
            )
        threading.Thread(target=self._work, name=f"tidings-{self._service}", daemon=True).start()
        self._n_threads += 1

    def _work(self) -> None:
        while job := self._jobs.get():
            # If the next call found no idle thread, it would start one that may open a connection.
            job.run(on_return=self._count_idle)

    def _count_idle(self) -> None:
        with self._lock:
            self._n_idle += 1
