"""The transport for `asyncio`, which sends its requests with aiohttp."""

import asyncio
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Generic, TypeVar

import aiohttp

from . import _transport
from ._transport import NotSent, RawResponse, Slots, Transport, no_slot
from .settings import Nodes

_Value = TypeVar("_Value")


class AsyncTransport(Transport):
    """Each event loop has its own connections, because a server may run each view in a new loop."""

    def __init__(self, nodes: Nodes) -> None:
        super().__init__(nodes)
        self._sessions = _PerLoop(_Session)

    async def close(self) -> None:
        await self._sessions.get().close()

    def slots(self, n_slots: int) -> Slots:
        return _AsyncSlots(n_slots)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _exchange(
        self, method: str, url: str, body: bytes | None, headers: Mapping[str, str], limit: float
    ) -> RawResponse:
        session, tls = await self._sessions.get().open(), self.nodes.tls() or True
        try:
            async with (
                _fair_timeout(limit),
                session.request(
                    method, url, data=body, headers=headers, ssl=tls, allow_redirects=False
                ) as response,
            ):
                return RawResponse(response.status, await response.read())
        except aiohttp.ClientConnectorError as error:
            raise NotSent(str(error)) from error
        except aiohttp.ClientError as error:
            raise ConnectionError from error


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


class _Session:
    """A generator holds the session, because an event loop closes its generators when it ends."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._holder = _hold_session()
            self._session = await anext(self._holder)
        return self._session

    async def close(self) -> None:
        if self._session:
            self._session = None
            await self._holder.aclose()


async def _hold_session() -> AsyncGenerator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(
        # The callers limit their requests, so that time in a queue is not blamed on a node.
        connector=aiohttp.TCPConnector(limit=0),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(),
    ) as session:
        yield session


class _AsyncSlots:
    def __init__(self, n_slots: int) -> None:
        self._semaphores = _PerLoop(partial(asyncio.Semaphore, n_slots))

    @asynccontextmanager
    async def hold(self, deadline: float) -> AsyncIterator[None]:
        semaphore = self._semaphores.get()
        try:
            async with asyncio.timeout(deadline - monotonic()):
                await semaphore.acquire()
        except TimeoutError:
            raise no_slot() from None
        try:
            yield
        finally:
            semaphore.release()


@asynccontextmanager
async def _fair_timeout(limit: float) -> AsyncIterator[None]:
    """If the timer fires late, the event loop was blocked, and gets time to read the answer."""
    loop = asyncio.get_running_loop()
    due = loop.time() + limit

    def expire() -> None:
        lateness = loop.time() - due
        timeout.reschedule(loop.time() + min(lateness, _transport.PATIENCE))

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_at(due, expire)
        try:
            yield
        finally:
            timer.cancel()
