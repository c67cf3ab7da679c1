"""Measures what cells cost beside one plain node, and how the work divides among 4 and 8 of them.

benches/README.md has the set-up and the method. The exit code is 3 if a target is missed.
"""

import argparse
import contextlib
import functools
import http.client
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
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from peers.orders import N_ORDERS, order
from peers.report import report

KAFKA = Path(__file__).resolve().parents[1] / "tests/kafka/kafka.py"
KAFKA_JVM = "-Xms1g -Xmx1g -XX:+UseG1GC"
N_EVENTS = 300_000
N_PARTITIONS = 24
N_CONNECTIONS = 4
BATCH_EVENTS = 500
SINGLES_PER_SECOND = 50
N_SINGLES = 750
# So many further events come first. They warm up the caches, and the compiler of Kafka.
WARM_UP_SHARE = 0.2
FEW_KEYS = 5_000
MANY_KEYS = 1_000_000
WAIT_SECONDS_MAX = 180
TYPE = "bench.sample.v1"
GROUP = "/v1/services/bench-counter"
EVENTS = "/v1/topics/bench/events"


class Load(NamedTuple):
    n_keys: int
    is_single: bool = False

    def __str__(self) -> str:
        keys = "one key" if self.n_keys == 1 else f"{self.n_keys:,} keys"
        return f"{keys}, single events at {SINGLES_PER_SECOND}/s" if self.is_single else keys


class Layout(NamedTuple):
    """No cells mean one plain node."""

    n_cells: int = 0
    broker: str = ""

    def __str__(self) -> str:
        return f"{self.n_cells} cells, {self.broker}" if self.n_cells else "one plain node"


class Result(NamedTuple):
    """CPU times are microseconds for each event."""

    nodes_us: list[float]
    broker_us: float
    per_second: float


class Figure(NamedTuple):
    """A ratio to one plain node with the same load. Without bounds, it is only reported."""

    name: str
    of: Callable[[Result], float]
    load: Load
    layout: Layout
    at_most: float | None = None
    at_least: float | None = None

    def target(self) -> str:
        if self.at_most:
            return f"at most {self.at_most}"
        return f"at least {self.at_least}" if self.at_least else ""

    def is_met(self, ratio: float) -> bool:
        return (self.at_least or ratio) <= ratio <= (self.at_most or ratio)


def all_cpu(result: Result) -> float:
    return sum(result.nodes_us) + result.broker_us


def busiest_cpu(result: Result) -> float:
    return max(result.nodes_us)


def rate(result: Result) -> float:
    return result.per_second


FEW, MANY, BUSY = Load(FEW_KEYS), Load(MANY_KEYS), Load(1)
NATS, THREE_NATS, ONE_KAFKA = "NATS", "NATS with three replicas", "Kafka"
TWO = Layout(2, NATS)
ROWS = {
    "cpu": [Figure("all CPU", all_cpu, it, TWO, at_most=2.5) for it in (FEW, MANY)],
    "single": [
        Figure("all CPU", all_cpu, Load(it, is_single=True), TWO, at_most=2.5)
        for it in (FEW_KEYS, MANY_KEYS)
    ],
    "rate": [Figure("rate", rate, it, TWO, at_least=0.33) for it in (FEW, MANY)],
    "busy": [Figure("rate", rate, BUSY, TWO, at_least=0.5)],
    "busiest": [
        Figure("CPU of the busiest cell", busiest_cpu, MANY, Layout(4, NATS), at_most=0.6),
        Figure("CPU of the busiest cell", busiest_cpu, MANY, Layout(8, NATS), at_most=0.33),
    ],
    "replicas": [Figure("all CPU", all_cpu, it, Layout(2, THREE_NATS)) for it in (FEW, MANY)],
    "kafka": [Figure("all CPU", all_cpu, it, Layout(2, ONE_KAFKA)) for it in (FEW, MANY)],
}


class Request(NamedTuple):
    keys: list[str]
    body: bytes


