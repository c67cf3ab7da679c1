"""The long polls of a client's watchers, on connections of their own.

A node takes 1,024 open requests on a socket. On the client's socket, watchers could use them up,
and hold up its publishes, asks and leases.
"""

import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic

from ._transport import Transport, warn_once
from ._wire import UpdatePage
from .errors import Unavailable

_WATCHERS_PER_TRANSPORT_MAX = 500
# The seconds for which a node holds a poll without news.
_WAIT = 5.0
# A request grows more patient with each round of failures, so it starts over after these seconds.
_RETRY_FOR = 60.0


class _Closed(Exception):
    """The client was closed."""


class Watchers:
    """Opens a transport when the others are full, and closes it when its last watcher leaves."""

    def __init__(self, connect: Callable[[], Transport]) -> None:
        self._connect = connect
        self._n_watchers: dict[Transport, int] = {}
        # It is reentrant, because the garbage collector can end an abandoned watcher anywhere.
        self._lock = threading.RLock()

    @asynccontextmanager
    async def join(self) -> AsyncIterator[Callable[[str], Awaitable[UpdatePage | None]]]:
        """Yields a function that polls a path, and returns `None` once the client is closed."""
        transport = self._add_watcher()
        try:
            yield partial(self._poll, transport)
        finally:
            if self._remove_watcher(transport) == 0:
                await transport.close()

    async def close(self) -> None:
        """Ends the current watchers."""
        with self._lock:
            transports, self._n_watchers = self._n_watchers, {}
        for transport in transports:
            await transport.close()

    def _add_watcher(self) -> Transport:
        with self._lock:
            counts = self._n_watchers.copy()
            free = (it for it, n in counts.items() if n < _WATCHERS_PER_TRANSPORT_MAX)
            transport = next(free, None) or self._connect()
            self._n_watchers[transport] = self._n_watchers.get(transport, 0) + 1
        return transport

    def _remove_watcher(self, transport: Transport) -> int:
        """Returns how many are left."""
        with self._lock:
            n_left = self._n_watchers.get(transport, 1) - 1
            if n_left > 0:
                self._n_watchers[transport] = n_left
            else:
                self._n_watchers.pop(transport, None)
        return n_left

    async def _poll(self, transport: Transport, path: str) -> UpdatePage | None:
        def path_unless_closed() -> str:
            # The transport takes a closed connection for an outage, and would open another.
            if transport not in self._n_watchers:
                raise _Closed
            return path

        get = partial(transport.request, "GET", path_unless_closed, None, wait=_WAIT)
        while True:
            try:
                return await get(UpdatePage, deadline=monotonic() + _RETRY_FOR)
            except Unavailable as error:
                warn_once(f"a watcher keeps retrying: {error}")
            except _Closed:
                return None
