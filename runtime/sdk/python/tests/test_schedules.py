"""Cron schedules on a real node, whose time the tests advance."""

import asyncio
from datetime import timedelta

import pytest
from support import Done, Job, operate

import tidings
from tidings import Cx, Service, Tick
from tidings.testing import StartNode, TestNode


async def test_each_day_has_one_tick_in_its_zone(tidings_node: StartNode) -> None:
    service: Service[None] = Service("reports")
    ticks: list[Tick] = []

    @service.cron("0 2 * * *", zone="Asia/Tokyo")
    def nightly(tick: Tick) -> None:
        ticks.append(tick)

    @service.cron("@daily", name="broken")
    async def fail() -> None:
        raise tidings.Fatal("no paper")

    @service.on_dead_letter
    async def report(tick: Tick, error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=tick.name))

    node = await tidings_node(service)
    await node.advance(days=2)
    await node.stop_services()
    await node.start_services(service)
    await node.advance(days=1)

    # Real time passes too, and may bring a fourth tick.
    assert [tick.due - ticks[0].due for tick in ticks[:3]] == [timedelta(days=n) for n in range(3)]
    assert {f"{tick.name} {tick.due:%H:%M%z}" for tick in ticks} == {"nightly 02:00+0900"}
    assert [done.text for done in await node.published(Done)][:3] == ["broken"] * 3


async def test_a_schedule_ends_with_the_version_that_has_it(tidings_node: StartNode) -> None:
    old: Service[None] = Service("reports")
    new: Service[None] = Service("reports")
    old.cron("@yearly", name="sweep")(lambda: None)

    @new.on
    async def work(job: Job) -> None: ...

    node = await tidings_node(old)
    await node.stop_services()
    await node.start_services(new)
    assert len(await operate(node, "GET", "/v1/schedules")) == 1
    # The minute of grace starts at the leader's next review, which `advance` does not wait for.
    async with asyncio.timeout(60):
        while await operate(node, "GET", "/v1/schedules"):
            await node.advance(minutes=2)


async def test_a_wrong_expression_stops_the_start() -> None:
    service: Service[None] = Service("reports")
    service.cron("0/15 * * * *", name="often")(lambda: None)
    with pytest.raises(tidings.PlanError, match=r'did you mean "\*/15 '):
        await TestNode.start(service)
