"""Both SDKs publish to the URL of a topic's events, and read all events from there."""

import json
import sys
from http.client import HTTPConnection
from urllib.parse import urlsplit

from cloudevents.core.bindings import http

import sdks
from sdks import Message

BATCH = "application/cloudevents-batch+json"
url = urlsplit(sys.argv[1])


def request(method, headers, body=None):
    connection = HTTPConnection(url.netloc, timeout=sdks.PATIENCE)
    connection.request(method, url.path, body, headers)
    response = connection.getresponse()
    body = response.read()
    assert response.status in (200, 201), body
    return Message({"content-type": response.headers["content-type"]}, body)


of_python, of_javascript, batch = sdks.python_samples("py"), sdks.javascript_samples(), sdks.samples("batch")
of_python[0][1]["subject"] = 'Zoë\'s "50 %"'
messages = [sdks.python_write(http, *it) for it in of_python] + sdks.javascript_write("HTTP", of_javascript)
# Neither SDK writes batches.
envelopes = [it.body for it in sdks.javascript_write("HTTP", [("structured", event) for event in batch])]
messages.append(Message({"content-type": BATCH}, b"[" + b",".join(envelopes) + b"]"))
plain = {"id": "plain", "type": "a.v1", "data": [1]}
headers = [["X-Trace", "a"], ["data", "b"], ["subject", ""], ["averyveryverylongheadername", "c"]]
messages.append(Message({"content-type": "application/json"}, json.dumps({**plain, "headers": headers})))
for message in messages:
    request("POST", message.headers, message.body)

sent = [event for _, event in of_python + of_javascript] + batch + [{**plain, "source": "orders"}]
page = request("GET", {"accept": BATCH})
sdks.assert_same("HTTP, JavaScript SDK", sent, sdks.javascript_read("HTTP", [page]))
# The Python SDK reads no batches either.
structured = {"content-type": "application/cloudevents+json"}
messages = [http.HTTPMessage(structured, json.dumps(it).encode()) for it in json.loads(page.body)]
sdks.assert_same("HTTP, Python SDK", sent, [sdks.python_json(http.from_http_event(it)) for it in messages])
