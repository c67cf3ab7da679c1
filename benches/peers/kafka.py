"""Compares tidings with Apache Kafka and Kafka Streams, and a bridge for Avro with one for JSON.

benches/README.md has the set-up and the method. The exit code is 3 if a target is missed.
"""

import argparse
import json
import os
import random
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kafka_bridge import AVRO_ROW, measure_bridges
from orders import N_ORDERS, order
from processes import Process, Processes, leave_network, memory_mib, wait_until
from report import report

HERE = Path(__file__).resolve().parent
KAFKA = HERE.parents[1] / "tests/kafka/kafka.py"
WORKLOADS = ("groups", "counter", "avro")
N_SERVERS = 3
N_PARTITIONS = 6
N_ROUNDS = 3
N_FIRST_EVENTS = 2_000
STEADY_RATE = 1_000
ANSWER_SECONDS_MAX = 240
# The heap and the collector of kafka-server-start.sh.
SERVER_JVM = (
    "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
)
CLIENT_JVM = "-Xmx1g -XX:+UseG1GC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn"

# The least ratio of tidings to Kafka.
TARGETS = {"publish and two groups, events/s": 1.5, "counter, events/s": 1}
# The greatest ratio.
LIMITS = {
    "memory of the three servers, MiB": 0.2,
    "p99 until a count is readable at 1,000/s, ms": 0.25,
    "pause after the kill of a counter, ms": 0.1,
    "pause after the kill of a server, ms": 0.1,
    AVRO_ROW: 1.5,
}

Options = argparse.Namespace
# The rounds of each figure.
Figures = dict[str, list[float]]


def generate_orders() -> list[str]:
    rng = random.Random(0)
    return [order(rng) for _ in range(N_ORDERS)]


class Client:
    """A process that prints `ready`, and then answers each line of numbers with one."""

    def __init__(self, process: Process) -> None:
        self.process = process

    def send(self, *numbers: int) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{' '.join(map(str, numbers))}\n".encode())
        self.process.stdin.flush()

    def next_line(self) -> str:
        assert self.process.stdout
        if not select.select([self.process.stdout], [], [], ANSWER_SECONDS_MAX)[0]:
            sys.exit(f"no answer after {ANSWER_SECONDS_MAX} s from {self.process.args!r}")
        line = self.process.stdout.readline().decode()
        return line or sys.exit(f"{self.process.args!r} has ended; VERBOSE=1 shows why")

    def ask(self, *numbers: int) -> list[int]:
        self.send(*numbers)
        return [int(word) for word in self.next_line().split()]


def when_ready(*processes: Process) -> list[Client]:
    clients = [Client(process) for process in processes]
    for client in clients:
        client.next_line()
    return clients


class Tidings:
    """Three nodes. The clients are instances in Rust with the default settings."""

    def __init__(self, processes: Processes, options: Options) -> None:
        self.processes, self.options = processes, options
        processes.callback(self.run, "down")
        nodes = self.query("up", "--nodes", str(N_SERVERS))
        self.server_pids = [node["pid"] for node in nodes]
        self.addresses = ",".join(it["instances_address"] for it in self.query("status")["nodes"])
        rights = ["--publish=orders", "--publish=counts", "--consume=read-counts=counts"]
        rights += [f"--consume={it}=orders" for it in ("read-first", "read-second", "count")]
        self.secret = self.run("credential", "create", "bench", *rights).strip()

    def run(self, *arguments: str) -> str:
        command = [self.options.tidings, *arguments]
        ended = subprocess.run(command, cwd=self.processes.folder, text=True, capture_output=True)
        return ended.stdout if ended.returncode == 0 else sys.exit(ended.stderr)

    def query(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "-o", "json"))

    def spawn(self, *role: object) -> Process:
        return self.processes.spawn(
            *(self.options.tidings, "bench", "client", *role),
            has_pipes=True,
            TIDINGS_CONNECT=self.addresses,
            TIDINGS_CREDENTIAL=self.secret,
        )

    def publisher(self) -> Process:
        return self.spawn("publish", self.options.orders)

    def reader(self, name: str, topic: str) -> Process:
        return self.spawn(name)

    def counters(self) -> list[Client]:
        return when_ready(self.spawn("count"), self.spawn("count"))

    def server_to_kill(self) -> int:
        """The leader, which is the worst case: all events pass through it."""
        return int(next(node["pid"] for node in self.query("ps") if node["role"] == "leader"))


