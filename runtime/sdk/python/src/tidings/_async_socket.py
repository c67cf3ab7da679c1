"""A socket in an event loop, which carries all requests of that loop to one node."""

import asyncio
import contextvars
import math
from collections.abc import Callable
from time import monotonic

import msgspec

from . import _transport
from ._socket import NoSocket, NotSent, RawRequest, RawResponse, SocketProtocol, UpgradeRefused
from .failure import describe
from .settings import Access, Nodes

_READ_BYTES_MAX = 64 * 1024


class _Open(msgspec.Struct):
    """A request that has no response yet."""

    response: asyncio.Future[RawResponse]
    began: float
    due: float
    on_push: Callable[[bytes | bytearray], None] | None
    on_cancel: Callable[[str], None] | None
    has_had_grace: bool = False


class AsyncSocket(asyncio.BufferedProtocol):
    """It connects at once, and takes requests meanwhile.

    A request costs no task and no timer. One timer looks for overdue requests, and is left running
    when the request for which it was set gets its response.
    """

    def __init__(
        self, nodes: Nodes, node: str, access: Access, on_close: Callable[["AsyncSocket"], None]
    ) -> None:
        self.access = access
        # A retired socket gets no new requests, and closes after its last response.
        self.is_retired = False
        self._loop = asyncio.get_running_loop()
        self._on_close = on_close
        self._closed = asyncio.Event()
        self._nodes = nodes
        self._node = node
        self._protocol = SocketProtocol(node, access.headers)
        self._buffer = memoryview(bytearray(_READ_BYTES_MAX))
        self._stream: asyncio.Transport | None = None
        self._open: dict[int, _Open] = {}
        self._unsent: dict[int, bytes] = {}
        self._will_write = False
        self._opened_at = math.inf
        self._heard_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        # The socket outlives its first caller, and must not keep the context of that caller.
        self._connecting = self._loop.create_task(self._connect(), context=contextvars.Context())
        self._connecting.add_done_callback(self._end_unless_connected)

    async def exchange(self, request: RawRequest, limit: float) -> RawResponse:
        id, message = self._protocol.encode(request)
        now = monotonic()
        response: asyncio.Future[RawResponse] = asyncio.Future(loop=self._loop)
        self._open[id] = _Open(response, now, now + limit, request.on_push, request.on_cancel)
        self._unsent[id] = message
        if now + limit < self._timer_due:
            self._set_timer(now + limit)
        # Other requests may join this write, but a report has collected its outcomes already.
        if len(self._open) > 1 and not (request.head and request.head.op == "report"):
            self._write_soon()
        else:
            self._write()
        try:
            return await response
        except asyncio.CancelledError:
            self._give_up(id)
            raise

    def retire(self) -> None:
        """Ends the subscriptions, because their reports would now use another socket."""
        self.is_retired = True
        for id, request in list(self._open.items()):
            if request.on_push and not request.response.done():
                request.response.set_result(RawResponse(200, b"{}"))
                self._give_up(id)
        if not self._open:
            self._end(ConnectionError("the socket is no longer needed"))

    async def close(self) -> None:
        """Fails the open requests, and does not wait for the node."""
        self._end(ConnectionError("the client has closed its socket"))
        await self._closed.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._stream = transport  # type: ignore[assignment]  # uvloop has its own classes.
        self._write()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes:
            self._receive(self._buffer[:nbytes])

    def eof_received(self) -> None:
        self._receive(b"")

    def connection_lost(self, error: Exception | None) -> None:
        self._stream = None
        self._end(error or ConnectionError("the socket was closed"))
        self._closed.set()
        self._on_close(self)

    async def _connect(self) -> None:
        uri = self._protocol.uri
        tls = self.access.tls if uri.secure else None
        await self._loop.create_connection(lambda: self, uri.host, uri.port, ssl=tls)

    def _end_unless_connected(self, connecting: asyncio.Task[None]) -> None:
        if error := asyncio.CancelledError() if connecting.cancelled() else connecting.exception():
            self.connection_lost(ConnectionError(describe(error)))

    def _receive(self, data: bytes | memoryview) -> None:
        protocol = self._protocol
        if protocol.error:
            return
        self._heard_at = monotonic()
        responses = protocol.receive(data)
        if protocol.nodes:
            self._nodes.learn(protocol.nodes.cluster, protocol.nodes.urls)
            protocol.nodes = None
        while protocol.pushes:
            self._pass_push(*protocol.pushes.popleft())
        for id, response in responses.items():
            if (request := self._open.pop(id, None)) and not request.response.done():
                request.response.set_result(response)
        while protocol.cancelled:
            token = protocol.cancelled.pop()
            for request in self._open.values():
                if request.on_cancel:
                    request.on_cancel(token)
        if protocol.error:
            return self._end(protocol.error)
        if protocol.is_open and self._opened_at == math.inf:
            self._opened_at = self._heard_at
        if self._unsent or protocol.is_pinged:
            self._write()
        if protocol.is_draining and not self.is_retired:
            self._nodes.leave(self._node)
            self.is_retired = True
        if self.is_retired:
            self.retire()

    def _pass_push(self, id: int, body: bytearray) -> None:
        request = self._open.get(id)
        if request and request.on_push and not request.response.done():
            request.due = math.inf
            try:
                request.on_push(body)
            except Exception as error:
                request.response.set_exception(error)
                self._give_up(id)

    def _write_soon(self) -> None:
        if not self._will_write:
            self._will_write = True
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        self._will_write = False
        if self._stream is None or self._stream.is_closing():
            return
        if self._unsent and self._protocol.is_open:
            now = monotonic()
            for id, message in self._unsent.items():
                self._protocol.send(message)
                # A handler may have blocked the event loop, which is not the fault of the node.
                request = self._open[id]
                request.due += now - max(request.began, self._opened_at)
            self._unsent.clear()
        if output := self._protocol.take_output():
            self._stream.write(output)

    def _give_up(self, id: int) -> None:
        if self._open.pop(id, None) and not self._unsent.pop(id, None):
            self._protocol.cancel(id)
            self._write_soon()
        if self.is_retired:
            self.retire()

    def _set_timer(self, due: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_due = due
        self._timer = (
            None if due == math.inf else self._loop.call_later(due - monotonic(), self._expire)
        )

    def _expire(self) -> None:
        now = monotonic()
        for id, request in list(self._open.items()):
            if request.due > now or request.response.done():
                continue
            if not request.has_had_grace:
                # If the timer is late, the event loop was blocked, and gets time to read.
                request.due = now + min(now - request.due, _transport.PATIENCE)
                request.has_had_grace = True
                continue
            error = NotSent("timed out opening a socket") if id in self._unsent else TimeoutError
            request.response.set_exception(error)
            # After complete silence, the connection may be dead without anybody knowing it.
            if self._heard_at <= max(request.began, self._opened_at):
                self.is_retired = True
            self._give_up(id)
        self._set_timer(min((it.due for it in self._open.values()), default=math.inf))

    def _end(self, error: Exception) -> None:
        self.is_retired = True
        is_about_upgrade = isinstance(error, UpgradeRefused | NoSocket)
        for id, request in self._open.items():
            if request.response.done():
                continue
            if id in self._unsent and not is_about_upgrade:
                request.response.set_exception(NotSent(f"cannot connect: {describe(error)}"))
            else:
                request.response.set_exception(error)
        self._open.clear()
        self._unsent.clear()
        self._set_timer(math.inf)
        self._protocol.close()
        self._write()
        self._connecting.cancel()
        if self._stream:
            self._stream.abort()
