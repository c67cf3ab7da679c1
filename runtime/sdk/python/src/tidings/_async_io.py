"""The transport for `asyncio`, which has one socket for each node and event loop."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ._async_socket import AsyncSocket
from ._blocking_io import complete
from ._socket import RawRequest, RawResponse
from ._transport import Slots, Transport, no_slot
from .settings import Access, Nodes

if TYPE_CHECKING:
    from ._async_http import HttpSession

_Value = TypeVar("_Value")


class AsyncTransport(Transport):
    """Each event loop has its own connections, because a server may run each view in a new loop."""

    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        self._pools = _PerLoop(_Pool)

    async def close(self) -> None:
        await self._pools.get().close()

    def slots(self, n_slots: int) -> Slots:
        return _AsyncSlots(n_slots)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._pools.get().spawn(work)

    def _over_socket(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> Awaitable[RawResponse]:
        return self._pools.get().socket(self.nodes, node, access).exchange(request, limit)

    async def _over_http(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> RawResponse:
        response = await self._pools.get().http().exchange(node, access, request, limit)
        if request.on_push and response.status < 300:
            request.on_push(response.content)
            response.content = b"{}"
        return response


class _PerLoop(threading.local, Generic[_Value]):
    """A value that belongs to the running event loop."""

    def __init__(self, create: Callable[[], _Value]) -> None:
        self._create = create
        self._loop: asyncio.AbstractEventLoop | None = None

    def get(self) -> _Value:
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._loop = loop
            self._value = self._create()
        return self._value


class _Pool:
    """The connections of one event loop.

    A generator holds them, because an event loop closes its generators when it ends, and when they
    become garbage.
    """

    def __init__(self) -> None:
        self._current: dict[str, AsyncSocket] = {}
        self._http: HttpSession | None = None
        self._all: set[AsyncSocket | HttpSession] = set()
        self._holder: AsyncGenerator[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def socket(self, nodes: Nodes, node: str, access: Access) -> AsyncSocket:
        socket = self._current.get(node)
        if socket and socket.access is not access:
            socket.retire()
        if socket is None or socket.is_retired:
            socket = self._current[node] = AsyncSocket(nodes, node, access, self._all.discard)
            self._hold(socket)
        return socket

    def http(self) -> "HttpSession":
        if self._http is None:
            from ._async_http import HttpSession

            self._http = HttpSession()
            self._hold(self._http)
        return self._http

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)
        holder = self._holder
        self._current, self._http, self._all, self._holder = {}, None, set(), None
        if holder:
            await holder.aclose()

    def _hold(self, connection: "AsyncSocket | HttpSession") -> None:
        self._all.add(connection)
        if self._holder is None:
            self._holder = _closing(self._all)
            complete(self._holder.asend(None))


async def _closing(connections: "set[AsyncSocket | HttpSession]") -> AsyncGenerator[None]:
    try:
        yield
    finally:
        while connections:
            await connections.pop().close()


class _AsyncSlots:
    def __init__(self, n_slots: int) -> None:
        self._semaphores = _PerLoop(partial(_Semaphore, n_slots))

    async def take(self, deadline: float) -> "_Semaphore":
        semaphore = self._semaphores.get()
        if not semaphore.locked():
            await semaphore.acquire()
            return semaphore
        try:
            async with asyncio.timeout(deadline - monotonic()):
                await semaphore.acquire()
        except TimeoutError:
            raise no_slot() from None
        return semaphore


class _Semaphore(asyncio.Semaphore):
    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.release()
