"""Measures one workflow in Rust, Python and TypeScript. benches/README.md has the method."""

import argparse
import json
import statistics
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from pathlib import Path

from compare import (
    HERE,
    Deployment,
    Figures,
    Options,
    Orders,
    measure_workflows,
    orders_at,
    serve_tidings,
)
from load import call
from processes import Processes, leave_network, ports, wait_until
from step_programs import make_job

N_LONE_RUNS = 50
# Longer than the workflow's sleep, so that the run is waiting when its signal comes.
SIGNAL_AFTER_SECONDS = 0.1


def deploy(processes: Processes, options: Options, command: list[object]) -> Orders:
    instances, progress = f"127.0.0.1:{next(ports)}", next(ports)
    server, port = serve_tidings(processes, options, TIDINGS_INSTANCES__LISTEN=instances)
    url = f"http://127.0.0.1:{port}"
    create = [options.tidings, "credential", "create", "jobs", "--consume=jobs=jobs"]
    secret = subprocess.check_output([*create, f"--server={url}"], stderr=subprocess.DEVNULL)
    handler = processes.spawn(
        *command,
        progress,
        TIDINGS_CLIENT__SERVER=url,
        TIDINGS_CONNECT=instances,
        TIDINGS_CREDENTIAL=secret.decode().strip(),
        NODE_ENV="production",
    )
    wait_until(lambda: call(progress, "/tally"))
    return orders_at(Deployment(server, handler, port, progress))


def count_commits(orders: Orders) -> Figures:
    def last_index() -> int:
        [node] = json.loads(call(orders.port, "/v1/status"))["nodes"]
        return int(node["applied_index"])

    counts = []
    for _ in range(N_LONE_RUNS):
        job, before = make_job() | {"customer": uuid.uuid4().hex}, last_index()
        call(orders.port, *orders.start(job))
        time.sleep(SIGNAL_AFTER_SECONDS)
        call(orders.port, *orders.signal(job))
        call(orders.port, *orders.result(job["customer"]))
        counts.append(last_index() - before)
    return {"commits of a lone run": statistics.median(counts)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=lambda path: Path(path).resolve(), help="a release build")
    parser.add_argument("rust", type=lambda path: Path(path).resolve(), help="benches/workflows.rs")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each load")
    parser.add_argument("--warm-up", type=int, default=3_000, help="the first runs")
    options = parser.parse_args()
    commands: dict[str, list[object]] = {
        "Rust": [options.rust],
        "Python": [sys.executable, HERE / "workflow_program.py"],
        "TypeScript": ["node", HERE / "workflows.mts"],
    }
    leave_network()
    rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for language, command in commands.items():
            with Processes() as processes:
                orders = deploy(processes, options, command)
                figures = measure_workflows(orders, options) | count_commits(orders)
            for row, value in figures.items():
                rows[row][language].append(value)
    print(f"| | {' | '.join(commands)} |\n|---|{'--:|' * len(commands)}")
    for row, rounds in rows.items():
        print(
            f"| {row} | {' | '.join(f'{statistics.median(it):,.0f}' for it in rounds.values())} |"
        )


if __name__ == "__main__":
    main()
