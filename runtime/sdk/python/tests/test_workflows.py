"""Workflows, their clients and the test kit, on a real node."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Any, assert_type

import pytest
from fake_key import DAY, Body, Start
from support import Add, Done, Job, operate, until

import tidings
from tidings import BlockingWorkflow, Cx, RawEvent, Service, Workflow
from tidings.testing import StartNode, TestNode

USERS = tidings.Map("users", str, int)


class Order(tidings.Request[int], topic="orders", type="order.v1", key="key"):
    key: str = "a"


class Ship(tidings.Request[int], topic="parcels", type="ship.v1", key="key"):
    key: str


class Forget(tidings.Event, topic="jobs", type="forget.v1", key="key"):
    key: str = "a"


def flows(body: Body, **options: Any) -> Service[int]:
    service = Service("flows", state=int)

    @service.workflow(receives=[Job, Add], **options)
    async def flow(start: Start, wf: Workflow[int]) -> object:
        return await body(wf)

    return service


def increment(cx: Cx[int]) -> int:
    cx.state += 1
    return cx.state


async def count_and_receive(wf: Workflow[int]) -> object:
    return [await wf.once("count", increment), (await wf.receive("job", Job)).action]


async def result_of(node: TestNode, id: str, key: str = "a") -> Any:
    await node.wait_until_settled()
    return await node.workflow_run("flows", Start, key, id).result(timeout=0)


def shop(effects: list[str]) -> tuple[Service, Service]:
    orders, parcels = Service("orders"), Service("parcels")

    @orders.workflow(receives=[Job])
    async def order(request: Order, wf: Workflow) -> int:
        async def charge(key: str) -> None:
            effects.append("charge")
            if wf.key == "hanging":
                await asyncio.Event().wait()

        try:
            await wf.step("charge", charge)
            await wf.receive("packed", Job)
            return await wf.ask("ship", parcels, Ship(key=wf.key))
        except tidings.StepFailed:
            await wf.step("refund", lambda key: effects.append("refund"))
            raise

    @parcels.workflow
    def ship(request: Ship, wf: BlockingWorkflow) -> int:
        if wf.key == "lost":
            raise tidings.Fatal("the parcel is lost")
        try:
            wf.sleep("transit", 60 * DAY)
        finally:
            wf.step("unload", lambda key: effects.append("unload"))
        return 7

    return orders, parcels


async def test_runs_complete_fail_and_are_cancelled_despite_crashes(
    tidings_node: StartNode,
) -> None:
    effects: list[str] = []
    node = await tidings_node(*shop(effects), crash_after_each_step=True)
    node.fail_step("charge", times=2)
    run = await node.start_workflow("orders", Order(), id="o-1")
    await node.start_workflow("orders", Order(), id="o-1")
    with pytest.raises(tidings.IdInUse, match="another type or key"):
        await node.start_workflow("orders", Order(key="b"), id="o-1")
    with pytest.raises(ValueError, match="run's key"):
        await run.signal(Job(key="b"))
    await run.signal(Job())
    await node.advance(days=59)
    with pytest.raises(tidings.RunTimeout, match="still waiting: at the ask 'ship'"):
        await run.result(timeout=0)
    await node.advance(days=1.5)
    assert assert_type(await run.result(), int) == await node.ask("orders", Order(), id="o-1") == 7
    assert effects == ["charge", "unload"] and (await run.cancel()).outcome == "too_late"

    await node.publish(Job(key="lost"))
    with pytest.raises(tidings.RequestFailed, match="the parcel is lost"):
        await node.ask("orders", Order(key="lost"), id="o-2")
    with pytest.raises(tidings.RunFailed, match="the parcel is lost"):
        await node.workflow_run("orders", Order, "lost", "o-2").result()

    effects.clear()
    parent = await node.start_workflow("orders", Order(key="parent"))
    await parent.signal(Job(key="parent"))
    await node.wait_until_settled()
    assert await parent.cancel()
    with pytest.raises(tidings.RunCancelled):
        await parent.result()
    assert effects == ["charge", "unload", "refund"]

    effects.clear()
    hanging = await node.start_workflow("orders", Order(key="hanging"))
    await until(lambda: effects)
    assert await hanging.cancel()
    with pytest.raises(tidings.RunCancelled):
        await hanging.result()
    assert effects == ["charge", "refund"]

    node.fail_step("charge", times=1, error=tidings.RetryIn(DAY, "the bank is closed"))
    stuck = await node.start_workflow("orders", Order(key="stuck"))
    await node.wait_until_settled()
    with pytest.raises(tidings.RunTimeout, match="the bank is closed"):
        await stuck.result(timeout=0)

    await node.advance(days=2)
    with pytest.raises(tidings.RunNotFound):
        await run.status()
    with pytest.raises(ValueError, match="needs a key"):
        await node.start_workflow("orders", Order(key=""))


async def test_a_blocking_workflow_with_state_survives_repeated_events(
    tidings_node: StartNode,
) -> None:
    service = Service("orders", state=int)

    @service.on
    def forget(event: Forget, cx: Cx[int]) -> None:
        cx.delete_state()

    @service.workflow(receives=[Job, Add])
    def order(request: Order, wf: BlockingWorkflow[int]) -> int:
        text = wf.step("large", lambda key: "x" * 1_000_000)
        question = wf.receive("question", Add)
        wf.once("store", lambda cx: cx.blocking_map(USERS).set("ada", question.by))
        wf.reply(question, len(text))
        wf.emit("done", Done(text=wf.receive("early", Job).action))
        wf.receive("last", Job)
        return wf.once("load", lambda cx: cx.blocking_map(USERS).get("ada")) or 0

    node = await tidings_node(service, repeat_every_event=True)
    await node.publish(Job(action="early"))
    await node.advance(hours=2)
    assert [it.event_type for it in await node.dead_letters(service)] == ["job.v1"]
    with tidings.Client() as client:
        run = await asyncio.to_thread(lambda: client.start_workflow(service, Order()))
        await node.wait_until_settled()
        await operate(node, "POST", "/v1/services/orders/dead/redrive", {"all": True})
        await node.publish_all([Forget(), Forget()])
        assert await node.ask(service, Add(by=3)) == 1_000_000
        await node.wait_until_settled()
        assert await asyncio.to_thread(run.status) == "waiting"
        await asyncio.to_thread(run.signal, Job())
        assert await asyncio.to_thread(run.result) == 3
    assert (await node.published(Done), node.step_calls("large")) == ([Done(text="early")], 1)


async def test_starts_queue_and_get_only_their_own_signals(tidings_node: StartNode) -> None:
    node = await tidings_node(flows(count_and_receive))
    runs = [await node.start_workflow("flows", Start(), id=id) for id in ("r1", "r2", "r3", "r2")]
    await runs[1].signal(Job(action="for r2"))
    await node.publish_all([Job(action="x"), Job(action="double click")])
    await node.wait_until_settled()
    assert [await run.status() for run in runs[:3]] == ["completed", "completed", "waiting"]
    await runs[0].signal(Job(action="late"))
    await node.advance(1)
    await node.publish(Job(action="z"))
    results = [await result_of(node, id) for id in ("r1", "r2", "r3")]
    assert results == [[1, "x"], [2, "for r2"], [3, "z"]]
    await node.advance(hours=23)
    assert await node.ask("flows", Start(), id="r1") == [1, "x"]
    await node.advance(hours=2)
    await (await node.start_workflow("flows", Start(), id="r1")).signal(Job(action="again"))
    assert await result_of(node, "r1") == [4, "again"]


async def test_finished_runs_are_kept_as_long_as_the_options_say(tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> str:
        if wf.key == "bad":
            raise tidings.Fatal("no luck")
        return "fine"

    node = await tidings_node(flows(body, keep_for=timedelta(days=3), keep_failed_for=30 * DAY))
    good, bad = [await node.start_workflow("flows", Start(key=key)) for key in ("good", "bad")]
    await node.advance(days=2.9)
    assert await good.result() == "fine"
    await node.advance(days=0.2)
    with pytest.raises(tidings.RunNotFound):
        await good.status()
    await node.advance(days=26)
    assert await bad.status() == "failed"
    await node.advance(days=1)
    with pytest.raises(tidings.RunNotFound):
        await bad.status()


async def test_unusable_events_leave_the_open_run_alone(tidings_node: StartNode) -> None:
    service = flows(count_and_receive, if_running="skip")

    @service.around
    async def guard(cx: Cx, call_next: tidings.Next) -> None:
        if cx.event_id == "rejected":
            raise tidings.Fatal("rejected by a hook")
        if not cx.event_id.startswith("ignored"):
            await call_next()

    node = await tidings_node(service)
    await node.start_workflow("flows", Start(), id="ignored-start")
    await node.start_workflow("flows", Start(), id="r1")
    with pytest.raises(tidings.RequestFailed, match=r"skipped.*r1"):
        await node.ask("flows", Start(), id="r2")
    await node.publish(Job(), id="rejected")
    await node.publish(Job(), id="ignored-signal")
    await node.publish(Start(key=""))
    await node.publish(Add(key="early"), id="ignored-early")
    await node.publish(Job(action="x"))
    assert await result_of(node, "r1") == [1, "x"]
    await node.advance(hours=2)
    rejected, keyless = sorted(await node.dead_letters(service), key=lambda dead: dead.offset)
    assert rejected.error == "rejected by a hook" and "key" in keyless.error


async def test_a_payload_that_does_not_decode_never_reaches_a_run(tidings_node: StartNode) -> None:
    node = await tidings_node()
    # Without a registered schema, the node accepts them.
    for kind in ("start.v1", "job.v1"):
        await node.publish(RawEvent("jobs", kind, 5, "a"))
    await node.start_services(flows(count_and_receive))
    await node.start_workflow("flows", Start(), id="r1")
    await node.publish(Job(action="x"))
    assert await result_of(node, "r1") == [1, "x"]
    errors = [dead.error for dead in await node.dead_letters("flows")]
    assert len(errors) == 2 and all(error.startswith("cannot decode") for error in errors)


async def test_every_signal_request_gets_an_answer(tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> None:
        await wf.reply(await wf.receive("at once", Add), 1)
        later = await wf.receive("later", Add)
        await wf.receive("never", Add)
        await wf.sleep("nap", DAY)
        await wf.reply(later, 2)

    node = await tidings_node(flows(body))
    await node.start_workflow("flows", Start())
    assert await node.ask("flows", Add()) == 1
    asks = []
    for _ in range(3):
        asks.append(asyncio.create_task(node.ask("flows", Add(), timeout=60)))
        await node.wait_until_settled()
    await node.advance(days=1.1)
    assert await asks[0] == 2
    unanswered = [*asks[1:], node.ask("flows", Add())]
    for ask, text in zip(unanswered, ["repl", "receiv", "too late"], strict=True):
        with pytest.raises(tidings.RequestFailed, match=text):
            await ask


async def test_a_receive_keeps_its_deadline_and_drains_a_backlog(tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> object:
        assert not await wf.receive("never", Job, timeout=DAY, where=lambda job: False)
        end, actions = await wf.now("now") + timedelta(hours=1), list[str]()
        while job := await wf.receive(f"job {len(actions)}", Job, until=end):
            actions.append(job.action)
        return actions

    node = await tidings_node(flows(body))
    await node.start_workflow("flows", Start(), id="r1")
    await node.advance(hours=23)
    await node.publish_all([Job(action=str(n)) for n in range(70)])
    await node.advance(hours=2.1)
    assert await result_of(node, "r1") == [str(n) for n in range(70)]


async def test_continue_as_new_keeps_the_run_until_it_is_cancelled(tidings_node: StartNode) -> None:
    service, keys = Service("flows"), set()

    @service.workflow(receives=[Job])
    async def flow(start: Start, wf: Workflow) -> str:
        keys.add(await wf.step("key", lambda key: key))
        text = start.text
        with suppress(tidings.StepFailed):
            await wf.sleep("nap", DAY)
            text += (await wf.receive("next", Job)).action
        if len(text) < 3:
            await wf.continue_as_new(Start(text=text))
        return f"{wf.run_id} {text}"

    node = await tidings_node(service)
    await node.start_workflow(service, Start(), id="r1")
    await node.publish_all([Job(action=action) for action in "xyz"])
    await node.advance(days=3.1)
    assert (await result_of(node, "r1"), len(keys)) == ("r1 xyz", 3)
    endless = await node.start_workflow(service, Start())
    await node.wait_until_settled()
    assert await endless.cancel()
    with pytest.raises(tidings.RunCancelled):
        await endless.result()


async def test_queued_and_terminated_runs_end_without_running_code(tidings_node: StartNode) -> None:
    called = []

    async def body(wf: Workflow[int]) -> None:
        called.append(wf.run_id)
        await wf.sleep("nap", DAY)

    async def other(event: Order, wf: Workflow) -> None: ...

    node = await tidings_node(flows(body))
    first, queued = [await node.start_workflow("flows", Start(), id=id) for id in ("r1", "r2")]
    await node.wait_until_settled()
    await node.stop_services()
    without_flow = Service("flows", state=int)
    without_flow.workflow(other)
    await node.start_services(without_flow)
    assert await queued.cancel(force=True) and await first.cancel(force=True)
    for run in (queued, first):
        with pytest.raises(tidings.RunCancelled):
            await run.result()
    assert called == ["r1"]


async def test_what_the_node_cannot_commit_pauses_the_run(tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> None:
        if wf.key == "large":
            for name in "ab":
                await wf.once(name, lambda cx: "x" * 900_000)
        await wf.ask("child", "flows", Start(key=wf.key))

    node = await tidings_node(flows(body))
    for key, error in [("large", "`once` results.* the limit is"), ("own", "deadlock")]:
        await node.start_workflow("flows", Start(key=key), id=key)
        with pytest.raises(tidings.RunTimeout, match=f"still paused.*{error}"):
            await result_of(node, key, key)


@pytest.mark.parametrize(
    ("is_blocking", "n_requests"), [(False, 3), pytest.param(True, 100, marks=pytest.mark.slow)]
)
async def test_large_records_and_signals_come_in_pages(
    is_blocking: bool, n_requests: int, tidings_node: StartNode
) -> None:
    service, echo = Service("flows"), Service("echo")
    texts = ["é" * 100_000, *(f"{n:05}" * 10_000 for n in range(6))]
    requests = [Start(key=str(n)) for n in range(n_requests)]

    @echo.on
    async def reply(request: Start) -> str:
        return request.key.ljust(60_000)

    async def flow(order: Order, wf: Workflow) -> int:
        results = [await wf.step(str(n), lambda key: text) for n, text in enumerate(texts)]  # noqa: B023
        replies = await wf.ask_all("echo", echo, requests)
        job = await wf.receive("last", Job, where=lambda job: job.action.startswith("7"))
        assert results == texts
        return sum(map(len, replies)) + len(job.action)

    def blocking_flow(order: Order, wf: BlockingWorkflow) -> int:
        results = [wf.step(str(n), lambda key: text) for n, text in enumerate(texts)]  # noqa: B023
        replies = wf.ask_all("echo", echo, requests)
        job = wf.receive("last", Job, where=lambda job: job.action.startswith("7"))
        assert results == texts
        return sum(map(len, replies)) + len(job.action)

    service.workflow(receives=[Job])(blocking_flow if is_blocking else flow)
    node = await tidings_node(service, echo)
    for digit in "567":
        await node.publish(Job(action=digit * 200_000))
    assert await node.ask(service, Order(), timeout=120) == n_requests * 60_000 + 200_000
    assert node.step_calls("0") == 1


async def test_a_dead_start_or_signal_gets_its_reaction(tidings_node: StartNode) -> None:
    service = flows(lambda wf: wf.sleep("nap", DAY))

    @service.around
    async def reject(cx: Cx, call_next: tidings.Next) -> None:
        raise tidings.Fatal("closed")

    @service.on_dead_letter
    async def for_start(start: Start, error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=f"start: {error.error}"))

    @service.on_dead_letter
    async def for_signal(job: Job, error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=f"signal: {error.error}"))

    node = await tidings_node(service)
    await node.publish(Start())
    await node.publish(Job())
    await node.wait_until_settled()
    assert {done.text for done in await node.published(Done)} == {"start: closed", "signal: closed"}
