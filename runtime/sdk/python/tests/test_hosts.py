"""The library leaves the exits, signals, forks, event loops and logging of its program intact."""

import asyncio
import logging
import signal
import ssl
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from fake_node import STORED, Call, fake_node, forward_to
from support import ONCE, Add, Done, Job, python, until, until_ready

import tidings
from tidings import RawEvent, Service
from tidings.testing import StartNode

RAW = RawEvent("jobs", "job.v1", {})

PRELUDE = """
import asyncio, multiprocessing, os, signal, sys, time, tidings
service = tidings.Service("worker", retry=tidings.Retry(attempts=1), timeout=50)
class Add(tidings.Request[int], topic="jobs", type="add.v1", key="key"):
    key: str
    by: int
"""

FORKS = f"""{PRELUDE}
@service.on
def in_thread(add: Add, cx: tidings.Cx) -> int:
    if add.key == "pools":
        for _ in range(add.by):
            with multiprocessing.get_context("fork").Pool(2) as pool:
                pool.apply_async(time.sleep, [600])
        return add.by
    if (child := os.fork()) == 0:
        cx.blocking_client.publish(tidings.RawEvent("results", "done.v1", {{}}))
        sys.exit(add.by)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

@service.on(topic="async")
async def in_loop(add: Add) -> None:
    if (child := os.fork()) == 0:
        sys.exit(add.by)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == add.by
"""

UNDER_UVICORN = """
import fastapi, uvicorn
uvicorn.run(fastapi.FastAPI(lifespan=service.lifespan), port=0)
"""

EXIT_IN_A_TASK = f"""{PRELUDE}
async def helper() -> None:
    sys.exit(0)

@service.on
async def work(add: Add) -> None:
    await asyncio.gather(helper())

tidings.run(service)
"""

EXIT_BY_A_SIGNAL = f"""{PRELUDE}
@service.on
async def work(add: Add) -> None:
    signal.raise_signal(signal.SIGHUP)

signal.signal(signal.SIGHUP, lambda *_: sys.exit(7))
tidings.run(service)
"""

AFTER_THE_MAIN_THREAD = f"""{PRELUDE}
import threading

@service.on
async def echo(add: Add) -> int:
    return add.by

def run() -> None:
    threading.main_thread().join()
    tidings.run(service)

threading.Thread(target=run).start()
"""

UNDER_GEVENT = f"""
import gevent.monkey; gevent.monkey.patch_all()
{PRELUDE}
try:
    tidings.run(service)
except tidings.ServiceError as error:
    print(error)
"""


class Abort(BaseException):
    pass


async def test_any_exception_fails_only_its_own_event(tidings_node: StartNode) -> None:
    in_loop, in_thread = Service("loop", retry=ONCE), Service("thread", retry=ONCE)
    # A fifth failure in a row would open the circuit breaker.
    kinds = [SystemExit, KeyboardInterrupt, GeneratorExit, Abort]
    by_name = {kind.__name__: kind for kind in kinds}

    @in_loop.on
    async def fail_in_loop(job: Job) -> None:
        raise by_name[job.key]

    @in_thread.on
    def fail_in_thread(job: Job) -> None:
        raise by_name[job.key]

    @in_loop.on_dead_letter
    async def react(job: Job, error: tidings.FinalError) -> None:
        sys.exit(1)

    node = await tidings_node(in_loop, in_thread)
    await node.publish_all(Job(key=name) for name in by_name)
    await node.wait_until_settled()
    for service in (in_loop, in_thread):
        dead_letters = await node.dead_letters(service)
        assert sorted(dead.key for dead in dead_letters) == sorted(by_name)
        assert all(dead.key in dead.error for dead in dead_letters)


async def test_a_handler_that_cancels_its_task_fails_no_other_event(
    tidings_node: StartNode,
) -> None:
    service = Service("worker", workers=1, retry=ONCE)

    @service.on
    async def work(add: Add) -> None:
        if add.by % 2 == 0:
            await asyncio.sleep(0)
        elif task := asyncio.current_task():
            task.cancel()

    node = await tidings_node(service)
    await node.publish_all(Add(key=str(n), by=n) for n in range(40))
    await node.wait_until_settled()
    assert await node.dead_letters(service) == []


async def test_an_exit_in_a_task_is_a_crash_and_an_exit_by_a_signal_is_a_stop(
    tidings_node: StartNode,
) -> None:
    def bodies() -> list[bytes]:
        return [call.body for call in proxy.calls]

    node = await tidings_node()
    await node.publish(Add())
    async with fake_node(forward_to(node.url)) as proxy:
        async with python("-c", EXIT_BY_A_SIGNAL, TIDINGS_CLIENT__SERVER=proxy.url) as program:
            assert await program.wait() == 7
        assert b'{"state":"stopped"}' in bodies()
        proxy.calls.clear()
        async with python("-c", EXIT_IN_A_TASK, TIDINGS_CLIENT__SERVER=proxy.url) as program:
            assert await program.wait() == 0
        assert b'{"state":"draining"}' not in bodies()
        assert b'{"state":"stopped"}' not in bodies()
    assert await node.dead_letters("worker") == []


