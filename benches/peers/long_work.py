"""Measures how soon a cancellation, an urgent event and a timer take effect in each library.

benches/README.md has the set-up and the method. The exit code is 1 if a target is missed.
"""

import argparse
import random
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import tidings
from load import call
from processes import Processes, leave_network, ports, wait_until

HERE = Path(__file__).resolve().parent
PROGRAMS = {
    "python": [sys.executable, HERE / "long_work_program.py"],
    "typescript": ["node", HERE / "long-work.mts"],
}
N_BACKLOG = 2_000
KEYS = [f"k{number}" for number in range(10)]


@dataclass
class Latency:
    name: str
    target_ms: int
    samples_ms: list[float]


def now_ms() -> float:
    return time.time() * 1e3


def task(service: str, kind: str, key: str, delay_ms: int = 0) -> tidings.RawEvent:
    """An event for a service, whose topic has the same name."""
    return tidings.RawEvent(service, f"{kind}.v1", {"key": key, "delay_ms": delay_ms}, key)


class Marks:
    """The file in which the handlers note what happens to a key, and when."""

    def __init__(self, folder: str) -> None:
        self.path = Path(folder, "marks")
        self.path.touch()

    def of(self, what: str) -> dict[str, float]:
        lines = (line.split() for line in self.path.read_text().split("\n")[:-1])
        return {key: float(ms) for kind, key, ms in lines if kind == what}

    def wait_for(self, what: str, key: str) -> float:
        wait_until(lambda: key in self.of(what))
        return self.of(what)[key]


def add_backlog(client: tidings.Client, marks: Marks, service: str) -> None:
    keys = [f"{service}-{number}" for number in range(N_BACKLOG)]
    for first in range(0, N_BACKLOG, 500):
        client.publish_all([task(service, "slow", key) for key in keys[first : first + 500]])
    marks.wait_for("slow", keys[0])


def cancellations(client: tidings.Client, marks: Marks) -> list[Latency]:
    ended = Latency("cancellation to the end of the handler", 1_000, [])
    went_on = Latency("cancellation to the next event of the key", 1_000, [])
    for key in KEYS:
        export = client.publish(task("exports", "export", key))
        client.publish(task("exports", "next", key))
        marks.wait_for("export", key)
        time.sleep(random.random())  # any phase of the heartbeats
        began_ms = now_ms()
        assert client.cancel_event("exports", export).was_running
        ended.samples_ms.append(marks.wait_for("ended", key) - began_ms)
        went_on.samples_ms.append(marks.wait_for("next", key) - began_ms)
    return [ended, went_on]


def urgent_events(client: tidings.Client, marks: Marks) -> list[Latency]:
    add_backlog(client, marks, "mails")
    latency = Latency("publish to an urgent event", 500, [])
    for key in KEYS:
        began_ms = now_ms()
        client.publish(task("mails", "urgent", key))
        latency.samples_ms.append(marks.wait_for("urgent", key) - began_ms)
        time.sleep(random.random() / 5)
    return [latency]


def timers(client: tidings.Client, marks: Marks) -> list[Latency]:
    for number, key in enumerate(KEYS):
        client.publish(task("reminders", "remind", key, delay_ms=2_000 + 230 * number))
    add_backlog(client, marks, "reminders")
    backlog_ms = now_ms()
    samples = [marks.wait_for("timer", key) - marks.wait_for("due", key) for key in KEYS]
    assert backlog_ms < min(marks.of("due").values()), "a timer was due before the backlog"
    return [Latency("due time to a timer", 500, samples)]


def measure(binary: Path, language: str) -> list[Latency]:
    latencies = []
    for case in (cancellations, urgent_events, timers):
        with Processes() as processes:
            port = next(ports)
            server, marks = f"http://127.0.0.1:{port}", Marks(processes.folder)
            processes.spawn(binary, "serve", TIDINGS_HTTP__PORT=port)
            wait_until(lambda port=port: call(port, "/readyz"))
            processes.spawn(*PROGRAMS[language], TIDINGS_CLIENT__SERVER=server)
            with tidings.Client(server=server) as client:
                for service in ("exports", "mails", "reminders"):
                    client.publish(task(service, "slow", service))
                    marks.wait_for("slow", service)
                latencies += case(client, marks)
    return latencies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=Path, help="a release build of the command")
    parser.add_argument("--only", choices=PROGRAMS, nargs="+", default=list(PROGRAMS))
    options, n_missed = parser.parse_args(), 0
    leave_network()
    for language in options.only:
        print(f"\n| {language} | median, ms | slowest, ms | target |\n|---|--:|--:|---|")
        for latency in measure(options.tidings.resolve(), language):
            median, slowest = statistics.median(latency.samples_ms), max(latency.samples_ms)
            is_met = slowest <= latency.target_ms
            n_missed += not is_met
            verdict = f"≤ {latency.target_ms:,}: {'met' if is_met else 'MISSED'}"
            print(f"| {latency.name} | {median:,.0f} | {slowest:,.0f} | {verdict} |", flush=True)
    sys.exit(1 if n_missed else 0)


if __name__ == "__main__":
    main()
