"""Copies a backlog to a broker and back over a slow link, and prints how well each bridge uses it.

benches/README.md has the method. The exit code is 3 if a bridge misses a target.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from processes import Processes, leave_network, memory_mib, ports, wait_until

KAFKA = Path(__file__).parents[2] / "tests/kafka/kafka.py"
NODE_PORT = 7270
BUDGET_MIB = 256
SPEED_MIN = 0.7
TRAFFIC_MAX = 1.3
BRIDGES = """
[bridge.out]
url = "{url}"
write = "backlog"
topic = "sent"
create = true
[bridge.in]
url = "{url}"
read = "backlog"
topic = "received"
create = true
"""


def wait_for_port(port: int) -> None:
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close())


def nats(processes: Processes) -> str:
    port = next(ports)
    processes.spawn("nats-server", "-js", "-sd", "nats", "-a", "127.0.0.1", "-p", port)
    wait_for_port(port)
    return f"nats://127.0.0.1:{port}"


def kafka(processes: Processes) -> str:
    folder = f"{processes.folder}/kafka"
    processes.callback(lambda: subprocess.run([KAFKA, "down", folder]))
    return "kafka://" + subprocess.check_output([KAFKA, "up", folder], text=True).strip()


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


def call(path: str, body: object = None) -> Any:
    """Repeats the request until the node takes it."""
    for _ in range(600):
        connection = HTTPConnection("127.0.0.1", NODE_PORT)
        content = None if body is None else json.dumps(body)
        method = "GET" if body is None else "POST"
        connection.request(method, path, content, {"content-type": "application/json"})
        response = connection.getresponse()
        if response.status < 300:
            return json.load(response)
        time.sleep(0.1)
    sys.exit(f"{path}: {response.read()!r}")


def limit_link(mbit: int | None) -> None:
    """Both directions share the limit, and a queue of 50 ms."""
    subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], stderr=subprocess.DEVNULL)
    if mbit:
        limit = f"tc qdisc add dev lo root tbf rate {mbit}mbit burst 128kb latency 50ms"
        subprocess.run(limit.split(), check=True)


def n_wire_bytes() -> int:
    return int(Path("/proc/self/net/dev").read_text().split("lo:")[1].split()[0])


def copy(name: str, n_events: int, seconds_max: float) -> tuple[dict[str, Any], float, int]:
    """Resumes a bridge. Returns its last status, the seconds and the bytes on the wire."""
    began, n_before = time.monotonic(), n_wire_bytes()
    call(f"/v1/services/bridge.{name}/resume", {})
    while True:
        time.sleep(0.2)
        [bridge] = [bridge for bridge in call("/v1/bridges") if bridge["name"] == name]
        seconds = time.monotonic() - began
        if bridge["copied"] >= n_events or seconds > seconds_max:
            return bridge, seconds, n_wire_bytes() - n_before


def measure(options: argparse.Namespace, broker: str, mbit: int, event_bytes: int) -> bool:
    """Prints both directions, and returns whether they have met the targets."""
    n_bytes = int(mbit * 1e6 / 8 * options.seconds)
    n_events, is_met = n_bytes // event_bytes, True
    limit_link(None)
    with Processes() as processes:
        settings = BRIDGES.format(url=BROKERS[broker](processes))
        Path(processes.folder, "node.toml").write_text(settings)
        command = (options.tidings, "serve", "--config", "node.toml")
        node = processes.spawn(*command, TIDINGS_NODE__MEMORY=f"{BUDGET_MIB}MiB")
        wait_for_port(NODE_PORT)
        for name in ("out", "in"):
            call(f"/v1/services/bridge.{name}/pause", {})
        for number in range(n_events):
            event = {"type": "a.v1", "key": str(number), "data": os.urandom(event_bytes // 2).hex()}
            call("/v1/topics/sent/events", event)
        limit_link(mbit)
        for name in ("out", "in"):
            bridge, seconds, n_wire = copy(name, n_events, 4 * options.seconds)
            speed = bridge["copied"] * event_bytes * 8 / seconds / (mbit * 1e6)
            peak_mib = memory_mib(node.pid, "VmHWM")
            is_met &= speed >= SPEED_MIN and n_wire < TRAFFIC_MAX * n_bytes
            is_met &= peak_mib <= BUDGET_MIB
            print(
                f"{broker} {name}, {mbit} Mbit/s: {bridge['copied']} of {n_events} events of "
                f"{event_bytes} bytes; {speed:.2f} of the speed; {n_wire / n_bytes:.2f} times "
                f"their bytes; peak {peak_mib:.0f} MiB; last error: {bridge['last_error']}",
                flush=True,
            )
    return is_met


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a build with the brokers' clients")
    parser.add_argument("--only", choices=BROKERS, nargs="+", default=list(BROKERS))
    parser.add_argument("--mbit", type=int, nargs="+", default=[20, 250], help="of the link")
    parser.add_argument("--bytes", type=int, nargs="+", default=[10_000, 500_000], help="an event")
    parser.add_argument("--seconds", type=float, default=20, help="that the link needs at least")
    options = parser.parse_args()
    leave_network()
    subprocess.run(["ip", "link", "set", "lo", "mtu", "1500"], check=True)
    results = [
        measure(options, broker, mbit, event_bytes)
        for broker in options.only
        for mbit in options.mbit
        for event_bytes in options.bytes
    ]
    sys.exit(0 if all(results) else 3)


if __name__ == "__main__":
    main()
