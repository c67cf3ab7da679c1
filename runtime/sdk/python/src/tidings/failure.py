"""Exceptions that a handler raises to control what happens to its event.

Any other exception retries the event with backoff, until its attempts are exhausted.
"""

import traceback
from asyncio import CancelledError
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypeVar

from pydantic import ValidationError

from .duration import Duration, millis
from .errors import Unavailable

_Error = TypeVar("_Error", bound=BaseException)

_MESSAGE_CHARS_MAX = 2000
_CAUSES_MAX = 5
_TRACE_BYTES_MAX = 16 * 1024
_TRACE_GAP = "\n[the middle of this trace was cut]\n"


class Fatal(Exception):
    """Dead-letters the event immediately, because no retry can succeed."""


class Unstorable(Fatal):
    """The library refuses a state, an entry, an emitted event, a reply, an ask or its answers.

    The author has not chosen a dead letter, so `on_max_attempts` decides what happens.
    """


class Diverged(Unstorable):
    """The code does not fit its records. A run pauses until some instance's code does."""


class StepFailed(Fatal):
    """A step failed permanently: its call raised `Fatal`, or its retry policy is exhausted.

    The failure is recorded, so every later attempt sees it too. Catch it to compensate, and run
    each compensation as a step. Re-raising it afterwards dead-letters the event.

    By default, an uncaught failure pauses a stateful key and dead-letters a stateless job. A
    redrive then retries the failed step.

    Attributes:
        name: The step's name.
        text: The recorded error text.
        outcome_unknown: A call timed out or was interrupted, so its effect may have happened.
    """

    def __init__(self, name: str, text: str, outcome_unknown: bool = False) -> None:
        super().__init__(name, text)
        self.name = name
        self.text = text
        self.outcome_unknown = outcome_unknown

    def __str__(self) -> str:
        return f"the step {self.name!r} failed: {self.text}"


class StepCancelled(StepFailed):
    """A cancellation interrupted this step or wait. Compensate with steps, and re-raise it.

    Attributes:
        results: For a workflow's ask that was already sent, each request's reply or `AskFailed`.
    """

    results: Sequence[Any] = ()


class AskFailed(StepFailed):
    """A workflow's ask got no reply. `except StepFailed` also catches it.

    Attributes:
        name: The ask's name.
        outcome: An outcome of `Answer`, such as `failed`, `dead_letter` or `timeout`, or `erased`.
        text: The request's error.
        outcome_unknown: The request may have taken effect, or may still do so.
        results: Each request's reply or `AskFailed`, in order. Use it to undo those that succeeded.
    """

    def __init__(
        self,
        name: str,
        text: str,
        outcome_unknown: bool = False,
        outcome: str = "failed",
        results: Sequence[Any] = (),
    ) -> None:
        super().__init__(name, text, outcome_unknown)
        self.outcome = outcome
        self.results = results

    def __str__(self) -> str:
        return f"the ask {self.name!r} failed: {self.text}"


class Suspended(BaseException):
    """Ends an attempt whose step has no recorded outcome, for example because it will be retried.

    It bypasses `except Exception`, but `finally` and `with` blocks run, so never compensate there.
    Catching it changes nothing: no further step starts, and the handler's result is ignored. If the
    step runs in another task, as with `gather`, the handler's task is cancelled instead.

    A workflow's wait ends its call in the same way.

    A test with a `TestCx` sees this exception, with the step's error as its `__cause__`.
    """


class Fenced(Unavailable):
    """The attempt no longer counts, so its event is given back."""


class NoCapacity(Unavailable):
    """The node has no capacity for further step records."""


class Interrupted(CancelledError):
    """The call is over: its event was cancelled, it timed out, or its token is stale.

    A `def` handler's thread cannot be interrupted, so `cx.step`, `cx.progress` and
    `cx.raise_if_cancelled` raise this. Like any `CancelledError`, it bypasses `except Exception`.
    """


class UnlistedRequest(Exception):
    """An ask has a request whose type its handler does not name, so the attempt fails.

    The retry may go to a process of the release that has asked.
    """


class Skip(Exception):
    """Acknowledges the event, but discards its emitted events, state changes and timers."""


class RetryIn(Exception):
    """Redelivers the event after `delay` (at most a day), without using an attempt.

    Later events with the same key wait. The handler's `wait_limit` caps the total wait.
    """

    def __init__(self, delay: Duration, reason: str = "the handler asked to wait") -> None:
        super().__init__(reason)
        self.delay_ms = millis(delay)


class StepRetry(RetryIn):
    """A step's backoff. If the step's policy bounds the retries, `wait_limit` does not apply."""

    def __init__(self, name: str, delay_ms: int, is_bounded: bool, text: str | None = None) -> None:
        reason = f"the step {name!r} will be retried"
        super().__init__(delay_ms / 1000, f"{reason}: {text}" if text else reason)
        self.is_bounded = is_bounded


@dataclass(frozen=True, slots=True)
class FinalError:
    """Why an event is being dead-lettered.

    Attributes:
        reason: `fatal`, `unstorable`, `attempts_exhausted`, `waited_too_long` or `process_crashed`.
        error: The last error message.
    """

    reason: str
    error: str


def describe(error: BaseException) -> str:
    """The error and its causes in one line, as operators see it."""
    parts = map(_describe_one, causes(error))
    # A file name can bring half of a surrogate pair into a message, which JSON cannot hold.
    return ": ".join(parts)[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()


def trace_of(error: BaseException) -> str:
    """The stack trace with all causes, as a dead letter keeps it."""
    lines = traceback.format_exception(type(error), error, _from_handler(error.__traceback__))
    trace = "".join(lines).encode(errors="replace")
    if len(trace) <= _TRACE_BYTES_MAX:
        return trace.decode()
    half = (_TRACE_BYTES_MAX - len(_TRACE_GAP)) // 2
    return _TRACE_GAP.join(part.decode(errors="ignore") for part in (trace[:half], trace[-half:]))


def _from_handler(frames: TracebackType | None) -> TracebackType | None:
    """Leaves out the frames in which this library calls the handler, unless there are no others."""
    first = frames
    own = (__package__, f"{__package__}._workflow")
    while first and first.tb_frame.f_globals.get("__package__") in own:
        first = first.tb_next
    return first or frames


def unwrap(error: _Error) -> _Error | Exception:
    """The only exception of an exception group. A `TaskGroup` wraps the exception of its task."""
    if isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        return unwrap(error.exceptions[0])
    return error


def causes(error: BaseException) -> list[BaseException]:
    """The error and its first few causes."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and len(chain) < _CAUSES_MAX:
        chain.append(cause)
        cause = cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause.__cause__
    return chain


def _describe_one(error: BaseException) -> str:
    if isinstance(error, ValidationError):
        # Pydantic's own text quotes the input, which may be personal data.
        return "; ".join(
            f"{'.'.join(map(str, fault['loc'])) or error.title}: {fault['msg']}"
            for fault in error.errors()
        )
    name, text = type(error).__name__, str(error)
    if not text:
        return name
    return text if isinstance(error, Fatal | Skip | RetryIn | Unavailable) else f"{name}: {text}"
