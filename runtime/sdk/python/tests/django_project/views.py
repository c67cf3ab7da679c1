"""The view takes an order, and commits it or rolls it back as the caller says."""

import os
from contextlib import suppress
from typing import Any

from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

from tidings.django import client

from .handlers import Ordered
from .models import Note


def place(order: str, account: str, cents: int) -> None:
    Note.objects.create(kind="order", text=f"{order} {account} {cents}")
    client.publish(Ordered(order=order, account=account, cents=cents), within=connection)


def take_order(_request: object, ending: str, order: str, account: str, cents: int) -> Any:
    """Answers with the id of its process."""
    with transaction.atomic():
        if ending == "savepoint":
            with suppress(ValueError), transaction.atomic():
                place(f"undone-{order}", account, cents)
                raise ValueError
        place(order, account, cents)
        transaction.set_rollback(ending == "rollback")
    return HttpResponse(str(os.getpid()))


def take_order_without_a_block(_request: object, order: str) -> Any:
    place(order, "ada", 1)
    return HttpResponse()


urlpatterns = [
    path("<ending>/<order>/<account>/<int:cents>", take_order),
    path("plain/<order>", take_order_without_a_block),
]
