#!/usr/bin/env bash
# nats-server 2.15.1, nats-py 2.17.0: after a clean restart, a work queue accepts an id again within its duplicate window.
#
# While it runs, the server remembers a `Nats-Msg-Id` also after its message is acknowledged and deleted. After a restart,
# it knows only the ids of messages that are still stored. So a job that is done is handed out again if its publisher
# repeats it, as publishers do after a lost connection. Seen on a single server, with a window of one hour:
#
#   before the restart, duplicates: ['done', 'waiting']
#   after the restart, duplicates: ['waiting']
set -euo pipefail
work=$(mktemp -d) server=""
trap '[ -z "$server" ] || { kill $server && wait $server; } || true; rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work/py" nats-py==2.17.0
"$(dirname "$0")/../.ci/install-nats" "$work" 2.15.1
port=$(shuf -i 20000-32000 -n 1)

cat >"$work/client.py" <<'END'
import asyncio, sys, nats

async def main(port, phase):
    client = await nats.connect(f"nats://127.0.0.1:{port}")
    js = client.jetstream(timeout=20)
    publish = lambda job: js.publish("jobs", job.encode(), headers={"Nats-Msg-Id": job})
    if phase == "before":
        await js.add_stream(name="jobs", subjects=["jobs"], retention="workqueue", storage="file", duplicate_window=3600)
        await publish("done")
        await publish("waiting")
        worker = await js.pull_subscribe("jobs", "worker")
        await (await worker.fetch(1))[0].ack_sync(timeout=20)
        await asyncio.sleep(1)
        assert (await js.stream_info("jobs")).state.messages == 1
    duplicates = [job for job in ["done", "waiting"] if (await publish(job)).duplicate]
    print(f"{phase} the restart, duplicates: {duplicates}")
    assert duplicates == {"before": ["done", "waiting"], "after": ["waiting"]}[phase], "the behaviour has changed"
    await client.close()

asyncio.run(main(*sys.argv[1:]))
END

for phase in before after; do
  "$work/nats-server" -a 127.0.0.1 -p "$port" -js -sd "$work/data" >"$work/$phase.log" 2>&1 &
  server=$!
  for _ in {1..200}; do grep -qs "Server is ready" "$work/$phase.log" && break; sleep 0.1; done
  PYTHONPATH=$work/py python3 "$work/client.py" "$port" $phase
  kill $server && wait $server
  server=""
done
