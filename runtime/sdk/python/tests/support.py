"""The events that the tests share, and their ways to wait."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import aiohttp
import msgspec

import tidings
from tidings._call import Caller
from tidings._row import Row
from tidings._wire import Delivery, StoredState
from tidings.cx import Scope
from tidings.event import encode
from tidings.testing import TestNode


class Job(tidings.Event, topic="jobs", type="job.v1", key="key"):
    key: str = "a"
    action: str = ""


class Done(tidings.Event, topic="results", type="done.v1", key=None):
    text: str = ""


class Add(tidings.Request[int], topic="jobs", type="add.v1", key="key"):
    key: str = "a"
    by: int = 1


ONCE = tidings.Retry(attempts=1)


class Rehearsal:
    """Handles events of one key as a run does. Without a node, `reads` are the client's methods."""

    def __init__(self, service: tidings.Service[Any], state: object = None, **reads: Any) -> None:
        # These replace the fields of each delivered event.
        self.fields: dict[str, object] = {}
        client: Any = SimpleNamespace(**reads, _of_process=lambda: client)
        plan = service._plan
        self._caller = Caller(plan)
        self._scope = Scope(
            plan.name, (client, client), 0, plan.handles_timer, plan.answered_types, set()
        )
        stored = msgspec.json.encode(state or {"version": 1})
        self._row = Row("a", msgspec.json.decode(stored, type=StoredState))

    async def handle(self, event: tidings.Event) -> Any:
        """Returns the outcome as a node would get it."""
        fields = msgspec.json.decode(msgspec.json.encode(encode(event, "7", None)))
        fields |= {"token": "t", "offset": 0, "time": "", "attempt": 1, "fence": 1} | self.fields
        delivery = msgspec.json.decode(msgspec.json.encode(fields), type=Delivery)
        handler = self._caller.handler_of(delivery)
        assert handler
        [outcome] = await self._caller.call(handler, [delivery], self._scope, self._row)
        self._row.apply(outcome, 1)
        return msgspec.json.decode(msgspec.json.encode(outcome))


async def until(condition: Callable[[], object], pause: float = 0.01) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(pause)


async def unanswered(ask: Callable[[], Awaitable[object]]) -> tidings.AskTimeout:
    """Repeats an ask with an id and a short timeout until it is stored, also on a busy node."""
    async with asyncio.timeout(60):
        while True:
            try:
                reply = await ask()
            except tidings.Unavailable:
                continue
            except tidings.AskTimeout as timeout:
                return timeout
            raise AssertionError(f"the ask has got the reply {reply!r}")


async def operate(node: TestNode, method: str, path: str, body: object = None) -> Any:
    async with aiohttp.request(method, node.url + path, json=body) as response:
        assert response.ok, await response.text()
        return await response.json()


async def until_ready(node: TestNode) -> None:
    """Waits for the services of another process."""
    async with asyncio.timeout(60):
        while not any(it["state"] == "ready" for it in await operate(node, "GET", "/v1/instances")):
            await asyncio.sleep(0.05)


@asynccontextmanager
async def python(*arguments: str, **variables: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Runs a program, and afterwards kills it with all its children."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | variables,
        process_group=0,
    )
    try:
        async with asyncio.timeout(360):
            yield process
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
