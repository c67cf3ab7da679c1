"""The criteria of the benchmark: compares what the clients have seen with what the services keep.

atomic        Each checkout has had all its effects once: on stock, payment, parcels and counts.
dashboard     The totals of a seller fit its open orders at every moment.
event_order   Each order has passed its steps in their order, and no event is a dead letter.
fresh_prices  No order has a price that was replaced more than two seconds before.
integrity     No deleted product is sold.
late_answers  Each reservation that came after its timeout was given back once.
replication   A cart sees the price changes of one seller in their order.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from connection import Connection
from nodes import Nodes, settle
from workload import BACKLOG_LINE, BIG_SELLER, UNITS, Checkout, History, Line

STATEFUL = [
    "products",
    "stock",
    "carts",
    "orders",
    "payments",
    "shipments",
    "dispatch",
    "customers",
]
PAGE_ORDERS = 100
ROUND_PARCELS_MAX = 10
PRICE_AGE_MAX_SECONDS = 2
STEPS = {
    "Refused": ["Reserving", "Refused"],
    "PaymentFailed": ["Reserving", "Invoiced", "PaymentFailed"],
    "Shipped": ["Reserving", "Invoiced", "Paid", "Shipped"],
}


class Verdict:
    """The number of checks of each criterion, and its violations."""

    def __init__(self) -> None:
        self.n_checks = Counter[str]()
        self.violations: dict[str, list[str]] = defaultdict(list)
        self.n_timed_out = 0
        self.n_given_back = 0

    def expect(self, criterion: str, what: str, found: object, expected: object = True) -> None:
        """Counts one check, which fails unless both values are equal."""
        self.n_checks[criterion] += 1
        if found != expected:
            self.violations[criterion].append(
                f"{what}: {found!s:.150} instead of {expected!s:.150}"
            )

    def __str__(self) -> str:
        lines = []
        for criterion, n_checks in sorted(self.n_checks.items()):
            wrong = self.violations.get(criterion, [])
            word = "FAIL" if wrong else "PASS"
            lines.append(
                "; ".join([f"{word} {criterion}: {len(wrong)} of {n_checks:,}", *wrong[:2]])
            )
        late = f"{self.n_timed_out} reservations timed out, and {self.n_given_back} were given back"
        return "\n".join([*lines, late])


async def judge(history: History, cells: Sequence[Nodes], routes: Connection) -> Verdict:
    """Waits until all events are handled, and checks every criterion.

    A plain cluster counts as one cell.
    """
    await settle(cells)
    audit = _Audit(history, {service: {} for service in STATEFUL})
    for service in STATEFUL:
        for nodes in cells:
            # Older binaries, which the driver also measures, reject the parameter.
            audit.add_states(service, await nodes.states(service, this_cell=len(cells) > 1))
    for order, checkout in history.checkouts.items():
        audit.check_order(order, checkout)
        audit.check_reservations(order, checkout)
        audit.check_prices(order, checkout)
    audit.check_products()
    audit.check_customers()
    audit.check_dashboards()
    await audit.check_sellers(routes)
    await audit.check_depots(cells[0])
    for nodes in cells:
        for service_info in await nodes.services():
            what = f"the dead letters of {service_info['name']}"
            audit.verdict.expect("event_order", what, service_info["dead_letters"], 0)
    return audit.verdict


def check_charges(verdict: Verdict, history: History, calls: Iterable[str]) -> None:
    """Checks the calls that the bank has got. A repeat has the same id, so it counts once."""
    charges = defaultdict(list)
    for step, _id, order, cents, _card in map(str.split, set(calls)):
        if step == "capture":
            charges[order].append(int(cents))
    for order, checkout in history.checkouts.items():
        paid = _paid_lines(checkout)
        expected = [_total(paid)] if paid else []
        verdict.expect("atomic", f"the charges of {order}", charges[order], expected)


class _Audit:
    def __init__(self, history: History, states: dict[str, dict[str, Any]]) -> None:
        self.history = history
        self.states = states
        self.verdict = Verdict()
        self.expect = self.verdict.expect
        # The sellers whose parcels the rounds have delivered, for each order.
        self.delivered = defaultdict(list)
        for parcels in history.rounds:
            for order, seller in parcels:
                self.delivered[order].append(seller)

    def add_states(self, service: str, states: dict[str, Any]) -> None:
        twice = states.keys() & self.states[service].keys()
        self.expect("atomic", f"the keys of {service} that two cells have", twice, set())
        self.states[service] |= states

    def check_order(self, order: str, checkout: Checkout) -> None:
        status, lines = checkout.receipt["status"], checkout.receipt["lines"]
        is_paid = bool(lines) and checkout.card == "good"
        expected = "Shipped" if is_paid else "PaymentFailed" if lines else "Refused"
        state = self.states["orders"].get(order, {})
        self.expect("atomic", f"the receipt of {order}", status, expected)
        self.expect("atomic", f"the lines of {order}", state.get("lines"), lines)

        payment = {"cents": _total(lines), "is_paid": is_paid, "n_invoices": 1} if lines else None
        self.expect(
            "atomic", f"the payment of {order}", self.states["payments"].get(order), payment
        )

        sellers = sorted(_by_seller(_paid_lines(checkout)))
        delivered = self.delivered[order]
        shipment = self.states["shipments"].get(order, {"open": [], "delivered": []})
        parcels = [parcel["seller"] for parcel in shipment["open"]] + shipment["delivered"]
        self.expect("atomic", f"the parcels of {order}", sorted(parcels), sellers)
        arrived = sorted(shipment["delivered"])
        self.expect("atomic", f"the deliveries of {order}", arrived, sorted(delivered))

        steps = STEPS[expected].copy()
        if delivered:
            steps += ["InTransit", "Delivered"] if sorted(delivered) == sellers else ["InTransit"]
        self.expect("event_order", f"the steps of {order}", state.get("history"), steps)

    def check_reservations(self, order: str, checkout: Checkout) -> None:
        state = self.states["orders"].get(order, {})
        timed_out, given_back = state.get("timed_out", []), state.get("given_back", [])
        self.verdict.n_timed_out += len(timed_out)
        self.verdict.n_given_back += len(given_back)
        bought = {line["sku"]: line["units"] for line in checkout.receipt["lines"]}
        wanted = {line["sku"]: line["units"] for line in checkout.cart}
        self.expect("atomic", f"{order} has only its own lines", bought.items() <= wanted.items())
        for sku in wanted:
            if self.history.deleted.get(sku, math.inf) < checkout.began:
                self.expect("integrity", f"{order} lacks the deleted {sku}", sku not in bought)
            elif sku not in self.history.deleted:
                self.expect("atomic", f"{order} has {sku}", sku in bought, sku not in timed_out)
        for sku in {*timed_out, *given_back}:
            # The stock may have refused a product that was deleted meanwhile.
            if sku in given_back or sku not in self.history.deleted:
                counts = timed_out.count(sku), given_back.count(sku)
                self.expect("late_answers", f"{order} has given {sku} back", counts, (1, 1))

    def check_prices(self, order: str, checkout: Checkout) -> None:
        for seller, lines in _by_seller(checkout.receipt["lines"]).items():
            changes = self.history.changes[seller]
            versions = {line["sku"]: line["version"] for line in lines}
            seen = [n for n, it in enumerate(changes) if versions.get(it.sku) == it.version]
            for line in lines:
                sku, version = line["sku"], line["version"]
                what = f"the price of {sku} in {order}"
                prices = {it.version: it.cents for it in changes if it.sku == sku}
                prices[0] = self.history.listed[sku]["cents"]
                self.expect("replication", what, line["cents"], prices.get(version))
                missed = [
                    n for n, it in enumerate(changes) if it.sku == sku and it.version > version
                ]
                has_gap = bool(missed and seen) and missed[0] < seen[-1]
                self.expect("replication", f"{what} is older than another one", has_gap, False)
                age = checkout.began - changes[missed[0]].confirmed if missed else 0
                self.expect("fresh_prices", f"{what}, {age:.1f} s old", age < PRICE_AGE_MAX_SECONDS)

    def check_products(self) -> None:
        sold = Counter[str]()
        for checkout in self.history.checkouts.values():
            sold.update({line["sku"]: line["units"] for line in _paid_lines(checkout)})
        stock, products = self.states["stock"], self.states["products"]
        for sku in self.history.listed:
            item = stock.get(sku, {})
            units = [item.get("free"), item.get("reserved"), item.get("sold")]
            self.expect("atomic", f"the units of {sku}", units, [UNITS - sold[sku], 0, sold[sku]])
            are_active = [item.get("is_active"), products.get(sku, {}).get("is_active")]
            is_active = sku not in self.history.deleted
            self.expect("integrity", f"{sku} is on sale", are_active, [is_active, is_active])
        unknown = stock.keys() - self.history.listed.keys()
        self.expect("integrity", "stock without a product", unknown, set())

    def check_customers(self) -> None:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for order, checkout in self.history.checkouts.items():
            status = checkout.receipt["status"]
            counts[str(checkout.customer)].update(
                n_paid=int(status == "Shipped"),
                n_failed=int(status == "PaymentFailed"),
                n_parcels=len(self.delivered[order]),
            )
        for customer in {*counts, *self.states["customers"]}:
            found = Counter[str](self.states["customers"].get(customer))
            self.expect("atomic", f"the counts of customer {customer}", found, counts[customer])
        unknown = self.states["orders"].keys() - self.history.checkouts.keys()
        self.expect("atomic", "orders without a checkout", unknown, set())
        self.expect("atomic", "all carts are empty", not any(self.states["carts"].values()))

    def check_dashboards(self) -> None:
        """A page that is not full has all open orders but those of the backlog."""
        for dashboard in self.history.dashboards:
            page = dashboard["open"].values()
            if len(page) < PAGE_ORDERS:
                backlog_cents = (dashboard["n_open"] - len(page)) * BACKLOG_LINE["cents"]
                cents = backlog_cents + sum(_total(it["lines"]) for it in page)
                self.expect("dashboard", "the total beside a page", dashboard["open_cents"], cents)

    async def check_sellers(self, routes: Connection) -> None:
        open_orders: dict[int, dict[str, Any]] = defaultdict(dict)
        delivered_cents = Counter[int]()
        for order in self.history.backlog:
            open_orders[BIG_SELLER][order] = {"status": "Invoiced", "lines": [BACKLOG_LINE]}
        for order, checkout in self.history.checkouts.items():
            for seller, lines in _by_seller(_paid_lines(checkout)).items():
                if seller in self.delivered[order]:
                    delivered_cents[seller] += _total(lines)
                else:
                    open_orders[seller][order] = {"status": "Shipped", "lines": lines}
        for seller in range(self.history.n_sellers):
            expected = open_orders[seller]
            totals, found = await _read_seller(routes, seller)
            wrong = [it for it in {*found, *expected} if found.get(it) != expected.get(it)]
            self.expect("dashboard", f"the wrong orders of seller {seller}", wrong, [])
            expected_totals = {
                "n_open": len(expected),
                "open_cents": sum(_total(it["lines"]) for it in expected.values()),
                "delivered_cents": delivered_cents[seller],
            }
            self.expect("dashboard", f"the totals of seller {seller}", totals, expected_totals)

    async def check_depots(self, nodes: Nodes) -> None:
        for parcels in self.history.rounds:
            n_sellers = len({seller for _, seller in parcels})
            is_right = len(parcels) == n_sellers <= ROUND_PARCELS_MAX
            self.expect("atomic", f"the round {parcels} has one parcel of each seller", is_right)
        parcels_left = Counter[tuple[str, int]]()
        for order, shipment in self.states["shipments"].items():
            parcels_left.update((order, parcel["seller"]) for parcel in shipment["open"])
        for depot in self.states["dispatch"]:
            waiting = await nodes.entries("dispatch", depot, "waiting")
            parcels_left.subtract((it, int(name.split("/")[0])) for name, it in waiting.items())
        wrong = [parcel for parcel, count in parcels_left.items() if count]
        self.expect("atomic", "open parcels that do not wait in one depot", wrong, [])


async def _read_seller(routes: Connection, seller: int) -> tuple[Any, dict[str, Any]]:
    """The totals of a seller, and its open orders from all pages of its dashboard."""
    orders: dict[str, Any] = {}
    after = ""
    while True:
        totals = await routes.get(f"/dashboard/{seller}?after={after}")
        page = totals.pop("open")
        orders |= page
        if len(page) < PAGE_ORDERS:
            return totals, orders
        after = max(page)


def _paid_lines(checkout: Checkout) -> list[Line]:
    return list(checkout.receipt["lines"]) if checkout.receipt["status"] == "Shipped" else []


def _by_seller(lines: list[Line]) -> dict[int, list[Line]]:
    sellers = defaultdict(list)
    for line in lines:
        sellers[line["seller"]].append(line)
    return sellers


def _total(lines: list[Line]) -> int:
    return sum(line["cents"] * line["units"] for line in lines)
