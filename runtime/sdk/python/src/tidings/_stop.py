"""Learns that the program should stop: from a signal, or in a daemon thread from its exit.

Signal handlers belong to the whole process, so all callers share them. The handlers of the program
return after the last caller, and in each forked child. A child of an event's handler always ends at
SIGTERM, which `multiprocessing` relies on.
"""

import atexit

# Its exit hook refuses further work for executors, so it must run after ours.
import concurrent.futures.thread  # noqa: F401
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from . import _tracing

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@dataclass(eq=False)
class _Daemon:
    stop: Callable[[], object]
    patience: float
    has_stopped: threading.Event = field(default_factory=threading.Event)


class _Fork(threading.local):
    """The signal mask of a thread, while that thread forks."""

    mask: Iterable[int] | None = None


_signal_listeners: list[Callable[[], object]] = []
_handlers_of_program: dict[int, Any] = {}
_daemons: list[_Daemon] = []
_fork = _Fork()


def on_stop(stop: Callable[[], object], patience: float) -> AbstractContextManager[None]:
    """Within the block, the main thread calls `stop` when the program should stop.

    An exit waits for up to `patience` seconds until a daemon thread has left the block. Python
    itself waits for any other thread, so that one is never stopped.
    """
    register_hooks()
    thread = threading.current_thread()
    if thread is threading.main_thread():
        return _on_signal(stop)
    return _on_exit(_Daemon(stop, patience)) if thread.daemon else nullcontext()


@contextmanager
def _on_signal(stop: Callable[[], object]) -> Iterator[None]:
    _signal_listeners.append(stop)
    try:
        for number in _SIGNALS:
            _handlers_of_program.setdefault(number, signal.getsignal(number))
            # Unlike a handler of the event loop, this also runs while that loop is blocked.
            signal.signal(number, _handle_signal)
        yield
    finally:
        if stop in _signal_listeners:
            _signal_listeners.remove(stop)
        if not _signal_listeners:
            _restore_handlers()


def _handle_signal(*_: object) -> None:
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    for stop in _signal_listeners:
        stop()


def _restore_handlers() -> None:
    """A handler that the program has set in the meantime stays."""
    while _handlers_of_program:
        number, handler = _handlers_of_program.popitem()
        if signal.getsignal(number) in (_handle_signal, signal.SIG_DFL):
            # Python cannot restore a handler that native code has set.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


@contextmanager
def _on_exit(daemon: _Daemon) -> Iterator[None]:
    _daemons.append(daemon)
    try:
        yield
    finally:
        if daemon in _daemons:
            _daemons.remove(daemon)
        daemon.has_stopped.set()


def _stop_daemons() -> None:
    daemons = _daemons.copy()
    for daemon in daemons:
        daemon.stop()
    for daemon in daemons:
        daemon.has_stopped.wait(min(daemon.patience, threading.TIMEOUT_MAX))


@cache
def register_hooks() -> None:
    """Python cannot remove these hooks, so only a program that runs services gets them."""
    # By the time of `atexit`, no executor works any more, so asyncio cannot even resolve a name.
    # The earlier hook raises if the main thread has ended, and only other threads still run.
    with suppress(RuntimeError):
        getattr(threading, "_register_atexit", atexit.register)(_stop_daemons)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_child
        )


def _block_signals() -> None:
    """Python drops a signal that reaches a child before its hooks, as that of a `Pool` can."""
    if _handlers_of_program or _tracing.handled.get():
        _fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _unblock_signals() -> None:
    mask, _fork.mask = _fork.mask, None
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_child() -> None:
    _signal_listeners.clear()
    _daemons.clear()
    _restore_handlers()
    if _tracing.handled.get():
        # The signal handler of a web server would only tell a server that does not run here.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # Through this descriptor, a signal for the child would reach the parent's event loop.
        signal.set_wakeup_fd(-1)
    _unblock_signals()
