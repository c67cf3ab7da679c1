"""A history is a key's numbered list of changes, which clients page through and watch."""

import sys
from collections.abc import AsyncGenerator, Callable, Generator
from typing import Any, Generic

from pydantic import TypeAdapter

from ._blocking_io import complete, iterate
from ._key_reader import KeyReader
from .errors import PlanError
from .maps import Value
from .state import State, StoredType
from .updates import Change, Update

_CHANGE_BYTES_MAX = 128 * 1024


class History(Generic[Value]):
    """Declares the history that each key of a stateful service keeps alongside its state.

    Example:
        BIDS = tidings.History(Bid, keep=1000)

        @auctions.on
        async def place(bid: Bid, cx: tidings.Cx[Auction]) -> None:
            cx.state.cents = bid.cents
            cx.append(BIDS, bid)

    A key has one history, which counts as one of its 16 maps, and is deleted with its state.

    Args:
        change_type: Any type that Pydantic supports. Changes are validated like state.
        keep: How many of the newest changes to keep. The default is all.
        version: As for the state of a `Service`. Each change records the version that wrote it.
        upgrade: Migrates a change, given its old version and decoded JSON.
    """

    def __init__(
        self,
        change_type: type[Value],
        *,
        keep: int | None = None,
        version: int = 1,
        upgrade: Callable[[int, Any], Value] | None = None,
    ) -> None:
        if keep is not None and (type(keep) is not int or keep < 1):
            raise PlanError(f"keep is {keep!r}, but must be a positive integer, or None for all")
        self.keep = keep
        self._changes = StoredType(
            TypeAdapter(change_type), version, upgrade, "change", bytes_max=_CHANGE_BYTES_MAX
        )


class HistoryReader(Generic[Value, State]):
    """Reads and watches one key's history. Returned by `AsyncClient.history`.

    A change or state that has a newer version or does not match its type raises `UnreadableState`.
    """

    def __init__(self, history: History[Value], open_key: Callable[[], KeyReader]) -> None:
        self._changes = history._changes
        # A blocking client has other connections after a fork, so each read asks for them.
        self._open_key = open_key

    async def range(
        self,
        *,
        after: int | None = None,
        before: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[Change[Value]]:
        """Returns the changes between two exclusive numbers: `range(reverse=True, limit=20)`."""
        if limit is not None and limit < 0:
            raise ValueError("the limit of a range must not be negative")
        key, changes = self._open_key(), list[Change[Value]]()
        n_wanted = sys.maxsize if limit is None else limit
        while len(changes) < n_wanted:
            page = await key.read_changes(after, before, reverse, n_wanted - len(changes))
            changes += (key.decode_change(self._changes, stored) for stored in page.changes)
            if not page.more:
                break
            if reverse:
                before = changes[-1].number
            else:
                after = changes[-1].number
        return changes

    async def state_at(self, number: int) -> State | None:
        """Returns the state that was committed together with a change, or `None` if there was none.

        Raises `Refused` with the status 404 if the history does not have that change.
        """
        state: State | None = await self._open_key().read_past_state(number)
        return state

    def watch(self, *, after: str | int | None = None) -> AsyncGenerator[Update[Value, State]]:
        """Yields the current state, and then each change once and in order.

        Example:
            async for update in client.history(auctions, "7", BIDS).watch():
                if update.kind == "change":
                    print(update.number, update.value)

        Whenever the watcher has caught up, it also receives the latest state, if that has changed.
        To resume, pass a `position`, a change's number, or a browser's `Last-Event-ID` as `after`.

        A watch outlasts any outage, and ends when you leave the loop or close the client. It raises
        `Refused` for a request that can never succeed.
        """
        return self._open_key().watch(after, self._changes)


class BlockingHistoryReader(Generic[Value, State]):
    """A `HistoryReader` whose methods block. Returned by `Client.history`."""

    def __init__(self, reader: HistoryReader[Value, State]) -> None:
        self._reader = reader

    def range(
        self,
        *,
        after: int | None = None,
        before: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[Change[Value]]:
        """Returns the changes between two exclusive numbers."""
        return complete(
            self._reader.range(after=after, before=before, reverse=reverse, limit=limit)
        )

    def state_at(self, number: int) -> State | None:
        """Returns the state that was committed with a change; see `HistoryReader.state_at`."""
        return complete(self._reader.state_at(number))

    def watch(self, *, after: str | int | None = None) -> Generator[Update[Value, State]]:
        """Yields the current state, and then each change; see `HistoryReader.watch`."""
        yield from iterate(self._reader.watch(after=after))
