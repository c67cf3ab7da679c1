"""A renamed service keeps its state, and answers the requests to its old name."""

import asyncio

from pydantic import BaseModel
from support import operate

import tidings
from tidings import Cx, Service
from tidings.testing import StartNode


class Reserve(tidings.Request[int], topic="stock", type="reserve.v1", key="sku"):
    sku: str


class Item(BaseModel):
    reserved: int = 0


def service_named(name: str) -> Service[Item]:
    service = Service(name, state=Item)

    @service.on
    async def reserve(request: Reserve, cx: Cx[Item]) -> int:
        cx.state.reserved += 1
        return cx.state.reserved

    return service


async def test_a_request_from_before_the_rename_gets_its_reply(tidings_node: StartNode) -> None:
    node = await tidings_node(service_named("stock"))
    assert await node.ask("stock", Reserve(sku="tea")) == 1
    await node.stop_services()

    asking = asyncio.create_task(node.ask("stock", Reserve(sku="tea"), timeout=60))
    async with asyncio.timeout(60):
        while True:
            stock = await operate(node, "GET", "/v1/services/stock")
            if stock["lag"] and not stock["members"]:
                break
            await asyncio.sleep(0.05)
    await operate(node, "POST", "/v1/services/stock/rename", {"name": "inventory"})
    await node.start_services(service_named("inventory"))
    assert await asking == 2
    assert await node.ask("stock", Reserve(sku="tea")) == 3
    assert await node.ask("inventory", Reserve(sku="tea")) == 4
