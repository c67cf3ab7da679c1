"""Shows where the memory of three nodes levels off under a steady, mixed load.

benches/README.md has the method. It needs Linux, and only the standard library. The exit code
is 1 if a node still grows in the last third of the run.
"""

import argparse
import itertools
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from http.client import HTTPException
from pathlib import Path

ROUNDS_PER_SECOND = 2
ORDERS_PER_ROUND = 70
LEASES_PER_ROUND_MAX = 4
N_CUSTOMERS = 5_000
SLOPE_MIB_PER_MINUTE_MAX = 0.2
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def order() -> dict:
    """An event of about 500 bytes, with an id that the nodes must remember."""
    items = [{"sku": str(uuid.uuid4()), "cents": random.randrange(10_000)} for _ in range(6)]
    key = f"customer-{random.randrange(N_CUSTOMERS)}"
    return {"id": str(uuid.uuid4()), "type": "order.placed.v1", "key": key, "data": items}


def outcome_of(event: dict) -> dict:
    """Changes the state of the key. Some attempts fail, emit an event or set a timer."""
    outcome = {"token": event["token"], "outcome": "ack"}
    match random.randrange(500):
        case 0:
            return outcome | {"outcome": "retry", "error": "the warehouse is closed"}
        case 1:
            outcome["expire_in_ms"] = 60_000
        case number if number < 10:
            outcome["emit"] = [{"topic": "invoices", "type": "invoice.sent.v1", "data": number}]
    return outcome | {"state": {"last_order": event["id"]}}


class Load:
    def __init__(self, urls: list[str]) -> None:
        self.urls = urls
        self.n_published = self.n_handled = 0

    def post(self, path: str, *lines: dict, node: int = 0) -> dict:
        """Sends a request on a new connection."""
        headers = {"content-type": "application/x-ndjson" if lines[1:] else "application/json"}
        body = "\n".join(map(json.dumps, lines)).encode()
        request = urllib.request.Request(self.urls[node] + path, body, headers)
        with WITHOUT_PROXY.open(request, timeout=30) as response:
            return json.loads(response.read() or "{}")

    def run_round(self, number: int) -> None:
        node = number % len(self.urls)
        orders = [order() for _ in range(ORDERS_PER_ROUND)]
        self.post("/v1/topics/orders/events", *orders, node=node)
        self.n_published += len(orders)
        # On a busy machine, a lease has only some of the waiting events.
        for _ in range(LEASES_PER_ROUND_MAX):
            self.consume()
            if self.n_published - self.n_handled < ORDERS_PER_ROUND:
                break
        if number % 4 == 0:
            self.post("/v1/topics/invoices/events", order() | {"deliver_at": "30s"}, node=node)
        if number % 31 == 0:
            self.visit(node)

    def consume(self) -> None:
        request = {"topics": ["orders"], "max_events": 256, "wait_ms": 1_000}
        lease = self.post("/v1/services/billing/lease", request | {"plan": {"state_version": 1}})
        if outcomes := [outcome_of(event) for event in lease["events"]]:
            self.post("/v1/services/billing/report", {"outcomes": outcomes})
            self.n_handled += sum(outcome["outcome"] == "ack" for outcome in outcomes)

    def visit(self, node: int) -> None:
        """An operator looks at a node, and an instance with a group of its own comes and goes."""
        for path in ["/v1/status", "/metrics", "/v1/topics/orders/events?from=0"]:
            with WITHOUT_PROXY.open(self.urls[node] + path, timeout=30) as response:
                response.read()
        client, plan = uuid.uuid4().hex, {"broadcast": True, "from": "latest"}
        request = {"topics": ["invoices"], "wait_ms": 100, "client": {"id": client}, "plan": plan}
        self.post("/v1/services/screen/lease", request, node=node)
        self.post(f"/v1/clients/{client}", {"state": "stopped"}, node=node)


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


def print_row(label: object, values: list[float], note: str = "") -> None:
    print(f"{label:>6}", *(f"{value:8.2f}" for value in values), " ", note, flush=True)


def measure(load: Load, pids: list[int], n_minutes: int) -> list[list[float]]:
    """For each minute, the median of the resident memory of each node."""
    began, minutes, samples = time.monotonic(), [], []
    for number in itertools.count():
        time.sleep(max(0, began + number / ROUNDS_PER_SECOND - time.monotonic()))
        try:
            load.run_round(number)
        except (OSError, HTTPException) as error:
            print(f"a round has failed: {error}", file=sys.stderr)
        samples.append([resident_mib(pid) for pid in pids])
        if began + 60 * (len(minutes) + 1) <= time.monotonic():
            minutes.append([statistics.median(node) for node in zip(*samples)])
            samples.clear()
            note = f"{load.n_published:,} published, {load.n_handled:,} handled"
            print_row(len(minutes), minutes[-1], note)
        if len(minutes) == n_minutes:
            break
    return minutes


def judge(load: Load, minutes: list[list[float]]) -> None:
    last = minutes[-max(2, len(minutes) // 3) :]
    slopes = [statistics.linear_regression(range(len(last)), node).slope for node in zip(*last)]
    print_row("slope", slopes, f"MiB per minute in the last {len(last)} minutes")
    n_planned = len(minutes) * 60 * ROUNDS_PER_SECOND * ORDERS_PER_ROUND
    if load.n_handled < 0.9 * n_planned:
        sys.exit(f"only {load.n_handled:,} of {n_planned:,} events were handled")
    if SLOPE_MIB_PER_MINUTE_MAX < max(slopes):
        sys.exit(f"a node grows by more than {SLOPE_MIB_PER_MINUTE_MAX} MiB per minute")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build of the command `tidings`")
    parser.add_argument("--minutes", type=int, default=30, help="the caches fill in about 15")
    args = parser.parse_args()
    if args.minutes < 2:
        parser.error("a slope needs at least 2 minutes")
    # The nodes would outlive this program, so a signal must reach the `finally` below.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    with tempfile.TemporaryDirectory() as folder:

        def tidings(words: str) -> bytes:
            command = [args.binary.resolve(), "--quiet", *words.split()]
            return subprocess.check_output(command, cwd=folder)

        try:
            tidings("up --nodes 3 --port 0")
            nodes = [json.loads(line) for line in tidings("ps -o jsonl").splitlines()]
            load, pids = Load([node["url"] for node in nodes]), [node["pid"] for node in nodes]
            for topic in ["orders", "invoices"]:
                load.post("/v1/topics", {"name": topic})
            print("minute", *(f"{node['node']:>8}" for node in nodes), "  resident MiB")
            print_row("idle", [resident_mib(pid) for pid in pids])
            judge(load, measure(load, pids, args.minutes))
        finally:
            tidings("down")


if __name__ == "__main__":
    main()
