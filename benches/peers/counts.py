"""Counts what an event costs on three nodes: CPU time, wake-ups, frames, bytes and memory.

Several builds take turns. benches/README.md has the method.
"""

import argparse
import http.client
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
import uuid
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from delay import delay_loopback
from order_load import STEADY_RATE, Load, Options, Tidings, generate_orders, when_ready
from processes import (
    Processes,
    cpu_us,
    leave_network,
    n_wake_ups,
    proportional_mib,
    thread_cpu_us,
    wait_until,
)
from report import report

Figures = Iterator[tuple[str, float]]

READERS = ["read-first", "read-second"]
LONE_RATE = 100
# A new node prepares its first segments, which slows its syncs.
START_SECONDS = 3
# A node returns its unused memory within this time.
IDLE_SECONDS = 5
# The schema that zod 4 writes for `z.uuid()`, `z.email()` and `z.iso.datetime()`.
ZOD = Path(__file__).resolve().parent / "zod_order.json"


class Node:
    """A connection to a node's HTTP API."""

    def __init__(self, url: str) -> None:
        self.connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=60)

    def call(self, method: str, path: str, body: str | None = None, media: str = "json") -> bytes:
        self.connection.request(method, path, body, {"content-type": f"application/{media}"})
        response = self.connection.getresponse()
        return response.read() if response.status < 300 else sys.exit(response.read().decode())

    def get(self, path: str) -> Any:
        # A node closes an idle connection.
        self.connection.close()
        return json.loads(self.call("GET", path))


class Meter:
    """Reads the counters of the nodes and of some clients."""

    def __init__(self, cluster: Tidings, clients: dict[str, list[int]]) -> None:
        nodes = cluster.query("ps")
        [leader] = [node for node in nodes if node["role"] == "leader"]
        followers = [node["pid"] for node in nodes if node is not leader]
        self.leader = Node(leader["url"])
        self.nodes = cluster.server_pids
        self.roles = {"leader": [leader["pid"]], "followers": followers, **clients}
        self.first = self.read()

    def read(self) -> dict[str, float]:
        cpu = {role: sum(map(cpu_us, pids)) for role, pids in self.roles.items()}
        [leader] = self.roles["leader"]
        n_bytes, n_segments = received()
        status = self.leader.get("/v1/status")
        return {
            "CPU of all processes, µs": sum(cpu.values()),
            **{f"CPU of the {role}, µs": used for role, used in cpu.items()},
            "CPU of the leader's PubSub thread, µs": thread_cpu_us(leader, "tidings-pubsub"),
            "wake-ups of the nodes": sum(map(n_wake_ups, self.nodes)),
            "log entries": max(node["applied_index"] for node in status["nodes"]),
            "TCP segments with data": sum(n_segments.values()),
            **{
                f"bytes to one of the {role}": statistics.mean(n_bytes[pid] for pid in pids)
                for role, pids in self.roles.items()
                if pids and role in ("followers", "readers")
            },
        }

    def per_event(self, n_events: int) -> dict[str, float]:
        return {name: (last - self.first[name]) / n_events for name, last in self.read().items()}


def received() -> tuple[dict[int, int], dict[int, int]]:
    """The bytes and the data segments that the open connections of each process have received."""
    n_bytes: dict[int, int] = defaultdict(int)
    n_segments: dict[int, int] = defaultdict(int)
    sockets = subprocess.check_output(["ss", "-tinpHO"], text=True)
    for line in sockets.splitlines():
        if found := re.search(r"pid=(\d+).* bytes_received:(\d+).* data_segs_in:(\d+)", line):
            pid, its_bytes, its_segments = map(int, found.groups())
            n_bytes[pid] += its_bytes
            n_segments[pid] += its_segments
    return n_bytes, n_segments


def meter_of(cluster: Tidings, load: Load, **clients: list[int]) -> Meter:
    readers = [reader.process.pid for reader in load.readers]
    return Meter(
        cluster, {"publisher": [load.publisher.process.pid], "readers": readers, **clients}
    )


