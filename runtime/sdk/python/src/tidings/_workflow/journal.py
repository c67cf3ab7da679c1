"""One generation's records, which are stored as a tail, pages and chunks."""

from collections.abc import Iterable, Iterator

from msgspec import Raw
from msgspec.structs import replace

from .._wire import Entry, EntryQuery
from ..failure import Unstorable
from .draft import Draft, encode
from .format import (
    CHUNK_BYTES,
    INLINE_TOTAL_BYTES_MAX,
    INLINE_VALUE_BYTES_MAX,
    JOURNAL_MAP,
    PAGE_BYTES_MAX,
    TAIL_BYTES_MAX,
    Chunks,
    Record,
    Run,
    Value,
    padded,
    token_of,
)


class Journal:
    """New values stay inline until `append` decides where to store them."""

    def __init__(self, draft: Draft, run: Run) -> None:
        self.records: dict[str, Record] = {}
        # The size of all pages and chunks, including the new ones.
        self.n_bytes = 0
        self._draft = draft
        self._run = run
        self._prefix = run.journal_prefix
        self._stored: dict[str, Entry] | None = None
        self._n_pages = 0
        self._n_inlined_bytes = 0

    async def load(self) -> None:
        if self._run.has_journal:
            for name, entry in (await self._read()).items():
                if name.startswith(f"{self._prefix}p"):
                    self._n_pages += 1
                    self.records |= {it.name: it for it in self._draft.decode(entry, list[Record])}
        self.records |= {it.name: it for it in self._run.tail}

    def json_of(self, value: Value | None) -> bytes:
        if value is None:
            return b"null"
        if value.chunks is None:
            return (value.json or "").encode()
        stored, names = self._stored or {}, self._names_of(value.chunks)
        if missing := [name for name in names if name not in stored]:
            raise Unstorable(f"the journal entry {missing[0]} is missing; force a cancellation")
        return b"".join(self._draft.decode(stored[name], bytes) for name in names)

    async def append(self, records: Iterable[Record] = ()) -> None:
        """Also moves a large input into chunks. The caller must then store the run."""
        run = self._run
        run.input = await self._place(run.input)
        for record in records:
            run.tail.append(replace(record, value=record.value and await self._place(record.value)))
        if (n_bytes := len(encode(run.tail))) > TAIL_BYTES_MAX:
            for page in _paginate(run.tail):
                self._draft.set(JOURNAL_MAP, f"{self._prefix}p{padded(self._n_pages)}", page)
                self._n_pages += 1
            self.n_bytes += n_bytes
            run.tail, run.has_journal = [], True

    async def _place(self, value: Value) -> Value:
        if value.json is None:
            return value
        json = value.json.encode()
        if len(json) <= INLINE_VALUE_BYTES_MAX and self._n_inlined_bytes < INLINE_TOTAL_BYTES_MAX:
            self._n_inlined_bytes += len(json)
            return value
        # A checkpoint may have stored chunks that the run does not mention yet.
        stored, chunks = await self._read(), Chunks(token_of(value.json), len(json))
        for number, name in enumerate(self._names_of(chunks)):
            if name not in stored and name not in self._draft.chunks:
                chunk = encode(json[number * CHUNK_BYTES : (number + 1) * CHUNK_BYTES])
                self._draft.chunks[name] = chunk
                self.n_bytes += len(chunk)
        self._run.has_journal = True
        return Value(chunks=chunks)

    async def _read(self) -> dict[str, Entry]:
        if self._stored is None:
            entries = await self._draft.range(JOURNAL_MAP, EntryQuery(prefix=self._prefix))
            self._stored = {entry.name: entry for entry in entries}
            self.n_bytes += sum(len(entry.value) for entry in entries)
        return self._stored

    def _names_of(self, chunks: Chunks) -> list[str]:
        starts = range(0, chunks.bytes, CHUNK_BYTES)
        return [f"{self._prefix}v{chunks.hash}{padded(it // CHUNK_BYTES)}" for it in starts]


def value_of(json: bytes) -> Value | None:
    return None if json in (b"", b"null") else Value(json.decode())


def _paginate(records: list[Record]) -> Iterator[list[Raw]]:
    page: list[Raw] = []
    n_bytes = 0
    for encoded in map(encode, records):
        if page and n_bytes + len(encoded) + len("[]") > PAGE_BYTES_MAX:
            yield page
            page, n_bytes = [], 0
        page.append(Raw(encoded))
        n_bytes += len(encoded) + len(",")
    yield page
