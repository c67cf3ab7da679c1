#!/usr/bin/env python3
"""Records `tests/fixtures/tdgs/backups.tar.gz`, the backups that `tidings migrate` is tested with.

    source .ci/checks.sh && tests/upgrade/migration/record.py BINARY_OF_c044f262

The binary needs the feature `nats`. The release's own fixtures have only one cluster's backups, so
this adds:

    rare-logged, rare-archived   backups of these data directories, with outbox cancellations
    outbox                       events that were cancelled as rows: one settled, one scheduled
    erasures, later-exports      two backups and two exports, with an erasure before each
    reserved                     a timer whose name begins with `tidings.`
    cells                        two cells and their NATS data, with requests that cell 2 hasn't read
    moving                       a cell during a move
"""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from signal import SIGCONT, SIGQUIT, SIGSTOP, SIGTERM
from tempfile import TemporaryDirectory

from nodes import Node, Process, free_port, running, wait_until

TESTS = Path(__file__).resolve().parents[2]
FIXTURES = TESTS / "fixtures/tdgs"
BINARY = Path(sys.argv[1]).resolve()
NODE = Node(BINARY)


def handle(service: str, topic: str, **outcome: object) -> None:
    """Leases a stateful service's next event, and reports this outcome."""
    request = {"topics": [topic], "plan": {"state_version": 1}, "max_events": 1}
    grant = NODE.post(f"/v1/groups/{service}/lease", request)
    event = {"topic": topic, "offset": grant["events"][0]["offset"]}
    NODE.post(f"/v1/leases/{grant['lease']}", {"outcomes": [event | outcome]})


def wait_until_handled(service: str) -> None:
    wait_until(lambda: NODE.get(f"/v1/groups/{service}")["lag"] == 0)


def record_rare() -> None:
    for data in ["rare-logged", "rare-archived"]:
        with NODE.serving(data):
            NODE.run(f"backup out/{data}")


def record_outbox() -> None:
    port = free_port()
    url = f"postgres://postgres@127.0.0.1:{port}/postgres"

    def sql(statements: str) -> bool:
        psql = ["psql", "--quiet", url, "-c", statements]
        return subprocess.run(psql, capture_output=True, check=True).returncode == 0

    with (
        TemporaryDirectory() as database,
        running(TESTS / "postgres/serve", "postgres", database, str(port), stop=SIGQUIT),
    ):
        wait_until(lambda: sql(NODE.run("bridge outbox-sql")))
        with NODE.serving("outbox", f'outbox.shop = {{ url = "{url}", topics = ["orders"] }}'):
            NODE.run("topic create orders")
            NODE.run("topic set orders --age forever")
            for service in ["mail", "billing"]:
                request = {"topics": ["orders"], "plan": {"state_version": 1}, "wait_ms": 0}
                NODE.post(f"/v1/groups/{service}/lease", request)
            NODE.run("bridge pause shop")
            wait_until(lambda: NODE.get("/v1/bridges")[0]["state"] == "paused")
            for row, due in [("now", "null"), ("later", "now() + interval '300 days'")]:
                columns = "id, topic, type, key, data, deliver_at"
                values = f"'{row}', 'orders', 'a.v1', 'k', '1', {due}"
                sql(f"insert into tidings.outbox ({columns}) values ({values})")
                NODE.run(f"event cancel {row} --topic orders --service mail")
            NODE.run("bridge resume shop")
            wait_until(lambda: "later" in NODE.run("event scheduled"))
            handle("billing", "orders", outcome="dead_letter", error="it failed")
            wait_until_handled("billing")
            # The relay ends its pending cancellations a moment after it has caught up.
            time.sleep(15)
            NODE.run("backup out/outbox")


