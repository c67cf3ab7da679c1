"""Lets many ordinary clients use one node at once, and prints its peak memory against its budget.

benches/README.md has the method. The exit code is 3 if the node exceeds its budget, or starves a
client that asks for little.
"""

import argparse
import asyncio
import json
import os
import resource
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from processes import Processes, leave_network, memory_mib, wait_until

PORT = 7270
EVENT_BYTES = 1_000_000
N_LARGE_EVENTS = 20
# How long a reader takes over a page, and a service over an event.
SLOW_SECONDS = 3
# The same number of services serves any number of clients beyond it.
SERVICES_MAX = 1_000
TINY_BATCH = b'{"type":"t.v1","data":1}\n' * 10_000


class Client:
    """One connection, with the small receive buffer of a client behind a slow link."""

    def __init__(self, statuses: Counter[int]) -> None:
        self._statuses = statuses
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def call(self, path: str, body: bytes = b"", media: str = "json", pause: int = 0) -> Any:
        """The parsed response; `None` after a failure, and a pause as a library would make."""
        try:
            status, content = await self._exchange(path, body, media, pause)
        except (OSError, asyncio.IncompleteReadError):
            status, content = 0, b""
        self._statuses[status] += 1
        if 200 <= status < 300:
            return json.loads(content) if len(content) < EVENT_BYTES * 2 else {}
        self.close()
        await asyncio.sleep(1)
        return None

    def close(self) -> None:
        if self._stream:
            self._stream[1].close()
        self._stream = None

    async def _exchange(self, path: str, body: bytes, media: str, pause: int) -> tuple[int, bytes]:
        if not self._stream:
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", PORT))
            self._stream = await asyncio.open_connection(sock=sock)
        reader, writer = self._stream
        head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nhost: 127.0.0.1:{PORT}\r\n"
        head += f"content-type: application/{media}\r\ncontent-length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)
        answer = await reader.readuntil(b"\r\n\r\n")
        status = int(answer.split()[1])
        await asyncio.sleep(pause if status == 200 else 0)
        n_bytes = int(answer.split(b"content-length: ")[1].split()[0])
        return status, await reader.readexactly(n_bytes)


async def readers(client: Client, _number: int) -> bool:
    return await client.call("/v1/topics/large/events?from=0", pause=SLOW_SECONDS) is not None


async def services(client: Client, number: int) -> bool:
    path = f"/v1/services/service-{number % SERVICES_MAX}"
    request = {"topics": ["large"], "wait_ms": 5_000}
    lease = await client.call(f"{path}/lease", json.dumps(request).encode())
    if not lease or not lease["events"]:
        return False
    await asyncio.sleep(SLOW_SECONDS)
    outcomes = [{"token": event["token"], "outcome": "ack"} for event in lease["events"]]
    report = json.dumps({"outcomes": outcomes}).encode()
    return await client.call(f"{path}/report", report) is not None


async def publishers(client: Client, _number: int) -> bool:
    return await client.call("/v1/topics/tiny/events", TINY_BATCH, "x-ndjson") is not None


Load = Callable[[Client, int], Awaitable[bool]]
# Each load with its number of clients, and the node's budget in MiB.
LOADS: dict[str, tuple[Load, int, int]] = {
    "readers": (readers, 200, 512),
    "services": (services, 200, 512),
    "publishers": (publishers, 240, 256),
}


async def modest_round(client: Client) -> None:
    """Publishes, leases, acks and reads one small event."""

    async def insist(path: str, body: object = None) -> Any:
        content = json.dumps(body).encode() if body else b""
        while (answer := await client.call(path, content)) is None:
            pass
        return answer

    published = await insist("/v1/topics/small/events", {"type": "s.v1", "data": 1})
    lease = {"topics": ["small"], "wait_ms": 5_000}
    while not (events := (await insist("/v1/services/modest/lease", lease))["events"]):
        pass
    outcome = {"token": events[0]["token"], "outcome": "ack"}
    await insist("/v1/services/modest/report", {"outcomes": [outcome]})
    await insist(f"/v1/topics/small/events?from={published['offset']}")


async def run(load: Load, n_clients: int, seconds: float) -> tuple[list[int], float, Counter[int]]:
    """Returns each client's successes, the modest client's slowest round, and all statuses."""
    statuses: Counter[int] = Counter()
    modest, n_done, slowest = Client(Counter()), [0] * n_clients, 0.0
    for topic in ("large", "tiny", "small"):
        await modest.call("/v1/topics", json.dumps({"name": topic}).encode())
    for number in range(N_LARGE_EVENTS if load is not publishers else 0):
        event = {"type": "l.v1", "key": str(number), "data": os.urandom(EVENT_BYTES // 2).hex()}
        await modest.call("/v1/topics/large/events", json.dumps(event).encode())
    await modest_round(modest)

    async def repeat(number: int) -> None:
        client = Client(statuses)
        while True:
            is_done = await load(client, number)
            n_done[number] += is_done

    tasks = [asyncio.create_task(repeat(number)) for number in range(n_clients)]
    end = time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        try:
            await asyncio.wait_for(modest_round(modest), seconds)
        except TimeoutError:
            modest.close()
        slowest = max(slowest, time.monotonic() - began)
        await asyncio.sleep(0.2)
    for task in tasks:
        task.cancel()
    return n_done, slowest, statuses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a release build")
    parser.add_argument("--only", choices=LOADS, nargs="+", default=list(LOADS))
    parser.add_argument("--times", type=int, nargs="+", default=[1, 10], help="as many clients")
    parser.add_argument("--seconds", type=float, default=30, help="of each load")
    options = parser.parse_args()
    leave_network()
    _, n_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (n_files, n_files))
    is_missed = False
    for name in options.only:
        load, n_clients, budget_mib = LOADS[name]
        for times in options.times:
            with Processes() as processes:
                node = processes.spawn(
                    options.tidings, "serve", TIDINGS_NODE__MEMORY=f"{budget_mib}MiB"
                )
                wait_until(lambda: socket.create_connection(("127.0.0.1", PORT)).close())
                n_done, slowest, statuses = asyncio.run(
                    run(load, n_clients * times, options.seconds)
                )
                peak_mib = memory_mib(node.pid, "VmHWM")
            is_missed |= peak_mib > budget_mib or slowest >= options.seconds
            print(
                f"{n_clients * times} {name}: peak {peak_mib:.0f} MiB, {peak_mib / budget_mib:.2f} "
                f"of the budget; {sum(n_done)} successes of {sum(map(bool, n_done))} clients; "
                f"the modest client's slowest round {slowest:.1f} s; statuses {dict(statuses)}",
                flush=True,
            )
    sys.exit(3 if is_missed else 0)


if __name__ == "__main__":
    main()
