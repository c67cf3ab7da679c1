#!/usr/bin/env bash
# @confluentinc/schemaregistry 1.10.1 (npm) and confluent-kafka 2.16.2 (PyPI): a Protobuf message that Python has written
# is read by JavaScript as another message, without an error.
#
# A record names its message by its position among the nested messages. A map field declares a hidden message, which
# Python counts and JavaScript does not. So each nested message after a map is taken for the next one. Seen:
#
#   Python wrote shop.Events.Paid, JavaScript read shop.Events.Refunded
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip install --quiet 'confluent-kafka[protobuf]==2.16.2' grpcio-tools==1.86.1
npm install --silent --no-audit --prefix "$work" @confluentinc/schemaregistry@1.10.1

cat >events.proto <<'END'
syntax = "proto3";
package shop;
message Events {
  map<string, string> labels = 1;
  message Paid { int32 order = 1; }
  message Refunded { int32 order = 1; }
}
END
python/bin/python -m grpc_tools.protoc -I. --python_out=. events.proto

python/bin/python - >written.json <<'END'
import json
from confluent_kafka.schema_registry import SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from events_pb2 import Events

client = SchemaRegistryClient.new_client({"url": "mock://"})
serialize = ProtobufSerializer(Events.Paid, client, {"subject.name.strategy": topic_subject_name_strategy})
record = serialize(Events.Paid(order=7), SerializationContext("events", MessageField.VALUE))
print(json.dumps({"record": record.hex(), "schema": client.get_schema(1).schema_str}))
END

node - <<'END'
const { ProtobufDeserializer, SchemaRegistryClient, SerdeType } = require('@confluentinc/schemaregistry');
const { record, schema } = require('./written.json');

(async () => {
  const client = SchemaRegistryClient.newClient({ baseURLs: ['mock://'] });
  await client.register('events-value', { schemaType: 'PROTOBUF', schema }, false);
  const reader = new ProtobufDeserializer(client, SerdeType.VALUE, { subjectNameStrategyType: 'TOPIC' });
  const message = await reader.deserialize('events', Buffer.from(record, 'hex'));
  console.log(`Python wrote shop.Events.Paid, JavaScript read ${message.$typeName}`);
  require('node:assert').equal(message.$typeName, 'shop.Events.Refunded', 'the behaviour has changed');
})();
END
