"""Fixtures that pytest discovers automatically once the package is installed."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import pytest

from .instance import Runnable
from .testing import StartNode, TestNode

if TYPE_CHECKING:
    from .django.testing import CapturedEvents, LiveNode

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
            *services: Runnable,
            repeat_every_event: bool = False,
            crash_after_each_step: bool = False,
            outbox: str | None = None,
        ) -> TestNode:
            node = await TestNode.start(
                repeat_every_event=repeat_every_event,
                crash_after_each_step=crash_after_each_step,
                outbox=outbox,
            )
            nodes.push_async_callback(node.close)
            monkeypatch.setenv("TIDINGS_CLIENT__SERVER", node.url)
            for name in ("TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"):
                monkeypatch.delenv(name, raising=False)
            if services:
                await node.start_services(*services)
            return node

        yield start


@pytest.fixture
def tidings_events() -> Iterator["CapturedEvents"]:
    """Captures a Django project's events in memory; see `tidings.django.testing`."""
    from .django.testing import capture_events

    with capture_events() as events:
        yield events


@pytest.fixture
def tidings_live_node(transactional_db: None) -> Iterator["LiveNode"]:
    """Runs a real node with all of a Django project's services. Requires pytest-django."""
    from .django.testing import live_node

    with live_node() as node:
        yield node
