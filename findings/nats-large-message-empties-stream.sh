#!/usr/bin/env bash
# nats-server 2.15.1, nats-py 2.17.0: one message above a stream's max_bytes is confirmed, and empties the stream.
#
# With the default discard policy, the server stores the message, and then deletes the oldest messages until the
# stream fits: all of them, the new one included. The publisher gets an ordinary acknowledgement. Seen:
#
#   before: 3 messages; the large one is confirmed as sequence 4; after: 0 messages
set -euo pipefail
work=$(mktemp -d) server=""
trap 'kill $server 2>/dev/null || true; rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work/py" nats-py==2.17.0
"$(dirname "$0")/../.ci/install-nats" "$work" 2.15.1
port=$(shuf -i 20000-32000 -n 1)
"$work/nats-server" -a 127.0.0.1 -p "$port" -js -sd "$work/data" >"$work/log" 2>&1 &
server=$!
until grep -q "Server is ready" "$work/log"; do kill -0 $server && sleep 0.1; done

PYTHONPATH=$work/py python3 - "$port" <<'END'
import asyncio, sys, nats

async def main():
    client = await nats.connect(f"nats://127.0.0.1:{sys.argv[1]}")
    js = client.jetstream(timeout=20)
    await js.add_stream(name="orders", subjects=["orders.>"], max_bytes=1000)
    for _ in range(3):
        await js.publish("orders.new", b"small")
    before = (await js.stream_info("orders")).state.messages
    ack = await js.publish("orders.new", b"x" * 2000)
    after = (await js.stream_info("orders")).state.messages
    print(f"before: {before} messages; the large one is confirmed as sequence {ack.seq}; after: {after} messages")
    assert (before, ack.seq, after) == (3, 4, 0), "the behaviour has changed"
    await client.close()

asyncio.run(main())
END