@functools.cache
def generate(load: Load, n_events: int) -> list[Request]:
    rng = random.Random(0)
    orders = [order(rng) for _ in range(N_ORDERS)]
    size = 1 if load.is_single else BATCH_EVENTS
    requests = []
    for first in range(0, n_events, size):
        keys = [str(rng.randrange(load.n_keys)) for _ in range(size)]
        lines = (
            f'{{"type":"{TYPE}","key":"{key}","data":{orders[number % N_ORDERS]}}}'
            for number, key in enumerate(keys, first)
        )
        requests.append(Request(keys, "\n".join(lines).encode()))
    return requests


def wait_until(is_done: Callable[[], bool]) -> None:
    end = time.monotonic() + WAIT_SECONDS_MAX
    while not is_done():
        if time.monotonic() > end:
            sys.exit(f"not done after {WAIT_SECONDS_MAX} s; VERBOSE=1 shows the logs")
        time.sleep(0.05)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


class Server:
    """A process with a folder and a port, which ends with the stack."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cells-")))
        self.port = free_port()

    def start(self, command: list[object], variables: dict[str, str]) -> None:
        output = sys.stderr if os.getenv("VERBOSE") else subprocess.DEVNULL
        self.process = subprocess.Popen(
            list(map(str, command)),
            env=os.environ | variables,
            cwd=self.folder,
            stdout=output,
            stderr=output,
        )
        self.stack.callback(self.process.wait)
        self.stack.callback(self.process.kill)
        wait_until(self.is_ready)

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


class Broker(NamedTuple):
    servers: list[Server]
    url: str


def start_nats(stack: contextlib.ExitStack, n_servers: int) -> Broker:
    servers = [Server(stack) for _ in range(n_servers)]
    route_ports = [free_port() for _ in servers]
    routes = [f"nats://127.0.0.1:{it}" for it in route_ports]
    for server, route_port in zip(servers, route_ports):
        lines = [
            f"server_name: s{server.port}",
            'jetstream { store_dir: ".", sync_interval: always }',
        ]
        if n_servers > 1:
            listen = f'"127.0.0.1:{route_port}"'
            lines.append(
                f"cluster {{ name: bench, listen: {listen}, routes: {json.dumps(routes)} }}"
            )
        (server.folder / "server.conf").write_text("\n".join(lines))
        server.start(["nats-server", "-a", "127.0.0.1", "-p", server.port, "-c", "server.conf"], {})
    return Broker(servers, ",".join(f"nats://127.0.0.1:{it.port}" for it in servers))


def start_kafka(stack: contextlib.ExitStack) -> Broker:
    server = Server(stack)
    folder = server.folder / "kafka"
    address = subprocess.check_output([sys.executable, KAFKA, "create", folder], text=True).strip()
    server.port = int(address.rpartition(":")[2])
    server.start([sys.executable, KAFKA, "serve", folder, 1], {"KAFKA_JVM_OPTIONS": KAFKA_JVM})
    return Broker([server], f"kafka://{address}")


class Node(Server):
    """Runs the counter, with these settings."""

    def __init__(
        self, stack: contextlib.ExitStack, binary: Path, settings: dict[str, object]
    ) -> None:
        super().__init__(stack)
        settings = settings | {"HTTP__PORT": self.port, "NODE__DATA_DIR": self.folder / "data"}
        variables = {f"TIDINGS_{name}": str(value) for name, value in settings.items()}
        self.start([binary, "bench", "member", "--stateful"], variables)

    def probe(self) -> None:
        self.get(GROUP)

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)

    def get(self, path: str) -> Any:
        with contextlib.closing(self.connect()) as connection:
            connection.request("GET", path)
            return json.loads(read_response(connection))

    def has_handled(self, n_stored: int) -> bool:
        return self.get("/v1/topics/bench")["end"] >= n_stored and not self.get(GROUP)["lag"]

    def has_sent(self) -> bool:
        cell = self.get("/v1/status").get("cell")
        # This is known once the cell reads its channels.
        return not cell or (cell["unsent"] == 0 and cell["unread"] is not None)

    def counts(self) -> dict[str, int]:
        counts, query = {}, {"limit": 1_000, "this_cell": "true"}
        while True:
            page = self.get(f"{GROUP}/state/keys?{urllib.parse.urlencode(query)}")
            counts |= {it["key"]: it["state"] for it in page["keys"]}
            if not page["cursor"]:
                return counts
            query["cursor"] = page["cursor"]


def read_response(connection: http.client.HTTPConnection) -> bytes:
    response = connection.getresponse()
    body = response.read()
    if response.status >= 300:
        raise OSError(f"status {response.status}: {body.decode()}")
    return body


def fnv1a(key: bytes) -> int:
    """The hash by which cells choose partitions at NATS."""
    digest = 0x811C9DC5
    for byte in key:
        digest = (digest ^ byte) * 0x01000193 & 0xFFFFFFFF
    return digest


def murmur2(key: bytes) -> int:
    """The hash by which cells choose partitions at Kafka."""

    def scramble(number: int) -> int:
        return number * 0x5BD1E995 & 0xFFFFFFFF

    digest, n_whole = 0x9747B28C ^ len(key), len(key) // 4 * 4
    for at in range(0, n_whole, 4):
        word = scramble(int.from_bytes(key[at : at + 4], "little"))
        digest = scramble(digest) ^ scramble(word ^ word >> 24)
    if n_whole < len(key):
        digest = scramble(digest ^ int.from_bytes(key[n_whole:], "little"))
    digest = scramble(digest ^ digest >> 13)
    return (digest ^ digest >> 15) & 0x7FFFFFFF


class System:
    """The processes of one run, and the counts that its nodes must have."""

    def __init__(self, stack: contextlib.ExitStack, binary: Path, layout: Layout) -> None:
        self.hash = murmur2 if layout.broker == ONE_KAFKA else fnv1a
        if layout.n_cells:
            n_servers = 3 if layout.broker == THREE_NATS else 1
            is_kafka = layout.broker == ONE_KAFKA
            self.broker = start_kafka(stack) if is_kafka else start_nats(stack, n_servers)
            shared = {"CELL__URL": self.broker.url, "CELL__FOUNDERS": layout.n_cells}
            shared |= {"CELL__TOPICS": "bench", "CELL__PARTITIONS": N_PARTITIONS}
            shared |= {"CELL__REPLICAS": n_servers}
            numbers = range(1, layout.n_cells + 1)
            self.nodes = [Node(stack, binary, shared | {"CELL__NUMBER": it}) for it in numbers]
        else:
            self.broker = Broker([], "")
            self.nodes = [Node(stack, binary, {})]
        wait_until(lambda: all(map(Node.has_sent, self.nodes)))
        self.expected = [Counter[str]() for _ in self.nodes]
        self.n_stored = [0 for _ in self.nodes]

    def run(self, requests: list[Request], is_paced: bool) -> Result:
        """Sends the requests to the nodes in turn, and waits until their events are handled."""
        for turn, request in enumerate(requests):
            self.expect(turn % len(self.nodes), request.keys)
        processes = [*self.nodes, *self.broker.servers]
        before = [it.cpu_seconds() for it in processes]
        began = time.monotonic()
        with ThreadPoolExecutor(N_CONNECTIONS) as pool:
            publish = functools.partial(self.publish, requests, began if is_paced else None)
            list(pool.map(publish, range(N_CONNECTIONS)))
        for node, n_stored in zip(self.nodes, self.n_stored):
            wait_until(functools.partial(node.has_handled, n_stored))
        seconds = time.monotonic() - began
        wait_until(lambda: all(map(Node.has_sent, self.nodes)))
        n_events = sum(len(it.keys) for it in requests)
        cpu_us = [(it.cpu_seconds() - old) * 1e6 / n_events for it, old in zip(processes, before)]
        n_nodes = len(self.nodes)
        return Result(cpu_us[:n_nodes], sum(cpu_us[n_nodes:]), n_events / seconds)

    def expect(self, receiver: int, keys: list[str]) -> None:
        """An event is stored where it is published, and again in another cell that owns it."""
        self.n_stored[receiver] += len(keys)
        for key in keys:
            owner = self.hash(key.encode()) % N_PARTITIONS % len(self.nodes)
            self.expected[owner][key] += 1
            self.n_stored[owner] += owner != receiver

    def publish(self, requests: list[Request], paced_from: float | None, first: int) -> None:
        connections = [node.connect() for node in self.nodes]
        for turn in range(first, len(requests), N_CONNECTIONS):
            if paced_from:
                time.sleep(max(0, paced_from + turn / SINGLES_PER_SECOND - time.monotonic()))
            connection = connections[turn % len(connections)]
            headers = {"content-type": "application/x-ndjson"}
            connection.request("POST", EVENTS, requests[turn].body, headers)
            read_response(connection)
        for connection in connections:
            connection.close()

    def check_counts(self) -> None:
        for node, expected in zip(self.nodes, self.expected):
            if (counts := node.counts()) != expected:
                sys.exit(f"wrong counts: {sum(counts.values()):,} of {expected.total():,} events")


@functools.cache
def measure(binary: Path, load: Load, layout: Layout, n_events: int) -> Result:
    """Prints one line of the first table."""
    n_measured = min(n_events, N_SINGLES) if load.is_single else n_events
    requests = generate(load, round(n_measured * (1 + WARM_UP_SHARE)))
    n_warm = round(len(requests) * WARM_UP_SHARE / (1 + WARM_UP_SHARE))
    with contextlib.ExitStack() as stack:
        system = System(stack, binary, layout)
        system.run(requests[:n_warm], load.is_single)
        result = system.run(requests[n_warm:], load.is_single)
        system.check_counts()
    report(f"{load}, {layout}: each node, µs", sum(result.nodes_us) / len(result.nodes_us))
    report(f"{load}, {layout}: broker, µs", result.broker_us)
    nodes = " + ".join(f"{it:,.1f}" for it in result.nodes_us)
    figures = f"{nodes} | {result.broker_us:,.1f} | {all_cpu(result):,.1f} | {rate(result):,.0f}"
    print(f"| {load} | {layout} | {figures} |", flush=True)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build with NATS and Kafka")
    parser.add_argument("--events", type=int, default=N_EVENTS, help="for each run; at least 5000")
    parser.add_argument("--only", action="append", choices=ROWS, help="can be repeated")
    parser.add_argument("--keys", type=int, help="only the loads with so many keys")
    args = parser.parse_args()
    # The servers would outlive this program, so a signal must unwind the stack.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    print("| load | processes | nodes, µs/event | broker, µs/event | all | events/s |")
    print("|---|---|--:|--:|--:|--:|")
    ratios = {}
    for figure in (it for row in args.only or ROWS for it in ROWS[row]):
        if args.keys not in (None, figure.load.n_keys):
            continue
        plain = measure(args.binary.resolve(), figure.load, Layout(), args.events)
        cells = measure(args.binary.resolve(), figure.load, figure.layout, args.events)
        ratios[figure] = figure.of(cells) / figure.of(plain)

    print("\nAll counts add up.\n\n| against one plain node | load | processes | ratio | target |")
    print("|---|---|---|--:|---|")
    for figure, ratio in ratios.items():
        target = figure.target() + ("" if figure.is_met(ratio) else ": missed")
        print(f"| {figure.name} | {figure.load} | {figure.layout} | {ratio:.2f} | {target} |")
    if not all(figure.is_met(ratio) for figure, ratio in ratios.items()):
        sys.exit(3)


if __name__ == "__main__":
    main()
