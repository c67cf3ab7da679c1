"""Sends a backlog to a broker and back over a slow link, and prints how well it uses the link.

benches/README.md has the method. The exit code is 3 if a target is missed.
"""

import argparse
import base64
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from processes import (
    Process,
    Processes,
    leave_network,
    memory_mib,
    ports,
    wait_for_port,
    wait_until,
)

KAFKA = Path(__file__).parents[2] / "tests/kafka/kafka.py"
# The link's limit does not apply to these ports.
NODE_PORTS = (7270, 7280)
BUDGET_MIB = 256
SPEED_MIN = 0.7
TRAFFIC_MAX = 1.3
N_PUBLISHERS = 8
REQUEST_BYTES = 500_000
# The topic that `tidings bench member` reads.
TOPIC = "bench"
BRIDGES = f"""
[bridge.out]
url = "URL"
write = "backlog"
topic = "{TOPIC}"
create = true
[bridge.in]
url = "URL"
read = "backlog"
topic = "received"
create = true
"""


def nats(processes: Processes) -> str:
    port = next(ports)
    processes.spawn("nats-server", "-js", "-sd", "nats", "-a", "127.0.0.1", "-p", port)
    wait_for_port(port)
    return f"nats://127.0.0.1:{port}"


def kafka(processes: Processes) -> str:
    folder = f"{processes.folder}/kafka"
    processes.callback(lambda: subprocess.run([KAFKA, "down", folder]))
    up = (str(KAFKA), "up", folder, "num.partitions=12")
    return "kafka://" + subprocess.check_output(up, text=True).strip()


def rabbitmq(processes: Processes) -> str:
    port, mapper, folder = next(ports), next(ports), processes.folder
    processes.spawn("epmd", "-port", mapper, "-address", "127.0.0.1")
    processes.spawn(
        os.getenv("ACCEPT_RABBITMQ", "/usr/lib/rabbitmq/bin/rabbitmq-server"),
        HOME=folder,
        ERL_EPMD_PORT=mapper,
        RABBITMQ_NODENAME="bench@localhost",
        RABBITMQ_NODE_PORT=port,
        RABBITMQ_DIST_PORT=next(ports),
        RABBITMQ_MNESIA_BASE=f"{folder}/rabbit",
        RABBITMQ_LOG_BASE=f"{folder}/log",
        RABBITMQ_PID_FILE=f"{folder}/pid",
        RABBITMQ_ENABLED_PLUGINS_FILE=f"{folder}/plugins",
    )
    wait_for_port(port)
    # The child is only a script.
    processes.callback(os.kill, int(Path(folder, "pid").read_text()), 9)
    return f"amqp://127.0.0.1:{port}"


BROKERS: dict[str, Callable[[Processes], str]] = {
    "nats": nats,
    "kafka": kafka,
    "rabbitmq": rabbitmq,
}


class Node(NamedTuple):
    process: Process
    port: int

    def call(self, path: str, body: object = None) -> Any:
        """Repeats the request until the node takes it. A list is a batch of events."""
        content, kind = None if body is None else json.dumps(body), "application/json"
        if isinstance(body, list):
            content, kind = "\n".join(map(json.dumps, body)), "application/x-ndjson"
        for _ in range(600):
            with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
                method = "GET" if body is None else "POST"
                connection.request(method, path, content, {"content-type": kind})
                response = connection.getresponse()
                answer = response.read()
            if response.status < 300:
                return json.loads(answer)
            if response.status in (400, 413, 422):
                break
            time.sleep(0.1)
        sys.exit(f"{path}: {answer!r}")

    def bridge(self, name: str) -> Any:
        return next((bridge for bridge in self.call("/v1/bridges") if bridge["name"] == name), {})

    def wait_for(self, name: str, field: str, value: object) -> None:
        wait_until(lambda: self.bridge(name).get(field) == value)

    def control(self, name: str, action: str) -> None:
        self.call(f"/v1/services/bridge.{name}/{action}", {})


