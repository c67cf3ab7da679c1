"""A renamed optional field stops the side that renamed it, and no handler takes its default."""

import asyncio

import pytest
from pydantic import AliasChoices, Field
from support import Job, operate

import tidings
from tidings import Cx, Service
from tidings.testing import StartNode


class Old(tidings.Event, topic="orders", type="order.v1", key=None):
    cents: int
    discount: int = 0


class Renamed(tidings.Event, topic="orders", type="order.v1", key=None):
    cents: int
    rebate: int = 0


class WithAlias(tidings.Event, topic="orders", type="order.v1", key=None):
    cents: int
    rebate: int = Field(0, validation_alias=AliasChoices("rebate", "discount"))


def billing(model, charges):
    async def charge(order):
        charges.append(order.cents - (order.discount if model is Old else order.rebate))

    charge.__annotations__["order"] = model
    service = Service("billing")
    service.on(charge)
    return service


async def test_a_publisher_fails_until_the_handler_knows_both_names(tidings_node: StartNode):
    shop, charges = Service("shop"), []

    @shop.on
    async def order(job: Job, cx: Cx) -> None:
        cx.emit(Renamed(cents=1000, rebate=300))

    node = await tidings_node(billing(Old, charges), shop)
    await node.publish(Old(cents=1000, discount=300))
    with pytest.raises(tidings.Refused, match="billing reads #/data/discount"):
        await node.publish(Renamed(cents=1000, rebate=300))
    # This is what a write to the outbox calls first.
    with pytest.raises(tidings.Refused, match="billing reads #/data/discount"):
        await node._schemas.offer(Renamed)
    await node.publish(Job(key="a"))
    async with asyncio.timeout(60):
        while "#/data/rebate" not in str(await operate(node, "GET", "/v1/services/shop")):
            await asyncio.sleep(0.05)
    assert len(await node.published(Old)) == 1

    await node.stop_services()
    await node.start_services(billing(WithAlias, charges))
    await node.publish(Renamed(cents=1000, rebate=300))
    await node.start_services(shop)
    await node.advance(60)
    assert charges == [700, 700, 700]


async def test_a_handler_that_renames_it_gets_no_event(tidings_node: StartNode):
    charges = []
    node = await tidings_node(billing(Old, charges))
    await node.stop_services()
    await node.publish(Old(cents=1000, discount=300))
    with pytest.raises(tidings.PlanError, match="billing reads #/data/rebate"):
        await node.start_services(billing(Renamed, charges))
    with pytest.raises(tidings.PlanError):
        await node.stop_services()
    assert charges == []


class RenamedRequest(tidings.Request[int], topic="orders", type="order.v1", key=None):
    cents: int
    rebate: int = 0


@pytest.mark.parametrize("place", ["alone", "second", "loser"])
async def test_a_workflow_cannot_ask_with_it(place: str, tidings_node: StartNode):
    shop, charges = Service("shop"), []

    @shop.workflow
    async def order(job: Job, wf: tidings.Workflow) -> None:
        ask = wf.ask("charge", "billing", RenamedRequest(cents=1000, rebate=300))
        if place == "second":
            await wf.join(wf.sleep("nap", 1), ask)
        elif place == "loser":
            await wf.select("race", {"nobody": wf.ask_all("none", "billing", []), "ask": ask})
        await ask

    node = await tidings_node(billing(Old, charges), shop)
    await node.publish(Job())
    await node.advance(1)
    assert charges == []
