"""Measures how the time of a sync reaches requests, for one build or several in turns.

benches/README.md has the set-up and the method.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Self

Figures = Iterator[tuple[str, float]]

N_HOPS = 6
N_CHAINS = 40
N_PUBLISHERS = 16
# The mean pause of each of these publishers.
PAUSE_SECONDS = 0.02
SLOW_LEADER_MS = 350
# A new node prepares its first segments, which slows its syncs.
START_SECONDS = 4
PATIENCE_SECONDS = 60


class Client:
    """Sends each request to one node after the other, as the libraries do."""

    def __init__(self, addresses: list[str]) -> None:
        self.nodes = [
            http.client.HTTPConnection(it, timeout=PATIENCE_SECONDS) for it in addresses
        ]

    def post(self, path: str, body: object) -> Any:
        """Returns `None` for a lease that has ended."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            node = self.nodes[0]
            node.request(
                "POST", path, json.dumps(body), {"content-type": "application/json"}
            )
            response = node.getresponse()
            answer = json.loads(response.read())
            if response.status < 300:
                return answer
            if response.status == 410:
                return None
            if response.status < 500:
                raise RuntimeError(f"{path}: {answer}")
            self.nodes.append(self.nodes.pop(0))
            node.close()
        raise TimeoutError(path)


class Cluster(contextlib.ExitStack):
    """New nodes, of which the leader comes first, and the threads of their clients."""

    def __init__(self, tidings: Path, n_nodes: int) -> None:
        super().__init__()
        self.tidings = tidings
        self.n_nodes = n_nodes
        self.is_stopping = False

    def __enter__(self) -> Self:
        self.folder = self.enter_context(tempfile.TemporaryDirectory(prefix="disks-"))
        self.callback(self.run, "down")
        self.callback(setattr, self, "is_stopping", True)
        nodes = json.loads(
            self.run("up", "--nodes", self.n_nodes, "--port", 0, "-o", "json")
        )
        self.nodes = sorted(nodes, key=lambda node: node["role"] != "leader")
        time.sleep(START_SECONDS)
        return self

    def run(self, *arguments: object) -> str:
        command = [str(it) for it in (self.tidings, *arguments)]
        ended = subprocess.run(command, cwd=self.folder, text=True, capture_output=True, check=False)
        return ended.stdout if ended.returncode == 0 else sys.exit(ended.stderr)

    def client(self) -> Client:
        return Client(
            [urllib.parse.urlsplit(node["url"]).netloc for node in self.nodes]
        )

    def delay_syncs(self, node: Any, delay_ms: float) -> None:
        """Only the thread of the log is traced, so the other threads keep their speed."""
        threads = Path(f"/proc/{node['pid']}/task").iterdir()
        log = next(it for it in threads if (it / "comm").read_text() == "tidings-log\n")
        fault = f"inject=fdatasync:delay_enter={round(delay_ms * 1000)}"
        tracer = subprocess.Popen(
            ["strace", "-qq", "-o", os.devnull, "-e", fault, "-p", log.name]
        )
        self.callback(tracer.wait)
        self.callback(tracer.terminate)
        while "TracerPid:\t0" in (log / "status").read_text():
            if tracer.poll() is not None:
                sys.exit("strace cannot attach to the node")
            time.sleep(0.01)

    def repeat(self, work: Callable[[Client], object]) -> None:
        """Repeats the work on a thread of its own, until the nodes stop."""

        def run(client: Client) -> None:
            try:
                while not self.is_stopping:
                    work(client)
            except Exception:
                if not self.is_stopping:
                    raise

        threading.Thread(target=run, args=[self.client()], daemon=True).start()

    def serve(self, name: str, handle: Callable[[], dict[str, Any]]) -> None:
        """Runs a stateful service for the topic of its name. `handle` adds fields to each ack."""
        self.client().post("/v1/topics", {"name": name})
        request = {"topics": [name], "plan": {"state_version": 1}}

        def work(client: Client) -> None:
            lease = client.post(f"/v1/services/{name}/lease", request)
            ack = {"outcome": "ack", "state": time.time_ns()}
            outcomes = [
                ack | {"token": it["token"]} | handle() for it in lease["events"]
            ]
            if outcomes:
                client.post(f"/v1/services/{name}/report", {"outcomes": outcomes})

        self.repeat(work)


def event() -> dict[str, Any]:
    return {"type": "bench.sent.v1", "key": "a", "data": random.randbytes(150).hex()}


