"""A straggler is a handler that runs on after its cancellation, and holds up its key meanwhile."""

from collections.abc import Iterable
from time import monotonic
from typing import Protocol

from ._wire import Delivery, Outcome

# The seconds that a cancelled handler gets to clean up before its event moves on.
CLEAN_UP = 1.0
# A handler may never end, so its key goes on after so many seconds.
_HOLD_MAX = 60.0
_RETRY_DELAY_MS = 1_000


class Work(Protocol):
    """A task, or a call in a thread."""

    def done(self) -> bool: ...


class Stragglers:
    """The stragglers of one service. Only its event loop uses them."""

    def __init__(self) -> None:
        self._holds: dict[str, tuple[Work, float]] = {}

    def add(self, deliveries: Iterable[Delivery], work: Work) -> None:
        self._holds = {key: hold for key, hold in self._holds.items() if _is_active(*hold)}
        for delivery in deliveries:
            self._holds[_key_of(delivery)] = (work, monotonic() + _HOLD_MAX)

    def postpone(self, delivery: Delivery) -> Outcome | None:
        """The outcome of an event that must wait. A reaction to a dead letter has only one try."""
        hold = self._holds.get(_key_of(delivery))
        if hold is None or delivery.given_up or not _is_active(*hold):
            return None
        reason = "a cancelled handler of this key is still running"
        return Outcome(delivery.topic, delivery.offset, "retry", reason, delay_ms=_RETRY_DELAY_MS)


def _is_active(work: Work, until: float) -> bool:
    return not work.done() and monotonic() < until


def _key_of(delivery: Delivery) -> str:
    """An event without a key waits only for its own earlier attempt."""
    return delivery.key or delivery.id
