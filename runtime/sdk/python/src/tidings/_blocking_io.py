"""The transport that blocks its caller, and needs neither an event loop nor a thread.

Its coroutines never suspend, so `complete` runs them. That lets both clients share their logic.
gevent may patch the standard library after this import, so this file names its functions through
their modules.
"""

import selectors
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, TypeVar
from urllib.parse import SplitResult, urlsplit

from ._transport import NotSent, RawResponse, Slots, Transport, no_slot
from .failure import describe
from .settings import Nodes

_Result = TypeVar("_Result")


def complete(coroutine: Coroutine[Any, Any, _Result]) -> _Result:
    """Runs a coroutine that waits only through a `BlockingTransport`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: _Result = end.value
        return result
    coroutine.close()
    raise AssertionError("a blocking request has waited for an event loop")


class BlockingTransport(Transport):
    """Threads can share it. It has as many connections as there have been concurrent requests."""

    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        # By scheme and address. `append` and `pop` are atomic, so the lists need no lock.
        self._idle: dict[str, list[HTTPConnection]] = {}

    async def close(self) -> None:
        idle, self._idle = self._idle, {}
        for connections in list(idle.values()):
            while connection := _pop(connections):
                connection.close()

    def slots(self, n_slots: int) -> Slots:
        return _BlockingSlots(n_slots)

    async def sleep(self, seconds: float) -> None:
        time.sleep(max(seconds, 0))

    async def _exchange(
        self, method: str, url: str, body: bytes | None, headers: Mapping[str, str], limit: float
    ) -> RawResponse:
        deadline, parts = time.monotonic() + limit, urlsplit(url)
        origin = f"{parts.scheme}://{parts.netloc}"
        idle = self._idle.setdefault(origin, [])
        connection = _take_usable(idle) or self._connect(parts, limit)
        try:
            _set_deadline(connection, deadline)
            # A node that refuses a large body answers before it has read all of it.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(method, url[len(origin) :], body, headers)
            _set_deadline(connection, deadline)
            with connection.getresponse() as response:
                answer = RawResponse(response.status, response.read())
        except BaseException as error:
            connection.close()
            if isinstance(error, HTTPException):
                raise ConnectionError from error
            raise
        idle.append(connection)
        return answer

    def _connect(self, url: SplitResult, limit: float) -> HTTPConnection:
        address = url.netloc.rpartition("@")[2]
        connection: HTTPConnection
        if url.scheme == "https":
            tls = self.nodes.tls() or self._tls_of_system
            connection = HTTPSConnection(address, timeout=limit, context=tls)
        else:
            connection = HTTPConnection(address, timeout=limit)
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise NotSent(f"cannot connect to {address}: {describe(error)}") from error
        return connection

    @cached_property
    def _tls_of_system(self) -> ssl.SSLContext:
        return ssl.create_default_context()


class _BlockingSlots:
    def __init__(self, n_slots: int) -> None:
        self._semaphore = threading.Semaphore(n_slots)

    @asynccontextmanager
    async def hold(self, deadline: float) -> AsyncIterator[None]:
        time_left = min(deadline - time.monotonic(), threading.TIMEOUT_MAX)
        if not self._semaphore.acquire(timeout=max(time_left, 0)):
            raise no_slot()
        try:
            yield
        finally:
            self._semaphore.release()


def _pop(connections: list[HTTPConnection]) -> HTTPConnection | None:
    try:
        return connections.pop()
    except IndexError:
        return None


def _take_usable(idle: list[HTTPConnection]) -> HTTPConnection | None:
    while connection := _pop(idle):
        # An idle connection becomes readable when the other side closes it.
        if connection.sock and not _is_readable(connection.sock):
            return connection
        connection.close()
    return None


def _is_readable(sock: socket.socket) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return bool(selector.select(0))


def _set_deadline(connection: HTTPConnection, deadline: float) -> None:
    time_left = deadline - time.monotonic()
    # A timeout of 0 would make the socket non-blocking.
    connection.sock.settimeout(max(time_left, 0.001))
