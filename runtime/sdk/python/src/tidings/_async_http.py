"""Plain HTTP for `asyncio`. It is imported only when it is needed, because aiohttp loads slowly."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp

from . import _transport
from ._socket import NotSent, RawRequest, RawResponse, announced_nodes
from .settings import Access


class HttpSession:
    """The connections of one event loop."""

    def __init__(self) -> None:
        self._session = aiohttp.ClientSession(
            # The callers limit their requests, so that time in a queue is not blamed on a node.
            connector=aiohttp.TCPConnector(limit=0),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
        )

    async def close(self) -> None:
        await self._session.close()

    async def exchange(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> RawResponse:
        try:
            async with (
                _fair_timeout(limit),
                self._session.request(
                    request.method,
                    node + request.path,
                    data=request.body,
                    headers=_transport.http_headers(access, request),
                    ssl=access.authorities or True,
                    allow_redirects=False,
                ) as response,
            ):
                nodes = announced_nodes(response.headers.get)
                return RawResponse(response.status, await response.read(), nodes)
        except aiohttp.ClientConnectorError as error:
            raise NotSent(str(error)) from error
        except aiohttp.ClientError as error:
            raise ConnectionError from error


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
