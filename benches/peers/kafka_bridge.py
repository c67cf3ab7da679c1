"""Measures the CPU time of a node whose bridge reads the same orders as Avro and as JSON."""

import contextlib
import io
import itertools
import json
import statistics
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import fastavro
from confluent_kafka import Producer
from load import call
from processes import Processes, cpu_us, ports, wait_until

AVRO_ROW = "CPU time of the node for a record, µs"
N_ROUNDS = 3
# About as many as a bridge copies in a second.
RECORDS_PER_SECOND = 40_000
# A zero, and the id of the schema in four bytes.
AVRO_PREFIX = b"\0\0\0\0\1"


def record(name: str, /, **fields: object) -> dict[str, Any]:
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


ITEM = record("Item", sku="string", quantity="int", unit_price_cents="int")
ADDRESS = record("Address", name="string", street="string", postal_code="string", city="string")
ORDER = record(
    "Order",
    id="string",
    customer="string",
    status="string",
    currency="string",
    items={"type": "array", "items": ITEM},
    address=ADDRESS,
)


class Registry(BaseHTTPRequestHandler):
    """Stands in for a schema registry. A bridge asks for a schema once, so its speed is no matter."""

    def do_GET(self) -> None:
        body = json.dumps({"schema": json.dumps(ORDER)}).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        """Requests are not logged."""


@contextlib.contextmanager
def serve_registry() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Registry) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def as_avro(orders: list[str]) -> Iterator[bytes]:
    schema = fastavro.parse_schema(ORDER)
    for order in orders:
        encoded = io.BytesIO()
        fastavro.schemaless_writer(encoded, schema, json.loads(order))
        yield AVRO_PREFIX + encoded.getvalue()


def fill(brokers: str, topic: str, payloads: list[bytes], n_records: int) -> None:
    """The broker creates the topic. It may still be starting, which the producer waits for."""
    settings = {"enable.idempotence": True, "compression.type": "lz4", "log_level": 0}
    producer = Producer({"bootstrap.servers": brokers, **settings})
    for number, payload in zip(range(n_records), itertools.cycle(payloads)):
        # The keys take turns, in a scattered order: the factor is a prime number.
        producer.produce(topic, payload, str(number * 2_654_435_761 % 100_000))
        is_last = number == n_records - 1
        if (is_last or number % 50_000 == 0) and producer.flush(240):
            sys.exit(f"Kafka has not taken the records of {topic}")


def measure_bridge(tidings: str, bridge: dict[str, str], n_records: int, first_order: str) -> float:
    """The CPU time for a record in µs, from the first stored records to the last."""
    port = next(ports)
    variables = {f"TIDINGS_BRIDGE__ORDERS__{name.upper()}": value for name, value in bridge.items()}

    def n_stored() -> int:
        return int(json.loads(call(port, "/v1/topics/orders"))["end"])

    with Processes() as processes:
        node = processes.spawn(tidings, "serve", TIDINGS_HTTP__PORT=port, **variables)
        wait_until(lambda: n_stored() > 0)
        n_before, before_us = n_stored(), cpu_us(node.pid)
        wait_until(lambda: n_stored() == n_records, 240)
        used_us = cpu_us(node.pid) - before_us
        [event] = json.loads(call(port, "/v1/topics/orders/events?from=0&limit=1"))["events"]
    if event.get("data") != json.loads(first_order):
        sys.exit(f"the order {first_order} has become {event}")
    if n_before > n_records / 2:
        sys.exit("most records were copied before the measurement; raise --seconds")
    return used_us / (n_records - n_before)


def measure_bridges(tidings: str, brokers: str, orders: list[str], seconds: float) -> list[float]:
    """The CPU time in µs for a record in Avro, and for one in JSON. The two take turns."""
    n_records = int(RECORDS_PER_SECOND * seconds)
    fill(brokers, "avro", list(as_avro(orders)), n_records)
    fill(brokers, "json", [order.encode() for order in orders], n_records)
    times: dict[str, list[float]] = {"avro": [], "json": []}
    with serve_registry() as registry:
        for turn, topic in enumerate(list(times) * N_ROUNDS):
            bridge = {"url": f"kafka://{brokers}", "read": topic, "topic": "orders"}
            bridge["group"] = f"turn-{turn}"
            if topic == "avro":
                bridge["registry__url"] = registry
            times[topic].append(measure_bridge(tidings, bridge, n_records, orders[0]))
    return [statistics.median(each) for each in times.values()]
