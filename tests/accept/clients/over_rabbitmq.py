"""The Python SDK, pika and Celery write to the queue `source`, and read from the exchange `target`."""

import gzip
import queue
import sys
from datetime import datetime, timezone
from decimal import Decimal

import pika
from celery import Celery
from celery.contrib.testing.worker import start_worker
from cloudevents.core.bindings import amqp, rabbitmq
from kombu import Exchange, Queue
from pika import BasicProperties

import sdks

channel = pika.BlockingConnection(pika.URLParameters(sys.argv[1])).channel()
channel.confirm_delivery()
channel.exchange_declare("target", "headers", durable=True)
for name, wanted in {"events": {"region": "eu"}, "tasks": {"lang": "py"}}.items():
    channel.queue_declare(name, durable=True)
    channel.queue_bind(name, "target", arguments=wanted)
channel.exchange_declare("source", "fanout", durable=True)
channel.queue_declare("source", durable=True)
channel.queue_bind("source", "source")
arrivals = channel.consume("events", auto_ack=True, inactivity_timeout=sdks.PATIENCE)


def pass_through(properties, body):
    """Only a plain header `region` leads the message through the exchange `target`."""
    properties.headers = {**properties.headers, "region": "eu"}
    channel.basic_publish("source", "orders.eu", body, properties)
    delivery, properties, body = next(arrivals)
    assert delivery and delivery.routing_key == "orders.eu", delivery
    return properties, body


def check_sdk():
    """Each of the two bindings reads the messages of both."""
    of_rabbitmq, of_amqp = sdks.python_samples("rabbitmq"), sdks.python_samples("amqp")
    # The binding for AMQP 1.0 writes whole milliseconds.
    for _, event in of_amqp:
        event["time"] = "2026-01-02T03:04:05.500Z"
    written = [sdks.python_write(rabbitmq, *it) for it in of_rabbitmq]
    messages = [(it.content_type, it.headers, it.body) for it in written]
    written = [sdks.python_write(amqp, *it) for it in of_amqp]
    messages += [(it.properties["content-type"], it.application_properties, it.application_data) for it in written]
    arrived = [pass_through(BasicProperties(kind, headers=headers), body) for kind, headers, body in messages]

    sent = [event for _, event in of_rabbitmq + of_amqp]
    messages = [rabbitmq.RabbitMQMessage(it.headers, it.content_type, body) for it, body in arrived]
    read = [sdks.python_json(rabbitmq.from_rabbitmq_event(it)) for it in messages]
    sdks.assert_same("RabbitMQ, Python SDK (RabbitMQ binding)", sent, read)
    messages = [amqp.AMQPMessage({"content-type": it.content_type}, it.headers, body) for it, body in arrived]
    read = [sdks.python_json(amqp.from_amqp_event(it)) for it in messages]
    sdks.assert_same("RabbitMQ, Python SDK (AMQP binding)", sent, read)


def check_plain_message():
    headers = {"task": "mail", "retries": 3, "large": 2**40, "urgent": True, "eta": None, "raw": b"\0\xff"}
    headers |= {"price": Decimal("1.25"), "at": datetime(2026, 1, 2, tzinfo=timezone.utc)}
    headers |= {"nested": {"list": [1, "1", None, {"raw": b"\xff"}]}, "traceparent": sdks.TRACEPARENT}
    sent = BasicProperties(
        "application/json", "gzip", headers, delivery_mode=2, priority=3, correlation_id="c", reply_to="replies",
        expiration="600000", message_id="m 1", timestamp=1_767_323_045, type="order.placed", app_id="shop",
    )
    found, body = pass_through(sent, gzip.compress(b"{}"))
    found.headers = {k: v for k, v in found.headers.items() if not k.startswith(("ce-", "cloudEvents_"))}
    assert found.headers.pop("tidings-topic") == "orders"
    del found.headers["tidings-checksum"]
    # Comparing the encoded properties also compares the types of the values.
    for properties in (sent, found):
        properties.headers = dict(sorted(properties.headers.items()))
    assert (found.encode(), gzip.decompress(body)) == (sent.encode(), b"{}"), (vars(found), vars(sent))
    print(f"RabbitMQ, pika: a message keeps its routing key, its properties and {len(sent.headers)} headers")


def check_celery():
    app, calls = Celery(broker=sys.argv[1]), queue.Queue()
    app.conf.update(task_queues=[Queue("tasks", no_declare=True)], worker_enable_remote_control=False)

    @app.task(name="add", bind=True)
    def add(task, left, right):
        calls.put((task.request.id, task.request.timelimit, left + right))

    source = Queue("source", Exchange("source", "fanout"), no_declare=True)
    sent = add.apply_async((2, 3), queue=source, time_limit=30, compression="gzip")
    with start_worker(app, perform_ping_check=False, queues=["tasks"], shutdown_timeout=sdks.PATIENCE):
        call = calls.get(timeout=sdks.PATIENCE)
    assert call == (sent.id, [30, None], 5), call
    print("RabbitMQ, Celery: a worker has run the task with its id, its time limit and its arguments")


check_sdk()
check_plain_message()
check_celery()
