from django.db import connection, transaction
from django.forms import modelform_factory
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from tidings.django import client

from .events import OrderPlaced
from .models import Order, Total

OrderForm = modelform_factory(Order, fields=["customer", "cents"])


def place(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        # The event is published if, and only if, this transaction commits.
        client.publish(OrderPlaced(customer=order.customer, cents=order.cents), within=connection)
    return JsonResponse({"order": order.pk}, status=201)


def total(request, customer):
    return JsonResponse({"cents": get_object_or_404(Total, customer=customer).cents})
