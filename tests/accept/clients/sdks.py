"""Sample events, and the official SDKs of CloudEvents as their writers and readers.

An event is a dict in the JSON format of CloudEvents.
"""

import json
import subprocess
from base64 import b64decode, b64encode
from collections import namedtuple
from datetime import timedelta
from pathlib import Path

from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from dateutil.parser import isoparse

# The values of the headers are text, and the content type is the header `content-type`.
Message = namedtuple("Message", "headers body key", defaults=[None])

MODES = ("binary", "structured")
PATIENCE = 60
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
DATA = (
    {"datacontenttype": "application/json", "data": {"name": "Zoë", "grams": [1, 2.5]}},
    {"datacontenttype": "text/plain", "data": "plain text"},
    {"datacontenttype": "application/octet-stream", "data_base64": "AP/+gA=="},
)


def samples(writer, time="2026-01-02T03:04:05.678Z"):
    """An event with each kind of data. Their ids begin with `writer`."""
    attributes = {"specversion": "1.0", "source": "/shop", "type": "order.placed.v1", "time": time}
    extensions = {"subject": "order-7", "partitionkey": "u-1", "tenant": "acme", "traceparent": TRACEPARENT}
    return [{"id": f"{writer}-{n}", **attributes, **extensions, **data} for n, data in enumerate(DATA)]


def python_samples(writer):
    """Pairs of a mode and an event. Python's times have microseconds."""
    return [(mode, it) for mode in MODES for it in samples(f"{writer}-{mode}", "2026-01-02T03:04:05.678901Z")]


def javascript_samples():
    return [(mode, event) for mode in MODES for event in samples(f"js-{mode}")]


def python_write(binding, mode, event):
    """The message of a binding of the Python SDK, such as `cloudevents.core.bindings.http`."""
    write = binding.to_binary if mode == "binary" else binding.to_structured
    return write(JSONFormat().read(CloudEvent, json.dumps(event)), JSONFormat())


def python_json(event):
    return json.loads(JSONFormat().write(event))


def javascript(action, protocol, items):
    command = ["node", Path(__file__).with_name("sdk.js"), action, protocol]
    done = subprocess.run(command, input=json.dumps(items).encode(), stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout)


def javascript_write(protocol, modes_and_events):
    written = javascript("write", protocol, modes_and_events)
    return [Message(it["headers"], b64decode(it["body"]), it.get("key")) for it in written]


def javascript_read(protocol, messages):
    return javascript("read", protocol, [{**it._asdict(), "body": b64encode(it.body).decode()} for it in messages])


def assert_same(reader, sent, read):
    """Each event has reached the reader once, with all its attributes and its data."""
    assert sorted(it["id"] for it in read) == sorted(it["id"] for it in sent), read
    by_id = {event["id"]: event for event in read}
    for event in sent:
        found = by_id[event["id"]]
        for name, value in event.items():
            is_same = found.get(name) == value
            if name == "time":
                # Dates of JavaScript have only milliseconds.
                tolerance = timedelta(microseconds=999 if "JavaScript" in reader else 0)
                is_same = abs(isoparse(found[name]) - isoparse(value)) <= tolerance
            assert is_same, f"{reader}: {name} differs\nsent {event}\nread {found}"
    print(f"{reader}: {len(sent)} events sent, the same {len(read)} read")
