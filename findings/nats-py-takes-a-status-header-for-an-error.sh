#!/usr/bin/env bash
# nats-py 2.17.0, nats-server 2.15.1: `fetch` fails with a KeyError if a message has an ordinary header named `Status`.
#
# The server's own status is in the first line of the headers. nats-py stores it under the name `Status`, and then takes
# a message with that name for an error of the server. The caller also misses the earlier messages of the batch, which
# count as delivered. nats.js 3.4.0 keeps the two apart. Seen for three orders, of which the second has `Status: paid`:
#
#   nats-py: first fetch KeyError, second fetch ['3'], delivered by the server: 3
#   nats.js: 1,2,3
set -euo pipefail
work=$(mktemp -d) server=""
trap 'kill $server 2>/dev/null || true; rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work/py" nats-py==2.17.0
"$(dirname "$0")/../.ci/install-nats" "$work" 2.15.1
npm install --silent --no-audit --prefix "$work/js" @nats-io/transport-node@3.4.0 @nats-io/jetstream@3.4.0
port=$(shuf -i 20000-32000 -n 1)
"$work/nats-server" -a 127.0.0.1 -p "$port" -js -sd "$work/data" >"$work/log" 2>&1 &
server=$!
for _ in {1..200}; do grep -qs "Server is ready" "$work/log" && break; sleep 0.1; done

PYTHONPATH=$work/py python3 - "$port" <<'END'
import asyncio, sys, nats

async def main():
    client = await nats.connect(f"nats://127.0.0.1:{sys.argv[1]}")
    js = client.jetstream(timeout=20)
    await js.add_stream(name="orders", subjects=["orders"])
    for order, name in [(b"1", "State"), (b"2", "Status"), (b"3", "State")]:
        await js.publish("orders", order, headers={name: "paid"})
    reader = await js.pull_subscribe("orders", "python")

    async def fetch(count):
        try:
            return [message.data.decode() for message in await reader.fetch(count, timeout=2)]
        except KeyError:
            return "KeyError"

    first, second = await fetch(3), await fetch(1)
    delivered = (await reader.consumer_info()).delivered.consumer_seq
    print(f"nats-py: first fetch {first}, second fetch {second}, delivered by the server: {delivered}")
    assert (first, second, delivered) == ("KeyError", ["3"], 3), "the behaviour has changed"
    await client.close()

asyncio.run(main())
END

NODE_PATH=$work/js/node_modules node - "$port" <<'END'
(async () => {
  const client = await require('@nats-io/transport-node').connect({ servers: `127.0.0.1:${process.argv[2]}` });
  const reader = await require('@nats-io/jetstream').jetstream(client).consumers.get('orders');
  const read = [];
  for await (const message of await reader.fetch({ max_messages: 3, expires: 2000 })) read.push(message.string());
  await client.close();
  console.log(`nats.js: ${read}`);
  require('node:assert').equal(`${read}`, '1,2,3', 'the behaviour has changed');
})();
END
