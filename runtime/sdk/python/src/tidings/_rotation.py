"""Chooses the node for a client's requests, among the given URLs and those that nodes announce."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from time import monotonic

# After so many seconds, a URL that has failed is as good as any other.
_FAILED_FOR = 30.0
_EARLIER_URLS_MAX = 8


@dataclass
class _Announcement:
    """What the nodes have last said about their cluster."""

    cluster: str = ""
    urls: tuple[str, ...] = ()
    # A node that has just started announces only the nodes that it has reached.
    earlier_urls: tuple[str, ...] = ()


@lru_cache(maxsize=64)
def _announcement_for(_given: tuple[str, ...]) -> _Announcement:
    """A process's clients share it, so that an idle or a new one also knows today's nodes."""
    return _Announcement()


class Rotation:
    """All requests go to `current` until that node fails."""

    def __init__(self, given: Sequence[str]) -> None:
        self._given = tuple(given)
        self._announcement = _announcement_for(self._given)
        self._failed_at: dict[str, float] = {}
        self._seed = random.getrandbits(32)
        self._first = random.choice(self._given)
        self.current = self._first

    @property
    def urls(self) -> list[str]:
        known = self._announcement
        return list(dict.fromkeys(self._given + known.urls + known.earlier_urls))

    @property
    def home(self) -> str:
        """Where an instance belongs: at its first node, unless that has left the cluster."""
        announced = self._announcement.urls
        if self._failed_at and announced and self._first not in announced:
            return announced[self._seed % len(announced)]
        return self._first

    def cluster_at(self, url: str) -> str | None:
        """The cluster that has announced a URL; `None` for a given one, which may lead anywhere."""
        return None if url in self._given else self._announcement.cluster

    def learn(self, cluster: str, urls: Sequence[str]) -> None:
        known = self._announcement
        earlier = known.urls + known.earlier_urls if cluster == known.cluster else ()
        known.earlier_urls = tuple(url for url in earlier if url not in urls)[:_EARLIER_URLS_MAX]
        known.cluster, known.urls = cluster, tuple(urls)

    def leave(self, url: str) -> None:
        """Moves on to the next node, unless another request has done that already.

        Nodes that have not failed lately come first, and then those that are still announced.
        """
        if self.current != url:
            return
        now, urls, announced = monotonic(), self.urls, self._announcement.urls
        failed_at = {it: at for it, at in self._failed_at.items() if now < at + _FAILED_FOR}
        self._failed_at = failed_at = {**failed_at, url: now}
        start = urls.index(url) + 1 if url in urls else 0
        self.current = min(
            urls[start:] + urls[:start],
            key=lambda it: (failed_at.get(it, -math.inf), it not in announced),
        )
