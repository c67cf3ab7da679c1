"""One event's view of its key's reserved maps, and the writes and replies that its ack commits."""

from functools import partial
from typing import TypeVar

import msgspec
from msgspec import Raw

from .._entries import Entries
from .._row import MapDraft, Row
from .._step_attempt import running_loop
from .._wire import (
    ABSENT,
    Entry,
    EntryPage,
    EntryQuery,
    MapWrites,
    Outcome,
    ReplyFailure,
    ReplyLater,
    TicketReply,
)
from ..cx import Cx
from ..errors import UnreadableState
from .format import JOURNAL_MAP, REQUEST_MS_MAX

_Value = TypeVar("_Value")

# Work that can be split stops at this size, well below an ack's limit of 1 MiB.
SLICE_BYTES_MAX = 512 << 10
# An ack that would exceed this size stores its chunks first.
_ACK_BYTES_MAX = 896 << 10
# What a write costs besides its key, name and value.
_WRITE_OVERHEAD_BYTES = 32
_VERSION = 1
_TOO_MANY_REPLIES = ReplyFailure(
    "failed", "the run completed, but too many callers awaited its large result; fetch it by its ID"
)

encode = msgspec.json.Encoder().encode


class Draft:
    """It is separate from the context's own drafts, so `cx.delete_state` cannot discard it."""

    def __init__(self, cx: Cx, row: Row) -> None:
        self.cx = cx
        # The delays in milliseconds. `None` cancels a timer.
        self.timers: dict[str, int | None] = {}
        # The journal chunks that are not stored yet, by entry name.
        self.chunks: dict[str, bytes] = {}
        # Commits only the map writes, and asks for the event again.
        self.is_checkpoint = False
        # The ticket of the handled event's caller.
        self.ticket: str | None = None
        if (event := cx._delivery).wants_reply and event.ticket:
            self.ticket = f"{event.ticket}.{event.asked_ms + REQUEST_MS_MAX}"
        self._row = row
        self._maps: dict[str, MapDraft] = {}

    def now_ms(self) -> int:
        return round(self.cx.now().timestamp() * 1000)

    async def get(self, map: str, name: str, kind: type[_Value]) -> _Value | None:
        with self.cx._reading():
            entries = _check_versions(map, await self._entries(map).get([name]))
        return self.decode(entries[0], kind) if entries else None

    async def range(self, map: str, query: EntryQuery) -> list[Entry]:
        with self.cx._reading():
            return _check_versions(map, await self._entries(map).range(query))

    async def items(
        self, map: str, kind: type[_Value], limit: int | None = None
    ) -> dict[str, _Value]:
        entries = await self.range(map, EntryQuery(limit=limit))
        return {entry.name: self.decode(entry, kind) for entry in entries}

    async def count(self, map: str) -> int:
        with self.cx._reading():
            return await self._entries(map).count()

    def decode(self, entry: Entry, kind: type[_Value]) -> _Value:
        try:
            return msgspec.json.decode(entry.value, type=kind)
        except msgspec.DecodeError as error:
            reason = f"cannot decode the workflow entry {entry.name!r}: {error}"
            raise self.cx._fail_read(UnreadableState(reason)) from None

    def set(self, map: str, name: str, value: object) -> None:
        self._draft_of(map).writes[name] = Entry(name, _VERSION, Raw(encode(value)))

    def remove(self, map: str, name: str) -> None:
        self._draft_of(map).writes[name] = None

    def keep_caller_waiting(self) -> None:
        if self.ticket:
            self.cx._ack.reply_later = ReplyLater(REQUEST_MS_MAX)

    def is_expired(self, ticket: str) -> bool:
        deadline = ticket.rpartition(".")[2]
        return deadline.isdigit() and int(deadline) <= self.now_ms()

    def answer(self, ticket: str | None, answer: Raw | ReplyFailure) -> None:
        """Does nothing if nobody waits."""
        if ticket is None:
            return
        ack = self.cx._ack
        reply = answer if isinstance(answer, Raw) else None
        failure = None if isinstance(answer, Raw) else answer
        if ticket == self.ticket:
            ack.reply, ack.reply_failure, ack.reply_later = reply, failure, None
        elif not self.is_expired(ticket):
            ack.ticket_replies = ack.ticket_replies or []
            ack.ticket_replies.append(TicketReply(ticket, reply or ABSENT, failure))

    def answer_all(self, tickets: list[str], answer: Raw | ReplyFailure) -> None:
        n_bytes = len(answer) if isinstance(answer, Raw) else 0
        for count, ticket in enumerate(tickets, 1):
            self.answer(ticket, answer if count * n_bytes <= SLICE_BYTES_MAX else _TOO_MANY_REPLIES)

    def outcome(self) -> Outcome:
        """Completes the context's ack, or replaces it with a checkpoint."""
        ack = self.cx._ack
        maps = {name: draft.to_wire() for name, draft in self._maps.items() if draft.writes}
        if self.is_checkpoint:
            return Outcome(ack.token, "checkpoint", maps=maps)
        maps |= ack.maps or {}
        ack.maps = maps or None
        for name, delay_ms in self.timers.items():
            if delay_ms is None:
                ack.cancel_timers = [*(ack.cancel_timers or ()), name]
            else:
                ack.timers = (ack.timers or {}) | {name: delay_ms}
        if not self.chunks:
            return ack
        overhead = len(self.cx.key.encode()) + _WRITE_OVERHEAD_BYTES
        n_writes = sum(len(it.set) + len(it.remove) for it in maps.values())
        capacity = _ACK_BYTES_MAX - len(encode(ack)) - n_writes * overhead
        chunks = self._first_chunks(capacity, overhead)
        if len(chunks) < len(self.chunks):
            writes = MapWrites(_VERSION, set=self._first_chunks(SLICE_BYTES_MAX, overhead))
            return Outcome(ack.token, "checkpoint", maps={JOURNAL_MAP: writes})
        maps.setdefault(JOURNAL_MAP, MapWrites(_VERSION)).set.update(chunks)
        return ack

    def _first_chunks(self, capacity: int, overhead: int) -> dict[str, Raw]:
        chunks = {}
        for name, chunk in self.chunks.items():
            capacity -= len(name) + len(chunk) + overhead
            if capacity < 0:
                break
            chunks[name] = Raw(chunk)
        return chunks

    def _draft_of(self, map: str) -> MapDraft:
        return self._maps.setdefault(map, MapDraft())

    def _entries(self, map: str) -> Entries:
        return self._row.entries(map, self._draft_of(map), False, partial(self._fetch, map))

    async def _fetch(self, map: str, query: EntryQuery) -> EntryPage:
        cx = self.cx
        reader = cx._reader(is_blocking=running_loop() is None)
        return await reader._read_entries(cx.service, cx.key, map, query, cx._read_timeout())


def _check_versions(map: str, entries: list[Entry]) -> list[Entry]:
    """Raises `UnreadableState` for an entry that a newer library has written."""
    for entry in entries:
        if entry.version > _VERSION:
            raise UnreadableState(
                f"the entry {entry.name!r} of the map {map} has version {entry.version}, but this "
                f"library reads workflow entries only up to version {_VERSION}; "
                "upgrade the tidings library in this service"
            )
    return entries
