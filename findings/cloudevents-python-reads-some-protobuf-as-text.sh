#!/usr/bin/env bash
# cloudevents 2.2.0 (PyPI), protobuf 6.33.0: in binary mode, Protobuf data arrives as `bytes` or as `str`, by the values in it.
#
# Unless the content type is JSON, the SDK ignores it, and returns text whenever the body happens to be valid UTF-8. So a
# consumer can parse a quantity of 128, but not one of 127. Seen with the Kafka binding and `application/protobuf`:
#
#   128: bytes, parsed as 128
#   127: str, TypeError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --no-warn-conflicts --target "$work" cloudevents==2.2.0 protobuf==6.33.0

PYTHONPATH=$work python3 - <<'END'
from cloudevents.core.bindings import kafka
from cloudevents.core.v1.event import CloudEvent
from google.protobuf.wrappers_pb2 import Int32Value


def round_trip(quantity):
    attributes = {"id": "1", "type": "stock.counted", "source": "/shop", "datacontenttype": "application/protobuf"}
    record = kafka.to_binary_event(CloudEvent(attributes, Int32Value(value=quantity).SerializeToString()))
    data = kafka.from_kafka_event(record).get_data()
    try:
        outcome = f"parsed as {Int32Value.FromString(data).value}"
    except TypeError:
        outcome = "TypeError"
    seen = f"{type(data).__name__}, {outcome}"
    print(f"{quantity}: {seen}")
    return seen


assert [round_trip(128), round_trip(127)] == ["bytes, parsed as 128", "str, TypeError"], "the behaviour has changed"
END
