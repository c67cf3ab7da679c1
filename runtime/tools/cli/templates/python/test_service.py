"""Tests the service with a real node."""

from service import OrderPlaced, TotalChanged, totals
from tidings.testing import StartNode


async def test_orders_add_up(tidings_node: StartNode) -> None:
    # Each handler runs twice, as it can after a crash.
    node = await tidings_node(totals, repeat_every_event=True)
    await node.publish(OrderPlaced(customer="ada", cents=950))
    await node.publish(OrderPlaced(customer="ada", cents=50))
    await node.advance()  # This waits until the events are handled.

    assert [total.cents for total in await node.published(TotalChanged)] == [950, 1000]