def record_erasures() -> None:
    with NODE.serving("erasures"):
        NODE.run("topic create people")
        NODE.run("topic set people --age forever")
        for key in ["ada", "bob", "cy", "di", "ed"]:
            NODE.run(f"credential create {key} --publish people")
            data = json.dumps(f"secret of {key}")
            NODE.run(f"publish people '{data}' --type a.v1 --key {key}")
            handle("people", "people", outcome="ack", state=f"secret of {key}")
            request = {"id": key, "type": "a.v1", "key": key, "data": f"secret of {key}"}
            NODE.post("/v1/topics/people/events?reply_from=people&wait_ms=0", request)
            handle("people", "people", outcome="dead_letter", error=f"secret of {key}")
        wait_until_handled("people")
        NODE.run("service pause people")
        NODE.run("dead redrive people people@9")
        NODE.run("backup out/erasures")
        for key, save in [
            ("ada", "backup out/erasures"),
            ("bob", "backup export out/erasures"),
            ("cy", "backup export out/later-exports"),
        ]:
            NODE.run(f"erase --key {key} --discard-unhandled --yes")
            NODE.run(f"credential revoke {key}")
            NODE.run(save)


def record_reserved() -> None:
    with NODE.serving("reserved"):
        NODE.run("topic create clocks")
        NODE.run("publish clocks 1 --type a.v1 --key k")
        handle("clocks", "clocks", outcome="ack", state=1, timers={"tidings.tick": 3_600_000})
        wait_until_handled("clocks")
        NODE.run("backup out/reserved")


@contextmanager
def cell(number: int, node: Node, nats_port: int) -> Iterator[Process]:
    names = ["deposits", "booked", "reminders", "audits", "approvals"]
    topics = json.dumps([f"cells.{name}" for name in names])
    url = f"nats://127.0.0.1:{nats_port}"
    table = f'number = {number}, url = "{url}", topics = {topics}, partitions = 4'
    with node.serving(f"cells-logged/{number}", f"cell = {{ {table} }}") as process:
        yield process


def record_cells() -> None:
    one, two, port = Node(BINARY), Node(BINARY), free_port()
    nats = ["nats-server", "-js", "-a", "127.0.0.1", "-p", str(port), "-sd", "cells-logged/nats"]

    def is_idle(node: Node) -> bool:
        link = node.get("/v1/status")["cell"]
        return bool(link["unsent"] == link["unread"] == 0)

    with running(*nats, "-l", "nats.log", stop=SIGTERM), cell(1, one, port):
        with cell(2, two, port):
            wait_until(lambda: is_idle(one) and is_idle(two))
            two.run("backup out/cells/2")
        for key in "abcdefgh":
            data = {"key": key, "amount": 1}
            event = {"id": f"unread-{key}", "type": "deposit.v1", "key": key, "data": data}
            path = "/v1/topics/cells.deposits/events?reply_from=cells&wait_ms=0"
            one.post(path, event | {"headers": [["tenant", "acme"]]})
        time.sleep(2)
        wait_until(lambda: is_idle(one))
        one.run("backup out/cells/1")
    shutil.copytree("cells-logged/nats", "out/cells/nats")

    with (
        running(*nats, "-l", "nats.log", stop=SIGTERM),
        cell(1, one, port),
        cell(2, two, port) as receiver,
    ):
        wait_until(lambda: is_idle(one) and is_idle(two))

        # A move of a few keys ends at once, so the receiver runs only in short turns.
        def is_moving() -> bool:
            receiver.send_signal(SIGCONT)
            time.sleep(0.01)
            receiver.send_signal(SIGSTOP)
            time.sleep(0.5)
            return bool(one.get("/v1/status")["cell"]["moves"])

        receiver.send_signal(SIGSTOP)
        move = ["cell", "move", "--to=2", "--count=1", "--timeout=2m"]
        with running(BINARY, "-q", *move, TIDINGS_CLIENT__SERVER=one.url):
            wait_until(is_moving)
        one.run("backup out/moving")


def main() -> None:
    with TemporaryDirectory() as folder, chdir(folder):
        subprocess.run(["tar", "-xzf", FIXTURES / "files.tar.gz"], check=True)
        Path("out").mkdir()
        record_rare()
        record_outbox()
        record_erasures()
        record_reserved()
        record_cells()
        # This fails if the fixture exists, because a released fixture never changes.
        with (FIXTURES / "backups.tar.gz").open("xb") as archive:
            options = ["--owner=0", "--group=0", "--numeric-owner", "-C", "out"]
            names = sorted(path.name for path in Path("out").iterdir())
            subprocess.run(["tar", *options, "-cz", *names], stdout=archive, check=True)


if __name__ == "__main__":
    main()
