"""Measures how CPU time, log and rows divide among 1, 2 and 4 cells on NATS.

benches/README.md has the set-up and the method. The exit code is 1 if a target is missed.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import nats
from costs import N_EVENTS, wait_until
from memory import WITHOUT_PROXY
from peers.orders import N_ORDERS, order

N_KEYS = 100_000
N_PARTITIONS = 12
BATCH_EVENTS = 500
RATIO_MAX = 1.15
TYPE = "bench.sample.v1"
GROUP = "/v1/groups/bench-counter"


class Event(NamedTuple):
    key: str
    partition: int
    order: str


class Cost(NamedTuple):
    cpu_seconds: float
    log_mb: float
    n_rows: int


def partition_of(key: str) -> int:
    """Uses FNV-1a with 32 bits."""
    digest = 0x811C9DC5
    for byte in key.encode():
        digest = (digest ^ byte) * 0x01000193 & 0xFFFFFFFF
    return digest % N_PARTITIONS


def generate(n_events: int) -> list[Event]:
    rng = random.Random(0)
    orders = [order(rng) for _ in range(N_ORDERS)]
    keys = [(key, partition_of(key)) for key in map(str, rng.sample(range(N_KEYS), N_KEYS))]
    return [Event(*keys[it % N_KEYS], orders[it % N_ORDERS]) for it in range(n_events)]


class Server:
    """A process with a folder and a port, which ends with the stack."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cells-")))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]

    def start(self, command: list[object], variables: dict[str, str]) -> None:
        self.process = subprocess.Popen(
            list(map(str, command)),
            env=os.environ | variables,
            cwd=self.folder,
            stderr=None if os.getenv("VERBOSE") else subprocess.DEVNULL,
        )
        self.stack.callback(self.process.wait)
        self.stack.callback(self.process.kill)
        wait_until(self.is_ready, 30)

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            sys.exit("a server has ended; VERBOSE=1 shows why")
        with contextlib.suppress(OSError):
            self.probe()
            return True
        return False

    def probe(self) -> None:
        socket.create_connection(("127.0.0.1", self.port)).close()

    def cpu_seconds(self) -> float:
        """The id of the clock is the result of `clock_getcpuclockid`."""
        return time.clock_gettime(~self.process.pid << 3 | 2)


class Broker(Server):
    def __init__(self, stack: contextlib.ExitStack) -> None:
        super().__init__(stack)
        self.url = f"nats://127.0.0.1:{self.port}"
        self.start(["nats-server", "-a", "127.0.0.1", "-p", self.port, "-js", "-sd", "."], {})

    async def publish(self, events: list[Event]) -> None:
        """Waits for one confirmation in each batch."""
        client = await nats.connect(self.url)
        stream, headers = client.jetstream(timeout=30), {"ce-type": TYPE}
        for number, (key, partition, data) in enumerate(events, 1):
            sender = client if number % BATCH_EVENTS and number < len(events) else stream
            await sender.publish(f"bench.{partition}.{key}", data.encode(), headers=headers)
        await client.close()


class Node(Server):
    """Runs the counter, as a cell if there is a broker."""

    def __init__(
        self, stack: contextlib.ExitStack, binary: Path, broker: Broker | None, cell: str
    ) -> None:
        super().__init__(stack)
        self.binary, self.url = binary, f"http://127.0.0.1:{self.port}"
        settings = {"HTTP__PORT": self.port, "NODE__DATA_DIR": self.folder / "data"}
        if broker:
            number, count = cell.split("/")
            settings |= {"CELL__NUMBER": number, "CELL__COUNT": count, "CELL__URL": broker.url}
            settings |= {"CELL__TOPICS": "bench", "CELL__PARTITIONS": N_PARTITIONS}
        variables = {f"TIDINGS_{name}": str(value) for name, value in settings.items()}
        self.start([binary, "bench", "member", "--stateful"], variables)
        if broker:
            # The lag is known once the stream exists.
            wait_until(lambda: self.request("/v1/status")["cell"]["lag"] == 0, 30)

    def probe(self) -> None:
        self.request(GROUP)

    def request(self, path: str, lines: bytes | None = None) -> Any:
        headers = {"content-type": "application/x-ndjson"} if lines else {}
        request = urllib.request.Request(self.url + path, lines, headers)
        with WITHOUT_PROXY.open(request, timeout=60) as response:
            return response.read() if lines else json.load(response)

    def publish(self, events: list[Event]) -> None:
        lines = (f'{{"type":"{TYPE}","key":"{it.key}","data":{it.order}}}' for it in events)
        self.request("/v1/topics/bench/events", "\n".join(lines).encode())

    def switch_reader(self, verb: str) -> None:
        command = [self.binary, "--server", self.url, "-o", "none", "bridge", verb, "cell.bench"]
        subprocess.run(command, cwd=self.folder, check=True)

    def is_done(self, n_stored: int) -> bool:
        if self.request("/v1/topics/bench")["end"] < n_stored or self.request(GROUP)["lag"]:
            return False
        cell = self.request("/v1/status").get("cell")
        return not cell or cell["unsent"] == cell["lag"] == 0

    def log_mb(self) -> float:
        """A segment is allocated in advance, and ends with zeros."""
        segments = self.folder.glob("data/log/*")
        return sum(len(it.read_bytes().rstrip(b"\0")) for it in segments) / 1e6

    def counts(self) -> dict[str, int]:
        counts, query = {}, {"limit": 1_000}
        while True:
            page = self.request(f"{GROUP}/state/keys?{urllib.parse.urlencode(query)}")
            counts |= {it["key"]: it["state"] for it in page["keys"]}
            if not page["cursor"]:
                return counts
            query["cursor"] = page["cursor"]


