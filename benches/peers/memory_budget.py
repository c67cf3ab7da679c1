"""Fills every large table of one node, takes a backup, and prints the node's peak memory.

benches/README.md has the method. The exit code is 3 if a target is missed.
"""

import argparse
import asyncio
import json
import logging
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import tidings
from load import call
from processes import Processes, leave_network, memory_mib, wait_until

PORT = 7270
SERVER = f"http://127.0.0.1:{PORT}"
DAY_SECONDS = 86_400
ENTRIES = tidings.Map("entries", int, str)


class Filled(tidings.Event, topic="keys", type="filled.v1", key="key"):
    key: str


class Ordered(tidings.Event, topic="orders", type="ordered.v1", key="key"):
    key: str


class Reserve(tidings.Request[bool], topic="stock", type="reserve.v1", key="key"):
    key: str


class Job(tidings.Event, topic="jobs", type="job.v1", key="key"):
    key: str


class Quote(tidings.Request[str], topic="quotes", type="quote.v1", key="key"):
    key: str


def noise(n_bytes: int) -> str:
    return os.urandom(n_bytes // 2).hex()


def new_key() -> str:
    return uuid.uuid4().hex


keys = tidings.Service("keys", state=int)
orders = tidings.Service("orders", state=int)
stock = tidings.Service("stock")
quotes = tidings.Service("quotes")
jobs = [tidings.Service(f"jobs-{number}") for number in range(3)]
jobs_with_steps: set[tuple[str, str]] = set()


@keys.on
async def fill(event: Filled, cx: tidings.Cx[int]) -> None:
    for number in range(20):
        cx.map(ENTRIES).set(number, noise(100))
    for number in range(5):
        cx.set_timer(f"timer-{number}", DAY_SECONDS)


async def fire(cx: tidings.Cx[int]) -> None:
    cx.state += 1


@orders.on
async def order(event: Ordered, cx: tidings.Cx[int]) -> None:
    cx.ask_all(stock, [Reserve(key=new_key()) for _ in range(100)], timeout=DAY_SECONDS)


@orders.on
async def reserved(answers: tidings.Answers[Reserve], cx: tidings.Cx[int]) -> None:
    cx.state += 1


@stock.on
async def reserve(request: Reserve, cx: tidings.Cx) -> bool:
    return True


@quotes.on
async def quote(request: Quote, cx: tidings.Cx) -> str:
    return noise(46_000)


async def begin_job(job: Job, cx: tidings.Cx) -> None:
    """Records 40 kB of steps, and then waits for the rest of the measurement."""

    async def result(key: str) -> str:
        return noise(10_000)

    for number in range(4):
        await cx.step(f"step {number}", result)
    jobs_with_steps.add((cx.service, job.key))
    raise tidings.RetryIn(DAY_SECONDS / 2)


for number in range(5):
    keys.timer(f"timer-{number}")(fire)
for service in jobs:
    service.on(begin_job)


def lag_of(service: str) -> int:
    return int(json.loads(call(PORT, f"/v1/services/{service}"))["lag"])


def lines_with_ids(n_events: int) -> Iterator[bytes]:
    for _ in range(n_events // 5_000):
        events = (f'{{"type":"a.v1","id":"{new_key()}","data":1}}\n' for _ in range(5_000))
        yield "".join(events).encode()


async def fill_tables(report: Callable[[str], None]) -> None:
    async def until(is_done: Callable[[], bool]) -> None:
        await asyncio.to_thread(wait_until, is_done, 900)

    # It starts once, so that it can be asked while it is down.
    async with tidings.Instance(stock, server=SERVER) as instance:
        await instance.wait_until_ready()
    async with (
        tidings.Instance(keys, orders, quotes, *jobs, server=SERVER) as instance,
        tidings.AsyncClient(server=SERVER) as client,
    ):
        await instance.wait_until_ready()
        for _ in range(10):
            await client.publish_all(Filled(key=new_key()) for _ in range(1_000))
        await until(lambda: lag_of("keys") == 0)
        report("10,000 keys with 20 entries and 5 timers each")

        await client.publish_all(Ordered(key=new_key()) for _ in range(2_000))
        await until(lambda: lag_of("orders") == 0)
        report("2,000 asks of 100 requests, to a service that is down")

        await client.publish_all(Job(key=new_key()) for _ in range(1_000))
        await until(lambda: len(jobs_with_steps) == 3_000)
        for _ in range(1_050):
            await client.ask(quotes, Quote(key=new_key()))
        report("114 MiB of steps in three services; 46 MiB of replies")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--budget-mib", type=int, default=512)
    parser.add_argument("--ids", type=int, default=3_000_000)
    options = parser.parse_args()
    binary = options.binary.resolve()
    # Each of the waiting jobs would log its retry.
    logging.getLogger("tidings").setLevel(logging.ERROR)
    leave_network()
    with Processes() as processes:
        budget = f"{options.budget_mib}MiB"
        pid = processes.spawn(binary, "serve", "--data=data", TIDINGS_NODE__MEMORY=budget).pid
        wait_until(lambda: call(PORT, "/readyz"))

        def report(label: str) -> None:
            print(f"{label}: peak {memory_mib(pid, 'VmHWM'):,.0f} MiB", flush=True)

        def run(*words: str, stdin: bytes = b"") -> None:
            command = [str(binary), *words, f"--server={SERVER}", "--quiet", "--output=none"]
            subprocess.run(command, input=stdin, cwd=processes.folder, check=True)

        asyncio.run(fill_tables(report))
        run("topic", "create", "ids")
        run("publish", "ids", "--file=-", stdin=b"".join(lines_with_ids(options.ids)))
        report(f"{options.ids:,} IDs")

        peak_mib = memory_mib(pid, "VmHWM")
        before_mib = memory_mib(pid, "VmRSS")
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak.
        run("backup", "backups")
        report(f"one backup, which began at {before_mib:,.0f} MiB")
        growth = memory_mib(pid, "VmHWM") / before_mib
        peak_mib = max(peak_mib, memory_mib(pid, "VmHWM"))
    print(
        f"peak: {peak_mib:,.0f} MiB (≤ {options.budget_mib}); during the backup: {growth:.2f} (≤ 1.1)"
    )
    sys.exit(0 if peak_mib <= options.budget_mib and growth <= 1.1 else 3)


if __name__ == "__main__":
    main()
