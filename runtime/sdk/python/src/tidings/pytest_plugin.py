"""The fixture `tidings_node`, which pytest finds once the package is installed."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from .instance import Runnable
from .testing import StartNode, TestNode

try:
    from pytest_asyncio import fixture
except ImportError:
    # The plugin of AnyIO runs plain asynchronous fixtures.
    from pytest import fixture  # type: ignore[no-redef]


@fixture
async def tidings_node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StartNode]:
    """Starts a real node for one test: `node = await tidings_node(service)`.

    Clients, lifespans and child processes that the test starts afterwards also use that node.
    """
    async with AsyncExitStack() as nodes:

        async def start(
            *services: Runnable, repeat_every_event: bool = False, outbox: str | None = None
        ) -> TestNode:
            node = await TestNode.start(repeat_every_event=repeat_every_event, outbox=outbox)
            nodes.push_async_callback(node.close)
            monkeypatch.setenv("TIDINGS_CLIENT__SERVER", node.url)
            for name in ("TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"):
                monkeypatch.delenv(name, raising=False)
            if services:
                await node.start_services(*services)
            return node

        yield start
