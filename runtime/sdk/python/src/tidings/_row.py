"""The state and the entries of a key, as the events of a run pass them on."""

from collections import ChainMap
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from ._entries import Entries, Fetch, Skips
from ._unknown_fields import UnknownFields
from ._wire import ABSENT, Entry, EntryPage, EntryQuery, MapWrites, Outcome, StoredState
from .state import Loaded, StateType


@dataclass(slots=True)
class MapDraft:
    """The changes of one map by one call.

    Attributes:
        version: The version of all entries that the call has set.
        unknown: The fields that the type does not have, of the entries that the call has read.
    """

    is_cleared: bool = False
    version: int | None = None
    writes: dict[str, Entry | None] = field(default_factory=dict)
    unknown: dict[str, UnknownFields] = field(default_factory=dict)
    skips: Skips = field(default_factory=dict)

    def to_wire(self) -> MapWrites:
        wire = MapWrites(self.version or 1, self.is_cleared)
        for name, entry in self.writes.items():
            if entry:
                wire.set[name] = entry.value
            else:
                wire.remove.append(name)
        return wire


class Row:
    """One key within one run. Only `apply` changes what a later call sees."""

    __slots__ = ("_decoded", "_n_changes", "_n_stored", "_staged", "_stored", "_writes", "key")

    def __init__(self, key: str, delivered: StoredState) -> None:
        self.key = key
        self._stored = delivered
        # A copy of the state that no handler has seen.
        self._decoded: Loaded | None = None
        self._staged: Loaded | None = None
        # The sizes of the delivered maps that no call has emptied.
        self._n_stored = delivered.maps or {}
        # The writes of the earlier calls, which may be committed or not.
        self._writes: dict[str, dict[str, Entry | None]] = {}
        self._n_changes = 0

    def take_state(self, state_type: StateType) -> Loaded:
        """Gives a call its own copy of the state. Raises `UnreadableState`."""
        decoded, self._decoded = self._decoded, None
        if decoded:
            return decoded
        if self._stored.value:
            return state_type.load(self._stored.version, bytes(self._stored.value))
        return state_type.load_initial()

    def stage(self, decoded: Loaded | None) -> None:
        """Keeps a copy of the state after a call, which the next call gets if this one counts."""
        self._staged = decoded

    def entries(self, map: str, draft: MapDraft, is_deleted: bool, fetch: Fetch) -> Entries:
        """A map as the call with this draft sees it."""
        if is_deleted or draft.is_cleared:
            return Entries(None, draft.writes)
        writes = ChainMap(draft.writes, self._writes.get(map, {}))
        if n_stored := self._n_stored.get(map):
            return Entries(partial(self._fetch, fetch), writes, n_stored, draft.skips)
        return Entries(None, writes)

    def apply(self, outcome: Outcome, state_version: int) -> None:
        """Takes the outcome of a call. Only an ack has changes."""
        staged, self._staged = self._staged, None
        if outcome.outcome != "ack":
            return
        self._decoded = None if outcome.delete_state else staged
        if outcome.state or outcome.delete_state:
            value = outcome.state or ABSENT
            self._stored = StoredState(state_version, value, self._stored.revision)
        if outcome.delete_state:
            self._n_stored, self._writes = {}, {}
        for map, changes in (outcome.maps or {}).items():
            self._apply_writes(map, changes)
        if outcome.maps or outcome.history or outcome.delete_state:
            self._n_changes += 1

    def _apply_writes(self, map: str, changes: MapWrites) -> None:
        if changes.clear:
            self._n_stored.pop(map, None)
            self._writes.pop(map, None)
        writes = self._writes.setdefault(map, {})
        writes |= dict.fromkeys(changes.remove)
        writes |= {name: Entry(name, changes.version, value) for name, value in changes.set.items()}

    async def _fetch(self, fetch: Fetch, query: EntryQuery) -> EntryPage:
        return await fetch(replace(query, revision=self._stored.revision, changes=self._n_changes))
