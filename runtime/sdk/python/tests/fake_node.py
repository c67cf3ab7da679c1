"""A server that speaks like a node, on sockets and in plain HTTP, with the answers of a test."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

import aiohttp
from aiohttp import test_utils, web

STORED = 200, {"offset": 7}

_ROUTES = {
    "subscribe": "lease",
    "report": "report",
    "open_steps": "steps/open",
    "record_step": "steps",
}


@dataclass
class Call:
    method: str
    # It lacks the prefix of the URL.
    path: str
    headers: dict[str, str]
    body: bytes
    # The head of its frame, which is empty for plain HTTP.
    head: dict[str, Any] = field(default_factory=dict)
    socket: web.WebSocketResponse | None = None
    is_cancelled: bool = False

    async def push(self, grant: object) -> None:
        assert self.socket
        head = json.dumps({"push": self.head["id"]})
        await self.socket.send_bytes(f"{head}\n{json.dumps(grant)}".encode())


Answer = Callable[[Call], Awaitable[tuple[int, Any]]]


@dataclass
class FakeNode:
    answer: Answer
    url: str = ""
    # If it is set, it is the status and the body of the response to each upgrade.
    refusal: tuple[int, Any] | None = None
    n_upgrades: int = 0
    n_pongs: int = 0
    sockets: list[web.WebSocketResponse] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse:
        path = request.raw_path[request.raw_path.index("/v1/") :]
        names = ("authorization", "content-type", "tidings-retry-age-ms")
        headers = {name: request.headers[name] for name in names if name in request.headers}
        if path != "/v1/socket":
            self.calls.append(call := Call(request.method, path, headers, await request.read()))
            status, body = await self.answer(call)
            return web.json_response(body, status=status)
        self.n_upgrades += 1
        if self.refusal:
            return web.json_response(self.refusal[1], status=self.refusal[0])
        socket = web.WebSocketResponse(protocols=["tidings.v1"], autoping=False)
        await socket.prepare(request)
        self.sockets.append(socket)
        await self._read(socket, {"content-type": "application/json"} | headers)
        return socket

    async def _read(self, socket: web.WebSocketResponse, headers: dict[str, str]) -> None:
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            async for message in socket:
                if message.type is aiohttp.WSMsgType.PONG:
                    self.n_pongs += 1
                    continue
                line, _, body = message.data.partition(b"\n")
                head = json.loads(line)
                if "cancel" in head:
                    tasks[head["cancel"]].cancel()
                    continue
                method, all_headers = head.get("method", "POST"), headers | head.get("headers", {})
                if head.get("batch"):
                    all_headers["content-type"] = "application/x-ndjson"
                call = Call(method, _path_of(head), all_headers, body, head, socket)
                self.calls.append(call)
                tasks[head["id"]] = asyncio.create_task(self._respond(socket, head["id"], call))
        finally:
            for task in tasks.values():
                task.cancel()

    async def _respond(self, socket: web.WebSocketResponse, id: int, call: Call) -> None:
        try:
            status, body = await self.answer(call)
        except asyncio.CancelledError:
            call.is_cancelled = True
            raise
        with suppress(ConnectionError):
            if call.head.get("op") == "subscribe" and status == 200 and body:
                await call.push(body)
                body = {}
            head = json.dumps({"id": id, "status": status, "unknown": True})
            await socket.send_bytes(f"{head}\n{json.dumps(body)}".encode())


def _path_of(head: dict[str, Any]) -> str:
    """A native frame is answered like its HTTP route."""
    if "op" not in head:
        return str(head["path"])
    if head["op"] != "publish":
        return f"/v1/services/{head['service']}/{_ROUTES[head['op']]}"
    query = urlencode([it for it in head.items() if it[0] in ("reply_from", "wait_ms")])
    return f"/v1/topics/{head['topic']}/events?{query}".removesuffix("?")


@asynccontextmanager
async def fake_node(answer: Answer, tls: ssl.SSLContext | None = None) -> AsyncIterator[FakeNode]:
    node = FakeNode(answer)
    server = test_utils.RawTestServer(node.serve)
    await server.start_server(ssl=tls)
    node.url = str(server.make_url(""))
    async with server:
        try:
            yield node
        finally:
            for socket in node.sockets:
                await socket.close(drain=False)


async def store(call: Call) -> tuple[int, Any]:
    return STORED


async def hang(call: Call) -> tuple[int, Any]:
    return await asyncio.Future[tuple[int, Any]]()


def forward_to(url: str) -> Answer:
    async def forward(call: Call) -> tuple[int, Any]:
        async with aiohttp.request(
            call.method, url + call.path, data=call.body, headers=call.headers
        ) as response:
            return response.status, await response.json(content_type=None)

    return forward
