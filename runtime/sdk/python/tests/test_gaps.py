"""A service whose connections to a real node break, lose data, or fall silent."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
from support import Done, Job, python, until

from tidings import Cx, Instance, RawEvent, Service
from tidings.testing import StartNode, TestNode

SILENT = """
import ctypes, sys, time, tidings
tidings._subscription._LEASE_MS, tidings._run._EXPIRY_MARGIN = 3000, 0
service = tidings.Service("worker", timeout=3600)

class Job(tidings.Event, topic="jobs", type="job.v1", key="key"):
    key: str

@service.on(max_silence=int(sys.argv[2]))
async def work(job: Job, cx: tidings.Cx):
    print("started", flush=True)
    eval(sys.argv[1])
    cx.emit(tidings.RawEvent("results", "done.v1", {"text": "first"}))

tidings.run(service)
"""


class Proxy:
    """Forwards TCP connections to a node."""

    def __init__(self, node: TestNode) -> None:
        self.node = node
        self.url = ""
        self.is_down = False
        # A silent proxy accepts connections, and drops all data.
        self.is_silent = False
        # This many deliveries are dropped together with their connections.
        self.n_deliveries_to_lose = 0
        self._writers: list[asyncio.StreamWriter] = []

    def go_down(self) -> None:
        self.is_down = True
        while self._writers:
            self._writers.pop().close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_down:
            return writer.close()
        self._writers.append(writer)
        url = urlsplit(self.node.url)
        from_node, to_node = await asyncio.open_connection(url.hostname, url.port)
        await asyncio.gather(self._copy(reader, to_node), self._copy(from_node, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                if self.n_deliveries_to_lose and b'"fence":' in data:
                    self.n_deliveries_to_lose -= 1
                    break
                if not self.is_silent:
                    writer.write(data)
        writer.close()


@pytest.fixture(params=["auto", "http"])
async def proxy(
    request: pytest.FixtureRequest, tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Proxy]:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", request.param)
    proxy = Proxy(await tidings_node())
    async with await asyncio.start_server(proxy.serve, "127.0.0.1") as server:
        proxy.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield proxy
        proxy.go_down()


class Worker:
    def __init__(self, name: str) -> None:
        self.name = name
        self.trail: list[str] = []
        self.may_end = asyncio.Event()
        self.service = Service("worker", timeout=300)
        self.service.on(self.work)

    async def work(self, job: Job, cx: Cx) -> None:
        self.trail.append(f"attempt {cx.attempt}")
        try:
            await self.may_end.wait()
        except asyncio.CancelledError:
            self.trail.append("interrupted")
            raise
        cx.emit(Done(text=self.name))


async def test_lost_deliveries_cost_no_attempt(proxy: Proxy) -> None:
    """Three crashes would make the event a dead letter."""
    worker, proxy.n_deliveries_to_lose = Worker("only"), 4
    worker.may_end.set()
    async with Instance(worker.service, server=proxy.url):
        await proxy.node.publish(Job())
        await until(lambda: worker.trail)
    assert worker.trail == ["attempt 1"] and proxy.n_deliveries_to_lose == 0


async def test_a_gap_loses_only_the_job_that_another_instance_takes(proxy: Proxy) -> None:
    node, first, second = proxy.node, Worker("first"), Worker("second")

    @first.service.on(topic="exclusive")
    async def exclusive(job: Job, cx: Cx) -> None:
        await first.work(job, cx)

    async with Instance(first.service, server=proxy.url):
        await node.publish(RawEvent("exclusive", "job.v1", {"key": "b"}, "b"))
        await until(lambda: first.trail)
        await node.publish(Job())
        await until(lambda: len(first.trail) == 2)
        proxy.go_down()
        await node.start_services(second.service)
        await until(lambda: second.trail)
        proxy.is_down = False
        await until(lambda: "interrupted" in first.trail)
        first.may_end.set()
        second.may_end.set()
        await node.wait_until_settled()
    assert first.trail == ["attempt 1", "attempt 1", "interrupted"]
    assert sorted(it.text for it in await node.published(Done)) == ["first", "second"]


@pytest.mark.slow
async def test_a_busy_service_notices_a_silent_network(proxy: Proxy) -> None:
    """Its heartbeats time out, and retire the socket, before its subscription does."""
    worker = Worker("only")
    async with Instance(worker.service, server=proxy.url):
        await proxy.node.publish(Job())
        await until(lambda: worker.trail and worker.service.ready())
        proxy.is_silent = True
        await until(lambda: not worker.service.ready())
        proxy.is_silent = False
        await until(worker.service.ready)
        worker.may_end.set()
        await proxy.node.wait_until_settled()
    assert worker.trail == ["attempt 1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "max_silence", "winner"),
    [
        ("time.sleep(8)", 1, "first"),
        # Unlike `CDLL`, `PyDLL` keeps the GIL during a call.
        ("ctypes.PyDLL(None).sleep(8)", 60, "first"),
        ("ctypes.PyDLL(None).sleep(600)", 1, "second"),
    ],
    ids=["blocked loop", "declared silence", "excessive silence"],
)
async def test_a_job_moves_only_after_its_max_silence(
    tidings_node: StartNode, code: str, max_silence: int, winner: str
) -> None:
    node, second = await tidings_node(), Worker("second")
    second.may_end.set()
    published = await node.publish(Job())
    async with python("-c", SILENT, code, str(max_silence)) as first:
        assert first.stdout and await first.stdout.readline() == b"started\n"
        await node.start_services(second.service)
        await node.wait_for("worker", published, timeout=25)
    assert await node.published(Done) == [Done(text=winner)]
