"""A FastStream application: shop.py send|receive URL TOPIC."""

import asyncio
import sys

from faststream.kafka import KafkaBroker
from faststream.nats import JStream, NatsBroker
from pydantic import BaseModel


class OrderPlaced(BaseModel):
    customer: str


async def placed(order: OrderPlaced) -> None:
    print(order.model_dump_json(), flush=True)


async def main(command: str, url: str, topic: str) -> None:
    if url.startswith("kafka://"):
        broker = KafkaBroker(url.removeprefix("kafka://"), logger=None)
        publishing = {"key": b"ada"}
        subscribing = {"auto_offset_reset": "earliest"}
    else:
        broker = NatsBroker(url, logger=None)
        publishing = {}
        subscribing = {"stream": JStream("new-orders", declare=False)}
    if command == "send":
        async with broker:
            await broker.publish(OrderPlaced(customer="ada"), topic, **publishing)
    else:
        broker.subscriber(topic, **subscribing)(placed)
        await broker.start()
        await asyncio.Future()


asyncio.run(main(*sys.argv[1:]))
