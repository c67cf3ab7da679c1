"""The typed handlers of `formats.rs` in Python. Each prints its event."""

from datetime import datetime
from decimal import Decimal

import tidings


class Row(tidings.Event, topic="shop", type="shop.Item.v1", key="id"):
    id: int
    name: str
    price: Decimal
    changed_at: datetime


class Read(Row, topic="shop", type="items.read.v1", key="id"):
    pass


class Created(Row, topic="shop", type="items.created.v1", key="id"):
    pass


class Updated(Row, topic="shop", type="items.updated.v1", key="id"):
    pass


class Deleted(tidings.Event, topic="shop", type="items.deleted.v1", key="id"):
    id: int


class OrderPlaced(tidings.Event, topic="shop", type="OrderPlaced.v1", key="id"):
    id: int
    total: Decimal


shop = tidings.Service("shop-py")


def note(*words: object) -> None:
    print("handled", *words, flush=True)


def note_row(verb: str, row: Row) -> None:
    note(verb, row.id, row.name, row.price, round(row.changed_at.timestamp() * 1000))


@shop.on
async def item(row: Row) -> None:
    note_row("item", row)


@shop.on
async def read(row: Read) -> None:
    note_row("read", row)


@shop.on
async def created(row: Created) -> None:
    note_row("created", row)


@shop.on
async def updated(row: Updated) -> None:
    note_row("updated", row)


@shop.on
async def deleted(row: Deleted) -> None:
    note("deleted", row.id)


@shop.on
async def placed(order: OrderPlaced) -> None:
    note("placed", order.id, order.total)


tidings.run(shop)
