"""Services that start, hang, lose their leases and stop."""

import asyncio
import ctypes
import json
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from urllib.request import urlopen

import pytest
from support import ONCE, Add, Done, Job, operate, until

import tidings
from tidings import Cx, Instance, Service
from tidings.testing import StartNode


async def test_a_handler_that_its_timeout_stops_has_failed(tidings_node: StartNode) -> None:
    """The thread returns normally, but only because it has learned of its timeout."""
    service, cancelled = Service("slow", timeout=0.2, retry=ONCE), set()

    @service.on
    async def hang(job: Job, cx: Cx) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.add("task")
            cx.emit(Done())
            raise

    @service.on
    def block(add: Add, cx: Cx) -> None:
        while not cx.is_cancelled:
            time.sleep(0.01)
        cancelled.add("thread")

    node = await tidings_node(service)
    await node.publish_all([Job(), Add(key="b")])
    await until(lambda: cancelled == {"task", "thread"})
    await node.wait_until_settled()
    errors = [dead.error for dead in await node.dead_letters(service)]
    assert errors == ["the handler has exceeded its timeout of 0.2 s"] * 2
    assert await node.published(Done) == []


@pytest.mark.parametrize("kind", ["def", "step", "batch", "pool", "shielded"])
async def test_a_success_after_the_timeout_counts(kind: str, tidings_node: StartNode) -> None:
    service, calls = Service("slow", timeout=0.2, retry=ONCE), list[str]()

    def work(key: str = "") -> None:
        time.sleep(0.4)
        calls.append("work")

    def in_thread(job: Job, cx: Cx) -> None:
        cx.step("work", work) if kind == "step" else work()
        cx.emit(Done())

    def in_batch(jobs: tidings.Batch[Job]) -> None:
        work()
        jobs[0].emit(Done())

    async def in_task(job: Job, cx: Cx) -> None:
        if kind == "pool":
            await asyncio.gather(cx.step("work", lambda key: asyncio.to_thread(work)))
            await asyncio.sleep(0.05)
        else:
            working = asyncio.create_task(asyncio.to_thread(work))
            with suppress(asyncio.CancelledError):
                await asyncio.shield(working)
            await working
        cx.emit(Done())

    if kind == "batch":
        service.on(in_batch)
    else:
        service.on(in_thread if kind in ("def", "step") else in_task)
    node = await tidings_node(service)
    await node.publish(Job())
    await node.wait_until_settled()
    assert await node.dead_letters(service) == []
    assert (calls, len(await node.published(Done))) == (["work"], 1)


async def test_a_step_that_outlasts_the_handlers_timeout_is_not_repeated(
    tidings_node: StartNode,
) -> None:
    service, calls = Service("slow", timeout=0.5), list[str]()

    def render(key: str) -> None:
        time.sleep(0.7)
        calls.append("render")

    @service.on
    def work(job: Job, cx: Cx) -> None:
        cx.step("render", render)
        cx.step("mail", lambda key: calls.append(f"mail in attempt {min(cx.attempt, 2)}"))

    node = await tidings_node(service)
    await node.publish(Job())
    await until(lambda: len(calls) == 2)
    assert calls == ["render", "mail in attempt 2"]


