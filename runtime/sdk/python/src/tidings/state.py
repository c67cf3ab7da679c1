"""The type of a service's keyed state, with its version and its migration."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic

from pydantic import TypeAdapter
from typing_extensions import TypeVar

from .errors import UnreadableState
from .failure import Fatal, describe

State = TypeVar("State", default=Any)


@dataclass(frozen=True, slots=True)
class StateType(Generic[State]):
    """Converts between the stored JSON of a state and its value."""

    adapter: TypeAdapter[State]
    initial: Callable[[], State]
    version: int
    upgrade: Callable[[int, Any], State] | None

    def decode(self, version: int, stored: bytes) -> State:
        """The value of a stored state. Raises `UnreadableState`."""
        if self.version < version:
            raise UnreadableState(
                f"the state has version {version}, "
                f"and this process knows only versions up to {self.version}"
            )
        try:
            if version < self.version and self.upgrade:
                return self.adapter.validate_python(self.upgrade(version, json.loads(stored)))
            state = self.adapter.validate_json(stored)
            if version < self.version:
                _check_fields_kept(json.loads(stored), json.loads(self.encode(state)), "state")
            return state
        except Exception as error:
            raise UnreadableState(
                f"the state has version {version} and cannot be decoded: {describe(error)}"
            ) from error

    def encode(self, state: State, readable: bytes = b"") -> bytes:
        """The JSON of a state. Raises `Fatal` rather than block a key with an unreadable state."""
        try:
            encoded = self.adapter.dump_json(state, by_alias=True, round_trip=True, warnings=False)
            if encoded != readable:
                self.adapter.validate_json(encoded)
        except ValueError as error:
            raise Fatal("the new state cannot be encoded") from error
        return encoded


def _check_fields_kept(old: object, new: object, path: str) -> None:
    """Pydantic ignores unknown fields, so a renamed field would silently get its default."""
    if isinstance(old, list) and isinstance(new, list):
        for index, (before, after) in enumerate(zip(old, new, strict=False)):
            _check_fields_kept(before, after, f"{path}.{index}")
    elif isinstance(old, dict) and isinstance(new, dict):
        for name, before in old.items():
            if name not in new:
                raise ValueError(f"{path}.{name} would be lost, so the service needs `upgrade`")
            _check_fields_kept(before, new[name], f"{path}.{name}")
