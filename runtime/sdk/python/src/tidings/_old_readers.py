"""Reports that a client has read a state that is too new for it, so that `tidings status` warns."""

import math
from contextlib import suppress
from time import monotonic

import msgspec

from ._socket import RawRequest
from ._transport import Transport
from ._wire import OldReader, Response
from .errors import TidingsError

# The least seconds between two reports about one service.
_INTERVAL = 10.0
# A blocking client's caller waits for the report, so it gets one attempt of so many seconds.
_TIMEOUT = 1.0


class OldReaderReports:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._sent_at: dict[str, float] = {}

    def send(self, route: str, report: OldReader) -> None:
        """`route` is the path of the service's state."""
        now = monotonic()
        if now >= self._sent_at.get(route, -math.inf) + _INTERVAL:
            self._sent_at[route] = now
            request = RawRequest("POST", f"{route}/old-readers", msgspec.json.encode(report))
            self._transport.spawn(self._post(request))

    async def _post(self, request: RawRequest) -> None:
        node = self._transport.nodes.current
        with suppress(TidingsError):
            await self._transport.request_once(node, request, Response, _TIMEOUT)
