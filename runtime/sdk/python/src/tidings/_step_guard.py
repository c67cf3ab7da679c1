"""Keeps steps away from what commits with the ack, because a replay would lose their writes.

Methods and SQL statements are intercepted. Changes to mutable objects are found by comparison:

- Inside a step, `cx.state` is a private copy, which is compared when the call ends.
- The handler may also pass its own reference to the state or to a session. Those objects are
  compared whenever the call resumes and yields, so concurrent tasks are not blamed.
- The call's own tasks and threads run while it waits. So the state is also compared across the
  whole call, unless there is a sign that handler code ran meanwhile.
"""

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator
from copy import deepcopy
from typing import Any, TypeAlias

from pydantic_core import to_json

from ._step_attempt import Frame, current_frame
from .failure import Unstorable

CHANGES_STATE = "changes the state"
USES_TRANSACTION = "uses the inbox transaction"
_CONCURRENT_ADVICE = "; if concurrent handler code made the change, let it write through cx.state"

# Maps a forbidden action to a value that the action would change.
Snapshot: TypeAlias = dict[str, object]


def reject(frame: Frame, action: str, advice: str = "") -> Unstorable:
    """Suspends the attempt, even if the call catches the returned error."""
    error = Unstorable(
        f"the step {frame.name!r} {action}, which is not allowed inside a step, because a retry "
        f"replays only the step's result; do that before or after the step{advice}"
    )
    frame.attempt.suspend(error)
    return error


def check_transaction_use() -> None:
    """Raises `Unstorable` inside a step."""
    if (frame := current_frame.get()) and not frame.attempt.has_ended:
        raise reject(frame, USES_TRANSACTION)


def snapshot_of(state: object, db: object) -> Snapshot:
    snapshot: Snapshot = {CHANGES_STATE: _fingerprint(state)}
    session: Any = db
    # A SQLAlchemy session keeps its changes in memory until it flushes.
    if hasattr(type(db), "dirty"):
        snapshot[USES_TRANSACTION] = [
            {id(row): list(map(id, vars(row).values())) for row in rows}
            for rows in (session.new, session.dirty, session.deleted)
        ]
    return snapshot


class Guard:
    """`snapshot` covers the objects that only the current thread can have changed.

    It is `None` for a handler with neither state nor a transaction.
    """

    def __init__(self, snapshot: Callable[[], Snapshot] | None) -> None:
        self._snapshot = snapshot
        self._copies: dict[Frame, tuple[object, bytes | None]] = {}
        self._n_handler_turns = 0

    def note_handler_code(self) -> None:
        """Handler code runs beside the current calls, and may change the state."""
        self._n_handler_turns += 1

    def close(self) -> None:
        """Breaks the reference cycle with the context, so that payloads are freed immediately."""
        self._snapshot = None

    def copy_of_state(self, frame: Frame, state: object) -> Any:
        if frame not in self._copies:
            copy = deepcopy(state)
            self._copies.setdefault(frame, (copy, _fingerprint(copy)))
        return self._copies[frame][0]

    def check_copy(self, frame: Frame) -> None:
        if frame in self._copies:
            copy, before = self._copies.pop(frame)
            if _fingerprint(copy) != before:
                reject(frame, CHANGES_STATE)

    def call(self, frame: Frame, function: Callable[[Any], object], argument: object) -> object:
        if (snapshot := self._snapshot) is None:
            return function(argument)
        before = snapshot()
        try:
            return function(argument)
        finally:
            for action, value in snapshot().items():
                if before.get(action, value) != value:
                    reject(frame, action)

    def wait(self, frame: Frame, awaitable: Awaitable[object]) -> Awaitable[object]:
        return awaitable if self._snapshot is None else self._watch(frame, awaitable)

    @types.coroutine
    def _watch(self, frame: Frame, awaitable: Awaitable[object]) -> Generator[Any, Any, object]:
        coroutine = _await(awaitable)
        thrown: BaseException | None = None
        before, n_turns = self._state(), self._n_handler_turns
        is_accountable = frame.attempt.is_handler(frame.lineage[0].task)
        while True:
            resume = coroutine.send if thrown is None else coroutine.throw
            try:
                awaited = self.call(frame, resume, thrown)
            except StopIteration as end:
                is_alone = is_accountable and n_turns == self._n_handler_turns
                if is_alone and before and self._state() not in (before, None):
                    reject(frame, CHANGES_STATE, _CONCURRENT_ADVICE)
                return end.value
            finally:
                thrown = None
            is_accountable = is_accountable or waits_for_thread(coroutine)
            try:
                yield awaited
            except BaseException as error:
                thrown = error

    def _state(self) -> object:
        return self._snapshot().get(CHANGES_STATE) if self._snapshot else None


def waits_for_thread(awaitable: object) -> bool:
    """Whether a coroutine is suspended in `asyncio.to_thread`."""
    while isinstance(awaitable, types.CoroutineType):
        if awaitable.cr_code is asyncio.to_thread.__code__:
            return True
        awaitable = awaitable.cr_await
    return False


async def _await(awaitable: Awaitable[object]) -> object:
    return await awaitable


def _fingerprint(state: object) -> bytes | None:
    try:
        return to_json(state, round_trip=True, serialize_unknown=True, bytes_mode="hex")
    except ValueError:
        # The ack reports a state that cannot be encoded.
        return None
