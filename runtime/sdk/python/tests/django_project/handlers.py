"""An order is booked by a `def` handler, whose emitted event goes to an `async def` handler."""

import random
import time
from pathlib import Path

from django.db.models import F

import tidings
from tidings.django import Database

from .models import Account, Note


class Ordered(tidings.Event, topic="orders", type="ordered.v1", key="account"):
    order: str
    account: str
    cents: int


class Booked(tidings.Event, topic="bookings", type="booked.v1", key="account"):
    order: str
    account: str


class Held(tidings.Event, topic="holds", type="held.v1", key=None):
    pass


RETRY = tidings.Retry(first=0.05, last=0.2, attempts=100)
ledger = tidings.Service("ledger", database=Database(), retry=RETRY, timeout=5)
receipts = tidings.Service("receipts", database=Database(), retry=RETRY, timeout=5)
holder = tidings.Service("holder")


@ledger.on
def book(event: Ordered, cx: tidings.Cx) -> None:
    Note.objects.create(kind="booking", text=event.order)
    Account.objects.get_or_create(name=event.account)
    Account.objects.filter(name=event.account).update(cents=F("cents") + event.cents)
    cx.emit(Booked(order=event.order, account=event.account))
    time.sleep(random.uniform(0, 0.02))
    if cx.attempt == 1 and event.cents % 20 == 0:
        raise ValueError("fails after its writes")


@receipts.on
async def write_receipt(event: Booked) -> None:
    await Note.objects.acreate(kind="receipt", text=event.order)


@holder.on
def hold(_: Held) -> None:
    print("holding", flush=True)
    while Path("hold").exists():
        time.sleep(0.01)
    print("finished", flush=True)