class Transfer(NamedTuple):
    """One direction. `progress` returns the events that have crossed since `start` was called."""

    node: Node
    bridge: str
    start: Callable[[], object]
    progress: Callable[[], int]

    @classmethod
    def of_bridge(cls, node: Node, name: str) -> "Transfer":
        return cls(
            node, name, lambda: node.control(name, "resume"), lambda: node.bridge(name)["copied"]
        )


@dataclass
class Scene:
    tidings: str
    processes: Processes
    url: str
    n_events: int
    event_bytes: int
    n_published: int = 0

    def start(self, number: int, settings: str, *command: str) -> Node:
        port = NODE_PORTS[number]
        file = Path(self.processes.folder, f"{number}.toml")
        file.write_text(settings.replace("URL", self.url))
        process = self.processes.spawn(
            self.tidings,
            *(command or ["serve"]),
            TIDINGS_CONFIG=file,
            TIDINGS_HTTP__PORT=port,
            TIDINGS_NODE__DATA_DIR=f"node-{number}",
            TIDINGS_NODE__MEMORY=f"{BUDGET_MIB}MiB",
        )
        wait_for_port(port)
        node = Node(process, port)
        node.call("/v1/topics", {"name": "other"})
        return node

    def publish(self, node: Node) -> None:
        """The payloads are random bytes, so compression does not help."""
        step = max(1, REQUEST_BYTES // self.event_bytes)

        def send(first: int) -> int:
            keys = range(first, min(first + step, self.n_events))
            data = (base64.b64encode(os.urandom(self.event_bytes)).decode() for _ in keys)
            events = [
                {"type": "a.v1", "key": str(key), "data_base64": text}
                for key, text in zip(keys, data, strict=True)
            ]
            node.call(f"/v1/topics/{TOPIC}/events", events)
            return len(events)

        with ThreadPoolExecutor(N_PUBLISHERS) as pool:
            for n_sent in pool.map(send, range(0, self.n_events, step)):
                self.n_published += n_sent

    def bridges(self) -> Iterator[Transfer]:
        node = self.start(0, BRIDGES)
        for name in ("out", "in"):
            node.control(name, "pause")
        self.publish(node)
        yield Transfer.of_bridge(node, "out")
        yield Transfer.of_bridge(node, "in")

    def topics(self) -> Iterator[Transfer]:
        node = self.start(0, f'[broker]\nurl = "URL"\ntopics = ["{TOPIC}"]', "bench", "member")
        feed = f"broker.{TOPIC}.bench"
        node.wait_for(feed, "lag", 0)
        node.control(feed, "pause")
        publishing = threading.Thread(target=self.publish, args=[node], daemon=True)
        yield Transfer(node, f"broker.{TOPIC}", publishing.start, lambda: self.n_published)
        yield Transfer.of_bridge(node, feed)

    def cells(self) -> Iterator[Transfer]:
        """The first cell owns all partitions, so each event of the second one crosses to it."""
        settings = f'[cell]\nurl = "URL"\ntopics = ["{TOPIC}"]\nnumber = '
        owner, sender = (self.start(idx, f"{settings}{idx + 1}") for idx in range(2))
        for node in (owner, sender):
            node.wait_for("cell", "state", "running")
            node.control("cell", "pause")
        self.publish(sender)
        yield Transfer.of_bridge(sender, "cell")
        yield Transfer.of_bridge(owner, "cell")._replace(
            progress=lambda: owner.call(f"/v1/topics/{TOPIC}")["end"]
        )


USES = {"bridges": Scene.bridges, "topics": Scene.topics, "cells": Scene.cells}


def limit_link(mbit: int) -> None:
    """Both directions share the limit, and a queue of 50 ms. With 0, bytes are only counted."""
    subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], stderr=subprocess.DEVNULL)
    rate = mbit or 100_000
    commands = [
        "qdisc add dev lo root handle 1: htb default 1",
        f"class add dev lo parent 1: classid 1:1 htb rate {rate}mbit burst 128k cburst 128k"
        " quantum 1514",
        f"qdisc add dev lo parent 1:1 bfifo limit {rate * 6_250 + 128_000}",
    ]
    for port in NODE_PORTS:
        for end in ("sport", "dport"):
            match = f"match ip {end} {port} 0xffff"
            commands.append(f"filter add dev lo parent 1: protocol ip u32 {match} flowid 1:0")
    subprocess.run(["tc", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def n_wire_bytes() -> int:
    queues = json.loads(subprocess.check_output(["tc", "-s", "-j", "qdisc", "show", "dev", "lo"]))
    return sum(queue["bytes"] for queue in queues if queue["kind"] == "bfifo")


def run(scene: Scene, transfer: Transfer, mbit: int, label: str) -> bool:
    """Prints one direction, and returns whether it has met the targets."""
    node, n_bytes = transfer.node, scene.n_events * scene.event_bytes
    seconds_max = 4 * n_bytes * 8 / (mbit * 1e6) if mbit else 120
    limit_link(mbit)
    began, slowest, is_throttled = time.monotonic(), 0.0, False
    transfer.start()
    while (n_crossed := transfer.progress()) < scene.n_events:
        if time.monotonic() - began > seconds_max:
            break
        time.sleep(0.1)
        asked = time.monotonic()
        node.call("/v1/topics/other/events", {"type": "a.v1", "data": "a" * 100_000})
        slowest = max(slowest, time.monotonic() - asked)
        is_throttled |= any(
            it["kind"] == "low_memory" for it in node.call("/v1/status")["problems"]
        )
    rate = n_crossed * scene.event_bytes * 8 / (time.monotonic() - began) / 1e6
    traffic, peak_mib = n_wire_bytes() / n_bytes, memory_mib(node.process.pid, "VmHWM")
    limit_link(0)
    print(
        f"{label}: {n_crossed} of {scene.n_events} events of {scene.event_bytes} bytes; "
        + (f"{rate / mbit:.2f} of {mbit} Mbit/s; " if mbit else f"{rate:.0f} Mbit/s; ")
        + f"{traffic:.2f} times their bytes; peak {peak_mib:.0f} MiB; other publishes within "
        f"{slowest:.2f} s{', throttled' if is_throttled else ''}; "
        f"last error: {node.bridge(transfer.bridge)['last_error']}",
        flush=True,
    )
    is_fast = n_crossed >= scene.n_events and rate >= SPEED_MIN * mbit
    return is_fast and traffic < TRAFFIC_MAX and peak_mib <= BUDGET_MIB and not is_throttled


def measure(options: argparse.Namespace, broker: str, use: str, mbit: int, n_bytes: int) -> bool:
    backlog_bytes = mbit * 1e6 / 8 * options.seconds if mbit else options.megabytes * 1e6
    limit_link(0)
    with Processes() as processes:
        url = BROKERS[broker](processes)
        scene = Scene(options.tidings, processes, url, int(backlog_bytes // n_bytes), n_bytes)
        transfers = zip(("out", "in"), USES[use](scene), strict=True)
        results = [run(scene, it, mbit, f"{broker} {use} {way}") for way, it in transfers]
    return all(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a build with the brokers' clients")
    parser.add_argument("--only", choices=BROKERS, nargs="+", default=list(BROKERS))
    parser.add_argument("--uses", choices=USES, nargs="+", default=list(USES))
    parser.add_argument("--mbit", type=int, nargs="+", default=[20, 250], help="0: no limit")
    parser.add_argument("--bytes", type=int, nargs="+", default=[10_000, 500_000], help="an event")
    parser.add_argument("--seconds", type=float, default=20, help="that the link needs at least")
    parser.add_argument("--megabytes", type=float, default=600, help="of a backlog without a limit")
    options = parser.parse_args()
    leave_network()
    subprocess.run(["ip", "link", "set", "lo", "mtu", "1500"], check=True)
    results = [
        measure(options, broker, use, mbit, n_bytes)
        for broker in options.only
        for use in options.uses
        if broker != "rabbitmq" or use == "bridges"
        for mbit in options.mbit
        for n_bytes in options.bytes
    ]
    sys.exit(0 if all(results) else 3)


if __name__ == "__main__":
    main()
