"""Long jobs at a real node: they are seen, cancelled and debugged, and outlast a restart."""

import asyncio
import os
import signal
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from uuid import UUID

import aiohttp
import pytest
from support import Add, Done, Job, operate, python, until

import tidings
from tidings import Cx, Service
from tidings.testing import StartNode

BUSY = """
import os, sys, tidings
service = tidings.Service("worker", timeout=600)

@service.on_any("jobs")
%s work(job: tidings.AnyEvent, cx: tidings.Cx):
    print("started", flush=True)
    while not os.path.exists(sys.argv[2]):
        cx.progress(sum(range(1000)), message="computing")

tidings.run(service, server=sys.argv[1])
"""


@asynccontextmanager
async def serving(data: Path, port: int, stop: int) -> AsyncIterator[None]:
    binary = os.getenv("TIDINGS_BIN") or "tidings"
    options = ["--data", str(data), "--port", str(port)]
    node = await asyncio.create_subprocess_exec(binary, "serve", *options)
    try:
        yield
    finally:
        node.send_signal(stop)
        await node.wait()


async def test_a_crash_after_each_step_repeats_no_call(tidings_node: StartNode) -> None:
    service, runs = Service("worker", retry=tidings.Retry(attempts=1)), list[int]()

    @service.on
    def work(job: Job, cx: Cx) -> None:
        runs.append(cx.offset)
        cx.emit(Done(text="".join(cx.step(name, lambda key: "x") for name in "abc")))

    node = await tidings_node(service, crash_after_each_step=True)
    await node.publish(Job())
    await node.wait_until_settled()
    assert await node.published(Done) == [Done(text="xxx")]
    assert len(runs) == 4 and [node.step_calls(name) for name in "abc"] == [1, 1, 1]


async def test_the_steps_of_a_busy_key_see_the_state_of_the_earlier_events(
    tidings_node: StartNode,
) -> None:
    service = Service("worker", state=int)

    @service.on
    async def add(add: Add, cx: Cx[int]) -> None:
        if add.by % 20 == 0:
            assert await cx.step("read", lambda key: node.state(service, "a")) == cx.state
        cx.state += add.by

    node = await tidings_node(service)
    await node.publish_all(Add(by=n) for n in range(1, 101))
    await node.wait_until_settled()
    assert await node.state(service, "a") == 5050 and node.step_calls("read") == 5


async def test_a_running_job_shows_its_progress_and_can_be_cancelled(
    tidings_node: StartNode,
) -> None:
    service, trail = Service("worker"), list[str]()

    @service.on(cancellable=True, priority="high")
    async def work(add: Add, cx: Cx) -> int:
        if add.by == 1:
            cx.progress(3, 10, "copying")
            try:
                await cx.step("copy", lambda key: asyncio.Event().wait())
            finally:
                trail.append("interrupted")
        return add.by

    node = await tidings_node(service)
    asking = asyncio.create_task(node.ask(service, Add(), id="slow"))
    async with asyncio.timeout(20):
        while True:
            items = (await operate(node, "GET", "/v1/services/worker/work?state=running"))["items"]
            if items and items[0].get("step") == "copy":
                break
            await asyncio.sleep(0.05)
    assert items[0]["progress"] == {"done": 3, "total": 10, "message": "copying"}
    cancelled = await node.cancel_event(service, "slow", topic="jobs", force=True)
    assert cancelled == tidings.Cancelled("cancelled", 1, was_running=True)
    with pytest.raises(tidings.AskCancelled):
        await asking
    assert await node.ask(service, Add(by=2)) == 2
    assert trail == ["interrupted"] and await node.dead_letters(service) == []
    assert not await node.cancel_key(service, "a")


async def test_a_handler_cancels_a_thread_and_the_waiting_events_of_its_key(
    tidings_node: StartNode,
) -> None:
    service = Service("worker", limit=tidings.Limit(per_minute=60_000))
    started = list[int]()

    @service.on(cancellable=True)
    def export(job: Job, cx: Cx) -> None:
        started.append(cx.offset)
        while job.action != "quick":
            cx.progress(0)
            time.sleep(0.01)

    @service.on
    async def stop(add: Add, cx: Cx) -> int:
        return (await cx.cancel_key(service, "a")).count

    node = await tidings_node(service)
    first, *_ = await node.publish_all([Job()] * 3)
    await until(lambda: started)
    assert await node.ask(service, Add(key="b")) == 3
    last = await node.publish(Job(action="quick"))
    await node.wait_until_settled()
    assert started == [first.offset, last.offset]


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_the_client_of_a_handler_is_no_operator(
    tidings_node: StartNode, is_blocking: bool
) -> None:
    service = Service("worker")

    @service.on
    async def work(job: Job) -> None:
        await asyncio.Event().wait()

    @service.on
    async def stop(add: Add, cx: Cx) -> int:
        if is_blocking:
            return (await asyncio.to_thread(cx.blocking_client.cancel_key, service, "a")).refused
        return (await cx.client.cancel_key(service, "a")).refused

    node = await tidings_node(service)
    await node.publish(Job())
    assert await node.ask(service, Add(key="b")) == 1
    assert (await service.client.cancel_key(service, "a")).count == 1


