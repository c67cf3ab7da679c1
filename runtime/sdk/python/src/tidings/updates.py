"""What a key's readers and watchers receive: changes and states."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Generic, Literal, TypeAlias

from pydantic import TypeAdapter

from ._values import adapter_of
from .maps import Value
from .state import State


@dataclass(frozen=True, slots=True)
class Change(Generic[Value]):
    """A change in a key's history.

    Attributes:
        number: Counts from 1, and survives trimming.
        position: A watch that begins `after` it continues with the next change.
        time: The time of the event whose handler appended the change.
    """

    number: int
    position: str
    time: datetime
    value: Value


@dataclass(frozen=True, slots=True)
class ChangeUpdate(Change[Value]):
    """The next change in a watched key's history."""

    kind: Literal["change"] = field(default="change", init=False)
    _adapter: TypeAdapter[Any] | None = field(default=None, repr=False, compare=False)

    def to_sse(self) -> str:
        """Returns a server-sent event whose ID is the position, and whose data is the value."""
        return _sse_of(self.kind, self.position, self.value, self._adapter)


@dataclass(frozen=True, slots=True)
class _WithState(Generic[State]):
    number: int
    position: str
    state: State | None
    kind: str = field(init=False)
    _adapter: TypeAdapter[Any] | None = field(default=None, repr=False, compare=False)

    def to_sse(self) -> str:
        """Returns a server-sent event whose ID is the position, and whose data is the state."""
        return _sse_of(self.kind, self.position, self.state, self._adapter)


@dataclass(frozen=True, slots=True)
class StateUpdate(_WithState[State]):
    """A watched key's latest state.

    Attributes:
        number: The last change that the state includes, or 0.
        position: A watch that begins `after` it continues with the next update.
        state: `None` if the key has no state.
    """

    kind: Literal["state"] = field(default="state", init=False)


@dataclass(frozen=True, slots=True)
class ResetUpdate(_WithState[State]):
    """Like a `StateUpdate`, for a watcher whose next change no longer exists.

    It was trimmed, deleted, erased or lost in a restore. Discard what you built from earlier ones.
    """

    kind: Literal["reset"] = field(default="reset", init=False)


Update: TypeAlias = ChangeUpdate[Value] | StateUpdate[State] | ResetUpdate[State]


def _sse_of(kind: str, position: str, value: object, adapter: TypeAdapter[Any] | None) -> str:
    if adapter is None or value is None:
        adapter = adapter_of(Any)
    data = adapter.dump_json(value, by_alias=True).decode()
    return f"event: {kind}\nid: {position}\ndata: {data}\n\n"
