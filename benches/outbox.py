"""Measures the outbox: the cost for writers, the rate and memory of the relay, and the latency.

benches/README.md has the set-up and the method. The exit code is 1 if a target is missed.
"""

import argparse
import asyncio
import contextlib
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import tidings

SERVE = Path(__file__).resolve().parents[1] / "tests/postgres/serve"
N_WRITERS = 8
COMMITS_PER_SECOND = 100
# One transaction with an event of about 250 bytes, for one of 1,000 keys.
INSERT = """insert into tidings.outbox (topic, type, key, data)
select '{topic}', 'price.v1', item, json_build_object('item', item::text,
    'inserted_at', extract(epoch from clock_timestamp()), 'note', repeat('x', 200))
from floor(random() * 1000) item"""


class Price(tidings.Event, topic="prices", type="price.v1", key="item"):
    item: str
    inserted_at: float


def run(*command: object, stdin: str = "") -> str:
    ended = subprocess.run(list(map(str, command)), input=stdin, text=True, capture_output=True)
    if ended.returncode:
        raise OSError(f"{command[0]}: {ended.stderr}")
    return ended.stdout


def wait_until(is_done: Callable[[], object]) -> None:
    """Repeats a call while its result is false or it raises `OSError`."""
    end, reason = time.monotonic() + 120, "the condition is false"
    while time.monotonic() < end:
        try:
            if is_done():
                return
        except OSError as error:
            reason = str(error)
        time.sleep(0.02)
    sys.exit(f"not done after two minutes: {reason}")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


class System:
    """PostgreSQL and one node with an outbox. Both sync their writes."""

    def __init__(self, binary: Path, cleanup: contextlib.ExitStack) -> None:
        def start(stop: int, *command: object, **variables: str) -> int:
            folder = cleanup.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
            env = {name: it for name, it in os.environ.items() if not name.startswith("TIDINGS_")}
            output = None if os.getenv("VERBOSE") else subprocess.DEVNULL
            process = subprocess.Popen(
                list(map(str, command)),
                cwd=folder,
                env=env | variables,
                stdout=output,
                stderr=output,
            )
            cleanup.callback(process.wait)
            cleanup.callback(process.send_signal, stop)
            return process.pid

        port = free_port()
        self.binary, self.database = binary, f"postgres://postgres@127.0.0.1:{port}/postgres"
        start(signal.SIGQUIT, SERVE, "postgres", ".", port, "--fsync=on")
        wait_until(lambda: self.sql("select 1"))
        self.sql(run(binary, "bridge", "outbox-sql"))

        port = free_port()
        self.server = f"http://127.0.0.1:{port}"
        settings = {"TIDINGS_HTTP__PORT": str(port), "TIDINGS_OUTBOX__BENCH__URL": self.database}
        self.node_pid = start(signal.SIGKILL, binary, "serve", **settings)
        wait_until(lambda: self.sql("table tidings.relay"))
        wait_until(lambda: self.command("topic create backlog"))

    def sql(self, sql: str) -> str:
        return run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", self.database, stdin=sql).strip()

    def command(self, words: str) -> str:
        return run(self.binary, "--server", self.server, *words.split())

    def write(self, topic: str, *options: str) -> float:
        """Runs pgbench, and returns its commits per second."""
        options += ("--no-vacuum", "--protocol=prepared", "--file=-", f"--client={N_WRITERS}")
        printed = run("pgbench", *options, self.database, stdin=INSERT.format(topic=topic))
        return float(printed.split("tps = ")[1].split()[0])

    def n_events(self, topic: str) -> int:
        with urllib.request.urlopen(f"{self.server}/v1/topics/{topic}", timeout=10) as response:
            return int(json.load(response)["end"])

    def memory_mib(self, field: str) -> float:
        status = Path(f"/proc/{self.node_pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) / 1024


def fill(system: System, seconds: int, *, has_trigger: bool) -> float:
    """Fills the emptied outbox, and returns the rows per second."""
    switch = "enable" if has_trigger else "disable"
    system.sql(f"alter table tidings.outbox {switch} trigger renumber")
    system.sql("truncate tidings.outbox; checkpoint")
    return system.write("backlog", f"--time={seconds}", "--jobs=2")


def drain(system: System, n_rows: int) -> float:
    """Resumes the relay, and returns the rows per second."""
    began = time.perf_counter()
    system.command("bridge resume bench")
    wait_until(lambda: system.n_events("backlog") >= n_rows)
    return n_rows / (time.perf_counter() - began)


async def measure_latencies_ms(system: System, seconds: int) -> list[float]:
    service = tidings.Service("latency")
    latencies: asyncio.Queue[float] = asyncio.Queue()

    @service.on
    async def handle(price: Price) -> None:
        latencies.put_nowait((time.time() - price.inserted_at) * 1000)

    async def commit(n_per_writer: int) -> list[float]:
        options = f"--rate={COMMITS_PER_SECOND}", f"--transactions={n_per_writer}"
        await asyncio.to_thread(system.write, "prices", *options)
        return [
            await asyncio.wait_for(latencies.get(), 30) for _ in range(n_per_writer * N_WRITERS)
        ]

    async with tidings.Instance(service, server=system.server):
        # These events wait for the service to join its group.
        await commit(5)
        return await commit(seconds * COMMITS_PER_SECOND // N_WRITERS)


def measure(system: System, seconds: int) -> dict[str, bool]:
    """Prints the figures, and returns for each target whether it is met."""
    print(f"PostgreSQL {system.sql('show server_version')}, {os.cpu_count()} cores")
    system.command("bridge pause bench")
    relays = "select pid from pg_stat_activity where client_port > 0 and pid <> pg_backend_pid()"
    wait_until(lambda: not system.sql(relays))
    bare = fill(system, seconds, has_trigger=False)
    print(f"fill without the trigger  {bare:,.0f} rows/s")
    filled = fill(system, seconds, has_trigger=True)
    print(f"fill with the trigger     {filled:,.0f} rows/s ({filled / bare - 1:+.0%})")

    n_rows = int(system.sql("select count(*) from tidings.outbox"))
    before = system.memory_mib("VmRSS")
    drained = drain(system, n_rows)
    after, peak = (system.memory_mib(field) - before for field in ("VmRSS", "VmHWM"))
    print(f"drain                     {drained:,.0f} rows/s of {n_rows:,} rows")
    print(f"drain / fill              {drained / filled:.1f}")
    print(f"memory of the node        {before:.0f} MiB, {after:+.0f} afterwards, {peak:+.0f} peak")

    latencies = asyncio.run(measure_latencies_ms(system, seconds))
    median = statistics.median(latencies)
    p99 = statistics.quantiles(latencies, n=100, method="inclusive")[-1]
    print(f"commit to handler         median {median:.1f} ms, p99 {p99:.1f} ms")
    return {
        "the topic has as many events as the backlog had rows": system.n_events("backlog")
        == n_rows,
        "the relay drains at least twice as fast as the writers fill": drained >= 2 * filled,
        "the memory grows by at most 64 MiB": peak <= 64,
        "the median latency is at most 25 ms": median <= 25,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=Path, help="the path of a release build")
    parser.add_argument("--seconds", type=int, default=25, help="the length of each of three loads")
    options = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        targets = measure(System(options.tidings.resolve(), cleanup), options.seconds)
    for target, is_met in targets.items():
        print(f"{'met' if is_met else 'MISSED'}: {target}")
    sys.exit(not all(targets.values()))


if __name__ == "__main__":
    main()