async def test_a_late_handler_commits_nothing_once_cancelled_or_given_up(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidings._run.HOLD_MAX", 1.0)
    monkeypatch.setattr("tidings._stragglers.HOLD_MAX", 1.0)
    service, may_return = Service("slow", timeout=0.1, retry=ONCE), threading.Event()
    late, returned = list[str](), list[str]()

    @service.on(cancellable=True)
    def work(job: Job, cx: Cx) -> None:
        cx.emit(Done())
        time.sleep(0.2)
        late.append(job.key)
        may_return.wait(60)
        returned.append(job.key)

    node = await tidings_node(service)
    await node.publish_all([Job(key="cancelled"), Job(key="stuck")])
    await until(lambda: "cancelled" in late)
    assert await node.cancel_key(service, "cancelled")
    await node.wait_until_settled()
    may_return.set()
    await until(lambda: len(returned) == 2)
    await asyncio.sleep(0.1)
    assert [dead.key for dead in await node.dead_letters(service)] == ["stuck"]
    assert await node.published(Done) == []


async def test_a_blocked_loop_keeps_its_event_until_it_runs_again(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler blocks for longer than a lease lasts, until the node knows it to be overdue."""
    monkeypatch.setattr("tidings._subscription._LEASE_MS", 2500)
    monkeypatch.setattr("tidings._run._EXPIRY_MARGIN", 0)
    service, errors = Service("blocked", timeout=2, retry=ONCE), list[str]()
    returned = asyncio.Event()

    @service.on
    async def block(job: Job) -> None:
        deadline = time.monotonic() + 30
        while not errors and time.monotonic() < deadline:
            time.sleep(0.1)
            with urlopen(f"{node.url}/v1/instances") as response:
                errors.extend(it["last_error"] for it in json.load(response) if it["last_error"])
        returned.set()

    node = await tidings_node(service)
    await node.publish(Job())
    await until(returned.is_set)
    assert "goes on after its timeout" in errors[0]
    await node.wait_until_settled()
    assert await node.dead_letters(service) == []


async def test_native_code_may_hold_the_gil_for_its_max_silence(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No thread can send a heartbeat, not even for the event of the other service."""
    monkeypatch.setattr("tidings._subscription._LEASE_MS", 2000)
    monkeypatch.setattr("tidings._run._EXPIRY_MARGIN", 0)
    native, other, steps = Service("native"), Service("other"), list[str]()

    @other.on(max_silence=1)
    async def wait(add: Add) -> None:
        steps.append("other")
        await until(lambda: "returned" in steps)

    @native.on(max_silence=60)
    def compute(job: Job) -> None:
        if "native" not in steps:
            steps.append("native")
            # Unlike `CDLL`, `PyDLL` keeps the GIL during a call.
            ctypes.PyDLL(None).sleep(4)
        steps.append("returned")

    node = await tidings_node(native, other)
    await node.publish(Add())
    await until(lambda: steps == ["other"])
    await node.publish(Job())
    await until(lambda: "returned" in steps)
    await node.wait_until_settled()
    assert steps == ["other", "native", "returned"]
    # A service's only instance would also reclaim the events after their leases had expired.
    assert "has crashed" not in str(await operate(node, "GET", "/v1/incidents"))


async def test_a_slow_event_holds_up_no_other_and_ends_with_its_lease(
    tidings_node: StartNode,
) -> None:
    service, handled, cancelled = Service("worker"), set(), asyncio.Event()
    hanging = {300}

    @service.on
    async def work(add: Add) -> None:
        if add.by in hanging:
            hanging.clear()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()
        handled.add(add.by)

    node = await tidings_node(service)
    await node.publish_all(Add(key=str(n), by=n) for n in range(600))
    await until(lambda: len(handled) == 599)
    assert not cancelled.is_set()
    # Operators know a service from the periodic report of its instance, which events can overtake.
    async with asyncio.timeout(20):
        while True:
            if any(it["state"] == "ready" for it in await operate(node, "GET", "/v1/instances")):
                break
            await asyncio.sleep(0.01)
    await operate(node, "POST", "/v1/services/worker/restart", {})
    await asyncio.wait_for(cancelled.wait(), 20)
    await until(lambda: len(handled) == 600)


async def test_a_stop_finishes_handlers_before_it_closes_resources(tidings_node: StartNode) -> None:
    service, steps = Service("worker"), list[str]()

    @service.resource
    async def database() -> AsyncIterator[list[str]]:
        steps.append("open")
        if len(steps) == 1:
            raise ConnectionRefusedError
        yield steps
        steps.append("close")

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        database.value.append("start")
        await until(lambda: not service.ready())
        database.value.append("end")
        cx.emit(Done())

    node = await tidings_node()
    async with Instance(service) as instance:
        await instance.wait_until_ready()
        first, _ = await node.publish_all([Job(), Job()])
        await until(lambda: "start" in steps)
    assert steps == ["open", "open", "start", "end", "close"]

    successor, attempts = Service("worker"), []

    @successor.on
    async def go_on(job: Job, cx: Cx) -> None:
        attempts.append((cx.offset, cx.attempt))

    await node.start_services(successor)
    await node.wait_until_settled()
    assert attempts == [(first.offset + 1, 1)]
    assert await node.published(Done) == [Done()]


async def test_a_broadcast_service_is_ready_once_it_has_caught_up(tidings_node: StartNode) -> None:
    node = await tidings_node()
    await node.publish_all([Job()] * 10)

    async def size_of_new_cache() -> int:
        service, cache = Service("cache", broadcast=True), []

        @service.on
        async def remember(job: Job) -> None:
            await asyncio.sleep(0.01)
            cache.append(job)

        await node.start_services(service)
        return len(cache)

    assert [await size_of_new_cache(), await size_of_new_cache()] == [10, 10]


@pytest.mark.parametrize("broadcast", [False, True])
async def test_a_caller_waits_until_its_event_is_handled(
    tidings_node: StartNode, broadcast: bool
) -> None:
    service, gate, handled = Service("cache", broadcast=broadcast), asyncio.Event(), []

    @service.on
    async def remember(job: Job) -> None:
        await gate.wait()
        handled.append(job)

    node = await tidings_node(service)
    published = await node.publish(Job())
    with pytest.raises(tidings.Unavailable):
        await service.wait_for(published, timeout=0.1)
    gate.set()
    await service.wait_for(published)
    assert len(handled) == 1
    with pytest.raises(tidings.Refused):
        await node.wait_for("nobody", published)


async def test_a_refused_plan_and_a_crashing_task_end_the_program(tidings_node: StartNode) -> None:
    greedy, crashing = Service("greedy", workers=5000), Service("crashing", escalate_after=0.05)
    starts = []

    @greedy.on
    @crashing.on
    async def work(job: Job) -> None:
        pass

    @crashing.task
    async def poll() -> None:
        starts.append("poll")
        raise PermissionError

    await tidings_node()
    with pytest.raises(tidings.PlanError, match="workers is 5000"):
        await asyncio.wait_for(tidings.serve(greedy), 30)
    with pytest.raises(tidings.ServiceError, match="task poll of crashing"):
        await asyncio.wait_for(tidings.serve(crashing), 30)
    assert len(starts) == 2


async def test_operators_see_a_crashing_resource_and_task(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidings._attempts.HEARTBEAT", 0.05)
    service, broken = Service("worker"), {"pool", "poll"}

    @service.resource
    async def pool() -> AsyncIterator[None]:
        if "pool" in broken:
            raise ConnectionRefusedError
        yield

    @service.task
    async def poll() -> None:
        if "poll" in broken:
            raise PermissionError

    @service.on
    async def echo(add: Add) -> int:
        return add.by

    async def until_status(text: str, is_shown: bool = True) -> None:
        while (text in str(await operate(node, "GET", "/v1/instances"))) != is_shown:
            await asyncio.sleep(0.02)

    node = await tidings_node()
    async with Instance(service), asyncio.timeout(60):
        await until_status("resource pool: ConnectionRefusedError")
        await until_status("restarting")
        assert not service.ready()
        broken.remove("pool")
        await until_status("task poll: PermissionError")
        assert await node.ask(service, Add()) == 1
        broken.remove("poll")
        await until_status("Error", is_shown=False)


async def test_a_task_that_catches_its_cancellation_stays_stopped(tidings_node: StartNode) -> None:
    service, starts = Service("worker"), list[str]()

    @service.on
    async def work(job: Job) -> None:
        pass

    @service.task
    async def poll() -> None:
        starts.append("poll")
        with suppress(asyncio.CancelledError if len(starts) == 1 else OSError):
            await asyncio.Event().wait()

    node = await tidings_node(service)
    await node.stop_services()
    assert starts == ["poll"]


async def test_a_cancelled_thread_keeps_its_key_but_not_its_worker(tidings_node: StartNode) -> None:
    service = Service("slow", workers=1, retry=ONCE)
    may_return, steps = threading.Event(), list[str]()

    @service.on(timeout=0.3)
    def block(add: Add) -> None:
        may_return.wait(60)
        steps.append("thread")

    @service.on
    async def work(job: Job) -> None:
        steps.append(job.key)

    node = await tidings_node(service)
    await node.publish_all([Add(), Job(), Job(key="b")])
    await until(lambda: steps == ["b"])
    may_return.set()
    await until(lambda: steps == ["b", "thread", "a"])
