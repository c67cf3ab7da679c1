"""Compares the libraries with Restate (counters, steps, workflows), DBOS and JetStream.

benches/README.md has the set-up and the method. The exit code is 3 if a target is missed.
"""

import argparse
import asyncio
import functools
import itertools
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

import nats
import tidings
from load import Exchange, Request, call, load
from processes import Process, Processes, cpu_us, leave_network, memory_mib, ports, wait_until
from report import report
from step_programs import N_AT_ONCE, N_STEPS, make_job, results_of

HERE = Path(__file__).resolve().parent
SERVE_POSTGRES = HERE.parents[1] / "tests/postgres/serve"
WORKLOADS = ("consumer", "counter", "fan-out", "steps", "workflows", "python-steps")
N_KEYS = 1_000
N_ASKED = 10
N_OPEN_RUNS = 500
N_WARM_UP = 2_048
FETCH_SIZES = (32, 256)

# The least ratio of tidings to its peer.
TARGETS = {
    "4 keys: events/s": 1,
    "1,000 keys: events/s": 1.5,
    "send, 64 callers: events/s": 8,
    "ask, 64 callers: events/s": 4,
    "ask ten keys, 64 callers: requests/s": 4,
    "64 jobs at once: steps/s": 4,
    "64 jobs in one process: steps/s": 5,
    "workflows/s": 3,
}
# The greatest ratio, for times.
LIMITS = {"idle: one step, p50, µs": 1}

Options = argparse.Namespace
Figures = dict[str, float]


class Stopwatch:
    """Measures a rate, and the CPU time of a server and a handler."""

    def __init__(self, server_pid: int, handler_pid: int) -> None:
        self.pids = {"server": server_pid, "handler": handler_pid}
        self.restart()

    def restart(self) -> None:
        self.cpu_before = {role: cpu_us(pid) for role, pid in self.pids.items()}
        self.began = perf_counter()

    def figures(self, count: int, unit: str = "event") -> Figures:
        figures = {f"{unit}s/s": count / (perf_counter() - self.began)}
        for role, pid in self.pids.items():
            figures[f"{role} CPU, µs/{unit}"] = (cpu_us(pid) - self.cpu_before[role]) / count
        return figures


