"""nats-py writes to the stream `source`, and reads the stream `target`.

No SDK has a binding for NATS. It has the same headers as HTTP, so the binding for HTTP takes its place.
"""

import asyncio
import sys

import nats
from cloudevents.core.bindings import http

import sdks
from sdks import Message

PLAIN = [
    Message({"Content-Type": "text/plain; charset=utf-8", "link": "/a%20b", "region": "eu", "data": "ü"}, b"123"),
    Message({"traceparent": sdks.TRACEPARENT, "source": "mail"}, b"\xff"),
    # The two marks of a deletion in a key-value bucket.
    Message({"KV-Operation": "DEL"}, b""),
    Message({"Nats-Marker-Reason": "MaxAge"}, b""),
]


async def main():
    client = await nats.connect(sys.argv[1])
    stream = client.jetstream(timeout=sdks.PATIENCE)
    await stream.add_stream(name="target", subjects=["target.>"])
    target = await stream.subscribe("target.>")

    async def pass_through(messages):
        for message in messages:
            await stream.publish("source.k", message.body, headers=message.headers)
        return [await target.next_msg(sdks.PATIENCE) for _ in messages]

    samples = sdks.python_samples("py")
    arrived = await pass_through([sdks.python_write(http, *it) for it in samples])
    read = [sdks.python_json(http.from_http_event(http.HTTPMessage(it.headers, it.data))) for it in arrived]
    sdks.assert_same("NATS, Python SDK", [event for _, event in samples], read)

    for sent, found in zip(PLAIN, await pass_through(PLAIN)):
        plain = {name: value for name, value in found.headers.items() if not name.startswith(("ce-", "Nats-Msg-Id"))}
        assert plain.pop("tidings-topic") == "orders", found
        del plain["tidings-checksum"]
        assert (found.subject, Message(plain, found.data)) == ("target.source.k", sent), found
    print(f"NATS, nats-py: {len(PLAIN)} messages keep payload and headers")
    await client.close()


asyncio.run(main())
