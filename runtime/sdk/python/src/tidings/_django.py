"""Treats each handler call as Django treats a request, if the program uses Django.

Django keeps a connection for each thread, and replaces a broken or old one only between requests.
So each call borrows one thread for all its blocking code, and checks the connections of that thread
before and afterwards. That code is a `def` handler, and all that `async` handlers and hooks run
with `sync_to_async`, such as the asynchronous methods of the ORM.
"""

import asyncio
import contextvars
import logging
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from ._threads import HandlerThreads, Job

log = logging.getLogger("tidings")

_Result = TypeVar("_Result")

# The seconds that the database gets to accept the cancellation of a statement.
_CANCEL_TIMEOUT = 5.0

current_thread: contextvars.ContextVar["CallThread | PinnedThread | None"] = contextvars.ContextVar(
    "tidings.call_thread", default=None
)


def is_in_use() -> bool:
    """The library never imports Django first."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


def needs_thread() -> bool:
    """Whether a call must borrow a thread. In a transaction, it has the thread of that."""
    return is_in_use() and not isinstance(current_thread.get(), PinnedThread)


class PinnedThread(ABC):
    """A thread with a transaction, which was chosen before the call and outlasts it."""

    @abstractmethod
    def call(self, handler: Callable[..., object], *arguments: object) -> Future[object]:
        """Runs a `def` handler."""


class CallThread(Executor):
    """The thread of one call, which is borrowed when the call first needs it."""

    def __init__(self, threads: HandlerThreads) -> None:
        # Ends when the thread has been given back.
        self.loan: Future[object] | None = None
        self._threads = threads
        self._loop_thread = threading.get_ident()
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._is_busy = False
        self._is_in_handler = False
        self._has_ended = False
        # The lock keeps a late cancellation from hitting a statement of the next call.
        self._connections_lock = threading.Lock()
        self._connections: list[Any] = []

    async def run(self, start: Callable[[], Awaitable[_Result]]) -> _Result:
        """Awaits the call. It changes the current context, which must belong to this call."""
        self.make_current()
        is_cancelled = False
        try:
            return await start()
        except (asyncio.CancelledError, GeneratorExit):
            is_cancelled = True
            self.interrupt()
            raise
        finally:
            self.end()
            # Without this wait, the next call would start another thread with another connection.
            if self.loan and not (is_cancelled or self._is_busy):
                await asyncio.wait([asyncio.wrap_future(self.loan)])

    def interrupt(self) -> None:
        """Cancels the thread's running SQL statement, if it has one."""
        if self._is_busy:
            threading.Thread(target=self._cancel_statements, daemon=True).start()

    def make_current(self) -> None:
        """Sends all blocking code of the current context to this thread."""
        from asgiref.sync import SyncToAsync, ThreadSensitiveContext

        # Unlike `async with ThreadSensitiveContext`, this also serves tasks that outlive the call.
        context = ThreadSensitiveContext()
        SyncToAsync.context_to_thread_executor[context] = self
        SyncToAsync.thread_sensitive_context.set(context)
        current_thread.set(self)

    def end(self) -> None:
        """Gives the thread back after its last job."""
        self._has_ended = True
        self._jobs.put(None)

    def call(self, handler: Callable[..., object], *arguments: object) -> Future[object]:
        """Runs a `def` handler."""

        def run_handler() -> object:
            self._is_in_handler = True
            try:
                return handler(*arguments)
            finally:
                self._is_in_handler = False

        return self.submit(contextvars.copy_context().run, run_handler)

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        bound = partial(function, *args, **kwargs)
        # The thread may itself wait for this job, for example in `asyncio.run`.
        if self._has_ended or self._is_in_handler or threading.get_ident() != self._loop_thread:
            return self._threads.call(_checking_connections()(bound))
        return self.enqueue(bound)

    def enqueue(self, function: Callable[[], object]) -> Future[Any]:
        if self.loan is None:
            self.loan = self._threads.call(self._serve)
        job = Job(function)
        self._jobs.put(job)
        return job.result

    def _serve(self) -> None:
        with _checking_connections():
            self._connections = _connections_of_thread()
            while job := self._jobs.get():
                self._is_busy = True
                job.run(on_return=partial(setattr, self, "_is_busy", False))
            with self._connections_lock:
                self._connections = []

    def _cancel_statements(self) -> None:
        """Otherwise each timeout behind a lock would cost the database another connection."""
        with self._connections_lock:
            for connection in self._connections:
                raw = connection.connection
                if connection.vendor != "postgresql" or raw is None:
                    continue
                # The connection may have broken, which has the same effect.
                with suppress(Exception):
                    if hasattr(raw, "cancel_safe"):
                        raw.cancel_safe(timeout=_CANCEL_TIMEOUT)
                    else:
                        raw.cancel()


def _connections_of_thread() -> list[Any]:
    """These objects connect only when they are used."""
    from django.db import connections

    # The handler gets the error of a wrong setting when it uses that database.
    with suppress(Exception):
        return list(connections.all())
    return []


@contextmanager
def _checking_connections() -> Iterator[None]:
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()


def _close_old_connections() -> None:
    from django.db import close_old_connections, reset_queries

    try:
        # With `DEBUG`, each connection keeps the text of its statements.
        reset_queries()
        close_old_connections()
    except Exception:
        # The effects of the handler have happened, so its event must not come again for this.
        log.exception("cannot close the old connections of Django")
