"""Both SDKs and confluent-kafka write to the topic `source`, and read the topic `target`."""

import sys

from cloudevents.core.bindings import kafka
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

import sdks
from sdks import Message

producer = Producer({"bootstrap.servers": sys.argv[1]})
consumer = Consumer({"bootstrap.servers": sys.argv[1], "group.id": "reader", "enable.auto.commit": False})
partitions = consumer.list_topics("target", sdks.PATIENCE).topics["target"].partitions
consumer.assign([TopicPartition("target", number, OFFSET_BEGINNING) for number in partitions])


def pass_through(records):
    for record in records:
        producer.produce("source", **record)
    assert producer.flush(sdks.PATIENCE) == 0
    arrived = consumer.consume(len(records), sdks.PATIENCE)
    assert len(arrived) == len(records) and not any(it.error() for it in arrived), arrived
    return arrived


def check_sdks():
    of_python, of_javascript = sdks.python_samples("py"), sdks.javascript_samples()
    written = [sdks.python_write(kafka, *it) for it in of_python]
    messages = [Message(it.headers, it.value, it.key) for it in written]
    messages += sdks.javascript_write("Kafka", of_javascript)
    arrived = pass_through([{"key": it.key, "value": it.body, "headers": it.headers} for it in messages])

    sent = [event for _, event in of_python + of_javascript]
    messages = [kafka.KafkaMessage(dict(it.headers()), it.key(), it.value()) for it in arrived]
    sdks.assert_same("Kafka, Python SDK", sent, [sdks.python_json(kafka.from_kafka_event(it)) for it in messages])
    texts = [Message({k: v.decode() for k, v in it.headers.items()}, it.value, it.key.decode()) for it in messages]
    sdks.assert_same("Kafka, JavaScript SDK", sent, sdks.javascript_read("Kafka", texts))


def check_plain_records():
    headers = [("count", (200).to_bytes(8, "big")), ("count", b"two"), ("none", None), ("data", b"")]
    headers += [("region", b"eu"), ("traceparent", sdks.TRACEPARENT.encode()), ("Content-Type", b"text/plain")]
    contents = [(b"k", b"123"), (b"\0\0\0\xff", b"\xff"), (b"", b""), (None, b"a"), (b"deleted", None)]
    records = [
        {"key": key, "value": value, "headers": headers, "timestamp": 1_767_323_045_000 + number}
        for number, (key, value) in enumerate(contents)
    ]
    for record, found in zip(records, sorted(pass_through(records), key=lambda it: it.timestamp())):
        plain = [header for header in found.headers() if not header[0].startswith(("ce_", "tidings-checksum"))]
        read = {"key": found.key(), "value": found.value(), "headers": sorted(plain, key=lambda it: it[0])}
        expected = {**record, "headers": sorted([*headers, ("tidings-topic", b"orders")], key=lambda it: it[0])}
        assert {**read, "timestamp": found.timestamp()[1]} == expected, (read, expected)
    print(f"Kafka, confluent-kafka: {len(records)} records keep key, value, timestamp and headers")


check_sdks()
check_plain_records()
