"""The two commands of verify.toml: `load` runs until SIGTERM, and `check` judges its history.

The load pauses the stock now and then, so that reservations time out. One seller also has a
backlog of open orders: 50,000, or the number in the variable BACKLOG_ORDERS.
"""

import asyncio
import contextlib
import os
import pickle
import signal
import sys
from pathlib import Path
from urllib.parse import urlsplit

from connection import Connection
from criteria import check_charges, judge
from nodes import Nodes
from workload import History, Workload

N_SELLERS = 20
N_CLIENTS = 8
# `verify` keeps every event of a run in memory, so the clients take their time.
CLIENT_PAUSE_SECONDS = 0.05
STOCK_RUNS_SECONDS = 12


def ports(variable: str) -> list[int]:
    """The ports of the URLs in a variable that `verify` has set."""
    return [urlsplit(url).port or 80 for url in os.environ[variable].split(",")]


NODE_PORTS = ports("TIDINGS_CLIENT__SERVER")
ROUTE_PORTS = ports("VERIFY_MARKETPLACE_URL")
HISTORY = Path(f".tidings/history-{ROUTE_PORTS[0]}.pickle")


async def load() -> None:
    """Runs the workload, and saves its history."""
    HISTORY.parent.mkdir(exist_ok=True)
    HISTORY.unlink(missing_ok=True)
    end = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, end.set)
    workload = Workload(ROUTE_PORTS, N_SELLERS)
    await workload.stock_up()
    await asyncio.gather(
        workload.add_backlog(Nodes(NODE_PORTS), int(os.getenv("BACKLOG_ORDERS", "50000"))),
        workload.run(N_CLIENTS, end.is_set, CLIENT_PAUSE_SECONDS),
        interrupt_stock(end),
    )
    HISTORY.write_bytes(pickle.dumps(workload.history))


async def interrupt_stock(end: asyncio.Event) -> None:
    """Pauses the stock again and again, each time for twice the timeout of a reservation."""

    async def wait(seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(end.wait(), seconds)

    nodes = Nodes(NODE_PORTS)
    await wait(STOCK_RUNS_SECONDS / 2)
    while not end.is_set():
        await nodes.post("/v1/services/stock/pause", {"this_cell": True})
        await wait(2 * int(os.environ["RESERVE_WITHIN_MS"]) / 1_000)
        await nodes.post("/v1/services/stock/resume", {"this_cell": True})
        await wait(STOCK_RUNS_SECONDS)
    # A node that was cut off may have passed on a pause after its repeat.
    await nodes.post("/v1/services/stock/resume", {"this_cell": True})


async def check() -> None:
    """Prints the verdict, and exits with 1 unless all criteria hold."""
    if not HISTORY.exists():
        sys.exit("the load has left no history: it has failed, or some request has got no answer")
    history: History = pickle.loads(HISTORY.read_bytes())
    verdict = await judge(history, [Nodes(NODE_PORTS)], Connection(ROUTE_PORTS))
    check_charges(verdict, history, await bank_statement())
    print(f"{len(history.checkouts):,} checkouts, and a backlog of {len(history.backlog):,} orders")
    print(verdict)
    if verdict.violations:
        sys.exit(f"the history is in {HISTORY.resolve()}")
    HISTORY.unlink()
    if not verdict.n_given_back:
        sys.exit("no reservation has come late, so the run shows too little; let it run longer")


async def bank_statement() -> list[str]:
    """All calls that the bank has got."""
    host, port = os.environ["BANK"].split(":")
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(b"statement\n")
        return (await reader.read()).decode().splitlines()


if __name__ == "__main__":
    asyncio.run({"load": load, "check": check}[sys.argv[1]]())
