"""Measures the CPU time of a checkout with the mix of the benchmark, for several builds in turn.

benches/README.md has the method. The exit code is 1 if a build violates a criterion.
"""

import argparse
import asyncio
import contextlib
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from connection import Connection
from criteria import judge
from nodes import Nodes, settle
from workload import Workload

PROJECT = Path(__file__).resolve().parents[1] / "tidings.project.toml"
N_INSTANCES = 2
N_SELLERS = 200


class Build(NamedTuple):
    """The command `tidings`, and a program with the routes of the marketplace."""

    tidings: Path
    program: Path
    # Whether the program keeps the states that the criteria read.
    is_judged: bool
    # The groups of the program that the project file does not name.
    extra_groups: tuple[str, ...]


class System(contextlib.ExitStack):
    """The processes of one measurement, in a temporary folder. `VERBOSE=1` shows their output."""

    def __init__(self, build: Build, n_nodes: int) -> None:
        super().__init__()
        self._build = build
        self._folder = self.enter_context(tempfile.TemporaryDirectory(prefix="marketplace-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        ports = free_ports(3 * n_nodes + N_INSTANCES)
        self._node_ports = ports[:n_nodes]
        self._peer_ports = ports[n_nodes : 2 * n_nodes]
        self._instance_addresses = [f"127.0.0.1:{it}" for it in ports[2 * n_nodes : 3 * n_nodes]]
        self.route_ports = ports[3 * n_nodes :] if n_nodes > 1 else self._node_ports
        self.nodes = self.enter_context(contextlib.closing(Nodes(self._node_ports)))

    async def start(self) -> None:
        """Starts the program as a lone node, or as two instances beside a cluster."""
        if len(self._node_ports) == 1:
            self._start_node(0, [self._build.program], {})
            return await wait_until_ready(self._node_ports)
        peers = [f"n{n}=127.0.0.1:{port}" for n, port in enumerate(self._peer_ports, 1)]
        cluster = {
            "TIDINGS_CLUSTER__NODES": ",".join(peers),
            "TIDINGS_CLUSTER__CERTS": "certs/{node}",
        }
        # A baseline may know only the second command.
        commands = [["node", "certs", "create"], ["certs", "dev"]]
        if all(self._spawn([self._build.tidings, *it], cluster).wait() for it in commands):
            sys.exit("no certificates were made; VERBOSE=1 shows why")
        for idx in range(len(peers)):
            self._start_node(idx, [self._build.tidings, "serve"], cluster)
        await wait_until_ready(self._node_ports)
        groups = tomllib.loads(PROJECT.read_text())["services"]["marketplace"]["consume"]
        consume = {group: ["*"] for group in [*groups, *self._build.extra_groups]}
        rights = {"name": "marketplace", "consume": consume, "publish": ["*"]}
        credential = await self.nodes.post("/v1/credentials", rights)
        for port in self.route_ports:
            settings = {
                "TIDINGS_CONNECT": ",".join(self._instance_addresses),
                "TIDINGS_CREDENTIAL": credential["secret"],
                "TIDINGS_HTTP__PORT": str(port),
            }
            self._processes.append(self._spawn([self._build.program], settings))
        await wait_until_ready(self.route_ports)

    def cpu_ms(self) -> float:
        """The CPU time of all processes. The id of a clock is that of `clock_getcpuclockid`."""
        return sum(time.clock_gettime(~it.pid << 3 | 2) for it in self._processes) * 1e3

    async def counts(self) -> dict[str, float]:
        """The CPU time and the counts so far that explain the cost of a checkout."""
        nodes = [Path(f"/proc/{it.pid}") for it in self._processes[: len(self._node_ports)]]
        statuses = [it.read_text() for node in nodes for it in node.glob("task/*/status")]
        sleeps = [it.split("\nvoluntary_ctxt_switches:")[1].split()[0] for it in statuses]
        names, numbers = re.findall(r"^Tcp: (.*)", Path("/proc/net/snmp").read_text(), re.MULTILINE)
        tcp = dict(zip(names.split(), numbers.split(), strict=True))
        status = await self.nodes.get("/v1/status")
        return {
            "CPU for a checkout, ms": self.cpu_ms(),
            "events for a checkout": await self.nodes.n_events(),
            "its log entries": max(node["applied_index"] for node in status["nodes"]),
            "its wake-ups in the nodes": sum(map(int, sleeps)),
            "its TCP segments": int(tcp["OutSegs"]),
        }

    def _start_node(self, idx: int, command: list[Path | str], cluster: dict[str, str]) -> None:
        settings = {
            "TIDINGS_NODE__ID": str(idx + 1),
            "TIDINGS_NODE__DATA_DIR": "{node}",
            "TIDINGS_HTTP__PORT": str(self._node_ports[idx]),
            "TIDINGS_INSTANCES__LISTEN": self._instance_addresses[idx],
            "TIDINGS_REPLICA__TIMEOUTS": "relaxed",
        }
        self._processes.append(self._spawn(command, cluster | settings))

    def _spawn(
        self, command: list[Path | str], settings: dict[str, str]
    ) -> subprocess.Popen[bytes]:
        env = {name: text for name, text in os.environ.items() if not name.startswith("TIDINGS_")}
        env |= settings | {"TMPDIR": self._folder}
        output = None if os.getenv("VERBOSE") else subprocess.DEVNULL
        process = subprocess.Popen(command, env=env, cwd=self._folder, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.kill)
        return process


def free_ports(n_ports: int) -> list[int]:
    """Different ports on which nothing listens."""
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(n_ports)
        ]
        return [it.getsockname()[1] for it in sockets]


async def wait_until_ready(ports: list[int]) -> None:
    """Waits until the probe of each port succeeds."""
    for port in ports:
        with contextlib.closing(Connection([port])) as connection:
            await connection.get("/readyz?verbose")


async def measure(build: Build, n_nodes: int, n_clients: int, n_checkouts: int) -> dict[str, float]:
    """Runs the mix on new processes, and returns the figures by their names."""
    with System(build, n_nodes) as system:
        await system.start()
        if "/v1/groups" in (await system.nodes.get("/v1/openapi.json"))["paths"]:
            system.nodes.services_path = "/v1/groups"
        workload = Workload(system.route_ports, N_SELLERS)
        checkouts = workload.history.checkouts
        await workload.stock_up()
        await workload.run(n_clients, lambda: len(checkouts) >= n_checkouts / 20)
        await settle([system.nodes])

        n_warm = len(checkouts)
        before = await system.counts()
        began = time.monotonic()
        await workload.run(n_clients, lambda: len(checkouts) >= n_warm + n_checkouts)
        seconds = time.monotonic() - began
        await settle([system.nodes])
        after = await system.counts()

        if build.is_judged:
            with contextlib.closing(Connection(system.route_ports)) as routes:
                verdict = await judge(workload.history, [system.nodes], routes)
            if verdict.violations:
                sys.exit(f"{build.program} violates the criteria:\n{verdict}")
    times_ms = [(it.ended - it.began) * 1e3 for it in checkouts.values()][n_warm:]
    return {
        **{name: (after[name] - before[name]) / len(times_ms) for name in before},
        "checkouts/s": len(times_ms) / seconds,
        "median of a checkout, ms": statistics.median(times_ms),
    }


def main() -> None:
    """Prints one column for each build, and the ratio of the last build to the first."""
    parser = argparse.ArgumentParser(description=__doc__)
    for flag, text in {
        "--baseline": "another program with the same routes, whose states are not checked",
        "--build": "a build of this example",
    }.items():
        names = ("TIDINGS", "PROGRAM")
        parser.add_argument(flag, nargs=2, type=Path, action="append", metavar=names, help=text)
    parser.add_argument("--extra-group", nargs="+", default=[], help="further groups of a baseline")
    parser.add_argument("--nodes", type=int, nargs="+", choices=[1, 3, 5], default=[1, 3])
    parser.add_argument("--clients", type=int, default=48, help=f"at most {N_SELLERS}")
    parser.add_argument("--checkouts", type=int, default=4_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    builds = [
        Build(tidings.resolve(), program.resolve(), is_judged, tuple(arguments.extra_group))
        for is_judged, pairs in [(False, arguments.baseline), (True, arguments.build)]
        for tidings, program in pairs or []
    ]
    if not builds or not 1 <= arguments.clients <= N_SELLERS:
        parser.error(f"name at least one build, and 1 to {N_SELLERS} clients")
    print("nodes" + " " * 31 + "".join(f"{build.program.name:>16}" for build in builds))
    for n_nodes in arguments.nodes:
        figures: dict[str, dict[Build, list[float]]] = defaultdict(lambda: defaultdict(list))
        for build in builds * arguments.rounds:
            measured = asyncio.run(measure(build, n_nodes, arguments.clients, arguments.checkouts))
            for name, value in measured.items():
                # benches/figures.py reads these lines.
                print(f"figure {n_nodes} nodes: {name} = {value}", file=sys.stderr, flush=True)
                figures[f"{n_nodes:<7}{name}"][build].append(value)
        for name, values in figures.items():
            medians = [statistics.median(values[build]) for build in builds]
            ratio = f"  ratio {medians[-1] / medians[0]:.2f}" if len(builds) > 1 else ""
            print(f"{name:36}{''.join(f'{it:16,.2f}' for it in medians)}{ratio}", flush=True)


if __name__ == "__main__":
    main()
