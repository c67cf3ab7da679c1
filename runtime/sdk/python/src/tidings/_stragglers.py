"""A straggler is a handler that runs on after its cancellation, and holds up its key meanwhile.

After a timeout, its lease keeps the event open, so that no process gets the key. After the loss of
a lease, only this process can postpone the key.
"""

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from time import monotonic
from typing import Protocol

from ._wire import Delivery, Outcome

# The seconds that a cancelled handler gets to clean up before it counts as a straggler.
CLEAN_UP = 1.0
# A handler may never end, so its key goes on after so many seconds.
_HOLD_MAX = 600.0
_RETRY_DELAY_MS = 1_000


class Work(Protocol):
    """A task, or a call in a thread."""

    def done(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class _Hold:
    work: Work
    keys: frozenset[str]
    # The topic and the offset of each event.
    events: frozenset[tuple[str, int]]
    until: float

    @property
    def is_active(self) -> bool:
        return not self.work.done() and monotonic() < self.until


class Stragglers:
    """The stragglers of one service. The thread of the heartbeats uses them too."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The list is replaced and never changed, so readers need no lock.
        self._holds: list[_Hold] = []

    def add(self, deliveries: Iterable[Delivery], work: Work) -> None:
        deliveries = list(deliveries)
        keys = frozenset(_key_of(delivery) for delivery in deliveries)
        events = frozenset((delivery.topic, delivery.offset) for delivery in deliveries)
        with self._lock:
            active = [hold for hold in self._holds if hold.is_active]
            self._holds = [*active, _Hold(work, keys, events, monotonic() + _HOLD_MAX)]

    def is_handling(self, topic: str, offset: int) -> bool:
        if not self._holds:
            return False
        return any((topic, offset) in hold.events and hold.is_active for hold in self._holds)

    def postpone(self, delivery: Delivery) -> Outcome | None:
        """The outcome of an event that must wait. A reaction to a dead letter has only one try."""
        if not self._holds or delivery.given_up:
            return None
        with self._lock:
            self._holds = [hold for hold in self._holds if hold.is_active]
        if not any(_key_of(delivery) in hold.keys for hold in self._holds):
            return None
        reason = "a cancelled handler of this key is still running"
        return Outcome(delivery.topic, delivery.offset, "retry", reason, delay_ms=_RETRY_DELAY_MS)


def _key_of(delivery: Delivery) -> str:
    """An event without a key waits only for its own earlier attempt."""
    return delivery.key or delivery.id