def measure(binary: Path, events: list[Event], n_cells: int, way: str) -> tuple[list[Cost], float]:
    """The cost of each node, and the CPU time of the broker. No cells mean a plain cluster."""
    n_nodes = max(n_cells, 1)
    owned = [Counter(it.key for it in events if it.partition % n_nodes == n) for n in range(n_nodes)]
    n_stored = [counts.total() for counts in owned]
    with contextlib.ExitStack() as stack:
        broker = Broker(stack) if n_cells else None
        nodes = [Node(stack, binary, broker, f"{n + 1}/{n_cells}") for n in range(n_nodes)]
        paused = nodes if way == "backlog" else []
        for node in paused:
            node.switch_reader("pause")
        before = {it: it.cpu_seconds() for it in [*nodes, broker] if it}
        if way == "http":
            for turn, start in enumerate(range(0, len(events), BATCH_EVENTS)):
                idx, batch = turn % n_nodes, events[start : start + BATCH_EVENTS]
                nodes[idx].publish(batch)
                n_stored[idx] += sum(it.partition % n_nodes != idx for it in batch)
        else:
            asyncio.run(broker.publish(events))
        for node in paused:
            node.switch_reader("resume")
        wait_until(lambda: all(map(Node.is_done, nodes, n_stored)), 120)
        cpu = {it: it.cpu_seconds() - seconds for it, seconds in before.items()}
        costs = []
        for node, expected in zip(nodes, owned):
            if (counts := node.counts()) != expected:
                sys.exit(f"wrong counts: {sum(counts.values()):,} of {expected.total():,} events")
            costs.append(Cost(cpu[node], node.log_mb(), len(counts)))
        return costs, cpu.get(broker, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build with the feature `nats`")
    parser.add_argument("--events", type=int, default=N_EVENTS)
    parser.add_argument("--live", action="store_true", help="read while the client publishes")
    args = parser.parse_args()
    # The servers would outlive this program, so a signal must unwind the stack.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    events, single, worst = generate(args.events), None, 0.0
    runs = [(n_cells, "live" if args.live else "backlog") for n_cells in (1, 2, 4)]
    print("| published to | node | CPU, s | log, MB | rows | broker's CPU, s | all CPU, µs/event |")
    print("|---|---|--:|--:|--:|--:|--:|")
    for n_cells, way in [*runs, (0, "http"), (2, "http")]:
        costs, broker_seconds = measure(args.binary.resolve(), events, n_cells, way)
        single = single or costs[0]
        all_us = (broker_seconds + sum(it.cpu_seconds for it in costs)) * 1e6 / len(events)
        for number, cost in enumerate(costs, 1):
            ratios = [own * len(costs) / whole for own, whole in zip(cost, single)]
            worst = worst if way == "http" else max(worst, *ratios)
            row = ["HTTP" if way == "http" else "NATS"]
            row += [f"cell {number}/{n_cells}" if n_cells else "plain cluster"]
            row += [f"{round(own, 2):,} ({ratio:.2f})" for own, ratio in zip(cost, ratios)]
            row += [f"{broker_seconds:.2f}", f"{all_us:.1f}"] if number == 1 else ["", ""]
            print("|", " | ".join(row), "|", flush=True)
    print(f"\nAll counts add up. The largest ratio from NATS is {worst:.2f}.")
    if RATIO_MAX < worst:
        sys.exit(f"the target is at most {RATIO_MAX}")


if __name__ == "__main__":
    main()
