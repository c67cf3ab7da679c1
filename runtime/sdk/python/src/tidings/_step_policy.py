"""A step's retry policy: pure functions from its last record and an error to its next record."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from msgspec.structs import replace

from ._wire import Step
from .duration import Duration, millis
from .errors import Unavailable
from .failure import Fatal, Fenced, RetryIn, StepFailed, StepRetry, Unstorable, describe

_DEFAULT_BACKOFF_MS = (1_000, 60_000)
_DOUBLINGS_MAX = 40
# A retry may start this early, because the library only estimates the cluster time.
_CLOCK_TOLERANCE_MS = 50
_INTERRUPTED = "the call was interrupted by a crash or by the handler's timeout"


@dataclass(frozen=True, slots=True)
class StepPolicy:
    attempts: int | None
    backoff_ms: tuple[int, int] | None
    retry_for_ms: int | None
    timeout_ms: int | None

    @classmethod
    def of(
        cls,
        attempts: int | None = None,
        backoff: tuple[Duration, Duration] | None = None,
        retry_for: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Self:
        """Raises `ValueError` or `TypeError` for an invalid option."""
        if attempts is not None and attempts < 1:
            raise ValueError(f"attempts is {attempts}, but must be at least 1")
        timeout_ms = None if timeout is None else millis(timeout)
        if timeout_ms == 0:
            raise ValueError(f"timeout is {timeout}, but must be at least 1 ms")
        backoff_ms = None
        if backoff is not None:
            min_ms, max_ms = map(millis, backoff)
            if not 0 < min_ms <= max_ms:
                raise ValueError(f"backoff is {backoff}, but needs 1 ms <= min <= max")
            backoff_ms = (min_ms, max_ms)
        retry_for_ms = None if retry_for is None else millis(retry_for)
        return cls(attempts, backoff_ms, retry_for_ms, timeout_ms)

    @property
    def is_bounded(self) -> bool:
        return self.attempts is not None or self.retry_for_ms is not None

    @property
    def has_own_backoff(self) -> bool:
        return self.is_bounded or self.backoff_ms is not None

    def check_attempts_left(self, earlier: Step | None) -> None:
        """Raises `Unstorable` if the last call that `attempts` allows was interrupted.

        Its `running` record stays, so every attempt stops here until a redrive replaces it.
        """
        if earlier is None or earlier.state != "running" or self.attempts is None:
            return
        if earlier.failures + 1 >= self.attempts:
            raise Unstorable(
                f"the step {earlier.name!r} was interrupted in its last attempt, and may have "
                "taken effect; check that, and then retry or redrive the event to call it again"
            )

    def before_call(self, name: str, earlier: Step | None, attempt: int, now_ms: int) -> Step:
        """The next call's `running` record, or a `failed` one if crashes exhausted the policy."""
        record = Step(name, now_ms, 0, state="running")
        if earlier is None:
            return record
        record.calls = earlier.calls + 1
        record.failures = earlier.failures
        record.failing_since_ms = earlier.failing_since_ms
        record.outcome_unknown = earlier.outcome_unknown or earlier.state == "running"
        if earlier.state == "running" and earlier.attempt == attempt:
            # A deploy keeps the attempt's number. It uses a call, but not the time of `retry_for`.
            record.failures += 1
        elif earlier.state == "running" and self.is_bounded:
            record = _with_failure(record, now_ms, is_counted=True)
            if self._is_exhausted(record, now_ms):
                return replace(record, state="failed", error=_INTERRUPTED, calls=earlier.calls)
        return record

    def after_error(self, running: Step, error: Exception, now_ms: int, jitter: float) -> Step:
        """A `failed` or `retrying` record. `jitter` is a random number from 0 to 1."""
        record = _with_failure(running, now_ms, _is_counted(error))
        record.error = describe(error)
        record.outcome_unknown |= isinstance(error, StepFailed) and error.outcome_unknown
        if isinstance(error, Fatal) or self._is_exhausted(record, now_ms):
            return replace(record, state="failed")
        if isinstance(error, RetryIn):
            record.retry_at_ms = now_ms + error.delay_ms
        elif _is_counted(error) and self.has_own_backoff:
            min_ms, max_ms = self.backoff_ms or _DEFAULT_BACKOFF_MS
            full_ms = min(max_ms, min_ms << min(record.failures - 1, _DOUBLINGS_MAX))
            record.retry_at_ms = now_ms + round(full_ms * (1 + jitter) / 2)
        if record.retry_at_ms is not None and (end_ms := self._end_ms(record)) is not None:
            record.retry_at_ms = min(record.retry_at_ms, end_ms)
        return replace(record, state="retrying")

    def must_record(self, record: Step, stored: Step | None) -> bool:
        """Without its own policy, a step that keeps failing is written only once."""
        if self.has_own_backoff or stored is None:
            return True
        is_repeat = record.state == stored.state == "retrying"
        return not is_repeat or record.outcome_unknown != stored.outcome_unknown

    def suspension(self, retrying: Step, error: Exception, now_ms: int) -> Exception:
        """The failure that the attempt reports for a `retrying` record."""
        if retrying.retry_at_ms is None:
            return error
        is_bounded = self.retry_for_ms is not None or (self.is_bounded and _is_counted(error))
        retry = StepRetry(retrying.name, retrying.retry_at_ms - now_ms, is_bounded)
        retry.__cause__ = error
        return retry

    def _is_exhausted(self, record: Step, now_ms: int) -> bool:
        if self.attempts is not None and record.failures >= self.attempts:
            return True
        end_ms = self._end_ms(record)
        return end_ms is not None and now_ms >= end_ms

    def _end_ms(self, record: Step) -> int | None:
        if self.retry_for_ms is None or record.failing_since_ms is None:
            return None
        return record.failing_since_ms + self.retry_for_ms


