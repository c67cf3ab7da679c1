"""An instance runs services in this process, standalone or inside a web server."""

import asyncio
import logging
import os
import random
import re
import secrets
import signal
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from time import monotonic
from typing import Protocol, Self, Unpack

import msgspec

from ._consumer import Consumer
from ._isolation import is_exiting_abruptly
from ._journal import Journal
from ._process import Process
from ._socket import RawRequest
from ._step_testing import StepProbe
from ._stop import on_stop, register_hooks
from ._threads import require_real_threads
from ._watchdog import watching
from ._wire import Identity, Response
from .blocking import Client
from .client import AsyncClient
from .cx import add_event_fields
from .duration import Duration, millis, seconds
from .errors import PlanError, Refused, ServiceError, Unavailable
from .plan import Plan
from .settings import Settings, drain_timeout_of_environment, http_port_or_default, program_name

log = logging.getLogger("tidings")

# The seconds for telling a node of a stop. Without that, the node notices it a little later.
_ANNOUNCE_TIMEOUT = 1.5
# An instance returns to its node after so many successful probes in a row, so many seconds apart.
_HOME_PROBES = 3
_HOME_INTERVAL = 2.0
# A web server starts after so many seconds even if the cluster is down.
_LIFESPAN_WAIT = 5.0
# Beyond the drain timeout, an exit waits so many seconds for services in another thread.
_EXIT_MARGIN = 10.0
# The longest drain timeout of which the nodes are told, in seconds. JSON has no infinity.
_TOLD_DRAIN_MAX = 24 * 3600


class InstanceSettings(Settings, total=False):
    """Keyword arguments for an instance, including the client `Settings`.

    Attributes:
        version: Your program's version, as shown to operators. The default is
            `TIDINGS_PROGRAM_VERSION`.
        drain_timeout: How long shutdown waits for running handlers. The default is
            `TIDINGS_NODE__DRAIN_TIMEOUT`, or else 10 s.
        http_port: Serves `/livez`, `/readyz` and `/metrics` on this port; 0 picks a free one. The
            default is `TIDINGS_HTTP__PORT`, or else no port. A port that is in use raises
            `ServiceError`.
        http_address: The IP address for `http_port`. The default is `TIDINGS_HTTP__ADDRESS`, or
            else `127.0.0.1`.
    """

    version: str
    drain_timeout: Duration
    http_port: int
    http_address: str


class Runnable(Protocol):
    """A `Service`, as far as an instance needs it."""

    _plan: Plan
    _consumer: Consumer | None


