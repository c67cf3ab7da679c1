"""A straggler is a handler that runs on after its cancellation, and holds up its key meanwhile.

After a timeout, its event stays open, so that no process gets the key, and its success still
counts. Once its token is stale, only this process can postpone the key.
"""

import threading
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Protocol

from ._wire import Delivery, Outcome

# The seconds that a cancelled handler gets to clean up before it counts as a straggler.
CLEAN_UP = 1.0
# A handler may never end, so its key goes on after so many seconds.
HOLD_MAX = 600.0
_RETRY_DELAY_MS = 1_000


class Work(Protocol):
    """A task, or a call in a thread."""

    def done(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class _Hold:
    work: Work
    keys: frozenset[str]
    tokens: frozenset[str]
    until: float

    @property
    def is_active(self) -> bool:
        return not self.work.done() and monotonic() < self.until


class Stragglers:
    """The stragglers of one service. The watchdog uses them too."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The list is replaced and never changed, so readers need no lock.
        self.holds: list[_Hold] = []

    def add(self, deliveries: Iterable[Delivery], work: Work) -> None:
        deliveries = list(deliveries)
        keys = frozenset(_key_of(delivery) for delivery in deliveries)
        tokens = frozenset(delivery.token for delivery in deliveries)
        with self._lock:
            active = [hold for hold in self.holds if hold.is_active]
            self.holds = [*active, _Hold(work, keys, tokens, monotonic() + HOLD_MAX)]

    def is_handling(self, token: str) -> bool:
        return any(token in hold.tokens and hold.is_active for hold in self.holds)

    def postpone(self, delivery: Delivery) -> Outcome | None:
        """The outcome of an event that must wait. A reaction to a dead letter has only one try."""
        if not self.holds or delivery.given_up:
            return None
        with self._lock:
            self.holds = [hold for hold in self.holds if hold.is_active]
        if not any(_key_of(delivery) in hold.keys for hold in self.holds):
            return None
        reason = "a cancelled handler of this key is still running"
        return Outcome(delivery.token, "retry", reason, delay_ms=_RETRY_DELAY_MS)


def waits_for_pool(future: object) -> bool:
    """Whether a task awaits work that has started in a pool, which no cancellation can stop.

    `to_thread` and `run_in_executor` both use `wrap_future`, whose callback refers to that work.
    asyncio has no public way to it. If these attributes change, the task is simply cancelled.
    """
    for callback, _ in getattr(future, "_callbacks", None) or ():
        for cell in getattr(callback, "__closure__", None) or ():
            # A variable may not be assigned yet.
            with suppress(ValueError):
                if isinstance(cell.cell_contents, Future) and cell.cell_contents.running():
                    return True
    awaited = getattr(future, "_children", None) or [getattr(future, "_fut_waiter", None)]
    return any(waits_for_pool(inner) for inner in awaited if inner is not None)


def _key_of(delivery: Delivery) -> str:
    """An event without a key waits only for its own earlier attempt."""
    return delivery.key or delivery.id
