"""The rules of the socket, and the fallback to plain HTTP."""

import asyncio
import gc
import signal
import socket
import time
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from fake_leases import leasing_to
from fake_node import STORED, Call, fake_node, hang, store
from support import Add, Job, python, until

import tidings
from tidings import RawEvent, Service
from tidings.testing import StartNode

RAW = RawEvent("jobs", "job.v1", {})
SLOW = RawEvent("slow", "job.v1", {})

INTERRUPTED = """
import signal, sys, tidings
# The background jobs of a shell inherit an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
client = tidings.Client()
try:
    client.publish(tidings.RawEvent("slow", "job.v1", {}))
except KeyboardInterrupt:
    print(client.publish(tidings.RawEvent("jobs", "job.v1", {})).offset, "aiohttp" in sys.modules)
"""

FORKED = """
import os, sys, tidings
client, event = tidings.Client(), tidings.RawEvent("jobs", "job.v1", {})
client.publish(event)
if os.fork() == 0:
    client.publish(event)
    client.close()
    sys.exit()
os.wait()
client.publish(event)
"""

GREENLETS = """
import gevent.monkey, tidings
gevent.monkey.patch_all()
client, event = tidings.Client(), tidings.RawEvent("jobs", "job.v1", {})
gevent.joinall([gevent.spawn(client.publish, event) for _ in range(100)], raise_error=True)
"""

NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; client_body_temp_path t; proxy_temp_path t;
    fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server {
        listen 127.0.0.1:PORT;
        location /plain/ { proxy_pass NODE/; }
        location /upgrading/ { return 500; }
        location = /upgrading/v1/socket {
            proxy_pass NODE/v1/socket;
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection upgrade;
        }
    }
}
"""

Publish = Callable[[RawEvent], Awaitable[tidings.Published]]
Connect = Callable[..., Publish]


@pytest.fixture(params=["async", "blocking"])
def connect(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Connect:
    """Makes a client of each kind, which starts at its first URL."""
    monkeypatch.setattr("random.choice", lambda urls: urls[0])

    def connect(*urls: str, **settings: Any) -> Publish:
        if request.param == "async":
            return tidings.AsyncClient(server=urls, **settings).publish
        client = tidings.Client(server=urls, **settings)
        return lambda event: asyncio.to_thread(client.publish, event)

    return connect


async def hang_if_slow(call: Call) -> tuple[int, Any]:
    return await hang(call) if "/slow/" in call.path else STORED


async def test_a_request_that_is_given_up_is_cancelled_and_ends_no_other() -> None:
    async with (
        fake_node(hang_if_slow) as node,
        tidings.AsyncClient(server=node.url, timeout=2.5) as client,
    ):
        timed_out, aborted = (asyncio.create_task(client.publish(SLOW)) for _ in range(2))
        await until(lambda: len(node.calls) == 2)
        client._timeout = 60
        aborted.cancel()
        await asyncio.gather(*(client.publish(RAW) for _ in range(100)))
        with pytest.raises(tidings.Unavailable, match="may have been carried out"):
            await timed_out
        await until(lambda: node.calls[0].is_cancelled and node.calls[1].is_cancelled)
        await client.publish(RAW)
        assert node.n_upgrades == 1


async def test_a_silent_socket_is_replaced(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        return await hang(call) if call.socket is node.sockets[0] else STORED

    monkeypatch.setattr("tidings._transport.PATIENCE", 2)
    async with fake_node(answer) as node:
        assert (await connect(node.url)(RAW)).offset == 7
        assert ["tidings-retry-age-ms" in call.headers for call in node.calls] == [False, True]
        await until(lambda: node.calls[0].is_cancelled)


async def test_a_broken_socket_leaves_a_written_request_in_doubt(connect: Connect) -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        assert call.socket
        node.refusal = 503, {"code": "T0001", "detail": "it is stopping", "retry": "same"}
        await call.socket.close()
        return STORED

    async with fake_node(answer) as node:
        publish = connect(node.url, timeout=2)
        for is_written in (True, False):
            with pytest.raises(tidings.Unavailable) as raised:
                await publish(RAW)
            assert raised.value.is_outcome_unknown == is_written
        assert len(node.calls) == 1


async def test_a_draining_node_finishes_its_requests_and_gets_no_more(connect: Connect) -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        assert call.socket
        await call.socket.ping()
        await call.socket.send_str('{"notice":"unknown"}\nanything')
        await call.socket.send_str('{"notice":"draining"}')
        await asyncio.sleep(0.05)
        return 200, {"offset": 1}

    async with fake_node(answer) as first, fake_node(store) as second:
        publish = connect(first.url, second.url)
        assert [(await publish(RAW)).offset for _ in range(2)] == [1, 7]
        await until(lambda: first.sockets[0].closed)


async def test_an_idle_socket_answers_a_ping() -> None:
    async with fake_node(store) as node, tidings.AsyncClient(server=node.url) as client:
        await client.publish(RAW)
        await node.sockets[0].ping()
        await until(lambda: node.n_pongs == 1)


async def test_a_request_that_would_end_the_socket_is_not_sent() -> None:
    async with fake_node(store) as node, tidings.AsyncClient(server=node.url) as client:
        with pytest.raises(tidings.Refused, match="the limit is 16384"):
            await client.state("worker", "k" * 20_000)
        assert node.calls == []


async def test_a_proxy_without_upgrades_gets_plain_http_for_a_while(
    connect: Connect, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fake_node(store) as node:
        node.refusal, publish = (426, {}), connect(node.url, timeout=430)
        await publish(RAW)
        node.refusal = None
        await publish(RAW)
        monkeypatch.setattr("tidings._transport.monotonic", lambda: time.monotonic() + 400)
        await publish(RAW)
        assert [call.socket is not None for call in node.calls] == [False, False, True]
        assert node.n_upgrades == 2
    assert caplog.text.count("pass the headers Upgrade and Connection") == 1


async def test_an_outage_behind_a_proxy_is_no_reason_to_fall_back(connect: Connect) -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        node.refusal = None
        return STORED if call.socket else (502, "Bad Gateway")

    async with fake_node(answer) as node:
        node.refusal = 502, "Bad Gateway"
        assert (await connect(node.url)(RAW)).offset == 7


async def test_a_bad_gateway_must_repeat_itself_to_cost_the_socket(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with fake_node(store) as node:
        node.refusal = 502, "Bad Gateway"
        publish = connect(node.url)
        await publish(RAW)
        assert "Upgrade" not in caplog.text
        monkeypatch.setattr("tidings._transport.monotonic", lambda: time.monotonic() + 2)
        await publish(RAW)
        await publish(RAW)
        assert node.n_upgrades == 2 and "Upgrade" in caplog.text


async def test_a_refusal_over_plain_http_also_proves_the_fallback(connect: Connect) -> None:
    async def refuse(_: Call) -> tuple[int, Any]:
        return 403, {"code": "T0001", "detail": "forbidden", "retry": "never"}

    async with fake_node(refuse) as node:
        node.refusal = 426, "Upgrade Required"
        publish = connect(node.url)
        for _ in range(2):
            with pytest.raises(tidings.Refused):
                await publish(RAW)
        assert node.n_upgrades == 1


async def test_the_setting_turns_the_socket_off(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", "http")
    async with fake_node(store) as node:
        await connect(node.url)(RAW)
        assert node.n_upgrades == 0
        with pytest.raises(ValueError, match="'auto' or 'http'"):
            await connect(node.url, transport="tcp")(RAW)


@pytest.fixture
async def nginx(tidings_node: StartNode, tmp_path: Path) -> AsyncIterator[str]:
    """Under `/upgrading` it passes nothing but the socket, and under `/plain` all but that."""
    node = await tidings_node()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    (tmp_path / "nginx.conf").write_text(NGINX.replace("PORT", port).replace("NODE", node.url))
    options = ["-e", "stderr", "-p", str(tmp_path), "-c", "nginx.conf"]
    process = await asyncio.create_subprocess_exec("nginx", *options)
    try:
        await until((tmp_path / "nginx.pid").exists)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


@pytest.mark.parametrize("prefix", ["upgrading", "plain"])
async def test_all_parts_work_behind_nginx(
    nginx: str, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    service, url = Service("echo"), f"{nginx}/{prefix}/"

    @service.on
    async def echo(add: Add) -> int:
        return add.by

    async with tidings.Instance(service, server=url) as instance:
        await instance.wait_until_ready()
        assert await service.client.ask(service, Add(key="a", by=3)) == 3
        with tidings.Client(server=url) as client:
            assert await asyncio.to_thread(client.ask, service, Add(by=4)) == 4
            large = RawEvent("large", "large.v1", "x" * 500_000)
            assert (await asyncio.to_thread(client.publish, large)).offset == 0
    assert ("gets plain HTTP" in caplog.text) == (prefix == "plain")


async def test_publishes_are_native_frames(connect: Connect) -> None:
    async with fake_node(store) as node:
        await connect(node.url)(RAW)
    assert node.calls[0].head == {"id": 1, "op": "publish", "topic": "jobs"}


async def test_a_job_takes_one_lazy_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidings._attempts.HEARTBEAT", 600)
    service = Service("worker")

    @service.on
    async def work(job: Job) -> None:
        if job.action == "wait":
            await asyncio.sleep(0.05)

    async with leasing_to(service) as leases:
        leases.node.calls.clear()
        for action in ("", "wait"):
            await leases.handle(Job(action=action))
        heads = [(call.head["op"], call.head["lazy"]) for call in leases.node.calls]
        assert heads == [("report", True)] * 2 and leases.node.n_upgrades == 1


async def test_a_quick_def_handler_that_turns_slow_does_not_hold_up_the_loop(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidings._call._QUICK", 60)
    service, loop = Service("worker"), asyncio.get_running_loop()

    @service.on
    def work(add: Add) -> int:
        if add.by > 1:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result(30)
        return add.by

    node = await tidings_node(service)
    assert [await node.ask(service, Add(by=by)) for by in (1, 1, 2, 1)] == [1, 1, 2, 1]


async def test_each_event_loop_closes_its_socket_without_a_warning() -> None:
    def publish() -> list[warnings.WarningMessage]:
        gc.collect()
        with warnings.catch_warnings(record=True, action="always") as caught:
            client = tidings.AsyncClient(server=node.url)
            for _ in range(3):
                asyncio.run(client.publish(RAW))
            del client
            gc.collect()
        return caught or []

    async with fake_node(store) as node:
        assert await asyncio.to_thread(publish) == []
        await until(lambda: [socket.closed for socket in node.sockets] == [True] * 3)


async def test_a_blocking_client_goes_on_after_an_interrupt_and_loads_no_aiohttp() -> None:
    async with (
        fake_node(hang_if_slow) as node,
        python("-c", INTERRUPTED, TIDINGS_CLIENT__SERVER=node.url) as program,
    ):
        await until(lambda: node.calls)
        program.send_signal(signal.SIGINT)
        assert (await program.communicate())[0] == b"7 False\n"
        await until(lambda: node.calls[0].is_cancelled)


async def test_a_child_leaves_the_socket_of_its_parent_alone() -> None:
    async with (
        fake_node(store) as node,
        python("-c", FORKED, TIDINGS_CLIENT__SERVER=node.url) as program,
    ):
        assert await program.wait() == 0
        assert [call.socket is node.sockets[0] for call in node.calls] == [True, False, True]


async def test_greenlets_wait_side_by_side() -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        await until(lambda: len(node.calls) >= 64)
        return STORED

    async with (
        fake_node(answer) as node,
        python("-c", GREENLETS, TIDINGS_CLIENT__SERVER=node.url) as program,
    ):
        assert await program.wait() == 0
        assert (len(node.calls), node.n_upgrades) == (100, 64)