class Instance:
    """Runs services for the duration of an `async with` block, then stops them gracefully.

    Example:
        async with tidings.Instance(catalog, audit, version="1.4") as instance:
            await instance.wait_until_ready()

    The services join in the background, and keep retrying while no node is reachable. Leaving the
    block raises the error of any service that failed. Most programs use `run` or `lifespan`
    instead.
    """

    _repeats_every_event = False
    _owns_process = False
    _step_probe: StepProbe | None = None

    def __init__(
        self,
        *services: Runnable,
        version: str = "",
        drain_timeout: Duration | None = None,
        http_port: int | None = None,
        http_address: str = "",
        **settings: Unpack[Settings],
    ) -> None:
        self._names = [service._plan.name for service in services]
        if not services or len(set(self._names)) < len(services):
            raise PlanError(f"an instance needs services with different names, not {self._names}")
        self._services = services
        self._version = version or os.getenv("TIDINGS_PROGRAM_VERSION", "")
        if drain_timeout is None:
            drain_timeout = drain_timeout_of_environment()
        self._drain_timeout = seconds(drain_timeout)
        self._http_port = http_port_or_default(http_port)
        self._http_address = http_address or os.getenv("TIDINGS_HTTP__ADDRESS") or "127.0.0.1"
        self._settings = settings
        self._consumers: list[Consumer] = []

    async def __aenter__(self) -> Self:
        require_real_threads()
        register_hooks()
        for service in self._services:
            if service._consumer:
                raise ServiceError(f"{service._plan.name} is already running in this process")
        async with AsyncExitStack() as stack:
            self._process = process = await self._open_process(stack)
            self._consumers = [Consumer(service._plan, process) for service in self._services]
            if self._http_port is not None:
                # Most programs never need an HTTP server, so they do not pay for its import.
                from ._probes import Probes

                probes = Probes(process, self._consumers)
                process.on_outcome = probes.count
                stack.enter_context(probes.serving(self._http_address, self._http_port))
            attempts = [consumer.attempts for consumer in self._consumers]
            stack.enter_context(watching(attempts, process.transport.nodes, self._owns_process))
            for service, consumer in zip(self._services, self._consumers, strict=True):
                service._consumer = consumer
                stack.callback(setattr, service, "_consumer", None)
                consumer.start()
                stack.push_async_callback(consumer.close)
            stack.push_async_callback(self._drain)
            stack.callback(asyncio.create_task(self._return_home()).cancel)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()
        self._raise_failure()

    def ready(self) -> bool:
        """Whether all services have joined the cluster and are working."""
        return bool(self._consumers) and all(consumer.is_ready for consumer in self._consumers)

    async def wait_until_ready(self, timeout: Duration = 30) -> None:
        """Waits until ready. Raises `TimeoutError` with the reason, or a failed service's error."""
        deadline = monotonic() + seconds(timeout)
        while not self.ready():
            self._raise_failure()
            if monotonic() > deadline:
                reasons = (
                    f"{consumer.plan.name} is not ready: {consumer.obstacle or 'it is stopping'}"
                    for consumer in self._consumers
                    if not consumer.is_ready
                )
                raise TimeoutError("; ".join(reasons))
            await asyncio.sleep(0.01)

    async def wait_for_failure(self) -> BaseException:
        """Waits until a plan is rejected or a resource or task escalates, and returns the error."""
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
        identity = Identity(
            id=secrets.token_hex(16),
            program=self._settings.get("program") or program_name(),
            version=self._version,
            host=socket.gethostname(),
            pid=os.getpid(),
            services=self._names,
            drain_timeout_ms=millis(min(self._drain_timeout, _TOLD_DRAIN_MAX)),
        )
        client = await stack.enter_async_context(AsyncClient(**self._settings))
        blocking_client = stack.enter_context(Client(**self._settings))
        client._serves_handlers = blocking_client._serves_handlers = True
        process = Process(identity, client, blocking_client, journal, self._repeats_every_event)
        process.step_probe = self._step_probe
        return process

    async def _return_home(self) -> None:
        """Undoes each failover once its node is back. Otherwise instances would gather on one."""
        transport = self._process.transport
        nodes, probe = transport.nodes, RawRequest("GET", "/readyz?verbose", None, needs_http=True)
        n_ready = 0
        while True:
            await asyncio.sleep(_HOME_INTERVAL * random.uniform(0.75, 1.25))
            n_earlier, n_ready, home = n_ready, 0, nodes.home
            if nodes.current == home:
                continue
            with suppress(Refused, Unavailable):
                await transport.request_once(home, probe, Response, _HOME_INTERVAL)
                n_ready = n_earlier + 1
            if n_ready == _HOME_PROBES:
                nodes.current, n_ready = home, 0
                for subscription in self._process.subscriptions:
                    subscription.renew()

    async def _drain(self) -> None:
        if await is_exiting_abruptly():
            # After an orderly stop, an event that has caused the exit would come again for ever.
            log.error("a task has ended the process, which counts as a crash")
            return
        deadline = monotonic() + self._drain_timeout
        self._process.drain_deadline = deadline
        for consumer in self._consumers:
            consumer.stop_taking_events()
        await self._announce("draining")
        await asyncio.gather(*(consumer.drain(deadline) for consumer in self._consumers))
        await self._announce("stopped")

    async def _announce(self, state: str) -> None:
        path = f"/v1/clients/{self._process.identity.id}"
        body, deadline = msgspec.json.encode({"state": state}), monotonic() + _ANNOUNCE_TIMEOUT
        with suppress(Refused, Unavailable):
            await self._process.transport.request("POST", path, body, Response, deadline=deadline)


def run(*services: Runnable, **settings: Unpack[InstanceSettings]) -> None:
    """Runs services as the main program, until SIGTERM or Ctrl-C.

    Running handlers then finish, and a second signal exits immediately. In a daemon thread, as
    under Django's reloader, the services stop in the same way when the program exits. Unless the
    program has configured `logging`, logs at `INFO` and above go to standard error.

    Raises `PlanError` if a plan is rejected, and `ServiceError` if a service escalates.
    """
    with _default_logging():
        asyncio.run(serve(*services, **settings))


class _PrintableFormatter(logging.Formatter):
    """Escapes what a terminal would obey, because keys and errors hold publishers' text."""

    _CONTROLS = re.compile(
        r"[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
    )

    def format(self, record: logging.LogRecord) -> str:
        return self._CONTROLS.sub(lambda found: ascii(found[0])[1:-1], super().format(record))


@contextmanager
def _default_logging() -> Iterator[None]:
    if log.hasHandlers():
        yield
        return
    handler, root = logging.StreamHandler(), logging.getLogger()
    handler.addFilter(add_event_fields)
    line = "%(asctime)s %(levelname)s %(name)s%(tidings)s: %(message)s"
    handler.setFormatter(_PrintableFormatter(line))
    has_default_level = root.level == logging.WARNING
    root.addHandler(handler)
    if has_default_level:
        root.setLevel(logging.INFO)
    try:
        yield
    finally:
        root.removeHandler(handler)
        if has_default_level and root.level == logging.INFO:
            root.setLevel(logging.WARNING)


async def serve(*services: Runnable, **settings: Unpack[InstanceSettings]) -> None:
    """Like `run`, but uses the running event loop and does not configure `logging`."""
    instance, loop = Instance(*services, **settings), asyncio.get_running_loop()
    instance._owns_process = threading.current_thread() is threading.main_thread()
    stopping = asyncio.Event()

    def stop() -> None:
        # The loop of another thread may have been closed a moment ago.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(stopping.set)

    async with AsyncExitStack() as stack:
        stack.enter_context(on_stop(stop, instance._drain_timeout + _EXIT_MARGIN))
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
    process receives SIGTERM. `program` defaults to the first service's name, not the server's.
    """
    if services:
        settings.setdefault("program", services[0]._plan.name)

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
