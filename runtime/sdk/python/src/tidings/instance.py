"""An instance runs services in this process, on its own or inside a web server."""

import asyncio
import logging
import os
import secrets
import signal
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from time import monotonic
from typing import Protocol, Self, Unpack

import msgspec

from ._consumer import Consumer
from ._heartbeats import send_heartbeats
from ._journal import Journal
from ._process import Process
from ._threads import background_loop
from ._wire import Response
from .blocking import Client
from .client import AsyncClient
from .cx import add_event_fields
from .duration import Duration, seconds
from .errors import PlanError, Refused, ServiceError, Unavailable
from .plan import Plan
from .settings import Settings, program_name

log = logging.getLogger("tidings")

# The seconds for telling a node of a stop. Without that, the node notices it a little later.
_ANNOUNCE_TIMEOUT = 1.5
# A web server starts after so many seconds even if the cluster is down.
_LIFESPAN_WAIT = 5.0
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class InstanceSettings(Settings, total=False):
    """The keyword arguments of an instance, which include the `Settings` of a client.

    Attributes:
        version: The version of your program, which operators see. The default is
            `TIDINGS_PROGRAM_VERSION`.
        drain_timeout: How long a stop waits for running handlers. The default is 10 s.
    """

    version: str
    drain_timeout: Duration


class Runnable(Protocol):
    """A `Service`, as far as an instance needs it."""

    _plan: Plan
    _consumer: Consumer | None


class Instance:
    """Runs services for the time of an `async with`, and then stops them gracefully.

    Example:
        async with tidings.Instance(catalog, audit, version="1.4") as instance:
            await instance.wait_until_ready()

    The services join in the background, and keep trying while no node answers. Leaving the block
    raises the error of a service that has failed. Most programs use `run` or `lifespan` instead.
    """

    _repeats_every_event = False

    def __init__(
        self,
        *services: Runnable,
        version: str = "",
        drain_timeout: Duration = 10,
        **settings: Unpack[Settings],
    ) -> None:
        self._groups = [service._plan.group for service in services]
        if not services or len(set(self._groups)) < len(services):
            raise PlanError(f"an instance needs services with different groups, not {self._groups}")
        self._services = services
        self._version = version or os.getenv("TIDINGS_PROGRAM_VERSION", "")
        self._drain_timeout = seconds(drain_timeout)
        self._settings = settings
        self._consumers: list[Consumer] = []

    async def __aenter__(self) -> Self:
        for service in self._services:
            if service._consumer:
                raise ServiceError(f"{service._plan.group} is running already in this process")
        async with AsyncExitStack() as stack:
            self._process = process = await self._open_process(stack)
            self._consumers = [Consumer(service._plan, process) for service in self._services]
            leases = [consumer.leases for consumer in self._consumers]
            heartbeats = send_heartbeats(process.transport.nodes, leases)
            stack.callback(asyncio.run_coroutine_threadsafe(heartbeats, background_loop()).cancel)
            for service, consumer in zip(self._services, self._consumers, strict=True):
                service._consumer = consumer
                stack.callback(setattr, service, "_consumer", None)
                consumer.start()
                stack.push_async_callback(consumer.close)
            stack.push_async_callback(self._drain)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()
        self._raise_failure()

    def ready(self) -> bool:
        """Whether all services are working members of their groups."""
        return bool(self._consumers) and all(consumer.is_ready for consumer in self._consumers)

    async def wait_until_ready(self, timeout: Duration = 30) -> None:
        """Raises `TimeoutError` with the reason, or the error of a service that has failed."""
        deadline = monotonic() + seconds(timeout)
        while not self.ready():
            self._raise_failure()
            if monotonic() > deadline:
                reasons = (
                    f"{consumer.plan.group} is not ready: {consumer.obstacle or 'it is stopping'}"
                    for consumer in self._consumers
                    if not consumer.is_ready
                )
                raise TimeoutError("; ".join(reasons))
            await asyncio.sleep(0.01)

    async def wait_for_failure(self) -> BaseException:
        """Returns the error once a plan is refused, or a resource or a task escalates."""
        failures = [consumer.failure for consumer in self._consumers]
        failed, _ = await asyncio.wait(failures, return_when=asyncio.FIRST_COMPLETED)
        return failed.pop().result()

    def _raise_failure(self) -> None:
        for consumer in self._consumers:
            if consumer.failure.done():
                raise consumer.failure.result()

    async def _open_process(self, stack: AsyncExitStack) -> Process:
        if journal := Journal.of_environment():
            stack.callback(journal.close)
            for service in self._services:
                journal.declare(service._plan)
        identity: dict[str, object] = {
            "id": secrets.token_hex(16),
            "program": self._settings.get("program") or program_name(),
            "version": self._version,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "groups": self._groups,
        }
        client = await stack.enter_async_context(AsyncClient(**self._settings))
        blocking_client = stack.enter_context(Client(**self._settings))
        return Process(identity, client, blocking_client, journal, self._repeats_every_event)

    async def _drain(self) -> None:
        deadline = monotonic() + self._drain_timeout
        for consumer in self._consumers:
            consumer.stop_taking_events()
        await self._announce("draining")
        await asyncio.gather(*(consumer.drain(deadline) for consumer in self._consumers))
        await self._announce("stopped")

    async def _announce(self, state: str) -> None:
        path = f"/v1/clients/{self._process.identity['id']}"
        body, deadline = msgspec.json.encode({"state": state}), monotonic() + _ANNOUNCE_TIMEOUT
        with suppress(Refused, Unavailable):
            await self._process.transport.request("POST", path, body, Response, deadline=deadline)


