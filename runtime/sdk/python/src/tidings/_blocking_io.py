"""The transport that blocks its caller, and needs neither an event loop nor a thread.

Its coroutines never suspend, so `complete` runs them. That lets both clients share their logic.
gevent may patch the standard library after this import, so this file names its functions through
their modules.
"""

import queue
import select
import socket
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import AsyncGenerator, Coroutine, Generator
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any, Self, TypeVar
from urllib.parse import urlsplit

from ._socket import NotSent, RawRequest, RawResponse, SocketProtocol, announced_nodes
from ._transport import Slots, Transport, http_headers, no_slot
from .failure import describe
from .settings import Access, Nodes

_READ_BYTES_MAX = 64 * 1024
# A node pings a socket after 30 s. If no ping has come in so many seconds, the way to it is broken.
_IDLE_MAX = 60.0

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


def iterate(generator: AsyncGenerator[_Result]) -> Generator[_Result]:
    """Like `complete`, for a generator."""
    try:
        with suppress(StopAsyncIteration):
            while True:
                yield complete(generator.asend(None))
    finally:
        complete(generator.aclose())


class BlockingTransport(Transport):
    """Threads can share it. It has as many connections as there have been concurrent requests."""

    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        # By node. `append` and `pop` are atomic, so the lists need no lock.
        self._idle: dict[str, list[_Connection]] = defaultdict(list)

    async def close(self) -> None:
        for idle in list(self._idle.values()):
            while connection := _pop(idle):
                connection.close()

    def slots(self, n_slots: int) -> Slots:
        return _BlockingSlots(n_slots)

    async def sleep(self, seconds: float) -> None:
        time.sleep(max(seconds, 0))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        complete(work)

    async def _over_socket(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> RawResponse:
        return self._exchange(_Socket, node, access, request, limit)

    async def _over_http(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> RawResponse:
        return self._exchange(_Http, node, access, request, limit)

    def _exchange(
        self,
        kind: "type[_Connection]",
        node: str,
        access: Access,
        request: RawRequest,
        limit: float,
    ) -> RawResponse:
        deadline, idle = time.monotonic() + limit, self._idle[node]
        while (connection := _pop(idle)) and not connection.is_usable(kind, access):
            connection.close()
        connection = connection or kind(node, access, deadline)
        try:
            response = connection.exchange(request, deadline)
        except BaseException:
            # This cancels the request, also after a `KeyboardInterrupt`.
            connection.sock.close()
            raise
        if connection.is_draining:
            self.nodes.leave(node)
        if connection.is_reusable:
            connection.idle_since = time.monotonic()
            idle.append(connection)
        else:
            connection.close()
        return response


class _Connection(ABC):
    """It carries one request at a time."""

    is_draining = False
    is_reusable = True

    def __init__(self, node: str, access: Access, deadline: float) -> None:
        """Raises `NotSent` if there is no connection by the deadline."""
        self.idle_since = 0.0
        self._node = node
        self._access = access
        self._url = url = urlsplit(node)
        is_secure = url.scheme == "https"
        address = url.hostname, url.port or (443 if is_secure else 80)
        try:
            with ExitStack() as on_error:
                self.sock = socket.create_connection(address, _time_until(deadline))
                on_error.callback(lambda: self.sock.close())
                self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if is_secure:
                    self.sock = access.tls.wrap_socket(self.sock, server_hostname=url.hostname)
                self._start(deadline)
                on_error.pop_all()
        except OSError as error:
            raise NotSent(f"cannot connect: {describe(error)}") from error

    @abstractmethod
    def _start(self, deadline: float) -> None: ...

    @abstractmethod
    def exchange(self, request: RawRequest, deadline: float) -> RawResponse: ...

    def close(self) -> None:
        self.sock.close()

    def is_usable(self, kind: "type[_Connection]", access: Access) -> bool:
        """An idle connection becomes readable when its node closes it, drains, or doubts it."""
        return (
            type(self) is kind
            and self._access is access
            and time.monotonic() < self.idle_since + _IDLE_MAX
            and not _is_readable(self.sock)
        )


class _Socket(_Connection):
    def _start(self, deadline: float) -> None:
        self._protocol = SocketProtocol(self._node, self._access.headers)
        while not self._protocol.is_open:
            self._write_and_read(deadline)

    def exchange(self, request: RawRequest, deadline: float) -> RawResponse:
        protocol = self._protocol
        id, message = protocol.encode(request)
        protocol.send(message)
        while (response := self._write_and_read(deadline).get(id)) is None:
            pass
        response.nodes, protocol.nodes = protocol.nodes, None
        self.is_draining = protocol.is_draining
        self.is_reusable = protocol.is_open and not protocol.is_draining
        return response

    def close(self) -> None:
        self._protocol.close()
        with suppress(OSError), self.sock:
            self.sock.settimeout(0)
            self.sock.send(self._protocol.take_output())

    def _write_and_read(self, deadline: float) -> dict[int, RawResponse]:
        if self._protocol.error:
            raise self._protocol.error
        self.sock.settimeout(_time_until(deadline))
        if output := self._protocol.take_output():
            self.sock.sendall(output)
            if len(output) > _READ_BYTES_MAX:
                self.sock.settimeout(_time_until(deadline))
        return self._protocol.receive(self.sock.recv(_READ_BYTES_MAX))


class _Http(_Connection):
    def _start(self, deadline: float) -> None:
        self._http = HTTPConnection(self._url.netloc.rpartition("@")[2])
        self._http.sock = self.sock

    def exchange(self, request: RawRequest, deadline: float) -> RawResponse:
        host = {"host": self._url.netloc.rpartition("@")[2]}
        path, headers = self._url.path + request.path, host | http_headers(self._access, request)
        try:
            self.sock.settimeout(_time_until(deadline))
            # A node that refuses a large body answers before it has read all of it.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                self._http.request(request.method, path, request.body, headers)
            self.sock.settimeout(_time_until(deadline))
            with self._http.getresponse() as response:
                self.is_reusable = not response.will_close
                nodes = announced_nodes(response.getheader)
                return RawResponse(response.status, response.read(), nodes)
        except HTTPException as error:
            raise ConnectionError from error


class _BlockingSlots:
    """A queue of tokens, which costs much less than a `threading.Semaphore`."""

    def __init__(self, n_slots: int) -> None:
        self._free: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(n_slots):
            self._free.put(None)

    async def take(self, deadline: float) -> Self:
        try:
            self._free.get(timeout=min(max(deadline - time.monotonic(), 0), threading.TIMEOUT_MAX))
        except queue.Empty:
            raise no_slot() from None
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self._free.put(None)


def _pop(connections: list[_Connection]) -> _Connection | None:
    try:
        return connections.pop()
    except IndexError:
        return None


def _is_readable(sock: socket.socket) -> bool:
    # `select` fails for large descriptors, but Windows has nothing else.
    if not hasattr(select, "poll"):
        return bool(select.select([sock], [], [], 0)[0])
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))


def _time_until(deadline: float) -> float:
    # A timeout of 0 would make the socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)