class Kafka:
    """Three brokers, each of which is also a controller. The clients are in Java."""

    def __init__(self, processes: Processes, options: Options) -> None:
        self.processes, self.options = processes, options
        self.brokers, self.server_pids = serve_kafka(processes, N_SERVERS, options)
        [self.setup] = when_ready(self.spawn("Setup", N_PARTITIONS))

    def spawn(self, program: str, *arguments: object) -> Process:
        java = ["java", *self.options.client_jvm.split(), "-cp", self.options.class_path]
        folder = f"-Djava.io.tmpdir={self.processes.folder}"
        command = [*java, folder, program, self.brokers, *arguments]
        return self.processes.spawn(*command, has_pipes=True)

    def publisher(self) -> Process:
        return self.spawn("Publisher", self.options.orders)

    def reader(self, name: str, topic: str) -> Process:
        return self.spawn("Reader", name, topic)

    def counters(self) -> list[Client]:
        """Returns when the two have shared the partitions."""
        counters = when_ready(*(self.spawn("Counter", self.options.commit_ms) for _ in range(2)))
        wait_until(
            lambda: all(counter.ask(0) == [N_PARTITIONS // 2] for counter in counters),
            ANSWER_SECONDS_MAX,
        )
        return counters

    def server_to_kill(self) -> int:
        """A broker that is not the active controller, which spares Kafka an election."""
        [controller] = self.setup.ask(0)
        return next(pid for number, pid in enumerate(self.server_pids, 1) if number != controller)


System = Tidings | Kafka


def serve_kafka(processes: Processes, n_brokers: int, options: Options) -> tuple[str, list[int]]:
    """Starts brokers, and returns their addresses and the ids of their processes."""
    folder = Path(processes.folder, "kafka")
    create = [sys.executable, KAFKA, "create", folder, f"--brokers={n_brokers}"]
    brokers = subprocess.check_output(create, text=True).strip()
    servers = [
        processes.spawn(
            sys.executable, KAFKA, "serve", folder, number, KAFKA_JVM_OPTIONS=options.server_jvm
        )
        for number in range(1, n_brokers + 1)
    ]
    return brokers, [server.pid for server in servers]


@dataclass
class Round:
    events_per_second: float
    p99_ms: float
    longest_ms: float


class Load:
    """A publisher, and the readers at which its events or their counts arrive."""

    def __init__(self, system: System, topic: str, reader_names: list[str]) -> None:
        readers = [system.reader(name, topic) for name in reader_names]
        self.publisher, *self.readers = when_ready(system.publisher(), *readers)
        self.reads_counts = topic == "counts"
        self.n_published = 0

    def run(self, n_events: int, rate: int, meanwhile: Callable[[], None] = lambda: None) -> Round:
        """The time runs until each reader has each event. The rate 0 means no limit."""
        self.publisher.send(n_events, rate)
        meanwhile()
        began_us = int(self.publisher.next_line())
        self.n_published += n_events
        reports = [reader.ask(self.n_published) for reader in self.readers]
        ended_us, p99_us, longest_us, total = map(max, zip(*reports, strict=True))
        if self.reads_counts and total != self.n_published:
            sys.exit(f"{self.n_published:,} events were published, but the counts have {total:,}")
        return Round(n_events * 1e6 / (ended_us - began_us), p99_us / 1e3, longest_us / 1e3)

    def highest_rates(self, options: Options) -> list[float]:
        """The rounds after the warm-up. Each round is sized by the rate before it."""
        warm_at = time.monotonic() + options.warm_up
        n_events, warm_up, rates = N_FIRST_EVENTS, [], []
        while len(rates) < N_ROUNDS:
            is_warm = time.monotonic() > warm_at
            rate = self.run(n_events, 0).events_per_second
            (rates if is_warm else warm_up).append(round(rate))
            n_events = max(N_FIRST_EVENTS, int(rate * options.seconds))
        note(f"events/s in the warm-up: {warm_up}, and then: {rates}")
        return rates

    def steady_p99_ms(self, options: Options) -> list[float]:
        # The first round takes the rest of the heavy load, and compiles the code for small batches.
        n_events = int(STEADY_RATE * options.seconds)
        first, *times = (
            round(self.run(n_events, STEADY_RATE).p99_ms, 1) for _ in range(1 + N_ROUNDS)
        )
        note(f"p99 in ms in the warm-up: {first}, and then: {times}")
        return times

    def pause_ms(self, pid: int, options: Options) -> float:
        """The longest time that an event of a steady load takes, when this process is killed."""

        def kill() -> None:
            time.sleep(options.seconds / 2)
            os.kill(pid, signal.SIGKILL)

        return self.run(int(3 * STEADY_RATE * options.seconds), STEADY_RATE, kill).longest_ms


def measure_groups(system: System, options: Options) -> Figures:
    rates = Load(system, "orders", ["read-first", "read-second"]).highest_rates(options)
    memory = sum(memory_mib(pid, "VmHWM") for pid in system.server_pids)
    return {"publish and two groups, events/s": rates, "memory of the three servers, MiB": [memory]}


def measure_counter(system: System, options: Options) -> Figures:
    load = Load(system, "counts", ["read-counts"])
    counter, _ = system.counters()
    return {
        "counter, events/s": load.highest_rates(options),
        "p99 until a count is readable at 1,000/s, ms": load.steady_p99_ms(options),
        "pause after the kill of a counter, ms": [load.pause_ms(counter.process.pid, options)],
        "pause after the kill of a server, ms": [load.pause_ms(system.server_to_kill(), options)],
    }


def note(text: str) -> None:
    print(f"    {text}", file=sys.stderr, flush=True)


def print_table(columns: str, ours: Figures, theirs: Figures) -> int:
    """Returns the number of missed targets."""
    print(f"\n| | {columns} | ratio | target |\n|---|--:|--:|--:|---|")
    n_missed = 0
    for row in ours:
        figure = statistics.median(ours[row])
        their_figure = statistics.median(theirs[row])
        ratio = figure / their_figure
        is_met = ratio >= TARGETS[row] if row in TARGETS else ratio <= LIMITS[row]
        target = f"≥ {TARGETS[row]}" if row in TARGETS else f"≤ {LIMITS[row]}"
        verdict = f"{target}: {'met' if is_met else 'MISSED'}"
        print(f"| {row} | {figure:,.1f} | {their_figure:,.1f} | {ratio:.2f} | {verdict} |")
        n_missed += not is_met
    print(flush=True)
    return n_missed


def compare(peer: str, measure: Callable[[System, Options], Figures], options: Options) -> int:
    figures = []
    for name, system in (("tidings", Tidings), (peer, Kafka)):
        note(name)
        with Processes() as processes:
            figures.append(measure(system(processes, options), options))
        for row, rounds in figures[-1].items():
            for value in rounds:
                report(f"{name}: {row}", value)
        # The next system must not pay for the writes that this one has left to the kernel.
        os.sync()
    return print_table(f"tidings | {peer}", *figures)


def compare_formats(orders: list[str], options: Options) -> int:
    with Processes() as processes:
        brokers, _ = serve_kafka(processes, 1, options)
        avro_us, json_us = measure_bridges(options.tidings, brokers, orders, options.seconds)
    return print_table("Avro | JSON", {AVRO_ROW: [avro_us]}, {AVRO_ROW: [json_us]})


def build_java(folder: str) -> str:
    """Downloads Kafka, compiles the clients into the folder, and returns their class path."""
    subprocess.run([sys.executable, KAFKA, "fetch"], stdout=subprocess.DEVNULL, check=True)
    fetch = [sys.executable, KAFKA, "fetch", HERE / "kafka/streams.xml"]
    jars = subprocess.check_output(fetch, text=True).strip()
    subprocess.run(["javac", "-cp", jars, "-d", folder, *HERE.glob("kafka/*.java")], check=True)
    return f"{folder}:{jars}"


def parse_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a release build with Kafka's client")
    parser.add_argument("--only", choices=WORKLOADS, nargs="+", default=WORKLOADS)
    parser.add_argument("--seconds", type=float, default=5, help="of each round")
    parser.add_argument("--warm-up", type=float, help="in seconds; by default twenty rounds")
    parser.add_argument("--commit-ms", type=int, default=100, help="of Kafka Streams")
    parser.add_argument("--server-jvm", default=SERVER_JVM, help="the options of Kafka's brokers")
    parser.add_argument("--client-jvm", default=CLIENT_JVM, help="the options of Kafka's clients")
    options = parser.parse_args()
    if options.warm_up is None:
        options.warm_up = 20 * options.seconds
    return options


def main() -> None:
    options, orders, n_missed = parse_options(), generate_orders(), 0
    # The servers would outlive this program, so a signal must unwind the stack.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    with tempfile.TemporaryDirectory(prefix="compare-") as folder:
        options.class_path = build_java(folder)
        options.orders = Path(folder, "orders.ndjson")
        options.orders.write_text("\n".join(orders))
        leave_network()
        if "groups" in options.only:
            n_missed += compare("Kafka", measure_groups, options)
        if "counter" in options.only:
            n_missed += compare("Kafka Streams", measure_counter, options)
        if "avro" in options.only:
            n_missed += compare_formats(orders, options)
    sys.exit(3 if n_missed else 0)


if __name__ == "__main__":
    main()
