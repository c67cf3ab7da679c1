"""The types of states, entries and changes, with their versions and their migrations."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic

from pydantic import TypeAdapter
from typing_extensions import TypeVar

from . import _unknown_fields
from ._exact_texts import ExactTexts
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

    def warnings(self, subject: str) -> list[str]:
        """A text for each unknown field that has a value."""
        return [
            f"{subject} has the field {path[-1]}, which this version does not know "
            "and keeps; that is expected after a rollback; "
            "if the field was renamed, raise `version` and convert it in `upgrade`"
            for path, value in (self.unknown or {}).items()
            if value is not None
        ]


@dataclass(slots=True)
class Change(Generic[State]):
    """The state after a call.

    Attributes:
        stored: The JSON to store, or `None` if nothing has changed.
        following: The copy that the check has read back, if the next call can take it.
    """

    stored: bytes | None
    following: Loaded[State] | None


@dataclass(frozen=True, slots=True)
class StoredType(Generic[State]):
    """Converts between stored JSON and its value. `noun` is `state`, `entry` or `change`."""

    adapter: TypeAdapter[State]
    version: int
    upgrade: Callable[[int, Any], State] | None
    noun: str
    bytes_max: int = field(default=_STATE_BYTES_MAX, kw_only=True)
    _exact: ExactTexts = field(default_factory=ExactTexts, init=False, repr=False, compare=False)

    def load(self, version: int, stored: bytes) -> Loaded[State]:
        """Decodes a stored value. Raises `UnreadableState`."""
        if version > self.version:
            raise UnreadableState(
                f"the {self.noun} has version {version}, "
                f"but this process only supports versions up to {self.version}"
            )
        try:
            state = self._read(version, stored)
            if version == self.version and stored in self._exact:
                return Loaded(state, stored)
            known = self._dump(state)
            if known == stored:
                if version == self.version:
                    self._exact.add(stored)
                return Loaded(state, known)
            unknown = self._fields_to_keep(version, stored, known)
            # A default or `upgrade` may make up a value, such as an id, which must then be stored.
            is_repeatable = self._dump(self._read(version, stored)) == known
            return Loaded(state, known if is_repeatable else None, unknown)
        except Exception as error:
            raise UnreadableState(
                f"the {self.noun} has version {version} and cannot be decoded: {describe(error)}"
            ) from error

    def decode(self, version: int, stored: bytes) -> State:
        """A stored value. Raises `UnreadableState`."""
        return self.load(version, stored).state

    def encode(self, value: State, unknown: UnknownFields | None) -> bytes:
        """The JSON to store, whatever is stored now. Raises `Unstorable`."""
        stored = self.encode_change(value, Loaded(value, None, unknown)).stored
        assert stored is not None
        return stored

    def encode_change(self, state: State, before: Loaded[State]) -> Change[State]:
        """Raises `Unstorable` if the next call would get another value, or none at all."""
        try:
            known = self._dump(state)
            stored = _unknown_fields.add_to(known, before.unknown) if before.unknown else known
            copy = self.adapter.validate_json(stored)
            # This also finds a change that the JSON does not show.
            check_same(state, copy, self.noun)
        except ValueError as error:
            raise Unstorable(f"the new {self.noun} cannot be encoded") from error
        # Unknown fields end with their objects, so only the stored JSON shows which are left.
        following = None if before.unknown else Loaded(copy, known)
        if known == before.unchanged:
            return Change(None, following)
        if len(stored) > self.bytes_max:
            raise Unstorable(
                f"the new {self.noun} has {len(stored)} bytes; the limit is {self.bytes_max}"
            )
        return Change(stored, following)

    def _dump(self, state: State) -> bytes:
        return dump_typed(self.adapter.serializer, state, self.noun, round_trip=True)

    def _read(self, version: int, stored: bytes) -> State:
        if version < self.version and self.upgrade:
            return self.adapter.validate_python(self.upgrade(version, json.loads(stored)))
        return self.adapter.validate_json(stored)

    def _fields_to_keep(self, version: int, stored: bytes, known: bytes) -> UnknownFields | None:
        if version == self.version:
            return _unknown_fields.find_keepable(self.adapter, stored, known, self.noun)
        if not self.upgrade and (lost := _unknown_fields.find(self.adapter, stored, known)):
            path = _unknown_fields.text_of(self.noun, next(iter(lost)))
            raise ValueError(f"{path} would be lost, so the {self.noun} needs `upgrade`")
        return None


@dataclass(frozen=True, slots=True)
class StateType(StoredType[State]):
    """The type of a service's state, which each key has from its first event on."""

    initial: Callable[[], State]

    def load_initial(self) -> Loaded[State]:
        """The state of a new key. `initial` may return the same object each time."""
        state = self.adapter.validate_json(self._dump(self.initial()))
        return Loaded(state, self._dump(state))
