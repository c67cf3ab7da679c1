"""Measures the disk space, CPU time and reads that events cost, for one build or several in turns.

benches/README.md has the set-up and the method.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from peers.report import report

Figures = Iterator[tuple[str, float]]
Client = subprocess.Popen[str]

N_EVENTS = 400_000
N_KEYS = 10_000
N_ROWS = 400_000
N_CHANGES = 200_000
N_MANY_KEYS = 1_000_000
# Enough for several flushes of the largest write buffer.
N_KEY_EVENTS = 600_000
N_TOPICS = 5_000
BATCH_EVENTS = 30
# A new node prepares its first segments, which slows its syncs.
START_SECONDS = 4


class Build(NamedTuple):
    tidings: Path
    # The program of the benchmark `jetstream`, whose publishers and consumers are instances.
    clients: Path


class Cluster(contextlib.ExitStack):
    """New nodes with the topic `bench`. Only the leader is measured."""

    def __init__(self, build: Build, n_nodes: int = 1) -> None:
        super().__init__()
        self.build = build
        self.n_nodes = n_nodes

    def __enter__(self) -> "Cluster":
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="costs-")))
        self.callback(self.run, "down")
        self.start("--nodes", str(self.n_nodes), "--port", "0")
        rights = ["--publish", "bench", "--consume", "g0=bench", "--consume", "g1=bench"]
        self.secret = self.run("credential", "create", "bench", *rights).strip()
        self.create_topic("bench")
        return self

    def start(self, *flags: str) -> None:
        nodes = json.loads(self.run("up", *flags, "-o", "json"))
        leader = next(node for node in nodes if node["role"] == "leader")
        self.process = Path(f"/proc/{leader['pid']}")
        self.node_folder = (self.folder / leader["log"]).parent
        self.address = urllib.parse.urlsplit(leader["url"]).netloc
        self.connection = http.client.HTTPConnection(self.address, timeout=60)
        self.connect = ",".join(it["instances_address"] for it in self.get("/v1/status")["nodes"])

    def restart(self) -> None:
        self.run("down")
        self.start()

    def run(self, *arguments: str) -> str:
        command = [str(self.build.tidings), *arguments]
        ended = subprocess.run(command, cwd=self.folder, text=True, capture_output=True)
        return ended.stdout if ended.returncode == 0 else sys.exit(ended.stderr)

    def request(self, method: str, path: str, body: str | None, media_type: str = "json") -> bytes:
        self.connection.request(method, path, body, {"content-type": f"application/{media_type}"})
        response = self.connection.getresponse()
        return response.read() if response.status < 300 else sys.exit(response.read().decode())

    def get(self, path: str) -> Any:
        return json.loads(self.request("GET", path, None))

    def create_topic(self, name: str) -> None:
        self.request("POST", "/v1/topics", json.dumps({"name": name}))

    def publish(self, topic: str, lines: list[str]) -> None:
        self.request("POST", f"/v1/topics/{topic}/events", "\n".join(lines), "x-ndjson")

    def client(self, *arguments: object) -> Client:
        """Returns when the client is ready."""
        variables = {"TIDINGS_CONNECT": self.connect, "TIDINGS_CREDENTIAL": self.secret}
        client = subprocess.Popen(
            [self.build.clients, "tidings", *map(str, arguments)],
            env=os.environ | variables,
            cwd=self.folder,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=None if os.getenv("VERBOSE") else subprocess.DEVNULL,
        )
        self.callback(client.wait)
        self.callback(client.kill)
        next_line(client)
        return client

    def wait_until_settled(self) -> None:
        # A node closes an idle connection.
        self.connection.close()
        wait_until(lambda: self.get("/v1/services/g0")["lag"] == 0)

    def wait_until_resting(self) -> None:
        """Waits for the end of a flush."""

        def is_resting() -> bool:
            before_us = self.cpu_us()
            time.sleep(1)
            return self.cpu_us() - before_us < 50_000

        wait_until(is_resting)
        self.connection.close()

    def cpu_us(self) -> float:
        """The id of the clock is the result of `clock_getcpuclockid`."""
        return time.clock_gettime(~int(self.process.name) << 3 | 2) * 1e6

    def pubsub_us(self) -> float:
        threads = self.process.glob("task/*")
        pubsub = next(it for it in threads if (it / "comm").read_text() == "tidings-pubsub\n")
        return int((pubsub / "schedstat").read_text().split()[0]) / 1e3

    def bytes_read(self) -> int:
        return int((self.process / "io").read_text().split()[1])


def next_line(client: Client) -> list[str]:
    assert client.stdout
    return client.stdout.readline().split() or sys.exit("a client has ended; VERBOSE=1 shows why")


def run_load(publisher: Client, consumers: list[Client]) -> tuple[float, float]:
    """The seconds until the last event has arrived, and the 99th percentile in milliseconds."""
    print("go", file=publisher.stdin, flush=True)
    (began_us, ended_us), p99_us = map(int, next_line(publisher)), 0
    for consumer in consumers:
        last_us, own_p99_us = map(int, next_line(consumer))
        ended_us, p99_us = max(ended_us, last_us), max(p99_us, own_p99_us)
    return (ended_us - began_us) / 1e6, p99_us / 1e3


def wait_until(is_done: Callable[[], bool], seconds: float = 300) -> None:
    end = time.monotonic() + seconds
    while not is_done():
        if end < time.monotonic():
            sys.exit(f"not done after {seconds} s")
        time.sleep(0.1)


def orders(build: Build) -> list[str]:
    """The payloads that the publisher of the benchmark `jetstream` sends."""
    lines = subprocess.check_output([build.clients, "orders", "18000"], text=True).splitlines()
    return [
        f'{{"key":{key},"sent_us":{time.time_ns() // 1000},"order":{order}}}'
        for key, order in enumerate(lines)
    ]


def as_lines(field: str, values: list[str]) -> list[str]:
    return [
        f'{{"type":"bench.sent.v1","key":"{key}","{field}":{value}}}'
        for key, value in enumerate(values)
    ]


def disk(build: Build) -> Figures:
    payloads = orders(build)
    noise = [f'"{base64.b64encode(os.urandom(len(it))).decode()}"' for it in payloads]
    n_bytes = sum(map(len, payloads))
    yield "bytes of a payload", n_bytes / len(payloads)
    loads = {"orders": as_lines("data", payloads), "random bytes": as_lines("data_base64", noise)}
    for name, lines in loads.items():
        with Cluster(build) as cluster:
            for start in range(0, len(lines), BATCH_EVENTS):
                cluster.publish("bench", lines[start : start + BATCH_EVENTS])
            # A segment is allocated in advance, and ends with zeros.
            log = [it.read_bytes().rstrip(b"\0") for it in cluster.node_folder.glob("data/log/*")]
            yield f"log per payload byte, {name}", sum(map(len, log)) / n_bytes
            files = archive_everything(cluster, len(lines))
            archive_bytes = sum(it.stat().st_size for it in files)
            yield f"archive per payload byte, {name}", archive_bytes / n_bytes


def archive_everything(cluster: Cluster, n_events: int) -> list[Path]:
    settings = cluster.node_folder / "node.toml"
    before, setting, after = settings.read_text().partition("archive_after = ")
    settings.write_text(f'{before}{setting}"2s" # {after}')
    cluster.restart()
    archive = cluster.node_folder / "data/archive"
    wait_until(lambda: any(archive.glob(f"*-{n_events:012x}-*.events")))
    return list(archive.iterdir())


def leader(build: Build) -> Figures:
    for n_groups in range(3):
        with Cluster(build, 3) as cluster:
            consumers = [cluster.client("consume", it, N_EVENTS) for it in range(n_groups)]
            publisher = cluster.client("publish", f"{N_KEYS}:{N_EVENTS}")
            cpu_us, pubsub_us = cluster.cpu_us(), cluster.pubsub_us()
            seconds, _ = run_load(publisher, consumers)
            cpu_us, pubsub_us = cluster.cpu_us() - cpu_us, cluster.pubsub_us() - pubsub_us
        yield f"{n_groups} groups: events/s", N_EVENTS / seconds
        yield f"{n_groups} groups: leader, µs per event", cpu_us / N_EVENTS
        yield f"{n_groups} groups: PubSub thread, µs per event", pubsub_us / N_EVENTS
        yield f"{n_groups} groups: PubSub thread, % of the leader", 100 * pubsub_us / cpu_us


def latency(build: Build) -> Figures:
    for n_nodes in (1, 3):
        with Cluster(build, n_nodes) as cluster:
            consumer = cluster.client("consume", 0, 5_000)
            time.sleep(START_SECONDS)
            _, p99_ms = run_load(cluster.client("publish", f"{N_KEYS}:5000@1000"), [consumer])
        yield f"{n_nodes} nodes: p99 at 1,000 events/s, ms", p99_ms


def rows(build: Build) -> Figures:
    def change_rows(n_changes: int) -> None:
        # The events come first, so that their publishing does not wait for the store.
        cluster.request("POST", "/v1/services/g0/pause", "{}")
        run_load(cluster.client("publish", f"{N_ROWS}:{n_changes}"), [])
        cluster.connection.close()
        cluster.request("POST", "/v1/services/g0/resume", "{}")
        cluster.wait_until_settled()
        # The last flushes belong to these changes.
        cluster.wait_until_resting()

    with Cluster(build) as cluster:
        cluster.client("keep-orders", N_ROWS + N_CHANGES)
        change_rows(N_ROWS)
        cpu_us = cluster.cpu_us()
        change_rows(N_CHANGES)
        yield f"µs for a change among {N_ROWS:,} rows", (cluster.cpu_us() - cpu_us) / N_CHANGES


def keys(build: Build) -> Figures:
    texts = subprocess.check_output([build.clients, "orders", "18000"], text=True).splitlines()

    def line(number: int, n_keys: int) -> str:
        # The keys take turns, in a scattered order: the factor is a prime number.
        key = number * 2_654_435_761 % n_keys
        data = f'{{"key":{key},"sent_us":0,"order":{texts[number % len(texts)]}}}'
        return f'{{"type":"bench.sent.v1","key":"{key}","data":{data}}}'

    def handle(n_events: int, n_keys: int) -> None:
        for start in range(0, n_events, 500):
            cluster.publish("bench", [line(it, n_keys) for it in range(start, start + 500)])
            # In a longer backlog, several events of a key would share one change of its row.
            if start % 2_500 == 0:
                wait_until(lambda: cluster.get("/v1/services/g0")["lag"] <= 5_000)
        cluster.wait_until_settled()
        cluster.wait_until_resting()

    costs_us = []
    for n_keys in (N_KEYS, N_MANY_KEYS):
        with Cluster(build) as cluster:
            cluster.client("keep-sessions")
            handle(n_keys, n_keys)
            cpu_us = cluster.cpu_us()
            handle(N_KEY_EVENTS, n_keys)
            costs_us.append((cluster.cpu_us() - cpu_us) / N_KEY_EVENTS)
        yield f"µs for an event among {n_keys:,} keys", costs_us[-1]
    yield "many keys against few keys, times", costs_us[1] / costs_us[0]


def replay(build: Build) -> Figures:
    payloads, n_quiet = orders(build), 1_000
    lines = as_lines("data", payloads)
    with Cluster(build) as cluster:
        cluster.create_topic("busy")
        # The quiet topic ends early, so that none of its events is still in memory.
        for turn in range(3 * n_quiet):
            cluster.publish("busy", lines[turn : turn + 99])
            if turn < n_quiet:
                cluster.publish("bench", [lines[turn]])
        n_bytes = cluster.bytes_read()
        cluster.client("consume", 0, n_quiet)
        cluster.wait_until_settled()
        n_bytes = cluster.bytes_read() - n_bytes
    yield "bytes read per payload byte of a quiet topic", n_bytes / len("".join(payloads[:n_quiet]))


def query(build: Build) -> Figures:
    def duration_ms() -> float:
        began = time.perf_counter()
        cluster.request("GET", "/v1/services/g0", None)
        return (time.perf_counter() - began) * 1e3

    with Cluster(build) as cluster:
        cluster.client("consume", 0, 1)
        alone_ms = statistics.median(duration_ms() for _ in range(200))
        for number in range(N_TOPICS):
            cluster.create_topic(f"topic-{number}")
            cluster.publish(f"topic-{number}", as_lines("data", ["{}"]))
        beside_ms = statistics.median(duration_ms() for _ in range(200))
    yield "query of a group, ms", alone_ms
    yield f"the same beside {N_TOPICS:,} topics, times", beside_ms / alone_ms


def main() -> None:
    workloads = {it.__name__: it for it in (disk, leader, latency, rows, keys, replay, query)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--build", nargs=2, type=Path, action="append", required=True, metavar=Build._fields
    )
    parser.add_argument("--only", nargs="+", choices=workloads, default=list(workloads))
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    builds = [Build(*map(Path.resolve, paths)) for paths in arguments.build]
    for workload in arguments.only:
        figures: dict[str, dict[Build, list[float]]] = defaultdict(lambda: defaultdict(list))
        for build in builds * arguments.rounds:
            for name, value in workloads[workload](build):
                report(name, value)
                figures[name][build].append(value)
        for name, values in figures.items():
            medians = [statistics.median(values[build] or [float("nan")]) for build in builds]
            ratio = f"  ratio {medians[-1] / medians[0]:.2f}" if 1 < len(builds) else ""
            print(f"{name:48}{''.join(f'{it:12,.2f}' for it in medians)}{ratio}", flush=True)


if __name__ == "__main__":
    main()
