"""Writes items with Confluent's clients for Python and JavaScript: `produce.py BROKERS REGISTRY TOPIC`.

The topic gets six items with keys in Avro. A broken record with the key 9 is the second record, and a tombstone the last.
"""

import subprocess
import sys
from base64 import b64decode
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.confluent.type import decimal_pb2
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import (
    descriptor_pb2,
    descriptor_pool,
    message_factory,
    text_format,
    timestamp_pb2,
)

HERE = Path(__file__).parent
BROKERS, REGISTRY, TOPIC = sys.argv[1:]
LARGE = 2**53
TIME = datetime(2026, 3, 1, 12, 30, 0, 250_000, UTC)
KEY_SCHEMA = '{"type": "record", "name": "Key", "fields": [{"name": "id", "type": "long"}]}'
SETTINGS = {"subject.name.strategy": topic_subject_name_strategy}

client = SchemaRegistryClient({"url": REGISTRY})
proto_file = text_format.Parse(
    (HERE / "item.textproto").read_text(), descriptor_pb2.FileDescriptorProto()
)


def serialize(serializer, subject, value):
    """A subject holds one format, so each format gets a subject of its own."""
    return serializer(value, SerializationContext(f"{TOPIC}-{subject}", MessageField.VALUE))


def values_of_python():
    item = {"id": LARGE + 1, "name": "Zoë", "price": Decimal("-12.34"), "changed_at": TIME}
    yield serialize(
        AvroSerializer(client, (HERE / "item.avsc").read_text(), conf=SETTINGS), "avro", item
    )

    as_json = item | {"id": LARGE + 3, "price": "-12.34", "changed_at": TIME.isoformat()}
    yield serialize(
        JSONSerializer((HERE / "item.json").read_text(), client, conf=SETTINGS), "json", as_json
    )

    descriptor = descriptor_pool.Default().AddSerializedFile(proto_file.SerializeToString())
    message_type = message_factory.GetMessageClass(descriptor.message_types_by_name["Item"])
    price = decimal_pb2.Decimal(value=(-1234).to_bytes(2, signed=True), scale=2)
    message = message_type(id=LARGE + 5, name="Zoë", price=price, changed_at=TIME)
    yield serialize(ProtobufSerializer(message_type, client, SETTINGS), "protobuf", message)


def values_of_javascript():
    files = descriptor_pb2.FileDescriptorSet()
    for module in (decimal_pb2, timestamp_pb2):
        module.DESCRIPTOR.CopyToProto(files.file.add())
    files.file.append(proto_file)
    command = ["node", HERE / "serialize.cjs", REGISTRY, TOPIC]
    lines = subprocess.run(
        command, input=files.SerializeToString(), stdout=subprocess.PIPE, check=True
    ).stdout
    return map(b64decode, lines.split())


ids = [LARGE + 1, LARGE + 3, LARGE + 5, 4, 5, LARGE + 7]
first, *others = zip(ids, [*values_of_python(), *values_of_javascript()], strict=True)
broken = (9, first[1][:8])
tombstone = (4, None)
key_serializer = AvroSerializer(client, KEY_SCHEMA, conf=SETTINGS)
producer = Producer({"bootstrap.servers": BROKERS, "enable.idempotence": True})
for item_id, value in [first, broken, *others, tombstone]:
    producer.produce(TOPIC, value, serialize(key_serializer, "key", {"id": item_id}))
assert producer.flush(60) == 0
