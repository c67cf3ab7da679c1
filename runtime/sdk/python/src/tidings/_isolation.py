"""Keeps one handler call from reaching other calls, and from ending the process.

| the handler | result |
|---|---|
| sets a context variable | only its own call sees the value |
| raises `SystemExit` or another `BaseException` | its attempt fails, as with any exception |
| is interrupted by a signal handler of the program that exits | the program exits |
| forks, and returns or raises in the child | the child ends |
"""

import asyncio
import contextvars
import os
import signal
import sys
import threading
import traceback
import types
from collections.abc import Awaitable, Generator
from contextlib import suppress
from itertools import pairwise
from typing import Any, NoReturn, TypeVar

_Result = TypeVar("_Result")


class Aborted(Exception):
    """Stands for an exception of a handler that is no `Exception`, and has that as its cause."""


@types.coroutine
def isolate(call: Awaitable[_Result], pid: int) -> Generator[Any, Any, _Result]:
    """Awaits a call in a context of its own. A task would cost two turns of the event loop."""
    context, steps = contextvars.copy_context(), call.__await__()
    thrown: BaseException | None = None
    while True:
        try:
            if thrown is None:
                awaited = context.run(steps.send, None)
            else:
                awaited = context.run(steps.throw, thrown)
        except StopIteration as end:
            end_if_forked(pid)
            result: _Result = end.value
            return result
        except BaseException as error:
            end_if_forked(pid, error)
            if isinstance(error, Exception | asyncio.CancelledError) or _is_from_signal(error):
                raise
            raise aborted(error) from error
        finally:
            thrown = None
        try:
            yield awaited
        except GeneratorExit:
            context.run(steps.close)
            raise
        except BaseException as error:
            thrown = error


def aborted(error: BaseException) -> Aborted:
    failure = Aborted("a handler must return, or raise an Exception")
    failure.__cause__ = error
    return failure


def end_if_forked(pid: int, error: BaseException | None = None) -> None:
    """A child that left its handler would go on as a second copy of the instance."""
    if os.getpid() != pid:
        _end_child(error)


async def is_exiting_abruptly() -> bool:
    """Whether a task or a callback has ended the event loop with an exit that no signal asked for.

    `asyncio.run` then cancels all tasks while it handles that exception. A task sees only its own
    cancellation, but a callback sees the exception.
    """
    loop = asyncio.get_running_loop()
    handled: asyncio.Future[BaseException | None] = loop.create_future()

    def look() -> None:
        if not handled.cancelled():
            handled.set_result(sys.exception())

    loop.call_soon(look)
    error = await handled
    return isinstance(error, SystemExit | KeyboardInterrupt) and not _is_from_signal(error)


def _is_from_signal(error: BaseException) -> bool:
    """Python runs a signal handler on top of any code, and passes it the frame of that code."""
    if threading.current_thread() is not threading.main_thread():
        return False
    has_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if isinstance(error, KeyboardInterrupt) and has_default:
        return True
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(_has_argument(inner, outer) for outer, inner in pairwise(frames))


def _has_argument(frame: types.FrameType, wanted: object) -> bool:
    for value in frame.f_locals.values():
        # A signal handler often takes `*args`.
        arguments = value if type(value) is tuple else (value,)
        if any(argument is wanted for argument in arguments):
            return True
    return False


def _end_child(error: BaseException | None) -> NoReturn:
    """Ends the process with the code that the interpreter would choose."""
    code = 0
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        code = error.code or 0
    elif error:
        traceback.print_exception(error)
        code = 1
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    os._exit(code)
