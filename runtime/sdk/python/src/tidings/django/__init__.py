"""The Django app: add `"tidings.django"` to `INSTALLED_APPS`.

Example:
    # shop/views.py
    with transaction.atomic():
        order = Order.objects.create(customer="ada", cents=950)
        client.publish(OrderPlaced(order_id=order.pk), within=connection)

    # shop/handlers.py, which `manage.py runservices` finds
    billing = tidings.Service("billing", database=Database())

    @billing.on
    def placed(event: OrderPlaced) -> None:
        Invoice.objects.create(order_id=event.order_id)

`client` and `async_client` are a `tidings.Client` and a `tidings.AsyncClient` that the whole
project shares. They read the `TIDINGS` setting on first use.
"""

from ._clients import async_client, client, publish_on_commit
from ._database import Database
from ._discovery import find_services

__all__ = ["Database", "async_client", "client", "find_services", "publish_on_commit"]
