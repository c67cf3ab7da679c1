"""Lets the marketplace grow from a plain cluster to three cells on NATS, under load and with kills.

It types the commands of an operator, and needs `nats-server` on the PATH. During each move, it
kills a node, a whole cell or the broker. The exit code is 1 if a criterion is violated.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from connection import Connection
from criteria import check_charges, judge
from measure import PROJECT, free_ports
from nodes import Nodes
from workload import Workload

N_CELLS = 3
N_PARTITIONS = 24
MOVE_PARTITIONS = 2
N_SELLERS = 20
N_CLIENTS = 8
BACKLOG_ORDERS = 2_000
CLIENT_PAUSE_SECONDS = 0.05
# The checkouts that must succeed between two steps of the growth.
STEP_CHECKOUTS = 5
STEP_SECONDS_MAX = 180
# A kill comes at a random time within this span after the start of a move.
KILL_SECONDS_MAX = 0.3
DOWN_SECONDS = 1


class Operator:
    """The commands of `tidings` and the broker, in a folder of their own."""

    def __init__(self, tidings: Path, program: Path, folder: Path) -> None:
        self._tidings = tidings
        self._folder = folder
        self._random = random.Random()
        self._broker: subprocess.Popen[bytes] | None = None
        self._broker_port, bank_port = free_ports(2)
        self.broker_url = f"nats://127.0.0.1:{self._broker_port}"
        self.calls_of_bank = folder / "calls.txt"
        project = PROJECT.read_text()
        for old, new in {
            "../../target/release/marketplace": str(program),
            "driver/fake_bank.py": str(PROJECT.parent / "driver/fake_bank.py"),
            "{data_dir}": str(folder),
            "port = 7490": f"port = {bank_port}",
            "port = 7400": "",
        }.items():
            project = project.replace(old, new)
        (folder / PROJECT.name).write_text(project)

    async def run(self, *words: object) -> list[Any]:
        """Returns the lines of the output. Raises `RuntimeError` if the command fails."""
        env = {name: text for name, text in os.environ.items() if not name.startswith("TIDINGS_")}
        env["TIDINGS_REPLICA__TIMEOUTS"] = "relaxed"
        line = [str(it) for it in (self._tidings, "-o", "jsonl", *words)]
        pipe = subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *line, cwd=self._folder, env=env, stdout=pipe, stderr=pipe
        )
        output, errors = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"{' '.join(line)}: {errors.decode()}")
        return [json.loads(it) for it in output.splitlines()]

    async def processes(self, cell: int | None, kind: str) -> list[Any]:
        """The rows of `tidings ps` for each `node` or `instance`, without the bank."""
        rows = await self.run("ps", *(["--cell", cell] if cell else []))
        return [it for it in rows if kind in it and not it[kind].startswith("bank")]

    async def ports(self, cell: int | None, kind: str) -> list[int]:
        """The HTTP ports of these processes."""
        return [urlsplit(it["url"]).port for it in await self.processes(cell, kind)]

    def start_broker(self) -> None:
        """Starts NATS on the data that it had."""
        line = ["nats-server", "-a", "127.0.0.1", "-p", str(self._broker_port), "-js", "-sd", "."]
        self._broker = subprocess.Popen(line, cwd=self._folder, stderr=subprocess.DEVNULL)

    def kill_broker(self) -> None:
        """Kills NATS if it runs."""
        if self._broker:
            self._broker.kill()
            self._broker.wait()

    async def move(self, partitions: range, to: int, victim: str) -> None:
        """Moves partitions away from cell 1, while a `node`, a `cell` or the `broker` is killed."""
        cell = self._random.choice([1, to])
        nodes = await self.processes(cell, "node")
        if victim == "cell":
            names = [it["node"] for it in nodes] + ["marketplace"]
        else:
            names = [max(nodes, key=lambda it: it["role"] == "leader")["node"]]
        listed = f"{partitions[0]}-{partitions[-1]}"
        moving = asyncio.create_task(
            self._repeat("--cell", to, "cell", "move", "--to", to, "--partitions", listed)
        )
        await asyncio.sleep(self._random.uniform(0, KILL_SECONDS_MAX))
        when = "after" if moving.done() else "during"
        if victim == "broker":
            self.kill_broker()
            await asyncio.sleep(DOWN_SECONDS)
            self.start_broker()
        else:
            await self.run("--cell", cell, "chaos", "kill", *names)
            await asyncio.sleep(DOWN_SECONDS)
            await self.run("--cell", cell, "chaos", "revive", *names)
        killed = "the broker" if victim == "broker" else f"{', '.join(names)} of cell {cell}"
        print(f"killed {killed} {when} the move of {listed} to cell {to}", flush=True)
        await moving

    async def _repeat(self, *words: object) -> None:
        deadline = time.monotonic() + STEP_SECONDS_MAX
        while True:
            try:
                await asyncio.wait_for(self.run(*words), STEP_SECONDS_MAX)
                return
            except RuntimeError:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.2)


async def grow(operator: Operator, workload: Workload) -> None:
    """Makes the running cluster cell 1, adds the other cells, and gives each of them its share."""

    async def let_checkouts_pass() -> None:
        n_wanted = len(workload.history.checkouts) + STEP_CHECKOUTS
        async with asyncio.timeout(STEP_SECONDS_MAX):
            while len(workload.history.checkouts) < n_wanted:
                await asyncio.sleep(0.1)

    await let_checkouts_pass()
    settings = PROJECT.with_name("cells.toml")
    await operator.run("up", "--cells", 1, "--broker", operator.broker_url, "--config", settings)
    await let_checkouts_pass()
    await operator.run("up", "--cells", N_CELLS, "--port", 0)
    for cell in range(2, N_CELLS + 1):
        workload.add_cell(await operator.ports(cell, "instance"))
    share = N_PARTITIONS // N_CELLS
    victims = itertools.cycle(["node", "cell", "broker"])
    for first in range(share, N_PARTITIONS, MOVE_PARTITIONS):
        await let_checkouts_pass()
        partitions = range(first, first + MOVE_PARTITIONS)
        await operator.move(partitions, first // share + 1, next(victims))
    await let_checkouts_pass()


async def run(operator: Operator, n_nodes: int) -> bool:
    """Returns whether all criteria hold."""
    await operator.run("up", "--nodes", n_nodes, "--port", 0)
    route_ports = await operator.ports(None, "instance")
    nodes = Nodes(await operator.ports(None, "node"))
    workload = Workload(route_ports, N_SELLERS)
    await workload.stock_up()
    await workload.add_backlog(nodes, BACKLOG_ORDERS)
    async with asyncio.TaskGroup() as tasks:
        growing = tasks.create_task(grow(operator, workload))
        tasks.create_task(workload.run(N_CLIENTS, growing.done, CLIENT_PAUSE_SECONDS))

    others = [Nodes(await operator.ports(cell, "node")) for cell in range(2, N_CELLS + 1)]
    verdict = await judge(workload.history, [nodes, *others], Connection(route_ports))
    check_charges(verdict, workload.history, operator.calls_of_bank.read_text().splitlines())
    counts = [len(await cell.states("orders", this_cell=True)) for cell in [nodes, *others]]
    print(
        f"{len(workload.history.checkouts):,} checkouts, whose orders the cells divide as {counts}"
    )
    print(verdict)
    return all(counts) and not verdict.violations


async def main() -> None:
    """Runs the growth, and ends all processes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=Path, help="a build with the feature `nats`")
    parser.add_argument("marketplace", type=Path)
    parser.add_argument("--nodes", type=int, default=3, help="the nodes of each cell")
    args = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="marketplace-"))
    print(f"the logs are in {folder}, which stays if the run fails", flush=True)
    operator = Operator(args.tidings.resolve(), args.marketplace.resolve(), folder)
    operator.start_broker()
    try:
        has_passed = await run(operator, args.nodes)
    finally:
        with contextlib.suppress(RuntimeError):
            await operator.run("down")
        operator.kill_broker()
    if not has_passed:
        sys.exit("a criterion is violated, or a cell has got no order")
    shutil.rmtree(folder)


if __name__ == "__main__":
    asyncio.run(main())
