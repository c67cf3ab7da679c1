"""Measures what sleeping workflow runs and endless loops cost.

benches/README.md has the method. The exit code is 3 if a target is missed.
"""

import argparse
import json
import sys
import time
import uuid
from pathlib import Path

import tidings
from compare import Options, Stopwatch, deploy_at_tidings
from load import Request, call, load
from processes import Processes, cpu_us, leave_network, memory_mib, wait_until
from step_programs import make_job

BATCH_SIZE = 1_000
N_LOOPS = 32
# One iteration is too short to measure, so this many around it count.
WINDOW = 11


def check(name: str, value: float, limit: float) -> bool:
    print(f"{name}: {value:,.2f} (≤ {limit}: {'met' if value <= limit else 'MISSED'})", flush=True)
    return value <= limit


def sleeping(processes: Processes, options: Options) -> bool:
    system = deploy_at_tidings(
        processes, options, "workflows.mts", TIDINGS_NODE__STORE_MEMORY="160MiB"
    )
    pid = system.server.pid

    def idle_cpu(label: str) -> float:
        time.sleep(options.seconds)  # Lets flushes and compactions finish.
        before = cpu_us(pid)
        time.sleep(options.seconds)
        rate = (cpu_us(pid) - before) / options.seconds
        print(f"{label}: {memory_mib(pid, 'VmRSS'):,.0f} MiB, idle CPU {rate:,.0f} µs/s")
        return float(rate)

    def wait_for_runs(n_runs: int) -> None:
        path = "/v1/services/jobs"
        wait_until(lambda: json.loads(call(system.port, path))["runs"]["open"] >= n_runs)

    wait_until(lambda: call(system.port, "/v1/services/jobs"))
    empty_cpu = idle_cpu("empty node")
    with tidings.Client(server=f"http://127.0.0.1:{system.port}") as client:
        for first in range(0, options.runs, BATCH_SIZE):
            keys = [uuid.uuid4().hex for _ in range(min(BATCH_SIZE, options.runs - first))]
            client.publish_all(
                tidings.RawEvent("jobs", "trial.v1", make_job() | {"customer": key}, key)
                for key in keys
            )
            wait_for_runs(first)
    wait_for_runs(options.runs)
    full_cpu = idle_cpu(f"{options.runs:,} sleeping runs")
    print(f"peak while they started: {memory_mib(pid, 'VmHWM'):,.0f} MiB")
    is_small = check("resident MiB", memory_mib(pid, "VmRSS"), 512)
    return check("idle CPU against an empty node", full_cpu / empty_cpu, 2) and is_small


def loop(processes: Processes, options: Options) -> bool:
    system = deploy_at_tidings(processes, options, "workflows.mts")

    def request(kind: str, key: str, query: str = "") -> Request:
        event = {"type": kind, "key": key, "data": {"customer": key, "note": "1"}}
        return f"/v1/topics/jobs/events{query}", event

    def run_loops(n_iterations: int) -> list[float]:
        """Returns each iteration's CPU time in microseconds, for node and instance together."""
        keys = [uuid.uuid4().hex for _ in range(N_LOOPS)]
        load(system.port, (request("loop.v1", key) for key in keys), N_LOOPS, 60)
        ticks = [request("tick.v1", key, "?reply_from=jobs&wait_ms=30000") for key in keys]
        costs = []
        for iteration in range(1, n_iterations + 1):
            stopwatch = Stopwatch(system.server.pid, system.handler.pid)
            exchanges = load(system.port, ticks, N_LOOPS, 60)
            figures = stopwatch.figures(N_LOOPS)
            costs.append(figures["server CPU, µs/event"] + figures["handler CPU, µs/event"])
            assert {json.loads(it.body)["reply"] for it in exchanges} == {str(iteration)}
        return costs

    wait_until(lambda: call(system.port, "/v1/services/jobs"))
    run_loops(options.iterations // 4)  # A cold JavaScript compiler would flatter the ratio.
    costs = run_loops(options.iterations + WINDOW // 2)
    early, late = (
        sum(costs[: middle + WINDOW // 2][-WINDOW:]) / WINDOW for middle in (10, options.iterations)
    )
    print(f"iteration 10: {early:,.0f} µs, iteration {options.iterations:,}: {late:,.0f} µs")
    return check("CPU against the 10th iteration", late / early, 2)


def main() -> None:
    workloads = {"sleeping": sleeping, "loop": loop}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=lambda path: Path(path).resolve(), help="a release build")
    parser.add_argument("--only", choices=workloads, nargs="+", default=list(workloads))
    parser.add_argument("--runs", type=int, default=500_000)
    parser.add_argument("--iterations", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=30, help="of each idle measurement")
    options = parser.parse_args()
    leave_network()
    n_missed = 0
    for name in options.only:
        with Processes() as processes:
            n_missed += not workloads[name](processes, options)
    sys.exit(3 if n_missed else 0)


if __name__ == "__main__":
    main()
