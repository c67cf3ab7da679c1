#!/usr/bin/env bash
# nats-server 2.15.1, nats-py 2.17.0: one consumer with six filters costs the server many times as much as six
# consumers with one filter each, if the subjects of the stream are many and repeat.
#
# Both get the same messages. For several filters, the server walks through the subjects of a storage block to find
# each next message. The stream has 20,000 messages with 5,000 subjects. Seen, in CPU time of the server:
#
#   9901 messages: 8 us each with six consumers, 714 us with one
set -euo pipefail
work=$(mktemp -d) server=""
trap 'kill $server 2>/dev/null || true; rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work/py" nats-py==2.17.0
"$(dirname "$0")/../.ci/install-nats" "$work" 2.15.1
port=$(shuf -i 20000-32000 -n 1)
"$work/nats-server" -a 127.0.0.1 -p "$port" -js -sd "$work/data" >"$work/log" 2>&1 &
server=$!
until grep -q "Server is ready" "$work/log"; do kill -0 $server && sleep 0.1; done

PYTHONPATH=$work/py python3 - "$port" "$server" <<'END'
import asyncio, pathlib, random, sys, nats
from nats.js.api import AckPolicy

def cpu_us():
    threads = pathlib.Path(f"/proc/{sys.argv[2]}/task").glob("*/schedstat")
    return sum(int(it.read_text().split()[0]) for it in threads) / 1000

async def read(js, name, **filters):
    info = await js.add_consumer("orders", durable_name=name, ack_policy=AckPolicy.NONE, **filters)
    subscription = await js.pull_subscribe_bind(name, "orders")
    n_read = 0
    while n_read < info.num_pending:
        n_read += len(await subscription.fetch(min(500, info.num_pending - n_read), timeout=60))
    return n_read

async def main():
    client = await nats.connect(f"nats://127.0.0.1:{sys.argv[1]}")
    js = client.jetstream(timeout=20)
    await js.add_stream(name="orders", subjects=["orders.>"])
    random.seed(1)
    for _ in range(40):
        keys = [random.randrange(5000) for _ in range(500)]
        await asyncio.gather(*(js.publish(f"orders.{key % 12}.{key}", b"x" * 220) for key in keys))
    filters = [f"orders.{partition}.>" for partition in range(6)]
    began = cpu_us()
    n_apart = sum([await read(js, f"one{idx}", filter_subject=it) for idx, it in enumerate(filters)])
    between = cpu_us()
    n_together = await read(js, "all", filter_subjects=filters)
    apart, together = (between - began) / n_apart, (cpu_us() - between) / n_together
    print(f"{n_apart} messages: {apart:.0f} us each with six consumers, {together:.0f} us with one")
    assert n_apart == n_together and together > 5 * apart, "the behaviour has changed"
    await client.close()

asyncio.run(main())
END
