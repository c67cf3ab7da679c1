#!/usr/bin/env bash
# confluent-kafka 2.16.2 (PyPI): with the schema id in a header, the Avro deserializer refuses short records that its own
# serializer has written.
#
# It demands six bytes, as if the id were a prefix. Whether a record can be read then depends on its values: a key with
# one integer fails until the integer is very large. The error blames the producer. Seen:
#
#   id 1099511627776: {'id': 1099511627776}
#   id 7: Expecting data framing of length 6 bytes or more but total data size is 1 bytes. This message was not produced
#   with a Confluent Schema Registry serializer
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install --quiet 'confluent-kafka[avro]==2.16.2' fastavro==1.14.0

"$work/bin/python" - <<'END'
from confluent_kafka import schema_registry as sr
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext, SerializationError

client = sr.SchemaRegistryClient.new_client({"url": "mock://"})
conf = {"subject.name.strategy": sr.topic_subject_name_strategy}
schema = '{"type": "record", "name": "Key", "fields": [{"name": "id", "type": "long"}]}'


def round_trip(number):
    serialize = AvroSerializer(client, schema, conf=conf | {"schema.id.serializer": sr.header_schema_id_serializer})
    context = SerializationContext("orders", MessageField.KEY, [])
    record = serialize({"id": number}, context)
    try:
        seen = AvroDeserializer(client, conf=conf)(record, context)
    except SerializationError as error:
        seen = str(error)
    print(f"id {number}: {seen}")
    return seen


assert round_trip(2**40) == {"id": 2**40}
assert "framing of length 6" in round_trip(7), "the behaviour has changed"
END
