import tidings
from django.test import TestCase
from tidings.django.testing import capture_events

from .events import OrderPlaced, TotalChanged
from .handlers import totals
from .models import Total


class OrderTests(TestCase):
    def setUp(self):
        self.events = self.enterContext(capture_events())

    def test_orders_add_up(self):
        self.client.post("/orders", {"customer": "ada", "cents": 950})
        self.client.post("/orders", {"customer": "ada", "cents": 50})
        self.assertEqual([it.cents for it in self.events.published(OrderPlaced)], [950, 50])

        self.events.deliver()  # This calls the handlers.
        self.assertEqual(Total.objects.get(customer="ada").cents, 1000)
        self.assertEqual([it.cents for it in self.events.published(TotalChanged)], [950, 1000])

    def test_an_empty_order_is_given_up(self):
        with self.assertRaises(tidings.Fatal):
            self.events.handle(totals, OrderPlaced(customer="ada", cents=0))
