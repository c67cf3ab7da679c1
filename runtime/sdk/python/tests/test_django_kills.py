"""A Django project under gunicorn takes orders while each kind of process is killed at random.

Each committed order must be published once, and no other. Each event must change its tables once.
`DJANGO_KILLS_SECONDS` is the duration of the load, and `DJANGO_KILLS_SEED` repeats its choices.
Run it with `pytest -s` to see the counts.
"""

import asyncio
import json
import os
import random
import signal
import socket
import sys
from collections import Counter
from pathlib import Path
from time import monotonic
from typing import Any

import aiohttp
import psycopg
import pytest
from databases import ROOT

SECONDS = float(os.getenv("DJANGO_KILLS_SECONDS", "60"))
SEED = int(os.getenv("DJANGO_KILLS_SEED") or random.randrange(10**6))

TEMPLATE = ROOT / "runtime/tools/cli/templates/django"
N_CALLERS = 6
N_ACCOUNTS = 30
VICTIMS = {
    "gunicorn worker": [],
    "instance": ["handlers.1", "handlers.2"],
    "node": ["n1", "n2", "n3"],
    "PostgreSQL": ["postgres.1"],
}

PROJECT = """
nodes = 3
setup = "{python} -m django_project migrate --run-syncdb"

[env]
DJANGO_SETTINGS_MODULE = "django_project.settings"
DATABASE_HOST = "/tmp"
DATABASE_PORT = "{database_port}"
DATABASE_USER = "app"

[services.web]
protocol = "http"
command = ["{python}", "-m", "gunicorn", "--no-control-socket", "--workers=3", "--preload",
    "--bind=127.0.0.1:{{port}}", "django.core.wsgi:get_wsgi_application()"]
port = {web_port}
publish = ["orders"]

[services.handlers]
protocol = "http"
command = ["{python}", "-m", "django_project", "runservices", "ledger", "receipts"]
instances = 2
consume = {{ ledger = ["orders"], receipts = ["bookings"] }}
publish = ["bookings"]

[outbox.app]
url = "postgresql:///app?user=app&host=/tmp&port={database_port}"

[dependencies.postgres]
command = ["sh", "{template}/postgres.sh", "{{data_dir}}", "{{port}}"]
port = {database_port}
ready = ["pg_isready", "--host=127.0.0.1", "--port={{port}}", "--username=app"]
stop_signal = "INT"
"""