def bulk(cluster: Tidings, options: Options) -> Figures:
    load = Load(cluster, "orders", READERS)
    load.run(options.events // 4, 0)
    meter = meter_of(cluster, load)
    yield "events/s", load.run(options.events, 0).events_per_second
    counts = meter.per_event(options.events)
    yield from counts.items()
    ratio = counts["bytes to one of the readers"] / counts["bytes to one of the followers"]
    yield "bytes to a service against a follower", ratio
    time.sleep(IDLE_SECONDS)
    yield "heap of the nodes, MiB", sum(proportional_mib(pid, "Pss_Anon") for pid in meter.nodes)


def counter(cluster: Tidings, options: Options) -> Figures:
    load = Load(cluster, "counts", ["read-counts"])
    counters = [client.process.pid for client in cluster.counters()]
    load.run(options.events // 4, 0)
    meter = meter_of(cluster, load, counters=counters)
    yield "events/s", load.run(options.events, 0).events_per_second
    yield from meter.per_event(options.events).items()


def instances(cluster: Tidings, options: Options) -> Figures:
    def is_settled() -> bool:
        paths = ["/v1/services", "/v1/groups"]
        known = meter.leader.get("/v1/openapi.json")["paths"]
        services = meter.leader.get([path for path in paths if path in known][-1])
        return not any(service["lag"] for service in services)

    readers = when_ready(*(cluster.reader(READERS[0], "orders") for _ in range(4)))
    [publisher] = when_ready(cluster.publisher())
    pids = {"publisher": [publisher.process.pid], "readers": [it.process.pid for it in readers]}
    meter = Meter(cluster, pids)
    publisher.ask(options.events, 0)
    wait_until(is_settled)
    yield from meter.per_event(options.events).items()


def hop(cluster: Tidings, options: Options) -> Figures:
    load = Load(cluster, "counts", ["read-counts"])
    [counter] = when_ready(cluster.spawn("count"))
    load.run(START_SECONDS * LONE_RATE, LONE_RATE)
    meter = meter_of(cluster, load, counter=[counter.process.pid])
    n_events = int(options.seconds * LONE_RATE)
    yield "p99, ms", load.run(n_events, LONE_RATE).p99_ms
    yield from meter.per_event(n_events).items()


def latency(cluster: Tidings, options: Options) -> Figures:
    load = Load(cluster, "orders", READERS)
    load.run(START_SECONDS * STEADY_RATE, STEADY_RATE)
    meter = meter_of(cluster, load)
    n_events = int(options.seconds * STEADY_RATE)
    yield "p99 at 1,000 events/s, ms", load.run(n_events, STEADY_RATE).p99_ms
    yield from meter.per_event(n_events).items()


def without_patterns(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    kept = {name: value for name, value in schema.items() if name not in ("pattern", "format")}
    return {name: without_patterns(value) for name, value in kept.items()}


def schemas(cluster: Tidings, options: Options) -> Figures:
    def line(rng: random.Random) -> str:
        data = {
            "id": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
            "email": f"user{rng.randrange(1_000_000)}@example.com",
            "placed_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(rng.getrandbits(31))),
            "total_cents": rng.randrange(100_000),
        }
        return json.dumps({"type": "order.placed.v1", "key": data["id"], "data": data})

    rng = random.Random(0)
    bodies = ["\n".join(line(rng) for _ in range(500)) for _ in range(options.events // 2_000)]
    meter = Meter(cluster, {})
    [leader] = meter.roles["leader"]
    zod = json.loads(ZOD.read_text())
    costs_us = {}
    for topic, schema in {"types": without_patterns(zod), "zod": zod}.items():
        meter.leader.call("PUT", f"/v1/topics/{topic}/schemas/order.placed.v1", json.dumps(schema))
        before_us = cpu_us(leader)
        for body in bodies:
            meter.leader.call("POST", f"/v1/topics/{topic}/events", body, "x-ndjson")
        costs_us[topic] = (cpu_us(leader) - before_us) / (500 * len(bodies))
        yield f"CPU of the node with {topic}, µs", costs_us[topic]
    yield "zod against types alone", costs_us["zod"] / costs_us["types"]


def print_figures(workload: str, figures: dict[str, dict[str, list[float]]]) -> None:
    print(f"\n{workload}")
    for name, of_builds in figures.items():
        medians = [statistics.median(rounds) for rounds in of_builds.values()]
        ratio = f"  ratio {medians[-1] / medians[0]:.2f}" if len(medians) > 1 and medians[0] else ""
        print(f"  {name:42}{''.join(f'{it:12,.3f}' for it in medians)}{ratio}", flush=True)


def main() -> None:
    workloads = {it.__name__: it for it in (bulk, counter, instances, hop, latency, schemas)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("builds", type=os.path.abspath, nargs="+", help="release builds of tidings")
    parser.add_argument("--only", choices=workloads, nargs="+", default=list(workloads))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--events", type=int, default=400_000, help="of each load without a pause")
    parser.add_argument("--seconds", type=float, default=5, help="of each steady load")
    parser.add_argument("--delay-ms", type=float, default=0, help="for each packet")
    options = parser.parse_args()
    # The servers would outlive this program, so a signal must unwind the stack.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    leave_network()
    if options.delay_ms:
        delay_loopback(options.delay_ms / 1000)
    with tempfile.TemporaryDirectory(prefix="counts-") as folder:
        options.orders = Path(folder, "orders.ndjson")
        options.orders.write_text("\n".join(generate_orders()))
        for workload in options.only:
            figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
            for build in options.builds * options.rounds:
                options.tidings = build
                with Processes() as processes:
                    cluster = Tidings(processes, options, 1 if workload == "schemas" else 3)
                    for name, value in workloads[workload](cluster, options):
                        report(f"{workload}: {name}", value)
                        figures[name][build].append(value)
            print_figures(workload, figures)


if __name__ == "__main__":
    main()
