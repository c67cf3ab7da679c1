"""A client's requests for one key's changes, past states and updates."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol
from urllib.parse import urlencode

from msgspec import Raw
from pydantic import TypeAdapter

from ._protocol import PAGE_ITEMS_MAX
from ._transport import Body
from ._watchers import Watchers
from ._wire import ChangePage, PastState, StoredChange, StoredState, UpdateItem
from .errors import UnreadableState
from .state import StoredType
from .updates import Change, ChangeUpdate, ResetUpdate, StateUpdate, Update


class _Request(Protocol):
    def __call__(
        self, method: str, path: str, body: bytes | None, expected: type[Body]
    ) -> Awaitable[Body]: ...


@dataclass(frozen=True, slots=True)
class KeyReader:
    """`route` is the path of the service's state. Without a `state_adapter`, that is plain JSON."""

    route: str
    key: str
    request: _Request
    watchers: Watchers
    state_adapter: TypeAdapter[Any] | None
    decode_state: Callable[[int, Raw], Any]

    async def read_changes(
        self, after: int | None, before: int | None, reverse: bool, limit: int
    ) -> ChangePage:
        limit = min(limit, PAGE_ITEMS_MAX)
        path = self._path("history", after=after, before=before, reverse=reverse, limit=limit)
        return await self.request("GET", path, None, ChangePage)

    async def read_past_state(self, number: int) -> Any:
        past = await self.request("GET", self._path(f"history/{number:d}"), None, PastState)
        return self._state_of(past.state)

    async def watch(
        self, after: str | int | None, changes: StoredType | None
    ) -> AsyncGenerator[Any]:
        """Yields each `Update`. Without a type for the `changes`, there are only states."""
        # A browser's first request has no `Last-Event-ID`, which some frameworks make an empty one.
        position = None if after == "" else after
        async with self.watchers.join() as poll:
            while page := await poll(self._path("updates", after=position, only_state=not changes)):
                for item in page.updates:
                    position = item.position
                    if update := self._decode_update(item, changes):
                        yield update

    @staticmethod
    def decode_change(changes: StoredType, stored: StoredChange) -> Change[Any]:
        try:
            value = changes.decode(stored.version, bytes(stored.value))
        except UnreadableState as error:
            raise UnreadableState(f"at number {stored.number} in the history, {error}") from None
        return Change(stored.number, stored.position, datetime.fromisoformat(stored.time), value)

    def _decode_update(
        self, item: UpdateItem, changes: StoredType | None
    ) -> Update[Any, Any] | None:
        """`None` for a kind that only a newer node knows."""
        if item.kind == "change" and item.change and changes:
            change = self.decode_change(changes, item.change)
            return ChangeUpdate(
                item.number, item.position, change.time, change.value, changes.adapter
            )
        if item.kind in ("state", "reset"):
            kind = StateUpdate if item.kind == "state" else ResetUpdate
            return kind(item.number, item.position, self._state_of(item.state), self.state_adapter)
        return None

    def _state_of(self, stored: StoredState | None) -> Any:
        return self.decode_state(stored.version, stored.value) if stored else None

    def _path(self, resource: str, **fields: str | int | None) -> str:
        query = {
            name: str(value).lower() if isinstance(value, bool) else value
            for name, value in fields.items()
            if value is not None
        }
        return f"{self.route}/{resource}?{urlencode({'key': self.key, **query})}"
