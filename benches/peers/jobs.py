"""Compares the cost of single jobs with Celery, nats-py and BullMQ, and measures an idle node.

benches/README.md has the set-up and the method. The exit code is 1 if a target is missed.
"""

import argparse
import copy
import itertools
import json
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from job_programs import RATE, make_job
from load import call
from processes import Process, Processes, cpu_us, leave_network, ports, wait_until

HERE = Path(__file__).resolve().parent
N_CONNECTIONS = 48
N_IDLE_INSTANCES = 40
N_BACKLOG = 100_000

Options = argparse.Namespace
Figures = dict[str, float]
Measure = Callable[[Processes, Options], Figures]


@dataclass(frozen=True)
class Server:
    process: Process
    port: int


def serve_tidings(processes: Processes, options: Options) -> Server:
    port = next(ports)
    process = processes.spawn(options.tidings, "serve", TIDINGS_HTTP__PORT=port)
    wait_until(lambda: call(port, "/readyz"))
    return Server(process, port)


def serve_nats(processes: Processes, _: Options) -> Server:
    port = next(ports)
    config = Path(processes.folder, "nats.conf")
    config.write_text(
        f"listen: 127.0.0.1:{port}\njetstream {{store_dir: js, sync_interval: always}}"
    )
    server = listening(processes.spawn("nats-server", "-c", config), port)
    assert processes.spawn(*python_program("nats", "set-up", server)).wait() == 0
    return server


def serve_redis(processes: Processes, _: Options, *settings: str) -> Server:
    port = next(ports)
    process = processes.spawn("redis-server", "--bind", "127.0.0.1", "--port", port, *settings)
    return listening(process, port)


def serve_syncing_redis(processes: Processes, options: Options) -> Server:
    return serve_redis(processes, options, "--appendonly", "yes", "--appendfsync", "always")


def listening(process: Process, port: int) -> Server:
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close())
    return Server(process, port)


def python_program(library: str, role: str, server: Server) -> list[object]:
    return [sys.executable, HERE / "job_programs.py", library, role, server.port]


def node_program(library: str, role: str, server: Server) -> list[object]:
    return ["node", HERE / "job-programs.mts", library, role, server.port]


