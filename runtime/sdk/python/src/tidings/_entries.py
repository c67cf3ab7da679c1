"""Reads the entries of one map, with writes laid over those in the store.

The store may commit some of these writes between two requests. That changes no result, because a
stored entry never counts if a write has its name.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TypeAlias

from msgspec.structs import replace

from ._wire import PAGE_ITEMS_MAX, Entry, EntryPage, EntryQuery

Fetch: TypeAlias = Callable[[EntryQuery], Awaitable[EntryPage]]
# The new entry of each name. `None` removes the entry.
Writes: TypeAlias = Mapping[str, Entry | None]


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

    async def get(self, names: Iterable[str]) -> list[Entry]:
        """The entries that exist, in the order of the names."""
        found = {name: self.writes.get(name) for name in names}
        unwritten = [name for name in found if name not in self.writes]
        for page in await self._read_names(unwritten):
            found |= {entry.name: entry for entry in page.entries}
        return [entry for entry in found.values() if entry]

    async def range(self, query: EntryQuery) -> list[Entry]:
        """The first `limit` entries, or all of them, however many pages they take."""
        writes = {name: entry for name, entry in self.writes.items() if _selects(query, name)}
        entries = await self._read_range(query, writes) + [it for it in writes.values() if it]
        # The order of code points is the order of their UTF-8 bytes.
        entries.sort(key=attrgetter("name"), reverse=query.reverse)
        return entries[: query.limit]

    async def count(self) -> int:
        writes = dict(self.writes)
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
        while self.fetch and (limit is None or len(entries) < limit):
            n_wanted = PAGE_ITEMS_MAX if limit is None else limit - len(entries) + len(writes)
            page = await self.fetch(replace(query, limit=min(n_wanted, PAGE_ITEMS_MAX)))
            entries += [entry for entry in page.entries if entry.name not in writes]
            if not page.more:
                break
            last = page.entries[-1].name
            query = replace(query, to=last) if query.reverse else replace(query, start=last + "\0")
        return entries


def _selects(query: EntryQuery, name: str) -> bool:
    is_before_end = query.to is None or name < query.to
    return is_before_end and name >= (query.start or "") and name.startswith(query.prefix or "")
