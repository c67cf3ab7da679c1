"""A map is a sorted per-key collection whose entries are loaded on demand."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypedDict, TypeVar, Unpack, get_args, get_origin

from msgspec import Raw
from pydantic import TypeAdapter

from ._blocking_io import complete
from ._entries import Entries, Fetch
from ._protocol import RESERVED_PREFIX, is_reserved
from ._row import MapDraft
from ._transport import warn_once
from ._wire import Entry, EntryQuery
from .errors import PlanError, UnreadableState
from .failure import Unstorable
from .key import join_key, split_key
from .state import Loaded, State, StoredType

Name = TypeVar("Name", bound=str | int | tuple[str | int, ...])
Value = TypeVar("Value")

_MAP_NAME_BYTES_MAX = 64
_NAME_BYTES_MAX = 1024
_NUMBER_END = 2**64


class Range(TypedDict, Generic[Name], total=False):
    """The keyword arguments that select entries. Without any, all entries are selected.

    Attributes:
        start: The inclusive lower bound, which need not exist.
        after: Like `start`, but exclusive. Use it to fetch the next page.
        stop: The exclusive upper bound. Use it to fetch the next page in reverse.
        prefix: A name prefix, or the leading parts of tuple names.
        reverse: Returns the entries in descending order.
        limit: The maximum number of entries.
    """

    start: Name | None
    after: Name | None
    stop: Name | None
    prefix: str | int | tuple[str | int, ...]
    reverse: bool
    limit: int | None


class Map(Generic[Name, Value]):
    """Declares a map that each key of a stateful service keeps alongside its state.

    Example:
        OPEN = tidings.Map("open", str, OpenOrder)

        @sellers.on
        async def invoiced(invoice: Invoiced, cx: tidings.Cx[Seller]) -> None:
            cx.map(OPEN).set(invoice.order_id, OpenOrder(cents=invoice.cents))

    A key can have 16 maps with any number of entries. An entry is limited to 256 KiB of JSON, and
    one call can write up to 1 MiB.

    Args:
        name: The map's durable name, up to 64 bytes.
        name_type: `str`, `int`, or a tuple of these, such as `tuple[int, str]`. Strings sort by
            code point, and integers (0 to 2**64 - 1) by value. A tuple sorts like its parts joined
            with `/`. A name is limited to 1,024 bytes.
        value_type: Any type that Pydantic supports. Values are validated like state.
        version: As for the state of a `Service`. Each entry records the version that wrote it.
        upgrade: Migrates a value, given its old version and decoded JSON.
    """

    def __init__(
        self,
        name: str,
        name_type: type[Name],
        value_type: type[Value],
        *,
        version: int = 1,
        upgrade: Callable[[int, Any], Value] | None = None,
    ) -> None:
        if not 1 <= len(name.encode()) <= _MAP_NAME_BYTES_MAX:
            raise PlanError(f"a map name must be 1 to {_MAP_NAME_BYTES_MAX} bytes")
        if is_reserved(name):
            raise PlanError(f"rename the map {name!r}: the prefix {RESERVED_PREFIX!r} is reserved")
        self.name = name
        self._is_tuple = get_origin(name_type) is tuple
        self._parts: tuple[Any, ...] = get_args(name_type) if self._is_tuple else (name_type,)
        if not self._parts or any(part not in (str, int) for part in self._parts):
            raise PlanError(f"the names of the map {name} must be str, int, or a tuple of these")
        self._values = StoredType(TypeAdapter(value_type), version, upgrade, "entry")

    def __repr__(self) -> str:
        return f"Map({self.name!r})"

    def _text_of(self, name: object) -> str:
        """Raises `ValueError` for a name that does not fit."""
        parts = name if self._is_tuple and isinstance(name, tuple) else (name,)
        if len(parts) != len(self._parts):
            raise ValueError(f"a name in the map {self.name} has {len(self._parts)} parts")
        return self._join(parts)

    def _join(self, parts: tuple[object, ...]) -> str:
        texts = list(map(self._text_of_part, parts, self._parts))
        return join_key(*texts) if self._is_tuple else texts[0]

    def _text_of_part(self, part: object, kind: type) -> str:
        if kind is str and isinstance(part, str):
            # The `str` of an enum is not its value.
            return str.__str__(part)
        if kind is int and isinstance(part, int) and 0 <= part < _NUMBER_END:
            return f"{part:020d}"
        wanted = "a str" if kind is str else "an int from 0 to 2**64 - 1"
        raise ValueError(f"a name in the map {self.name} needs {wanted}")

    def _name_of(self, text: str) -> Name:
        texts = split_key(text) if self._is_tuple else [text]
        try:
            parts = [kind(part) for kind, part in zip(self._parts, texts, strict=True)]
            name: Any = tuple(parts) if self._is_tuple else parts[0]
            if self._text_of(name) == text:
                return name  # type: ignore[no-any-return]
        except ValueError:
            pass
        raise UnreadableState(f"the map {self.name} has the name {text!r}, which has another type")

    def _load(self, entry: Entry) -> Loaded[Value]:
        try:
            return self._values.load(entry.version, bytes(entry.value))
        except UnreadableState as error:
            raise UnreadableState(f"at {entry.name!r} in the map {self.name}, {error}") from None

    def _query(self, selection: Range[Name]) -> EntryQuery:
        if unknown := selection.keys() - Range.__optional_keys__:
            raise TypeError(f"a range has no argument {min(unknown)!r}")
        query = EntryQuery(reverse=selection.get("reverse", False), limit=selection.get("limit"))
        if query.limit is not None and query.limit < 0:
            raise ValueError("the limit of a range must not be negative")
        if (start := selection.get("start")) is not None:
            query.start = self._text_of(start)
        if (after := selection.get("after")) is not None:
            query.start = max(query.start or "", self._text_of(after) + "\0")
        if (stop := selection.get("stop")) is not None:
            query.to = self._text_of(stop)
        if (prefix := selection.get("prefix", ())) != ():
            query.prefix = self._text_of_prefix(prefix)
        return query

    def _text_of_prefix(self, prefix: object) -> str:
        if self._parts == (str,) and not self._is_tuple:
            return self._text_of(prefix)
        parts = prefix if isinstance(prefix, tuple) else (prefix,)
        if len(parts) >= len(self._parts):
            raise ValueError(f"a prefix in the map {self.name} needs fewer parts than a name")
        return self._join(parts) + "/"


@dataclass(frozen=True, slots=True)
class StateWithEntries(Generic[Name, Value, State]):
    """A consistent snapshot of a key's state and one page of one of its maps.

    Attributes:
        state: The state, or `None` if the key has no state.
        n_entries: The size of the whole map.
        has_more: Whether the selection may have entries beyond this page.
    """

    state: State | None
    entries: list[tuple[Name, Value]]
    n_entries: int
    has_more: bool


class MapReader(Generic[Name, Value]):
    """Reads one key's map. Returned by `AsyncClient.map`.

    Each request sees everything committed before it. A read raises `UnreadableState` for an entry
    that has a newer version or does not match its type.
    """

    def __init__(self, map: Map[Name, Value], fetch: Fetch) -> None:
        self._map = map
        self._fetch = fetch

    async def get(self, name: Name) -> Value | None:
        """Returns a copy of the value, or `None` if there is no such entry."""
        return next(iter((await self.get_many([name])).values()), None)

    async def get_many(self, names: Iterable[Name]) -> dict[Name, Value]:
        """Returns the entries that exist, ordered like the names. One request reads up to 1,000."""
        names = list(names)
        with self._reading():
            texts = map(self._map._text_of, names)
            entries = await self._entries().get(
                it for it in texts if len(it.encode()) <= _NAME_BYTES_MAX
            )
            return dict(map(self._decode, entries))

    async def range(self, **selection: Unpack[Range[Name]]) -> list[tuple[Name, Value]]:
        """Returns the selected names and values in order: `range(prefix="A", limit=10)`."""
        with self._reading():
            entries = await self._entries().range(self._map._query(selection))
            return list(map(self._decode, entries))

    async def len(self) -> int:
        """Returns the number of entries, without reading them."""
        with self._reading():
            return await self._entries().count()

    def _reading(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _entries(self) -> Entries:
        return Entries(self._fetch)

    def _decode(self, entry: Entry) -> tuple[Name, Value]:
        return self._map._name_of(entry.name), self._load(entry).state

    def _load(self, entry: Entry) -> Loaded[Value]:
        return self._map._load(entry)


class Call(Protocol):
    """A `Cx`, as far as a map needs it."""

    def _check_outside_step(self, action: str) -> None: ...

    def _draft_of(self, map: str) -> MapDraft: ...

    def _entries_of(self, map: str, fetch: Fetch) -> Entries: ...

    def _reading(self) -> AbstractContextManager[None]: ...


class KeyMap(MapReader[Name, Value]):
    """One of the current key's maps. Returned by `Cx.map`.

    Writes do not trigger a read, and commit with the state. Reads see the writes from this call and
    from the key's earlier events. Values are copies, so call `set` after changing one.

    If a read fails, or an entry is unreadable, the event is redelivered without using an attempt,
    even if the handler catches the error.
    """

    def __init__(self, map: Map[Name, Value], fetch: Fetch, cx: Call) -> None:
        super().__init__(map, fetch)
        self._cx = cx

    def set(self, name: Name, value: Value) -> None:
        """Adds or replaces an entry.

        If this call has read the entry, stored fields that the type does not declare are preserved.
        """
        draft, text, values = self._draft(), self._text_to_write(name), self._map._values
        if draft.version not in (None, values.version):
            raise Unstorable(f"one call has set entries of two versions in {self._map.name}")
        try:
            stored = values.encode(value, draft.unknown.get(text))
        except Unstorable as error:
            raise Unstorable(f"cannot set {text!r} in the map {self._map.name}") from error
        draft.version = values.version
        draft.writes[text] = Entry(text, values.version, Raw(stored))

    def remove(self, name: Name) -> None:
        """Removes an entry, if it exists."""
        draft, text = self._draft(), self._text_to_write(name)
        draft.writes[text] = None
        draft.unknown.pop(text, None)

    def clear(self) -> None:
        """Removes all entries."""
        draft = self._draft()
        draft.is_cleared, draft.writes, draft.unknown = True, {}, {}

    def _draft(self) -> MapDraft:
        self._cx._check_outside_step("changes a map")
        return self._cx._draft_of(self._map.name)

    def _text_to_write(self, name: Name) -> str:
        try:
            text = self._map._text_of(name)
            n_bytes = len(text.encode())
        except ValueError as error:
            raise Unstorable("the name of an entry cannot be stored") from error
        if n_bytes > _NAME_BYTES_MAX:
            raise Unstorable(
                f"a name in the map {self._map.name} has {n_bytes} bytes; "
                f"the limit is {_NAME_BYTES_MAX}"
            )
        return text

    def _reading(self) -> AbstractContextManager[None]:
        return self._cx._reading()

    def _entries(self) -> Entries:
        return self._cx._entries_of(self._map.name, self._fetch)

    def _load(self, entry: Entry) -> Loaded[Value]:
        loaded = super()._load(entry)
        if loaded.unknown:
            self._cx._draft_of(self._map.name).unknown[entry.name] = loaded.unknown
            for warning in loaded.warnings(f"an entry of the map {self._map.name}"):
                warn_once(warning)
        return loaded


class BlockingMapReader(Generic[Name, Value]):
    """A `MapReader` whose methods block. Returned by `Client.map`."""

    def __init__(self, reader: MapReader[Name, Value]) -> None:
        self._reader = reader

    def get(self, name: Name) -> Value | None:
        """Returns a copy of the value, or `None` if there is no such entry."""
        return complete(self._reader.get(name))

    def get_many(self, names: Iterable[Name]) -> dict[Name, Value]:
        """Returns the entries that exist, ordered like the names."""
        return complete(self._reader.get_many(names))

    def range(self, **selection: Unpack[Range[Name]]) -> list[tuple[Name, Value]]:
        """Returns the selected names and values in order."""
        return complete(self._reader.range(**selection))

    def len(self) -> int:
        """Returns the number of entries."""
        return complete(self._reader.len())


class BlockingKeyMap(BlockingMapReader[Name, Value]):
    """A `KeyMap` whose reads block. Returned by `Cx.blocking_map`."""

    def __init__(self, map: KeyMap[Name, Value]) -> None:
        super().__init__(map)
        self._writer = map

    def set(self, name: Name, value: Value) -> None:
        """Adds or replaces an entry; see `KeyMap.set`."""
        self._writer.set(name, value)

    def remove(self, name: Name) -> None:
        """Removes an entry, if it exists."""
        self._writer.remove(name)

    def clear(self) -> None:
        """Removes all entries."""
        self._writer.clear()
