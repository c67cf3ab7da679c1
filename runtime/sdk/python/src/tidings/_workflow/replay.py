"""Tracks a function's way through its journal."""

import inspect
from collections.abc import Coroutine, Iterable
from contextvars import ContextVar
from typing import Any, Literal
from weakref import ref

from .._wire import ActivationInfo, NewRecord, TicketReply
from ..failure import Diverged, Unstorable

# The node checks this only at a wait, which a runaway loop never reaches.
_RECORDS_MAX = 10_000

# The name of the `once` whose function contains the running code.
current_once = ContextVar[str | None]("tidings_once", default=None)


class Replay:
    """What one activation has passed so far. Its checks raise `Unstorable`."""

    def __init__(self, info: ActivationInfo) -> None:
        self.info = info
        self.records = {record.name: record for record in info.records}
        self.open_waits = {wait.name: wait for wait in (info.wait, *info.other_waits) if wait}
        self.has_reached_wait = info.wait is None
        # The asks whose requests are sent before or with this turn.
        self.sent_asks = {*self.open_waits, *info.losing_asks}
        self.names: set[str] = set()
        # The new records except steps, each with the position of the latest step before it.
        self.added: list[tuple[int, NewRecord]] = []
        self.position = -1
        self.replies: list[TicketReply] = []
        # Replaying a cancelled record raises it again, so the node need not report that state.
        self.cancellation: Literal["requested", "raised"] | None = (
            "requested" if info.cancelling else None
        )
        # The raised failures that no step, once or wait has followed yet.
        self.unhandled: set[str] = set()
        # Steps and asks may be a compensation, so a cancellation skips them.
        self.is_shielded = False
        # The outermost steps since the latest sleep or receive.
        self.recent_steps: set[str] = set()
        # The wait that is about to finish or suspend.
        self.active_wait: str | None = None
        self.active_onces: set[str] = set()
        # The kinds and coroutines of the operations that were called, but have not started.
        self.unawaited: dict[str, tuple[str, Coroutine[Any, Any, Any]]] = {}
        # Likewise for handles. One that the function has discarded can never start.
        self.unused: dict[str, tuple[str, ref[Any]]] = {}
        self._n_new_steps = 0

    @property
    def is_cancelling(self) -> bool:
        is_due = self.has_reached_wait and not self.is_shielded
        return is_due and self.cancellation == "requested"

    def claim(self, name: str, kind: str) -> None:
        if name in self.names:
            raise repeated(name)
        self.names.add(name)
        if earlier := self.records.get(name) or self.open_waits.get(name):
            check_kind(name, earlier.kind, kind)
        elif len(self.records) + len(self.added) + self._n_new_steps >= _RECORDS_MAX:
            raise Unstorable(
                f"the {kind} {name!r} exceeds the limit of {_RECORDS_MAX} records; "
                "call wf.continue_as_new to start with an empty journal"
            )
        else:
            self._n_new_steps += kind == "step"

    def add(self, record: NewRecord) -> None:
        self.added.append((self.position, record))

    def new_records(self, steps: Iterable[tuple[int, str]]) -> list[NewRecord]:
        """Merges the event's finished steps, each with its position, into the finish order."""
        new = [(at, NewRecord(name, "step")) for at, name in steps if name not in self.records]
        return [record for _, record in sorted(new + self.added, key=lambda entry: entry[0])]

    def note_failure(self, name: str, is_cancellation: bool) -> None:
        self.is_shielded = True
        # The failure may skip the code that would have used a handle.
        self.unused = {name: entry for name, entry in self.unused.items() if entry[1]() is None}
        if is_cancellation:
            self.cancellation = "raised"
        else:
            self.unhandled.add(name)

    def end_shield(self) -> None:
        self.is_shielded = False
        self.recent_steps.clear()

    def check_awaited(self) -> None:
        self.check_handles()
        for name, (kind, operation) in self.unawaited.copy().items():
            if inspect.getcoroutinestate(operation) == inspect.CORO_CREATED:
                raise _never_awaited(kind, name)

    def check_handles(self, has_returned: bool = False) -> None:
        for name, (kind, handle) in self.unused.copy().items():
            if has_returned or handle() is None:
                raise _never_awaited(kind, name)


def check_outside_once(name: str, kind: str) -> None:
    if outer := current_once.get():
        raise Unstorable(f"the {kind} {name!r} is inside the once {outer!r}; move it out")


def check_kind(name: str, recorded: str, used: str) -> None:
    if recorded != used:
        raise Diverged(
            f"the name {name!r} was recorded as `{recorded}`, but is now used for `{used}`; "
            "give the new operation another name"
        )


def overlap(wait: str, other: str) -> Unstorable:
    return Unstorable(f"the wait {wait!r} overlaps {other}; finish all steps first, or use wf.join")


def repeated(name: str) -> Unstorable:
    return Unstorable(
        f"the name {name!r} is used twice; give each operation its own name, "
        "for example with a loop counter"
    )


def _never_awaited(kind: str, name: str) -> Unstorable:
    return Unstorable(f"the {kind} {name!r} was never awaited; add the missing `await`")
