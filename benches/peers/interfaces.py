"""Times each feature through Rust, Python, TypeScript and plain HTTP, with small and large inputs.

benches/README.md has the method. The exit code is 1 if a result is wrong.

A client's arguments are a task and a file with one basket on each line. It prints `ready`. For each
line `CALLS TALLY`, it makes that many calls, and waits until it has tallied that many operations in
all. It then prints its tally: the operations, and the sum of the cents that they have seen.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from itertools import cycle, islice, product
from pathlib import Path
from typing import NamedTuple

from interface_http import BATCH_ORDERS, Connection
from order_load import generate_orders, note, when_ready
from processes import Processes, cpu_us, leave_network, ports, wait_until

HERE = Path(__file__).resolve().parent
INTERFACES = ["rust", "python", "typescript", "http"]
# The share of `--seconds` that each round after the first should take. Only the last round counts.
ROUND_SHARES = [0.1, 0.3, 1]
# Node.js needs longer to compile its code.
JIT_ROUND_SHARES = [0.1, 0.3, 1, 1, 1]
N_OPERATIONS_MIN = 32
N_MAP_KEYS = 16
# For each of `--seconds`. That is 50 MB, far more than a node keeps in memory.
N_ARCHIVED_ORDERS = 150_000
# About 330 MB, which the script holds in memory for one round.
N_ORDERS_MAX = 1_000_000

Options = argparse.Namespace


class Size(NamedTuple):
    n_orders: int
    n_keys: int
    n_entries: int


SIZES = {"small": Size(1, 5_000, 10), "large": Size(200, 125, 4_000)}


class Order(NamedTuple):
    text: str
    cents: int


ORDERS = [
    Order(text, json.loads(text)["items"][0]["unit_price_cents"]) for text in generate_orders()
]


class Basket(NamedTuple):
    """The payload of every event. In a map, its orders take the entries from `slot` on."""

    key: str
    orders: list[Order]
    slot: int

    def text(self) -> str:
        orders = ",".join(order.text for order in self.orders)
        return f'{{"key":"{self.key}","slot":{self.slot},"orders":[{orders}]}}'


class Figures(NamedTuple):
    rate: float
    client_us: float
    server_us: float

    def __str__(self) -> str:
        rate = float(f"{self.rate:.3g}")
        return f"{rate:,.0f} ({self.client_us:,.1f} + {self.server_us:,.1f})"


def random_basket(key: int, n_orders: int, slot: int = 0) -> Basket:
    return Basket(f"k{key}", random.choices(ORDERS, k=n_orders), slot)


def check(name: str, found: object, expected: object) -> None:
    if found != expected:
        sys.exit(f"wrong {name}: {found!r:.200} instead of {expected!r:.200}")


class Feature:
    """A load on a new node, with the tally that its client must reach."""

    task = ""
    archive_after = "1h"

    def __init__(self, size: Size, options: Options) -> None:
        self.size, self.options = size, options
        self.inputs = [random_basket(key, size.n_orders) for key in range(size.n_keys)]
        self.n_operations = self.cents = 0

    def start(self, processes: Processes, interface: str) -> None:
        port, instances = next(ports), f"127.0.0.1:{next(ports)}"
        self.folder, url = Path(processes.folder), f"http://127.0.0.1:{port}"
        self.server = processes.spawn(
            *(self.options.tidings, "serve"),
            TIDINGS_HTTP__PORT=port,
            TIDINGS_INSTANCES__LISTEN=instances,
            TIDINGS_RETENTION__ARCHIVE_AFTER=self.archive_after,
        )
        self.node = Connection(url)
        self.round_shares = JIT_ROUND_SHARES if interface == "typescript" else ROUND_SHARES
        wait_until(lambda: Connection(url).call("/v1/topics", {"name": "baskets"}))
        (self.folder / "baskets").write_text("".join(f"{one.text()}\n" for one in self.inputs))
        command = {
            "rust": [self.options.rust],
            "python": [sys.executable, HERE / "interface_program.py"],
            "typescript": ["node", HERE / "interface-program.mts"],
            "http": [sys.executable, HERE / "interface_http.py"],
        }[interface]
        variables = {"TIDINGS_CLIENT__SERVER": url, "NODE_ENV": "production"}
        if interface == "rust":
            variables = {"TIDINGS_CONNECT": instances, "TIDINGS_CREDENTIAL": self.credential(url)}
        client = processes.spawn(*command, self.task, "baskets", has_pipes=True, **variables)
        [self.client] = when_ready(client)

    def credential(self, url: str) -> str:
        services = ["stateless", "stateful", "maps", "timers", "asks"]
        rights = [f"--consume={name}=baskets" for name in services]
        rights += ["--consume=prices=quotes", "--publish=baskets", "--publish=quotes"]
        create = [self.options.tidings, "credential", "create", "bench", f"--server={url}", *rights]
        return subprocess.check_output(create, stderr=subprocess.DEVNULL, text=True).strip()

    def seed(self) -> None:
        """Stores what the rounds need."""

    def prepare(self, n_operations: int) -> Callable[[], None]:
        """Adds about so many operations to the tally, and returns the function that runs them."""
        raise NotImplementedError

    def tally(self, order: Order | None) -> None:
        self.n_operations += 1
        self.cents += order.cents if order else 0

    def finish(self, n_calls: int = 0) -> None:
        def is_settled() -> bool:
            return all(service["lag"] == 0 for service in self.node.call("/v1/services"))

        check("tally", self.client.ask(n_calls, self.n_operations), [self.n_operations, self.cents])
        wait_until(is_settled)

    def run_round(self, n_operations: int) -> Figures:
        n_before = self.n_operations
        run = self.prepare(min(n_operations, N_ORDERS_MAX // self.size.n_orders))
        pids = self.client.process.pid, self.server.pid
        cpu_before, began = [cpu_us(pid) for pid in pids], time.monotonic()
        run()
        seconds, n_done = time.monotonic() - began, self.n_operations - n_before
        client_us, server_us = (cpu_us(pid) - us for pid, us in zip(pids, cpu_before, strict=True))
        return Figures(n_done / seconds, client_us / n_done, server_us / n_done)

    def measure(self) -> Figures:
        self.seed()
        figures = self.run_round(N_OPERATIONS_MIN)
        for share in self.round_shares:
            n_operations = int(figures.rate * share * self.options.seconds)
            figures = self.run_round(max(n_operations, N_OPERATIONS_MIN))
        return figures


class Publish(Feature):
    task = "publish"

    def n_per_call(self) -> int:
        return 1

    def prepare(self, n_operations: int) -> Callable[[], None]:
        n_calls = -(-n_operations // self.n_per_call())
        for basket in islice(cycle(self.inputs), n_calls * self.n_per_call()):
            self.tally(basket.orders[0])

        def run() -> None:
            self.finish(n_calls)
            wait_until(lambda: self.node.call("/v1/topics/baskets")["end"] >= self.n_operations)

        return run

    def measure(self) -> Figures:
        figures = super().measure()
        check("number of events", self.node.call("/v1/topics/baskets")["end"], self.n_operations)
        texts = {basket.key: basket.text() for basket in self.inputs}
        page = self.node.call(f"/v1/topics/baskets/events?from={self.n_operations - 50}")
        for event in page["events"]:
            check("event", event["data"], json.loads(texts[event["key"]]))
        return figures


class Batches(Publish):
    task = "batches"

    def n_per_call(self) -> int:
        return BATCH_ORDERS // self.size.n_orders


class Scheduled(Publish):
    task = "scheduled"


class Stateless(Feature):
    """The script publishes, and the client handles. The subclasses model their handlers."""

    task = "stateless"

    def next_basket(self) -> Basket:
        return random_basket(random.randrange(self.size.n_keys), self.size.n_orders)

    def handle(self, basket: Basket) -> Order | None:
        """Returns the order that the handler tallies."""
        return basket.orders[0]

    def prepare(self, n_operations: int) -> Callable[[], None]:
        return self.prepare_baskets(self.next_basket() for _ in range(n_operations))

    def prepare_baskets(self, baskets: Iterable[Basket]) -> Callable[[], None]:
        batches, n_orders = [bytearray()], 0
        for basket in baskets:
            self.tally(self.handle(basket))
            n_orders += len(basket.orders)
            if n_orders > BATCH_ORDERS:
                batches.append(bytearray())
                n_orders = len(basket.orders)
            line = f'{{"type":"basket.v1","key":"{basket.key}","data":{basket.text()}}}\n'
            batches[-1] += line.encode()

        def run() -> None:
            for batch in batches:
                self.node.send("/v1/topics/baskets/events", batch, "application/x-ndjson")
            self.finish()

        return run


class Stateful(Stateless):
    task = "stateful"

    def seed(self) -> None:
        self.states: dict[str, list[Order]] = {}
        self.prepare_baskets(self.inputs)()

    def next_basket(self) -> Basket:
        return random_basket(random.randrange(self.size.n_keys), 1)

    def handle(self, basket: Basket) -> Order | None:
        old = self.states.get(basket.key, [])
        self.states[basket.key] = old[1:] + basket.orders
        return old[0] if old else None


class Reads(Stateful):
    def prepare(self, n_operations: int) -> Callable[[], None]:
        for basket in islice(cycle(self.inputs), n_operations):
            self.tally(basket.orders[0])
        return lambda: self.finish(n_operations)


class Maps(Stateless):
    task = "maps"

    def seed(self) -> None:
        self.entries: dict[tuple[str, int], Order] = {}
        n_orders = min(self.size.n_entries, BATCH_ORDERS)
        places = product(range(N_MAP_KEYS), range(0, self.size.n_entries, n_orders))
        self.prepare_baskets(random_basket(key, n_orders, slot) for key, slot in places)()

    def next_basket(self) -> Basket:
        return random_basket(random.randrange(N_MAP_KEYS), 1, random.randrange(self.size.n_entries))

    def handle(self, basket: Basket) -> Order | None:
        old = self.entries.get((basket.key, basket.slot))
        for slot, order in enumerate(basket.orders, basket.slot):
            self.entries[basket.key, slot] = order
        return old


class Timers(Stateless):
    task = "timers"

    def next_basket(self) -> Basket:
        # A second event of the same key would replace its timer.
        return random_basket(self.n_operations, self.size.n_orders)


class Asks(Stateless):
    task = "asks"

    def next_basket(self) -> Basket:
        return random_basket(random.randrange(SIZES["small"].n_keys), self.size.n_orders)

    def handle(self, basket: Basket) -> Order:
        return Order("", sum(order.cents for order in basket.orders))


class Archive(Stateless):
    archive_after = "1s"

    def seed(self) -> None:
        n_orders = int(N_ARCHIVED_ORDERS * self.options.seconds)
        super().prepare(n_orders // self.size.n_orders)()
        self.backlog = self.n_operations, self.cents
        # The name of a file has the end of its offsets.
        last_file = f".tidings/archive/*-{self.n_operations:012x}-*.events"
        wait_until(lambda: any(self.folder.glob(last_file)))

    def prepare(self, n_operations: int) -> Callable[[], None]:
        self.n_operations += self.backlog[0]
        self.cents += self.backlog[1]

        def run() -> None:
            self.node.call("/v1/services/stateless/seek", {"topic": "baskets", "to": "start"})
            self.finish()

        return run

    def measure(self) -> Figures:
        self.seed()
        return self.run_round(0)


LOADS = [Publish, Batches, Stateless, Stateful, Maps, Timers, Scheduled, Asks, Reads, Archive]
FEATURES: dict[str, type[Feature]] = {load.__name__.lower(): load for load in LOADS}


def parse_options() -> Options:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a release build of the command")
    parser.add_argument(
        "rust", type=os.path.abspath, help="a release build of benches/interfaces.rs"
    )
    parser.add_argument("--only", nargs="+", choices=[*FEATURES, *SIZES, *INTERFACES], default=[])
    parser.add_argument("--seconds", type=float, default=1, help="of each measured round")
    parser.add_argument("--quick", action="store_const", dest="seconds", const=0.05)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    features, sizes, interfaces = (
        [name for name in names if name in options.only] or list(names)
        for names in (FEATURES, SIZES, INTERFACES)
    )
    leave_network()
    note("each cell has operations/s, and the CPU µs of client + server for an operation")
    print(f"| feature | size | {' | '.join(interfaces)} |\n|---|---|{'--:|' * len(interfaces)}")
    for name, size in product(features, sizes):
        cells = []
        for interface in interfaces:
            with Processes() as processes:
                feature = FEATURES[name](SIZES[size], options)
                feature.start(processes, interface)
                cells.append(str(feature.measure()))
        print(f"| {name} | {size} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
