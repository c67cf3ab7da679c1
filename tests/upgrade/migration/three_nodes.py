#!/usr/bin/env python3
"""Migrates a live three-node cluster of c044f262 with open steps, asks and tickets.

    tests/upgrade/migration/three_nodes.py OLD_BINARY OLD_SOURCES NEW_BINARY

Everything must read the same afterwards, and the open work must finish exactly once.
"""

import json
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from signal import SIGTERM
from tempfile import TemporaryDirectory
from typing import Any

from nodes import Node, running, wait_until

OLD_BINARY, OLD_SOURCES, NEW_BINARY = (Path(path).resolve() for path in sys.argv[1:])
SHOP = Path(__file__).resolve().with_name("shop.py")
KEYS = [f"k{number}" for number in range(20)]
BAD_KEYS = KEYS[:5]
STATEFUL = ["orders", "surveys", "prices", "reviews"]
TOPICS = ["orders", "surveys", "prices", "approvals", "reviews"]


@contextmanager
def cluster(binary: Path) -> Iterator[Node]:
    node = Node(binary)
    try:
        node.run(f"up -n 3 --port {node.port}")
        yield node
    finally:
        node.run("down")


@contextmanager
def services(node: Node, **variables: str) -> Iterator[None]:
    with running(sys.executable, SHOP, stop=SIGTERM, TIDINGS_CLIENT__SERVER=node.url, **variables):
        yield


def ask(node: Node, service: str, key: str, wait_ms: int, **fields: object) -> Any:
    """Sends a request, or repeats it to get its answer."""
    kind = {"approvals": "approve.v1", "prices": "price.v1"}[service]
    event = {"id": f"ask-{key}", "type": kind, "key": key, "data": {"key": key, **fields}}
    return node.post(f"/v1/topics/{service}/events?reply_from={service}&wait_ms={wait_ms}", event)


def begin_work(old: Node) -> None:
    def service(name: str) -> Any:
        return old.get(f"/v1/groups/{name}")

    def n_retrying(name: str) -> int:
        return sum(topic["retrying"] for topic in service(name)["subscriptions"])

    wait_until(lambda: all(service(name)["members"] for name in TOPICS))
    for key in KEYS:
        order = {"key": key, "is_bad": key in BAD_KEYS}
        old.post("/v1/topics/orders/events", {"type": "order.v1", "key": key, "data": order})
        survey = {"type": "survey.v1", "key": key, "data": {"key": key}}
        old.post("/v1/topics/surveys/events", survey)
        ask(old, "approvals", key, 0)
        assert ask(old, "prices", key, 30_000, is_slow=False)["reply"] == 10
    wait_until(lambda: service("orders")["dead_letters"] == len(BAD_KEYS))
    wait_until(lambda: n_retrying("orders") == len(KEYS) - len(BAD_KEYS))
    wait_until(lambda: n_retrying("prices") == service("prices")["lag"] == len(KEYS))
    wait_until(lambda: n_retrying("reviews") == len(KEYS))


def read_all(node: Node, services_path: str) -> dict[str, Any]:
    found = {}
    for name in TOPICS:
        found[f"events {name}"] = node.get(f"/v1/topics/{name}/events?from=0&limit=1000")["events"]
        service = node.get(f"{services_path}/{name}")
        fields = ["subscriptions", "lag", "dead_letters", "open_tickets"]
        found[f"service {name}"] = {field: service.get(field) for field in fields}
        found[f"dead {name}"] = node.get(f"{services_path}/{name}/dead")["dead_letters"]
    for name in STATEFUL:
        found[f"state {name}"] = node.get(f"{services_path}/{name}/state/keys")["keys"]
    for offset, key in enumerate(KEYS):
        event = node.get(f"/v1/topics/orders/events/{offset}")
        [delivery] = event[services_path.removeprefix("/v1/")]
        found[f"steps {key}"] = delivery["steps"]
        found[f"asks {key}"] = json.loads(node.run(f"-o json state get surveys {key}"))["asks"]
        found[f"reply {key}"] = ask(node, "prices", key, 30_000, is_slow=False)["reply"]
    return found


def assert_includes(new: Any, old: Any, place: str) -> None:
    """The new release may add fields, and calls a group a service."""
    if isinstance(old, dict):
        for name, value in old.items():
            renamed = name.replace("group", "service")
            assert_includes(new.get(renamed), value, f"{place} {name}")
    elif isinstance(old, list):
        for new_item, old_item in zip(new, old, strict=True):
            assert_includes(new_item, old_item, place)
    else:
        assert new == old, f"{place}: {new!r} instead of {old!r}"


def finish_work(new: Node, before: dict[str, Any]) -> None:
    def states(service: str) -> dict[str, Any]:
        keys = new.get(f"/v1/services/{service}/state/keys")["keys"]
        return {row["key"]: row["state"] for row in keys if row["state"]["n_finished"]}

    new.run("dead redrive orders --all")
    for service in ["orders", "prices", "reviews"]:
        new.run(f"service retry {service} --all")
    wait_until(lambda: all(len(states(name)) >= len(KEYS) for name in STATEFUL))
    wait_until(lambda: all(new.get(f"/v1/services/{name}")["lag"] == 0 for name in TOPICS))

    for key in KEYS:
        receipt = before[f"steps {key}"][0]["result"]
        assert states("orders")[key] == {"n_finished": 1, "result": receipt}, key
        assert states("surveys")[key] == {"n_finished": 1, "result": "[10, 20]"}, key
        assert ask(new, "approvals", key, 30_000)["reply"] == f"approved {key}"
    for service in STATEFUL:
        assert {state["n_finished"] for state in states(service).values()} == {1}, service
    effects = Counter(Path("effects.log").read_text().splitlines())
    assert effects == {f"{step} {key}": 1 for step in ["charge", "ship"] for key in KEYS}, effects


def main() -> None:
    with TemporaryDirectory() as folder, chdir(folder):
        with cluster(OLD_BINARY) as old:
            with services(old, PYTHONPATH=str(OLD_SOURCES / "runtime/sdk/python/src")):
                begin_work(old)
            before = read_all(old, "/v1/groups")
            old.run("backup old")
        shutil.move(".tidings", "retired")

        print(Node(NEW_BINARY).run("migrate old --data .tidings"))
        with cluster(NEW_BINARY) as new:
            assert_includes(read_all(new, "/v1/services"), before, "")
            print(f"{len(before)} reads are the same on three new nodes")
            with services(new, IS_OPEN="1"):
                finish_work(new, before)
            assert not new.get("/v1/status")["problems"]
        print(f"{len(KEYS)} jobs with steps, asks and tickets each finished once")


if __name__ == "__main__":
    main()
