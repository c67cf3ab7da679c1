"""The events that the catalog handles and publishes."""

from datetime import date

import tidings
from pydantic import BaseModel


class Item(BaseModel):
    sku: str
    quantity: int


class OrderPaid(tidings.Event, topic="order-results", type="order.paid.v1", key="order_id"):
    order_id: str
    items: list[Item]


class GoodsArrived(tidings.Event, topic="supplies", type="goods.arrived.v1", key="sku"):
    sku: str
    quantity: int


class ParcelShipped(tidings.Event, topic="parcels", type="parcel.shipped.v1", key="order_id"):
    order_id: str


class ParcelFailed(tidings.Event, topic="parcels", type="parcel.failed.v1", key="order_id"):
    order_id: str
    reason: str


class PriceChanged(tidings.Event, topic="prices", type="price.changed.v1", key="sku"):
    sku: str
    version: int
    cents: int


class StockReported(tidings.Event, topic="stock-reports", type="stock.reported.v1", key=None):
    day: date
    stock: dict[str, int]
