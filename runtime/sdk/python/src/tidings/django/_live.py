"""A real node for a blocking test, with the services in a thread of the test's process."""

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar
from unittest.mock import patch

from django.db import DEFAULT_DB_ALIAS, connections

from ..blocking import Client
from ..client import AsyncClient, ServiceRef
from ..duration import Duration
from ..errors import ServiceError
from ..event import Event
from ..service import Service
from ..settings import TEST_TOKEN
from ..testing import DeadLetter, TestNode
from . import _clients
from ._database import url_of
from ._discovery import find_services

_Event = TypeVar("_Event", bound=Event)
_Result = TypeVar("_Result")


class LiveNode:
    """A `tidings.testing.TestNode` whose methods block. Publish with the shared clients."""

    def __init__(self, node: TestNode, loop: asyncio.AbstractEventLoop) -> None:
        self.url = node.url
        self._node = node
        self._loop = loop

    def wait_until_settled(self) -> None:
        """Waits until the outbox is empty and every event is settled or not yet due."""
        self.advance()

    def advance(
        self,
        seconds: Duration = 0,
        *,
        minutes: float = 0,
        hours: float = 0,
        days: float = 0,
        timeout: Duration = 25,
    ) -> None:
        """Advances the node's clock, and waits for all timers, retries and scheduled events."""
        step = self._node.advance(seconds, minutes=minutes, hours=hours, days=days, timeout=timeout)
        _wait(step, self._loop)

    def published(self, model: type[_Event]) -> list[_Event]:
        """All stored events of a type in order, once all events are settled."""
        self.wait_until_settled()
        return _wait(self._node.published(model), self._loop)

    def dead_letters(self, service: str | ServiceRef) -> list[DeadLetter]:
        """All dead letters of a service, once all events are settled."""
        self.wait_until_settled()
        return _wait(self._node.dead_letters(service), self._loop)

    def fail_step(
        self,
        name: str,
        *,
        times: int | None = None,
        during: Duration | None = None,
        error: Exception | None = None,
    ) -> None:
        """Fails a step a number of times or for a period; see `TestNode.fail_step`."""
        self._node.fail_step(name, times=times, during=during, error=error)

    def step_calls(self, name: str) -> int:
        """Returns how many times steps with this name were called, once all events are settled."""
        self.wait_until_settled()
        return self._node.step_calls(name)


@contextmanager
def live_node(
    *services: Service[Any],
    using: str = DEFAULT_DB_ALIAS,
    repeat_every_event: bool = False,
    crash_after_each_step: bool = False,
) -> Iterator[LiveNode]:
    """Runs an empty node and the given services (default: all) for the shared clients to use.

    Example:
        class OrderTests(django.test.TransactionTestCase):
            def test_an_order_is_billed_once(self):
                with live_node(repeat_every_event=True) as node:
                    self.client.post("/orders", {"customer": "ada", "cents": 950})
                    node.wait_until_settled()
                self.assertEqual(Invoice.objects.count(), 1)

    The node relays the outbox of the database `using`, if that is PostgreSQL. With
    `repeat_every_event`, each event is delivered twice, as after a crash. With
    `crash_after_each_step`, it is redelivered after each recorded step. Raises `ServiceError` in a
    `TestCase`, whose changes neither the node nor the handlers could see.
    """
    if connections[using].in_atomic_block:
        raise ServiceError(
            "live_node needs real commits: use a TransactionTestCase or the fixture "
            "transactional_db, or else capture_events"
        )
    outbox = url_of(using) if connections[using].vendor == "postgresql" else None
    chosen = services or find_services().values()
    with ExitStack() as stack:
        # A connection that stays open in the thread of a handler keeps its database from ending.
        for alias in connections:
            stack.enter_context(patch.dict(connections.settings[alias], CONN_MAX_AGE=0))
        loop = stack.enter_context(_loop_in_thread())
        start = TestNode.start(
            *chosen,
            repeat_every_event=repeat_every_event,
            crash_after_each_step=crash_after_each_step,
            outbox=outbox,
        )
        node = _wait(start, loop)
        stack.callback(lambda: _wait(node.close(), loop))
        client = stack.enter_context(Client(server=node.url, token=TEST_TOKEN, ca_file=""))
        async_client = AsyncClient(server=node.url, token=TEST_TOKEN, ca_file="")
        stack.enter_context(_clients.replaced(client, async_client))
        yield LiveNode(node, loop)


def _wait(work: Coroutine[Any, Any, _Result], loop: asyncio.AbstractEventLoop) -> _Result:
    return asyncio.run_coroutine_threadsafe(work, loop).result()


@contextmanager
def _loop_in_thread() -> Iterator[asyncio.AbstractEventLoop]:
    started: Future[asyncio.AbstractEventLoop] = Future()
    ended: Future[None] = Future()

    async def serve() -> None:
        started.set_result(asyncio.get_running_loop())
        await asyncio.wrap_future(ended)

    thread = threading.Thread(target=asyncio.run, args=[serve()], name="tidings-test", daemon=True)
    thread.start()
    try:
        yield started.result()
    finally:
        ended.set_result(None)
        thread.join()
