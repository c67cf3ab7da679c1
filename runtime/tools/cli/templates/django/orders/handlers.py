import tidings
from tidings.django import Database

from .events import OrderPlaced, TotalChanged
from .models import Total

totals = tidings.Service("my-service", database=Database())


@totals.on
def placed(order: OrderPlaced, cx: tidings.Cx) -> None:
    """The new total and the emitted event commit together, and each order counts once."""
    if order.cents == 0:
        raise tidings.Fatal("the order is empty")
    total, _ = Total.objects.select_for_update().get_or_create(customer=order.customer)
    total.cents += order.cents
    total.save()
    cx.emit(TotalChanged(customer=total.customer, cents=total.cents))