def cancelled(record: Step, earlier: Step | None) -> Step:
    """The record that replaces a call because the event is being cancelled."""
    error, calls = "the event was cancelled", earlier.calls if earlier else 1
    return replace(record, state="cancelled", error=error, calls=calls, outcome_unknown=True)


def abandoned(running: Step) -> Step:
    """The record of a call that handler code has dropped, and that must not run again."""
    error = "the handler abandoned the step"
    return replace(running, state="failed", error=error, outcome_unknown=True, abandoned=True)


def suspended(running: Step) -> Step:
    """The record of a call that is cut short through no fault of its own."""
    error = "the call is waiting for another step or for a read"
    return replace(running, state="retrying", error=error, outcome_unknown=True)


def held_back(name: str, now_ms: int) -> Step:
    """The record of a step whose first call has to wait for the next attempt."""
    return Step(name, now_ms, 0, state="retrying", error="the attempt ended before it", calls=0)


def remaining_backoff(earlier: Step, now_ms: int) -> StepRetry | None:
    """The failure to report if the event is back before this step's retry is due."""
    if earlier.retry_at_ms is None or earlier.retry_at_ms <= now_ms + _CLOCK_TOLERANCE_MS:
        return None
    return StepRetry(earlier.name, earlier.retry_at_ms - now_ms, True, earlier.error)


def most_urgent(suspensions: Sequence[Exception]) -> Exception:
    """A broken rule wins, then the first failure without a delay, then the shortest delay."""

    def rank(error: Exception) -> tuple[int, int]:
        match error:
            case Unstorable():
                return 0, 0
            case RetryIn():
                return 2, error.delay_ms
            case Fenced():
                return 3, 0
            case _:
                return 1, 0

    return min(suspensions, key=rank)


def _is_counted(error: Exception) -> bool:
    return not isinstance(error, Unavailable | RetryIn)


def _with_failure(record: Step, now_ms: int, is_counted: bool) -> Step:
    since_ms = now_ms if record.failing_since_ms is None else record.failing_since_ms
    return replace(record, failures=record.failures + is_counted, failing_since_ms=since_ms)
