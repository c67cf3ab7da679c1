"""The client of `interfaces.py` that uses the library for Python."""

import asyncio
import contextlib
import gc
import sys
from pathlib import Path

import tidings
from pydantic import BaseModel

N_CALLERS = 64
N_BATCH_CALLERS = 4
BATCH_ORDERS = 1_000
DELAY = 0.01


class Item(BaseModel):
    sku: str
    quantity: int
    unit_price_cents: int


class Address(BaseModel):
    name: str
    street: str
    postal_code: str
    city: str


class Order(BaseModel):
    id: str
    customer: str
    status: str
    currency: str
    items: list[Item]
    address: Address

    @property
    def cents(self) -> int:
        return self.items[0].unit_price_cents


class Basket(tidings.Event, topic="baskets", type="basket.v1", key="key"):
    key: str
    slot: int
    orders: list[Order]


class Quote(tidings.Request[int], topic="quotes", type="quote.v1", key="key"):
    key: str
    order: Order


class Stored(BaseModel):
    orders: list[Order] = []


class Tally:
    n_operations = 0
    cents = 0

    def add(self, cents: int) -> None:
        self.n_operations += 1
        self.cents += cents


ORDERS = tidings.Map("orders", int, Order)
tally = Tally()
stateless = tidings.Service("stateless")
stateful = tidings.Service("stateful", state=Stored)
maps = tidings.Service("maps", state=Stored)
timers = tidings.Service("timers", state=Stored)
asks = tidings.Service("asks", state=Stored)
prices = tidings.Service("prices")


@stateless.on
async def read(basket: Basket) -> None:
    tally.add(basket.orders[0].cents)


@stateful.on
async def replace_oldest(basket: Basket, cx: tidings.Cx[Stored]) -> None:
    tally.add(cx.state.orders.pop(0).cents if cx.state.orders else 0)
    cx.state.orders += basket.orders


@maps.on
async def replace_entries(basket: Basket, cx: tidings.Cx[Stored]) -> None:
    entries = cx.map(ORDERS)
    old = await entries.get(basket.slot)
    for slot, order in enumerate(basket.orders, basket.slot):
        entries.set(slot, order)
    tally.add(old.cents if old else 0)


@timers.on
async def hold(basket: Basket, cx: tidings.Cx[Stored]) -> None:
    cx.state.orders = basket.orders
    cx.set_timer("due", DELAY)


@timers.timer("due")
async def release(cx: tidings.Cx[Stored]) -> None:
    tally.add(cx.state.orders[0].cents)
    cx.delete_state()


@asks.on
async def scatter(basket: Basket, cx: tidings.Cx[Stored]) -> None:
    quotes = [Quote(key=order.customer, order=order) for order in basket.orders]
    cx.ask_all(prices, quotes, timeout=300)


@asks.on
async def gather(answers: tidings.Answers[Quote], cx: tidings.Cx[Stored]) -> None:
    tally.add(sum(answer.reply or 0 for answer in answers))


@prices.on
async def quote(request: Quote) -> int:
    return request.order.cents


SERVICES = {service.name: [service] for service in (stateless, stateful, maps, timers)}
SERVICES["asks"] = [asks, prices]


async def call(client: tidings.AsyncClient, task: str, baskets: list[Basket]) -> None:
    if task == "stateful":
        stored = await client.state(stateful, baskets[0].key)
        tally.add(stored.orders[0].cents if stored else 0)
        return
    if task == "publish":
        await client.publish(baskets[0])
    elif task == "scheduled":
        await client.schedule(baskets[0], DELAY)
    else:
        await client.publish_all(baskets)
    for basket in baskets:
        tally.add(basket.orders[0].cents)


async def call_all(
    client: tidings.AsyncClient, task: str, inputs: list[list[Basket]], n_calls: int
) -> None:
    numbers = iter(range(n_calls))

    async def caller() -> None:
        for number in numbers:
            await call(client, task, inputs[number % len(inputs)])

    n_callers = N_BATCH_CALLERS if task == "batches" else N_CALLERS
    await asyncio.gather(*(caller() for _ in range(n_callers)))


async def main(task: str, path: str) -> None:
    baskets = [Basket.model_validate_json(line) for line in Path(path).read_text().splitlines()]
    size = BATCH_ORDERS // len(baskets[0].orders) if task == "batches" else 1
    inputs = [baskets[start : start + size] for start in range(0, len(baskets), size)]
    # A real program does not hold its inputs, so the collector should not visit them.
    gc.freeze()
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(tidings.AsyncClient())
        if task in SERVICES:
            instance = await stack.enter_async_context(tidings.Instance(*SERVICES[task]))
            await instance.wait_until_ready()
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            n_calls, n_operations = map(int, line.split())
            await call_all(client, task, inputs, n_calls)
            while tally.n_operations < n_operations:
                await asyncio.sleep(0.005)
            print(tally.n_operations, tally.cents, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