@pytest.mark.parametrize("key", [7, UUID(int=7)])
async def test_a_key_can_be_given_as_the_value_of_its_field(
    tidings_node: StartNode, key: int | UUID
) -> None:
    service = Service("worker")

    @service.on(cancellable=True)
    async def work(job: Job) -> None:
        await asyncio.Event().wait()

    node = await tidings_node(service)
    await node.publish(Job(key=str(key)))
    assert (await node.cancel_key(service, key)).count == 1


async def test_an_asking_handler_learns_of_a_cancellation(tidings_node: StartNode) -> None:
    asker, worker, started = Service("asker", state=int), Service("worker"), asyncio.Event()

    @asker.on
    async def ask(job: Job, cx: Cx[int]) -> None:
        cx.ask(worker, Add(key="b"), timeout=600)

    @asker.on
    async def answered(answers: tidings.Answers[Add], cx: Cx[int]) -> None:
        cx.emit(Done(text=answers[0].outcome))

    @worker.on(cancellable=True)
    async def work(add: Add) -> None:
        started.set()
        await asyncio.Event().wait()

    node = await tidings_node(asker, worker)
    await node.publish(Job())
    await until(started.is_set)
    assert await node.cancel_key(worker, "b")
    await node.wait_until_settled()
    assert await node.published(Done) == [Done(text="cancelled")]


async def test_the_last_attempt_is_an_error_and_leaves_its_trace(
    tidings_node: StartNode, caplog: pytest.LogCaptureFixture
) -> None:
    service = Service("worker", retry=tidings.Retry(attempts=2))

    @service.on
    def work(job: Job, cx: Cx) -> None:
        raise ValueError(f"attempt {cx.attempt}")

    node = await tidings_node(service)
    await node.publish(Job())
    await node.advance(minutes=1)
    [dead] = await node.dead_letters(service)
    assert dead.trace and "ValueError: attempt 2" in dead.trace
    assert dead.trace.splitlines()[1].endswith(", in work")
    assert [it.levelname for it in caplog.records if it.exc_info] == ["WARNING", "ERROR"]
    assert "worker reports the last failed attempt for jobs@0" in caplog.text


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
async def test_a_job_outlasts_a_restart_of_its_node(tmp_path: Path, stop: int) -> None:
    service, trail, may_go_on = Service("worker", timeout=120), list[str](), asyncio.Event()

    @service.on
    async def work(add: Add, cx: Cx) -> int:
        first = await cx.step("first", lambda key: asyncio.sleep(0, 1))
        trail.append(f"attempt {cx.attempt}")
        await may_go_on.wait()
        return first + await cx.step("second", lambda key: asyncio.sleep(0, 2))

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    async with (
        tidings.Instance(service, server=url, drain_timeout=0) as instance,
        tidings.AsyncClient(server=url, timeout=60) as client,
    ):
        async with serving(tmp_path, port, stop):
            await instance.wait_until_ready(60)
            asking = asyncio.create_task(client.ask(service, Add()))
            await until(lambda: trail)
        may_go_on.set()
        async with serving(tmp_path, port, stop):
            assert await asking == 3
    assert trail == ["attempt 1"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_a_computation_is_reclaimed_while_it_runs(tmp_path: Path, kind: str) -> None:
    """As an `async def`, it blocks the event loop while its node is killed and restarted."""

    async def until_shown(route: str, text: str) -> None:
        async with asyncio.timeout(60):
            while True:
                with suppress(aiohttp.ClientError):
                    async with aiohttp.request("GET", f"{url}/v1/services/{route}") as response:
                        if text in await response.text():
                            return
                await asyncio.sleep(0.2)

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url, data, may_end = f"http://127.0.0.1:{port}", tmp_path / "data", tmp_path / "end"
    async with (
        python("-c", BUSY % kind, url, str(may_end)) as worker,
        tidings.AsyncClient(server=url, timeout=60) as client,
    ):
        async with serving(data, port, signal.SIGKILL):
            await client.publish(Job())
            await until_shown("worker/work?state=running", "computing")
        async with serving(data, port, signal.SIGKILL):
            await until_shown("worker/work?state=running", "computing")
            may_end.touch()
            await until_shown("worker", '"lag":0')
            worker.terminate()
            assert (await worker.communicate())[0] == b"started\n"
