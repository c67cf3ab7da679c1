"""Compares tidings with Apache Kafka and Kafka Streams, and a bridge for Avro with one for JSON.

benches/README.md has the set-up and the method. The exit code is 3 if a target is missed.
"""

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from kafka_bridge import AVRO_ROW, measure_bridges
from order_load import (
    ANSWER_SECONDS_MAX,
    N_SERVERS,
    Client,
    Load,
    Options,
    Tidings,
    generate_orders,
    note,
    when_ready,
)
from processes import (
    Process,
    Processes,
    cpu_us,
    leave_network,
    memory_mib,
    proportional_mib,
    wait_until,
)
from report import report

HERE = Path(__file__).resolve().parent
KAFKA = HERE.parents[1] / "tests/kafka/kafka.py"
WORKLOADS = ("groups", "counter", "avro")
N_PARTITIONS = 6
# The heap and the collector of kafka-server-start.sh.
SERVER_JVM = (
    "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
)
CLIENT_JVM = "-Xmx1g -XX:+UseG1GC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn"

# The least ratio of tidings to Kafka.
TARGETS = {"publish and two groups, events/s": 1, "counter, events/s": 1}
# The greatest ratio.
LIMITS = {
    "memory of the three servers, MiB": 0.2,
    "their proportional set size, MiB": 0.2,
    "p99 until a count is readable at 1,000/s, ms": 0.25,
    "pause after the kill of a counter, ms": 0.1,
    "pause after the kill of a server, ms": 0.1,
    AVRO_ROW: 1.5,
}

# The rounds of each figure.
Figures = dict[str, list[float]]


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
    if options.sync:
        create.append("log.flush.interval.messages=1")
    brokers = subprocess.check_output(create, text=True).strip()
    servers = [
        processes.spawn(
            sys.executable, KAFKA, "serve", folder, number, KAFKA_JVM_OPTIONS=options.server_jvm
        )
        for number in range(1, n_brokers + 1)
    ]
    return brokers, [server.pid for server in servers]


def note_cpu(load: Load, n_events: int, **roles: list[int]) -> None:
    """Runs one more round, and prints the CPU time of each role for one event."""
    roles["publisher"] = [load.publisher.process.pid]
    roles["readers"] = [reader.process.pid for reader in load.readers]
    before_us = {role: sum(map(cpu_us, pids)) for role, pids in roles.items()}
    load.run(n_events, 0)
    used_us = {role: sum(map(cpu_us, pids)) - before_us[role] for role, pids in roles.items()}
    costs = [f"{role} {used / n_events:.1f}" for role, used in used_us.items()]
    note(f"CPU time for an event, µs: {', '.join(costs)}")


def measure_groups(system: System, options: Options) -> Figures:
    load = Load(system, "orders", ["read-first", "read-second"])
    rates = load.highest_rates(options)
    pids = system.server_pids
    note_cpu(load, int(rates[-1] * options.seconds), servers=pids)
    return {
        "publish and two groups, events/s": rates,
        "memory of the three servers, MiB": [sum(memory_mib(pid, "VmHWM") for pid in pids)],
        "their proportional set size, MiB": [sum(proportional_mib(pid, "Pss") for pid in pids)],
    }


def measure_counter(system: System, options: Options) -> Figures:
    load = Load(system, "counts", ["read-counts"])
    pids = [counter.process.pid for counter in system.counters()]
    rates = load.highest_rates(options)
    note_cpu(load, int(rates[-1] * options.seconds), servers=system.server_pids, counters=pids)
    cpu_before = {pid: cpu_us(pid) for pid in pids}
    p99s_ms = load.steady_p99_ms(options)
    # One counter may get all of a light load, and killing the other would pause nothing.
    cpu_used = {pid: round(cpu_us(pid) - cpu_before[pid]) for pid in pids}
    note(f"CPU time of the counters under the steady load, µs: {list(cpu_used.values())}")
    busiest = max(pids, key=lambda pid: cpu_used[pid])
    return {
        "counter, events/s": rates,
        "p99 until a count is readable at 1,000/s, ms": p99s_ms,
        "pause after the kill of a counter, ms": [load.pause_ms(busiest, options)],
        "pause after the kill of a server, ms": [load.pause_ms(system.server_to_kill(), options)],
    }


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
    parser.add_argument("--sync", action="store_true", help="let Kafka sync each write to disk")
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
