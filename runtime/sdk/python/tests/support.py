"""The events that the tests share, and their ways to wait."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

import tidings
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


async def until(condition: Callable[[], object], pause: float = 0.01) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(pause)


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
        async with asyncio.timeout(120):
            yield process
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
