"""The type of a service's keyed state, with its version and its migration."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic

from pydantic import TypeAdapter
from typing_extensions import TypeVar

from . import _unknown_fields
from ._unknown_fields import UnknownFields
from ._values import check_same, dump_typed
from .errors import UnreadableState
from .failure import Unstorable, describe

State = TypeVar("State", default=Any)

_STATE_BYTES_MAX = 256 * 1024


@dataclass(slots=True)
class Loaded(Generic[State]):
    """The state of a key for one handler call.

    Attributes:
        state: The call's own copy of the value.
        unchanged: The JSON that need not be stored, because the next call gets the same value.
        unknown: The stored fields that the type does not have, and that are written back.
    """

    state: State
    unchanged: bytes | None
    unknown: UnknownFields | None = None


@dataclass(frozen=True, slots=True)
class StateType(Generic[State]):
    """Converts between the stored JSON of a state and its value."""

    adapter: TypeAdapter[State]
    initial: Callable[[], State]
    version: int
    upgrade: Callable[[int, Any], State] | None

    def load_initial(self) -> Loaded[State]:
        """The state of a new key. `initial` may return the same object each time."""
        state = self.adapter.validate_json(self._dump(self.initial()))
        return Loaded(state, self._dump(state))

    def load(self, version: int, stored: bytes) -> Loaded[State]:
        """Decodes a stored state. Raises `UnreadableState`."""
        if version > self.version:
            raise UnreadableState(
                f"the state has version {version}, "
                f"and this process knows only versions up to {self.version}"
            )
        try:
            state = self._read(version, stored)
            known = self._dump(state)
            if known == stored:
                return Loaded(state, known)
            unknown = self._fields_to_keep(version, stored, known)
            # A default or `upgrade` may make up a value, such as an id, which must then be stored.
            is_repeatable = self._dump(self._read(version, stored)) == known
            return Loaded(state, known if is_repeatable else None, unknown)
        except Exception as error:
            raise UnreadableState(
                f"the state has version {version} and cannot be decoded: {describe(error)}"
            ) from error

    def decode(self, version: int, stored: bytes) -> State:
        """The value of a stored state. Raises `UnreadableState`."""
        return self.load(version, stored).state

    def encode_change(self, state: State, before: Loaded[State]) -> bytes | None:
        """The JSON to store, or `None` if nothing has changed.

        Raises `Unstorable` if the next call would get another value, or none at all.
        """
        try:
            known = self._dump(state)
            stored = _unknown_fields.add_to(known, before.unknown) if before.unknown else known
            # This also finds a change that the JSON does not show.
            check_same(state, self.adapter.validate_json(stored), "state")
        except ValueError as error:
            raise Unstorable("the new state cannot be encoded") from error
        if known == before.unchanged:
            return None
        if len(stored) > _STATE_BYTES_MAX:
            raise Unstorable(
                f"the new state has {len(stored)} bytes; the limit is {_STATE_BYTES_MAX}"
            )
        return stored

    def _dump(self, state: State) -> bytes:
        return dump_typed(self.adapter.serializer, state, "state", round_trip=True)

    def _read(self, version: int, stored: bytes) -> State:
        if version < self.version and self.upgrade:
            return self.adapter.validate_python(self.upgrade(version, json.loads(stored)))
        return self.adapter.validate_json(stored)

    def _fields_to_keep(self, version: int, stored: bytes, known: bytes) -> UnknownFields | None:
        if version == self.version:
            return _unknown_fields.find_keepable(self.adapter, stored, known)
        if not self.upgrade and (lost := _unknown_fields.find(self.adapter, stored, known)):
            field = _unknown_fields.text_of(next(iter(lost)))
            raise ValueError(f"{field} would be lost, so the service needs `upgrade`")
        return None