@pytest.mark.parametrize("host", ["tidings.run(service)", UNDER_UVICORN], ids=["run", "uvicorn"])
async def test_the_children_of_a_handler_end_and_their_parent_goes_on(
    host: str, tidings_node: StartNode
) -> None:
    node = await tidings_node()
    async with python("-c", FORKS + host) as program:
        await until_ready(node)
        assert await node.ask("worker", Add(key="pools", by=10), timeout=55) == 10
        assert await node.ask("worker", Add(key="fork", by=5)) == 5
        await node.publish(RawEvent("async", "add.v1", {"key": "a", "by": 6}, "a"))
        await node.wait_until_settled()
        assert await node.dead_letters("worker") == []
        assert await node.published(Done) == [Done()]
        program.terminate()
        # After its shutdown, uvicorn raises the signal again.
        assert await program.wait() in (0, -signal.SIGTERM)


async def test_one_signal_stops_two_servers_and_the_handler_of_the_program_returns(
    tidings_node: StartNode,
) -> None:
    services = [Service("first"), Service("second")]

    async def work(job: Job) -> None:
        pass

    def own(*_: object) -> None:
        raise AssertionError("the services must take this signal")

    await tidings_node()
    previous = signal.signal(signal.SIGTERM, own)
    try:
        for service in services:
            service.on(work)
        serving = asyncio.gather(*map(tidings.serve, services))
        await until(lambda: all(service.ready() for service in services))
        signal.raise_signal(signal.SIGTERM)
        await asyncio.wait_for(serving, 30)
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, previous)


async def test_a_thread_that_is_no_daemon_outlives_the_main_thread(tidings_node: StartNode) -> None:
    node = await tidings_node()
    async with python("-c", AFTER_THE_MAIN_THREAD):
        await until_ready(node)
        assert await node.ask("worker", Add(by=3)) == 3


def test_run_leaves_the_logging_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    root, seen = logging.RootLogger(logging.WARNING), []
    monkeypatch.setattr(logging, "root", root)
    monkeypatch.setattr(logging.getLogger("tidings"), "parent", root)

    async def serve() -> None:
        seen.append((len(root.handlers), root.level))

    monkeypatch.setattr("tidings.instance.serve", serve)
    tidings.run()
    assert (root.handlers, root.level) == ([], logging.WARNING)
    root.setLevel(logging.ERROR)
    tidings.run()
    monkeypatch.setattr(logging.getLogger("tidings"), "handlers", [logging.NullHandler()])
    tidings.run()
    assert seen == [(1, logging.INFO), (1, logging.ERROR), (0, logging.ERROR)]


async def test_a_service_refuses_the_threads_of_gevent() -> None:
    async with python("-c", UNDER_GEVENT) as program:
        output, _ = await program.communicate()
    assert b"run services in a separate process" in output


async def test_clients_need_no_thread_and_no_lasting_event_loop(tidings_node: StartNode) -> None:
    def publish() -> list[int]:
        threads, async_client = set(threading.enumerate()), tidings.AsyncClient()
        with tidings.Client() as client:
            published = [client.publish(Job())]
            assert set(threading.enumerate()) <= threads
        published += [asyncio.run(async_client.publish(Job())) for _ in range(2)]
        return [event.offset for event in published]

    await tidings_node()
    assert await asyncio.to_thread(publish) == [0, 1, 2]


@pytest.mark.parametrize("transport", ["auto", "http"])
async def test_clients_follow_their_files_of_the_secret_and_the_authorities(
    transport: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new secret needs a new socket, which sees the current certificate of the server."""
    tls, secret, ca_file = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "s", tmp_path / "ca"

    def rotate(name: str) -> None:
        options = "-x509 -newkey ed25519 -nodes -addext subjectAltName=IP:127.0.0.1 -keyout key"
        command = ["openssl", "req", *options.split(), "-subj", f"/CN={name}", "-out", "ca"]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
        tls.load_cert_chain(ca_file, tmp_path / "key")
        secret.write_text(f"{name}\n")

    async def answer(call: Call) -> tuple[int, Any]:
        return STORED if call.headers["authorization"] == f"Bearer {valid}" else (401, "")

    async def publish() -> None:
        assert (await async_client.publish(RAW)).offset == 7
        assert (await asyncio.to_thread(client.publish, RAW)).offset == 7

    rotate(valid := "first")
    monkeypatch.setenv("TIDINGS_CREDENTIAL_FILE", str(secret))
    monkeypatch.setenv("TIDINGS_CLIENT__CA_FILE", str(ca_file))
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", transport)
    async with fake_node(answer, tls) as server:
        monkeypatch.setenv("TIDINGS_CLIENT__SERVER", server.url)
        async_client = tidings.AsyncClient()
        with tidings.Client() as client:
            await publish()
            secret.write_text(valid := "at once")
            await publish()
            rotate(valid := "second")
            await publish()
            secret.unlink()
            valid = "unknown"
            with pytest.raises(tidings.Refused):
                await async_client.publish(RAW)
            valid = "second"
            await publish()