def latencies(exchanges: list[Exchange]) -> Figures:
    times = sorted(exchange.seconds * 1e3 for exchange in exchanges)
    return {"p50, ms": times[len(times) // 2], "p99, ms": times[len(times) * 99 // 100]}


def named(name: str, figures: Figures) -> Figures:
    return {f"{name}: {row}": value for row, value in figures.items()}


def serve_tidings(processes: Processes, options: Options, **settings: str) -> tuple[Process, int]:
    port = next(ports)
    server = processes.spawn(options.tidings, "serve", TIDINGS_HTTP__PORT=port, **settings)
    wait_until(lambda: call(port, "/readyz"))
    return server, port


@dataclass
class Deployment:
    """A running server, and a program in TypeScript that has a port for its progress."""

    server: Process
    handler: Process
    port: int
    progress_port: int


def deploy_at_tidings(
    processes: Processes, options: Options, program: str, **settings: str
) -> Deployment:
    server, port = serve_tidings(processes, options, **settings)
    progress = next(ports)
    handler = processes.spawn(
        "node",
        HERE / program,
        progress,
        TIDINGS_CLIENT__SERVER=f"http://127.0.0.1:{port}",
        NODE_ENV="production",
    )
    return Deployment(server, handler, port, progress)


def deploy_at_restate(processes: Processes, options: Options, program: str) -> Deployment:
    ingress, admin, fabric, service, progress = (next(ports) for _ in range(5))
    [binary] = options.restate.glob("@restatedev/restate-server-linux-*/bin/restate-server")
    server = processes.spawn(
        binary,
        "--listen-mode=tcp",
        "--bind-ip=127.0.0.1",
        "--advertised-host=127.0.0.1",
        f"--bind-port={fabric}",
        RESTATE_INGRESS__BIND_ADDRESS=f"127.0.0.1:{ingress}",
        RESTATE_ADMIN__BIND_ADDRESS=f"127.0.0.1:{admin}",
        RESTATE_DISABLE_TELEMETRY="true",
        DO_NOT_TRACK=1,
        RESTATE_LOG_FILTER="warn",
        RESTATE_DEFAULT_NUM_PARTITIONS=2,
        RESTATE_DEFAULT_JOURNAL_RETENTION="0s",
    )
    handler = processes.spawn(
        "node",
        HERE / program,
        service,
        progress,
        NODE_PATH=options.restate,
        NODE_ENV="production",
        RESTATE_LOGGING="WARN",
    )
    wait_until(lambda: call(progress, "/handled"))
    wait_until(lambda: call(admin, "/deployments", {"uri": f"http://127.0.0.1:{service}"}))
    return Deployment(server, handler, ingress, progress)


@dataclass
class Counter(Deployment):
    """A running system that keeps a counter for each key."""

    send: Callable[[str, int], Request]
    ask: Callable[[str, int], Request]
    # Adds one to each of some keys, and replies with their counts. The text names the request.
    ask_all: Callable[[str, list[str]], Request]
    reply_in: Callable[[bytes], Any]

    def n_handled(self) -> int:
        return int(call(self.progress_port, "/handled"))

    def check_total(self, n_sent: int) -> None:
        asks = (self.ask(f"k{number}", 0) for number in range(N_KEYS))
        n_counted = sum(self.reply_in(exchange.body) for exchange in load(self.port, asks, 64, 60))
        assert n_counted == n_sent, f"{n_sent} events were sent, but the counters have {n_counted}"


def tidings_counter(processes: Processes, options: Options) -> Counter:
    deployment = deploy_at_tidings(processes, options, "counter.mts")

    def send(key: str, by: int, query: str = "") -> Request:
        event = {"type": "add.v1", "key": key, "data": {"key": key, "by": by}}
        return f"/v1/topics/counts/events{query}", event

    def ask(key: str, by: int) -> Request:
        return send(key, by, "?reply_from=counter&wait_ms=30000")

    def ask_all(key: str, keys: list[str]) -> Request:
        event = {"type": "add_all.v1", "key": key, "data": {"key": key, "keys": keys}}
        return "/v1/topics/sums/events?reply_from=fan-out&wait_ms=30000", event

    def reply_in(body: bytes) -> Any:
        return json.loads(body)["reply"]

    return Counter(**vars(deployment), send=send, ask=ask, ask_all=ask_all, reply_in=reply_in)


def restate_counter(processes: Processes, options: Options) -> Counter:
    deployment = deploy_at_restate(processes, options, "restate-counter.mts")

    def send(key: str, by: int) -> Request:
        return f"/counter/{key}/add/send", {"key": key, "by": by}

    def ask(key: str, by: int) -> Request:
        return f"/counter/{key}/add", {"key": key, "by": by}

    def ask_all(key: str, keys: list[str]) -> Request:
        return "/fanOut/addAll", {"key": key, "keys": keys}

    return Counter(**vars(deployment), send=send, ask=ask, ask_all=ask_all, reply_in=json.loads)


def measure_counter(counter: Counter, options: Options) -> Figures:
    def keys(n_events: int, n_keys: int = N_KEYS) -> Iterator[str]:
        return (f"k{number % n_keys}" for number in range(n_events))

    def measure(
        request: Callable[[str, int], Request], n_callers: int, keys: Iterator[str]
    ) -> Figures:
        nonlocal n_sent
        n_before = counter.n_handled()
        stopwatch = Stopwatch(counter.server.pid, counter.handler.pid)
        exchanges = load(
            counter.port, (request(key, 1) for key in keys), n_callers, options.seconds
        )
        wait_until(lambda: counter.n_handled() >= n_before + len(exchanges))
        figures = stopwatch.figures(len(exchanges))
        n_sent += len(exchanges)
        if request is counter.ask:
            assert all(counter.reply_in(exchange.body) > 0 for exchange in exchanges)
            figures |= latencies(exchanges)
        return figures

    n_sent = 0
    wait_until(lambda: call(counter.port, *counter.ask("k0", 0)))
    figures = {"server memory at the start, MiB": memory_mib(counter.server.pid, "VmRSS")}
    measure(counter.ask, 64, keys(5_000))  # warms up the JavaScript compiler
    figures |= named("ask, 1 caller", measure(counter.ask, 1, keys(2_000)))
    figures |= named("ask, 64 callers", measure(counter.ask, 64, keys(50_000)))
    figures |= named("ask, 64 callers, one key", measure(counter.ask, 64, keys(50_000, 1)))
    figures |= named("send, 64 callers", measure(counter.send, 64, keys(50_000)))
    counter.check_total(n_sent)
    figures["server memory at the peak, MiB"] = memory_mib(counter.server.pid, "VmHWM")
    figures["handler memory at the peak, MiB"] = memory_mib(counter.handler.pid, "VmHWM")
    return figures


def measure_fan_out(counter: Counter, options: Options) -> Figures:
    def request(number: int) -> Request:
        keys = [f"k{(number * N_ASKED + idx) % N_KEYS}" for idx in range(N_ASKED)]
        return counter.ask_all(f"r{number % N_KEYS}", keys)

    def measure(n_callers: int, n_requests: int, seconds: float) -> Figures:
        nonlocal n_sent
        stopwatch = Stopwatch(counter.server.pid, counter.handler.pid)
        exchanges = load(counter.port, map(request, range(n_requests)), n_callers, seconds)
        figures = stopwatch.figures(len(exchanges), "request")
        n_sent += N_ASKED * len(exchanges)
        for exchange in exchanges:
            counts = counter.reply_in(exchange.body)
            assert len(counts) == N_ASKED and min(counts) > 0, f"a reply lacks a count: {counts}"
        return figures | latencies(exchanges)

    n_sent = 0
    wait_until(lambda: call(counter.port, *counter.ask("k0", 0)))
    wait_until(lambda: call(counter.port, *counter.ask_all("r0", [])))
    measure(64, 1_000, 60)  # warms up the JavaScript compiler, equally for both systems
    figures = named("ask ten keys, 1 caller", measure(1, 1_000, options.seconds))
    figures |= named("ask ten keys, 64 callers", measure(64, 50_000, options.seconds))
    counter.check_total(n_sent)
    return figures


@dataclass
class Workflow(Deployment):
    """A running system whose jobs have three steps, and reply with the results."""

    request: Callable[[dict[str, str]], Request]
    reply_in: Callable[[bytes], Any]


def tidings_workflow(processes: Processes, options: Options) -> Workflow:
    def request(job: dict[str, str]) -> Request:
        event = {"type": "job.v1", "key": job["customer"], "data": job}
        return "/v1/topics/jobs/events?reply_from=jobs&wait_ms=30000", event

    deployment = deploy_at_tidings(processes, options, "steps.mts")
    return Workflow(
        **vars(deployment), request=request, reply_in=lambda body: json.loads(body)["reply"]
    )


def restate_workflow(processes: Processes, options: Options) -> Workflow:
    deployment = deploy_at_restate(processes, options, "restate-steps.mts")
    return Workflow(**vars(deployment), request=lambda job: ("/jobs/run", job), reply_in=json.loads)


def measure_steps(workflow: Workflow, options: Options) -> Figures:
    def take_tally() -> Any:
        return json.loads(call(workflow.progress_port, "/tally"))

    def run_at_once(n_jobs: int, seconds: float) -> Figures:
        jobs: list[dict[str, str]] = []

        def next_request() -> Request:
            jobs.append(make_job())
            return workflow.request(jobs[-1])

        requests = itertools.islice(iter(next_request, None), n_jobs)
        stopwatch = Stopwatch(workflow.server.pid, workflow.handler.pid)
        exchanges = load(workflow.port, requests, N_AT_ONCE, seconds)
        figures = stopwatch.figures(N_STEPS * len(exchanges), "step")
        exchanges.sort(key=lambda exchange: exchange.began)
        for job, exchange in zip(jobs, exchanges, strict=True):
            assert workflow.reply_in(exchange.body) == results_of(job), f"wrong results of {job}"
        assert take_tally()["calls"] == N_STEPS * len(jobs), "each step must be called once"
        return figures | named("a job", latencies(exchanges))

    wait_until(lambda: call(workflow.port, *workflow.request(make_job())))
    take_tally()
    run_at_once(options.warm_up, 60)  # warms up the JavaScript compiler, equally for both systems
    figures = named("64 jobs at once", run_at_once(sys.maxsize, options.seconds))
    end = perf_counter() + options.seconds
    while perf_counter() < end:
        sleep(0.02)
        job = make_job()
        assert workflow.reply_in(call(workflow.port, *workflow.request(job))) == results_of(job)
    job_ms = statistics.median(take_tally()["jobMs"])
    return figures | {"idle: one step, p50, µs": job_ms * 1e3 / N_STEPS}


@dataclass
class Orders(Deployment):
    """A running system whose workflows have three steps, a sleep and a signal."""

    start: Callable[[dict[str, str]], Request]
    signal: Callable[[dict[str, str]], Request]
    result: Callable[[str], Request]
    result_in: Callable[[bytes], Any]


def tidings_orders(processes: Processes, options: Options) -> Orders:
    return orders_at(deploy_at_tidings(processes, options, "workflows.mts"))


def orders_at(deployment: Deployment) -> Orders:
    def publish(kind: str, job: dict[str, str], **fields: str) -> Request:
        event = {"type": kind, "key": job["customer"], "data": job, **fields}
        return "/v1/topics/jobs/events", event

    wait_until(lambda: call(deployment.port, "/v1/services/jobs"))
    return Orders(
        **vars(deployment),
        start=lambda job: publish("order.v1", job, id=job["customer"]),
        signal=lambda job: publish("approve.v1", job),
        result=lambda key: (f"/v1/services/jobs/run/result?key={key}&id={key}&wait_ms=30000", None),
        result_in=lambda body: json.loads(body)["result"],
    )


def restate_orders(processes: Processes, options: Options) -> Orders:
    deployment = deploy_at_restate(processes, options, "restate-workflows.mts")
    wait_until(lambda: call(deployment.port, "/orders/probe/approve", {"note": ""}))
    return Orders(
        **vars(deployment),
        start=lambda job: (f"/orders/{job['customer']}/run/send", job),
        signal=lambda job: (f"/orders/{job['customer']}/approve/send", job),
        result=lambda key: (f"/restate/workflow/orders/{key}/attach", None),
        result_in=json.loads,
    )


def measure_workflows(orders: Orders, options: Options) -> Figures:
    def run_wave() -> None:
        def has_called(n_steps: int) -> bool:
            nonlocal n_calls
            n_calls += json.loads(call(orders.progress_port, "/tally"))["calls"]
            return n_calls >= n_steps * N_OPEN_RUNS

        n_calls = 0
        keys = [uuid.uuid4().hex for _ in range(N_OPEN_RUNS)]
        jobs = [make_job() | {"customer": key} for key in keys]
        load(orders.port, map(orders.start, jobs), N_AT_ONCE, 60)
        wait_until(lambda: has_called(N_STEPS - 1))
        signals = (orders.signal({"customer": key, "note": f"ok {key}"}) for key in keys)
        load(orders.port, signals, N_AT_ONCE, 60)
        exchanges = load(orders.port, map(orders.result, keys), N_AT_ONCE, 60)
        exchanges.sort(key=lambda exchange: exchange.began)
        for job, exchange in zip(jobs, exchanges, strict=True):
            expected = [*results_of(job), f"ok {job['customer']}"]
            assert orders.result_in(exchange.body) == expected, f"wrong results of {job}"
        assert has_called(N_STEPS) and n_calls == N_STEPS * N_OPEN_RUNS, "each step must run once"

    for _ in range(options.warm_up // N_OPEN_RUNS):
        run_wave()
    stopwatch, n_runs = Stopwatch(orders.server.pid, orders.handler.pid), 0
    while perf_counter() < stopwatch.began + options.seconds:
        run_wave()
        n_runs += N_OPEN_RUNS
    return stopwatch.figures(n_runs, "workflow")


def run_python_steps(python: Path | str, library: str, port: int, options: Options) -> Figures:
    command = [python, HERE / "step_programs.py", library, port, options.seconds]
    figures = json.loads(subprocess.check_output(list(map(str, command)), timeout=300))
    return named("64 jobs in one process", figures)


def tidings_python_steps(options: Options) -> Figures:
    with Processes() as processes:
        _, port = serve_tidings(processes, options)
        return run_python_steps(sys.executable, "tidings", port, options)


def dbos_steps(options: Options) -> Figures:
    def measure(library: str) -> Figures:
        with Processes() as processes:
            port = next(ports)
            server = processes.spawn(SERVE_POSTGRES, "postgres", ".", port, "--fsync=on")
            # Only this signal also ends the child processes before their folder is deleted.
            processes.callback(server.wait)
            processes.callback(server.send_signal, signal.SIGQUIT)
            is_ready = ["pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}"]
            wait_until(lambda: subprocess.call([*is_ready, "--username=postgres"]) == 0)
            return run_python_steps(options.dbos, library, port, options)

    results = map(measure, ("dbos-async", "dbos-threads"))
    return max(results, key=lambda figures: figures["64 jobs in one process: steps/s"])


class Job(tidings.Event, topic="jobs", type="job.v1", key=None):
    number: int
    pad: str


def payload(number: int) -> dict[str, object]:
    return {"number": number, "pad": "x" * 230}


async def tidings_backlog(processes: Processes, options: Options, n_keys: int) -> Figures:
    server, port = serve_tidings(processes, options)
    url, n_events = f"http://127.0.0.1:{port}", N_WARM_UP + options.backlog
    async with tidings.AsyncClient(server=url) as client:
        for first in range(0, n_events, 1_000):
            await client.publish_all(
                tidings.RawEvent("jobs", "job.v1", payload(number), f"k{number % n_keys}")
                for number in range(first, min(first + 1_000, n_events))
            )

    jobs, stopwatch = tidings.Service("jobs"), Stopwatch(server.pid, os.getpid())
    numbers: list[int] = []
    finished = asyncio.Event()

    @jobs.on
    async def handle(job: Job) -> None:
        numbers.append(job.number)
        if len(numbers) == N_WARM_UP:
            stopwatch.restart()
        elif len(numbers) == n_events:
            finished.set()

    async with tidings.Instance(jobs, server=url), asyncio.timeout(120):
        await finished.wait()
        figures = stopwatch.figures(options.backlog)
    by_key = [
        sorted(each, key=lambda number: number % n_keys) for each in (numbers, range(n_events))
    ]
    assert by_key[0] == by_key[1], "each event must come once, in the order of its key"
    return figures


async def jetstream_backlog(processes: Processes, options: Options, n_keys: int) -> Figures:
    port = next(ports)
    server = processes.spawn(
        "nats-server", "-a", "127.0.0.1", "-p", port, "-js", "-sd", processes.folder
    )
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close())
    client = await nats.connect(f"nats://127.0.0.1:{port}")
    stream = client.jetstream(timeout=30)
    await stream.add_stream(name="jobs", subjects=["jobs.>"])
    # The further events keep the last fetch from waiting for a full batch.
    for number in range(N_WARM_UP + options.backlog + 1_000):
        publisher = stream if number % 1_000 == 999 else client
        await publisher.publish(f"jobs.k{number % n_keys}", json.dumps(payload(number)).encode())

    async def measure(fetch_size: int) -> Figures:
        subscription = await stream.pull_subscribe("jobs.>", f"jobs-{fetch_size}")
        for n_wanted in (N_WARM_UP, options.backlog):
            stopwatch, n_handled = Stopwatch(server.pid, os.getpid()), 0
            while n_handled < n_wanted:
                for message in await subscription.fetch(fetch_size, timeout=30):
                    json.loads(message.data)
                    await message.ack()
                    n_handled += 1
        return stopwatch.figures(n_handled)

    results = [await measure(fetch_size) for fetch_size in FETCH_SIZES]
    await client.close()
    return max(results, key=lambda figures: figures["events/s"])


def counter_round(
    measure: Callable[[Counter, Options], Figures], options: Options
) -> Iterator[Figures]:
    for start in (tidings_counter, restate_counter):
        with Processes() as processes:
            yield measure(start(processes, options), options)


def steps_round(options: Options) -> Iterator[Figures]:
    for start in (tidings_workflow, restate_workflow):
        with Processes() as processes:
            yield measure_steps(start(processes, options), options)


def workflows_round(options: Options) -> Iterator[Figures]:
    for start in (tidings_orders, restate_orders):
        with Processes() as processes:
            yield measure_workflows(start(processes, options), options)


def python_steps_round(options: Options) -> Iterator[Figures]:
    yield tidings_python_steps(options)
    yield dbos_steps(options)


def consumer_round(options: Options) -> Iterator[Figures]:
    for measure in (tidings_backlog, jetstream_backlog):
        figures: Figures = {}
        for n_keys in (N_KEYS, 4):
            with Processes() as processes:
                figures |= named(
                    f"{n_keys:,} keys", asyncio.run(measure(processes, options, n_keys))
                )
        yield figures


def compare(
    title: str, peer: str, one_round: Callable[[Options], Iterator[Figures]], options: Options
) -> int:
    """Prints the medians of the rounds, and returns the number of missed targets."""
    our_rounds, their_rounds = zip(
        *(list(one_round(options)) for _ in range(options.rounds)), strict=True
    )
    for system, rounds in (("tidings", our_rounds), (peer, their_rounds)):
        for row, value in (it for figures in rounds for it in figures.items()):
            report(f"{system}: {row}", value)
    print(f"\n| {title} | tidings | {peer} | ratio | target |\n|---|--:|--:|--:|---|")
    n_missed = 0
    for row in our_rounds[0]:
        ours = statistics.median(figures[row] for figures in our_rounds)
        theirs = statistics.median(figures[row] for figures in their_rounds)
        ratio, verdict = ours / theirs, ""
        if target := TARGETS.get(row):
            verdict = f"≥ {target}: {'met' if ratio >= target else 'MISSED'}"
            n_missed += ratio < target
        elif limit := LIMITS.get(row):
            verdict = f"≤ {limit}: {'met' if ratio <= limit else 'MISSED'}"
            n_missed += ratio > limit
        print(f"| {row} | {ours:,.1f} | {theirs:,.1f} | {ratio:.2f} | {verdict} |", flush=True)
    return n_missed


def parse_options() -> Options:
    def absolute(path: str) -> Path:
        return Path(path).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=absolute, help="a release build of the command")
    parser.add_argument("--restate", type=absolute, help="the node_modules that has Restate")
    # The interpreter of a virtual environment is a link, which must not be resolved.
    parser.add_argument("--dbos", type=os.path.abspath, help="the Python that has DBOS")
    parser.add_argument("--only", choices=WORKLOADS, nargs="+", default=WORKLOADS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each load")
    parser.add_argument("--warm-up", type=int, default=3_000, help="the first jobs in TypeScript")
    parser.add_argument("--backlog", type=int, default=30_000, help="the events for the consumer")
    options = parser.parse_args()
    if {"counter", "fan-out", "steps", "workflows"} & set(options.only) and not options.restate:
        parser.error("the counter, the fan-out, the steps and the workflows need --restate")
    if "python-steps" in options.only and not (options.dbos and shutil.which("postgres")):
        parser.error("the steps in Python need --dbos, and postgres on the PATH")
    if "consumer" in options.only and not shutil.which("nats-server"):
        parser.error("the consumer needs nats-server on the PATH")
    return options


def main() -> None:
    options, n_missed = parse_options(), 0
    leave_network()
    if "consumer" in options.only:
        n_missed += compare("a consumer in Python", "JetStream", consumer_round, options)
    for name, measure in (("counter", measure_counter), ("fan-out", measure_fan_out)):
        if name in options.only:
            one_round = functools.partial(counter_round, measure)
            n_missed += compare(f"a {name} in TypeScript", "Restate", one_round, options)
    if "steps" in options.only:
        n_missed += compare("steps in TypeScript", "Restate", steps_round, options)
    if "workflows" in options.only:
        n_missed += compare("workflows in TypeScript", "Restate", workflows_round, options)
    if "python-steps" in options.only:
        n_missed += compare("steps in Python", "DBOS", python_steps_round, options)
    sys.exit(3 if n_missed else 0)


if __name__ == "__main__":
    main()
