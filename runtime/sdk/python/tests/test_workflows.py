"""Workflows, their clients and the test kit, on a real node."""

import asyncio
from typing import assert_type

import pytest
from fake_key import DAY
from support import Add, Done, Job, operate, until

import tidings
from tidings import BlockingWorkflow, Cx, Service, Workflow
from tidings.testing import StartNode

USERS = tidings.Map("users", str, int)


class Order(tidings.Request[int], topic="orders", type="order.v1", key="key"):
    key: str = "a"


class Ship(tidings.Request[int], topic="parcels", type="ship.v1", key="key"):
    key: str


class Forget(tidings.Event, topic="jobs", type="forget.v1", key="key"):
    key: str = "a"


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
