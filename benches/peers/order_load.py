"""A load of generated orders on three servers, from a publisher to readers in other processes."""

import argparse
import json
import os
import random
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from orders import N_ORDERS, order
from processes import Process, Processes

N_SERVERS = 3
N_ROUNDS = 3
N_FIRST_EVENTS = 2_000
STEADY_RATE = 1_000
ANSWER_SECONDS_MAX = 240

Options = argparse.Namespace


class Clients(Protocol):
    """Starts the clients of a system."""

    def publisher(self) -> Process: ...

    def reader(self, name: str, topic: str) -> Process: ...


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
    """A new cluster. The clients are instances in Rust with the default settings."""

    def __init__(self, processes: Processes, options: Options, n_nodes: int = N_SERVERS) -> None:
        self.processes, self.options = processes, options
        processes.callback(self.run, "down")
        nodes = self.query("up", "--nodes", str(n_nodes))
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


@dataclass
class Round:
    events_per_second: float
    p99_ms: float
    longest_ms: float


class Load:
    """A publisher, and the readers at which its events or their counts arrive."""

    def __init__(self, system: Clients, topic: str, reader_names: list[str]) -> None:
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


def note(text: str) -> None:
    print(f"    {text}", file=sys.stderr, flush=True)
