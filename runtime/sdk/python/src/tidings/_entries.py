"""Reads the entries of one map, with writes laid over those in the store.

The store may commit some of these writes between two requests. That changes no result, because a
stored entry never counts if a write has its name.
"""

from collections import ChainMap
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TypeAlias

from msgspec.structs import replace

from ._protocol import PAGE_ITEMS_MAX
from ._wire import Entry, EntryPage, EntryQuery

Fetch: TypeAlias = Callable[[EntryQuery], Awaitable[EntryPage]]
# The new entry of each name. `None` removes the entry.
Writes: TypeAlias = Mapping[str, Entry | None]
# Maps a range's start, end, prefix and direction to the last name that a read can skip, because
# writes hide all stored entries up to it. Draining a map then never fetches them again.
Skips: TypeAlias = dict[tuple[str | None, str | None, str | None, bool], str]


@dataclass(frozen=True, slots=True)
class Entries:
    """One map of one key, whose names are texts and whose values are JSON.

    Attributes:
        fetch: Reads a page. It is `None` if no stored entry counts.
        n_stored: The number of entries before the writes, if it is known.
    """

    fetch: Fetch | None
    writes: Writes = field(default_factory=dict)
    n_stored: int | None = None
    skips: Skips = field(default_factory=dict)

    async def get(self, names: Iterable[str]) -> list[Entry]:
        """The entries that exist, in the order of the names."""
        found = {name: self.writes.get(name) for name in names}
        unwritten = [name for name in found if name not in self.writes]
        for page in await self._read_names(unwritten):
            found |= {entry.name: entry for entry in page.entries}
        return [entry for entry in found.values() if entry]

    async def range(self, query: EntryQuery) -> list[Entry]:
        """The first `limit` entries, or all of them, however many pages they take."""
        writes = self._snapshot()
        written = [entry for entry in filter(None, writes.values()) if _selects(query, entry.name)]
        entries = await self._read_range(query, writes) + written
        # The order of code points is the order of their UTF-8 bytes.
        entries.sort(key=attrgetter("name"), reverse=query.reverse)
        return entries[: query.limit]

    async def count(self) -> int:
        writes = self._snapshot()
        n_set = sum(entry is not None for entry in writes.values())
        if self.fetch is None:
            return n_set
        if not writes:
            return self.n_stored or (await self.fetch(EntryQuery(limit=1))).count
        while True:
            pages = await self._read_names(list(writes))
            # The pages must show one moment. A run commits only a few times, so this loop ends.
            if all(page.revision == pages[0].revision for page in pages):
                return pages[0].count - sum(len(page.entries) for page in pages) + n_set

    def _snapshot(self) -> Writes:
        # Merging the layers is many times faster than iterating over a ChainMap.
        layers = self.writes.maps if isinstance(self.writes, ChainMap) else [self.writes]
        merged: dict[str, Entry | None] = {}
        for layer in reversed(layers):
            merged.update(layer)
        return merged

    async def _read_names(self, names: list[str]) -> list[EntryPage]:
        pages = []
        while self.fetch and names:
            asked = names[:PAGE_ITEMS_MAX]
            page = await self.fetch(EntryQuery(names=asked))
            n_read = asked.index(page.entries[-1].name) + 1 if page.more else len(asked)
            names = names[n_read:]
            pages.append(page)
        return pages

    async def _read_range(self, query: EntryQuery, writes: Writes) -> list[Entry]:
        entries: list[Entry] = []
        limit = query.limit
        bounds = (query.start, query.to, query.prefix, query.reverse)
        if bounds in self.skips:
            query = _after(query, self.skips[bounds])
            # Usually, only the previous read's entries have been removed since.
            n_hidden = limit or 0
        else:
            n_hidden = sum(_selects(query, name) for name in writes)
        while self.fetch and (limit is None or len(entries) < limit):
            n_wanted = PAGE_ITEMS_MAX if limit is None else limit - len(entries) + n_hidden
            page = await self.fetch(replace(query, limit=min(n_wanted, PAGE_ITEMS_MAX)))
            for entry in page.entries:
                if entry.name not in writes:
                    entries.append(entry)
                elif not entries:
                    self.skips[bounds] = entry.name
            if not page.more:
                break
            query = _after(query, page.entries[-1].name)
            n_hidden *= 2
        return entries


def _after(query: EntryQuery, name: str) -> EntryQuery:
    return replace(query, to=name) if query.reverse else replace(query, start=name + "\0")


def _selects(query: EntryQuery, name: str) -> bool:
    is_before_end = query.to is None or name < query.to
    return is_before_end and name >= (query.start or "") and name.startswith(query.prefix or "")