async def tidings(line: str) -> str:
    pipe, binary = asyncio.subprocess.PIPE, os.getenv("TIDINGS_BIN", "tidings")
    process = await asyncio.create_subprocess_exec(binary, *line.split(), stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    assert process.returncode == 0, f"tidings {line}: {errors.decode()}"
    return output.decode()


async def published(topic: str) -> Counter[str]:
    lines = await tidings(f"tail {topic} --from start --no-follow -o jsonl")
    return Counter(json.loads(line)["data"]["order"] for line in lines.splitlines())


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


class Trial:
    """The callers, the killer, and what they have seen."""

    def __init__(self) -> None:
        self.web_port, self.database_port = free_port(), free_port()
        self.confirmed = set[str]()
        self.rolled_back = set[str]()
        self.n_unanswered = 0
        self.kills = Counter[str]()
        self._worker_pid = 0
        self._is_over = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for caller in range(N_CALLERS):
                tasks.create_task(self._call(caller))
            await asyncio.gather(*(tasks.create_task(self._kill(kind)) for kind in VICTIMS))
            self._is_over = True

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(f"postgresql://app@%2Ftmp:{self.database_port}/app") as db:
            return db.execute(sql).fetchall()

    def notes(self, kind: str) -> Counter[str]:
        rows = self.query(f"select text from django_project_note where kind = '{kind}'")
        return Counter(text for (text,) in rows)

    async def settle(self) -> None:
        """A last order of each account follows all events of its key, and all their repeats."""
        last = {f"last-{account}": account for account in range(N_ACCOUNTS)}
        async with asyncio.timeout(120 + SECONDS):
            while not last.keys() <= self.notes("receipt").keys():
                placed = {text.split()[0] for text in self.notes("order")}
                for order in last.keys() - placed:
                    url = f"http://127.0.0.1:{self.web_port}/commit/{order}/a{last[order]}/1"
                    # A worker may still have a connection from before the last kill.
                    async with aiohttp.request("POST", url) as response:
                        if response.ok:
                            self.confirmed.add(order)
                await asyncio.sleep(0.5)

    async def _call(self, caller: int) -> None:
        choices, number = random.Random(f"{SEED} {caller}"), 0
        async with aiohttp.ClientSession(f"http://127.0.0.1:{self.web_port}") as session:
            while not self._is_over:
                number += 1
                order, cents = f"{caller}-{number}", choices.randrange(1000)
                ending = choices.choice(["commit", "commit", "savepoint", "rollback"])
                if ending != "commit":
                    self.rolled_back.add(order if ending == "rollback" else f"undone-{order}")
                path = f"/{ending}/{order}/a{choices.randrange(N_ACCOUNTS)}/{cents}"
                try:
                    # Unlike a GET, a POST is not repeated after a broken connection.
                    async with session.post(path, raise_for_status=True) as response:
                        self._worker_pid = int(await response.text())
                    if ending != "rollback":
                        self.confirmed.add(order)
                except aiohttp.ClientError:
                    self.n_unanswered += 1
                    await asyncio.sleep(0.2)
                await asyncio.sleep(choices.expovariate(15))

    async def _kill(self, kind: str) -> None:
        """Each kind has its own killer, so faults overlap. At most one node is down."""
        choices, end = random.Random(f"{SEED} {kind}"), monotonic() + SECONDS
        while monotonic() < end:
            # Without PostgreSQL there is no load, so it gets more time.
            await asyncio.sleep(choices.uniform(0.5, 6 if kind == "PostgreSQL" else 2))
            if names := VICTIMS[kind]:
                name = choices.choice(names)
                await tidings(f"chaos kill {name}")
                await asyncio.sleep(choices.uniform(0, 0.5))
                await tidings(f"chaos revive {name}")
            else:
                self._worker_pid = 0
                async with asyncio.timeout(60):
                    while not (pid := self._worker_pid):
                        await asyncio.sleep(0.01)
                # The worker has just answered, so give it time for its next request.
                await asyncio.sleep(choices.uniform(0, 0.03))
                os.kill(pid, signal.SIGKILL)
            self.kills[kind] += 1


@pytest.mark.slow
async def test_kills_lose_and_double_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trial = Trial()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
    ports = {"web_port": trial.web_port, "database_port": trial.database_port}
    project = PROJECT.format(python=sys.executable, template=TEMPLATE, **ports)
    Path("tidings.project.toml").write_text(project)
    print(f"\nseed {SEED}, at least {SECONDS:g} s, logs in {tmp_path}")
    try:
        await tidings("up --port 0")
        await trial.run()
        await trial.settle()
        orders = [text.split() for text in trial.notes("order").elements()]
        found = {
            "published orders": await published("orders"),
            "bookings in the table": trial.notes("booking"),
            "emitted bookings": await published("bookings"),
            "receipts in the table": trial.notes("receipt"),
        }
        balances = dict(trial.query("select name, cents from django_project_account"))
    finally:
        await tidings("down")

    committed, expected_balances = Counter(order for order, _, _ in orders), Counter[str]()
    for _, account, cents in orders:
        expected_balances[account] += int(cents)
    print("kills:", ", ".join(f"{n} {kind}" for kind, n in sorted(trial.kills.items())))
    print(
        f"orders: {committed.total()} committed, {len(trial.confirmed)} of them confirmed; "
        f"{len(trial.rolled_back)} rolled back; {trial.n_unanswered} requests failed"
    )
    for name, counts in found.items():
        print(
            f"{name}: {counts.total()}; {(committed - counts).total()} missing, "
            f"{counts.total() - len(counts)} doubled, "
            f"{len(counts.keys() & trial.rolled_back)} rolled back"
        )
    assert trial.kills.keys() == VICTIMS.keys() and trial.confirmed and trial.rolled_back
    assert trial.confirmed <= committed.keys() and not trial.rolled_back & committed.keys()
    assert set(committed.values()) == {1}
    for name, counts in found.items():
        assert counts == committed, name
    assert balances == dict(expected_balances)
