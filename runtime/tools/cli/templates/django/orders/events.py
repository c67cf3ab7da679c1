import tidings


class OrderPlaced(tidings.Event, topic="orders", type="order.placed.v1", key="customer"):
    customer: str
    cents: int


class TotalChanged(tidings.Event, topic="totals", type="total.changed.v1", key="customer"):
    customer: str
    cents: int
