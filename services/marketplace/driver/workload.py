"""The transactions of the Online Marketplace benchmark, and the history of their answers."""

import asyncio
import contextlib
import itertools
import json
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from connection import Connection

# A line of a cart or an order, as JSON.
Line = dict[str, Any]

N_DEPOTS = 8
PRODUCTS_PER_SELLER = 10
LINES_MAX = 10
# So many units that no product is sold out.
UNITS = 1_000_000
# The ids of the orders begin with this text, and those of a backlog sort before it.
ORDER_PREFIX = "o"
BIG_SELLER = 0
BACKLOG_LINE: Line = {"sku": "old", "seller": BIG_SELLER, "units": 1, "cents": 700, "version": 0}


class PriceChange(NamedTuple):
    """A new price, with the time at which it was confirmed."""

    sku: str
    version: int
    cents: int
    confirmed: float


@dataclass
class Checkout:
    """A cart, and the answer to its checkout."""

    customer: int
    card: str
    cart: list[Line]
    began: float
    ended: float
    receipt: Any


@dataclass
class History:
    """All that the clients have done and seen. Times are seconds of the monotonic clock."""

    n_sellers: int
    # The listing of each product, and the time at which its deletion was confirmed.
    listed: dict[str, Any] = field(default_factory=dict)
    deleted: dict[str, float] = field(default_factory=dict)
    # The changes of each seller, in their order.
    changes: dict[int, list[PriceChange]] = field(default_factory=lambda: defaultdict(list))
    checkouts: dict[str, Checkout] = field(default_factory=dict)
    # The order and the seller of each parcel, for each round of deliveries.
    rounds: list[list[tuple[str, int]]] = field(default_factory=list)
    dashboards: list[Any] = field(default_factory=list)
    backlog: list[str] = field(default_factory=list)


class Client:
    """A client of the routes of the marketplace. No other client has its customers.

    Each request goes to any cell, and its repeats go to the same cell.
    """

    def __init__(self, cells: Sequence[Sequence[int]], number: int) -> None:
        self.number = number
        self._cells = cells
        self._connections: dict[int, Connection] = {}

    async def get(self, path: str) -> Any:
        """Returns the JSON of the response."""
        return await self._choose().get(path)

    async def post(self, path: str, body: object) -> Any:
        """Sends JSON, and returns the JSON of the response."""
        return await self._choose().post(path, body)

    def close(self) -> None:
        """Closes all connections."""
        for connection in self._connections.values():
            connection.close()

    def _choose(self) -> Connection:
        idx = random.randrange(len(self._cells))
        if idx not in self._connections:
            self._connections[idx] = Connection(self._cells[idx], self.number)
        return self._connections[idx]


