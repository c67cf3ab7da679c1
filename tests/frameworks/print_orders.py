"""A tidings service that prints each order of the event type in its argument."""

import sys
from decimal import Decimal

import tidings


class OrderPlaced(tidings.Event, topic="orders", type=sys.argv[1], key="customer"):
    customer: str
    price: Decimal = Decimal(0)
    tags: list[str] = []


printer = tidings.Service("printer")


@printer.on
async def placed(order: OrderPlaced) -> None:
    print(order.model_dump_json(), flush=True)


tidings.run(printer)
