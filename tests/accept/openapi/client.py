"""Publishes, leases and reports with the client that openapi-python-client has generated."""

import importlib
import pkgutil
import sys

import tidings_client
from tidings_client import models
from tidings_client.api.consumers import lease, report
from tidings_client.api.events import publish

# The generator can write modules that fail only when they are imported.
for module in pkgutil.walk_packages(tidings_client.__path__, "tidings_client."):
    importlib.import_module(module.name)

client = tidings_client.Client(sys.argv[1])
order = models.EventInput(type_="order.placed.v1", key="o-1", data={"cents": 950}, headers=[["tenant", "acme"]])
published = publish.sync("orders", client=client, body=order)
assert published.offset == 0, published
refused = publish.sync("missing", client=client, body=order)
assert (refused.code, refused.retry) == ("T0122", "after_refresh"), refused

leased = lease.sync("billing", client=client, body=models.LeaseRequest(topics=["orders"]))
[event] = leased.events
assert (event.id, event.key, event.headers, event.attempt) == (published.id, order.key, order.headers, 1), event

invoice = models.EmittedEvent(topic="invoices", type_="invoice.sent.v1", data=event.data)
ack = models.Outcome(token=event.token, outcome=models.OutcomeKind.ACK, emit=[invoice])
reported = report.sync("billing", client=client, body=models.Report(outcomes=[ack]))
assert reported.now_ms and not reported.fenced, reported