class Workload:
    """The clients of a marketplace whose routes are at these ports."""

    def __init__(self, ports: Sequence[int], n_sellers: int) -> None:
        self.history = History(n_sellers)
        self._cells = [ports]
        self._random = random.Random(1)
        self._ids = itertools.count()
        self._products: list[list[str]] = [[] for _ in range(n_sellers)]
        self._idle_sellers = list(range(n_sellers))

    def add_cell(self, ports: Sequence[int]) -> None:
        """Lets the clients also use the routes of a further cell."""
        self._cells.append(ports)

    async def stock_up(self) -> None:
        """Lists the first products of all sellers."""
        sellers = iter(list(range(self.history.n_sellers)) * PRODUCTS_PER_SELLER)

        async def work(client: Client) -> None:
            for seller in sellers:
                await self._list(client, seller)

        await self._in_parallel(32, work)

    async def run(self, n_clients: int, is_over: Callable[[], bool], pause: float = 0) -> None:
        """Runs the mix of the benchmark. Each client waits `pause` seconds after a transaction."""
        mix = {
            self._deliver: 60,
            self._check_out: 30,
            self._read_dashboard: 5,
            self._change_price: 3,
            self._replace_product: 2,
        }
        transactions = [it for it, percent in mix.items() for _ in range(percent)]

        async def work(client: Client) -> None:
            while not is_over():
                await self._random.choice(transactions)(client)
                await asyncio.sleep(pause)

        await self._in_parallel(n_clients, work)

    async def add_backlog(self, nodes: Connection, n_orders: int) -> None:
        """Gives the big seller invoices that are never paid. They go straight to its topic."""
        for first in range(0, n_orders, 1_000):
            orders = [f"backlog-{it}" for it in range(first, min(first + 1_000, n_orders))]
            invoice = {"seller": BIG_SELLER, "status": "Invoiced", "lines": [BACKLOG_LINE]}
            event = {"type": "seller.order_changed.v1", "key": str(BIG_SELLER)}
            lines = [
                json.dumps(event | {"id": it, "data": invoice | {"order": it}}) for it in orders
            ]
            await nodes.send("POST", "/v1/topics/sellers/events", "\n".join(lines), "x-ndjson")
            self.history.backlog += orders

    async def _in_parallel(self, n_clients: int, work: Callable[[Client], Awaitable[None]]) -> None:
        async def run_client(number: int) -> None:
            with contextlib.closing(Client(self._cells, number)) as client:
                await work(client)

        await asyncio.gather(*map(run_client, range(n_clients)))

    async def _list(self, client: Client, seller: int) -> None:
        sku = f"p{next(self._ids)}"
        listing = {"sku": sku, "seller": seller, "cents": self._new_price(), "units": UNITS}
        await client.post(f"/list/{sku}", listing)
        self.history.listed[sku] = listing
        self._products[seller].append(sku)

    async def _check_out(self, client: Client) -> None:
        order = f"{ORDER_PREFIX}{next(self._ids)}"
        customer = client.number + 1_000 * self._random.randrange(100)
        cart = self._choose_cart()
        for line in cart:
            await client.post(f"/add/{order}-{line['sku']}", {"customer": customer, "line": line})
        card = "bad" if self._random.random() < 0.05 else "good"
        began = time.monotonic()
        receipt = await client.post(
            "/checkout", {"customer": customer, "order": order, "card": card}
        )
        ended = time.monotonic()
        self.history.checkouts[order] = Checkout(customer, card, cart, began, ended, receipt)

    def _choose_cart(self) -> list[Line]:
        """Each line has the price of its listing, so a later price can only come from a list."""
        cart = {}
        seller = self._random.randrange(self.history.n_sellers)
        for _ in range(self._random.randint(1, LINES_MAX)):
            if self._random.random() < 0.7:
                seller = self._random.randrange(self.history.n_sellers)
            # Some of these products may be deleted.
            sku = self._random.choice(self._products[seller][-PRODUCTS_PER_SELLER - 1 :])
            units = self._random.randint(1, 10)
            cart[sku] = self.history.listed[sku] | {"units": units, "version": 0}
        return list(cart.values())

    async def _change_price(self, client: Client) -> None:
        with self._product_of_idle_seller() as (seller, sku):
            cents = self._new_price()
            version = await client.post(f"/price/{next(self._ids)}", {"sku": sku, "cents": cents})
            self.history.changes[seller].append(PriceChange(sku, version, cents, time.monotonic()))

    async def _replace_product(self, client: Client) -> None:
        with self._product_of_idle_seller() as (seller, sku):
            if not await client.post(f"/delete/{next(self._ids)}", {"sku": sku}):
                raise RuntimeError(f"the deletion of {sku} was applied twice")
            self.history.deleted[sku] = time.monotonic()
            await self._list(client, seller)

    @contextlib.contextmanager
    def _product_of_idle_seller(self) -> Iterator[tuple[int, str]]:
        """A seller does one thing at a time, so there must be as many sellers as clients."""
        seller = self._idle_sellers.pop(self._random.randrange(len(self._idle_sellers)))
        on_sale = [sku for sku in self._products[seller] if sku not in self.history.deleted]
        yield seller, self._random.choice(on_sale)
        self._idle_sellers.append(seller)

    async def _deliver(self, client: Client) -> None:
        depot = self._random.randrange(N_DEPOTS)
        parcels = await client.post(f"/deliver/{next(self._ids)}", {"shard": depot})
        self.history.rounds.append([(order, seller) for order, seller in parcels])

    async def _read_dashboard(self, client: Client) -> None:
        seller = self._random.randrange(self.history.n_sellers)
        dashboard = await client.get(f"/dashboard/{seller}?after={ORDER_PREFIX}")
        self.history.dashboards.append(dashboard)

    def _new_price(self) -> int:
        return self._random.randint(100, 9_999)
