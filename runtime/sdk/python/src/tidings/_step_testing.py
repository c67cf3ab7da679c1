"""The test kits' side of steps: injected failures, call counts, and an in-memory journal."""

import threading
from collections import Counter
from dataclasses import dataclass, field
from time import monotonic, time
from typing import Self

from ._protocol import is_finished
from ._wire import Delivery, OpenSteps, Progress, Step
from .duration import Duration, millis

# A handler's default timeout, in seconds.
_TIMEOUT = 30


@dataclass(slots=True)
class _Outage:
    error: Exception
    calls_left: int
    duration_ms: int
    end_ms: int | None = None


class StepProbe:
    """Lets a test count and fail step calls, and crash their handlers."""

    def __init__(self, must_crash: bool = False) -> None:
        self.must_crash = must_crash
        self.calls = Counter[str]()
        self._lock = threading.Lock()
        self._outages: dict[str, _Outage] = {}
        self._lost_acks: set[tuple[str, str]] = set()

    def loses_ack(self, service: str, event_id: str) -> bool:
        """With `must_crash`, each workflow activation crashes once before its commit."""
        if not self.must_crash or (service, event_id) in self._lost_acks:
            return False
        self._lost_acks.add((service, event_id))
        return True

    def fail(
        self, name: str, times: int | None, during: Duration | None, error: Exception | None
    ) -> None:
        if (times is None) == (during is None):
            raise TypeError("fail_step needs either `times` or `during`")
        if error is None:
            error = ConnectionError(f"the test fails the step {name!r}")
        self._outages[name] = _Outage(error, times or 0, millis(during or 0))

    def start_call(self, name: str, now_ms: int) -> None:
        """Counts a call, and raises the error that replaces it, if any."""
        with self._lock:
            self.calls[name] += 1
            outage = self._outages.get(name)
            if outage is None:
                return
            if outage.end_ms is None:
                outage.end_ms = now_ms + outage.duration_ms if outage.duration_ms else 0
            if outage.calls_left > 0 or now_ms < outage.end_ms:
                outage.calls_left -= 1
                raise outage.error.with_traceback(None)


@dataclass(slots=True)
class MemoryHost:
    """Keeps one event's steps in a test without a node."""

    key_prefix: str
    probe: StepProbe = field(default_factory=StepProbe)
    records: dict[str, Step] = field(default_factory=dict)
    is_cancelling: bool = False
    progress: Progress | None = None
    step: Step | None = None
    loop: None = None
    drain_deadline: None = None
    has_timed_out: bool = False
    was_told_to_stop: bool = False
    has_called_workflow: bool = False
    last_request_at: float = 0

    def extend_deadline(self, deadline: float) -> None:
        self.last_request_at = max(self.last_request_at, deadline)

    def is_interrupted(self) -> bool:
        return False

    def takes_late_result(self) -> bool:
        return False

    def outlast_timeout(self) -> bool:
        return False

    def step_log(self, delivery: Delivery) -> Self:
        self.last_request_at = monotonic() + _TIMEOUT
        return self

    async def open(self) -> OpenSteps:
        """The clock skips all backoffs."""
        steps = list(self.records.values())
        now_ms = max([round(time() * 1000), *(it.retry_at_ms or it.started_ms for it in steps)])
        return OpenSteps(self.key_prefix, now_ms, steps, self.is_cancelling)

    async def record(self, step: Step) -> Step | None:
        if (earlier := self.records.get(step.name)) and is_finished(earlier):
            return earlier
        self.records[step.name] = step
        return None