def run(*services: Runnable, **settings: Unpack[InstanceSettings]) -> None:
    """Runs services as the main program, until SIGTERM or Ctrl-C.

    Running handlers then finish, and a second signal ends the process at once. Unless the program
    has configured `logging`, lines from `INFO` on go to standard error.

    Raises `PlanError` if a plan is refused, and `ServiceError` if a service escalates.
    """
    handler = logging.StreamHandler()
    handler.addFilter(add_event_fields)
    line = "%(asctime)s %(levelname)s %(name)s%(tidings)s: %(message)s"
    logging.basicConfig(level=logging.INFO, format=line, handlers=[handler])
    asyncio.run(serve(*services, **settings))


async def serve(*services: Runnable, **settings: Unpack[InstanceSettings]) -> None:
    """Does the same as `run` in the event loop of the main thread, and leaves `logging` alone."""
    instance, loop = Instance(*services, **settings), asyncio.get_running_loop()
    stopping = asyncio.Event()

    # Unlike a handler of the event loop, this also runs while that loop is blocked.
    def on_signal(*_: object) -> None:
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        loop.call_soon_threadsafe(stopping.set)

    async with AsyncExitStack() as stack:
        for number in _STOP_SIGNALS:
            stack.callback(signal.signal, number, signal.signal(number, on_signal))
        await stack.enter_async_context(instance)
        failure = asyncio.create_task(instance.wait_for_failure())
        failure.add_done_callback(lambda _: stopping.set())
        stack.callback(failure.cancel)
        await stopping.wait()
        log.info("stopping once the running handlers have finished")


def lifespan(
    *services: Runnable, **settings: Unpack[InstanceSettings]
) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Runs services inside a web server: `FastAPI(lifespan=tidings.lifespan(catalog, audit))`.

    The server starts when the services are ready, or after 5 s. If a service escalates later, the
    process gets SIGTERM. The default of `program` is the first group, and not the server's name.
    """
    if services:
        settings.setdefault("program", services[0]._plan.group)

    @asynccontextmanager
    async def run_services(_app: object) -> AsyncIterator[None]:
        async with Instance(*services, **settings) as instance:
            try:
                await instance.wait_until_ready(_LIFESPAN_WAIT)
            except TimeoutError as error:
                log.warning("the server starts although %s", error)
            watcher = asyncio.create_task(_terminate_on_failure(instance))
            try:
                yield
            finally:
                watcher.cancel()

    return run_services


async def _terminate_on_failure(instance: Instance) -> None:
    log.critical("the process must end: %s", await instance.wait_for_failure())
    signal.raise_signal(signal.SIGTERM)