def cpu_us_with_children(pid: int) -> float:
    """Celery handles its jobs in a child process."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return cpu_us(pid) + sum(cpu_us_with_children(int(child)) for child in children)


def cpu_during(seconds: float, processes: dict[str, Process]) -> Figures:
    before = {role: cpu_us_with_children(it.pid) for role, it in processes.items()}
    time.sleep(seconds)
    return {role: cpu_us_with_children(it.pid) - before[role] for role, it in processes.items()}


@dataclass(frozen=True)
class Jobs:
    """A server, a worker and a publisher of single jobs."""

    serve: Callable[[Processes, Options], Server]
    program: Callable[[str, str, Server], list[object]]
    library: str

    def __call__(self, processes: Processes, options: Options) -> Figures:
        server, folder = self.serve(processes, options), Path(processes.folder)
        # The further second keeps the end of the programs out of the measurement.
        n_jobs = options.warm_up + int(RATE * (options.seconds + 1))
        variables = {
            "N_WARM_UP": options.warm_up,
            "N_JOBS": n_jobs,
            "NODE_ENV": "production",
            "NODE_PATH": options.bullmq,
            "PYTHONPATH": options.python_path,
        }
        measured = {"server": server.process}
        for role in ("worker", "publisher"):
            measured[role] = processes.spawn(*self.program(self.library, role, server), **variables)
        wait_until((folder / "warm").exists)
        began = time.monotonic_ns()
        cpu = cpu_during(options.seconds, measured)
        ended = time.monotonic_ns()
        wait_until((folder / "handled").exists)
        # Celery stops its child only at this signal.
        measured["worker"].terminate()
        measured["worker"].wait()

        handled = json.loads((folder / "handled").read_text())
        assert sorted(job["number"] for job in handled) == list(range(n_jobs))
        jobs = [job for job in handled if began <= job["sent_ns"] < ended]
        assert abs(len(jobs) / options.seconds - RATE) < RATE / 20, "the publisher has lagged"
        figures = {f"{role}, µs": spent / len(jobs) for role, spent in cpu.items()}
        figures["all, µs"] = sum(figures.values())
        figures["median, µs"] = statistics.median(job["latency_ns"] for job in jobs) / 1e3
        return figures


def drain_backlog(processes: Processes, options: Options) -> Figures:
    server, folder = serve_tidings(processes, options), Path(processes.folder)
    variables = {"N_JOBS": N_BACKLOG, "PYTHONPATH": options.python_path}
    assert processes.spawn(*python_program("tidings", "backlog", server), **variables).wait() == 0
    processes.spawn(*python_program("tidings", "worker", server), **variables)
    wait_until((folder / "handled").exists)
    handled = json.loads((folder / "handled").read_text())
    assert sorted(job["number"] for job in handled) == list(range(N_BACKLOG))
    times_ns = [job["sent_ns"] + job["latency_ns"] for job in handled]
    return {"time, µs": (max(times_ns) - min(times_ns)) / N_BACKLOG / 1e3}


def at_baseline(measure: Measure) -> Measure:
    """Measures an earlier build of tidings with its own Python library."""

    def measure_baseline(processes: Processes, options: Options) -> Figures:
        earlier = copy.copy(options)
        earlier.tidings, earlier.python_path = options.baseline
        return measure(processes, earlier)

    return measure_baseline


def publish_singly(
    server: Server,
    connections: list[socket.socket],
    frame: Callable[[str, bytes], bytes],
    seconds: float,
) -> Figures:
    """Each confirmation is small, and so arrives in one piece."""

    def publish(number: int) -> float:
        job, connection = make_job(number), connections[number % len(connections)]
        request = frame(job["customer"], json.dumps(job).encode())
        began = time.perf_counter()
        connection.sendall(request)
        while (response := connection.recv(65_536)) == b"PING\r\n":
            connection.sendall(b"PONG\r\n")
        assert b'"seq"' in response or b'"offset"' in response, response
        return time.perf_counter() - began

    numbers, times = itertools.count(), []
    for _ in range(1_000):
        publish(next(numbers))
    cpu_before, began = cpu_us(server.process.pid), time.monotonic()
    for idx in range(int(RATE * seconds)):
        time.sleep(max(0, began + idx / RATE - time.monotonic()))
        times.append(publish(next(numbers)))
    cpu = cpu_us(server.process.pid) - cpu_before
    return {"server, µs": cpu / len(times), "median, µs": statistics.median(times) * 1e6}


def connect_all(processes: Processes, server: Server) -> list[socket.socket]:
    address = ("127.0.0.1", server.port)
    return [
        processes.enter_context(socket.create_connection(address)) for _ in range(N_CONNECTIONS)
    ]


def http_publishes(processes: Processes, options: Options) -> Figures:
    def frame(key: str, job: bytes) -> bytes:
        body = b'{"type":"job.v1","key":"%s","data":%s}' % (key.encode(), job)
        return (
            b"POST /v1/topics/jobs/events HTTP/1.1\r\nhost: localhost\r\n"
            b"content-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)
        )

    server = serve_tidings(processes, options)
    call(server.port, "/v1/topics", {"name": "jobs"})
    return publish_singly(server, connect_all(processes, server), frame, options.seconds)


def nats_publishes(processes: Processes, options: Options) -> Figures:
    server = serve_nats(processes, options)
    connections = connect_all(processes, server)
    for idx, connection in enumerate(connections):
        connection.recv(65_536)
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB inbox.%d 1\r\n' % idx)
    inboxes = itertools.cycle(range(len(connections)))

    def frame(key: str, job: bytes) -> bytes:
        return b"PUB jobs.%s inbox.%d %d\r\n%s\r\n" % (key.encode(), next(inboxes), len(job), job)

    return publish_singly(server, connections, frame, options.seconds)


def idle_node(processes: Processes, options: Options) -> Figures:
    def percent() -> float:
        # The work of a start ends within this time.
        time.sleep(3)
        return cpu_during(options.seconds, {"node": server.process})["node"] / options.seconds / 1e4

    server = serve_tidings(processes, options)
    figures = {"alone, %": percent()}
    processes.spawn(*python_program("tidings", "idle", server), N_INSTANCES=N_IDLE_INSTANCES)
    wait_until(Path(processes.folder, "warm").exists)
    return figures | {"with instances, %": percent()}


SYSTEMS: dict[str, Measure] = {
    "python": Jobs(serve_tidings, python_program, "tidings-blocking"),
    "celery": Jobs(serve_redis, python_program, "celery"),
    "asyncio": Jobs(serve_tidings, python_program, "tidings"),
    "nats-py": Jobs(serve_nats, python_program, "nats"),
    "typescript": Jobs(serve_tidings, node_program, "tidings"),
    "bullmq": Jobs(serve_syncing_redis, node_program, "bullmq"),
    "http": http_publishes,
    "nats": nats_publishes,
    "idle": idle_node,
    "backlog": drain_backlog,
}
BASELINES = {name: f"{name}-old" for name in ("asyncio", "backlog")}


@dataclass(frozen=True)
class Target:
    """The highest value of a figure, or of its ratio to the figure of a peer."""

    system: str
    figure: str
    peer: str | None
    highest: float


TARGETS = [
    Target("python", "all, µs", "celery", 0.55),
    Target("asyncio", "server, µs", "asyncio-old", 0.65),
    Target("asyncio", "server, µs", "nats-py", 1.3),
    Target("backlog", "time, µs", "backlog-old", 1),
    Target("asyncio", "all, µs", "nats-py", 1.25),
    Target("asyncio", "median, µs", "nats-py", 1.25),
    Target("typescript", "all, µs", "bullmq", 0.85),
    Target("http", "server, µs", "nats", 1.1),
    Target("http", "median, µs", "nats", 1.1),
    Target("idle", "alone, %", None, 0.2),
    Target("idle", "with instances, %", None, 1.5),
]


def parse_options() -> Options:
    def absolute(path: str) -> Path:
        return Path(path).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=absolute, help="a release build of the command")
    parser.add_argument("--bullmq", type=absolute, help="the node_modules that has BullMQ")
    parser.add_argument(
        "--baseline",
        nargs=2,
        type=absolute,
        metavar=("TIDINGS", "PYTHON_SRC"),
        help="an earlier release build, and the sources of its Python library",
    )
    parser.set_defaults(python_path=os.getenv("PYTHONPATH", ""))
    parser.add_argument("--only", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement")
    parser.add_argument("--warm-up", type=int, default=3_000, help="jobs before a measurement")
    options = parser.parse_args()
    if "bullmq" in options.only and not options.bullmq:
        parser.error("the system bullmq needs --bullmq")
    return options


def main() -> None:
    options = parse_options()
    leave_network()
    systems = {}
    for name in options.only:
        systems[name] = SYSTEMS[name]
        if options.baseline and name in BASELINES:
            systems[BASELINES[name]] = at_baseline(SYSTEMS[name])
    rounds: dict[str, list[Figures]] = {name: [] for name in systems}
    for _, name in itertools.product(range(options.rounds), systems):
        with Processes() as processes:
            rounds[name].append(systems[name](processes, options))
        # The files of one system must not be written while the next one is measured.
        os.sync()

    def median(system: str, figure: str) -> float:
        return statistics.median(figures[figure] for figures in rounds[system])

    for name, (first, *_) in rounds.items():
        print(f"{name:12}", "   ".join(f"{row}: {median(name, row):,.2f}" for row in first))
    print("\n| system | figure | against | result | target |\n|---|---|---|--:|---|")
    is_missed = False
    for target in TARGETS:
        if target.system not in rounds or (target.peer and target.peer not in rounds):
            continue
        result = median(target.system, target.figure)
        if target.peer:
            result /= median(target.peer, target.figure)
        verdict = "met" if result <= target.highest else "MISSED"
        is_missed |= result > target.highest
        row = [target.system, target.figure, target.peer or "", f"{result:.2f}"]
        print(f"| {' | '.join(row)} | ≤ {target.highest}: {verdict} |")
    sys.exit(1 if is_missed else 0)


if __name__ == "__main__":
    main()
