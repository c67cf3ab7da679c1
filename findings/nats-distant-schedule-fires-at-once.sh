#!/usr/bin/env bash
# nats-server 2.15.1, nats-py 2.17.0: a message that is scheduled for the year 2999 is published at once.
#
# The server accepts the time. A schedule for 2200 waits as it should. Nanoseconds since 1970 no longer fit into
# 64 bits after 2262, which is the likely cause. Seen:
#
#   published within 3 s: ['due.2999']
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
    await js.add_stream(name="timers", subjects=["plan.*", "due.*"], allow_msg_schedules=True)
    for year in (2200, 2999):
        headers = {"Nats-Schedule": f"@at {year}-01-01T00:00:00Z", "Nats-Schedule-Target": f"due.{year}"}
        await js.publish(f"plan.{year}", b"later", headers=headers)
    await asyncio.sleep(3)
    published = sorted((await js.stream_info("timers", subjects_filter="due.*")).state.subjects or {})
    print(f"published within 3 s: {published}")
    assert published == ["due.2999"], "the behaviour has changed"
    await client.close()

asyncio.run(main())
END
