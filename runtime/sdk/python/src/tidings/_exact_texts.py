"""Remembers the stored texts that their type writes again byte for byte.

Such a text has no unknown field and lacks none. Finding that out takes an encoding, which its next
load is spared. Forgetting a text only costs that encoding, so the table has a fixed size, and a new
hash replaces the one in its slot.
"""

from array import array

_N_SLOTS = 1 << 14
# Python never gives this hash.
_EMPTY = -1


class ExactTexts:
    def __init__(self) -> None:
        self._hashes = array("q", [_EMPTY]) * _N_SLOTS

    def add(self, text: bytes) -> None:
        self._hashes[hash(text) % _N_SLOTS] = hash(text)

    def __contains__(self, text: bytes) -> bool:
        return self._hashes[hash(text) % _N_SLOTS] == hash(text)
