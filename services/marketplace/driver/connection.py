"""An HTTP connection that repeats each request until it has an answer."""

import asyncio
import contextlib
import json
import time
from collections.abc import Sequence
from typing import Any

ANSWER_WITHIN_SECONDS = 120
# A route waits for 20 s at most, so a longer silence means that its process is cut off.
ATTEMPT_SECONDS = 25


class Connection:
    """One connection to any of these ports on loopback. It costs far less CPU than `urllib`."""

    def __init__(self, ports: Sequence[int], first: int = 0) -> None:
        self._ports = ports
        self._turn = first
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def get(self, path: str) -> Any:
        """Returns the JSON of the response."""
        return await self.send("GET", path)

    async def post(self, path: str, body: object) -> Any:
        """Sends JSON, and returns the JSON of the response."""
        return await self.send("POST", path, json.dumps(body))

    async def send(self, method: str, path: str, body: str = "", media_type: str = "json") -> Any:
        """Raises `RuntimeError` for a status of 4xx, and after two minutes without an answer."""
        request = (
            f"{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {len(body)}\r\n"
            f"content-type: application/{media_type}\r\n\r\n{body}"
        ).encode("ascii")
        deadline = time.monotonic() + ANSWER_WITHIN_SECONDS
        while True:
            try:
                async with asyncio.timeout(ATTEMPT_SECONDS):
                    status, text = await self._exchange(request)
            except (OSError, EOFError) as error:
                status, text = 503, repr(error).encode()
            if status in (200, 201):
                return json.loads(text)
            is_refused = 400 <= status < 500 and status != 429
            if is_refused or time.monotonic() > deadline:
                raise RuntimeError(f"{method} {path}: {status} {text.decode()}")
            self.close()
            self._turn += 1
            await asyncio.sleep(0.2)

    async def _exchange(self, request: bytes) -> tuple[int, bytes]:
        port = self._ports[self._turn % len(self._ports)]
        self._streams = self._streams or await asyncio.open_connection("127.0.0.1", port)
        reader, writer = self._streams
        writer.write(request)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        length = head.partition(b"content-length: ")[2].partition(b"\r")[0]
        return int(head.split()[1]), await reader.readexactly(int(length))

    def close(self) -> None:
        """Closes the connection. The next request opens a new one."""
        if self._streams:
            with contextlib.suppress(OSError):
                self._streams[1].close()
        self._streams = None
