"""Adds up each customer's orders."""

import tidings
from pydantic import BaseModel, NonNegativeInt


# Events with the same key are handled in order.
class OrderPlaced(tidings.Event, topic="orders", type="order.placed.v1", key="customer"):
    customer: str
    cents: NonNegativeInt


class TotalChanged(tidings.Event, topic="totals", type="total.changed.v1", key="customer"):
    customer: str
    cents: int


class Total(BaseModel):
    """The state of one customer."""

    cents: int = 0


# A new field in Total needs a default. For other changes, raise the version and write `upgrade`.
totals = tidings.Service("my-service", state=Total, version=1)


@totals.on
async def placed(order: OrderPlaced, cx: tidings.Cx[Total]) -> None:
    """The new state and the emitted event are stored together, so each order counts once."""
    if order.cents == 0:
        raise tidings.Fatal("the order is empty")
    cx.state.cents += order.cents
    cx.emit(TotalChanged(customer=order.customer, cents=cx.state.cents))


if __name__ == "__main__":
    tidings.run(totals)