def duration_ms(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1e3


def chain(tidings: Path, sync_ms: float) -> Figures:
    for n_nodes in (1, 3):
        with Cluster(tidings, n_nodes) as cluster:
            quiet_ms, busy_ms = measure_chains(cluster, sync_ms)
        yield f"{n_nodes} nodes: {N_HOPS} hops, ms", quiet_ms
        yield f"{n_nodes} nodes: {N_HOPS} hops under traffic, ms", busy_ms


def measure_chains(cluster: Cluster, sync_ms: float) -> tuple[float, float]:
    """The median time from a publish to the last handler, without traffic and with it."""
    arrivals: SimpleQueue[None] = SimpleQueue()
    client = cluster.client()

    def emit_to(topic: str) -> Callable[[], dict[str, Any]]:
        return lambda: {"emit": [event() | {"topic": topic}]}

    def arrive() -> dict[str, Any]:
        arrivals.put(None)
        return {}

    def run_chain() -> None:
        client.post("/v1/topics/hop-1/events", event())
        arrivals.get(timeout=PATIENCE_SECONDS)

    def median_ms() -> float:
        times_ms = []
        for _ in range(N_CHAINS):
            # The last ack must not delay the next chain.
            time.sleep(random.uniform(0.05, 0.1) + 2 * sync_ms / 1e3)
            times_ms.append(duration_ms(run_chain))
        return statistics.median(times_ms)

    def publish(publisher: Client) -> None:
        time.sleep(random.expovariate(1 / PAUSE_SECONDS))
        publisher.post("/v1/topics/traffic/events", event())

    client.post("/v1/topics", {"name": "traffic"})
    cluster.serve(f"hop-{N_HOPS}", arrive)
    for hop in reversed(range(1, N_HOPS)):
        cluster.serve(f"hop-{hop}", emit_to(f"hop-{hop + 1}"))
    run_chain()
    if sync_ms > 0:
        for node in cluster.nodes:
            cluster.delay_syncs(node, sync_ms)
    quiet_ms = median_ms()
    for _ in range(N_PUBLISHERS):
        cluster.repeat(publish)
    return quiet_ms, median_ms()


def leader(tidings: Path) -> Figures:
    with Cluster(tidings, 3) as cluster:
        cluster.serve("echo", lambda: {"reply": True})
        client = cluster.client()
        while "echo" not in cluster.run("service", "ls"):
            time.sleep(0.1)

        def replies(seconds: float) -> Iterator[tuple[float, float]]:
            """The end of each request in seconds from now, and its duration in milliseconds."""
            path = "/v1/topics/echo/events?reply_from=echo&wait_ms=10000"
            began = time.monotonic()
            while time.monotonic() < began + seconds:
                reply_ms = duration_ms(lambda: client.post(path, event()))
                yield time.monotonic() - began, reply_ms
                time.sleep(0.02)

        before_ms = statistics.median(ms for _, ms in replies(3))
        cluster.delay_syncs(cluster.nodes[0], SLOW_LEADER_MS)
        after = list(replies(20))
    slow_until = max((end for end, ms in after if ms > SLOW_LEADER_MS), default=0)
    yield "a reply, ms", before_ms
    after_ms = statistics.median(ms for end, ms in after if end > 15)
    yield "a reply 15 to 20 s after the leader's disk slowed, ms", after_ms
    yield "the last slow reply ends after, s", slow_until


class Log:
    """A file with appends and group commits, of which `n_syncs` may be in flight."""

    def __init__(self, path: Path, n_syncs: int) -> None:
        self.changed = threading.Condition()
        self.n_appended = self.n_written = self.n_durable = 0
        self.is_closed = False
        with path.open("wb") as file:
            file.write(bytes(16 << 20))
            file.flush()
            os.fsync(file.fileno())
        for _ in range(n_syncs):
            threading.Thread(target=self.write, args=[path]).start()

    def append(self) -> int:
        with self.changed:
            self.n_appended += 1
            self.changed.notify_all()
            return self.n_appended

    def commit(self) -> None:
        number = self.append()
        with self.changed:
            self.changed.wait_for(lambda: self.n_durable >= number)

    def write(self, path: Path) -> None:
        with path.open("r+b") as file:
            while batch := self.write_batch(file.fileno()):
                os.fdatasync(file.fileno())
                self.complete(batch)

    def write_batch(self, file: int) -> range | None:
        with self.changed:
            self.changed.wait_for(
                lambda: self.n_written < self.n_appended or self.is_closed
            )
            batch = range(self.n_written, self.n_appended)
            self.n_written = batch.stop
            os.pwrite(file, b"x" * 400 * len(batch), 400 * batch.start)
            return batch or None

    def complete(self, batch: range) -> None:
        with self.changed:
            self.changed.wait_for(lambda: self.n_durable == batch.start)
            self.n_durable = batch.stop
            self.changed.notify_all()

    def close(self) -> None:
        with self.changed:
            self.is_closed = True
            self.changed.notify_all()


def overlap() -> Figures:
    def add_traffic(log: Log) -> None:
        while not log.is_closed:
            log.append()
            time.sleep(random.expovariate(N_PUBLISHERS / PAUSE_SECONDS))

    def run_chain() -> None:
        for _ in range(N_HOPS):
            log.commit()
            # The handler of the hop.
            time.sleep(0.0005)

    for n_syncs in (1, 2):
        with tempfile.TemporaryDirectory(prefix="disks-") as folder:
            log = Log(Path(folder, "log"), n_syncs)
            threading.Thread(target=add_traffic, args=[log]).start()
            chain_ms = statistics.median(
                duration_ms(run_chain) for _ in range(N_CHAINS)
            )
            log.close()
        yield f"a bare file, {n_syncs} syncs in flight: {N_HOPS} hops, ms", chain_ms


def main() -> None:
    workloads: dict[str, Callable[[Path], Figures]] = {
        "chain": lambda build: chain(build, arguments.sync_ms),
        "leader": leader,
        "overlap": lambda _: overlap(),
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "tidings", nargs="+", type=Path, help="one binary, or several to compare"
    )
    parser.add_argument("--only", nargs="+", choices=workloads, default=list(workloads))
    parser.add_argument(
        "--sync-ms", type=float, default=5, help="delay of each sync in `chain`"
    )
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    builds = [path.resolve() for path in arguments.tidings]
    for workload in arguments.only:
        figures: dict[str, dict[Path, list[float]]] = defaultdict(
            lambda: defaultdict(list)
        )
        for build in builds * arguments.rounds:
            for name, value in workloads[workload](build):
                figures[name][build].append(value)
        for name, values in figures.items():
            medians = [statistics.median(values[build]) for build in builds]
            ratio = f"  ratio {medians[-1] / medians[0]:.2f}" if len(builds) > 1 else ""
            print(
                f"{name:56}{''.join(f'{it:12,.2f}' for it in medians)}{ratio}",
                flush=True,
            )


if __name__ == "__main__":
    main()
