"""Runs three nodes under kills, deploys and backups, while Prometheus evaluates our alert rules.

benches/README.md has the method. The exit code is 1 if a check fails.
"""

import argparse
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tidings
from load import call
from processes import Process, Processes, leave_network, memory_mib, wait_until

ALERTS = Path(__file__).resolve().parents[2] / "cluster-config/prometheus/alerts.yml"
ADDRESSES = [f"127.0.0.1:{port}" for port in (7270, 7280, 7290)]
SERVERS = ",".join(f"http://{address}" for address in ADDRESSES)
PROMETHEUS_PORT = 9090
BATCHES_PER_SECOND = 10
N_CUSTOMERS = 5_000
FAULT_SECONDS = 10
# How much a figure may grow from the middle third of the run to the last third.
GROWTH_MAX = 1.15


class Paid(tidings.Event, topic="payments", type="paid.v1", key="customer"):
    customer: str
    cents: int
    note: str


totals = tidings.Service("totals", state=int)
cache = tidings.Service("cache", broadcast=True, start="latest")


@totals.on
async def add(paid: Paid, cx: tidings.Cx[int]) -> None:
    cx.state += paid.cents


@cache.on
async def ignore(paid: Paid) -> None:
    """Each deploy removes a broadcast subscription with a backlog, which must raise no alert."""


def publish(rate: int, stop: threading.Event) -> Counter[str]:
    """Publishes until `stop` is set, and returns each customer's expected total."""
    expected: Counter[str] = Counter()
    with tidings.Client(server=SERVERS, timeout=60) as client:
        while not stop.wait(1 / BATCHES_PER_SECOND):
            batch = [
                Paid(
                    customer=f"c{random.randrange(N_CUSTOMERS)}",
                    cents=random.randrange(1, 10_000),
                    note=random.randbytes(random.randrange(100, 500)).hex(),
                )
                for _ in range(rate // BATCHES_PER_SECOND)
            ]
            client.publish_all(batch, ids=[uuid.uuid4().hex for _ in batch])
            for paid in batch:
                expected[paid.customer] += paid.cents
    return expected


class Deployment:
    """Three nodes, two instances and Prometheus. n1 is never restarted, so its leaks add up."""

    def __init__(self, processes: Processes, binary: Path) -> None:
        self.processes, self.binary = processes, binary
        processes.callback(self.run, "down")
        self.n1_pid = self.run("up", "--nodes=3")[0]["pid"]
        self.instances = [self.start_instance(), self.start_instance()]
        config = {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": [{"job_name": "tidings", "static_configs": [{"targets": ADDRESSES}]}],
        }
        Path(processes.folder, "prometheus.yml").write_text(json.dumps(config))
        processes.spawn("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb")
        wait_until(lambda: len(query("up == 1")) == len(ADDRESSES))

    def run(self, *words: str) -> Any:
        env = os.environ | {"TIDINGS_NODE__MEMORY": "512MiB"}
        command = [str(self.binary), *words, "--quiet", "--output=json"]
        return json.loads(subprocess.check_output(command, cwd=self.processes.folder, env=env))

    def start_instance(self) -> Process:
        return self.processes.spawn(sys.executable, Path(__file__).resolve(), "instance")

    def kill_a_node(self) -> None:
        node = random.choice(["n2", "n3"])
        self.run("chaos", "kill", node)
        time.sleep(FAULT_SECONDS)
        self.run("chaos", "revive", node)

    def pause_n1(self) -> None:
        """Moves leadership to a node that can be killed."""
        os.kill(self.n1_pid, signal.SIGSTOP)
        try:
            time.sleep(FAULT_SECONDS)
        finally:
            os.kill(self.n1_pid, signal.SIGCONT)

    def deploy(self) -> None:
        for idx, old in enumerate(self.instances):
            self.instances[idx] = self.start_instance()
            old.terminate()
            old.wait(60)

    def back_up(self) -> None:
        self.run("backup", "backups", "--keep=3")

    def sample(self) -> dict[str, float]:
        checkpoints = Path(self.processes.folder, ".tidings/cluster/n1/data/ckpt/0")
        sizes = [it.stat().st_size for it in checkpoints.glob("*")]
        scraped = query("max(scrape_samples_scraped)")
        return {
            "resident MiB": memory_mib(self.n1_pid, "VmRSS"),
            "largest checkpoint kB": max(sizes, default=0) / 1000,
            "metric series": float(scraped[0]["value"][1]),
        }


def query(expression: str) -> Any:
    path = f"/api/v1/query?query={expression.replace(' ', '+')}"
    return json.loads(call(PROMETHEUS_PORT, path))["data"]["result"]


def check_alerts(minutes: int) -> bool:
    fired = [
        it["metric"]
        for it in query(f'max_over_time(ALERTS{{alertstate="firing"}}[{minutes + 9}m])')
    ]
    for alert in fired:
        print(f"{alert['severity']}: {alert['alertname']} {alert.get('kind', '')}")
    n_critical = sum(alert["severity"] == "critical" for alert in fired)
    print(f"{len(fired)} alerts fired, {n_critical} of them critical")
    return n_critical == 0


def check_totals(expected: Counter[str]) -> bool:
    wait_until(lambda: json.loads(call(7270, "/v1/services/totals"))["lag"] == 0)
    with tidings.Client(server=SERVERS) as client:
        found = dict(client.states(totals))
    n_wrong = sum(found.get(key) != expected.get(key) for key in found.keys() | expected.keys())
    print(f"{n_wrong} of {len(expected):,} totals are wrong")
    return n_wrong == 0


def check_growth(name: str, values: list[float]) -> bool:
    third = len(values) // 3
    middle, last = max(values[third:-third]), max(values[-third:])
    print(f"{name}: at most {middle:,.0f} in the middle third, and {last:,.0f} in the last")
    return 0 < last <= GROWTH_MAX * middle


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--minutes", type=int, default=45, help="at least 3")
    parser.add_argument("--rate", type=int, default=500, help="events per second, at most")
    options = parser.parse_args()
    # The nodes would outlive this program, so a signal must unwind the stack.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    leave_network()
    with Processes() as processes, ThreadPoolExecutor() as pool:
        deployment = Deployment(processes, options.binary.resolve())
        stop = threading.Event()
        publisher = pool.submit(publish, options.rate, stop)
        actions = itertools.cycle(
            [deployment.deploy, deployment.pause_n1, deployment.kill_a_node, deployment.back_up]
        )
        samples = []
        began = time.monotonic()
        try:
            for minute, action in zip(range(1, options.minutes + 1), actions, strict=False):
                action()
                time.sleep(max(0, began + 60 * minute - time.monotonic()))
                if publisher.done():
                    break
                samples.append(deployment.sample())
                print(f"minute {minute}, after {action.__name__}: {samples[-1]}", flush=True)
        finally:
            stop.set()
        results = [check_totals(publisher.result()), check_alerts(options.minutes)]
        for name in samples[0]:
            results.append(check_growth(name, [sample[name] for sample in samples]))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    if sys.argv[1:] == ["instance"]:
        tidings.run(totals, cache, server=SERVERS)
    else:
        main()
